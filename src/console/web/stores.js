// Key-value and object stores: their list, and the pages of the keys or objects of one.

import { html, useState } from "./vendor/views.js";
import { streamLink } from "./address.js";
import { Editor } from "./dialogs.js";
import { bytes } from "./format.js";
import { api, checkedSubject, getMessage } from "./jetstream.js";
import { ofKeys } from "./keys.js";
import { useSessionIn } from "./login.js";
import { ofObjects } from "./objects.js";
import { ACCOUNT, TROUBLE } from "./overview.js";
import { refresh, useLoaded } from "./polling.js";
import { LIMIT_USED, List, number, Pager, Pending, Table, whileOnline } from "./table.js";
import { amount, duration, size } from "./units.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./login.js").Session} Session */
/** @typedef {import("./table.js").Column} Column */
/** @typedef {import("./vendor/views.js").View} View */
/** How a kind of store is listed. `nameOf` gives the key or the name in a subject. @typedef {{prefix: string, nameOf: (subject: string) => string, tools: View, columns: Column[]}} Listing */

const PAGE_KEYS = 25;

/** @type {(stream: string) => string | undefined} */
export const kindOf = stream => ({ KV: "key-value", OBJ: "objects" })[/^(KV|OBJ)_/.exec(stream)?.[1] ?? ""];
/** @type {(stream: string) => string} */
const bucketOf = stream => stream.slice(stream.indexOf("_") + 1);

/** @type {Column[]} */
const COLUMNS = [
  { title: "Bucket", sort: "name", cell: row => streamLink(row.account, row.name, bucketOf(row.name)) },
  { title: "Kind", kind: "short", cell: row => kindOf(row.name) },
  ACCOUNT,
  TROUBLE,
  ...whileOnline([
    { ...number("Subjects", "keys"), sort: undefined },
    number("Size", "bytes", bytes),
    LIMIT_USED,
    number("Changes /s", "rate"),
    number("Watchers", "consumers"),
  ]),
];

/** @type {import("./dialogs.js").Setting[]} */
const SETTINGS = [
  { label: "Name", key: "bucket" },
  { label: "Kind", key: "kind", options: ["key-value", "objects"] },
  amount("History (revisions of each key)", "history"),
  amount("Replicas", "num_replicas"),
  size("Max bytes", "max_bytes"),
  duration("Max age (TTL)", "max_age"),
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
  return html`<${List} of="stores" title="Stores" columns=${COLUMNS} sort="trouble" place=${place} filters=${["acc"]} tools=${tools}
    empty="There are no key-value or object stores." />`;
}

/** The keys or the objects of a store. @type {(props: {session: Session, stream: Row}) => View} */
export function Entries({ session, stream }) {
  const [filter, setFilter] = useState("");
  const [offset, go] = useState(0);
  const hasKeys = stream.name.startsWith("KV_");
  const { prefix, nameOf, tools, columns } = (hasKeys ? ofKeys : ofObjects)(session, stream, bucketOf(stream.name));
  const found = useLoaded(async () => {
    const { state, total } = await api(session, `STREAM.INFO.${stream.name}`, { subjects_filter: checkedSubject(prefix + (filter || ">"), true) });
    const named = Object.keys(state.subjects ?? {}).map(subject => [nameOf(subject), subject]);
    return { subjects: named.sort(([one], [other]) => one < other ? -1 : 1).map(([, subject]) => subject), total };
  }, [session, filter], { version: stream.keys });
  /** @type {string[]} */
  const subjects = found.data?.subjects ?? [];
  const shown = subjects.slice(offset, offset + PAGE_KEYS);
  const page = useLoaded(async () => {
    const asked = shown.map(last_by_subj => getMessage(session, stream.name, { last_by_subj }));
    return { entries: (await Promise.all(asked)).filter(Boolean) };
  }, [session, filter, offset], { version: [stream.last_seq, stream.messages, ...shown].join(" ") });
  /** @type {(event: {target: HTMLInputElement}) => void} */
  function search({ target }) {
    setFilter(target.value.trim());
    go(0);
  }
  const title = hasKeys ? "Keys" : "Objects";
  return html`<section aria-label=${title}>
    <div class="row">
      <h2>${title}</h2>
      ${hasKeys && html`<label>Pattern <input placeholder="user.*.name" spellcheck="false" onChange=${search} /></label>`}
      <div class="row end"><button type="button" onClick=${refresh}>Refresh</button>${stream.detail.config.mirror ? html`<span class="quiet">A mirror is read-only.</span>` : tools}</div>
    </div>
    <${Pending} answer=${page.error ? page : found} />
    ${found.data && !found.error && !subjects.length && html`<p class="quiet">None.</p>`}
    ${found.data?.total > subjects.length && html`<p class="warning">Only ${subjects.length} of ${found.data?.total} are listed.${hasKeys && " Use a pattern."}</p>`}
    <${Table} columns=${columns} rows=${page.data?.entries ?? []} />
    <${Pager} offset=${offset} size=${PAGE_KEYS} total=${subjects.length} go=${go} />
  </section>`;
}
