// Boxes with lines between them. The boxes are ordinary links and buttons that pictures.css places,
// so their text wraps and the keyboard reaches them. The lines are drawn to where the boxes are.
//
// No layout library is used. Layered layouts (dagre, ELK) choose their own width, which does not
// suit phones. Force-directed layouts move the boxes when a leaf node connects, and a tree cannot
// represent a mesh.

import { html, useEffect, useRef, useState } from "./vendor/views.js";
import { count } from "./format.js";

/** @typedef {import("./vendor/views.js").View} View */
/** @typedef {"fine" | "warning" | "critical" | "down"} Tone */
/** @typedef {{left: number, right: number, top: number, bottom: number}} Area */
/**
 * @typedef {object} Line
 * @property {string} from The id of a box.
 * @property {string} to
 * @property {Tone} tone
 * @property {number | null} [rate] Messages per second, which make it thicker.
 * @property {string} [label] It is left out where there is no room, so a box must say the same.
 * @property {boolean} [hasArrow]
 * @property {{within: string, span: number, spans: number, title: string, open: () => void}} [bow]
 *   Joins two boxes of a column on their left, inside the box `within`. It goes `span` of `spans`
 *   steps out. Its label is a button.
 */
/** @typedef {{path: string, label?: [number, number], tip?: [number, number, number]}} Course `tip` has an angle. */

/** Pixels that a label needs: between two boxes, beside the outermost bow, and between two bows. */
const LABEL_GAP = 80;
const BOW_MARGIN = 32;
const BOW_STEP = 26;
const CORNER = 8;

/** @type {(rate?: number | null) => string} */
export const perSecond = rate => `${typeof rate === "number" ? count(rate) : "–"}/s`;

/** @type {(area: Area) => number} */
const middle = ({ top, bottom }) => (top + bottom) / 2;

/** @type {(from: Area, to: Area, frame: Area, bow: NonNullable<Line["bow"]>, isUrgent: boolean) => Course} */
function bowed(from, to, frame, { span, spans }, isUrgent) {
  const step = (from.left - frame.left - BOW_MARGIN) / spans;
  // The longer a bow is, the farther out it leaves its boxes, so that bows of one box do not cross.
  const shift = 14 - 24 * span / spans;
  const [x, start, end, out] = [from.left, middle(from) + shift, middle(to) - shift, step * span];
  const control = x - out * 4 / 3;
  const label = step >= BOW_STEP || isUrgent ? /** @type {[number, number]} */ ([x - Math.max(out, BOW_STEP), (start + end) / 2]) : undefined;
  return { path: `M${x} ${start}C${control} ${start} ${control} ${end} ${x} ${end}`, label };
}

/** From left to right. @type {(from: Area, to: Area) => Course} */
function curved(from, to) {
  const [start, end, half] = [middle(from), middle(to), (from.right + to.left - CORNER) / 2];
  const hasRoom = to.left - from.right >= LABEL_GAP;
  return {
    path: `M${from.right} ${start}C${half} ${start} ${half} ${end} ${to.left - CORNER} ${end}H${to.left}`,
    label: hasRoom ? [half, (start + end) / 2] : undefined,
    tip: [to.left, end, 0],
  };
}

/** On a narrow screen, boxes are above each other. The line passes beside the one that is indented. @type {(from: Area, to: Area) => Course} */
function cornered(from, to) {
  const side = Math.abs(from.left - to.left) > CORNER ? "left" : "right";
  const inward = side === "left" ? 1 : -1;
  const [outer, inner] = (to[side] - from[side]) * inward > 0 ? [from, to] : [to, from];
  const down = inner.top > outer.top ? 1 : -1;
  const [x, y, start] = [outer[side] + inward * CORNER, middle(inner), down > 0 ? outer.bottom : outer.top];
  return {
    path: `M${x} ${start}V${y - down * CORNER}q0 ${down * CORNER} ${inward * CORNER} ${down * CORNER}H${inner[side]}`,
    tip: inner === to ? [inner[side], y, inward > 0 ? 0 : 180] : [x, start, -90 * down],
  };
}

