// The bars of the ledger of a stream or a consumer, and the charts of a consumer's rates.

import { html, useRef } from "./vendor/views.js";
import { Chart } from "./charts.js";
import { count, some, time } from "./format.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./vendor/views.js").View} View */
/** @typedef {[title: string, messages: number, isLoss?: boolean]} Way */

/** The charts of rates have so many points, which are at least so many seconds apart. */
const POINTS_MAX = 300;
const STEP_SECONDS = 1;

/** @type {Record<string, string>} */
const CAUSES = {
  released: "No longer needed by a consumer",
  unwanted: "Wanted by no consumer",
  abandoned: "Left by a deleted or changed consumer",
  inactive_threshold: "Left by a consumer that was deleted as inactive",
  max_msgs: "Removed by max_msgs",
  max_bytes: "Removed by max_bytes",
  max_msgs_per_subject: "Removed by max_msgs_per_subject",
  max_age: "Removed by max_age",
  ttl: "Removed by their TTL",
  rollup: "Replaced by a rollup",
  purged: "Purged",
  deleted: "Deleted",
  damaged: "Damaged",
  max_deliver: "Given up at max_deliver",
  origin: "Removed by the origin before they were copied",
};

/** @type {(ledger: Row, cause: string) => boolean} */
const isLoss = ({ lost }, cause) => lost.some((/** @type {Row} */ one) => one.cause === cause);

/** @type {(ledger: Row) => Way[]} */
const removals = ledger => Object.entries(ledger.removed).map(([cause, messages]) => [CAUSES[cause] ?? cause, messages, isLoss(ledger, cause)]);

/** One bar for each way that messages have gone. @type {(props: {ledger: Row, total: number, ways: Way[], children: View}) => View} */
const Ways = ({ ledger, total, ways, children }) => html`<section aria-label="Ledger">
  <h2>What became of the messages</h2>
  <p class="quiet">${children}</p>
  <dl class="ways">${ways.filter(([, messages]) => messages > 0).map(([title, messages, isLost]) => html`<div key=${title} class=${isLost ? "critical" : ""}>
    <dt>${title}</dt><dd>${messages.toLocaleString()}<span class="bar"><span style=${{ width: `${messages / total * 100}%` }}></span></span></dd>
  </div>`)}</dl>
  ${ledger.lost.map((/** @type {Row} */ one) => html`<p key=${one.cause} class="critical">
    Lost work since its creation: ${some(one.messages, "message")}, the last at ${time(one.last_at)}. ${CAUSES[one.cause] ?? one.cause}.
    ${one.acknowledged_late && ` Workers have acknowledged ${count(one.acknowledged_late)} of them after all.`}</p>`)}
</section>`;

/** @type {(props: {ledger: Row}) => View} */
export function StreamLedger({ ledger }) {
  const { since, held_at_start: before, accepted, held, duplicates, skipped } = ledger;
  return html`<${Ways} ledger=${ledger} total=${before + accepted} ways=${[["Held", held], ...removals(ledger)]}>
    Since ${time(since)}, the stream has accepted ${some(accepted, "message")}${before > 0 && `, beside the ${count(before)} that it held then`}.
    ${duplicates > 0 && ` It has not stored ${some(duplicates, "duplicate")}.`}
    ${skipped > 0 && ` It has skipped ${some(skipped, "sequence")} of its origins.`}
  <//>`;
}

/** @type {(props: {ledger: Row}) => View} */
export function ConsumerLedger({ ledger }) {
  /** @type {Way[]} */
  const ways = [
    ["Acknowledged", ledger.acknowledged],
    ["Terminated", ledger.terminated],
    [CAUSES.max_deliver, ledger.given_up, isLoss(ledger, "max_deliver")],
    ...removals(ledger),
    ["Skipped by a reset or a new filter", ledger.skipped],
    ["Pending", ledger.pending],
    ["Not delivered yet", ledger.waiting],
  ];
  return html`<${Ways} ledger=${ledger} total=${ledger.messages} ways=${ways}>
    Since ${time(ledger.since)}, the consumer was to get ${some(ledger.messages, "message")}.
    ${" "}It has made ${some(ledger.deliveries, "delivery", "deliveries")}, and ${count(ledger.redeliveries)} of them were repeated ones.
  <//>`;
}

/** The rates of a consumer since its page was opened. `at` is the time of its ledger. @type {(props: {ledger: Row, at: string}) => View} */
export function Rates({ ledger, at }) {
  const samples = useRef(/** @type {Row[]} */ ([])).current;
  const second = Date.parse(at) / 1000;
  // A new leader counts from zero.
  if (samples.at(-1)?.since !== ledger.since) samples.length = 0;
  if (second >= (samples.at(-1)?.second ?? 0) + STEP_SECONDS) samples.push({ ...ledger, second });
  if (samples.length > POINTS_MAX) samples.shift();

  /** @type {(field: string) => (number | null)[]} */
  const rates = field => samples.map((sample, index) => {
    const before = samples[index - 1];
    return before ? (sample[field] - before[field]) / (sample.second - before.second) : null;
  });
  /** @type {(...fields: string[]) => (number | null)[][]} */
  const over = (...fields) => [samples.map(sample => sample.second), ...fields.map(rates)];
  return html`<div class="columns">
    <${Chart} title="Messages per second" lines=${["new", "acknowledged"]} show=${count} data=${over("messages", "acknowledged")} />
    <${Chart} title="Deliveries per second" lines=${["all", "repeated"]} show=${count} data=${over("deliveries", "redeliveries")} />
  </div>`;
}
