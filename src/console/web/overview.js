// The first page: what is wrong, and then the traffic of the whole cluster.

import { html, useState } from "./vendor/views.js";
import { change, consumerLink, link, streamLink } from "./address.js";
import { Chart } from "./charts.js";
import { FirstSteps } from "./first-steps.js";
import { bytes, count, percent, plain, time } from "./format.js";
import { accountName, useList } from "./polling.js";
import { Facts, keyOf, List, Pending, Unanswered } from "./table.js";
import { Silencing } from "./trouble-actions.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./address.js").Place} Place */
/** @typedef {import("./vendor/views.js").View} View */

/** The places in a sample. Those before `connections` are counters. */
export const FIGURES = { in_msgs: 1, out_msgs: 2, in_bytes: 3, out_bytes: 4, cpu: 5, connections: 6, memory: 7 };
const STEP_SECONDS = 5;
const CONSEQUENCES_SHOWN = 100;
/** So many troubles that are alike share one line. */
const GROUPED_FROM = 4;
const PASTS = [["300", "5 minutes"], ["900", "15 minutes"], ["3600", "hour"]];

/** A figure of a server so many seconds ago; of a counter, its rate. @type {(server: Row, figure: number, ago?: number) => number | null} */
export function figureOf({ samples }, figure, ago = 0) {
  const at = samples.at(-1)[0][0] - ago * 1000;
  let index = samples.length - 1;
  while (index > 0 && samples[index - 1][0][0] >= at) index--;
  const [after] = samples[index];
  if (figure >= FIGURES.connections) return index || !ago ? after[figure] : null;
  // The newest sample may be only a moment behind the one before it.
  const [before] = samples[index - (after[0] - samples[index - 1]?.[0][0] < 1000 ? 2 : 1)] ?? [];
  const rate = before ? (after[figure] - before[figure]) / (after[0] - before[0]) * 1000 : null;
  return rate !== null && figure === FIGURES.cpu ? rate / 1e6 : rate;
}

/** @type {(servers: Row[], figure: number, ago?: number) => number | null} */
function sumOf(servers, figure, ago) {
  const known = servers.map(server => figureOf(server, figure, ago)).filter(value => value !== null);
  return known.length ? known.reduce((sum, value) => sum + value) : null;
}

/** What a trouble is about. @type {(trouble: Row) => View} */
function subjectOf({ kind, about, account, stream, consumer, server, failure }) {
  if (kind.startsWith("slow_") && server) return link(about, "connections", { server });
  const within = account !== "$G" && html` <span class="quiet">(${accountName(account)})</span>`;
  if (consumer) return html`Consumer ${consumerLink(account, stream, consumer)} of ${plain(stream)}${within}`;
  if (stream) return html`Stream ${streamLink(account, stream)}${within}${about && !failure && ` on ${plain(about)}`}`;
  if (failure) return html`${plain(about)}${account && within}`;
  return account ? link(about, "account", { acc: account }) : link(about, "topology", {});
}

/** How far a replica has come. Only the stream's leader knows where it ends. @type {(props: {trouble: Row}) => View} */
function Progress({ trouble: { account, stream, reached } }) {
  const last = useList("streams", { acc: account, stream, limit: 1 }).data?.rows[0]?.last_seq;
  const ofAll = last >= reached && last > 0 && ` of ${last.toLocaleString()} (${Math.floor(reached / last * 100)}\u00a0%)`;
  return html`It has reached message ${reached.toLocaleString()}${ofAll}`;
}

/** The link from a trouble to its cause. @type {(trouble: Row) => View} */
function leadOf(trouble) {
  const { kind, account, stream, consumer, sequence, server, cid, overtaken, failure } = trouble;
  if (trouble.reached !== undefined) return html`<${Progress} trouble=${trouble} />`;
  if (trouble.lost && !sequence) return link("Show what became of its messages", consumer ? "consumer" : "stream", { acc: account, stream, consumer });
  if (failure && !sequence) return link("Show whom it hits", "failures", { acc: account, stream, consumer, failure });
  if (sequence) return link(`Show message #${sequence}`, "stream", { acc: account, stream, from: sequence });
  if (cid) return link(`Show connection ${cid}`, "connection", { server, cid });
  if (overtaken) return link("Show the consumer", "consumer", { acc: account, stream, consumer: overtaken });
  return kind === "letters_waiting" && link("Show the letters", "letters", { acc: account });
}

