// The list of connections, and the page of one.

import { html, useEffect, useState } from "./vendor/views.js";
import { change, link } from "./address.js";
import { Chart } from "./charts.js";
import { bytes, count, endpoint, plain, time } from "./format.js";
import { useList } from "./polling.js";
import { Facts, List, number, Pending, Table, text } from "./table.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./address.js").Place} Place */
/** @typedef {import("./table.js").Column} Column */
/** @typedef {import("./vendor/views.js").View} View */

const SUBSCRIPTIONS_MAX = 1000;
const SAMPLES_MAX = 120;

/** @type {(one: Row) => string} */
const program = one => one.type === "mqtt" ? "MQTT" : plain([one.lang, one.version].filter(Boolean).join(" "));

/** @type {Column[]} */
const COLUMNS = [
  { title: "Connection", sort: "cid", cell: one => link(`${one.cid} ${one.name ?? ""}`, "connection", { server: one.server, cid: one.cid }) },
  { title: "User", cell: one => plain([one.account, one.authorized_user].filter(Boolean).join(" / ")) || null },
  { title: "Address", kind: "short", cell: endpoint },
  { title: "Server", cell: one => plain(one.server).slice(0, 20) },
  number("Waiting", "pending_bytes", bytes, "pending"),
  number("Messages in", "in_msgs", count, "msgs_from"),
  number("Messages out", "out_msgs", count, "msgs_to"),
  number("Bytes in", "in_bytes", bytes, "bytes_from"),
  number("Bytes out", "out_bytes", bytes, "bytes_to"),
  number("Subs", "subscriptions", count, "subs"),
  { title: "Idle", sort: "idle", kind: "number", cell: one => one.idle },
  { title: "Note", cell: one => one.reason ?? (one.dropped_msgs && html`<span class="warning">${count(one.dropped_msgs)} dropped</span>`) },
];

/** @type {(props: {place: Place}) => View} */
export function Connections({ place }) {
  /** @type {(event: {target: HTMLInputElement}) => void} */
  const choose = ({ target }) => change({ state: target.checked && "closed", sort: target.checked && "cid", reverse: target.checked, offset: 0 });
  return html`<${List} of="connections" title="Connections" columns=${COLUMNS} sort="pending" place=${place} only=${{ acc: place.acc, state: place.state }}
    tools=${html`<label><input type="checkbox" checked=${place.state === "closed"} onChange=${choose} /> Closed lately</label>`} empty="There are none." />`;
}

/** @type {(props: {place: Place}) => View} */
function Subscriptions({ place: { server, cid } }) {
  const [one] = useList("connections", { server, cid, state: "any", subs: "detail" }).data?.rows ?? [];
  const columns = [text("Subject", "subject"), text("Queue group", "qgroup"), text("Id", "sid"), number("Messages", "msgs")];
  return html`<${Table} columns=${columns} rows=${one?.subscriptions_list_detail ?? []} />`;
}

/** The server keeps no history of a connection, so its chart begins with the page. @type {(props: {place: Place}) => View} */
export function Connection({ place }) {
  const answer = useList("connections", { server: place.server, cid: place.cid, state: "any" });
  const [samples, setSamples] = useState(/** @type {number[][]} */ ([]));
  const one = answer.data?.rows[0];
  useEffect(() => {
    if (one) setSamples(last => [...last.slice(-SAMPLES_MAX), [Date.now() / 1000, one.in_msgs, one.out_msgs]]);
  }, [one]);
  if (!one) return html`<${Pending} answer=${answer} />${answer.data && html`<p>The server does not know this connection any more.</p>`}`;
  const later = samples.slice(1);
  /** @type {(figure: number) => number[]} */
  const rates = figure => later.map((sample, before) => (sample[figure] - samples[before][figure]) / (sample[0] - samples[before][0]));
  return html`
    <section aria-label="Connection">
      <h2>Connection ${one.cid} ${plain(one.name)}</h2>
      <${Pending} answer=${answer} />
      ${one.stop && html`<p class="warning">Closed at ${time(one.stop)}: ${one.reason}</p>`}
      <${Facts} facts=${[
        ["Server", plain(one.server)], ["Address", endpoint(one)], ["Client", program(one)], ["Protocol", one.type],
        ["Account", plain(one.account ?? "$G")], ["User", plain(one.authorized_user)], ["TLS", one.tls_version ?? "none"],
        ["Connected", time(one.start)], ["Idle", one.idle], ["Round trip", one.rtt], ["Waiting", bytes(one.pending_bytes)],
        ["In", `${count(one.in_msgs)}, ${bytes(one.in_bytes)}`], ["Out", `${count(one.out_msgs)}, ${bytes(one.out_bytes)}`],
        ["Times paused", count(one.stalls ?? 0)], ["Dropped for it", count(one.dropped_msgs ?? 0)],
      ]} />
    </section>
    <${Chart} title="Messages per second" lines=${["in", "out"]} show=${count} data=${[later.map(([at]) => at), rates(1), rates(2)]} />
    <section aria-label="Subscriptions">
      <h3>${count(one.subscriptions)} subscriptions</h3>
      ${one.subscriptions <= SUBSCRIPTIONS_MAX ? html`<${Subscriptions} place=${place} />` : html`<p class="quiet">They are too many to list here.</p>`}
    </section>`;
}
