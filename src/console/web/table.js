// Tables, and lists that the server searches, sorts and pages.

import { html, useRef } from "./vendor/views.js";
import { change } from "./address.js";
import { count, noAnswer, plain, span, time } from "./format.js";
import { accountName, needsLogin, useList } from "./polling.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./address.js").Place} Place */
/** @typedef {import("./vendor/views.js").View} View */
/** @typedef {{title: string, cell: (row: Row) => View, sort?: string, kind?: string}} Column */

const PAGE_ROWS = 50;
const TYPING_MS = 250;
const SHORT_TIME = new Intl.DateTimeFormat(undefined, { month: "short", day: "numeric", hour: "2-digit", minute: "2-digit", second: "2-digit", hourCycle: "h23" });
/** A column makes room for a word of so many letters. A longer one may break. */
const WHOLE_WORD_MAX = 18;
/** The orders in which the lowest value comes first. */
const ASCENDING = ["name", "cid"];
/** The fields that tell the rows of a table apart. A row has some of them. */
const IDENTITY = ["server", "cid", "account", "stream", "consumer", "name", "subject", "key", "about", "kind", "failure", "id"];

/**
 * A row keeps its elements when new figures change the order. Otherwise a link that has the focus,
 * or is being clicked, would suddenly lead to another stream.
 * @type {(row: Row) => string}
 */
export const keyOf = row => JSON.stringify(IDENTITY.map(field => row[field]));

/** A column of numbers. @type {(title: string, field: string, show?: (value: number) => string, sort?: string) => Column} */
export const number = (title, field, show = count, sort = field) =>
  ({ title, sort, kind: "number", cell: row => typeof row[field] === "number" ? show(row[field]) : null });

/** A column of users' texts. @type {(title: string, field: string) => Column} */
export const text = (title, field) => ({ title, cell: row => plain(row[field]) || null });

/** Names with their values. Those without one are left out. @type {(props: {facts: [string, View][], large?: boolean}) => View} */
export const Facts = ({ facts, large }) => html`<dl class=${large ? "facts large" : "facts"}>
  ${facts.filter(([, value]) => value !== undefined && value !== "").map(([title, value]) => html`<div><dt>${title}</dt><dd>${value}</dd></div>`)}
</dl>`;

/** A compact date and time for table cells. The tooltip has the year. @type {(props: {at?: string}) => View} */
export const Timestamp = ({ at }) => at && html`<time datetime=${at} title=${time(at)}>${SHORT_TIME.format(new Date(at))}</time>`;

/** How much of a limit is used. @type {(props: {used: number}) => View} */
export const Measure = ({ used }) =>
  html`<span class="measure"><meter aria-hidden="true" max="100" low="89" high="98" optimum="0" value=${used}></meter>${used}${"\u00a0%"}</span>`;

/** The column for the nearest limit of a stream. @type {Column} */
export const LIMIT_USED = { title: "Limit used", sort: "full", kind: "number", cell: row => typeof row.full === "number" ? html`<${Measure} used=${row.full} />` : null };

/** The figures of an offline stream are not known, and a 0 would look like a loss. @type {(columns: Column[]) => Column[]} */
export const whileOnline = columns => columns.map(column => ({ ...column, cell: row => row.offline ? null : column.cell(row) }));

/** What stands in place of an answer, or beside an old one. @type {(props: {answer: import("./polling.js").Answer}) => View} */
export function Pending({ answer }) {
  if (needsLogin(answer)) return html`<p class="quiet">${answer.error}</p>`;
  if (answer.error) return html`<p class="critical" role="alert">Update failed: ${answer.error}</p>`;
  return answer.data ? null : html`<p class="quiet">Loading…</p>`;
}

/** Whether a list is known to have no rows. A failed request or a silent server proves nothing. @type {(answer: import("./polling.js").Answer) => boolean} */
const isEmpty = ({ data, error }) => data?.total === 0 && !data.silent && !error;

/** Warns of the servers that have not answered, and says what the page lacks. @type {(props: {answer: import("./polling.js").Answer, missing: string}) => View} */
export function Unanswered({ answer: { data }, missing }) {
  return data?.silent ? html`<p class="warning">${noAnswer(data)}, so some ${missing} may be missing.</p>` : null;
}

/** Says why a list lacks rows, or with `empty` that it has none. @type {(props: {answer: import("./polling.js").Answer, missing: string, empty?: string}) => View} */
export const ListStatus = ({ answer, missing, empty }) =>
  html`<${Pending} answer=${answer} /><${Unanswered} answer=${answer} missing=${missing} />${empty && isEmpty(answer) && html`<p class="quiet">${empty}</p>`}`;

/** Stands in place of a resource that its list lacks. `verdict` ends the sentence if all servers have answered. @type {(props: {answer: import("./polling.js").Answer, verdict: string, children: View}) => View} */
export const Absent = ({ answer, verdict, children }) => html`<${Pending} answer=${answer} />${answer.data && (answer.data.silent
  ? html`<p class="warning">${noAnswer(answer.data)}. ${children} may be there.</p>` : html`<p>${children} ${verdict}.</p>`)}`;

/** A table of the first few of `total` things, with a `note` on them. @type {(props: {title: string, total: number, note: string, columns: Column[], rows: Row[]}) => View} */
export const FirstRows = ({ title, total, note, columns, rows }) => html`<section aria-label=${title}>
  <h2>${title} <span class="quiet">${count(total)}</span></h2>
  <p class="quiet">${rows.length ? note : `No ${title.toLowerCase()}.`}${rows.length > 0 && total > rows.length && ` The first ${rows.length} are shown.`}</p>
  <${Table} columns=${columns} rows=${rows} />
</section>`;