/** @type {(props: {cause: string}) => View} */
function ConsequenceList({ cause }) {
  const answer = useList("troubles", { cause, limit: CONSEQUENCES_SHOWN });
  const { rows = [], total = 0 } = answer.data ?? {};
  return html`<${Pending} answer=${answer} />
    ${answer.data && !total && html`<p class="quiet">No stream or route is affected.</p>`}
    <${TroubleList} troubles=${rows} />
    ${total > rows.length && html`<p class="quiet">There are more. The list of streams begins with those in trouble.</p>`}`;
}

/** The troubles that follow from a missing server or a restart. They are asked for only while they show. @type {(props: {cause: string}) => View} */
function Consequences({ cause }) {
  const [isOpen, setOpen] = useState(false);
  return html`<details onToggle=${(/** @type {{target: HTMLDetailsElement}} */ { target }) => setOpen(target.open)}>
    <summary>What follows from it</summary>${isOpen && html`<${ConsequenceList} cause=${cause} />`}
  </details>`;
}

/** What a trouble says, and where it leads. @type {(trouble: Row) => View} */
function textOf(trouble) {
  const { kind, text, since, server, cause, silenced_until: until } = trouble;
  const lead = leadOf(trouble);
  const causes = kind === "restart" ? kind : kind === "server_missing" && !cause && server;
  return html`${plain(text)}${since && html` <span class="quiet">(since ${time(since)})</span>`}${lead && html`. ${lead}`}.${" "}
    <span class="actions">${link("What to do", "remedy", { kind })}
      ${until && html`<span class="quiet">Silenced until ${time(until)}</span>`}<${Silencing} troubles=${[trouble]} /></span>
    ${causes && html`<${Consequences} cause=${causes} />`}`;
}

/** @type {(trouble: Row) => View} */
const badgeOf = ({ level, silenced_until }) => html`<span class="badge ${level}">${silenced_until ? "silenced" : level}</span>`;

/** How many troubles of a list are more than a notice. @type {(list: Row) => number} */
export const countWrong = ({ rows = [], total = 0 }) =>
  rows[0]?.level === "notice" ? 0 : total - rows.filter((/** @type {Row} */ row) => row.level === "notice").length;

/** @type {(props: {trouble: Row}) => View} */
export const TroubleLine = ({ trouble }) =>
  html`<li>${badgeOf(trouble)}<div>${subjectOf(trouble)} ${textOf(trouble)}</div></li>`;

/** @type {(props: {troubles: Row[]}) => View} */
export const TroubleList = ({ troubles }) => troubles.length > 0 &&
  html`<ul class="troubles">${troubles.map(trouble => html`<${TroubleLine} key=${keyOf(trouble)} trouble=${trouble} />`)}</ul>`;

/** Troubles of one kind, level and cause, as one line that opens. @type {(props: {troubles: Row[], isCut: boolean}) => View} */
function TroubleGroup({ troubles, isCut }) {
  const [first, ...others] = troubles;
  return html`<li>${badgeOf(first)}<div>${subjectOf(first)} ${textOf(first)}
    <details><summary>And ${isCut && "at least "}${count(others.length)} more like it</summary>
      <div class="actions"><${Silencing} troubles=${troubles} /></div><${TroubleList} troubles=${others} />
    </details></div></li>`;
}

/** The first lines of a list, in its order. With `isCut`, the list has more. @type {(props: {troubles: Row[], isCut: boolean}) => View} */
function GroupedTroubles({ troubles, isCut }) {
  /** @type {Map<string, Row[]>} */
  const groups = new Map();
  for (const trouble of troubles) {
    const key = [trouble.level, trouble.kind, trouble.failure].join(" ");
    groups.set(key, [...groups.get(key) ?? [], trouble]);
  }
  const lines = [...groups].flatMap(([key, alike]) => alike.length >= GROUPED_FROM
    ? html`<${TroubleGroup} key=${key} troubles=${alike} isCut=${isCut} />`
    : alike.map(trouble => html`<${TroubleLine} key=${keyOf(trouble)} trouble=${trouble} />`));
  return lines.length > 0 && html`<ul class="troubles">${lines}</ul>`;
}

/** The column with the account of a row. @type {import("./table.js").Column} */
export const ACCOUNT = { title: "Account", cell: row => accountName(row.account) || null };

/** The column that says what is wrong with a row. @type {import("./table.js").Column} */
export const TROUBLE = {
  title: "State",
  sort: "trouble",
  cell: ({ trouble, stream }) => trouble
    ? html`<span class=${trouble.level}>${plain(`${stream ? "" : trouble.consumer} ${trouble.text}`)}</span>`
    : html`<span class="good">fine</span>`,
};

