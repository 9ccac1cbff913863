// The inside of the server that shows this page: slow consumers, subjects, and shards.

import { html, useEffect, useState } from "./vendor/views.js";
import { link } from "./address.js";
import { bytes, count, percent, plain, some, span, time } from "./format.js";
import { ACCOUNT } from "./overview.js";
import { useSession } from "./login.js";
import { ask, follow, needsLogin, useLoaded, usePolling } from "./polling.js";
import { number, Pending, Table, text } from "./table.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./table.js").Column} Column */
/** @typedef {import("./vendor/views.js").View} View */

const RETRY_MS = 2000;

/** @type {Column[]} */
const SLOW = [
  { title: "Closed", kind: "short", cell: one => time(one.at) },
  { title: "Connection", cell: one => link(`${one.cid} ${one.address}`, "connection", { server: one.server, cid: one.cid }) },
  ACCOUNT,
  { title: "Top subject", cell: one => one.subject && `${plain(one.subject)} (${one.percent} %)` },
  text("Subscription", "subscription"),
  number("Pending", "pending_bytes", bytes),
  text("Reason", "reason"),
];

/** @type {Column[]} */
const SHARDS = [
  number("Shard", "index"),
  number("Busy", "busy", percent),
  number("Iterations /s", "turns"),
  number("Iteration p99", "turn", span),
  number("Cross-shard p99", "parcel", span),
  number("In /s", "in_msgs"),
  number("Out /s", "out_msgs"),
  number("Connections", "connections"),
  number("Batches queued", "waiting"),
  number("CPU wait", "waited", percent),
  { title: "Pinned", cell: shard => shard.pinned ? "yes" : "no" },
];

/** The end of the class that has the 99th percentile of the new times. Each class ends twice as late as the last. @type {(now: number[], then: number[]) => number | null} */
function slowest(now, then) {
  const classes = now.map((times, index) => times - then[index]);
  let left = Math.ceil(classes.reduce((sum, times) => sum + times) * 0.99);
  return left > 0 ? 1.024e-6 * 2 ** classes.findIndex(times => (left -= times) <= 0) : null;
}

/** @type {(event: Row, before: Row) => Row[]} */
function shardsOf(event, before) {
  const seconds = (Date.parse(event.now) - Date.parse(before.now)) / 1000;
  return event.shards.map((/** @type {Row} */ shard, /** @type {number} */ index) => {
    const then = before.shards[index];
    const rate = (/** @type {string} */ counter) => (shard[counter] - then[counter]) / seconds;
    return {
      ...shard, index, turns: rate("turns"), in_msgs: rate("in_msgs"), out_msgs: rate("out_msgs"), busy: rate("busy_us") / 1e6,
      waited: shard.waited_us === null ? null : rate("waited_us") / 1e6,
      turn: slowest(shard.turn_times, then.turn_times), parcel: slowest(shard.lane_times, then.lane_times),
    };
  });
}

/** @type {() => View} */
function Shards() {
  const [events, set] = useState(/** @type {Row[]} */ ([]));
  const [round, again] = useState(0);
  useEffect(() => {
    const stop = new AbortController();
    let timer = 0;
    const retry = () => {
      if (stop.signal.aborted) return;
      set([]);
      timer = window.setTimeout(() => again(round + 1), RETRY_MS);
    };
    follow("events", stop.signal, event => set(last => [event, ...last.slice(0, 1)])).then(retry, retry);
    return () => {
      clearTimeout(timer);
      stop.abort();
    };
  }, [round, useSession()]);
  const [event, before] = events;
  return html`<section aria-label="Shards">
    <h2>Shards</h2>
    <p class="quiet">A shard is a thread with its own connections. Each iteration of its event loop reads, routes and sends messages. Messages for another shard are passed in batches.
      ${event && ` Trunkline ${event.version} runs on ${event.io}.`}</p>
    ${before?.server_id === event?.server_id && before ? html`<${Table} columns=${SHARDS} rows=${shardsOf(event, before)} />` : html`<p class="quiet">No data yet.</p>`}
  </section>`;
}

/** The tokens that follow a beginning in subscribed subjects. @type {(props: {below: string}) => View} */
function Subjects({ below }) {
  const [open, setOpen] = useState(/** @type {string[]} */ ([]));
  const answer = useLoaded(() => ask("subjects", { below }), [below, useSession()]);
  const { here = [], branches = [], more_tokens = 0 } = answer.data ?? {};
  return html`<${Pending} answer=${answer} /><ul class="tree">
    ${here.map((/** @type {Row} */ one) => html`<li class="quiet">connection ${one.cid}${one.qgroup && ` in group ${plain(one.qgroup)}`}, ${some(one.msgs, "message")}</li>`)}
    ${branches.map((/** @type {Row} */ { token, ending, below: deeper }) => html`<li key=${token}><details onToggle=${() => setOpen(last => [...last, token])}>
      <summary>${plain(token)} <span class="quiet">${count(ending + deeper)}</span></summary>
      ${open.includes(token) && html`<${Subjects} below=${below ? `${below}.${token}` : token} />`}
    </details></li>`)}
    ${more_tokens > 0 && html`<li class="quiet">and ${count(more_tokens)} more</li>`}
  </ul>`;
}

/** @type {() => View} */
export function Server() {
  const answer = usePolling("slow");
  const { slow_consumers = [], server_name: server } = answer.data ?? {};
  const slow = slow_consumers.map((/** @type {Row} */ one) => ({ ...one, server }));
  const subjects = html`<section aria-label="Subjects"><h2>Subscribed subjects</h2><${Subjects} below="" /></section>`;
  if (needsLogin(answer)) return html`${subjects}<section aria-label="Shards"><h2>Shards</h2><${Pending} answer=${answer} /></section>`;
  return html`
    <section aria-label="Slow consumers">
      <h2>Slow consumers</h2>
      <${Pending} answer=${answer} />
      <p class="quiet">${slow.length ? "These clients were disconnected because they read too slowly." : answer.data && !answer.error && "This server has not disconnected any slow consumers."}</p>
      <${Table} columns=${SLOW} rows=${slow} />
    </section>
    ${subjects}
    <${Shards} />`;
}
