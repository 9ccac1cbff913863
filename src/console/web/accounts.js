// The list of accounts, with the sums of all servers.

import { html } from "./vendor/views.js";
import { link } from "./address.js";
import { bytes, count, plain } from "./format.js";
import { List, number } from "./table.js";

/** A count that leads to its list. @type {(title: string, field: string) => import("./table.js").Column} */
const linked = (title, field) => ({ ...number(title, field), cell: row => link(count(row[field]), field, { acc: row.account }) });

/** @type {import("./table.js").Column[]} */
const COLUMNS = [
  { title: "Account", sort: "name", cell: row => html`${plain(row.name)}${row.name !== row.account && html` <code class="quiet">${plain(row.account)}</code>`}` },
  linked("Connections", "connections"),
  number("Subscriptions", "subscriptions"),
  number("Messages in", "in_msgs"),
  number("Messages out", "out_msgs"),
  number("Slow consumers", "slow_consumers"),
  linked("Streams", "streams"),
  number("Stored", "bytes", bytes),
];

/** @type {(props: {place: import("./address.js").Place}) => import("./vendor/views.js").View} */
export const Accounts = ({ place }) => html`<${List} of="accounts" title="Accounts" columns=${COLUMNS} sort="connections" place=${place} empty="There are no accounts." />`;
