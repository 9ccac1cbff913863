// Finds messages of a stream by their time, their id or a text.

import { html, useEffect, useState } from "./vendor/views.js";
import { Field, Form } from "./dialogs.js";
import { bytes, plain, reason, some } from "./format.js";
import { checkedSubject } from "./jetstream.js";
import { BYTES_MAX, MATCHES_MAX, MESSAGES_MAX, scan, START } from "./scan.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./jetstream.js").Message} Message */
/** @typedef {import("./scan.js").Progress} Progress */
/** @typedef {import("./scan.js").Wanted} Wanted */
/** @typedef {import("./vendor/views.js").View} View */
/** @typedef {{wanted: Wanted | null, progress: Progress, phase: "running" | "stopped" | "paused", error?: string}} Search */

/** @type {Search} */
const NONE = { wanted: null, progress: START, phase: "stopped" };

/** @type {(values: Row) => Wanted} */
function wantedOf({ since, about, msg_id: id, text }) {
  if (![since, about.trim(), id.trim(), text].some(Boolean)) throw new Error("Enter a time, a subject, an id or a text.");
  return { filter: checkedSubject(about.trim() || ">", true), since: since && new Date(since).toISOString(), id: id.trim(), text };
}

/** @type {(search: Search) => string} */
function stateOf({ phase, progress }) {
  if (progress.isAtEnd) return "The search has reached the end of the stream.";
  if (phase !== "paused") return phase === "running" ? "Searching…" : "Stopped before the end of the stream.";
  return progress.matches.length >= MATCHES_MAX
    ? `Paused after ${MATCHES_MAX} matches. The next ones will replace these.`
    : `Paused before the end of the stream: a search reads ${some(MESSAGES_MAX, "message")} or ${bytes(BYTES_MAX)} at a time.`;
}

/** @type {(props: {progress: Progress, lastSeq: number}) => View} */
function Extent({ progress: { first, last, read, found, isAtEnd }, lastSeq }) {
  const end = Math.max(last, lastSeq);
  return html`<div class="row">
    <progress aria-label="Part of the stream that is searched" max="1" value=${isAtEnd ? 1 : read && (last - first + 1) / (end - first + 1)}></progress>
    <span>${some(found, "match", "matches")} in ${some(read, "message")}${read > 0 && `, #${first} to #${last} of #${end}`}</span>
  </div>`;
}

/**
 * `show` draws a message that was found, with a note on where the text is.
 * @type {(props: {session: import("./login.js").Session, stream: Row, subject: string, show: (message: Message, note: View) => View}) => View}
 */
export function Find({ session, stream, subject, show }) {
  const [search, set] = useState(NONE);
  const { wanted, progress, phase, error } = search;
  const isRunning = phase === "running";
  useEffect(() => {
    if (!wanted || !isRunning) return;
    let isWanted = true;
    /** A step that ends just after a click on Stop or Find is dropped. @type {(change: Partial<Search>) => void} */
    const note = change => set(last => isWanted && last.wanted === wanted && last.phase === "running" ? { ...last, ...change } : last);
    (async () => {
      for await (const next of scan(session, stream.name, wanted, progress)) {
        if (!isWanted) return;
        note({ progress: next });
      }
      note({ phase: "paused" });
    })().catch(error => note({ phase: "stopped", error: reason(error) }));
    return () => void (isWanted = false);
  }, [session, wanted, isRunning]);
  /** @type {(values: Record<string, string>) => void} */
  function submit(values) {
    try {
      set({ wanted: wantedOf(values), progress: START, phase: "running" });
    } catch (error) {
      set({ ...NONE, error: reason(error) });
    }
  }
  const toggle = () => set(last => ({ ...last, phase: isRunning ? "stopped" : "running", error: "" }));
  /** @type {(excerpt: string[]) => View} */
  function marked(excerpt) {
    const [before, text, after] = excerpt.map(part => plain(part.replace(/\s+/g, " ")));
    return html`<p class="quiet">Found in <code>${before}<mark>${text}</mark>${after}</code></p>`;
  }
  return html`<section aria-label="Find">
    <h3>Find messages</h3>
    <${Form} class="fields inline" run=${submit}>
      <${Field} label="Since (your local time)" name="since" type="datetime-local" step="1" min="1970-01-02T00:00" max="2200-01-01T00:00" />
      <${Field} label="Subject" name="about" placeholder="all" value=${subject} />
      <${Field} label="Nats-Msg-Id" name="msg_id" />
      <${Field} label="Text in payload or headers" name="text" />
      <div class="row">
        <button class="main">Find</button>
        ${wanted && !progress.isAtEnd && html`<button type="button" onClick=${toggle}>${isRunning ? "Stop" : "Continue"}</button>`}
      </div>
    <//>
    ${error && html`<p class="critical" role="alert">${error}</p>`}
    ${wanted && html`<${Extent} progress=${progress} lastSeq=${Number(stream.last_seq) || 0} /><p role="status">${stateOf(search)}</p>`}
    ${progress.matches.map(({ message, excerpt }) => show(message, excerpt && marked(excerpt)))}
  </section>`;
}