/** @type {(props: {place: Place}) => View} */
export const Troubles = ({ place }) => html`<${List} of="troubles" title="Troubles" sort="trouble" place=${place} empty="Nothing is wrong." columns=${[
  { title: "What", cell: subjectOf },
  { title: "Level", sort: "trouble", kind: "short", cell: (/** @type {Row} */ row) => html`<span class=${row.level}>${row.level}</span>` },
  { title: "Trouble", cell: textOf },
]} />`;

/** @type {(props: {place: Place, troubles: import("./polling.js").Answer}) => View} */
export function Overview({ place, troubles }) {
  const past = PASTS.find(([seconds]) => seconds === place.past)?.[0] ?? PASTS[0][0];
  /** @type {Row[]} */
  const servers = useList("servers", { history: past, limit: 1000 }).data?.rows ?? [];
  const { rows = [], total = 0, silent = 0 } = troubles.data ?? {};
  const wrong = countWrong({ rows, total });
  const calm = total ? "Nothing new is wrong" : "Nothing is wrong";
  const reach = Math.max(0, ...servers.map(({ samples }) => samples.length - 1));
  const agos = Array.from({ length: Math.max(2, reach) }, (_, step) => step * STEP_SECONDS).reverse();
  const now = Math.floor(Date.now() / 1000);
  /** @type {(...figures: number[]) => (number | null)[][]} */
  const over = (...figures) => [agos.map(ago => now - ago), ...figures.map(figure => agos.map(ago => sumOf(servers, figure, ago)))];
  /** @type {(figure: number, show: (value: number) => string, unit?: string) => string} */
  const shown = (figure, show, unit = "") => {
    const value = sumOf(servers, figure);
    return value === null ? "–" : show(value) + unit;
  };
  const stored = servers.reduce((sum, { stores }) => sum + (stores ? stores.file[0] + stores.memory[0] : 0), 0);
  // Each server has a limit of its own, so the one that is nearest to it counts.
  const [fullest] = servers.map(server => server.descriptors).filter(Boolean).sort((one, other) => other[0] / other[1] - one[0] / one[1]);
  /** @type {(event: {target: HTMLSelectElement}) => void} */
  const look = ({ target }) => change({ past: target.value });
  return html`
    <section aria-label="Troubles">
      ${troubles.data && html`<h2>${wrong ? `${count(wrong)} ${wrong > 1 ? "things are" : "thing is"} wrong` : troubles.error || silent ? "Not all is known" : calm}</h2>`}
      <${Pending} answer=${troubles} />
      <${Unanswered} answer=${troubles} missing="troubles" />
      <${GroupedTroubles} troubles=${rows} isCut=${total > rows.length} />
      ${total > rows.length && html`<p>${link(`All ${total} troubles`, "troubles", {})}</p>`}
    </section>
    <${FirstSteps} servers=${servers} />
    <section aria-label="Traffic">
      <div class="row">
        <h2>${servers.length > 1 ? `Traffic of ${servers.length} servers` : "Traffic"}</h2>
        <label class="end">Charts of the last <select value=${past} onChange=${look}>
          ${PASTS.map(([seconds, text]) => html`<option value=${seconds}>${text}</option>`)}
        </select></label>
      </div>
      <${Facts} large facts=${[
        ["Messages in", shown(FIGURES.in_msgs, count, "/s")],
        ["Messages out", shown(FIGURES.out_msgs, count, "/s")],
        ["Bytes in", shown(FIGURES.in_bytes, bytes, "/s")],
        ["Bytes out", shown(FIGURES.out_bytes, bytes, "/s")],
        ["Connections", shown(FIGURES.connections, count)],
        ["Descriptors", fullest && `${count(fullest[0])} of ${count(fullest[1])}`],
        ["Stored", bytes(stored)],
        ["CPU", shown(FIGURES.cpu, percent)],
        ["Memory", shown(FIGURES.memory, bytes)],
      ]} />
    </section>
    <div class="columns">
      <${Chart} title="Messages per second" lines=${["in", "out"]} show=${count} data=${over(FIGURES.in_msgs, FIGURES.out_msgs)} />
      <${Chart} title="Bytes per second" lines=${["in", "out"]} show=${bytes} data=${over(FIGURES.in_bytes, FIGURES.out_bytes)} />
      <${Chart} title="Connections" lines=${["open"]} show=${count} data=${over(FIGURES.connections)} />
    </div>`;
}
