// The overview page: alerts, recent changes and the cluster's traffic.

import { html } from "./vendor/views.js";
import { change, link } from "./address.js";
import { AlertTable, countActive } from "./alerts.js";
import { Chart } from "./charts.js";
import { FirstSteps } from "./first-steps.js";
import { bytes, count, percent, plain, some } from "./format.js";
import { RecentChanges } from "./history.js";
import { accountName, needsLogin, useList } from "./polling.js";
import { Facts, ListStatus } from "./table.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./address.js").Place} Place */
/** @typedef {import("./vendor/views.js").View} View */

/** The places in a sample. Those before `connections` are counters. */
export const FIGURES = { in_msgs: 1, out_msgs: 2, in_bytes: 3, out_bytes: 4, cpu: 5, connections: 6, memory: 7 };
const STEP_SECONDS = 5;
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

/** The column with the account of a row. @type {import("./table.js").Column} */
export const ACCOUNT = { title: "Account", cell: row => accountName(row.account) || null };

/** The column that says what is wrong with a row. @type {import("./table.js").Column} */
export const TROUBLE = {
  title: "State",
  sort: "trouble",
  cell: ({ trouble, stream }) => trouble
    ? html`<span class=${trouble.level}>${plain(`${stream ? "" : trouble.consumer} ${trouble.text}`)}</span>`
    : html`<span class="good">OK</span>`,
};

/** @type {(props: {place: Place, troubles: import("./polling.js").Answer}) => View} */
export function Overview({ place, troubles }) {
  const past = PASTS.find(([seconds]) => seconds === place.past)?.[0] ?? PASTS[0][0];
  const answer = useList("servers", { history: past, limit: 1000 });
  /** @type {Row[]} */
  const servers = answer.data?.rows ?? [];
  const { rows = [], total = 0, silent = 0 } = troubles.data ?? {};
  const active = countActive({ rows, total });
  const calm = total ? "No active alerts" : "No alerts";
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
  const alerts = html`
    <section aria-label="Alerts">
      ${troubles.data && html`<h2>${active ? some(active, "alert") : troubles.error || silent ? "Alert status is incomplete" : calm}</h2>`}
      <${ListStatus} answer=${troubles} missing="alerts" />
      <${AlertTable} rows=${rows} isGrouped isTruncated=${total > rows.length} />
      ${total > rows.length && html`<p>${link(`All ${total} alerts`, "troubles", {})}</p>`}
    </section>`;
  // A tenant sees only its own account, and the traffic is that of all accounts.
  if (needsLogin(answer)) return html`${alerts}${troubles.data && html`<${RecentChanges} />`}`;
  return html`
    ${alerts}
    <${FirstSteps} servers=${servers} />
    ${servers.some(server => server.stores) && html`<${RecentChanges} />`}
    <section aria-label="Traffic">
      <div class="row">
        <h2>${servers.length > 1 ? `Traffic across ${servers.length} servers` : "Traffic"}</h2>
        <label class="end">Last <select value=${past} onChange=${look}>
          ${PASTS.map(([seconds, text]) => html`<option value=${seconds}>${text}</option>`)}
        </select></label>
      </div>
      <${Facts} large facts=${[
        ["Messages in", shown(FIGURES.in_msgs, count, "/s")],
        ["Messages out", shown(FIGURES.out_msgs, count, "/s")],
        ["Bytes in", shown(FIGURES.in_bytes, bytes, "/s")],
        ["Bytes out", shown(FIGURES.out_bytes, bytes, "/s")],
        ["Connections", shown(FIGURES.connections, count)],
        ["File descriptors", fullest && `${count(fullest[0])} of ${count(fullest[1])}`],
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
