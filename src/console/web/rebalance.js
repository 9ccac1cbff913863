// The button that shows how a cluster would even out its servers, and runs that.

import { html } from "./vendor/views.js";
import { Ask, NextStep } from "./dialogs.js";
import { bytes, count, plain, some } from "./format.js";
import { api } from "./jetstream.js";
import { useSessionIn } from "./login.js";
import { number, Table, text } from "./table.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./table.js").Column} Column */
/** @typedef {import("./vendor/views.js").View} View */

const MOVES_SHOWN = 20;

/** @type {(title: string, field: string, show: (value: number) => string) => Column} */
const change = (title, field, show) => ({ title, kind: "number", cell: server => `${show(server[field])} → ${show(server.planned[field])}` });

const SERVERS = [text("Server", "name"), change("File store", "storage", bytes), change("Memory store", "memory", bytes), change("Leaders", "leaders", count)];
const MOVES = [text("Account", "account"), text("Stream", "stream"), text("Moves", "kind"), text("From", "from"), text("To", "to"), number("Bytes", "bytes", bytes)];

/** @type {(props: {plan: Row}) => View} */
function Plan({ plan: { done, running, moving, waiting_for: awaited = [], paused, servers, uneven = [], moves, more } }) {
  const shown = moves.slice(0, MOVES_SHOWN).map((/** @type {Row} */ move) => ({ ...move, key: move.from }));
  return html`
    ${running && html`<p>The cluster is rebalancing. The replicas of ${some(moving, "stream")} are being moved.</p>`}
    ${paused && html`<p class="warning">Nothing moves while ${plain(paused)}.</p>`}
    ${awaited.length > 0 && html`<p>Waiting for ${awaited.map((/** @type {Row} */ one) => plain(one.stream)).join(", ")}.</p>`}
    <${Table} columns=${SERVERS} rows=${servers} />
    ${uneven.length > 0 && !more && html`<p class="warning">These servers stay far from the mean: ${uneven.map((/** @type {string} */ name) => plain(name)).join(", ")}.
      Placement, limits or the sizes of the streams prevent a better balance.</p>`}
    <p>${done && "No further move would help."}
      ${moves.length > 0 && `The plan has ${more ? "at least " : ""}${some(moves.length, "move")}.`}
      ${moves.length > shown.length && " These are the first ones."}</p>
    ${shown.length > 0 && html`<${Table} columns=${MOVES} rows=${shown} />`}`;
}

/** Only a user of the system account may ask for it. @type {(props: {account: string}) => View} */
export function Rebalance({ account }) {
  const session = useSessionIn(account);
  if (!session) return html`<p class="quiet">Log in to the system account to rebalance the cluster.</p>`;
  const title = "Rebalance the cluster";
  const load = async () => {
    const plan = await api(session, "META.REBALANCE");
    const run = plan.running || plan.moves.length > 0 ? () => api(session, "META.REBALANCE", { run: !plan.running }) : undefined;
    return new NextStep({ title, wide: true, verb: plan.running ? "Stop rebalancing" : "Run the plan", run, children: html`<${Plan} plan=${plan} />` });
  };
  return html`<${Ask} atOnce wide label="Rebalance" verb="Show the plan" title=${title} run=${load} />`;
}
