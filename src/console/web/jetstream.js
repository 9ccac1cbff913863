// Requests of the logged-in user, as any client makes them, and how the server would read the
// configurations in them.

import { Doubt } from "./dialogs.js";
import { reason, some } from "./format.js";
import { askText } from "./polling.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./login.js").Session} Session */
/** @typedef {{subject: string, headers: string[][], data: Uint8Array, seq?: number, time?: string, reply?: string}} Message */
/** `existing` is what `config` would replace, and `consumer_limits` are those of a consumer's stream. @typedef {{kind: "stream" | "consumer", config: Row, existing?: Row, consumer_limits?: Row}} Question */
/** @typedef {{key: string, now: unknown, wanted: unknown}} Difference */
/** What the server would store, or with `error` why it would not. It has no `config` if the server cannot read it. @typedef {{config?: Row, error?: string, isTooLarge?: boolean, hints: string[], differences: Difference[]}} Reading */
/** What a change would remove. `text` is empty if that is nothing. @typedef {{removed: number, unfinished: number, text: string}} Effect */

export const ANSWER_WITHIN_MS = 5000;
/** For a dry run of a large stream, and for republishing during an election. */
export const LONG_REQUEST_MS = 35_000;
const INVALID_JSON = 10025;
/** The statuses that say nothing about a change itself: not permitted, busy, and no leader. */
const UNANSWERED = [403, 429, 503];
const NO_MESSAGE = 10037;
export const WRONG_SEQUENCE = 10071;
const TOO_LARGE = "The console cannot show messages with a sequence above 2^53. Use a NATS client.";
/** The limits of a request for `/dashboard/definitions`. */
const QUESTIONS_MAX = 200;
const QUESTION_BYTES_MAX = 512 * 1024;
const PACKED_MAX = 60_000;
/** Proxies often take a request line of only 8 KiB. */
const PACKED_FOR_PROXIES = 6000;
/** The statuses with which a server or a proxy refuses a long request line. */
const TOO_LONG = [414, 431];

/** @type {(subject: string, mayHaveWildcards?: boolean) => string} */
export function checkedSubject(subject, mayHaveWildcards = false) {
  const isBad = (/** @type {string} */ token) => !token || /\s/.test(token) || !mayHaveWildcards && ["*", ">"].includes(token);
  if (subject.split(".").some(isBad)) throw new Error(`"${subject}" is not a subject${mayHaveWildcards ? "" : " without wildcards"}.`);
  return subject;
}

/** The subjects in a field. A comma may come before a space. @type {(text: string) => string[]} */
export const subjectsIn = text => text.split(/,?\s+/).filter(Boolean);

/** The filter subjects of a consumer's configuration. @type {(config: Row) => string[]} */
export const filtersOf = config => config.filter_subjects ?? (config.filter_subject ? [config.filter_subject] : []);

/** @type {(text?: string) => string} */
export function checkedName(text) {
  if (!text || /[\s.*>/\\]/.test(text)) throw new Error("A name is needed, without spaces and without . * > / \\");
  return text;
}

/** @type {(session: Session, headers: string[][]) => object} */
export function optionsOf({ nats }, headers) {
  const all = nats.headers();
  for (const [key, value] of headers) all.append(key, value);
  return { timeout: ANSWER_WITHIN_MS, headers: headers.length ? all : undefined };
}

/** @type {(message: import("./vendor/nats.js").Message) => Message} */
export const received = ({ subject, reply, headers, data }) =>
  ({ subject, reply, data, headers: [...headers ?? []].flatMap(([key, values]) => values.map(value => [key, value])) });

/** Publishes a message, and returns the server's refusal of it, if there is one. @type {(session: Session, subject: string, payload: string, options: object) => Promise<Error | undefined>} */
export async function publish(session, subject, payload, options) {
  session.refusal = undefined;
  session.connection.publish(subject, payload, options);
  // A refusal comes before the answer to the flush, and is noted a moment later.
  await session.connection.flush();
  return new Promise(resolve => setTimeout(() => resolve(session.refusal)));
}

