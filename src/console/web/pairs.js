// The links between two servers as one pair, with its rates and its state. The servers send
// counters, so both come from the difference between two answers.
//
// A pair has the worst state of its links. Only this cluster's servers report, so nothing behind a
// gateway or a leaf node is known, and no link between slow or older servers. Beyond `PAIRS_MAX`,
// healthy leaf nodes are omitted first. A hub does not know which leaf nodes to expect, so one is
// shown as down only if it disconnects while the page is open, for `MISSED_FOR_MS`.

import { useEffect, useRef, useState } from "./vendor/views.js";
import { bytes, plain, some } from "./format.js";
import { useList } from "./polling.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {"up" | "congested" | "dropping" | "down"} State */
/** @typedef {{in_msgs: number, out_msgs: number, in_bytes: number, out_bytes: number}} Rates */
/**
 * @typedef {object} Pair
 * @property {string} key
 * @property {string} kind `route`, `gateway`, `leaf` or `hub`.
 * @property {string} server The server that tells of it.
 * @property {string} name The other end. Of a link that is down, it may be an address.
 * @property {string} cluster
 * @property {State} state
 * @property {string} reason Why it is not up.
 * @property {Rates | null} rates
 * @property {Row} row
 * @property {number} seenAt When it was last in an answer.
 * @property {number} droppedAt When its drops last grew.
 */

/** A list has no more rows. */
export const PAIRS_MAX = 1000;
const CONGESTED_BYTES = 1 << 20;
const DROPPING_FOR_MS = 60_000;
/** A hub does not know which leaf nodes to expect. So the page remembers those that have left. */
const MISSED_FOR_MS = 300_000;
const FIRST_RATES_AFTER_MS = 1200;
/** Over a shorter time, a rate would mostly be chance. */
const RATE_OVER_MS = 900;

/** From good to bad. @type {State[]} */
export const STATES = ["up", "congested", "dropping", "down"];
/** @type {Record<State, import("./picture.js").Tone>} */
export const TONES = { up: "fine", congested: "warning", dropping: "critical", down: "down" };
/** The class of a text. @type {Record<State, string>} */
export const LEVELS = { up: "good", congested: "warning", dropping: "critical", down: "critical" };

/** @type {(pairs: Pair[]) => State} */
export const worstOf = pairs => STATES[Math.max(0, ...pairs.map(pair => STATES.indexOf(pair.state)))];

/** Messages per second in both directions. @type {(pairs: Pair[]) => number | null} */
export const rateOf = pairs => pairs.some(pair => pair.rates)
  ? pairs.reduce((sum, { rates }) => sum + (rates ? rates.in_msgs + rates.out_msgs : 0), 0)
  : null;

/** The worst comes first. Rates play no part, or the picture would never stand still. @type {(one: Pair, other: Pair) => number} */
export const byState = (one, other) =>
  STATES.indexOf(other.state) - STATES.indexOf(one.state) || NAMES.compare(one.name, other.name) || NAMES.compare(one.server, other.server);
export const NAMES = new Intl.Collator(undefined, { numeric: true });

/** @type {(row: Row, before: Row) => Rates | null} */
function ratesOf(row, before) {
  const rate = (/** @type {string} */ field) => (row[field] - before[field]) / (row.at_ms - before.at_ms) * 1000;
  const rates = { in_msgs: rate("in_msgs"), out_msgs: rate("out_msgs"), in_bytes: rate("in_bytes"), out_bytes: rate("out_bytes") };
  // A new link counts from zero.
  return Object.values(rates).every(value => value >= 0) ? rates : null;
}

/** @type {(row: Row, last: Map<string, Pair>, now: number) => Pair} */
function pairOf(row, last, now) {
  const { kind, server, down } = row;
  const name = down ? down.name || down.urls.join(", ") : row.name;
  const cluster = down && kind === "gateway" ? name : row.cluster ?? "";
  const key = JSON.stringify([kind, server, name, cluster, Boolean(down)]);
  const pair = { key, kind, server, name, cluster, row, seenAt: now, rates: null, droppedAt: -Infinity };
  if (down) return { ...pair, state: "down", reason: plain(down.error) || "it is being dialled" };
  const before = last.get(key)?.state === "down" ? undefined : last.get(key);
  if (before && Math.abs(row.at_ms - before.row.at_ms) < RATE_OVER_MS) return before;
  const rates = before ? ratesOf(row, before.row) : null;
  const droppedAt = before && row.dropped > before.row.dropped ? now : before?.droppedAt ?? -Infinity;
  const known = { ...pair, rates, droppedAt };
  if (now - droppedAt < DROPPING_FOR_MS) return { ...known, state: "dropping", reason: `${some(row.dropped, "message")} so far` };
  if (row.pending >= CONGESTED_BYTES) return { ...known, state: "congested", reason: `${bytes(row.pending)} waiting` };
  return { ...known, state: "up", reason: "" };
}

/** The pairs of an answer, and the leaf nodes that have left. @type {(list: Row, last: Map<string, Pair>) => Map<string, Pair>} */
function follow({ rows, total, silent }, last) {
  const now = performance.now();
  /** @type {Pair[]} */
  const pairs = rows.map((/** @type {Row} */ row) => pairOf(row, last, now));
  const present = new Set(pairs.filter(pair => pair.kind === "leaf").map(pair => pair.name));
  const isComplete = !silent && total === rows.length;
  for (const pair of last.values()) {
    const isMissed = pair.kind === "leaf" && !present.has(pair.name) && now - pair.seenAt < MISSED_FOR_MS;
    if (isMissed && (isComplete || pair.state === "down")) pairs.push({ ...pair, state: "down", reason: "its link has closed", rates: null });
  }
  return new Map(pairs.map(pair => [pair.key, pair]));
}

/** @type {() => {answer: import("./polling.js").Answer, pairs: Pair[]}} */
export function usePairs() {
  // Another argument makes the second question come early.
  const [again, setAgain] = useState(false);
  const answer = useList("pairs", { limit: PAIRS_MAX, again });
  useEffect(() => {
    if (!answer.data) return;
    const timer = setTimeout(() => setAgain(true), FIRST_RATES_AFTER_MS);
    return () => clearTimeout(timer);
  }, [Boolean(answer.data)]);
  const last = useRef({ data: /** @type {Row | undefined} */ (undefined), pairs: /** @type {Map<string, Pair>} */ (new Map()) });
  if (answer.data && answer.data !== last.current.data) last.current = { data: answer.data, pairs: follow(answer.data, last.current.pairs) };
  return { answer, pairs: [...last.current.pairs.values()] };
}
