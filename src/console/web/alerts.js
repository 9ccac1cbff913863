// The alert table. Routes and JSON call an alert a "trouble".

import { html, useState } from "./vendor/views.js";
import { href, link, Resource } from "./address.js";
import { count, plain, time } from "./format.js";
import { accountName, useList } from "./polling.js";
import { keyOf, List, Pending, Table, Timestamp } from "./table.js";
import { Silencing } from "./trouble-actions.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./vendor/views.js").View} View */

/** Maximum number of related alerts listed under a missing server or a restart. */
const RELATED_MAX = 100;
/** The most silences that one page of a list has. */
const SILENCES_MAX = 1000;
/** Minimum number of similar alerts that are collapsed into one row. */
const GROUP_MIN = 4;
/** Alerts about past events, whose stream or consumer may no longer exist. */
const HISTORY_KINDS = ["discarded", "consumer_expired"];

/** Number of alerts in a list, excluding notices. @type {(list: Row) => number} */
export const countActive = ({ rows = [], total = 0 }) =>
  rows[0]?.level === "notice" ? 0 : total - rows.filter((/** @type {Row} */ row) => row.level === "notice").length;

/** Follows a resource's name, unless its account is the default one. @type {(account?: string) => View} */
export const inAccount = account => account && account !== "$G" && html` <span class="quiet">(${accountName(account)})</span>`;

/** @type {(alert: Row) => View} */
function resourceOf({ kind, about, account, stream, consumer, server, failure }) {
  if (kind.startsWith("slow_") && server) return link(about, "connections", { server });
  if (stream) {
    const replica = about && !consumer && !failure && ` on ${plain(about)}`;
    return html`<${Resource} account=${account} stream=${stream} consumer=${consumer} />${inAccount(account)}${replica}`;
  }
  if (failure) return html`${plain(about)}${inAccount(account)}`;
  return account ? link(about, "account", { acc: account }) : link(about, "topology", {});
}

/** A replica's catch-up progress. Only the stream's leader knows the last sequence. @type {(props: {alert: Row}) => View} */
function Progress({ alert: { account, stream, reached } }) {
  const last = useList("streams", { acc: account, stream, limit: 1 }).data?.rows[0]?.last_seq;
  const ofAll = last >= reached && last > 0 && ` of ${last.toLocaleString()} (${Math.floor(reached / last * 100)}\u00a0%)`;
  return html`<div class="quiet">Caught up to message ${reached.toLocaleString()}${ofAll}</div>`;
}

/** The link to the page that shows an alert's cause. @type {(alert: Row) => View} */
function causeLink({ kind, account: acc, stream, consumer, sequence, server, cid, overtaken, failure, lost }) {
  if (HISTORY_KINDS.includes(kind)) return link("History", "history", { acc, stream, consumer });
  if (sequence) return link(`Message #${sequence}`, "stream", { acc, stream, from: sequence });
  if (lost) {
    const page = consumer ? "consumer" : "stream";
    const isCurrentPage = location.hash === href(page, { acc, stream, consumer });
    return !isCurrentPage && link("Ledger", page, { acc, stream, consumer });
  }
  if (failure) return link("Affected clients", "failures", { acc, stream, consumer, failure });
  if (cid) return link(`Connection ${cid}`, "connection", { server, cid });
  if (overtaken) return link("Affected consumer", "consumer", { acc, stream, consumer: overtaken });
  return kind === "letters_waiting" && link("Dead letters", "letters", { acc });
}

/** @type {(props: {label: string, isOpen: boolean, setOpen: (isOpen: boolean) => void}) => View} */
const Toggle = ({ label, isOpen, setOpen }) =>
  html`<button type="button" class="toggle" aria-expanded=${isOpen} onClick=${() => setOpen(!isOpen)}>${label}</button>`;

/** A row that spans all columns. @type {(props: {children: View}) => View} */
const NoteRow = ({ children }) => html`<tr class="nested"><td colspan="5" class="note">${children}</td></tr>`;

