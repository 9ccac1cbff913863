// "Where did my message go?": the way that a message of a subject would take, server by server.

import { html, useState } from "./vendor/views.js";
import { change, link } from "./address.js";
import { Field, Form } from "./dialogs.js";
import { plain, reason, some } from "./format.js";
import { LoginHint, useSession } from "./login.js";
import { accountName } from "./polling.js";
import { CLIENT, GATEWAY, LEAF, REPORTS_WITHIN_MS, ROUTE, trace } from "./trace-events.js";
import { importersOf, StoppedStreams, StreamStep } from "./trace-stream.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./login.js").Session} Session */
/** @typedef {import("./trace-events.js").Report} Report */
/** @typedef {import("./trace-events.js").Trace} Trace */
/** @typedef {import("./trace-stream.js").Way} Way */
/** @typedef {import("./vendor/views.js").View} View */

const LINKS = { [ROUTE]: "Route", [GATEWAY]: "Gateway", [LEAF]: "Leaf node link" };
const SUBSCRIPTIONS_SHOWN = 100;

/** @type {(text: string) => View} */
const code = text => html`<code>${plain(text)}</code>`;
/** @type {(step: Row) => boolean} */
const isLink = step => step.type === "eg" && step.kind in LINKS;
/** @type {(step: Row) => boolean} */
const isSubscription = step => step.type === "eg" && step.kind === CLIENT;

/** @type {(way: Way, report: Report, step: Row) => View} */
function subscriptionLine(way, { server, steps }, { sub, queue, cid, name = "", acc, error }) {
  const client = `${cid} ${name}`.trim();
  // The step then has the subject in the exporting account, which the client has never named.
  const isImported = steps.some(step => step.type === "se" && step.acc === acc);
  return html`<li>
    <strong>Subscription</strong> ${!isImported && code(sub)} of connection ${way.isHere ? link(client, "connection", { server: server.name, cid }) : plain(client)}
    ${acc && ` in account ${accountName(acc)}`}
    ${queue && html`, for the queue group ${code(queue)} <span class="quiet">(each message goes to one of its members)</span>`}
    ${error && html` <span class="critical">${plain(error)}</span>`}
  </li>`;
}

/** A stream import has a step for each subscription that it feeds. @type {(report: Report) => Row[]} */
const importsOf = ({ steps }) =>
  [...new Map(steps.filter(step => ["se", "si"].includes(step.type)).map(step => [`${step.type} ${step.acc} ${step.to}`, step])).values()];

/** Whether the trace names nothing in the account of an import. @type {(report: Report, step: Row) => boolean} */
const endsAt = (report, step) => !report.steps.some(other => isSubscription(other) && other.acc === step.acc)
  && ![...report.next.values()].some(next => next.ingress.acc === step.acc);

/** @type {(report: Report, step: Row) => View} */
const importLine = (report, step) => html`<li>
  ${step.type === "se"
    ? html`<strong>Stream export</strong> to account ${accountName(step.acc)}, which imports it as ${code(step.to)}`
    : html`<strong>Service import</strong> of ${code(step.from)} from account ${accountName(step.acc)}, which gets it as ${code(step.to)}`}
  ${endsAt(report, step) && html`<p class="quiet">A trace shows the receivers in that account only if its ${step.type === "se" ? "import" : "export"} has ${code("allow_trace")}.</p>`}
</li>`;

/** @type {(way: Way, report: Report, step: Row) => View} */
function linkLine(way, report, step) {
  const next = report.next.get(step);
  const onward = {
    ...way, isHere: way.isHere && step.kind === ROUTE, isBehindLeaf: way.isBehindLeaf || step.kind === LEAF,
    hasCrossed: way.hasCrossed || importersOf(report).length > 0,
  };
  const where = next && [next.server.cluster && `cluster ${next.server.cluster}`, `account ${accountName(next.ingress.acc)}`].filter(Boolean).join(", ");
  return html`<li>
    <strong>${LINKS[/** @type {keyof typeof LINKS} */ (step.kind)]}</strong> to server ${plain(step.name)}${" "}
    ${next
      ? html`<span class="quiet">${plain(where)}</span><${Steps} way=${onward} report=${next} />`
      : html`<p class="warning">${step.error ? plain(step.error) : `This server has not answered within ${REPORTS_WITHIN_MS / 1000} s. It is slow or down, or the link's permissions stop the message or the answer.`}</p>`}
  </li>`;
}