/** A number of JavaScript has 53 bits. Larger ones keep their digits, to be sent back. @type {(key: string, value: unknown, context?: {source?: string}) => unknown} */
export const exactly = (_, value, context) =>
  typeof value === "number" && Math.abs(value) > Number.MAX_SAFE_INTEGER && context?.source ? Reflect.get(JSON, "rawJSON")(context.source) : value;

/** Sends a message that JetStream answers, and throws its refusal. @type {(session: Session, subject: string, data: Uint8Array | string, headers?: string[][], timeout?: number) => Promise<Row>} */
export async function store(session, subject, data, headers = [], timeout = ANSWER_WITHIN_MS) {
  const { signal } = session.link;
  const reply = await new Promise((resolve, reject) => {
    const lose = () => reject(new Error("The connection to the server was lost."));
    signal.addEventListener("abort", lose);
    session.connection.request(subject, data, { ...optionsOf(session, headers), timeout })
      .then(resolve, reject).finally(() => signal.removeEventListener("abort", lose));
  });
  const answer = JSON.parse(new TextDecoder().decode(reply.data), exactly);
  if (answer.error) throw Object.assign(new Error(answer.error.description), { code: answer.error.err_code, status: answer.error.code });
  return answer;
}

/** Compressed with zlib, in base64 for URLs. @type {(text: Blob) => Promise<string>} */
const packedOf = text => new Response(text.stream().pipeThrough(new CompressionStream("deflate"))).bytes()
  .then(data => data.toBase64({ alphabet: "base64url", omitPadding: true }));

/** Asks in one request, or by halves if that would be too long. @type {(questions: Question[]) => Promise<Reading[]>} */
async function readTogether(questions) {
  const text = new Blob([JSON.stringify(questions.map(one => ({ ...one, config: JSON.stringify(one.config), existing: JSON.stringify(one.existing) })))]);
  const packed = text.size <= QUESTION_BYTES_MAX && await packedOf(text);
  if (questions.length > 1 && (!packed || packed.length > PACKED_FOR_PROXIES)) {
    const half = questions.length >> 1;
    return [...await readTogether(questions.slice(0, half)), ...await readTogether(questions.slice(half))];
  }
  const tooLarge = (/** @type {string} */ forWhat) => questions.map(() => ({ error: `The configuration is too large for ${forWhat}. Use a NATS client.`, isTooLarge: true, hints: [], differences: [] }));
  if (!packed || packed.length > PACKED_MAX) return tooLarge("the console");
  return askText("definitions", { packed }).then(answer => JSON.parse(answer, exactly), error => {
    if (!TOO_LONG.includes(error.status)) throw error;
    return tooLarge("a proxy in front of the console");
  });
}

/** What the server would make of each configuration. It changes nothing. @type {(questions: Question[], work?: import("./dialogs.js").Work) => Promise<Reading[]>} */
export async function readingsOf(questions, work) {
  /** @type {Reading[]} */
  const readings = [];
  while (readings.length < questions.length) {
    work?.signal.throwIfAborted();
    work?.report(readings.length / questions.length, `${readings.length} of ${questions.length} read`);
    readings.push(...await readTogether(questions.slice(readings.length, readings.length + QUESTIONS_MAX)));
  }
  return readings;
}

/** @type {(session: Session, call: string, body?: Row) => Promise<Row>} */
export const api = (session, call, body) => store(session, `$JS.API.${call}`, body ? JSON.stringify(body) : "");

/** If the user's account is not known, it may have another stream with the name of this row. @type {(session: Session, stream: Row) => Promise<Row>} */
export async function checkAccount(session, stream) {
  if (session.account === null && (await api(session, `STREAM.INFO.${stream.name}`)).created !== stream.created) {
    throw new Error("This stream is in another account than your login.");
  }
  return stream;
}

/** Changes a stream of a list, or one of its consumers. @type {(session: Session, stream: Row, call: string, body?: Row) => Promise<Row>} */
export const changeStream = (session, stream, call, body) => checkAccount(session, stream).then(() => api(session, call, body));