/** The alerts caused by a missing server or a restart. They are polled only while visible. @type {(props: {cause: string}) => View} */
function RelatedRows({ cause }) {
  const answer = useList("troubles", { cause, limit: RELATED_MAX });
  const { rows = [], total = 0 } = answer.data ?? {};
  return html`
    ${(!answer.data || answer.error) && html`<${NoteRow}><${Pending} answer=${answer} /><//>`}
    ${answer.data && !total && html`<${NoteRow}>No stream or route is affected.<//>`}
    ${rows.map((/** @type {Row} */ alert) => html`<${AlertRow} key=${keyOf(alert)} alert=${alert} isNested />`)}
    ${total > rows.length && html`<${NoteRow}>${count(total - rows.length)} more are not shown. The Streams page lists streams with alerts first.<//>`}`;
}

/** `children` follow the summary. @type {(props: {alert: Row, isNested?: boolean, children?: View}) => View} */
function AlertRow({ alert, isNested, children }) {
  const [isOpen, setOpen] = useState(false);
  const { kind, level, server, silenced_until: until } = alert;
  const cause = kind === "restart" ? kind : kind === "server_missing" && !alert.cause && server;
  // The summary continues a sentence whose subject is the resource, so a space separates them in copied text.
  return html`
    <tr class=${isNested ? "nested" : undefined}>
      <td class="severity"><span class="badge ${level}">${until ? "silenced" : level}</span></td>
      <td class="resource">${resourceOf(alert)}${" "}</td>
      <td class="summary">
        <p>${plain(alert.text)}</p>
        ${alert.reached !== undefined && html`<${Progress} alert=${alert} />`}
        ${until && html`<div class="quiet">Silenced until ${time(until)}</div>`}
        ${cause && html`<${Toggle} label="Related alerts" isOpen=${isOpen} setOpen=${setOpen} />`}
        ${children}
      </td>
      <td class="started">${alert.started_before && "before "}<${Timestamp} at=${alert.since ?? alert.started_at} /></td>
      <td class="controls"><div class="actions">
        ${causeLink(alert)}${" "}${link("Runbook", "remedy", { kind })}<${Silencing} troubles=${[alert]} />
      </div></td>
    </tr>
    ${cause && isOpen && html`<${RelatedRows} cause=${cause} />`}`;
}

/** Alerts of the same kind, severity and cause, collapsed under the first. @type {(props: {alerts: Row[], isTruncated: boolean}) => View} */
function AlertGroup({ alerts, isTruncated }) {
  const [isOpen, setOpen] = useState(false);
  const [first, ...others] = alerts;
  return html`
    <${AlertRow} alert=${first}><div class="actions">
      <${Toggle} label=${`${count(others.length)}${isTruncated ? "+" : ""} similar alerts`} isOpen=${isOpen} setOpen=${setOpen} />
      ${isOpen && html`<${Silencing} troubles=${alerts} />`}
    </div><//>
    ${isOpen && others.map(alert => html`<${AlertRow} key=${keyOf(alert)} alert=${alert} isNested />`)}`;
}

/** @type {(alert: Row) => View} */
const rowOf = alert => html`<${AlertRow} key=${keyOf(alert)} alert=${alert} />`;

/** @type {(alerts: Row[], isTruncated: boolean) => View[]} */
function groupedRows(alerts, isTruncated) {
  const groups = Map.groupBy(alerts, alert => [alert.level, alert.kind, alert.failure].join(" "));
  return [...groups].flatMap(([key, similar]) => similar.length >= GROUP_MIN
    ? html`<${AlertGroup} key=${key} alerts=${similar} isTruncated=${isTruncated} />`
    : similar.map(rowOf));
}

/**
 * With `isGrouped`, similar alerts share a row. `isTruncated` means that the server has more alerts than `rows`.
 * @type {(props: {rows: Row[], isGrouped?: boolean, isTruncated?: boolean}) => View}
 */
export function AlertTable({ rows, isGrouped, isTruncated = false }) {
  // The alert embedded in a stream's or consumer's row has no start time.
  const hasTimes = rows.some(alert => alert.since ?? alert.started_at);
  return rows.length > 0 && html`<table class=${hasTimes ? "alerts" : "alerts untimed"}>
    <thead><tr>
      <th scope="col">Severity</th><th scope="col">Resource</th><th scope="col">Summary</th>
      <th scope="col" class="started">Started</th><th scope="col">Actions</th>
    </tr></thead>
    <tbody>${isGrouped ? groupedRows(rows, isTruncated) : rows.map(rowOf)}</tbody>
  </table>`;
}

/** @type {import("./table.js").Column[]} */
const SILENCE_COLUMNS = [
  { title: "Resource", cell: row => row.kind ? row.stream || row.about ? resourceOf(row) : "All servers" : `Unnamed silence ${row.id}` },
  { title: "Alert", cell: row => plain([row.kind, row.failure].filter(Boolean).join(", ")) },
  { title: "Until", kind: "short", cell: row => time(row.silenced_until) },
  { title: "Actions", cell: row => html`<${Silencing} troubles=${[row]} />` },
];

/** The searchable list of all alerts, and the silences, whose alerts need not be active. @type {(props: {place: import("./address.js").Place}) => View} */
export function Alerts({ place }) {
  const { rows = [], total = 0 } = useList("silences", { search: place.search, limit: SILENCES_MAX }).data ?? {};
  return html`<${List} of="troubles" title="Alerts" sort="trouble" place=${place} empty="No alerts." table=${AlertTable} />
    ${total > 0 && html`<section aria-label="Silences">
      <h2>Silences <span class="quiet">${count(total)}</span></h2><${Table} columns=${SILENCE_COLUMNS} rows=${rows} />
    </section>`}`;
}