/** What one server would do with the message. @type {(props: {way: Way, report: Report}) => View} */
function Steps({ way, report }) {
  const { ingress, steps, omitted } = report;
  const subscriptions = steps.filter(isSubscription);
  const left = omitted + Math.max(0, subscriptions.length - SUBSCRIPTIONS_SHOWN);
  return html`<ul class="steps">
    ${steps.filter(step => step.type === "sm").map(({ to }) => html`<li>
      <strong>Mapping</strong> of ${code(ingress.subj)} ${to ? html`to ${code(to)}` : html`<span class="warning">drops it</span>`}
    </li>`)}
    ${ingress.error && html`<li class="critical"><strong>Rejected:</strong> ${plain(ingress.error)}</li>`}
    ${importsOf(report).map(step => importLine(report, step))}
    ${steps.filter(step => step.type === "js").map(step => html`<${StreamStep} way=${way} report=${report} step=${step} />`)}
    ${subscriptions.slice(0, SUBSCRIPTIONS_SHOWN).map(step => subscriptionLine(way, report, step))}
    ${steps.filter(isLink).map(step => linkLine(way, report, step))}
    ${left > 0 && html`<li class="warning">And ${some(left, "more step")}, too many to show.</li>`}
    ${!ingress.error && !omitted && steps.every(step => step.type === "sm") && html`<li class="quiet">No stream, subscription, import or link matches it here.</li>`}
  </ul>`;
}

/** The result in a sentence, and its colour. @type {(user: string, trace: Trace) => [string, string]} */
function verdictOf(user, { root, all, silent }) {
  if (root.ingress.error) return [`The server would reject this message from user ${plain(user)}.`, "critical"];
  const steps = all.flatMap(report => report.steps);
  const streams = steps.filter(step => step.type === "js" && !step.error && !step.nointerest).length;
  const subscriptions = steps.filter(step => isSubscription(step) && !step.error).length;
  const accounts = new Set(all.flatMap(importersOf)).size;
  const receivers = [streams && some(streams, "stream"), subscriptions && some(subscriptions, "subscription"), accounts && some(accounts, "other account")].filter(Boolean);
  const reach = `It would reach ${receivers.join(", ").replace(/, (?!.*, )/, " and ")}.`;
  const gap = silent ? `${some(silent, "server has", "servers have")} not answered`
    : steps.some(step => isLink(step) && step.error) ? "the trace does not pass a link"
      : all.some(report => report.omitted) && "the trace is too long";
  if (gap) return [`${receivers.length ? reach : "No receiver is known."} There may be ${receivers.length ? "more" : "some"}, because ${gap}.`, "warning"];
  if (!receivers.length && /^\$(JS|SYS)\./.test(root.ingress.subj)) return ["No stream or subscription would get it. A trace does not show whether the server itself would answer.", "warning"];
  if (!receivers.length) return ["No stream would keep it, and no subscription would get it.", "critical"];
  return [reach, steps.some(step => step.error || step.nointerest) ? "warning" : "good"];
}

/** @type {(props: {session: Session, result: Trace}) => View} */
function Result({ session, result }) {
  const { root, strays } = result;
  const way = { session, root, isHere: true, isBehindLeaf: false, hasCrossed: false };
  const [verdict, level] = verdictOf(session.user, result);
  return html`<section aria-label="Message path">
    <div role="status"><h3 class=${level}>${verdict}</h3></div>
    <${StoppedStreams} key=${root.ingress.subj} trace=${result} />
    <p>Published to ${code(root.ingress.subj)} at server ${plain(root.server.name)}, in account ${accountName(root.ingress.acc)}:</p>
    <${Steps} way=${way} report=${root} />
    ${strays.map(report => html`<p>It also reaches server ${plain(report.server.name)}, from ${plain(report.ingress.name)}:</p>
      <${Steps} way=${{ ...way, isHere: false, isBehindLeaf: true, hasCrossed: true }} report=${report} />`)}
  </section>`;
}

/** An address alone traces nothing: it only fills in the subject. @type {(props: {session: Session, subject: string}) => View} */
function Tracer({ session, subject }) {
  const [{ isBusy, result, error }, set] = useState(/** @type {{isBusy?: boolean, result?: Trace, error?: string}} */ ({}));
  /** @type {(values: Record<string, string>) => Promise<void>} */
  async function submit(values) {
    const [wanted, id] = [values.subject.trim(), values.msg_id.trim()];
    change({ subject: wanted });
    set({ isBusy: true });
    set(await trace(session, wanted, id).then(result => ({ result }), error => ({ error: reason(error) })));
  }
  return html`<section aria-label="Trace">
    <h2>Where did my message go?</h2>
    <p class="quiet">See where a message would go if you published it now, with the permissions of user ${plain(session.user)}. Nothing is delivered or stored.</p>
    <${Form} class="fields inline" run=${submit}>
      <${Field} label="Subject" name="subject" placeholder="orders.new.7" value=${subject} required />
      <${Field} label="Nats-Msg-Id (optional)" name="msg_id" placeholder="to check for a duplicate" />
      <div class="row"><button class="main" disabled=${isBusy}>Trace</button></div>
    <//>
    ${isBusy && html`<p class="quiet" role="status">Waiting for the servers…</p>`}
    ${error && html`<p class="critical" role="alert">${error}</p>`}
  </section>
  ${result && html`<${Result} session=${session} result=${result} />`}`;
}

/** @type {(props: {place: import("./address.js").Place}) => View} */
export function TracePage({ place }) {
  const session = useSession();
  if (!session) return html`<h2>Where did my message go?</h2><${LoginHint} to="trace a subject" />`;
  return html`<${Tracer} session=${session} subject=${place.subject ?? ""} />`;
}
