// The bars of the ledger of a stream or a consumer, and the charts of a consumer's rates.

import { html, useRef } from "./vendor/views.js";
import { Chart } from "./charts.js";
import { count, some, time } from "./format.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./vendor/views.js").View} View */
/** @typedef {keyof typeof CATEGORIES} Category */
/** @typedef {[title: string, messages: number, category: Category]} Outcome */

/** Maximum number of points in a rate chart. */
const POINTS_MAX = 300;
/** Minimum interval between two points, so that an extra poll does not produce a noisy rate. */
const STEP_SECONDS = 1;

/** The legend of the bars. Each key is also a CSS class. */
const CATEGORIES = { finished: "Finished", open: "Stored or in progress", retired: "Removed by retention", discarded: "Discarded", lost: "Lost" };

/**
 * The label of each removal cause, and its category in a stream's ledger unless the server reports it as lost.
 * @type {Record<string, [string, Category]>}
 */
const CAUSES = {
  released: ["Acknowledged", "finished"],
  unwanted: ["No matching consumer", "discarded"],
  abandoned: ["Consumer deleted or changed", "discarded"],
  inactive_threshold: ["Consumer expired (inactive_threshold)", "discarded"],
  max_msgs: ["Removed by max_msgs", "retired"],
  max_bytes: ["Removed by max_bytes", "retired"],
  max_msgs_per_subject: ["Removed by max_msgs_per_subject", "retired"],
  max_age: ["Removed by max_age", "retired"],
  ttl: ["TTL expired", "retired"],
  rollup: ["Replaced by a rollup", "retired"],
  purged: ["Purged", "discarded"],
  deleted: ["Deleted", "discarded"],
  damaged: ["Corrupted", "lost"],
  max_deliver: ["Reached max_deliver", "discarded"],
  origin: ["Removed from the origin before being copied", "discarded"],
};

/** @type {(ledger: Row, cause: string, messages: number) => Outcome} */
function outcomeOf({ lost }, cause, messages) {
  const [title, category] = CAUSES[cause] ?? [cause, "discarded"];
  return [title, messages, lost.some((/** @type {Row} */ one) => one.cause === cause) ? "lost" : category];
}

/** @type {(ledger: Row) => Outcome[]} */
const removals = ledger => Object.entries(ledger.removed).map(([cause, messages]) => outcomeOf(ledger, cause, messages));

/** One bar per outcome, coloured by category. @type {(props: {ledger: Row, total: number, outcomes: Outcome[], children: View}) => View} */
function Ledger({ ledger, total, outcomes, children }) {
  const shown = outcomes.filter(([, messages]) => messages > 0);
  const legend = Object.entries(CATEGORIES).filter(([key]) => shown.some(([, , category]) => category === key));
  return html`<section aria-label="Ledger">
    <div class="row">
      <h2>Message ledger</h2>
      <p class="row end legend quiet">${legend.map(([key, label]) => html`<span class="swatch ${key}">${label}</span>`)}</p>
    </div>
    <p class="quiet">${children}</p>
    <dl class="outcomes">${shown.map(([title, messages, category]) => html`<div key=${title} class=${category} title=${CATEGORIES[category]}>
      <dt>${title}</dt><dd>${messages.toLocaleString()}<span class="bar"><span style=${{ width: `${messages / total * 100}%` }}></span></span></dd>
    </div>`)}</dl>
    ${ledger.lost.map((/** @type {Row} */ one) => html`<p key=${one.cause} class="critical">
      ${CAUSES[one.cause]?.[0] ?? one.cause}: ${some(one.messages, "unfinished message")} lost since creation, most recently at ${time(one.last_at)}.
      ${one.acknowledged_late && ` Workers later acknowledged ${count(one.acknowledged_late)} of them.`}</p>`)}
  </section>`;
}

/** @type {(props: {ledger: Row}) => View} */
export function StreamLedger({ ledger }) {
  const { since, held_at_start: before, accepted, held, duplicates, skipped } = ledger;
  return html`<${Ledger} ledger=${ledger} total=${before + accepted} outcomes=${[["Stored", held, "open"], ...removals(ledger)]}>
    Since ${time(since)}, the stream has accepted ${some(accepted, "message")}${before > 0 && `, in addition to the ${count(before)} it already stored`}.
    ${duplicates > 0 && ` It ignored ${some(duplicates, "duplicate")}.`}
    ${skipped > 0 && ` It skipped ${some(skipped, "sequence")} of its origins.`}
  <//>`;
}

/** @type {(props: {ledger: Row}) => View} */
export function ConsumerLedger({ ledger }) {
  /** @type {Outcome[]} */
  const outcomes = [
    ["Acknowledged", ledger.acknowledged, "finished"],
    ["Ack pending", ledger.pending, "open"],
    ["Unprocessed", ledger.waiting, "open"],
    ["Terminated", ledger.terminated, "discarded"],
    outcomeOf(ledger, "max_deliver", ledger.given_up),
    // A consumer counts only removals of unfinished messages, so retention also discards its work.
    ...removals(ledger).map(([title, messages, category]) => /** @type {Outcome} */ ([title, messages, category === "lost" ? category : "discarded"])),
    ["Skipped by a reset or a new filter", ledger.skipped, "discarded"],
  ];
  return html`<${Ledger} ledger=${ledger} total=${ledger.messages} outcomes=${outcomes}>
    Since ${time(ledger.since)}, ${some(ledger.messages, "message")} matched this consumer.
    ${" "}It made ${some(ledger.deliveries, "delivery", "deliveries")}, including ${some(ledger.redeliveries, "redelivery", "redeliveries")}.
  <//>`;
}

/**
 * A consumer's rates since its page was opened. `at` is the time of the ledger. The server keeps no
 * rate history, so the charts appear with the second sample.
 * @type {(props: {ledger: Row, at: string}) => View}
 */
export function Rates({ ledger, at }) {
  const samples = useRef(/** @type {Row[]} */ ([])).current;
  const second = Date.parse(at) / 1000;
  // A new leader counts from zero.
  if (samples.at(-1)?.since !== ledger.since) samples.length = 0;
  if (second >= (samples.at(-1)?.second ?? 0) + STEP_SECONDS) samples.push({ ...ledger, second });
  if (samples.length > POINTS_MAX) samples.shift();
  if (samples.length < 2) return null;

  /** The first sample gets the rate of the interval that it starts. @type {(field: string) => number[]} */
  const rates = field => samples.map((_, index) => {
    const [before, after] = samples.slice(Math.max(0, index - 1));
    return (after[field] - before[field]) / (after.second - before.second);
  });
  /** @type {(...fields: string[]) => number[][]} */
  const over = (...fields) => [samples.map(sample => sample.second), ...fields.map(rates)];
  return html`
    <${Chart} title="Messages per second" lines=${["new", "acked"]} show=${count} data=${over("messages", "acknowledged")} />
    <${Chart} title="Deliveries per second" lines=${["all", "redelivered"]} show=${count} data=${over("deliveries", "redeliveries")} />`;
}
