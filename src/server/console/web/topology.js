// The servers of the cluster, and their links to each other, to leaf nodes and to other clusters.

import { html } from "./vendor/views.js";
import { bytes, count, endpoint, percent, plain, some, span } from "./format.js";
import { FIGURES, figureOf, TroubleLine } from "./overview.js";
import { useList } from "./polling.js";
import { keyOf, List, Measure, number, Pending, Table, text } from "./table.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./table.js").Column} Column */
/** @typedef {import("./vendor/views.js").View} View */

/** @type {(title: string, figure: number, show: (value: number) => string) => Column} */
const figure = (title, figure, show) => ({ title, kind: "number", cell: server => show(figureOf(server, figure) ?? 0) });

/** @type {(title: string, kind: string) => Column} */
const store = (title, kind) => ({
  title, kind: "number",
  cell({ stores }) {
    const [used, most] = stores?.[kind] ?? [0, 0];
    return most > 0 && html`${bytes(used)} <${Measure} used=${Math.floor(used / most * 100)} />`;
  },
});

/** @type {Column[]} */
const SERVERS = [
  text("Server", "name"),
  text("Cluster", "cluster"),
  text("Version", "version"),
  { title: "Up", kind: "short", cell: server => server.uptime },
  figure("Connections", FIGURES.connections, count),
  figure("In /s", FIGURES.in_msgs, count),
  figure("Out /s", FIGURES.out_msgs, count),
  figure("Processor", FIGURES.cpu, percent),
  figure("Memory", FIGURES.memory, bytes),
  store("File store", "file"),
  store("Memory store", "memory"),
];

/** @type {Column[]} */
const LINKS = [
  { title: "Link", sort: "name", cell: link => plain(`${link.server} → ${link.name}`) },
  { title: "Kind", kind: "short", cell: link => link.kind },
  text("Cluster", "cluster"),
  text("Account", "account"),
  { title: "Address", kind: "short", cell: endpoint },
  { title: "Round trip", kind: "number", cell: link => span(link.rtt_us / 1e6) },
  number("Waiting", "pending", bytes),
  number("Messages in", "in_msgs"),
  number("Messages out", "out_msgs"),
  number("Dropped", "dropped"),
];

/** @type {(props: {place: import("./address.js").Place}) => View} */
export function Topology({ place }) {
  const servers = useList("servers", { history: 10, limit: 1000 });
  const troubles = useList("troubles", { of_servers: true }).data?.rows ?? [];
  return html`
    <section aria-label="Servers">
      <h2>Servers</h2>
      <${Pending} answer=${servers} />
      ${troubles.length > 0 && html`<ul class="troubles">${troubles.map((/** @type {Row} */ trouble) => html`<${TroubleLine} key=${keyOf(trouble)} trouble=${trouble} />`)}</ul>`}
      ${servers.data?.silent > 0 && html`<p class="warning">No answer from ${some(servers.data?.silent, "server")}.</p>`}
      <${Table} columns=${SERVERS} rows=${servers.data?.rows ?? []} />
    </section>
    <${List} of="links" title="Links" columns=${LINKS} sort="name" place=${place} empty="There are no routes, leaf nodes or gateways." />`;
}
