// Reads a stream for messages that match. It only gets messages by their sequence, so it creates no
// consumer, and takes nothing from a work queue.
//
// A search therefore needs the same permission as browsing. It runs from old to new, and pauses at
// `MESSAGES_MAX`, `BYTES_MAX` or `MATCHES_MAX`.

import { getMessage, headerOf } from "./jetstream.js";

/** @typedef {import("./jetstream.js").Message} Message */
/** @typedef {import("./login.js").Session} Session */
/** `since` is RFC 3339. All but `filter` may be empty. @typedef {{filter: string, since: string, id: string, text: string}} Wanted */
/** `excerpt` is the wanted text, between what comes before and after it. @typedef {{message: Message, excerpt?: string[]}} Match */
/**
 * How far a scan is. `first` and `last` are the sequences that it has read, `matches` the latest of
 * all that it has `found`.
 * @typedef {{first: number, last: number, read: number, found: number, matches: Match[], isAtEnd: boolean}} Progress
 */

/** A scan pauses at each of these limits. */
export const MESSAGES_MAX = 10_000;
export const BYTES_MAX = 64 << 20;
export const MATCHES_MAX = 20;
/** Gets that are under way together, and the bytes that their answers are expected to have. */
const GETS_MAX = 32;
const GETS_BYTES = 2 << 20;
const EXCERPT_LETTERS = 40;

/** @type {Progress} */
export const START = { first: 0, last: 0, read: 0, found: 0, matches: [], isAtEnd: false };

/** Some JSON libraries write each letter outside ASCII as its number. @type {(json: string) => string} */
const unescaped = json => json.replace(/\\u([\da-fA-F]{4})/g, (_, digits) => String.fromCharCode(parseInt(digits, 16)));

/** @type {(wanted: Wanted) => (message: Message) => Match | null} */
function matcherOf({ id, text }) {
  // Text that is copied from formatted JSON has other white space than the payload.
  const pattern = new RegExp(text.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&").replace(/(":|,(?=\s*"))\s*/g, "$1\\s*"), "iu");
  const decoder = new TextDecoder();
  return message => {
    if (id && headerOf(message, "Nats-Msg-Id") !== id) return null;
    if (!text) return { message };
    const payload = decoder.decode(message.data);
    for (const part of [payload, ...payload.includes("\\u") ? [unescaped(payload)] : [], ...message.headers.map(header => header.join(": "))]) {
      const found = pattern.exec(part);
      if (!found) continue;
      const [start, end] = [found.index, found.index + found[0].length];
      const before = (start > EXCERPT_LETTERS ? "…" : "") + part.slice(Math.max(0, start - EXCERPT_LETTERS), start);
      const after = part.slice(end, end + EXCERPT_LETTERS) + (end + EXCERPT_LETTERS < part.length ? "…" : "");
      return { message, excerpt: [before, found[0], after] };
    }
    return null;
  };
}

/**
 * The next messages after `last`, at most `count`. Each get gives the first message from its
 * sequence on, so those within one gap give the same message.
 * @type {(session: Session, stream: string, wanted: Wanted, last: number, count: number) => Promise<{messages: Message[], isAtEnd: boolean}>}
 */
async function readAfter(session, stream, { filter, since }, last, count) {
  const starts = last ? Array.from({ length: count }, (_, step) => ({ seq: last + 1 + step })) : [since ? { start_time: since } : { seq: 1 }];
  const answers = await Promise.all(starts.map(start => getMessage(session, stream, { ...start, next_by_subj: filter })));
  // The first get without a message marks the end. Later answers are dropped, because they are new
  // messages, and taking them could skip another new one.
  const end = answers.indexOf(null);
  const messages = /** @type {Message[]} */ (end < 0 ? answers : answers.slice(0, end));
  return { messages: [...new Map(messages.map(message => [message.seq, message])).values()], isAtEnd: end >= 0 };
}

/**
 * Goes on from `progress` to the end of the stream or to a limit, and yields each step. It reads no
 * further when the caller stops asking.
 * @param {Session} session
 * @param {string} stream
 * @param {Wanted} wanted
 * @param {Progress} progress
 * @returns {AsyncGenerator<Progress>}
 */
export async function* scan(session, stream, wanted, progress) {
  const matchOf = matcherOf(wanted);
  const readMax = progress.read + MESSAGES_MAX;
  let { first, last, read, found, matches } = progress;
  if (matches.length >= MATCHES_MAX) matches = [];
  for (let count = 1, bytes = 0; read < readMax && bytes < BYTES_MAX && matches.length < MATCHES_MAX;) {
    const next = await readAfter(session, stream, wanted, last, Math.min(count, readMax - read));
    const unread = next.messages.sort((one, other) => Number(one.seq) - Number(other.seq));
    const largest = Math.max(1, ...unread.map(message => message.data.length));
    count = Math.max(1, Math.min(2 * unread.length, GETS_MAX, Math.floor(GETS_BYTES / largest)));
    while (unread.length && matches.length < MATCHES_MAX) {
      const message = /** @type {Message} */ (unread.shift());
      const match = matchOf(message);
      if (match) [matches, found] = [[...matches, match], found + 1];
      last = Number(message.seq);
      first ||= last;
      read++;
      bytes += message.data.length;
    }
    const isAtEnd = next.isAtEnd && !unread.length;
    yield { first, last, read, found, matches, isAtEnd };
    if (isAtEnd) return;
  }
}
