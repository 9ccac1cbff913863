// Compares definitions with what an account has, and creates or updates them. It never deletes.

import { definitionOf, isObject } from "./definitions-file.js";
import { reason } from "./format.js";
import { api, checkedName, checkedSubject } from "./jetstream.js";
import { lossOf } from "./losses.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./login.js").Session} Session */
/** @typedef {import("./dialogs.js").Work} Work */
/** @typedef {import("./definitions-file.js").Definition} Definition */
/** @typedef {{key: string, now: unknown, wanted: unknown}} Difference */
/**
 * A definition with what an import would do to it, or has done. `note` is the reason of a failure,
 * or a warning.
 * @typedef {Definition & {state: "new" | "same" | "different" | "failed" | "created" | "updated" | "skipped", differences?: Difference[], note?: string}} Step
 */

const NO_STREAM = 10059;
const NO_CONSUMER = 10014;
/** What the server takes for a setting that is left out or empty. */
const DEFAULTS = {
  stream: { retention: "limits", discard: "old", storage: "file", compression: "none", persist_mode: "default", num_replicas: 1 },
  consumer: { deliver_policy: "all", ack_policy: "none", replay_policy: "instant", priority_policy: "none" },
};
/** The server chooses these by its own limits and by other settings. If a file leaves them out, they stay as they are. */
const CHOSEN = {
  stream: ["duplicate_window"],
  consumer: ["name", "ack_wait", "max_waiting", "max_ack_pending", "priority_timeout"],
};

/** A value with sorted keys, and without the many ways to say "none". @type {(value: any) => any} */
function reduced(value) {
  if (Array.isArray(value)) return value.length ? value.map(reduced) : undefined;
  if (!isObject(value)) return value && value !== -1 ? value : undefined;
  const entries = Object.keys(value).sort().map(key => [key, reduced(value[key])]).filter(([, one]) => one !== undefined);
  return entries.length ? Object.fromEntries(entries) : undefined;
}

/** One spelling for all configurations that mean the same. @type {(kind: "stream" | "consumer", config: Row) => Row} */
function normal(kind, config) {
  const all = { ...DEFAULTS[kind], ...reduced(definitionOf(config)) };
  if (kind === "stream" && !all.mirror && !all.sources) all.subjects ??= [all.name];
  if (all.filter_subject) [all.filter_subjects, all.filter_subject] = [[all.filter_subject], undefined];
  for (const key of ["subjects", "filter_subjects"]) if (Array.isArray(all[key])) all[key].sort();
  if (Array.isArray(all.sources)) all.sources.sort((/** @type {Row} */ one, /** @type {Row} */ other) => JSON.stringify(one) < JSON.stringify(other) ? -1 : 1);
  return all;
}

/** Each stream after its origins in this account, and directly before its consumers. @type {(definitions: Definition[]) => Definition[]} */
function ordered(definitions) {
  /** @type {Map<string, Definition[]>} */
  const waiting = new Map();
  for (const one of definitions) {
    const group = waiting.get(one.stream) ?? [];
    waiting.set(one.stream, group);
    if (one.consumer) group.push(one);
    else group.unshift(one);
  }
  /** @type {(stream: string) => Definition[]} */
  function take(stream) {
    const group = waiting.get(stream) ?? [];
    waiting.delete(stream);
    const origins = [group[0]?.config.mirror, group[0]?.config.sources].flat().filter(origin => origin && !origin.external);
    return [...origins.flatMap(origin => take(origin.name)), ...group];
  }
  return [...waiting.keys()].flatMap(take);
}

