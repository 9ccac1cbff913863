// Key-value and object stores: their list, and the keys or objects of one.

import { html, useState } from "./vendor/views.js";
import { streamLink } from "./address.js";
import { Ask, Editor, Field } from "./dialogs.js";
import { bytes, plain, time } from "./format.js";
import { api, changeStream, checkedSubject, getMessage, headerOf, store, useLoaded } from "./jetstream.js";
import { useSessionIn } from "./login.js";
import { payloadText } from "./messages.js";
import { TROUBLE } from "./overview.js";
import { List, Measure, number, Pager, Table, text } from "./table.js";
import { amount, duration, size } from "./units.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./login.js").Session} Session */
/** @typedef {import("./table.js").Column} Column */
/** @typedef {import("./vendor/views.js").View} View */

const PAGE_KEYS = 25;
const PREVIEW_LETTERS = 300;
const WRONG_SEQUENCE = 10071;

/** @type {(stream: string) => string | undefined} */
export const kindOf = stream => ({ KV: "key-value", OBJ: "objects" })[/^(KV|OBJ)_/.exec(stream)?.[1] ?? ""];
/** @type {(stream: string) => string} */
const bucketOf = stream => stream.slice(stream.indexOf("_") + 1);

/** @type {Column[]} */
const COLUMNS = [
  { title: "Bucket", sort: "name", cell: row => streamLink(row.account, row.name, bucketOf(row.name)) },
  { title: "Kind", kind: "short", cell: row => kindOf(row.name) },
  text("Account", "account"),
  TROUBLE,
  { ...number("Subjects", "keys"), sort: undefined },
  number("Size", "bytes", bytes),
  { title: "Of limit", sort: "full", kind: "number", cell: row => row.full === null ? null : html`<${Measure} used=${row.full} />` },
  number("Changes /s", "rate"),
  number("Watchers", "consumers"),
];

/** @type {import("./dialogs.js").Setting[]} */
const SETTINGS = [
  { label: "Name", key: "bucket" },
  { label: "Kind", key: "kind", options: ["key-value", "objects"] },
  amount("History", "history"),
  amount("Replicas", "num_replicas"),
  size("Max bytes", "max_bytes"),
  duration("Max age", "max_age"),
];

/** The stream is that of the client libraries. @type {(session: Session, settings: Row) => Promise<Row>} */
async function create(session, { bucket, kind, history, ...limits }) {
  if (!/^[\w-]+$/.test(bucket ?? "")) throw new Error("A bucket has letters, digits, - and _.");
  const own = kind === "objects"
    ? { name: `OBJ_${bucket}`, subjects: [`$O.${bucket}.C.>`, `$O.${bucket}.M.>`] }
    : { name: `KV_${bucket}`, subjects: [`$KV.${bucket}.>`], max_msgs_per_subject: history || 1, deny_delete: true };
  return api(session, `STREAM.CREATE.${own.name}`, { discard: "new", allow_rollup_hdrs: true, allow_direct: true, ...own, ...limits });
}

/** @type {(props: {place: import("./address.js").Place}) => View} */
export function Stores({ place }) {
  const session = useSessionIn(place.acc);
  const tools = session && html`<${Editor} label="New store" title="New store" settings=${SETTINGS}
    config=${{ kind: "key-value", history: 1, num_replicas: 1 }} save=${(/** @type {Row} */ settings) => create(session, settings)} />`;
  return html`<${List} of="stores" title="Stores" columns=${COLUMNS} sort="trouble" place=${place} only=${{ acc: place.acc }} tools=${tools}
    empty="There are no key-value or object stores." />`;
}

/** A value that a field gives back as it is. @type {(data: Uint8Array) => boolean} */
const isEditable = data => !data.includes(13) && payloadText(data) === new TextDecoder("utf-8", { ignoreBOM: true }).decode(data);