/** @type {(line: Line, areas: Map<string, Area>) => Course | undefined} */
function courseOf({ bow, tone, ...line }, areas) {
  const [from, to, frame] = [line.from, line.to, bow?.within ?? ""].map(id => areas.get(id));
  if (!from || !to) return undefined;
  if (bow && frame) return bowed(from, to, frame, bow, tone !== "fine");
  return to.left >= from.right ? curved(from, to) : cornered(from, to);
}

/** @type {(picture: HTMLElement) => Map<string, Area>} */
function measure(picture) {
  const { x, y } = picture.getBoundingClientRect();
  return new Map([...picture.querySelectorAll("[data-box]")].map(box => {
    const { left, right, top, bottom } = box.getBoundingClientRect();
    return [box.getAttribute("data-box") ?? "", { left: left - x, right: right - x, top: top - y, bottom: bottom - y }];
  }));
}

/** @type {(line: Line, course: Course) => View} */
function stroke({ from, to, tone, rate, hasArrow }, { path, tip }) {
  const width = 1.5 + Math.min(3.5, 0.7 * Math.log10(1 + (rate ?? 0)));
  return html`<g key="${from} ${to}" class="line tone-${tone}">
    <path d=${path} stroke-width=${width} />
    ${hasArrow && tip && html`<polygon points="1,0 -8,-5.5 -8,5.5" transform="translate(${tip[0]} ${tip[1]}) rotate(${tip[2]})" />`}
  </g>`;
}

/** @type {(line: Line, course: Course) => View} */
function labelOf({ from, to, tone, label, bow }, course) {
  if (!label || !course.label) return null;
  const [left, top] = course.label.map(value => `${value}px`);
  const shared = { key: `${from} ${to}`, class: `label tone-${tone}`, style: { left, top } };
  return bow
    ? html`<button type="button" ...${shared} aria-label="${bow.title}: ${label}" aria-haspopup="dialog" onClick=${bow.open}>${label}</button>`
    : html`<span ...${shared} aria-hidden="true">${label}</span>`;
}

/** @type {(props: {kind: string, lines: Line[], children: View}) => View} */
export function Picture({ kind, lines, children }) {
  const picture = useRef(/** @type {HTMLElement | null} */ (null));
  const [areas, setAreas] = useState(/** @type {Map<string, Area>} */ (new Map()));
  useEffect(() => {
    const element = picture.current;
    if (!element) return;
    // An observer also reports once when it begins.
    const observer = new ResizeObserver(() => setAreas(measure(element)));
    observer.observe(element);
    return () => observer.disconnect();
  }, [children]);
  const drawn = lines.flatMap(line => {
    const course = courseOf(line, areas);
    return course ? [{ line, course }] : [];
  });
  // Lines in trouble lie on top.
  const layered = [...drawn].sort((one, other) => Number(one.line.tone !== "fine") - Number(other.line.tone !== "fine"));
  return html`<div class="picture ${kind}" ref=${picture}>
    ${children}
    <svg class="lines" aria-hidden="true">${layered.map(({ line, course }) => stroke(line, course))}</svg>
    ${drawn.map(({ line, course }) => labelOf(line, course))}
  </div>`;
}

/**
 * A box leads to the address `to`, or opens a dialog, or only stands there. `title` must be plain.
 * @type {(props: {id: string, kind: string, title: string, tone?: Tone, to?: string, open?: () => void, children: View}) => View}
 */
export function Box({ id, kind, title, tone = "fine", to, open, children }) {
  const shared = { "data-box": id, class: `box tone-${tone}` };
  const content = html`<span class="kind">${kind}</span>${" "}<b>${title}</b>${" "}${children}`;
  if (to) return html`<a ...${shared} href=${to}>${content}</a>`;
  if (open) return html`<button type="button" ...${shared} aria-haspopup="dialog" onClick=${open}>${content}</button>`;
  return html`<div ...${shared}>${content}</div>`;
}

/** A line of text in a box. One that `isOnLine` shows only where the lines have no labels. @type {(props: {level?: string, isOnLine?: boolean, children: View}) => View} */
export const Note = ({ level = "quiet", isOnLine, children }) =>
  children && html`<span class="note ${level}${isOnLine ? " on-line" : ""}">${children}</span>${" "}`;
