// The other servers of the cluster, and what the mesh lacks. Names and versions come from those
// servers, and are as little trusted as those of clients.

import { at, bar, bytes, count, fill, plain, Rates, rateText, row, span, write } from "./figures.js";
import { ask } from "./questions.js";

// The counters of a server are sums over its links, so a rate needs the same number of links twice.
const rates = new Rates("key", 10);

export async function cluster() {
  const page = await ask("cluster", "/dashboard/cluster");
  if (!page) return;
  const servers = page.servers.map(one => ({ key: JSON.stringify([one.id, one.links]), ...one }));
  const rate = rates.read(Date.parse(page.now) / 1000, servers);
  const volume = value => value === null ? "–" : bytes(value);
  fill("cluster_rows", servers.map(one => row([
    [one.name || one.id, "left long"], [one.version, "left long"], [one.ip, "left address"], count(one.links),
    one.rtt_us ? span(one.rtt_us / 1e6) : "–", bar(one.pending / page.pending_max, bytes(one.pending)),
    rateText(rate(one, one => one.in_msgs)), rateText(rate(one, one => one.out_msgs)),
    [volume(rate(one, one => one.in_bytes)), "total"], [volume(rate(one, one => one.out_bytes)), "total"],
    [count(one.dropped), one.dropped ? "bad" : ""], count(one.subscriptions),
  ])));
  write(at("cluster_shown"), servers.length ? `this server and ${count(servers.length)} more` : "");
  at("cluster_table").hidden = !servers.length;
  at("no_servers").hidden = servers.length > 0;
  write(at("cluster_lacks"), plain([
    page.unreachable.length ? `No server answers at ${page.unreachable.join(", ")}.` : "",
    page.links_missing ? `Links that are missing: ${page.links_missing}.` : "",
  ].join(" ").trim()));
}
