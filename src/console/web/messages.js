// Messages as text, and the messages of a stream, some at a time.

import { html, useEffect, useRef, useState } from "./vendor/views.js";
import { Ask, Form } from "./dialogs.js";
import { Find } from "./find.js";
import { bytes, plain, some, time } from "./format.js";
import { api, checkAccount, checkedName, checkedSubject, getMessage, getMessages, headerOf, LONG_REQUEST_MS, store } from "./jetstream.js";
import { Payload } from "./payload.js";
import { useLoaded } from "./polling.js";
import { Pending } from "./table.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./jetstream.js").Message} Message */
/** @typedef {import("./login.js").Session} Session */
/** @typedef {import("./vendor/views.js").View} View */

const PAGE_MESSAGES = 20;
const LETTER = "Nats-Dead-Letter-";

/** @type {(props: {message: Message, note?: View, children?: View}) => View} */
export function MessageView({ message, note, children }) {
  const [cause, detail, subject, deliveries] = ["Reason", "Detail", "Subject", "Deliveries"].map(key => headerOf(message, LETTER + key));
  const headers = message.headers.map(([key, value]) => plain(`${key}: ${value}`));
  return html`<article class="message">
    <div class="row">
      <strong>${message.seq && `#${message.seq} `}${plain(message.subject)}</strong>
      <span class="quiet">${[time(message.time), bytes(message.data.length), message.reply && `reply to ${plain(message.reply)}`].filter(Boolean).join(" · ")}</span>
      <div class="row end">${children}</div>
    </div>
    ${cause && html`<p class="warning">${plain(`Dead letter of ${subject}, after ${some(Number(deliveries), "delivery", "deliveries")}: ${[cause, detail].filter(Boolean).join(", ")}`)}</p>`}
    ${headers.length > 0 && html`<details><summary class="quiet">${some(headers.length, "header")}</summary><pre>${headers.join("\n")}</pre></details>`}
    ${note}
    <${Payload} data=${message.data} />
  </article>`;
}

/** Shows its children only if the user's stream of this name is the one in the row. @type {(props: {session: Session, stream: Row, children: View}) => View} */
export function OwnStream({ session, stream, children }) {
  const answer = useLoaded(() => checkAccount(session, stream), [session, stream.account, stream.name, stream.created]);
  return answer.data ? children : html`<${Pending} answer=${answer} />`;
}

/** A stream that is created again reuses its sequences. @type {(session: Session, stream: Row, message: Message) => Promise<void>} */
async function checkUnchanged(session, stream, { seq, subject, time }) {
  const now = await getMessage(session, stream.name, { seq, next_by_subj: subject });
  if (now?.seq !== seq || now?.time !== time) throw new Error(`Message #${seq} was already republished or deleted.`);
}

/** The server stores the letter's message in its stream again, and then deletes the letter. @type {(session: Session, stream: Row, letter: Message) => Promise<Row>} */
async function sendAgain(session, stream, letter) {
  await checkUnchanged(session, stream, letter);
  const [origin, subject] = ["Stream", "Subject"].map(key => headerOf(letter, LETTER + key));
  return store(session, `$JS.API.STREAM.REPUBLISH.${checkedName(origin)}.${stream.name}`, JSON.stringify({ seq: letter.seq, subject }), [], LONG_REQUEST_MS);
}

/** Where the page before a sequence begins. A stream can have gaps of any length. @type {(next: (seq: number) => Promise<Message | null>, end: number) => Promise<number>} */
async function startBefore(next, end) {
  let [low, high] = [1, end - 1];
  for (let seq = high; low < high; seq = low + Math.ceil((high - low) / 2)) {
    const found = (await next(seq))?.seq ?? end;
    if (found < end) low = found;
    else high = seq - 1;
  }
  return Math.max(1, low - PAGE_MESSAGES + 1);
}

/**
 * Without `subject` it begins with the newest messages. `first` is a message that a link has led to.
 * @type {(props: {session: Session, stream: Row, subject?: string, first?: number}) => View}
 */