/** The text of a view, without that of its components. @type {(view: any) => string} */
const textOf = view => typeof view === "string" ? view : Array.isArray(view) ? view.map(textOf).join(" ") : view?.props ? textOf(view.props.children) : "";

/** @type {(column: Column, row: Row) => View} */
function cellOf({ title, kind, cell }, row) {
  const view = cell(row);
  const fits = () => textOf(view).split(" ").every(word => word.length <= WHOLE_WORD_MAX);
  return html`<td class=${kind ?? (fits() ? "whole-words" : "long-words")} data-title=${title}>${view}</td>`;
}

/** @type {(props: {columns: Column[], rows: Row[], order?: {sort: string, reverse: boolean}, kind?: string, rowClass?: (row: Row) => string | undefined}) => View} */
export function Table({ columns, rows, order, kind, rowClass }) {
  /** @type {(column: Column) => View} */
  function heading({ title, sort, kind }) {
    if (!order || !sort) return html`<th scope="col" class=${kind}>${title}</th>`;
    const isOwn = order.sort === sort;
    const isUp = ASCENDING.includes(sort) !== order.reverse;
    const choose = () => change({ sort, reverse: isOwn && !order.reverse, offset: 0 });
    return html`<th scope="col" class=${kind} aria-sort=${isOwn ? isUp ? "ascending" : "descending" : undefined}>
      <button type="button" onClick=${choose}>${title}${isOwn && html`<span aria-hidden="true">${isUp ? " ↑" : " ↓"}</span>`}</button>
    </th>`;
  }
  return rows.length > 0 && html`<table class=${kind}>
    <thead><tr>${columns.map(heading)}</tr></thead>
    <tbody>${rows.map(row => html`<tr key=${keyOf(row)} class=${rowClass?.(row)}>
      ${columns.map(column => cellOf(column, row))}
    </tr>`)}</tbody>
  </table>`;
}

/** @type {(props: {offset: number, size: number, total: number, go: (offset: number) => void}) => View} */
export const Pager = ({ offset, size, total, go }) => (total > size || offset > 0) && html`<div class="row">
  <button type="button" disabled=${!offset} onClick=${() => go(Math.max(0, offset - size))}>Previous</button>
  <span>${Math.min(offset + 1, total)} to ${Math.min(offset + size, total)} of ${total}</span>
  <button type="button" disabled=${offset + size >= total} onClick=${() => go(offset + size)}>Next</button>
</div>`;

/** A field whose text is an argument of the address. @type {(props: {label: string, argument: string, place: Place}) => View} */
export function Search({ label, argument, place }) {
  const typing = useRef(0);
  /** @type {(event: {target: HTMLInputElement}) => void} */
  function search({ target }) {
    clearTimeout(typing.current);
    typing.current = window.setTimeout(() => {
      typing.current = 0;
      if (target.isConnected) change({ [argument]: target.value, offset: 0 });
    }, TYPING_MS);
  }
  /** What the operator is typing is not overwritten. @type {(input: HTMLInputElement | null) => void} */
  const fill = input => {
    if (input && !typing.current && input !== document.activeElement) input.value = place[argument] ?? "";
  };
  return html`<input type="search" aria-label=${label} placeholder=${label} aria-keyshortcuts="/" spellcheck="false" ref=${fill} onInput=${search} />`;
}

/**
 * A list whose search, order and page are in the address. `only` chooses its rows, and so do the
 * arguments of the address in `filters`, which the user can remove. `table` renders the rows.
 * @type {(props: {of: string, title: string, columns?: Column[], sort: string, place: Place, only?: Row, filters?: ("acc" | "server")[], tools?: View, empty: string, table?: Function}) => View}
 */
export function List({ of, title, columns = [], sort, place, only = {}, filters = [], tools, empty, table = Table }) {
  const order = { sort: place.sort ?? sort, reverse: Boolean(place.reverse) };
  const offset = Number(place.offset) || 0;
  const answer = useList(of, { ...only, ...Object.fromEntries(filters.map(key => [key, place[key]])), ...order, search: place.search, offset, limit: PAGE_ROWS });
  /** @type {(event: {target: HTMLSelectElement}) => void} */
  const choose = ({ target }) => change({ sort: target.value, reverse: false, offset: 0 });
  const { rows = [], total = 0, age = 0 } = answer.data ?? {};
  const sortable = columns.filter(column => column.sort);
  return html`<section aria-label=${title}>
    <div class="row">
      <h2>${title} ${answer.data && html`<span class="quiet">${count(total)}</span>`}</h2>
      <${Search} label="Search" argument="search" place=${place} />
      ${filters.filter(key => place[key]).map(key => html`<button type="button" title="Remove this filter" onClick=${() => change({ [key]: "", offset: 0 })}>
        Only ${key === "acc" ? `account ${accountName(place.acc)}` : `server ${plain(place.server)}`} ×
      </button>`)}
      ${sortable.length > 0 && html`<label class="narrow-only">Sort <select value=${order.sort} onChange=${choose}>
        ${sortable.map(column => html`<option value=${column.sort}>${column.title}</option>`)}
      </select></label>`}
      <div class="row end">${tools}</div>
    </div>
    <${ListStatus} answer=${answer} missing="rows" empty=${place.search ? "No matches." : empty} />
    <${table} columns=${columns} rows=${rows} order=${order} />
    <${Pager} offset=${offset} size=${PAGE_ROWS} total=${total} go=${(/** @type {number} */ offset) => change({ offset })} />
    ${age >= 10 && html`<p class="quiet">Updated ${span(age)} ago. Servers with many streams update less often.</p>`}
  </section>`;
}
