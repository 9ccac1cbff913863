// Compares definitions with what an account has, and creates or updates them. It never deletes.
//
// The server says what it would make of a definition, and that is both shown and saved. Its dry runs
// judge each definition against what exists, and not against the others in the file.
//
// An import creates origins before their copies, creates sealed streams unsealed, and continues
// after a rejected definition.

import { reason } from "./format.js";
import { api, checkedName, effectOf, exceeds, readingsOf, saveConsumer, store } from "./jetstream.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./login.js").Session} Session */
/** @typedef {import("./dialogs.js").Work} Work */
/** @typedef {import("./definitions-file.js").Definition} Definition */
/** A definition with the `info` of what the account has under its name, or why that is not known. @typedef {Definition & {info?: Row, limits?: Row, isOfNewStream?: boolean, failure?: string}} Found */
/**
 * A definition with what an import would do to it, or has done. `stored` is what the server makes of
 * its configuration. `note` is the reason of a failure, or a warning. `hints` say what is probably
 * not meant.
 * @typedef {Definition & {state: "new" | "same" | "different" | "failed" | "created" | "updated" | "skipped", stored?: Row, effect?: import("./jetstream.js").Effect, differences?: import("./jetstream.js").Difference[], note?: string, hints?: string[]}} Step
 */

const NO_STREAM = 10059;
const NO_CONSUMER = 10014;
/** The response to a dry run of a server that has none. */
const NAME_MISMATCH = 10056;

/** The definitions of each stream, with the stream's own first. @type {<T extends Definition>(definitions: T[]) => Map<string, T[]>} */
const byStream = definitions => Map.groupBy(definitions.toSorted((one, other) => Number(!other.consumer) - Number(!one.consumer)), one => one.stream);

/** Each stream after its origins in this account, and directly before its consumers. @type {(steps: Step[]) => Step[]} */
function ordered(steps) {
  const waiting = byStream(steps);
  /** @type {(stream: string) => Step[]} */
  function take(stream) {
    const group = waiting.get(stream) ?? [];
    waiting.delete(stream);
    const origins = [group[0]?.stored?.mirror, group[0]?.stored?.sources].flat().filter(origin => origin && !origin.external);
    return [...origins.flatMap(origin => take(origin.name)), ...group];
  }
  return [...waiting.keys()].flatMap(take);
}

/** The limits that a stream puts on its consumers. A user may be allowed to see a consumer, but not its stream. @type {(session: Session, stream: string) => Promise<Row | undefined>} */
const limitsOf = (session, stream) => api(session, `STREAM.INFO.${stream}`).then(info => info.config.consumer_limits, () => undefined);

/** @type {(session: Session, definition: Definition) => Promise<Row | undefined>} */
async function infoOf(session, { stream, consumer }) {
  const call = consumer ? `CONSUMER.INFO.${checkedName(stream)}.${checkedName(consumer)}` : `STREAM.INFO.${checkedName(stream)}`;
  return api(session, call).catch(error => {
    if (error.code !== (consumer ? NO_CONSUMER : NO_STREAM)) throw error;
    return undefined;
  });
}

/** Looks up what the account has under the names of the definitions. @type {(session: Session, definitions: Definition[], work?: Work) => Promise<Found[]>} */
async function lookUp(session, definitions, work) {
  /** @type {Found[]} */
  const all = [];
  for (const [stream, group] of byStream(definitions)) {
    let isNewStream = false;
    /** @type {Promise<Row | undefined> | undefined} */
    let limits;
    for (const { consumer, config } of group) {
      work?.signal.throwIfAborted();
      work?.report(all.length / definitions.length, `${all.length} of ${definitions.length} compared`);
      /** @type {Found} */
      const found = { stream, consumer, config, isOfNewStream: isNewStream };
      if (!isNewStream) await infoOf(session, found).then(info => found.info = info, error => found.failure = reason(error));
      if (!consumer) isNewStream = !found.info && !found.failure;
      else if (found.info) found.limits = await (limits ??= limitsOf(session, stream));
      all.push(found);
    }
  }
  return all;
}

/** @type {(session: Session, found: Found, reading: import("./jetstream.js").Reading) => Promise<Step>} */
async function stepOf(session, { stream, consumer, config, info, isOfNewStream, failure }, { config: stored, error, differences, hints }) {
  const step = { stream, consumer, config, stored, hints };
  if (failure || !stored) return { ...step, state: "failed", note: failure ?? error };
  if (info && !differences.length) return { ...step, state: "same" };
  if (error) return { ...step, state: "failed", note: error };

  const saved = info || !stored.sealed ? stored : { ...stored, sealed: false };
  let effect;
  try {
    if (!consumer) await checkAdmission(session, info ? "UPDATE" : "CREATE", saved);
    if (consumer ? !isOfNewStream : info) effect = await effectOf(session, { name: stream }, consumer ? { consumer: saved } : { update: saved });
  } catch (refusal) {
    return { ...step, state: "failed", note: reason(refusal) };
  }

  if (!info) return { ...step, stored: saved, state: "new", note: stored.sealed && "It is created without its seal, because a sealed stream accepts no messages." };
  const final = ["sealed", "deny_delete", "deny_purge"].filter(key => stored[key] && !info.config[key]).map(key => `${key} cannot be undone.`);
  return { ...step, state: "different", differences, effect, note: [effect?.text, ...final].filter(Boolean).join(" ") };
}

/** Throws if the account would not take this stream. Without the name, a server that has no dry runs changes nothing either. @type {(session: Session, call: string, config: Row) => Promise<unknown>} */
const checkAdmission = (session, call, { name, ...config }) =>
  store(session, `$JS.API.STREAM.${call}.${name}`, JSON.stringify(config), [["Trunkline-Dry-Run", "true"]]).catch(error => {
    if (error.code !== NAME_MISMATCH) throw error;
  });

/** What an import would do. It changes nothing. @type {(session: Session, definitions: Definition[], work?: Work) => Promise<Step[]>} */
export async function planImport(session, definitions, work) {
  const all = await lookUp(session, definitions, work);
  const readings = await readingsOf(all.map(({ consumer, config, info, limits }) =>
    ({ kind: consumer ? "consumer" : "stream", config, existing: info?.config, consumer_limits: limits })), work);
  /** @type {Step[]} */
  const steps = [];
  const notCreated = new Set();
  for (const [index, found] of all.entries()) {
    work?.signal.throwIfAborted();
    work?.report(index / all.length, `${index} of ${all.length} checked`);
    const step = await stepOf(session, found, readings[index]);
    if (step.state === "failed" && !found.consumer && !found.info && !found.failure) notCreated.add(step.stream);
    steps.push(step.state === "new" && notCreated.has(step.stream) ? { ...step, state: "failed", note: "Its stream cannot be created." } : step);
  }
  return ordered(steps);
}

/** @type {(session: Session, step: Step, action: "create" | "update") => Promise<Row>} */
const save = (session, { stream, consumer, stored = {} }, action) =>
  consumer ? saveConsumer(session, stream, stored, action) : api(session, `STREAM.${action.toUpperCase()}.${stream}`, stored);

/** The user has agreed to the differences and the warning of the preview, and to no others. @type {(session: Session, step: Step) => Promise<Step>} */
async function update(session, step) {
  const [fresh] = await planImport(session, [step]);
  if (fresh.state === "same" || fresh.state === "failed") return fresh;
  if (JSON.stringify(fresh.differences) !== JSON.stringify(step.differences) || fresh.effect && step.effect && exceeds(fresh.effect, step.effect)) {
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
