// Asks the servers where a message would go. Each server that it reaches answers with one event.
//
// A trace is an empty message with `Nats-Trace-Dest` and `Nats-Trace-Only`, published at the server
// of the login. Servers report to an inbox under `_INBOX.>`, or under the login's inbox prefix. A
// user with grants needs that subject in `publish.allow`. A trace:
// - cannot show whether a payload would fit into a stream;
// - omits subscriptions and links that are denied the subject, and other accounts without
//   `allow_trace`;
// - shows only one member of a queue group, and one destination of a weighted mapping;
// - ends at a stream, so it shows no mirrors, sources or `republish`.

import { reason } from "./format.js";
import { checkedSubject, optionsOf, publish } from "./jetstream.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./login.js").Session} Session */
/**
 * The event of one server. `ingress` says how the message came, `steps` where it goes, and `next`
 * has the server behind each step that is a link, if that server has answered.
 * @typedef {{server: Row, hop?: string, hops: number, omitted: number, ingress: Row, steps: Row[], next: Map<Row, Report>}} Report
 */
/** `strays` have answered although the server before them has not. @typedef {{root: Report, strays: Report[], all: Report[], silent: number}} Trace */

/** For the events of all servers together. A trace that lacks some is shown after this time. */
export const REPORTS_WITHIN_MS = 5000;
/** The `kind` of a connection. */
export const [CLIENT, ROUTE, GATEWAY, LEAF] = [0, 1, 2, 4];

/** @type {(event: Row) => Report} */
function reportOf({ server, request, hops = 0, omitted = 0, events: [ingress, ...steps] }) {
  return { server, hop: request.header?.["Nats-Trace-Hop"]?.[0], hops, omitted, ingress, steps, next: new Map() };
}

/** Joins the events, which come in any order. Null without that of the first server. @type {(all: Report[]) => Trace | null} */
function joined(all) {
  const root = all.find(report => report.ingress.kind === CLIENT);
  if (!root) return null;
  const strays = new Set(all.filter(report => report !== root));
  let silent = 0;
  for (const report of all) {
    report.next.clear();
    for (const step of report.steps.filter(step => step.hop)) {
      // Two servers can give their links the same number.
      const next = [...strays].find(one => one !== report && one.hop === step.hop && one.server.name === step.name && one.ingress.name === report.server.name);
      if (!next) continue;
      report.next.set(step, next);
      strays.delete(next);
    }
    silent += Math.max(0, report.hops - report.next.size);
  }
  return { root, strays: [...strays], all, silent };
}

/** An older server ignores the headers of a trace, and delivers the message. @type {(version?: string) => boolean} */
function canTrace(version = "") {
  const [major, minor] = version.split(".").map(Number);
  return major > 2 || major === 2 && minor >= 11;
}

/** Traces an empty message, which no server delivers or stores. `id` may be empty. @type {(session: Session, subject: string, id: string) => Promise<Trace>} */
export async function trace(session, subject, id) {
  const { connection } = session;
  const { info, options } = /** @type {Row} */ (connection);
  checkedSubject(subject);
  if (!info) throw new Error("No trace was sent, because the login has lost its connection.");
  if (!canTrace(info.version)) throw new Error(`No trace was sent: the server of your login has version ${info.version}, and would deliver the message. Tracing needs 2.11.`);
  const token = crypto.getRandomValues(new Uint8Array(12)).toHex();
  const prefix = options.inboxPrefix ?? "_INBOX";
  const inbox = `${prefix}.${token}.trace`;
  const headers = optionsOf(session, [["Nats-Trace-Dest", inbox], ["Nats-Trace-Only", "true"], ...id ? [["Nats-Msg-Id", id]] : []]);
  /** @type {(verb: string) => Error} */
  const refusal = verb => new Error(`The trace itself is not permitted, so this says nothing about ${subject}. Your user needs permission to ${verb} to ${prefix}.>, where the servers report.`);
  /** @type {Report[]} */
  const reports = [];
  const { promise: answered, resolve, reject } = Promise.withResolvers();
  const timer = setTimeout(resolve, REPORTS_WITHIN_MS);
  const subscription = connection.subscribe(inbox, {
    callback(error, message) {
      if (error) return reject(refusal("subscribe"));
      try {
        reports.push(reportOf(message.json()));
        if (joined(reports)?.silent === 0) resolve(null);
      } catch (error) {
        reject(new Error(`An answer to the trace cannot be read: ${reason(error)}`));
      }
    },
  });
  let isOver = false;
  connection.flush().then(async () => {
    if (!isOver && (await publish(session, subject, "", headers))?.message.includes(inbox)) throw refusal("publish");
  }).catch(reject);
  await answered.finally(() => {
    isOver = true;
    clearTimeout(timer);
    subscription.unsubscribe();
  });
  const result = joined(reports);
  if (!result) throw new Error(`Server ${info.server_name} has not answered the trace within ${REPORTS_WITHIN_MS / 1000} s, so it is not known where the message would go.`);
  return result;
}
