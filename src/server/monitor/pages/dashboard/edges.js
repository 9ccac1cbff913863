// Leaf nodes and gateways, and why one is down. Names and errors come from other servers, and are
// as little trusted as the names of clients.

import { at, bytes, count, endpoint, fill, Rates, rateText, row, span, write } from "./figures.js";
import { ask } from "./questions.js";

/** @typedef {Record<"kind" | "name" | "cluster" | "account" | "version" | "ip", string>
      & Record<"id" | "port" | "rtt_us" | "pending" | "in_msgs" | "in_bytes" | "out_msgs" | "out_bytes" | "dropped" | "subscriptions", number>} Link */
/** @typedef {{ name?: string, account?: string, urls: string[], error?: string, attempts: number, next_try?: string }} Down */
/** @typedef {{ now: string, leafs: number, gateways: number, links: Link[], down_total: number, down: Down[] }} Page */

const rates = new Rates("id", 10);

export async function edges() {
  /** @type {Page | undefined} */
  const page = await ask("edges", "/dashboard/edges");
  if (!page) return;
  const now = Date.parse(page.now) / 1000;
  const rate = rates.read(now, page.links);
  /** @param {number | null} value */
  const volume = value => value === null ? "–" : bytes(value);
  fill("edge_rows", page.links.map(one => row([
    [one.kind, "left"], [one.name, "left long"], [one.cluster, "left long"], [one.account, "left long account"],
    [one.version, "left long client"], [endpoint(one), "left address"],
    one.rtt_us ? span(one.rtt_us / 1e6) : "–", bytes(one.pending),
    rateText(rate(one, one => one.in_msgs)), rateText(rate(one, one => one.out_msgs)),
    [volume(rate(one, one => one.in_bytes)), "total"], [volume(rate(one, one => one.out_bytes)), "total"],
    [count(one.dropped), one.dropped ? "bad" : ""], count(one.subscriptions),
  ])));
  /** @param {Down} one */
  const nextTry = one => one.next_try ? `in ${Math.max(0, Math.ceil(Date.parse(one.next_try) / 1000 - now))} s` : "now";
  fill("down_rows", page.down.map(one => row([
    [one.name ? `gateway ${one.name}` : `remote of ${one.account}`, "left long bad"], [one.urls.join(", "), "left long"],
    [one.error || "not connected yet", "left reason"], count(one.attempts), nextTry(one),
  ])));
  write(at("edges_shown"), [
    page.leafs ? `leaf nodes: ${count(page.leafs)}` : "",
    page.gateways ? `links of gateways: ${count(page.gateways)}` : "",
    page.down_total ? `down: ${count(page.down_total)}` : "",
    page.links.length < page.leafs + page.gateways ? `${page.links.length} links shown` : "",
  ].filter(Boolean).join(", "));
  at("edge_table").hidden = !page.links.length;
  at("down_table").hidden = !page.down.length;
  at("no_edges").hidden = page.links.length > 0;
}
