// The list of streams, and the page of one.

import { html } from "./vendor/views.js";
import { href, streamLink } from "./address.js";
import { AlertTable } from "./alerts.js";
import { CONSUMER_COLUMNS, NewConsumer } from "./consumers.js";
import { Export, Import } from "./definitions.js";
import { Ask, Doubt, Editor, Field } from "./dialogs.js";
import { Flow } from "./flow.js";
import { bytes, count, limit, plain, some, span, time } from "./format.js";
import { Timeline } from "./history.js";
import { api, changeStream, checkedName, checkedSubject, confirm, hintsOf, subjectsIn } from "./jetstream.js";
import { StreamLedger } from "./ledger.js";
import { LoginHint, useSessionIn } from "./login.js";
import { Messages, OwnStream } from "./messages.js";
import { ACCOUNT, TROUBLE } from "./overview.js";
import { accountName, useRow } from "./polling.js";
import { Entries, kindOf } from "./stores.js";
import { Absent, Facts, LIMIT_USED, List, Measure, number, Pending, Table, text, whileOnline } from "./table.js";
import { amount, duration, size } from "./units.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./address.js").Place} Place */
/** @typedef {import("./table.js").Column} Column */
/** @typedef {import("./vendor/views.js").View} View */

/** @type {Column[]} */
const COLUMNS = [
  { title: "Stream", sort: "name", cell: row => streamLink(row.account, row.name) },
  ACCOUNT,
  TROUBLE,
  ...whileOnline([
    number("Messages", "messages"),
    number("Size", "bytes", bytes),
    LIMIT_USED,
    number("Messages /s", "rate"),
    number("Consumers", "consumers"),
    number("Lag", "lag"),
    { title: "Retention", kind: "short", cell: row => `${row.retention}, ${row.storage}, R${row.replicas}` },
    { title: "Leader", kind: "short", cell: row => plain(row.leader) || null },
  ]),
];

/** @type {Column[]} */
const REPLICAS = [
  text("Server", "name"),
  { title: "State", cell: peer => peer.offline ? html`<span class="critical">missing</span>` : peer.leads ? "leader" : peer.current ? "current" : html`<span class="warning">behind</span>` },
  number("Lag", "lag"),
];

/** @type {Column[]} */
const ORIGINS = [
  text("Origin stream", "name"),
  number("Lag", "lag"),
  { title: "Last seen", cell: origin => origin.active < 0 ? "never" : `${span(origin.active / 1e9)} ago` },
  { title: "Error", cell: origin => origin.error && html`<span class="critical">${plain(origin.error.description)}</span>` },
];

const MAX_AGE = duration("Max age", "max_age");

/** @type {import("./dialogs.js").Setting[]} */
const SETTINGS = [
  { label: "Name", key: "name", isFixed: true },
  {
    label: "Subjects (space-separated)", key: "subjects",
    get: config => config.subjects?.join(" "),
    set: (config, text) => config.subjects = subjectsIn(text),
  },
  { label: "Retention", key: "retention", options: ["limits", "workqueue", "interest"], isFixed: true },
  { label: "Storage", key: "storage", options: ["file", "memory"], isFixed: true },
  amount("Replicas", "num_replicas"),
  amount("Max messages", "max_msgs"),
  size("Max bytes", "max_bytes"),
  {
    ...MAX_AGE,
    set(config, text) {
      MAX_AGE.set?.(config, text);
      // The server rejects a longer window. One that the user types is set after this.
      if (config.max_age && config.duplicate_window > config.max_age) config.duplicate_window = config.max_age;
    },
  },
  amount("Max per subject", "max_msgs_per_subject"),
  size("Max message size", "max_msg_size"),
  duration("Duplicate window", "duplicate_window"),
  { label: "Discard policy", key: "discard", options: ["old", "new"] },
];