/** @type {(session: Session, stream: Row, reload: () => void) => {prefix: string, tools: View, columns: Column[]}} */
function ofKeys(session, stream, reload) {
  const [bucket, prefix] = [plain(bucketOf(stream.name)), `$KV.${bucketOf(stream.name)}.`];
  /** A change of another client meanwhile is refused, not overwritten. @type {(key: string, value: string, revision: number, headers?: string[][]) => Promise<void>} */
  async function put(key, value, revision, headers = []) {
    if (!/^[\w/=.-]+$/.test(key)) throw new Error("A key has letters, digits, and - _ / = .");
    await changeStream(session, stream, `STREAM.INFO.${stream.name}`);
    await store(session, checkedSubject(prefix + key), value, [...headers, ["Nats-Expected-Last-Subject-Sequence", String(revision)]]).catch(error => {
      throw error.code === WRONG_SEQUENCE ? new Error("Another client has changed this key. Refresh the list, and try again.") : error;
    });
    reload();
  }
  /** @type {(message: any) => boolean} */
  const isDeleted = message => Boolean(headerOf(message, "KV-Operation") ?? headerOf(message, "Nats-Marker-Reason"));
  /** @type {(values: Row) => Promise<void>} */
  async function add({ key, value }) {
    const last = await getMessage(session, stream.name, { last_by_subj: prefix + key.trim() });
    if (last && !isDeleted(last)) throw new Error("The key exists.");
    return put(key.trim(), value, last?.seq ?? 0);
  }
  /** @type {(entry: Row) => string} */
  const keyOf = entry => entry.subject.slice(prefix.length);
  return {
    prefix,
    tools: html`<${Ask} label="New key" verb="Create" title="New key in ${bucket}" run=${add}>
      <${Field} label="Key" name="key" required /><${Field} label="Value" name="value" rows=${6} />
    <//>`,
    columns: [
      { title: "Key", cell: entry => plain(keyOf(entry)) },
      { title: "Value", cell: entry => isDeleted(entry) ? html`<span class="quiet">deleted</span>` : html`<pre>${payloadText(entry.data).slice(0, PREVIEW_LETTERS)}</pre>` },
      { title: "Revision", kind: "number", cell: entry => entry.seq },
      { title: "Changed", kind: "short", cell: entry => time(entry.time) },
      { title: "Actions", cell: entry => !isDeleted(entry) && html`<div class="row">
        ${isEditable(entry.data) && html`<${Ask} label="Edit" verb="Save" title="Edit ${plain(keyOf(entry))}" run=${(/** @type {Row} */ { value }) => put(keyOf(entry), value, entry.seq)}>
          <${Field} label="Value" name="value" rows=${10} value=${payloadText(entry.data)} />
        <//>`}
        <${Ask} danger label="Delete" verb="Delete key" title="Delete key ${plain(keyOf(entry))}?" run=${() => put(keyOf(entry), "", entry.seq, [["KV-Operation", "DEL"]])}>
          <p>This destroys the value of ${plain(keyOf(entry))} in bucket ${bucket} of account ${plain(stream.account)}.</p>
        <//>
      </div>` },
    ],
  };
}

/** @type {(session: Session, stream: Row, reload: () => void) => {prefix: string, tools: View, columns: Column[]}} */
function ofObjects(session, stream, reload) {
  const bucket = bucketOf(stream.name);
  /** @type {(entry: Row) => Row} */
  function metaOf(entry) {
    try {
      return { ...JSON.parse(new TextDecoder().decode(entry.data)) };
    } catch {
      return { name: entry.subject, deleted: true };
    }
  }
  /** As the client libraries do it: the mark first, and then the chunks. @type {(entry: Row) => Promise<void>} */
  async function remove(entry) {
    const meta = metaOf(entry);
    const filter = checkedSubject(`$O.${bucket}.C.${meta.nuid}`);
    await changeStream(session, stream, `STREAM.INFO.${stream.name}`);
    await store(session, entry.subject, JSON.stringify({ ...meta, deleted: true, size: 0, chunks: 0, digest: "" }), [["Nats-Rollup", "sub"]]);
    await api(session, `STREAM.PURGE.${stream.name}`, { filter });
    reload();
  }
  return {
    prefix: `$O.${bucket}.M.`,
    tools: null,
    columns: [
      { title: "Object", cell: entry => plain(metaOf(entry).name) },
      { title: "Size", kind: "number", cell: entry => metaOf(entry).deleted ? "deleted" : bytes(Number(metaOf(entry).size)) },
      { title: "Changed", kind: "short", cell: entry => time(entry.time) },
      { title: "Actions", cell: entry => !metaOf(entry).deleted && html`<${Ask} danger label="Delete" verb="Delete object" title="Delete object ${plain(metaOf(entry).name)}?" run=${() => remove(entry)}>
        <p>This destroys object ${plain(metaOf(entry).name)} in bucket ${plain(bucket)} of account ${plain(stream.account)}.</p>
      <//>` },
    ],
  };
}

/** The keys or the objects of a store. @type {(props: {session: Session, stream: Row}) => View} */
export function Entries({ session, stream }) {
  const [filter, setFilter] = useState("");
  const [offset, go] = useState(0);
  const hasKeys = stream.name.startsWith("KV_");
  const { prefix, tools, columns } = (hasKeys ? ofKeys : ofObjects)(session, stream, () => found.reload());
  const found = useLoaded(async () => {
    const { state, total } = await api(session, `STREAM.INFO.${stream.name}`, { subjects_filter: checkedSubject(prefix + (filter || ">"), true) });
    return { subjects: Object.keys(state.subjects ?? {}).sort(), total };
  }, [session, filter]);
  /** @type {string[]} */
  const subjects = found.data?.subjects ?? [];
  const page = useLoaded(async () => {
    const asked = subjects.slice(offset, offset + PAGE_KEYS).map(last_by_subj => getMessage(session, stream.name, { last_by_subj }));
    return { entries: (await Promise.all(asked)).filter(Boolean) };
  }, [found.data, offset]);
  /** @type {(event: {target: HTMLInputElement}) => void} */
  function search({ target }) {
    setFilter(target.value.trim());
    go(0);
  }
  const [title, error] = [hasKeys ? "Keys" : "Objects", found.error ?? page.error];
  return html`<section aria-label=${title}>
    <div class="row">
      <h2>${title}</h2>
      ${hasKeys && html`<label>Pattern <input placeholder="user.*.name" spellcheck="false" onChange=${search} /></label>`}
      <div class="row end"><button type="button" onClick=${found.reload}>Refresh</button>${tools}</div>
    </div>
    ${error && html`<p class="critical" role="alert">${error}</p>`}
    ${found.data && !subjects.length && html`<p class="quiet">None.</p>`}
    ${found.data?.total > subjects.length && html`<p class="warning">Only ${subjects.length} of ${found.data?.total} are listed. Use a pattern.</p>`}
    <${Table} columns=${columns} rows=${page.data?.entries ?? []} />
    <${Pager} offset=${offset} size=${PAGE_KEYS} total=${subjects.length} go=${go} />
  </section>`;
}