/** @type {(session: Session, definition: Definition) => Promise<Step>} */
async function compare(session, { stream, consumer, config }) {
  const kind = consumer ? "consumer" : "stream";
  const call = consumer ? `CONSUMER.INFO.${checkedName(stream)}.${checkedName(consumer)}` : `STREAM.INFO.${checkedName(stream)}`;
  const info = await api(session, call).catch(error => {
    if (error.code !== (consumer ? NO_CONSUMER : NO_STREAM)) throw error;
  });
  if (!info && config.sealed) return { stream, config: { ...config, sealed: false }, state: "new", note: "It is created without its seal, because a sealed stream takes no messages." };
  if (!info) return { stream, consumer, config, state: "new" };
  const kept = CHOSEN[kind].filter(key => !config[key]).map(key => [key, info.config[key]]);
  const next = { ...config, ...Object.fromEntries(kept) };
  const [now, wanted] = [normal(kind, info.config), normal(kind, next)];
  const differences = Object.keys({ ...now, ...wanted })
    .filter(key => JSON.stringify(now[key]) !== JSON.stringify(wanted[key]))
    .map(key => ({ key, now: now[key], wanted: wanted[key] }));
  if (!differences.length) return { stream, consumer, config, state: "same" };
  const loss = consumer ? "" : await lossOf(session, info, wanted);
  const final = ["sealed", "deny_delete", "deny_purge"].filter(key => wanted[key] && !now[key]).map(key => `${key} cannot be undone.`);
  return { stream, consumer, config: next, state: "different", differences, note: [loss, ...final].filter(Boolean).join(" ") };
}

/** What an import would do. It changes nothing. @type {(session: Session, definitions: Definition[], work: Work) => Promise<Step[]>} */
export async function planImport(session, definitions, { signal, report }) {
  /** @type {Step[]} */
  const steps = [];
  const newStreams = new Set();
  for (const one of ordered(definitions)) {
    signal.throwIfAborted();
    report(steps.length / definitions.length, `${steps.length} of ${definitions.length} compared`);
    /** @type {Step} */
    const step = newStreams.has(one.stream) ? { ...one, state: "new" }
      : await compare(session, one).catch(error => ({ ...one, state: "failed", note: reason(error) }));
    if (step.state === "new" && !step.consumer) newStreams.add(step.stream);
    steps.push(step);
  }
  return steps;
}

/** @type {(session: Session, definition: Definition, action: "create" | "update") => Promise<Row>} */
function save(session, { stream, consumer, config }, action) {
  if (!consumer) return api(session, `STREAM.${action.toUpperCase()}.${stream}`, config);
  // As the client libraries do, so that permissions can name the filter.
  const filter = config.filter_subject ? `.${checkedSubject(String(config.filter_subject), true)}` : "";
  return api(session, `CONSUMER.CREATE.${stream}.${checkedName(consumer)}${filter}`, { stream_name: stream, config, action });
}

/** The user has agreed to the differences and the warning of the preview, and to no others. @type {(session: Session, step: Step) => Promise<Step>} */
async function update(session, step) {
  const fresh = await compare(session, step);
  if (fresh.state === "same") return fresh;
  if (JSON.stringify(fresh.differences) !== JSON.stringify(step.differences) || fresh.note && !step.note) {
    throw new Error("It has changed since the preview. Import the file again.");
  }
  await save(session, step, "update");
  return { ...step, state: "updated", note: "" };
}

/** Creates what is new, and updates what is `chosen`. A failure does not end it. Returns what became of each step. @type {(session: Session, steps: Step[], chosen: Set<Step>, work: Work) => Promise<Step[]>} */
export async function runImport(session, steps, chosen, { signal, report }) {
  const notCreated = new Set();
  /** @type {(step: Step) => Promise<Step>} */
  async function run(step) {
    if (step.state === "same" || step.state === "failed") return step;
    if (step.state === "different" && !chosen.has(step)) return { ...step, state: "skipped", note: "" };
    if (signal.aborted) return { ...step, state: "skipped", note: "The import was stopped." };
    if (step.state === "different") return update(session, step);
    if (notCreated.has(step.stream)) throw new Error("Its stream was not created.");
    await save(session, step, "create");
    return { ...step, state: "created" };
  }
  /** @type {Step[]} */
  const done = [];
  for (const step of steps) {
    report(done.length / steps.length, `${done.length} of ${steps.length} done`);
    done.push(await run(step).catch(error => {
      if (step.state === "new" && !step.consumer) notCreated.add(step.stream);
      return { ...step, state: "failed", note: reason(error) };
    }));
  }
  return done;
}
