// The picture of the topology. The servers of this cluster stand in a column, with their routes as
// bows beside it. Other clusters are before it, and each server's hubs and leaf nodes behind it.

import { html } from "./vendor/views.js";
import { plain, some } from "./format.js";
import { FIGURES, figureOf } from "./overview.js";
import { byState, LEVELS, NAMES, rateOf, STATES, TONES, worstOf } from "./pairs.js";
import { Box, Note, perSecond, Picture } from "./picture.js";
import { show } from "./topology-details.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./pairs.js").Pair} Pair */
/** @typedef {import("./picture.js").Line} Line */
/** @typedef {import("./vendor/views.js").View} View */
/** @typedef {{view: View, line: Line}} Part A box, and the line that leads to it. */

/** A server with more leaf nodes has a group. Beside that stand so many that are in trouble, or that the search finds. */
const UNGROUPED_MAX = 4;
const SINGLED_OUT_MAX = 3;
const DOTS_A_ROW = 40;
const FRAME = "cluster";

/** @type {(...names: string[]) => string} */
const idOf = (...names) => JSON.stringify(names);

/** @type {(from: string, to: string, pairs: Pair[]) => Line} */
function lineOf(from, to, pairs) {
  const [state, rate] = [worstOf(pairs), rateOf(pairs)];
  return { from, to, tone: TONES[state], rate, label: state === "down" ? state : perSecond(rate) };
}

/** What a box says of its line. @type {(pairs: Pair[], reason: string) => View} */
function notesOf(pairs, reason) {
  const state = worstOf(pairs);
  return html`<${Note} isOnLine>${state !== "down" && perSecond(rateOf(pairs))}<//>
    <${Note} level=${LEVELS[state]}>${state !== "up" && `${state}: ${reason}`}<//>`;
}

/** @type {(cluster: string, pairs: Pair[]) => Part} */
function gateway(cluster, pairs) {
  const [id, state] = [idOf("gateway", cluster), worstOf(pairs)];
  const worst = pairs.filter(pair => pair.state === state);
  const servers = new Set(pairs.filter(pair => pair.state !== "down").map(pair => pair.name));
  const reason = `${worst[0].reason} (at ${plain([...new Set(worst.map(pair => pair.server))].sort().join(", "))})`;
  const view = html`<${Box} key=${id} id=${id} kind="Gateway to cluster" title=${plain(cluster)} tone=${TONES[state]} open=${() => show({ show: "gateway", peer: cluster })}>
    <${Note}>${servers.size > 0 && `${some(servers.size, "server")} linked`}<//>${notesOf(pairs, reason)}
  <//>`;
  return { view, line: lineOf(id, FRAME, pairs) };
}

/** A leaf node or a hub. @type {(pair: Pair) => Part} */
function edge(pair) {
  const { key, kind, server, name, cluster, state, reason } = pair;
  const what = `${kind === "hub" ? "Hub" : "Leaf node"}${cluster && cluster !== name ? ` in ${plain(cluster)}` : ""}`;
  const view = html`<${Box} key=${key} id=${key} kind=${what} title=${plain(name)} tone=${TONES[state]} open=${() => show({ show: kind, at: server, peer: name })}>
    ${notesOf([pair], reason)}
  <//>`;
  return { view, line: lineOf(idOf("server", server), key, [pair]) };
}

/** A dot for each leaf node, in the colour of its state. @type {(pairs: Pair[]) => View} */
function dots(pairs) {
  const dot = (/** @type {number} */ index) => `M${index % DOTS_A_ROW * 5} ${Math.floor(index / DOTS_A_ROW) * 5}h4v4h-4z`;
  return html`<svg class="dots" aria-hidden="true" viewBox="0 0 ${DOTS_A_ROW * 5} ${Math.ceil(pairs.length / DOTS_A_ROW) * 5}">
    ${STATES.map(state => html`<path class=${LEVELS[state]} d=${pairs.map((pair, index) => pair.state === state ? dot(index) : "").join("")} />`)}
  </svg>`;
}

/** @type {(server: string, pairs: Pair[], areMore: boolean) => Part} */
function group(server, pairs, areMore) {
  const id = idOf("leaves", server);
  const counts = STATES.map(state => ({ state, size: pairs.filter(pair => pair.state === state).length })).filter(one => one.size).reverse();
  // One leaf node that is down does not cut the line to all others.
  const tone = worstOf(pairs) === "up" ? "fine" : "warning";
  const view = html`<${Box} key=${id} id=${id} kind="Group" title=${some(pairs.length, areMore ? "more leaf node" : "leaf node")} tone=${tone}
    open=${() => show({ show: "leaf", at: server })}>
    ${dots(pairs)}<${Note} isOnLine>${perSecond(rateOf(pairs))}<//>
    ${counts.map(({ state, size }) => html`<${Note} level=${state === "up" ? "quiet" : LEVELS[state]}>${size} ${state}<//>`)}
  <//>`;
  return { view, line: { from: idOf("server", server), to: id, tone, rate: rateOf(pairs), label: perSecond(rateOf(pairs)) } };
}

