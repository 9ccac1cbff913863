// The list of connections, and the consumers that were too slow.

import { linkTo, open } from "./details.js";
import { Rates, at, bar, bytes, client, clock, count, endpoint, fill, made, rateText, row, shorter } from "./figures.js";
import { ask, isAsked } from "./questions.js";

// How many are listed; "Show more" goes on to the next number.
const SHOWN = [25, 100, 400, 1000];
// The server cannot sort by rates. The page sorts the connections that were active last.
const RATES = { rate_in: one => one.in_msgs, rate_out: one => one.out_msgs };
const ACTIVE = 1000;
// Columns of text share the width by their longest text, within these limits.
const CHARACTERS_MIN = 6;
const CHARACTERS_MAX = 24;
const TEXT_COLUMNS = [1, 2, 3, 4, 15];
let step = 0;
let pendingMax = 0;
let slowKnown = null;
const rates = new Rates("cid", 10);

export function limits(event) { pendingMax = event.pending_max; }

export async function connections() {
  const order = at("sort").value;
  const isOver = order === "closed";
  const rated = RATES[order];
  const search = at("search").value.trim();
  const limit = SHOWN[step];
  const sort = isOver ? "stop" : rated ? "last" : order;
  const query = new URLSearchParams({ limit: rated ? ACTIVE : limit, auth: 1, search, sort });
  if (isOver) query.set("state", "closed");
  const page = await ask("connections", "/dashboard/connections?" + query);
  if (!page) return;
  at("idle_column").textContent = isOver ? "Ended" : "Idle";
  at("idle_column").closest("th").className = isOver ? "" : "total";
  markOrder(order);
  const all = page.connections || [];
  const rate = rates.read(Date.parse(page.now) / 1000, isOver ? [] : all);
  if (rated) all.sort((one, other) => (rate(other, rated) ?? -1) - (rate(one, rated) ?? -1));
  const list = all.slice(0, limit);
  fill("connection_rows", list.map(one => line(one, rate)));
  shareWidth();
  // The server does not say how many closed connections there are.
  const isPart = all.length > limit || all.length === limit && (isOver || search || page.total > limit);
  at("connections_shown").textContent = isPart ? `the first ${list.length}${isOver ? "" : " of " + count(page.total)}` : search ? `${list.length} found` : "";
  at("more_connections").hidden = !isPart || step === SHOWN.length - 1;
  at("no_connections").hidden = list.length > 0;
  at("no_connections").textContent = search ? "No connection matches." : isOver ? "No connection has ended yet." : "No connections.";
}

function markOrder(order) {
  for (const button of document.querySelectorAll("th [data-sort]")) {
    const heading = button.closest("th");
    const ascends = ["cid", "idle"].includes(order);
    if (button.dataset.sort === order) heading.setAttribute("aria-sort", ascends ? "ascending" : "descending");
    else heading.removeAttribute("aria-sort");
  }
}

function line(one, rate) {
  const share = pendingMax ? one.pending_bytes / pendingMax : 0;
  const cells = row([
    linkTo(one.cid), [one.name || "–", "left long"], [endpoint(one), "left long address"],
    [one.authorized_user || "–", "left long user"], [one.account || "$G", "left long account"],
    // A bar that is nearly empty would only draw the eye.
    share >= 0.01 ? bar(share, bytes(one.pending_bytes)) : bytes(one.pending_bytes),
    rateText(rate(one, RATES.rate_in)), rateText(rate(one, RATES.rate_out)), [count(one.in_msgs), "total"], [count(one.out_msgs), "total"],
    [bytes(one.in_bytes), "total"], [bytes(one.out_bytes), "total"], [count(one.subscriptions), "total"],
    [shorter(one.rtt) || "–", "total"], [one.reason || shorter(one.idle), one.reason ? "" : "total"],
    [client(one) || "–", "left long client"],
  ]);
  cells.dataset.cid = one.cid;
  return cells;
}

// Gives each column of text a width for its longest text.
function shareWidth() {
  const rows = [...at("connection_rows").rows];
  const headings = at("connection_rows").parentElement.tHead.rows[0].cells;
  // A phone does not show all columns.
  const shown = TEXT_COLUMNS.filter(column => headings[column].offsetParent);
  const needs = shown.map(column => {
    const lengths = rows.map(row => row.cells[column].textContent.length);
    return Math.min(CHARACTERS_MAX, Math.max(CHARACTERS_MIN, ...lengths));
  });
  const all = needs.reduce((sum, need) => sum + need);
  shown.forEach((column, index) => { headings[column].style.width = (needs[index] / all * 100).toFixed(1) + "%"; });
}

// Asks only after another consumer was closed.
export async function slowConsumers(event) {
  if (event.slow_consumers === slowKnown || isAsked("slow")) return;
  const page = await ask("slow", "/dashboard/slow");
  if (!page) return;
  slowKnown = event.slow_consumers;
  fill("slow_rows", page.slow_consumers.map(one => row([
    [clock(new Date(one.at)), "left"], linkTo(one.cid), [one.address, "left long"], [one.account, "left long"],
    [subject(one), "left long"], [one.sid ? subscription(one) : "–", "left long"], bytes(one.pending_bytes), [one.reason, "left"],
  ])));
  at("slow_table").hidden = !page.slow_consumers.length;
  at("no_slow").hidden = page.slow_consumers.length > 0;
}

// The server names no subject if each of many subjects had few of the bytes, as with replies.
function subject(one) {
  if (one.subject) return made("span", "", made("code", "", one.subject), ` ${one.percent} %`);
  return one.sid ? "many subjects" : "–";
}

function subscription(one) {
  const parts = [one.subscription ? made("code", "", one.subscription) : "one that has ended", ` sid ${one.sid}`];
  if (one.queue) parts.push(` queue ${one.queue}`);
  parts.push(` ${one.subscription_percent} %`);
  return made("span", "", ...parts);
}

for (const button of document.querySelectorAll("th [data-sort]")) {
  button.addEventListener("click", () => { at("sort").value = button.dataset.sort; connections(); });
}
at("sort").addEventListener("change", connections);
at("more_connections").addEventListener("click", () => {
  step = Math.min(step + 1, SHOWN.length - 1);
  connections();
});
at("connection_rows").addEventListener("click", event => {
  const cid = event.target.closest("tr")?.dataset.cid;
  // Not if the user has just marked some text.
  if (cid && !event.target.closest("button") && getSelection().isCollapsed) open(cid);
});
let typed = 0;
at("search").addEventListener("input", () => {
  clearTimeout(typed);
  typed = setTimeout(connections, 250);
});
