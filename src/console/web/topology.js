// The servers of the cluster, and their links to each other, to leaf nodes and to other clusters.

import { html } from "./vendor/views.js";
import { bytes, count, endpoint, noAnswer, percent, plain, span, time } from "./format.js";
import { ACCOUNT, FIGURES, figureOf, TroubleList } from "./overview.js";
import { useList } from "./polling.js";
import { List, Measure, number, Pending, Table, text } from "./table.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./table.js").Column} Column */
/** @typedef {import("./vendor/views.js").View} View */

/** @type {(title: string, figure: number, show: (value: number) => string) => Column} */
const figure = (title, figure, show) => ({ title, kind: "number", cell: server => server.samples && show(figureOf(server, figure) ?? 0) });

/** @type {(title: string, kind: string) => Column} */
const store = (title, kind) => ({
  title, kind: "number",
  cell({ stores }) {
    const [used, most] = stores?.[kind] ?? [0, 0];
    return most > 0 && html`${bytes(used)} <${Measure} used=${Math.floor(used / most * 100)} />`;
  },
});

/** @type {(server: Row) => View} */
function stateOf({ missing, isSilent, isDuplicate }) {
  if (missing) return html`<span class="critical">down${missing.since && ` since ${time(missing.since)}: ${plain(missing.reason)}`}</span>`;
  if (isSilent) return html`<span class="warning">does not answer in time</span>`;
  return isDuplicate ? html`<span class="critical">duplicate name</span>` : html`<span class="good">up</span>`;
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
  store("File store", "file"),
  store("Memory store", "memory"),
];

/** @type {Column[]} */
const LINKS = [
  { title: "Link", sort: "name", cell: link => plain(`${link.server} → ${link.name}`) },
  { title: "Kind", kind: "short", cell: link => link.kind },
  text("Cluster", "cluster"),
  ACCOUNT,
  { title: "Address", kind: "short", cell: endpoint },
  { title: "RTT", kind: "number", cell: link => span(link.rtt_us / 1e6) },
  number("Pending", "pending", bytes),
  number("Messages in", "in_msgs"),
  number("Messages out", "out_msgs"),
  number("Dropped", "dropped"),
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

/** @type {(props: {place: import("./address.js").Place}) => View} */
export function Topology({ place }) {
  const servers = useList("servers", { history: 10, limit: 1000 });
  /** @type {Row[]} */
  const troubles = useList("troubles", { of_servers: true, limit: 1000 }).data?.rows ?? [];
  return html`
    <section aria-label="Servers">
      <h2>Servers</h2>
      <${Pending} answer=${servers} />
      <${TroubleList} troubles=${troubles} />
      ${servers.data?.silent > 0 && html`<p class="warning">${noAnswer(servers.data ?? {})}.</p>`}
      <${Table} columns=${SERVERS} rows=${serversOf(servers.data?.rows ?? [], servers.data?.silent_servers ?? [], troubles)} />
    </section>
    <${List} of="links" title="Links" columns=${LINKS} sort="name" place=${place} empty="There are no routes, leaf nodes or gateways." />`;
}
