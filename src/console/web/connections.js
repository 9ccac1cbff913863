// The list of connections, and the page of one.

import { html, useEffect, useState } from "./vendor/views.js";
import { change, consumerLink, link, streamLink } from "./address.js";
import { Chart } from "./charts.js";
import { Ask } from "./dialogs.js";
import { bytes, count, endpoint, noAnswer, plain, some, time } from "./format.js";
import { store } from "./jetstream.js";
import { useSessionIn } from "./login.js";
import { TROUBLE } from "./overview.js";
import { accountName, useList, useRow } from "./polling.js";
import { Facts, List, ListStatus, number, Pending, Table, text } from "./table.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./address.js").Place} Place */
/** @typedef {import("./table.js").Column} Column */
/** @typedef {import("./vendor/views.js").View} View */

const SUBSCRIPTIONS_MAX = 1000;
const SAMPLES_MAX = 120;
/** Subjects go to the server in a URL, which has a limit. */
const INBOX_BYTES_MAX = 16_000;

/** @type {(one: Row) => string} */
const program = one => one.type === "mqtt" ? "MQTT" : plain([one.lang, one.version].filter(Boolean).join(" "));

/** A client that has stopped reading has no pending bytes until its socket is full. @type {(one: Row) => string} */
const warningsOf = ({ dropped_msgs: dropped, send_queue_bytes: queued, unanswered_pings: pings }) =>
  [dropped && `${count(dropped)} dropped`, queued && `${bytes(queued)} in the send queue`, pings && some(pings, "unanswered ping")].filter(Boolean).join(", ");

/** @type {Column[]} */
const COLUMNS = [
  { title: "Connection", sort: "cid", cell: one => link(`${one.cid} ${one.name ?? ""}`, "connection", { server: one.server, cid: one.cid }) },
  { title: "User", cell: one => plain([accountName(one.account), one.authorized_user].filter(Boolean).join(" / ")) || null },
  { title: "Address", kind: "short", cell: endpoint },
  { title: "Server", cell: one => plain(one.server).slice(0, 20) },
  number("Pending", "pending_bytes", bytes, "pending"),
  number("Messages in", "in_msgs", count, "msgs_from"),
  number("Messages out", "out_msgs", count, "msgs_to"),
  number("Bytes in", "in_bytes", bytes, "bytes_from"),
  number("Bytes out", "out_bytes", bytes, "bytes_to"),
  number("Subs", "subscriptions", count, "subs"),
  { title: "Idle", sort: "idle", kind: "number", cell: one => one.idle },
  { title: "Note", cell: one => one.reason ?? html`<span class="warning">${warningsOf(one)}</span>` },
];

/** @type {(props: {place: Place}) => View} */
export function Connections({ place }) {
  /** @type {(event: {target: HTMLInputElement}) => void} */
  const choose = ({ target }) => change({ state: target.checked && "closed", sort: target.checked && "cid", reverse: target.checked, offset: 0 });
  return html`<${List} of="connections" title="Connections" columns=${COLUMNS} sort="pending" place=${place} only=${{ state: place.state }} filters=${["acc", "server"]}
    tools=${html`<label><input type="checkbox" checked=${place.state === "closed"} onChange=${choose} /> Recently closed</label>`} empty="No connections." />`;
}

/** As many subjects as fit into a URL. @type {(subjects: string[]) => string[]} */
function fitting(subjects) {
  let room = INBOX_BYTES_MAX;
  return subjects.filter(subject => (room -= encodeURIComponent(subject).length + 1) >= 0);
}

/** The connections that get the messages of a consumer, which delivers to `inboxes`. @type {(props: {acc: string, inboxes: string[]}) => View} */
export function ClientsOfConsumer({ acc, inboxes }) {
  const answer = useList("clients_of_consumer", { acc, inboxes: fitting(inboxes).join(" "), sort: "cid" });
  return html`<${ListStatus} answer=${answer} missing="clients" empty="No connection of this account in this cluster has subscribed to its messages." />
    <${Table} columns=${COLUMNS} rows=${answer.data?.rows ?? []} />`;
}

/** @type {Column[]} */
const CONSUMERS = [
  { title: "Consumer", cell: row => consumerLink(row.account, row.stream, row.name) },
  { title: "Stream", cell: row => streamLink(row.account, row.stream) },
  TROUBLE,
  number("Unprocessed", "pending"),
  number("Ack pending", "ack_pending"),
];