export function Messages({ session, stream, subject = "", first = 0 }) {
  const [wanted, want] = useState(/** @type {Row} */ ({ from: first || (subject ? 1 : undefined), filter: subject }));
  const answer = useLoaded(async () => {
    const next_by_subj = checkedSubject(wanted.filter || ">", true);
    const next = (/** @type {number} */ seq) => getMessage(session, stream.name, { seq, next_by_subj });
    const end = async () => ((await getMessage(session, stream.name, { last_by_subj: next_by_subj }))?.seq ?? 0) + 1;
    // The page keeps its place while it is loaded again.
    const from = wanted.from ??= await startBefore(next, wanted.before ?? await end());
    return { messages: await getMessages(session, stream.name, next_by_subj, from, PAGE_MESSAGES), from };
  }, [session, wanted], { version: `${stream.last_seq} ${stream.messages}` });
  const { data } = answer;
  const section = useRef(/** @type {HTMLElement | null} */ (null));
  useEffect(() => {
    if (first && data) section.current?.scrollIntoView();
  }, [first, Boolean(data)]);
  /** @type {Message[]} */
  const messages = data?.messages ?? [];
  const letters = messages.filter(message => headerOf(message, `${LETTER}Subject`));
  /** @type {(values: Record<string, string>) => void} */
  const submit = ({ from, filter }) => want({ from: Number(from) || 1, filter: filter.trim() });
  /** @type {(some: Message[], label: string) => View} */
  const resend = (some, label) => html`<${Ask} label=${label} verb="Republish" title="Republish ${some.length > 1 ? `${some.length} dead letters` : `dead letter #${some[0].seq}`}?" run=${async () => {
    for (const letter of some) await sendAgain(session, stream, letter);
  }}><p>This stores ${some.length > 1 ? "each message" : "the message"} in its stream again, for all of its consumers, and then deletes the letter from ${plain(stream.name)}.</p><//>`;
  /** @type {(message: Message) => View} */
  const remove = message => html`<${Ask} danger label="Delete" verb="Delete message" title="Delete message #${message.seq}?"
    run=${() => checkUnchanged(session, stream, message).then(() => api(session, `STREAM.MSG.DELETE.${stream.name}`, { seq: message.seq }))}>
    <p>This deletes message #${message.seq} of stream ${plain(stream.name)}, with the subject ${plain(message.subject)}.</p>
  <//>`;
  /** @type {(place: Row) => () => void} */
  const go = place => () => want({ ...place, filter: wanted.filter });
  const from = data?.from ?? 1;
  /** @type {(message: Message, note: View) => View} */
  const found = (message, note) => html`<${MessageView} key=${message.seq} message=${message} note=${note}>
    <button type="button" onClick=${() => {
      want({ from: message.seq, filter: subject });
      section.current?.scrollIntoView();
    }}>Show in stream</button>
  <//>`;
  return html`<${Find} session=${session} stream=${stream} subject=${subject} show=${found} />
  <section aria-label="Messages" ref=${section}>
    <${Form} class="row" key=${from} run=${submit}>
      <h3>Messages</h3>
      <label>From <input name="from" type="number" min="1" defaultValue=${from} /></label>
      <label>Subject <input name="filter" placeholder="all" spellcheck="false" defaultValue=${wanted.filter} /></label>
      <button>Show</button>
    <//>
    <div class="row">
      <button type="button" onClick=${go({ from: 1 })}>Oldest</button>
      <button type="button" disabled=${from <= 1} onClick=${go({ before: from })}>Earlier</button>
      <button type="button" disabled=${messages.length < PAGE_MESSAGES} onClick=${go({ from: (messages.at(-1)?.seq ?? 0) + 1 })}>Later</button>
      <button type="button" onClick=${go({})}>Newest</button>
      ${letters.length > 1 && resend(letters, `Republish all ${letters.length}`)}
    </div>
    <${Pending} answer=${answer} />
    ${first > 0 && data?.from === first && !wanted.filter && messages[0]?.seq !== first && html`<p class="warning">Message #${first} is no longer in the stream.</p>`}
    ${data && !answer.error && !messages.length && html`<p class="quiet">No messages from this sequence on.</p>`}
    ${messages.map(message => html`<${MessageView} key=${message.seq} message=${message}>
      ${letters.includes(message) && resend([message], "Republish")} ${remove(message)}
    <//>`)}
  </section>`;
}
