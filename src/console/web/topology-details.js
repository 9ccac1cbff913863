// The dialog behind a box or a line of the topology: its pairs, and their single links. What it
// shows is in the address, so that it can be shared.

import { html, useEffect, useRef, useState } from "./vendor/views.js";
import { change, link } from "./address.js";
import { bytes, count, endpoint, plain, span } from "./format.js";
import { ACCOUNT } from "./overview.js";
import { byState, LEVELS } from "./pairs.js";
import { useList } from "./polling.js";
import { number, Pager, Pending, Table, text } from "./table.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./pairs.js").Pair} Pair */
/** @typedef {import("./table.js").Column} Column */
/** @typedef {import("./vendor/views.js").View} View */
/** @typedef {{show?: string, at?: string, peer?: string}} Choice `show` is `server` or a kind of pair, and `at` a server of this cluster. */

const PAGE_ROWS = 20;
/** @type {Record<string, string>} */
const KINDS = { route: "Route", gateway: "Gateway", leaf: "Leaf node", hub: "Hub" };

/** Opens the dialog, or closes it. @type {(choice: Choice) => void} */
export const show = ({ show, at, peer }) => change({ show, at, peer });

/** @type {Column[]} */
export const LINKS = [
  { title: "Link", sort: "name", cell: link => plain(`${link.server} → ${link.name}`) },
  { title: "Kind", kind: "short", cell: link => link.kind },
  text("Cluster", "cluster"),
  ACCOUNT,
  { title: "Address", kind: "short", cell: endpoint },
  { title: "RTT", kind: "number", cell: link => span(link.rtt_us / 1e6) },
  number("Pending", "pending", bytes),
  number("Messages in", "in_msgs"),
  number("Messages out", "out_msgs"),
  number("Dropped", "dropped"),
];

/** @type {(title: string, field: string, format: (value: number) => string) => Column} */
const rate = (title, field, format) => ({ title, kind: "number", cell: ({ rates }) => rates && format(rates[field]) });

/** With `leadsOn`, each row leads to its own links. @type {(leadsOn: boolean) => Column[]} */
const pairColumns = leadsOn => [
  {
    title: "Pair",
    cell({ kind, server, name, cluster }) {
      const choice = kind === "gateway" ? { show: kind, peer: cluster } : { show: kind, at: server, peer: name };
      return leadsOn ? link(`${server} → ${name}`, "topology", choice) : plain(`${server} → ${name}`);
    },
  },
  { title: "Kind", kind: "short", cell: ({ kind }) => KINDS[kind].toLowerCase() },
  { title: "State", cell: ({ state, reason }) => html`<span class=${LEVELS[/** @type {Pair["state"]} */ (state)]}>${state}${reason && `: ${reason}`}</span>` },
  rate("In /s", "in_msgs", count),
  rate("Out /s", "out_msgs", count),
  rate("Bytes in /s", "in_bytes", bytes),
  rate("Bytes out /s", "out_bytes", bytes),
];

/** The title of a choice, its pairs, and the arguments for the list of its links. @type {(choice: Choice) => [string, (pair: Pair) => boolean, Row?]} */
function read({ show: kind = "", at, peer }) {
  if (kind === "server") return [`Server ${at}`, pair => pair.server === at || pair.kind === "route" && pair.state === "down" && pair.name === at];
  if (kind === "gateway") return [`Gateway to cluster ${peer}`, pair => pair.kind === kind && pair.cluster === peer, { kind, cluster: peer }];
  if (!peer) return [`Leaf nodes of ${at}`, pair => pair.kind === kind && pair.server === at];
  const joins = (/** @type {Pair} */ { server, name }) => server === at && name === peer || kind === "route" && server === peer && name === at;
  const title = kind === "route" ? `Route between ${at} and ${peer}` : `${kind === "hub" ? KINDS.hub : KINDS.leaf} ${peer} of ${at}`;
  return [title, pair => pair.kind === kind && joins(pair), { kind, server: at, peer }];
}

/** @type {(props: {only: Row}) => View} */
function Links({ only }) {
  const [offset, go] = useState(0);
  const answer = useList("links", { ...only, offset, limit: PAGE_ROWS });
  const { rows = [], total = 0 } = answer.data ?? {};
  return html`<h3>Links ${answer.data && html`<span class="quiet">${count(total)}</span>`}</h3>
    <${Pending} answer=${answer} />
    <${Table} columns=${LINKS.filter(({ title }) => title !== "Cluster")} rows=${rows.map((/** @type {Row} */ row) => ({ ...row, key: row.id }))} />
    <${Pager} offset=${offset} size=${PAGE_ROWS} total=${total} go=${go} />`;
}

/** @type {(props: {choice: Choice, pairs: Pair[]}) => View} */
function Content({ choice, pairs }) {
  const [offset, go] = useState(0);
  const [, isMeant, links] = read(choice);
  const own = pairs.filter(isMeant).sort((one, other) => Number(one.kind === "leaf") - Number(other.kind === "leaf") || byState(one, other));
  return html`${!own.length && html`<p class="quiet">No responding server has such a link.</p>`}
    <${Table} columns=${pairColumns(!links)} rows=${own.slice(offset, offset + PAGE_ROWS)} />
    <${Pager} offset=${offset} size=${PAGE_ROWS} total=${own.length} go=${go} />
    ${links && html`<${Links} only=${links} />`}`;
}

/** @type {(props: {choice: Choice, pairs: Pair[]}) => View} */
export function Details({ choice, pairs }) {
  const dialog = useRef(/** @type {HTMLDialogElement | null} */ (null));
  const title = plain(read(choice)[0]);
  useEffect(() => {
    // The link that has led to another title is gone, and with it the focus.
    if (dialog.current?.open) dialog.current.querySelector("button")?.focus();
    else dialog.current?.showModal();
  }, [title]);
  return html`<dialog ref=${dialog} class="details" aria-label=${title} onClose=${() => show({})}>
    <div class="row"><h2>${title}</h2><button type="button" class="end" onClick=${() => dialog.current?.close()}>Close</button></div>
    <${Content} key=${title} choice=${choice} pairs=${pairs} />
  </dialog>`;
}