/** What the server says that a change would remove. It throws if the server would reject the change. @type {(session: Session, stream: Row, change: Row) => Promise<Effect>} */
export async function effectOf(session, stream, change) {
  /** @type {(why: string) => Effect} */
  const unknown = why => ({ removed: 0, unfinished: 0, text: `It is not known how many messages this deletes: ${why}` });
  try {
    const { removed, unfinished, messages } = await store(session, `$JS.API.STREAM.INFO.${stream.name}`, JSON.stringify({ dry_run: change }), [], LONG_REQUEST_MS);
    if (removed === undefined) return unknown("the stream's server has no dry runs.");
    const work = unfinished ? ` ${some(unfinished, "of them is", "of them are")} unfinished.` : "";
    return { removed, unfinished, text: removed ? `This deletes ${removed.toLocaleString()} of the stream's ${some(messages, "message")}.${work}` : "" };
  } catch (error) {
    const { code, status } = /** @type {Row} */ (error);
    if (code && code !== INVALID_JSON && !UNANSWERED.includes(status)) throw error;
    return unknown(reason(error));
  }
}

/** Whether an effect goes well beyond the one that the user has agreed to. A busy stream always grows a little. @type {(effect: Effect, agreed: Effect) => boolean} */
export const exceeds = (effect, agreed) => Boolean(effect.text && !agreed.text)
  || /** @type {const} */ (["removed", "unfinished"]).some(key => effect[key] > (agreed[key] && agreed[key] * 1.1 + 10));

/** Creates or updates a consumer. As in the client libraries, the subject has the filter, so that permissions can name it. @type {(session: Session, stream: string, config: Row, action: string) => Promise<Row>} */
export function saveConsumer(session, stream, config, action) {
  const filter = config.filter_subject ? `.${checkedSubject(config.filter_subject, true)}` : "";
  return api(session, `CONSUMER.CREATE.${stream}.${checkedName(config.durable_name || config.name)}${filter}`, { stream_name: stream, config, action });
}

/** Asks the user before a change removes messages, and again if it would remove many more by then. @type {(session: Session, stream: Row, change: Row, confirmed: Doubt | null, hints?: string[]) => Promise<void>} */
export async function confirm(session, stream, change, confirmed, hints = []) {
  const effect = await effectOf(session, await checkAccount(session, stream), change);
  const text = [effect.text, ...hints].filter(Boolean).join(" ");
  if (confirmed ? exceeds(effect, /** @type {Effect} */ (confirmed.cause)) : text) throw new Doubt(text, { cause: effect });
}

/** What is probably not meant in a configuration. It throws if the server cannot read it. @type {(question: Question) => Promise<string[]>} */
export async function hintsOf(question) {
  const [{ config, error, isTooLarge, hints }] = await readingsOf([question]);
  if (!config && !isTooLarge) throw new Error(error);
  return hints;
}

/** The bytes of base64, in either alphabet. @type {(text?: string) => Uint8Array<ArrayBuffer>} */
export const decoded = (text = "") => Uint8Array.fromBase64(text.replaceAll("-", "+").replaceAll("_", "/"));

/** A stored message. Null if there is none. @type {(session: Session, stream: string, which: Row) => Promise<Message | null>} */
export async function getMessage(session, stream, which) {
  if (which.seq > Number.MAX_SAFE_INTEGER) throw new Error(TOO_LARGE);
  const { message } = await api(session, `STREAM.MSG.GET.${stream}`, which).catch(error => {
    if (error.code === NO_MESSAGE) return { message: null };
    throw error;
  });
  if (!message) return null;
  if (!Number.isSafeInteger(message.seq)) throw new Error(TOO_LARGE);
  const lines = new TextDecoder().decode(decoded(message.hdrs)).split("\r\n").slice(1);
  const headers = lines.filter(line => line.includes(":")).map(line => line.split(/:\s*(.*)/s, 2));
  return { ...message, headers, data: decoded(message.data) };
}

/** At most `count` messages of a subject, from a sequence on. @type {(session: Session, stream: string, subject: string, seq: number, count: number) => Promise<Message[]>} */
export async function getMessages(session, stream, subject, seq, count) {
  const message = count > 0 && await getMessage(session, stream, { seq, next_by_subj: subject });
  return message ? [message, ...await getMessages(session, stream, subject, Number(message.seq) + 1, count - 1)] : [];
}

/** @type {(message: Message, key: string) => string | undefined} */
export const headerOf = ({ headers }, key) => headers.find(([own]) => own === key)?.[1];
