// The leaders of a cluster's streams, how far their followers lag, and the servers that are down.

import { at, count, fill, plain, row, write } from "./figures.js";
import { ask } from "./questions.js";

/**
 * @typedef {{ name: string, account: string, replicas: number, leader: string, lag: number | null,
 *   missing: string[], trouble: string | null }} Stream
 * @typedef {{ leader: string, servers: number, missing: string[], trouble: string | null,
 *   total: number, led: number, streams: Stream[] }} Page
 */

export async function replicas() {
  /** @type {Page | null} */
  const page = await ask("replicas", "/dashboard/replicas");
  if (!page) return;
  fill("replica_rows", page.streams.map(one => row([
    [one.name, "left long"], [one.account, "left long"], count(one.replicas),
    one.leader ? [one.leader, "left long"] : ["none", "left bad"], one.lag === null ? "–" : count(one.lag),
    [one.missing.join(", "), "left long bad"], one.trouble ? [one.trouble, "left long bad"] : ["current", "left"],
  ])));
  const cut = page.total > page.streams.length ? `, ${page.streams.length} shown` : "";
  write(at("replicas_shown"), page.total ? `this server leads ${count(page.led)} of ${count(page.total)}${cut}` : "");
  at("replica_table").hidden = !page.total;
  at("no_replicas").hidden = page.total > 0;
  write(at("catalog_state"), page.leader ? plain(`${page.leader} leads the catalog of ${count(page.servers)} servers.`) : "");
  write(at("catalog_lacks"), plain([
    page.leader ? "" : "The catalog has no leader.",
    page.missing.length ? `Servers that are down: ${page.missing.join(", ")}.` : "",
    page.trouble ?? "",
  ].join(" ").trim()));
}
