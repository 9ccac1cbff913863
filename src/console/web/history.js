// The history of streams and consumers: who changed what, and which unfinished messages it affected.

import { html } from "./vendor/views.js";
import { change, link, Resource } from "./address.js";
import { inAccount } from "./alerts.js";
import { plain } from "./format.js";
import { accountName, useList } from "./polling.js";
import { List, ListStatus, Table, Timestamp } from "./table.js";
import { withUnit } from "./units.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./address.js").Place} Place */
/** @typedef {import("./table.js").Column} Column */
/** @typedef {import("./vendor/views.js").View} View */
/** @typedef {{title: string, only: Row, limit: number, empty: string}} Excerpt */

/** Number of events on the page of a stream or consumer. The History page has the rest. */
const TIMELINE_EVENTS = 10;
/** Number of events on the overview, which must leave room for the charts. */
const RECENT_EVENTS = 5;
/** Maximum number of accounts in the filter, which is the server's limit for one page. */
const ACCOUNTS_MAX = 1000;

/** @type {(field: string, value: unknown) => string} */
const settingOf = (field, value) => plain(withUnit(field.replace(/^consumer_limits\./, ""), value ?? null));

/** The changed settings. Those of a new stream or consumer are many, so they start collapsed. @type {(event: Row) => View} */
function changesOf({ action, changes = [] }) {
  if (changes.length === 0) return null;
  if (/_(created|restored)$/.test(action)) {
    const settings = changes.map((/** @type {Row} */ one) => html`<div><code>${plain(one.field)}</code>: ${settingOf(one.field, one.new)}</div>`);
    return html`<details class="quiet detail"><summary>Settings</summary>${settings}</details>`;
  }
  return html`<ul class="changes">${changes.map((/** @type {Row} */ one) => html`<li>
    <code>${plain(one.field)}</code>: <del>${settingOf(one.field, one.old)}</del> → <ins>${settingOf(one.field, one.new)}</ins>
  </li>`)}</ul>`;
}

/** @type {(event: Row) => View} */
const summaryOf = event => html`
  <p>${plain(event.summary)}</p>
  ${event.last_time && html`<div class="quiet detail">Until <${Timestamp} at=${event.last_time} /></div>`}
  ${changesOf(event)}`;

/** The connection is not a link, because events outlive a restart, after which the server reuses ids. @type {(event: Row) => View} */
function actorOf({ by, account, server }) {
  if (!by) return html`<span class="quiet">Server ${plain(server).slice(0, 20)}</span>`;
  const { user, name, lang, host, cid } = by;
  const details = [user && name, lang, host, by.account && by.account !== account && `account ${accountName(by.account)}`];
  const connection = cid ? plain(`Connection ${cid} on ${by.server}`) : undefined;
  return html`<p title=${connection}>${plain(user || name) || (cid || host ? "Anonymous client" : "Remote client")}</p>
    <div class="quiet detail" title=${connection}>${plain(details.filter(Boolean).join(", "))}</div>`;
}

/** @type {(event: Row) => View} */
function unfinishedOf({ unfinished, discarded, intended }) {
  if (!discarded) return unfinished > 0 ? unfinished.toLocaleString() : null;
  const ofAll = unfinished > discarded ? ` of ${unfinished.toLocaleString()}` : "";
  const text = `${discarded.toLocaleString()}${ofAll} discarded`;
  return intended ? html`<span class="quiet">${text} (intended)</span>` : html`<strong class="warning">${text}</strong>`;
}

/** @type {Column[]} */
const COLUMNS = [
  { title: "Time", kind: "when", cell: event => html`<${Timestamp} at=${event.time} />` },
  { title: "Resource", kind: "resource", cell: ({ account, stream, consumer }) => html`<${Resource} account=${account} stream=${stream} consumer=${consumer} />${inAccount(account)}` },
  { title: "Event", kind: "summary", cell: summaryOf },
  { title: "By", kind: "actor", cell: actorOf },
  { title: "Unfinished messages", kind: "number", cell: unfinishedOf },
];

/** @type {(event: Row) => string | undefined} */
const rowClass = ({ discarded, intended }) => discarded > 0 && !intended ? "discarded" : undefined;

/** @type {(props: {columns: Column[], rows: Row[]}) => View} */
const EventTable = ({ columns, rows }) => html`<${Table} kind="history" columns=${columns} rows=${rows} rowClass=${rowClass} />`;

/** @type {(props: Excerpt) => View} */
function LatestEvents({ title, only, limit, empty }) {
  const answer = useList("history", { ...only, limit, clients: true });
  const { rows = [], total = 0 } = answer.data ?? {};
  const { acc, stream, consumer } = only;
  return html`<section aria-label=${title}>
    <div class="row">
      <h2>${title}</h2>
      ${total > 0 && html`<div class="row end">${link("View all events", "history", { acc, stream, consumer })}</div>`}
    </div>
    <${ListStatus} answer=${answer} missing="events" empty=${empty} />
    <${EventTable} columns=${COLUMNS} rows=${rows} />
  </section>`;
}

/** The timeline of a stream or consumer, which need not exist any more. @type {(props: {acc: string, stream: string, consumer?: string}) => View} */
export const Timeline = ({ acc, stream, consumer }) =>
  html`<${LatestEvents} title="History" only=${{ acc, stream, consumer }} limit=${TIMELINE_EVENTS} empty="No events recorded." />`;

/** Stream changes and discarded work in all accounts. @type {() => View} */
export const RecentChanges = () =>
  html`<${LatestEvents} title="Recent changes" only=${{ major: true }} limit=${RECENT_EVENTS} empty="No stream changes recorded." />`;

/** @type {(props: {acc?: string}) => View} */
function AccountFilter({ acc = "" }) {
  /** @type {Row[]} */
  const accounts = useList("accounts", { sort: "name", limit: ACCOUNTS_MAX }).data?.rows ?? [];
  const keys = new Set([...accounts.map(row => row.account), acc].filter(Boolean));
  /** @type {(event: {target: HTMLSelectElement}) => void} */
  const choose = ({ target }) => change({ acc: target.value, stream: "", consumer: "", offset: 0 });
  return html`<label>Account <select value=${acc} onChange=${choose}>
    <option value="">All</option>
    ${[...keys].map(key => html`<option key=${key} value=${key}>${accountName(key)}</option>`)}
  </select></label>`;
}

/** The searchable history of all streams, including deleted ones. @type {(props: {place: Place}) => View} */
export function HistoryPage({ place }) {
  const { acc, stream, consumer } = place;
  const tools = html`${stream && html`<span><${Resource} account=${acc} stream=${stream} consumer=${consumer} /></span>${link("Show all streams", "history", { acc })}`}
    <${AccountFilter} acc=${acc} />`;
  return html`<${List} of="history" title="History" sort="" place=${place} table=${EventTable} columns=${COLUMNS}
    only=${{ acc, stream, consumer, clients: true }} tools=${tools} empty="No events recorded." />`;
}
