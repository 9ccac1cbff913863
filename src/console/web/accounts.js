// The list of accounts, with the sums of all servers, and the page of one with its limits.

import { html } from "./vendor/views.js";
import { link } from "./address.js";
import { Failures } from "./failures.js";
import { bytes, count, plain } from "./format.js";
import { accountName, useList, useRow } from "./polling.js";
import { Facts, List, Measure, number, Pending, Table } from "./table.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./address.js").Place} Place */
/** @typedef {import("./table.js").Column} Column */
/** @typedef {import("./vendor/views.js").View} View */

/** Each limit by its key: what it limits, the field with its use if it has one, and its unit. @type {[string, string, string, (value: number) => string][]} */
const LIMITS = [
  ["max_connections", "Connections", "connections", count],
  ["max_leafnodes", "Leaf nodes", "leafnodes", count],
  ["max_subscriptions", "Subscriptions per connection", "most_subscriptions", count],
  ["max_payload", "Message size", "", bytes],
  ["max_streams", "Streams", "streams", count],
  ["max_consumers", "Consumers per stream", "most_consumers", count],
  ["max_file", "File storage, including replicas", "file_bytes", bytes],
  ["max_memory", "Memory storage, including replicas", "memory_bytes", bytes],
];

/** The limits of an account, each with the part of it that is used if both are known. @type {(account: Row) => Row[]} */
const limitsOf = account => LIMITS.map(([key, name, field, show]) => {
  const [used, most] = [account[field], account.limits?.[key]];
  return { key, name, show, used, most, percent: most > 0 && used !== undefined ? Math.floor(used / most * 100) : null };
});

/** A count that leads to its list. @type {(title: string, field: string) => Column} */
const linked = (title, field) => ({ ...number(title, field), cell: row => link(count(row[field]), field, { acc: row.account }) });

/** @type {(account: Row) => View} */
function nearestLimit(account) {
  const [nearest] = limitsOf(account).filter(limit => limit.percent !== null).sort((one, other) => other.percent - one.percent);
  return nearest && html`<code>${nearest.key}</code> <${Measure} used=${nearest.percent} />`;
}

/** @type {Column[]} */
const COLUMNS = [
  { title: "Account", sort: "name", cell: row => html`${link(row.name, "account", { acc: row.account })}${row.name !== row.account && html` <code class="quiet">${plain(row.account)}</code>`}` },
  linked("Connections", "connections"),
  number("Subscriptions", "subscriptions"),
  number("Messages in", "in_msgs"),
  number("Messages out", "out_msgs"),
  number("Slow consumers", "slow_consumers"),
  linked("Streams", "streams"),
  number("Stored", "bytes", bytes),
  { title: "Nearest limit", kind: "number", cell: nearestLimit },
];

/** @type {Column[]} */
const OF_LIMITS = [
  { title: "Limit", cell: limit => limit.name },
  { title: "Key", kind: "short", cell: limit => html`<code>${limit.key}</code>` },
  { title: "In use", kind: "number", cell: limit => limit.used === undefined ? null : limit.show(limit.used) },
  { title: "Allowed", kind: "number", cell: limit => typeof limit.most === "number" ? limit.show(limit.most) : html`<span class="quiet">no limit</span>` },
  { title: "Limit used", kind: "number", cell: limit => limit.percent === null ? null : html`<${Measure} used=${limit.percent} />` },
];

/** @type {(props: {place: Place}) => View} */
export const Accounts = ({ place }) => html`<${List} of="accounts" title="Accounts" columns=${COLUMNS} sort="connections" place=${place} empty="There are no accounts." />`;

/** @type {(props: {place: Place}) => View} */
export function Account({ place }) {
  const { acc } = place;
  const answer = useRow("accounts", { acc });
  const fullestStream = useList("streams", { acc, sort: "consumers", limit: 1 }).data?.rows[0];
  const busiestClient = useList("connections", { acc, sort: "subs", limit: 1 }).data?.rows[0];
  const row = answer.data?.rows.find((/** @type {Row} */ one) => one.account === acc);
  if (!row) return html`<${Pending} answer=${answer} />${answer.data && html`<p>There is no account ${accountName(acc)}.</p>`}`;
  const limits = limitsOf({ ...row, most_consumers: fullestStream?.consumers, most_subscriptions: busiestClient?.subscriptions });
  return html`
    <section aria-label="Account">
      <h2>Account ${plain(row.name)}</h2>
      <${Pending} answer=${answer} />
      <${Facts} facts=${COLUMNS.slice(1, -1).map(column => [column.title, column.cell(row)])} />
    </section>
    <section aria-label="Limits"><h3>Limits</h3><${Table} columns=${OF_LIMITS} rows=${limits} /></section>
    <${Failures} place=${place} />`;
}
