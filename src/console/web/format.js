// Numbers, times and users' texts as the console shows them.

/** @typedef {Record<string, any>} Row JSON of the server. */

/** @type {(value: number, step: number, units: string[]) => string} */
function scaled(value, step, units) {
  let unit = 0;
  for (; value >= step * 0.9995 && unit < units.length - 1; unit++) value /= step;
  const digits = value >= 99.95 ? Math.round(value) : Number(value.toPrecision(3));
  return units[unit] ? `${digits}\u00a0${units[unit]}` : String(digits);
}

/** @type {(value: number) => string} */
export const count = value => scaled(value < 10 ? Math.round(value * 10) / 10 : Math.round(value), 1000, ["", "k", "M", "G", "T"]);
/** @type {(value: number) => string} */
export const bytes = value => scaled(Math.round(value), 1024, ["B", "KiB", "MiB", "GiB", "TiB"]);
/** @type {(share: number) => string} */
export const percent = share => `${(share * 100).toFixed(share < 0.0995 ? 1 : 0)}\u00a0%`;

/** A number with its noun. @type {(value: number, noun: string, plural?: string) => string} */
export const some = (value, noun, plural = `${noun}s`) => `${value.toLocaleString()} ${value === 1 ? noun : plural}`;

/** The start of a sentence about the servers that have not answered for a list. @type {(list: Row) => string} */
export const noAnswer = ({ silent, silent_servers: names = [] }) =>
  `No answer from ${some(silent, "server")}${names.length ? ` (${plain(names.join(", "))})` : ""}`;

/** @type {(seconds: number) => string} */
export function span(seconds) {
  /** @type {[number, string][]} */
  const units = [[86400, "d"], [3600, "h"], [60, "min"], [1, "s"], [1e-3, "ms"]];
  const [size, unit] = units.find(([size]) => seconds >= size) ?? [1e-6, "µs"];
  return `${Number((seconds / size).toPrecision(3))}\u00a0${unit}`;
}

/** A time of the server. Go writes the year 1 for none. @type {(text?: string) => string} */
export const time = text => !text || text.startsWith("0001") ? "–" : new Date(text).toLocaleString();

/** A limit, where 0 and -1 are none. @type {(value: number, show?: (value: number) => string) => string} */
export const limit = (value, show = count) => value > 0 ? show(value) : "no limit";

/** Users' text must not reorder or hide what stands beside it. @type {(text: unknown) => string} */
export const plain = text => String(text ?? "").replace(/[\p{Cc}\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]/gu, "\ufffd");

/** @type {(one: Row) => string} */
export const endpoint = ({ ip, port }) => !port ? ip : ip.includes(":") ? `[${ip}]:${port}` : `${ip}:${port}`;

/** @type {(error: unknown) => string} */
export const reason = error => plain(error instanceof Error ? error.message || error.name : error);