/** The hubs and the leaf nodes of a server. @type {(server: string, pairs: Pair[], isSearched: boolean) => Part[]} */
function edgesOf(server, pairs, isSearched) {
  const own = (/** @type {string} */ kind) => pairs.filter(pair => pair.server === server && pair.kind === kind).sort(byState);
  const leaves = own("leaf");
  if (leaves.length <= UNGROUPED_MAX) return [...own("hub"), ...leaves].map(edge);
  const single = leaves.filter(pair => isSearched || pair.state !== "up").slice(0, SINGLED_OUT_MAX);
  return [...[...own("hub"), ...single].map(edge), group(server, leaves.slice(single.length), single.length > 0)];
}

/**
 * One line for each two servers that have a route, or should have one. A route counts as missing
 * only if one of its ends has listed its links. The `silent` servers have not.
 * @type {(servers: Row[], routes: Pair[], silent: string[]) => Line[]}
 */
function routeLines(servers, routes, silent) {
  const hasListed = (/** @type {Row} */ server) => server.samples && !silent.includes(server.name);
  return servers.flatMap((one, first) => servers.slice(first + 1).flatMap((other, between) => {
    const sides = [[one, other], [other, one]].flatMap(([from, to]) => routes.filter(pair => pair.server === from.name && pair.name === to.name));
    const up = sides.filter(pair => pair.state !== "down");
    const isExpected = !one.isAddress && !other.isAddress && (hasListed(one) || hasListed(other));
    if (!sides.length && !isExpected) return [];
    // Both ends count the same messages.
    const [state, rate] = [up.length ? worstOf(up) : "down", rateOf(up.slice(0, 1))];
    const open = () => show({ show: "route", at: one.name, peer: other.name });
    return [{
      from: idOf("server", one.name), to: idOf("server", other.name), tone: TONES[state], rate,
      label: state === "up" ? perSecond(rate) : state,
      bow: { within: FRAME, span: between + 1, spans: servers.length - 1, title: plain(`Route between ${one.name} and ${other.name}`), open },
    }];
  }));
}

/** @type {(server: Row) => View} */
function serverBox(server) {
  const { name, missing, isSilent, isDuplicate, isAddress, samples } = server;
  const trouble = missing ? "down" : isAddress ? "not reached" : isSilent ? "does not answer" : isDuplicate && "duplicate name";
  const tone = missing || isAddress ? "down" : isSilent ? "warning" : isDuplicate ? "critical" : "fine";
  return html`<${Box} id=${idOf("server", name)} kind=${isAddress ? "Route to" : "Server"} title=${plain(name)} tone=${tone} open=${() => show({ show: "server", at: name })}>
    <${Note} level=${tone === "warning" ? tone : "critical"}>${trouble}<//>
    <${Note}>${samples && some(figureOf(server, FIGURES.connections) ?? 0, "client")}<//>
  <//>`;
}

/** Each name once, also those that only a route knows. @type {(servers: Row[], routes: Pair[]) => Row[]} */
function membersOf(servers, routes) {
  const ofRoutes = routes.map(({ name, state, row }) => state === "down" ? { name, isAddress: !row.down.name, missing: row.down.name } : { name });
  /** @type {Row[]} */
  const all = [...new Map([...ofRoutes, ...servers].map(one => [one.name, one])).values()];
  return all.sort((one, other) => Number(Boolean(one.isAddress)) - Number(Boolean(other.isAddress)) || NAMES.compare(one.name, other.name));
}

/** `servers` are the rows of the table of servers. @type {(props: {servers: Row[], pairs: Pair[], silent: string[], isSearched: boolean}) => View} */
export function TopologyPicture({ servers, pairs, silent, isSearched }) {
  const [routes, remote] = ["route", "gateway"].map(kind => pairs.filter(pair => pair.kind === kind));
  const members = membersOf(servers, routes);
  const clusters = [...new Set(remote.map(pair => pair.cluster))].sort(NAMES.compare);
  const gateways = clusters.map(cluster => gateway(cluster, remote.filter(pair => pair.cluster === cluster)));
  const edges = members.map(({ name }) => edgesOf(name, pairs, isSearched));
  const cluster = servers.find(server => server.cluster)?.cluster;
  const lines = [...routeLines(members, routes, silent), ...[...gateways, ...edges.flat()].map(part => part.line)];
  return html`<${Picture} kind="topology" lines=${lines}>
    ${gateways.length > 0 && html`<div class="gateways">${gateways.map(part => part.view)}</div>`}
    <div class="members" style=${{ "--servers": String(members.length) }}>
      <div class="frame" data-box=${FRAME}></div>
      <h3>${cluster ? `Cluster ${plain(cluster)}` : "No cluster"}</h3>
      ${members.map((server, index) => html`<div class="member" key=${server.name} style=${{ gridRow: String(index + 2) }}>
        ${serverBox(server)}
        ${edges[index].length > 0 && html`<div class="edges">${edges[index].map(part => part.view)}</div>`}
      </div>`)}
    </div>
  <//>`;
}
