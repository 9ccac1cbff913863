// The keys of a key-value bucket: their values, their history, and changes of them.

import { html, useState } from "./vendor/views.js";
import { Ask, Field } from "./dialogs.js";
import { plain, some, time } from "./format.js";
import { changeStream, checkedSubject, getMessage, getMessages, headerOf, store, WRONG_SEQUENCE } from "./jetstream.js";
import { Payload, payloadText } from "./payload.js";
import { accountName, useLoaded } from "./polling.js";
import { Pending, Table } from "./table.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./login.js").Session} Session */
/** @typedef {import("./table.js").Column} Column */
/** @typedef {import("./vendor/views.js").View} View */

const PREVIEW_LETTERS = 300;
/** The longest history that the client libraries allow. A stream that is made by hand may keep more. */
const PAGE_REVISIONS = 64;

/** A value that a field gives back as it is. @type {(data: Uint8Array) => boolean} */
const isEditable = data => !data.includes(13) && payloadText(data) === new TextDecoder("utf-8", { ignoreBOM: true }).decode(data);

/** The server leaves a marker in place of a key that it removes. @type {(entry: any) => string} */
function operationOf(entry) {
  const marker = headerOf(entry, "Nats-Marker-Reason");
  if (marker) return marker === "MaxAge" ? "EXPIRED" : marker === "Remove" ? "DEL" : "PURGE";
  return headerOf(entry, "KV-Operation") || "PUT";
}

/** @type {(entry: Row) => boolean} */
const isDeleted = entry => operationOf(entry) !== "PUT";

/** @type {Column[]} */
const REVISIONS = [
  { title: "Revision", kind: "short", cell: entry => `#${entry.seq}` },
  { title: "Operation", kind: "short", cell: entry => plain(operationOf(entry)) },
  { title: "Created", kind: "short", cell: entry => time(entry.time) },
  { title: "Value", cell: entry => isDeleted(entry) ? null : html`<${Payload} data=${entry.data} />` },
];

/** @type {(props: {session: Session, stream: Row, subject: string}) => View} */
function History({ session, stream, subject }) {
  const [from, go] = useState(1);
  const answer = useLoaded(async () => {
    const entries = await getMessages(session, stream.name, subject, from, PAGE_REVISIONS + 1);
    return { revisions: entries.slice(0, PAGE_REVISIONS).map(entry => ({ ...entry, key: entry.seq })).reverse(), later: entries[PAGE_REVISIONS]?.seq };
  }, [session, from]);
  const { data } = answer;
  if (!data || answer.error) return html`<${Pending} answer=${answer} />`;
  const kept = stream.detail.config.max_msgs_per_subject;
  return html`
    <p class="quiet">${some(data.revisions.length, "revision")}, the newest first. The bucket keeps ${kept > 0 ? some(kept, "revision") : "all revisions"} of each key.</p>
    <div class="scrolls" tabindex="0"><${Table} columns=${REVISIONS} rows=${data.revisions} /></div>
    ${(data.later || from > 1) && html`<div class="row">
      <button type="button" disabled=${from === 1} onClick=${() => go(1)}>Oldest</button>
      <button type="button" disabled=${!data.later} onClick=${() => go(data.later)}>Later</button>
    </div>`}`;
}

/** @type {(session: Session, stream: Row, bucket: string) => import("./stores.js").Listing} */
export function ofKeys(session, stream, bucket) {
  const { mirror } = stream.detail.config;
  // A mirror keeps the subjects of its origin, unless it transforms them.
  const prefix = `$KV.${mirror ? "*" : bucket}.`;
  /** A change of another client meanwhile is refused, not overwritten. @type {(key: string, value: string, revision: number, headers?: string[][]) => Promise<void>} */
  async function put(key, value, revision, headers = []) {
    if (!/^[\w/=.-]+$/.test(key)) throw new Error("A key has letters, digits, and - _ / = .");
    await changeStream(session, stream, `STREAM.INFO.${stream.name}`);
    await store(session, checkedSubject(prefix + key), value, [...headers, ["Nats-Expected-Last-Subject-Sequence", String(revision)]]).catch(error => {
      throw error.code === WRONG_SEQUENCE ? new Error("Another client has changed this key. Refresh the list, and try again.") : error;
    });
  }
  /** @type {(values: Row) => Promise<void>} */
  async function add({ key, value }) {
    const last = await getMessage(session, stream.name, { last_by_subj: prefix + key.trim() });
    if (last && !isDeleted(last)) throw new Error("The key exists.");
    return put(key.trim(), value, last?.seq ?? 0);
  }
  /** @type {(subject: string) => string} */
  const nameOf = subject => subject.split(".").slice(2).join(".");
  /** @type {(entry: Row) => View} */
  function actions(entry) {
    const key = nameOf(entry.subject);
    const isChangeable = !mirror && !isDeleted(entry);
    return html`<div class="row">
      <${Ask} wide label="History" title="History of ${plain(key)}"><${History} session=${session} stream=${stream} subject=${entry.subject} /><//>
      ${isChangeable && isEditable(entry.data) && html`<${Ask} label="Edit" verb="Save" title="Edit ${plain(key)}" run=${(/** @type {Row} */ { value }) => put(key, value, entry.seq)}>
        <${Field} label="Value" name="value" rows=${10} value=${payloadText(entry.data)} />
      <//>`}
      ${isChangeable && html`<${Ask} danger label="Delete" verb="Delete key" title="Delete key ${plain(key)}?" run=${() => put(key, "", entry.seq, [["KV-Operation", "DEL"]])}>
        <p>This deletes the value of ${plain(key)} in bucket ${plain(bucket)} of account ${accountName(stream.account)}.</p>
      <//>`}
    </div>`;
  }
  return {
    prefix,
    nameOf,
    tools: html`<${Ask} label="New key" verb="Create" title="New key in ${plain(bucket)}" run=${add}>
      <${Field} label="Key" name="key" required /><${Field} label="Value" name="value" rows=${6} />
    <//>`,
    columns: [
      { title: "Key", cell: entry => plain(nameOf(entry.subject)) },
      { title: "Value", cell: entry => isDeleted(entry) ? html`<span class="quiet">deleted</span>` : html`<${Payload} data=${entry.data} letters=${PREVIEW_LETTERS} />` },
      { title: "Revision", kind: "number", cell: entry => entry.seq },
      { title: "Changed", kind: "short", cell: entry => time(entry.time) },
      { title: "Actions", cell: actions },
    ],
  };
}