/** @type {(props: {place: Place}) => View} */
export function Streams({ place }) {
  const session = useSessionIn(place.acc);
  /** @type {(config: Row, confirmed: Doubt | null) => Promise<unknown>} */
  async function create(config, confirmed) {
    const hints = await hintsOf({ kind: "stream", config });
    if (hints.length && !confirmed) throw new Doubt(hints.join(" "));
    return session && api(session, `STREAM.CREATE.${checkedName(config.name)}`, config);
  }
  const tools = session && html`<${Export} session=${session} /><${Import} session=${session} />
    <${Editor} label="New stream" title="New stream" settings=${SETTINGS}
    config=${{ retention: "limits", storage: "file", num_replicas: 1, discard: "old" }} save=${create} />`;
  return html`<${List} of="streams" title="Streams" columns=${COLUMNS} sort="trouble" place=${place} filters=${["acc"]} tools=${tools} empty="There are no streams." />`;
}

/** @type {(props: {session: import("./login.js").Session, stream: Row}) => View} */
function Actions({ session, stream }) {
  const { config, state } = stream.detail;
  const shown = plain(stream.name);
  const whole = `stream ${shown} in account ${accountName(stream.account)}`;
  const latest = async () => (await changeStream(session, stream, `STREAM.INFO.${stream.name}`)).config;
  /** Makes the change whose dry run the user has agreed to. @type {(kind: "update" | "purge" | "delete", body: Row | undefined, confirmed: Doubt | null, hints?: string[]) => Promise<Row>} */
  async function perform(kind, body, confirmed, hints) {
    await confirm(session, stream, { [kind]: body ?? true }, confirmed, hints);
    return api(session, `STREAM.${kind.toUpperCase()}.${stream.name}`, body);
  }
  /** @type {(config: Row, confirmed: Doubt | null) => Promise<Row>} */
  const save = async (config, confirmed) => perform("update", config, confirmed, await hintsOf({ kind: "stream", config, existing: await latest() }));
  /** @type {(values: Row, confirmed: Doubt | null) => Promise<Row>} */
  const purge = ({ filter }, confirmed) => perform("purge", filter ? { filter: checkedSubject(filter.trim(), true) } : {}, confirmed);
  /** @type {(values: Row, confirmed: Doubt | null) => Promise<void>} */
  const remove = (_, confirmed) => perform("delete", undefined, confirmed).then(() => location.assign(href("streams")));
  return html`
    <${Editor} label="Edit" title="Edit stream ${shown}" settings=${SETTINGS} config=${config} latest=${latest} save=${save} />
    <${Ask} danger label="Purge" verb="Purge stream" title="Purge stream ${shown}?" run=${purge}>
      <p>This deletes the messages of ${whole}, or those of the subject below. Its consumers stay. You see their number first.</p>
      <${Field} label="Subject filter (empty: all messages)" name="filter" />
    <//>
    <${Ask} danger label="Delete" verb="Delete stream" title="Delete stream ${shown}?" run=${remove}>
      <p>This deletes ${whole}, with its ${some(state.consumer_count, "consumer")}. If it has messages, you see their number first.</p>
    <//>`;
}

/** @type {(props: {answer: import("./polling.js").Answer, row: Row}) => View} */
const OfflineStream = ({ answer, row }) => html`<section aria-label="Stream">
  <div class="row"><h2>Stream ${plain(row.name)}</h2><span>in ${accountName(row.account)}</span><span class="badge critical">offline</span></div>
  <${Pending} answer=${answer} />
  <${AlertTable} rows=${[row.trouble]} />
  <p class="quiet">Its messages and consumers cannot be read or changed until it is back.</p>
</section>`;

