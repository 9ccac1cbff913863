// The dialogs that export the definitions of an account's streams and consumers, and import them.

import { html, useState } from "./vendor/views.js";
import { collectDefinitions } from "./definitions-export.js";
import { readDefinitions, writeDefinitions } from "./definitions-file.js";
import { planImport, runImport } from "./definitions-import.js";
import { Ask, Doubt, NextStep } from "./dialogs.js";
import { bytesOf, saveFile } from "./files.js";
import { bytes, plain, some } from "./format.js";
import { accountName } from "./polling.js";
import { Table } from "./table.js";
import { withUnit } from "./units.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./login.js").Session} Session */
/** @typedef {import("./definitions-import.js").Step} Step */
/** @typedef {import("./vendor/views.js").View} View */
/** @typedef {NonNullable<import("./dialogs.js").Action["run"]>} Run */

/** A larger file is something else, such as a backup, and would make the page hang. */
const FILE_BYTES_MAX = 64 * 2 ** 20;
const NAMED_MAX = 5;
/** The states in the order of the table, with their colours. */
const STATES = { failed: "critical", different: "warning", skipped: "warning", updated: "good", new: "good", created: "good", same: "quiet" };

/** @type {(session: Session) => string} */
const accountOf = ({ account }) => account ? `account ${accountName(account)}` : "your account";
/** @type {(texts: string[], between: string) => string} */
const firstOf = (texts, between) => [...texts.slice(0, NAMED_MAX), ...texts.length > NAMED_MAX ? [`and ${texts.length - NAMED_MAX} more`] : []].join(between);

/** @type {(props: {session: Session}) => View} */
export function Export({ session }) {
  /** @type {(values: Row, confirmed: Doubt | null, work: import("./dialogs.js").Work) => Promise<void>} */
  async function run(_, confirmed, work) {
    const { streams, gaps } = await collectDefinitions(session, work);
    if (gaps.length && !confirmed) throw new Doubt(`The file would lack ${firstOf(gaps, ", ")}.`);
    if (!streams.length) throw new Error("There are no streams that you may list.");
    saveFile(`${session.account?.replace(/[^\w-]/g, "") || "account"}-definitions.json`, [writeDefinitions(session.account, streams)]);
  }
  return html`<${Ask} verb="Export" title="Export definitions" run=${run}>
    <p>This saves the configurations of the streams, buckets and durable consumers of ${accountOf(session)} as a JSON file.</p>
    <p class="quiet">This is not a backup: the file contains no messages or consumer positions.</p>
  <//>`;
}

/** @type {(step: Row) => string} */
const titleOf = ({ stream, consumer }) => plain(consumer ? `Consumer ${consumer} of ${stream}` : `Stream ${stream}`);

/** @type {(difference: import("./jetstream.js").Difference) => View} */
function changeOf({ key, now, wanted }) {
  const rounded = [now, wanted].map(value => withUnit(key, value));
  const [before, after] = rounded[0] === rounded[1] ? [now, wanted].map(value => JSON.stringify(value)) : rounded;
  return html`<p><code>${plain(key)}</code>: ${plain(before)} → ${plain(after)}</p>`;
}

/** The settings are drawn only on demand, because a file may have thousands of definitions. @type {(props: {config: Row}) => View} */
function Settings({ config }) {
  const [isOpen, set] = useState(false);
  return html`<details onToggle=${() => set(true)}><summary>Settings</summary>
    ${isOpen && Object.entries(config).map(([key, value]) => html`<p><code>${key}</code>: ${plain(withUnit(key, value))}</p>`)}
  </details>`;
}

/** What needs attention comes first. A step that differs has a box, named by its index. @type {(props: {steps: Step[]}) => View} */
function Steps({ steps }) {
  const isQuiet = (/** @type {Step} */ step) => Number(!step.note && !step.hints?.length);
  const indexed = steps.map((step, index) => ({ ...step, index })).sort((one, other) => isQuiet(one) - isQuiet(other));
  const groups = Object.keys(STATES).map(state => indexed.filter(step => step.state === state)).filter(group => group.length);
  /** @type {import("./table.js").Column[]} */
  const columns = [
    { title: "Definition", cell: titleOf },
    { title: "State", kind: "short", cell: step => html`<span class=${Reflect.get(STATES, step.state)}>${step.state}</span>` },
    { title: "Details", cell: step => (step.differences || step.note || step.hints?.length || step.state === "new") && html`
      ${step.differences?.map(changeOf)}
      ${step.note && html`<p class=${["failed", "different"].includes(step.state) ? "critical" : "quiet"}>${plain(step.note)}</p>`}
      ${step.hints?.map((/** @type {string} */ hint) => html`<p class="warning">${plain(hint)}</p>`)}
      ${step.state === "new" && html`<${Settings} config=${step.stored} />`}
      ${step.state === "different" && html`<label class="choice"><input type="checkbox" name=${step.index} />Update it</label>`}` || null },
  ];
  return html`<p role="status"><strong>${groups.map(group => `${group.length.toLocaleString()} ${group[0].state}`).join(", ")}</strong></p>
    <div class="scrolls" tabindex="0"><${Table} columns=${columns} rows=${groups.flat()} /></div>`;
}

/** @type {(props: {session: Session}) => View} */
export function Import({ session }) {
  /** @type {(steps: Step[]) => Run} */
  const importing = steps => async (values, confirmed, work) => {
    const chosen = steps.filter((_, index) => values[index]);
    const losses = chosen.filter(step => step.note).map(step => `${titleOf(step)}: ${step.note}`);
    const hinted = [...chosen, ...steps.filter(step => step.state === "new")].filter(step => step.hints?.length);
    const warnings = [...losses, ...hinted.map(step => `${titleOf(step)}: ${step.hints?.join(" ")}`)];
    if (warnings.length && !confirmed) throw new Doubt(firstOf(warnings, " "));
    const done = await runImport(session, steps, new Set(chosen), work);
    return new NextStep({ title: "Result of the import", wide: true, children: html`<${Steps} steps=${done} />` });
  };
  /** @type {Run} */
  async function preview({ file }, _, work) {
    if (file.size > FILE_BYTES_MAX) throw new Error(`The file has ${bytes(file.size)}. A file of definitions may have ${bytes(FILE_BYTES_MAX)}.`);
    const { account, definitions, hints } = readDefinitions(await bytesOf(file));
    const steps = await planImport(session, definitions, work);
    const hasWork = steps.some(({ state }) => state === "new" || state === "different");
    const origin = account && account !== session.account ? ` from account ${accountName(account)}` : "";
    return new NextStep({
      title: "Preview of the import", verb: "Import", wide: true, run: hasWork ? importing(steps) : undefined,
      children: html`<p>The file has ${some(steps.length, "definition")}${origin}. ${hasWork
        ? `The import creates the new ones in ${accountOf(session)}, and updates only those that you select. It deletes no stream or consumer.`
        : "There is nothing to create or update."}</p>
        ${hints.length > 0 && html`<p class="warning">${plain(firstOf(hints, " "))}</p>`}<${Steps} steps=${steps} />`,
    });
  }
  return html`<${Ask} label="Import" verb="Preview" title="Import definitions" run=${preview}>
    <p>Choose an export, or the JSON that <code>nats stream info --json</code> prints. You see what would change in ${accountOf(session)} before anything does.</p>
    <label>File<input type="file" name="file" required /></label>
  <//>`;
}