/** The consumers that deliver to a client with these subscriptions. @type {(props: {acc: string, subjects: string[]}) => View} */
function ConsumersOfClient({ acc, subjects }) {
  const inboxes = fitting(subjects);
  const answer = useList("consumers_of_client", { acc, inboxes: inboxes.join(" ") });
  return html`<section aria-label="Consumers">
    <h3>${answer.data ? some(answer.data.total, "consumer") : "Consumers"}</h3>
    <p class="quiet">Consumers with a pending pull request from this connection, or that push to it.${inboxes.length < subjects.length && ` Only ${inboxes.length} of its subscriptions are compared.`}</p>
    <${Pending} answer=${answer} />
    <${Table} columns=${CONSUMERS} rows=${answer.data?.rows ?? []} />
  </section>`;
}

/** @type {(props: {place: Place}) => View} */
function Subscriptions({ place: { server, cid } }) {
  const answer = useList("connections", { server, cid, state: "any", subs: "detail" });
  if (!answer.data) return html`<${Pending} answer=${answer} />`;
  const [one] = answer.data.rows;
  /** @type {Row[]} */
  const rows = one?.subscriptions_list_detail ?? [];
  const columns = [text("Subject", "subject"), text("Queue group", "qgroup"), text("Id", "sid"), number("Messages", "msgs")];
  return html`
    ${rows.length > 0 && !one.stop && html`<${ConsumersOfClient} acc=${one.account ?? "$G"} subjects=${rows.map(row => row.subject).sort()} />`}
    <section aria-label="Subscriptions"><h3>${some(rows.length, "subscription")}</h3><${Table} columns=${columns} rows=${rows} /></section>`;
}

/** Only a user of the system account may close a connection. @type {(props: {one: Row}) => View} */
function Kick({ one }) {
  const session = useSessionIn(one.system_account);
  if (one.stop || !one.system_account) return null;
  if (!session) return html`<p class="quiet">Log in to the system account to close it.</p>`;
  const kick = () => store(session, `$SYS.REQ.SERVER.${one.server_id}.KICK`, JSON.stringify({ cid: one.cid }));
  return html`<${Ask} danger label="Close" verb="Close connection" title="Close connection ${one.cid}?" run=${kick}>
    <p>Server ${plain(one.server)} disconnects ${plain(one.name) || "the client"} at ${endpoint(one)}. Most clients reconnect at once.</p>
  <//>`;
}

/** The server keeps no history of a connection, so its chart begins with the page. @type {(props: {place: Place}) => View} */
export function Connection({ place }) {
  const answer = useRow("connections", { server: place.server, cid: place.cid, state: "any" });
  const [samples, setSamples] = useState(/** @type {number[][]} */ ([]));
  const one = answer.data?.rows[0];
  useEffect(() => {
    if (one) setSamples(last => [...last.slice(-SAMPLES_MAX), [Date.now() / 1000, one.in_msgs, one.out_msgs]]);
  }, [one]);
  if (!one) return html`<${Pending} answer=${answer} />${answer.data && html`<p>${answer.data.silent ? `${noAnswer(answer.data)}. The connection may be on that server, or may have been closed too long ago. nats-server does not respond to console requests.` : "The server has no record of this connection."}</p>`}`;
  const later = samples.slice(1);
  /** @type {(figure: number) => number[]} */
  const rates = figure => later.map((sample, before) => (sample[figure] - samples[before][figure]) / (sample[0] - samples[before][0]));
  return html`
    <section aria-label="Connection">
      <div class="row"><h2>Connection ${one.cid} ${plain(one.name)}</h2><div class="row end"><${Kick} one=${one} /></div></div>
      <${Pending} answer=${answer} />
      ${one.stop && html`<p class="warning">Closed at ${time(one.stop)}: ${one.reason}</p>`}
      <${Facts} facts=${[
        ["Server", plain(one.server)], ["Address", endpoint(one)], ["Client", program(one)], ["Protocol", one.type],
        ["Account", accountName(one.account ?? "$G")], ["User", plain(one.authorized_user)], ["TLS", one.tls_version ?? "none"],
        ["Connected", time(one.start)], ["Idle", one.idle], ["RTT", one.rtt], ["Pending", bytes(one.pending_bytes)],
        ["Socket send queue", bytes(one.send_queue_bytes ?? 0)], ["Unanswered pings", one.unanswered_pings],
        ["In", `${count(one.in_msgs)}, ${bytes(one.in_bytes)}`], ["Out", `${count(one.out_msgs)}, ${bytes(one.out_bytes)}`],
        ["Stalls", count(one.stalls ?? 0)], ["Dropped messages", count(one.dropped_msgs ?? 0)],
      ]} />
    </section>
    <${Chart} title="Messages per second" lines=${["in", "out"]} show=${count} data=${[later.map(([at]) => at), rates(1), rates(2)]} />
    ${one.subscriptions <= SUBSCRIPTIONS_MAX ? html`<${Subscriptions} place=${place} />` : html`<section aria-label="Subscriptions">
      <h3>${count(one.subscriptions)} subscriptions</h3><p class="quiet">Too many to list.</p>
    </section>`}`;
}
