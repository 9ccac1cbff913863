// A chart of two lines over time. A time without values is a gap.

import { clock, made, mark } from "./figures.js";

// The page keeps the values while it is open.
const KEPT_SECONDS = 3600;
// A page that has just been opened has a time axis of this length.
const SECONDS_MIN = 60;
// More points are drawn in groups.
const POINTS_MAX = 600;
// Events come every second. A longer silence has one value, its average.
export const SILENCE_SECONDS = 4;
const WIDTH = 300;
const drawing = (name, attributes) => {
  const element = document.createElementNS("http://www.w3.org/2000/svg", name);
  for (const [attribute, value] of Object.entries(attributes)) element.setAttribute(attribute, value);
  return element;
};
const y = share => (100 - Math.min(1, Math.max(0, share)) * 96 - 2).toFixed(2);
const minutes = seconds => seconds < 100 ? `${Math.round(seconds)} s` : `${Math.round(seconds / 60)} min`;

// A scale from zero to a round number. `step` is the next unit of what `written` writes.
export function fromZero(step, written) {
  return largest => {
    const unit = step ** Math.floor(Math.log(Math.max(1, largest)) / Math.log(step));
    const top = [1, 2, 5, 10, 20, 50, 100, 200, 500, step].map(factor => factor * unit).find(top => top >= Math.max(1, largest));
    const half = top > 1 ? [[0.5, mark(written(top / 2))]] : [];
    return { height: value => value / top, marks: [[0, "0"], ...half, [1, mark(written(top))]] };
  };
}

// The text of a value for each direction.
export const bothWays = written => ([incoming, outgoing]) =>
  outgoing === undefined ? written(incoming) : `${written(incoming)} in, ${written(outgoing)} out`;

export class Chart {
  #points = [];
  #seconds = 300;
  // The position of the pointer, as a share of the width.
  #pointed = null;

  // `scale` returns, for the largest value, the marks of the axis and a function for the height of
  // a value, from 0 to 1. `told` makes text of two values.
  constructor(place, label, scale, told) {
    Object.assign(this, { label, scale, told });
    this.picture = drawing("svg", { viewBox: `0 0 ${WIDTH} 100`, preserveAspectRatio: "none", role: "img", "aria-label": label });
    this.marks = made("div", "marks");
    this.marks.setAttribute("aria-hidden", "true");
    this.since = made("span");
    this.reading = made("span", "reading");
    place.replaceChildren(this.marks, this.picture, made("div", "since", this.since, this.reading, made("span", "", "now")));
    this.picture.addEventListener("pointermove", event => {
      const frame = this.picture.getBoundingClientRect();
      this.#pointed = (event.clientX - frame.left) / frame.width;
      this.draw();
    });
    this.picture.addEventListener("pointerleave", () => { this.#pointed = null; this.draw(); });
  }

  // Sets the length of the time axis.
  look(seconds) {
    this.#seconds = seconds;
    this.draw();
  }

  clear() {
    this.#points = [];
    this.picture.replaceChildren();
    this.marks.replaceChildren();
    this.since.textContent = this.reading.textContent = "";
  }

  // Values of the time from `since` to `now`, in seconds. Null is a gap.
  add(since, now, values) {
    this.#points.push({ since, now, values, isAverage: now - since > SILENCE_SECONDS });
    while (this.#points[0].now < now - KEPT_SECONDS) this.#points.shift();
    this.draw();
  }

  draw() {
    if (!this.#points.length) return;
    const last = this.#points.at(-1);
    const begin = Math.max(this.#points[0].now, last.now - this.#seconds);
    const seconds = Math.max(SECONDS_MIN, last.now - begin);
    const points = this.#shown(begin, seconds);
    const known = points.flatMap(point => point.values).filter(value => value !== null);
    const largest = Math.max(0, ...known);
    const { height, marks } = this.scale(largest);
    const x = time => (Math.max(0, 1 - (last.now - time) / seconds) * WIDTH).toFixed(2);
    const parts = marks.map(([share]) => drawing("line", { x1: 0, x2: WIDTH, y1: y(share), y2: y(share) }));
    const pointed = this.#nearest(points, last.now - (1 - this.#pointed) * seconds);
    if (pointed) parts.push(drawing("line", { x1: x(pointed.now), x2: x(pointed.now), y1: 0, y2: 100, class: "pointed" }));
    for (const index of [0, 1]) {
      const line = this.#line(points, index, x, height);
      parts.push(drawing("path", index ? { d: line, class: "other" } : { d: line }));
    }
    this.picture.replaceChildren(...parts);
    const span = minutes(seconds);
    this.picture.setAttribute("aria-label", `${this.label} over the last ${span}. Now ${this.told(last.values)}; at most ${this.told([largest])}`);
    this.marks.replaceChildren(...marks.map(([share, text]) => {
      const mark = made("span", "", text);
      mark.style.top = y(share) + "%";
      return mark;
    }));
    this.since.textContent = `${span} ago`;
    this.reading.textContent = pointed ? this.#read(pointed) : "";
  }

  // With the time of day, to find the moment in the log.
  #read(point) {
    const average = point.isAverage ? `, average of ${minutes(point.now - point.since)}` : "";
    return `${clock(new Date(point.now * 1000))}${average}: ${this.told(point.values)}`;
  }

  // The points since `begin`. For a long time, neighbours are joined into one point with the
  // greatest value, so that no peak is lost.
  #shown(begin, seconds) {
    const points = this.#points.filter(point => point.now >= begin);
    const step = Math.ceil(seconds / POINTS_MAX);
    if (step === 1) return points;
    const groups = [];
    for (const point of points) {
      const before = groups.at(-1);
      const belongs = before && Math.floor(before.now / step) === Math.floor(point.now / step);
      if (!belongs || before.isAverage || point.isAverage) { groups.push({ ...point }); continue; }
      before.now = point.now;
      // Null is less than every number here.
      before.values = before.values.map((value, index) => point.values[index] === null ? value : Math.max(value, point.values[index]));
    }
    return groups;
  }

  #line(points, index, x, height) {
    let drawnUntil = null;
    return points.map(point => {
      const value = point.values[index];
      if (value === null) return "";
      const level = y(height(value));
      const continues = drawnUntil === point.since;
      drawnUntil = point.now;
      if (point.isAverage) return `M${x(point.since)} ${level}H${x(point.now)}`;
      // A line without length is a dot, for a single value.
      return continues ? `L${x(point.now)} ${level}` : `M${x(point.now)} ${level}h0`;
    }).join("");
  }

  #nearest(points, now) {
    if (this.#pointed === null) return null;
    return points.reduce((nearest, point) => Math.abs(point.now - now) < Math.abs(nearest.now - now) ? point : nearest);
  }
}
