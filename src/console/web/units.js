// Settings that are numbers: counts, sizes and durations, which users type with units. Any other
// text is refused, because a limit that is misread destroys messages. In JSON they have no units,
// so the console adds these when it shows them.

import { bytes, span } from "./format.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./dialogs.js").Setting} Setting */
/** The largest first. The last one is that of a number without a unit. @typedef {[string, number][]} Units */

/** As in nats-server's configuration: `1M` is a million, and `1MB` is 2^20. @type {Units} */
const SIZES = [["TB", 2 ** 40], ["GB", 2 ** 30], ["MB", 2 ** 20], ["KB", 2 ** 10], ["", 1]];
/** @type {Units} */
const DURATIONS = [["d", 86400e9], ["h", 3600e9], ["m", 60e9], ["s", 1e9], ["ms", 1e6]];
/** @type {Record<string, number>} */
const THOUSANDS = { "": 1, k: 1e3, m: 1e6, g: 1e9, t: 1e12 };
/** @type {Record<string, number>} */
const BYTES = {
  ...THOUSANDS, b: 1,
  ...Object.fromEntries(SIZES.slice(0, -1).flatMap(([unit, size]) => ["b", "i", "ib"].map(end => [unit[0].toLowerCase() + end, size]))),
};
/** @type {Record<string, number>} */
const NANOSECONDS = { ...Object.fromEntries(DURATIONS), "": 1e9, w: 604800e9, min: 60e9 };
/** The largest number of the API. */
const LARGEST = 2 ** 63;
const DURATION_KEYS = ["max_age", "duplicate_window", "subject_delete_marker_ttl", "ack_wait", "backoff", "inactive_threshold", "idle_heartbeat", "max_expires", "priority_timeout"];
const SIZE_KEYS = ["max_bytes", "max_msg_size"];

/** The value of a number with one of these units, or NaN. @type {(text: string, units: Record<string, number>) => number} */
function read(text, units) {
  const [, number, unit = "?"] = /^(\d+(?:\.\d+)?)\s*([a-z]*)$/.exec(text.toLowerCase()) ?? [];
  return Object.hasOwn(units, unit) ? Number(number) * units[unit] : NaN;
}

/** @type {(text: string) => number} */
function readSize(text) {
  const value = read(text, BYTES);
  return /[kmgt]/i.test(text) ? Math.round(value) : value;
}

/** A duration may have several parts, as in `1h30m`. @type {(text: string) => number} */
function readDuration(text) {
  const parts = text.split(/(?<=[a-z])\s*(?=\d)/i);
  // `1M` may be meant as a month, and `1h30` as minutes.
  if (/M(?![a-z])/.test(text) || parts.length > 1 && !/[a-z]$/i.test(text)) return NaN;
  return Math.round(parts.reduce((sum, part) => sum + read(part, NANOSECONDS), 0));
}

/** A value in the largest unit that gives a whole number. @type {(value: number, units: Units) => string} */
function written(value, units) {
  const [unit, size] = units.find(([, size]) => value % size === 0) ?? units[units.length - 1];
  return `${value / size}${unit}`;
}

/** An empty field, 0 and -1 are no limit. @type {(label: string, key: string, example: string, parse: (text: string) => number, units: Units) => Setting} */
const setting = (label, key, example, parse, units) => ({
  label, key,
  get: config => config[key] > 0 ? written(config[key], units) : "",
  set(config, text) {
    const value = ["", "-1"].includes(text) ? 0 : parse(text);
    const isRoundedAway = value === 0 && /^[\d.]*[1-9]/.test(text);
    if (!Number.isInteger(value) || value >= LARGEST || isRoundedAway) throw new Error(`${label}: "${text}" is not ${example}.`);
    config[key] = value;
  },
});

/** @type {(label: string, key: string) => Setting} */
export const amount = (label, key) => setting(label, key, "a whole number such as 500 or 10k", text => read(text, THOUSANDS), [["", 1]]);
/** @type {(label: string, key: string) => Setting} */
export const size = (label, key) => ({ ...setting(label, key, "a size such as 512KB or 1.5GB", readSize, SIZES), placeholder: "such as 512KB or 1.5GB" });
/** @type {(label: string, key: string) => Setting} */
export const duration = (label, key) => ({ ...setting(label, key, "a duration such as 30s, 1h30m or 7d", readDuration, DURATIONS), placeholder: "such as 30s, 1h30m or 7d" });

/** The value of a setting, rounded and with its unit. @type {(key: string, value: unknown) => string} */
export function withUnit(key, value) {
  if (Array.isArray(value)) return `[${value.map(one => withUnit(key, one)).join(", ")}]`;
  if (value === null) return "not set";
  if (value === -1 || value === 0 && key === "max_age") return "no limit";
  // A number above 2^53 is raw JSON.
  const text = JSON.stringify(value);
  if (!/^\d+$/.test(text)) return text;
  const number = Number(text);
  if (DURATION_KEYS.includes(key)) return number < 1000 ? `${text}\u00a0ns` : span(number / 1e9);
  return SIZE_KEYS.includes(key) ? bytes(number) : text;
}
