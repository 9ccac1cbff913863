// Numbers as text, and elements with them. Text of clients always stays text, and never becomes
// markup.

// With `digits` significant digits, including zeros: a figure that changes every second must not
// change its width.
/** @type {(value: number, step: number, digits: number, units: string[]) => string} */
const scaled = (value, step, digits, units) => {
  let unit = 0;
  while (value >= step * 0.9995 && unit < units.length - 1) { value /= step; unit++; }
  // Integers have no decimals.
  if (!unit && Number.isInteger(value)) return value + units[0];
  const whole = Math.trunc(Number(value.toPrecision(digits))).toString();
  const behind = Math.max(0, digits - whole.length);
  return value.toFixed(behind) + units[unit];
};

// With a space that does not break between the number and its unit.
/** @type {(value: number) => string} */
export const count = value => scaled(Math.round(value), 1000, 3, ["", "\u00a0k", "\u00a0M", "\u00a0G", "\u00a0T"]);
/** @type {(value: number) => string} */
export const bytes = value => scaled(Math.round(value), 1024, 3, ["\u00a0B", "\u00a0KiB", "\u00a0MiB", "\u00a0GiB", "\u00a0TiB"]);
/** @type {(value: number) => string} */
export const span = seconds => scaled(seconds * 1e6, 1000, 2, ["\u00a0µs", "\u00a0ms", "\u00a0s"]);
/** @type {(value: number) => string} */
export const percent = share => (share * 100).toFixed(share < 0.0995 ? 1 : 0) + "\u00a0%";
// Without zeros at the end, for figures that do not change.
/** @type {(text: string) => string} */
export const mark = text => text.replace(/(\.\d*?)0+(?!\d)/, "$1").replace(/\.(?!\d)/, "");
// Shortens Go's 1h2m3s to two units, and 1.234567ms to two decimals.
/** @type {(text?: string) => string} */
export const shorter = text => (text || "").replace(/^(\d+\w\d+\w).*$/, "$1").replace(/(\.\d\d)\d+/, "$1");

// The time of day, with the date if it is not today.
/** @param {Date} time */
export const clock = time => {
  const isToday = time.toDateString() === new Date().toDateString();
  return isToday ? time.toLocaleTimeString() : time.toLocaleString();
};

// Names come from clients. Control characters, and marks that reverse the text around them, are
// replaced.
/** @param {unknown} text */
export const plain = text => String(text).replace(/[\p{Cc}\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]/gu, "\ufffd");

// A client of a Unix socket has no port.
/** @param {{ ip: string, port?: number }} address */
export const endpoint = ({ ip, port }) => !port ? ip : ip.includes(":") ? `[${ip}]:${port}` : `${ip}:${port}`;

/** @param {string} id Of an element that the page has. */
export const at = id => /** @type {HTMLElement} */ (document.getElementById(id));

/** @param {string} name @param {string} className @param {(Node | string)[]} content */
export function made(name, className, ...content) {
  const element = document.createElement(name);
  if (className) element.className = className;
  element.append(...content.map(one => one instanceof Node ? one : plain(one)));
  return element;
}

// Does not touch an element that has this text already, so that screen readers stay silent.
/** @param {Element} element @param {string} text */
export function write(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

/** @param {string} id @param {string} text @param {string} [rest] */
export function say(id, text, rest) {
  at(id).replaceChildren(text, ...(rest ? [" ", made("small", "", rest)] : []));
}

/** @param {number} share @param {string} text */
export function bar(share, text) {
  const fill = made("i", "");
  fill.style.width = Math.min(100, share * 100).toFixed(1) + "%";
  const frame = made("span", share >= 0.9 ? "bar full" : "bar", fill);
  frame.setAttribute("aria-hidden", "true");
  return made("span", "measure", frame, text);
}

// A row. A value may be an element, or a pair of a value and the class of its cell.
/** @param {(Node | string | [Node | string, string])[]} values */
export function row(values) {
  return made("tr", "", ...values.map(value => {
    const [content, className] = Array.isArray(value) ? value : [value, ""];
    const cell = made("td", className, content);
    if (className.includes("long")) cell.title = cell.textContent;
    return cell;
  }));
}

// Replaces the rows of a table, unless the user is just selecting text in it.
/** @param {string} id @param {Node[]} rows */
export function fill(id, rows) {
  const body = at(id);
  const chosen = getSelection();
  if (chosen && !chosen.isCollapsed && body.contains(chosen.anchorNode)) return;
  body.replaceChildren(...rows);
}

// Rates of the entries in a list that is read again and again. The entries may change.
export class Rates {
  #known = new Map();

  // `key` identifies an entry. Readings that are further apart than `secondsMax` give no rate.
  /** @param {string} key @param {number} secondsMax */
  constructor(key, secondsMax) { this.key = key; this.secondsMax = secondsMax; }

  // Takes a reading. Returns a function for the rate of an entry's counter, or null if it is not
  // known.
  /** @template {Record<string, unknown>} T @param {number} now @param {T[]} list
      @returns {(one: T, counted: (one: T) => number) => number | null} */
  read(now, list) {
    const before = new Map([...this.#known].filter(([, { at }]) => at < now && now - at <= this.secondsMax));
    this.#known = new Map(before);
    for (const one of list) this.#known.set(one[this.key], { at: now, one });
    return (one, counted) => {
      const then = before.get(one[this.key]);
      return then ? Math.max(0, counted(one) - counted(then.one)) / (now - then.at) : null;
    };
  }
}

/** @param {number | null} rate */
export const rateText = rate => rate === null ? "–" : count(rate);

/**
 * The library of a connection. An MQTT client names none.
 * @param {{ type?: string, lang?: string, version?: string }} one
 */
export function client(one) {
  return one.type === "mqtt" ? "MQTT" : [one.lang, one.version].filter(Boolean).join(" ");
}
