// A payload as text. JSON is formatted, and nothing but its white space changes.

import { html, useRef, useState } from "./vendor/views.js";
import { saveFile } from "./files.js";
import { plain } from "./format.js";

/** @typedef {import("./vendor/views.js").View} View */

/** Bytes of a payload that are shown, and of one that is no text. */
const TEXT_BYTES = 16_384;
const BINARY_BYTES = 256;
/** Deeper levels are indented no further, or a few kilobytes of `[` would become megabytes. */
const DEPTH_MAX = 24;
/** A string, which the cut may have left open; an empty object or array; a sign; a literal. */
const TOKEN = /"(?:[^"\\]|\\.?)*"?|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s"{}[\],:]+/g;

/** The raw text. @type {(data: Uint8Array) => string} */
export function payloadText(data) {
  try {
    // As a stream, so that the cut may be within a letter.
    const text = new TextDecoder("utf-8", { fatal: true }).decode(data.subarray(0, TEXT_BYTES), { stream: data.length > TEXT_BYTES });
    return text.replace(/[^\n\r\t]+/g, plain) + (data.length > TEXT_BYTES ? "…" : "");
  } catch {
    const digits = Array.from(data.subarray(0, BINARY_BYTES), byte => byte.toString(16).padStart(2, "0"));
    return `binary: ${digits.join(" ")}${data.length > BINARY_BYTES ? " …" : ""}`;
  }
}

/** @type {(data: Uint8Array) => boolean} */
function isJson(data) {
  try {
    JSON.parse(new TextDecoder("utf-8", { fatal: true }).decode(data));
    return true;
  } catch {
    return false;
  }
}

/**
 * Copies the tokens. Parsing and writing them would round large numbers, sort keys that are numbers,
 * and drop a key that comes twice.
 * @type {(json: string) => string}
 */
function indented(json) {
  let depth = 0;
  const newLine = () => `\n${"  ".repeat(Math.min(depth, DEPTH_MAX))}`;
  return (json.match(TOKEN) ?? []).map(token => {
    const step = "{[".includes(token) ? 1 : "}]".includes(token) ? -1 : 0;
    depth += step;
    if (step < 0) return newLine() + token;
    if (step > 0 || token === ",") return token + newLine();
    return token === ":" ? ": " : token.startsWith('"') ? token : token.replace(/\s+/, "");
  }).join("");
}

/** `letters` shortens it, for a cell of a table. @type {(props: {data: Uint8Array, letters?: number}) => View} */
export function Payload({ data, letters = Infinity }) {
  const [isRaw, setRaw] = useState(false);
  // A followed subject draws its messages several times a second.
  const known = useRef({ data: /** @type {Uint8Array | null} */ (null), raw: "", formatted: "" });
  if (known.current.data !== data) {
    const raw = payloadText(data);
    known.current = { data, raw, formatted: /^\s*[{[]/.test(raw) && isJson(data) ? indented(raw) : raw };
  }
  const { raw, formatted } = known.current;
  const text = isRaw ? raw : formatted;
  return html`<div class="with-switch">
    <pre class="payload" tabindex="0">${text.length > letters ? `${text.slice(0, letters)}…` : text}</pre>
    ${raw !== formatted && html`<button type="button" onClick=${() => setRaw(!isRaw)}>${isRaw ? "Formatted" : "Raw"}</button>`}
    ${(text.length > letters || data.length > (raw.startsWith("binary: ") ? BINARY_BYTES : TEXT_BYTES)) && html`<button type="button" onClick=${() => saveFile("payload", [data.slice()])}>Download</button>`}
  </div>`;
}
