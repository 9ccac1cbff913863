// The details of one connection, in a dialog: who it is, its traffic while the dialog is open, and
// its subscriptions.

import { bothWays, Chart, fromZero } from "./chart.js";
import { at, bytes, client, clock, count, endpoint, fill, made, row, shorter, write } from "./figures.js";
import { ask } from "./questions.js";

// A connection with more subscriptions shows only their number: the list would be long.
const SUBSCRIPTIONS_MAX = 1000;

const dialog = at("details");
const messages = new Chart(at("details_messages"), "Messages per second", fromZero(1000, count), bothWays(count));
const volume = new Chart(at("details_volume"), "Bytes per second", fromZero(1024, bytes), bothWays(bytes));
let shown = { cid: 0 };

// A button with the connection's id.
export function linkTo(cid) {
  const link = made("button", "", String(cid));
  link.type = "button";
  link.title = "show details";
  link.addEventListener("click", () => open(cid));
  return link;
}

export function open(cid) {
  shown = { cid, last: null, hasList: false };
  messages.clear();
  volume.clear();
  write(at("details_title"), `Connection ${cid}`);
  at("details_facts").replaceChildren();
  at("details_subscriptions").hidden = true;
  if (!dialog.open) dialog.showModal();
  details();
}

export async function details() {
  const wanted = shown;
  const query = new URLSearchParams({ cid: wanted.cid, state: "any", auth: 1, subs: wanted.hasList ? "detail" : 0 });
  const page = await ask("details", "/dashboard/connections?" + query);
  if (!page || wanted !== shown) return;
  const one = page.connections?.[0];
  if (!one) {
    write(at("details_state"), "This connection has ended. The server does not remember it any more.");
    return;
  }
  write(at("details_state"), one.stop ? `Closed ${clock(new Date(one.stop))}: ${one.reason}` : "");
  facts(one);
  if (!one.stop) traffic(one, Date.parse(page.now) / 1000);
  subscriptions(one);
}

function facts(one) {
  const list = {
    Name: one.name,
    Address: endpoint(one),
    User: one.authorized_user,
    Account: one.account || "$G",
    Client: client(one),
    TLS: [one.tls_version, one.tls_cipher_suite].filter(Boolean).join(", "),
    Connected: `${clock(new Date(one.start))}, for ${shorter(one.uptime)}`,
    "Last activity": `${clock(new Date(one.last_activity))}, ${shorter(one.idle)} ago`,
    "Round trip": shorter(one.rtt),
    "Bytes waiting": bytes(one.pending_bytes),
    "Messages in": `${count(one.in_msgs)}, ${bytes(one.in_bytes)}`,
    "Messages out": `${count(one.out_msgs)}, ${bytes(one.out_bytes)}`,
    "Paused for slow consumers": one.stalls && `${count(one.stalls)} times`,
  };
  const known = Object.entries(list).filter(([, text]) => text);
  at("details_facts").replaceChildren(...known.map(([name, text]) => made("div", "", made("dt", "", name), made("dd", "", text))));
}

function traffic(one, now) {
  const last = shown.last;
  // A rate over a shorter time would mean little.
  if (last && now < last.now + 0.9) return;
  shown.last = { now, one };
  if (!last) return;
  const rate = name => Math.max(0, one[name] - last.one[name]) / (now - last.now);
  messages.add(last.now, now, [rate("in_msgs"), rate("out_msgs")]);
  volume.add(last.now, now, [rate("in_bytes"), rate("out_bytes")]);
}

function subscriptions(one) {
  write(at("details_number"), count(one.subscriptions));
  const list = one.subscriptions_list_detail || [];
  fill("details_rows", list.map(one => row([
    [made("code", "", one.subject), "left long"], [one.qgroup || "–", "left long"], one.sid, count(one.msgs),
  ])));
  at("details_subscriptions").hidden = !list.length;
  if (!shown.hasList && one.subscriptions > 0 && one.subscriptions <= SUBSCRIPTIONS_MAX) {
    shown.hasList = true;
    details();
  }
}

at("details_close").addEventListener("click", () => dialog.close());
// A click beside the dialog closes it.
dialog.addEventListener("click", event => { if (event.target === dialog) dialog.close(); });
