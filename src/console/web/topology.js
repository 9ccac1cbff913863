// The servers of the cluster, and their links to each other, to leaf nodes and to other clusters.

import { html, useState } from "./vendor/views.js";
import { AlertTable } from "./alerts.js";
import { bytes, count, percent, plain, some, span, time } from "./format.js";
import { FIGURES, figureOf } from "./overview.js";
import { PAIRS_MAX, usePairs } from "./pairs.js";
import { useList } from "./polling.js";
import { Rebalance } from "./rebalance.js";
import { List, ListStatus, Measure, Pending, Search, Table, text, Unanswered } from "./table.js";
import { Details, LINKS } from "./topology-details.js";
import { TopologyPicture } from "./topology-picture.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./address.js").Place} Place */
/** @typedef {import("./table.js").Column} Column */
/** @typedef {import("./vendor/views.js").View} View */

/** @type {(title: string, figure: number, show: (value: number) => string) => Column} */
const figure = (title, figure, show) => ({ title, kind: "number", cell: server => server.samples && show(figureOf(server, figure) ?? 0) });

/** Of the last five minutes. @type {(title: string, field: string) => Column} */
const flush = (title, field) => ({
  title, kind: "number",
  cell: ({ flushes }) => flushes && html`<span class=${flushes[field] >= 1 ? "warning" : ""}>${span(flushes[field])}</span>`,
});

/** @type {(title: string, kind: string) => Column} */
const store = (title, kind) => ({
  title, kind: "number",
  cell({ stores }) {
    const [used, most] = stores?.[kind] ?? [0, 0];
    return most > 0 && html`${bytes(used)} <${Measure} used=${Math.floor(used / most * 100)} />`;
  },
});

/** @type {(server: Row) => View} */
function stateOf({ missing, isSilent, isDuplicate, leads_catalog: leads }) {
  if (missing) return html`<span class="critical">down${missing.since && ` since ${time(missing.since)}: ${plain(missing.reason)}`}</span>`;
  if (isSilent) return html`<span class="warning">not responding</span>`;
  return isDuplicate ? html`<span class="critical">duplicate name</span>` : html`<span class="good">up</span>${leads && html` <span class="quiet">(meta leader)</span>`}`;
}

/** @type {Column[]} */
const SERVERS = [
  text("Server", "name"),
  { title: "State", cell: stateOf },
  text("Cluster", "cluster"),
  text("Version", "version"),
  { title: "Uptime", kind: "short", cell: server => server.uptime },
  figure("Connections", FIGURES.connections, count),
  figure("In /s", FIGURES.in_msgs, count),
  figure("Out /s", FIGURES.out_msgs, count),
  figure("CPU", FIGURES.cpu, percent),
  figure("Memory", FIGURES.memory, bytes),
  flush("Mean fsync", "mean_seconds"),
  flush("Max fsync", "longest_seconds"),
  store("File store", "file"),
  store("Memory store", "memory"),
];

/** The servers that are missed, those that are silent, and those that answer. @type {(answering: Row[], silent: string[], troubles: Row[]) => Row[]} */
function serversOf(answering, silent, troubles) {
  const ofKind = (/** @type {string} */ kind) => troubles.filter(trouble => trouble.kind === kind && trouble.server);
  const duplicates = ofKind("duplicate_name").map(trouble => trouble.server);
  const missing = ofKind("server_missing");
  const rows = answering.map(row => ({
    ...row, key: row.id, isDuplicate: duplicates.includes(row.name), missing: missing.find(trouble => trouble.server === row.name),
  }));
  const down = missing.filter(trouble => !answering.some(row => row.name === trouble.server));
  const late = silent.filter(name => !down.some(trouble => trouble.server === name));
  return [...down.map(trouble => ({ name: trouble.server, missing: trouble })), ...late.map(name => ({ name, isSilent: true })), ...rows];
}

/** The picture, with its search and its dialog. @type {(props: {servers: Row[], place: Place}) => View} */
function Drawing({ servers, place }) {
  const { answer, pairs } = usePairs();
  const search = (place.leaf ?? "").trim().toLowerCase();
  const leaves = pairs.filter(pair => pair.kind === "leaf");
  const found = pairs.filter(({ kind, name, cluster }) => kind !== "leaf" || `${name} ${cluster}`.toLowerCase().includes(search));
  return html`<section aria-label="Topology">
    <div class="row">
      <h2>Topology</h2>
      ${(leaves.length > 0 || search) && html`<${Search} label="Find a leaf node" argument="leaf" place=${place} />
        <span class="quiet" role="status">${search && `${leaves.length - pairs.length + found.length} of `}${some(leaves.length, "leaf node")}</span>`}
    </div>
    <${ListStatus} answer=${answer} missing="links" />
    ${answer.data?.total > PAIRS_MAX && html`<p class="warning">${some(answer.data?.total - PAIRS_MAX, "leaf node")} did not fit into the diagram. See the list of all links.</p>`}
    ${answer.data && servers.length > 0 && html`<${TopologyPicture} servers=${servers} pairs=${found} silent=${answer.data.silent_servers ?? []} isSearched=${Boolean(search)} />`}
    ${pairs.length > 0 && html`<p class="quiet legend">Each line shows the messages per second in both directions. Select a box or a route's rate to see its links.</p>`}
    ${answer.data && place.show && html`<${Details} choice=${place} pairs=${found} />`}
  </section>`;
}

/** The list is asked for only while it shows. @type {(props: {place: Place}) => View} */
function AllLinks({ place }) {
  const [isOpen, setOpen] = useState(Boolean(place.search || place.sort || place.offset));
  return html`<details open=${isOpen} onToggle=${(/** @type {{target: HTMLDetailsElement}} */ { target }) => setOpen(target.open)}>
    <summary>All links as a list</summary>
    ${isOpen && html`<${List} of="links" title="Links" columns=${LINKS} sort="name" place=${place} empty="There are no routes, leaf nodes or gateways." />`}
  </details>`;
}

/** @type {(props: {place: Place}) => View} */
export function Topology({ place }) {
  const servers = useList("servers", { history: 10, limit: 1000 });
  /** @type {Row[]} */
  const troubles = useList("troubles", { of_servers: true, grouped: false, limit: 1000 }).data?.rows ?? [];
  const rows = serversOf(servers.data?.rows ?? [], servers.data?.silent_servers ?? [], troubles);
  const leader = rows.find(row => row.leads_catalog);
  return html`
    <${Drawing} servers=${servers.data ? rows : []} place=${place} />
    <section aria-label="Servers">
      <div class="row"><h2>Servers</h2>${leader && html`<div class="row end"><${Rebalance} account=${leader.system_account} /></div>`}</div>
      <${Pending} answer=${servers} />
      <${AlertTable} rows=${troubles.filter((/** @type {Row} */ trouble) => !trouble.cause)} />
      <${Unanswered} answer=${servers} missing="metrics" />
      <${Table} columns=${SERVERS} rows=${rows} />
    </section>
    <${AllLinks} place=${place} />`;
}