/** @type {(props: {place: Place}) => View} */
export function Stream({ place }) {
  const { acc, stream } = place;
  const answer = useRow("streams", { acc, stream, detail: true });
  const session = useSessionIn(acc);
  const row = answer.data?.rows[0];
  const timeline = html`<${Timeline} acc=${acc} stream=${stream} />`;
  if (row?.offline) return html`<${OfflineStream} answer=${answer} row=${row} />${timeline}`;
  if (!row?.detail) return html`<${Absent} answer=${answer} verdict="does not exist in account ${accountName(acc)}, or is offline">Stream ${plain(stream)}<//>${answer.data && timeline}`;
  const { config, state, cluster, mirror, sources = [], archived } = row.detail;
  const replicas = cluster?.name ? [...cluster.leader ? [{ name: cluster.leader, leads: true }] : [], ...cluster.replicas ?? []] : [];
  const origins = mirror ? [mirror] : sources;
  const isFilling = Boolean(config.metadata?.["trunkline.filling"]);
  return html`
    <section aria-label="Stream">
      <div class="row">
        <h2>Stream ${plain(stream)}</h2><span>in ${accountName(acc)}</span>
        <div class="row end">${session ? html`<${Actions} session=${session} stream=${row} />` : html`<${LoginHint} account=${acc} to="see its messages and change it" />`}</div>
      </div>
      <${Pending} answer=${answer} />
      ${row.trouble && html`<${AlertTable} rows=${[row.trouble]} />`}
      <${Facts} facts=${[
        ["Messages", config.max_msgs > 0 ? `${count(state.messages)} of ${count(config.max_msgs)}` : count(state.messages)],
        ["Size", config.max_bytes > 0 ? `${bytes(state.bytes)} of ${bytes(config.max_bytes)}` : bytes(state.bytes)],
        ["Limit used", row.full === null ? "no limit" : html`<${Measure} used=${row.full} />`],
        ["Max messages", limit(config.max_msgs)],
        ["Max bytes", limit(config.max_bytes, bytes)],
        ["Max age", limit(config.max_age / 1e9, span)],
        ["Max per subject", limit(config.max_msgs_per_subject)],
        ["Max message size", limit(config.max_msg_size, bytes)],
        ["Discard policy", config.discard],
        ["Duplicate window", config.duplicate_window ? span(config.duplicate_window / 1e9) : undefined],
        ["Retention", config.retention],
        ["Storage", `${config.storage}${config.sealed ? ", sealed" : ""}`],
        ["Durability", plain(row.detail.durability) || undefined],
        ["Replicas", row.replicas],
        state.messages ? ["Sequences", `#${state.first_seq} to #${state.last_seq}`] : ["Last sequence", state.last_seq ? `#${state.last_seq}` : "none"],
        ["First message", state.messages ? time(state.first_ts) : undefined],
        ["Last message", state.messages ? time(state.last_ts) : undefined],
        ["Oldest restore point", archived ? time(archived.since) : undefined],
        ["Last restore point", archived ? `${time(archived.time)}, up to #${archived.seq}` : undefined],
        ["Description", plain(config.description?.replace(/\s+/g, " "))],
      ]} />
      <p><span class="quiet">Subjects</span> <code>${plain(config.subjects?.join("  ") ?? "none")}</code></p>
      <${Table} columns=${ORIGINS} rows=${origins} />
      <${Table} columns=${REPLICAS} rows=${replicas} />
    </section>
    <${Flow} stream=${row} />
    ${row.detail.ledger && html`<${StreamLedger} ledger=${row.detail.ledger} />`}
    ${session && !isFilling && kindOf(stream) && html`<${OwnStream} session=${session} stream=${row}><${Entries} session=${session} stream=${row} /><//>`}
    <${List} of="consumers" title="Consumers" sort="trouble" place=${place} only=${{ acc, stream }} empty="No consumers."
      columns=${CONSUMER_COLUMNS.filter(({ title }) => !["Stream", "Account"].includes(title))}
      tools=${session && html`<${NewConsumer} session=${session} stream=${row} />`} />
    ${timeline}
    ${session && !isFilling && html`<${OwnStream} session=${session} stream=${row}>
      <${Messages} key=${place.from} session=${session} stream=${row} first=${Number(place.from) || 0} />
    <//>`}`;
}
