// What the servers have refused, dropped or given up lately, and whom that has hit.
//
// "Find the client" looks for the subscriber of a failure's latest reply subject. Like a consumer's
// page, it finds no client in another account, cluster or leaf node.

import { html, useState } from "./vendor/views.js";
import { change, consumerLink, link, streamLink } from "./address.js";
import { count, plain, time } from "./format.js";
import { ACCOUNT } from "./overview.js";
import { useList } from "./polling.js";
import { List, number } from "./table.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./address.js").Place} Place */
/** @typedef {import("./table.js").Column} Column */
/** @typedef {import("./vendor/views.js").View} View */

/** @type {Record<string, string>} */
const OUTCOMES = {
  refused_publish: "Publish rejected",
  refused_request: "Request rejected",
  refused_subscription: "Subscription rejected",
  refused_connection: "Connection rejected",
  disconnected: "Connection closed",
  dropped: "Message dropped",
  given_up: "Delivery abandoned",
  repeated: "Message redelivered",
};

/** @type {(name: string, user: string) => string} */
const named = (name, user) => [name, user && `user ${user}`].filter(Boolean).join(", ");

/** A stream knows only the reply subject of its client, which may be connected to any server. @type {(props: {row: Row}) => View} */
function Subscriber({ row }) {
  const { data, error } = useList("clients_of_consumer", { acc: row.account, inboxes: row.inbox, sort: "cid", limit: 1 });
  const one = data?.rows[0];
  if (one) return link(named(one.name || `connection ${one.cid}`, one.authorized_user), "connection", { server: one.server, cid: one.cid });
  return html`<span class="quiet">${error ?? (data ? "Disconnected, or in another account, cluster or leaf node." : "Loading…")}</span>`;
}

/** The search for a client looks at all subscriptions, so a long list does not begin it for each row. @type {(props: {row: Row, isWanted: boolean}) => View} */
function Client({ row, isWanted }) {
  const [isAsked, setAsked] = useState(isWanted);
  if (row.cid) return link(named(row.client, row.user), "connection", { server: row.server, cid: row.cid });
  if (!row.inbox) return plain(row.client) || null;
  return isAsked ? html`<${Subscriber} row=${row} />` : html`<button type="button" onClick=${() => setAsked(true)}>Find the client</button>`;
}

/** @type {(row: Row) => View} */
function exampleOf({ account, stream, subject, detail, sequence }) {
  const message = sequence && link(`message #${sequence}`, "stream", { acc: account, stream, from: sequence });
  return (subject || detail || message) && html`${subject && html`<code>${plain(subject)}</code> `}${message} ${plain(detail)}`;
}

/** @type {(findsClients: boolean) => Column[]} */
const columns = findsClients => [
  { title: "Failure", cell: row => html`<span class=${row.expected ? "quiet" : "warning"}>${OUTCOMES[row.outcome] ?? plain(row.outcome)}:</span> ${plain(row.text)}` },
  ACCOUNT,
  { title: "Stream", cell: ({ account, stream, consumer }) => stream && html`${streamLink(account, stream)}${consumer && html` / ${consumerLink(account, stream, consumer)}`}` },
  { title: "Client", cell: row => (row.client || row.inbox) && html`<${Client} row=${row} isWanted=${findsClients} />` },
  { title: "Last example", cell: exampleOf },
  { title: "Server", cell: row => plain(row.server).slice(0, 20) },
  number("Count", "count"),
  { title: "Per second", kind: "number", cell: row => row.rate < 0.1 ? "< 0.1" : count(row.rate) },
  { title: "Last seen", sort: "last", kind: "short", cell: row => time(row.last) },
];

/** The failures of one account, stream, consumer or trouble, or all. @type {(props: {place: Place}) => View} */
export function Failures({ place }) {
  const { acc, stream, consumer, failure, expected } = place;
  /** @type {(event: {target: HTMLInputElement}) => void} */
  const choose = ({ target }) => change({ expected: target.checked, offset: 0 });
  const tools = html`${(stream || failure) && link("Show all failures", "failures", {})}
    <label class="row"><input type="checkbox" checked=${Boolean(expected)} onChange=${choose} /> Include expected failures</label>`;
  return html`<${List} of="failures" title="Failures in the last 5 minutes" columns=${columns(Boolean(failure))} sort="count" place=${place}
    only=${{ acc, stream, consumer, failure, expected }} tools=${tools} empty="No failures." />`;
}
