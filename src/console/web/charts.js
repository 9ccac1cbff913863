// Charts over time, and the small trends in tables.

import { Plot } from "./vendor/charts.js";
import { html, useEffect, useRef } from "./vendor/views.js";
import { count, span } from "./format.js";

/** @typedef {import("./vendor/views.js").View} View */

const HEIGHT = 150;
/** They have contrast on both light and dark. */
const COLOURS = ["#3b82f6", "#d97706"];
const GRID = { stroke: "#8883", width: 1 };

/**
 * `data` has the times in seconds, and then the values of each line.
 * @type {(props: {title: string, lines: string[], data: (number | null)[][], show: (value: number) => string}) => View}
 */
export function Chart({ title, lines, data, show }) {
  const frame = useRef(/** @type {HTMLElement | null} */ (null));
  const plot = useRef(/** @type {Plot | null} */ (null));
  useEffect(() => {
    const element = /** @type {HTMLElement} */ (frame.current);
    const axis = { stroke: () => getComputedStyle(element).color, grid: GRID, ticks: GRID };
    /** A fraction that would be shown as a whole number gets no label. @type {(plot: unknown, marks: number[]) => string[]} */
    const marks = (_, values) => values.map(value => !Number.isInteger(value) && show(value) === show(Math.round(value)) ? "" : show(value));
    /** @type {(plot: unknown, times: number[], axis: number, space: number, step: number) => string[]} */
    const clock = (_, times, _axis, _space, step) =>
      times.map(at => new Date(at * 1000).toTimeString().slice(0, step < 60 ? 8 : 5));
    /** Without a pointer, the legend has the newest value. @type {(plot: {data: number[][]}, value: number | null, line: number, index: number | null) => string} */
    const legend = (own, value, line, index) => {
      const shown = index === null ? own.data[line]?.at(-1) : value;
      return typeof shown !== "number" ? "–" : line ? show(shown) : new Date(shown * 1000).toLocaleTimeString();
    };
    /** @type {(plot: unknown, least: number, most: number) => number[]} */
    const fromZero = (_, _least, most) => [0, most > 0 ? most * 1.1 : 1];
    const size = () => ({ width: element.clientWidth, height: HEIGHT });
    const own = plot.current = new Plot({
      ...size(),
      // Room for half of the last time.
      padding: [null, 32, null, null],
      cursor: { y: false, drag: { x: false } },
      scales: { y: { range: fromZero } },
      axes: [{ ...axis, values: clock, space: 80, size: 28 }, { ...axis, values: marks, size: 66 }],
      series: [{ label: "at", value: legend }, ...lines.map((label, line) => ({ label, stroke: COLOURS[line], width: 2, points: { show: false }, value: legend }))],
    }, data, element);
    const observer = new ResizeObserver(() => own.setSize(size()));
    observer.observe(element);
    return () => {
      observer.disconnect();
      own.destroy();
    };
  }, []);
  useEffect(() => plot.current?.setData(data), [data]);
  return html`<section><h3>${title}</h3><div class="chart quiet" ref=${frame}></div></section>`;
}

/** The lag of a consumer over time, with its value of now as the last point. @type {(consumer: import("./format.js").Row) => number[][]} */
export function lagsOf({ trend, pending, ack_pending }) {
  const now = Math.max(Date.now() / 1000, (trend.at(-1)?.[0] ?? 0) + 1);
  const lag = pending + ack_pending;
  // A new consumer has no trend yet, and a line needs two points.
  return [...trend.length ? trend : [[now - 1, lag]], [now, lag]];
}

/** @type {(props: {points: number[][]}) => View} */
export function Trend({ points }) {
  const [[begin, first], [end, last]] = [points[0], points[points.length - 1]];
  const most = Math.max(1, ...points.map(([, lag]) => lag));
  const line = points.map(([at, lag]) => `${(at - begin) / (end - begin || 1) * 100},${19 - lag / most * 18}`);
  const word = last > first ? "rising" : last < first ? "falling" : "steady";
  const label = `${word}, from ${count(first)} to ${count(last)} in ${span(end - begin)}`;
  return html`<svg class="trend" role="img" aria-label=${label} viewBox="0 0 100 20" preserveAspectRatio="none">
    <title>${label}</title><polyline points=${line.join(" ")} />
  </svg>`;
}
