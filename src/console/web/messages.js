// Messages as text, and the messages of a stream, some at a time.

import { html, useEffect, useRef, useState } from "./vendor/views.js";
import { Ask } from "./dialogs.js";
import { Find } from "./find.js";
import { bytes, plain, some, time } from "./format.js";
import { api, changeStream, checkedSubject, getMessage, headerOf, store, useLoaded } from "./jetstream.js";
import { Payload } from "./payload.js";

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

/**
 * Publishes a dead letter under its first subject, and deletes it when that is stored. A client
 * can forge a letter's headers, so the subject must be one of the stream that they name.
 * @type {(session: Session, stream: Row, letter: Message) => Promise<void>}
 */
async function sendAgain(session, stream, letter) {
  const subject = checkedSubject(headerOf(letter, `${LETTER}Subject`) ?? "");
  const origin = headerOf(letter, `${LETTER}Stream`) ?? "";
  const takers = /^\$(JS|SYS)\./.test(subject) ? [] : (await api(session, "STREAM.NAMES", { subject })).streams;
  if (!takers?.includes(origin)) throw new Error(`Stream ${origin} does not store the subject ${subject}.`);
  const headers = letter.headers.filter(([key]) => !/^(Original-)?Nats-/i.test(key));
  // With an id, a second try stores no second copy.
  const id = `again.${stream.name}.${letter.seq}.${letter.time}`;
  await store(session, subject, letter.data, [...headers, ["Nats-Msg-Id", id], ["Nats-Expected-Stream", origin]]);
  await changeStream(session, stream, `STREAM.MSG.DELETE.${stream.name}`, { seq: letter.seq, no_erase: true });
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
  const newest = { before: stream.last_seq + 1 };
  const [wanted, want] = useState(/** @type {Row} */ ({ ...subject || first ? { from: first || 1 } : newest, filter: subject }));
  const { data, error, isLoading, reload } = useLoaded(async () => {
    const messages = [];
    const next_by_subj = checkedSubject(wanted.filter || ">", true);
    const next = (/** @type {number} */ seq) => getMessage(session, stream.name, { seq, next_by_subj });
    const from = wanted.from ?? await startBefore(next, wanted.before);
    for (let seq = from; messages.length < PAGE_MESSAGES;) {
      const message = await next(seq);
      if (!message?.seq) break;
      messages.push(message);
      seq = message.seq + 1;
    }
    return { messages, from };
  }, [session, wanted]);
  const section = useRef(/** @type {HTMLElement | null} */ (null));
  useEffect(() => {
    if (first && data) section.current?.scrollIntoView();
  }, [first, Boolean(data)]);
  /** @type {Message[]} */
  const messages = data?.messages ?? [];
  const letters = messages.filter(message => headerOf(message, `${LETTER}Subject`));
  /** @type {(event: SubmitEvent & {target: HTMLFormElement}) => void} */
  function submit(event) {
    event.preventDefault();
    const values = new FormData(event.target);
    want({ from: Number(values.get("from")) || 1, filter: String(values.get("filter")).trim() });
  }
  /** @type {(some: Message[], label: string) => View} */
  const resend = (some, label) => html`<${Ask} label=${label} verb="Republish" title="Republish ${some.length > 1 ? `${some.length} dead letters` : `dead letter #${some[0].seq}`}?" run=${async () => {
    try {
      for (const letter of some) await sendAgain(session, stream, letter);
    } finally {
      reload();
    }
  }}><p>This publishes to ${plain([...new Set(some.map(letter => headerOf(letter, `${LETTER}Subject`)))].join(", "))}, for all
    ${" "}its consumers. Each republished message is then deleted from ${plain(stream.name)}.</p><//>`;
  /** @type {(message: Message) => View} */
  const remove = ({ seq, subject }) => html`<${Ask} danger label="Delete" verb="Delete message" title="Delete message #${seq}?"
    run=${() => changeStream(session, stream, `STREAM.MSG.DELETE.${stream.name}`, { seq }).then(reload)}>
    <p>This deletes message #${seq} of stream ${plain(stream.name)}, with the subject ${plain(subject)}.</p>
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
    <form class="row" key=${from} onSubmit=${submit}>
      <h3>Messages</h3>
      <label>From <input name="from" type="number" min="1" defaultValue=${from} /></label>
      <label>Subject <input name="filter" placeholder="all" spellcheck="false" defaultValue=${wanted.filter} /></label>
      <button>Show</button>
    </form>
    <div class="row">
      <button type="button" onClick=${go({ from: 1 })}>Oldest</button>
      <button type="button" disabled=${from <= 1} onClick=${go({ before: from })}>Earlier</button>
      <button type="button" disabled=${messages.length < PAGE_MESSAGES} onClick=${go({ from: (messages.at(-1)?.seq ?? 0) + 1 })}>Later</button>
      <button type="button" onClick=${go(newest)}>Newest</button>
      ${letters.length > 1 && resend(letters, `Republish all ${letters.length}`)}
      ${isLoading && html`<span class="quiet">Loading…</span>`}
    </div>
    ${error && html`<p class="critical" role="alert">${error}</p>`}
    ${first > 0 && data?.from === first && !wanted.filter && messages[0]?.seq !== first && html`<p class="warning">Message #${first} is no longer in the stream.</p>`}
    ${data && !messages.length && html`<p class="quiet">No messages from this sequence on.</p>`}
    ${messages.map(message => html`<${MessageView} key=${message.seq} message=${message}>
      ${letters.includes(message) && resend([message], "Republish")} ${remove(message)}
    <//>`)}
  </section>`;
}
