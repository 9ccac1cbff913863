// A stream in a trace, with the consumers whose filters take the message. A trace ends at the stream,
// so the consumers come from the JetStream API.
//
// It reads up to `CONSUMERS_READ` consumers per stream of the user's account. That needs
// `$JS.API.CONSUMER.LIST.<stream>`, `$JS.API.STREAM.NAMES`, and a JetStream domain behind a leaf
// node.

import { html } from "./vendor/views.js";
import { consumerLink, streamLink } from "./address.js";
import { bytes, plain, some } from "./format.js";
import { filtersOf, store } from "./jetstream.js";
import { accountName, useList, useLoaded } from "./polling.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./login.js").Session} Session */
/** @typedef {import("./trace-events.js").Report} Report */
/** @typedef {import("./vendor/views.js").View} View */
/**
 * How a message has come to a server. `isHere`: over routes only, so this console has pages for what
 * is there. `hasCrossed`: a server before has also passed it to another account.
 * @typedef {{session: Session, root: Report, isHere: boolean, isBehindLeaf: boolean, hasCrossed: boolean}} Way
 */

const TOO_LARGE = "maximum payload exceeded";
const CONSUMERS_READ = 1024;
const CONSUMERS_SHOWN = 50;

/** @type {(filter: string, subject: string) => boolean} */
function matches(filter, subject) {
  const [wanted, tokens] = [filter.split("."), subject.split(".")];
  const fits = wanted.at(-1) === ">" ? tokens.length >= wanted.length : tokens.length === wanted.length;
  return fits && wanted.every((token, index) => ["*", ">", tokens[index]].includes(token));
}

/** The subject after the server's mappings. @type {(report: Report) => string} */
const mappedSubjectOf = ({ steps, ingress }) => steps.find(step => step.type === "sm")?.to ?? ingress.subj;

/** The other accounts that a server passes the message to. @type {(report: Report) => string[]} */
export const importersOf = ({ steps }) => steps.filter(step => ["se", "si"].includes(step.type)).map(step => step.acc);

/** @type {(way: Way, report: Report, call: string, body: Row) => Promise<Row>} */
const ask = ({ session, isBehindLeaf }, { server }, call, body) =>
  store(session, `$JS.${isBehindLeaf ? `${server.domain}.` : ""}API.${call}`, JSON.stringify(body));

/** The step of a stream names no account. @type {(way: Way, report: Report, name: string) => Promise<boolean>} */
async function isInOwnAccount(way, report, name) {
  if (!way.isBehindLeaf && report.ingress.acc !== way.root.ingress.acc) return false;
  if (!way.hasCrossed && !importersOf(report).length) return true;
  if (report.steps.filter(step => step.stream === name).length > 1) throw new Error("streams of several accounts have this name.");
  return Boolean((await ask(way, report, "STREAM.NAMES", { subject: mappedSubjectOf(report) })).streams?.includes(name));
}

/** @type {(way: Way, report: Report, stream: string) => Promise<{consumers: Row[], total: number}>} */
async function consumersOf(way, report, stream) {
  /** @type {Row[]} */
  const consumers = [];
  for (;;) {
    const page = await ask(way, report, `CONSUMER.LIST.${stream}`, { offset: consumers.length });
    consumers.push(...page.consumers ?? []);
    const total = Math.max(page.total, consumers.length + (page.missing?.length ?? 0));
    if (!page.consumers?.length || page.missing?.length || consumers.length >= Math.min(total, CONSUMERS_READ)) return { consumers, total };
  }
}

/** @type {(props: {step: Row, account?: string, consumers: Row[], total: number}) => View} */
function Consumers({ step, account, consumers, total }) {
  const takes = (/** @type {Row} */ one) => !filtersOf(one.config).length || filtersOf(one.config).some(filter => matches(filter, step.subject));
  const [takers, others] = [consumers.filter(takes), consumers.filter(one => !takes(one))];
  /** @type {(all: Row[]) => View} */
  const lines = all => html`${all.slice(0, CONSUMERS_SHOWN).map(one => html`<li>
      Consumer ${account ? consumerLink(account, step.stream, one.name) : plain(one.name)}${" "}
      <span class="quiet">${filtersOf(one.config).length ? html`with the filter <code>${plain(filtersOf(one.config).join(" "))}</code>` : "without a filter"}</span>
      ${one.paused && html` <span class="warning">is paused</span>`}
    </li>`)}
    ${all.length > CONSUMERS_SHOWN && html`<li class="quiet">And ${all.length - CONSUMERS_SHOWN} more.</li>`}`;
  return html`<ul class="steps">
    ${lines(takers)}
    ${!takers.length && total === consumers.length && html`<li class="warning">${total ? "No consumer that your user can list has a matching filter." : "It has no consumers that your user can list."}</li>`}
    ${others.length > 0 && html`<li><details>
      <summary class="quiet">${some(others.length, "consumer")} would not get it</summary><ul class="steps">${lines(others)}</ul>
    </details></li>`}
    ${total > consumers.length && html`<li class="warning">Only ${consumers.length} of its ${some(total, "consumer")} were checked.</li>`}
  </ul>`;
}

/** The limits that a real message can meet, although the empty one of the trace has not. @type {(info: Row) => string} */
function limitsOf({ config, state }) {
  const refuses = config.discard === "new";
  return [
    config.max_msg_size > 0 && `It rejects messages above ${bytes(config.max_msg_size)}, with their headers.`,
    refuses && config.max_bytes > 0 && `It has room for ${bytes(Math.max(0, config.max_bytes - state.bytes))}, and rejects a message that does not fit.`,
    refuses && config.max_msgs > 0 && state.messages >= config.max_msgs && "It has reached its max messages, and rejects new ones.",
  ].filter(Boolean).join(" ");
}

/** @type {(step: Row, subject: string) => View} */
function outcomeOf(step, subject) {
  if (step.error === TOO_LARGE) return html`<span class="warning">matches this subject, but the trace's own headers are above its max message size. It may store a smaller message.</span>`;
  if (step.error) return html`<span class="critical">would not store it: ${plain(step.error)}</span>`;
  if (step.nointerest) return html`<span class="warning">would drop it: the stream has interest retention, and no consumer matches this subject</span>`;
  if (!step.subject) return "matches this subject, but was still reading its files. Trace again to see whether it would store the message.";
  return step.subject === subject ? "would store it" : html`would store it as <code>${plain(step.subject)}</code>`;
}

/** @type {(props: {way: Way, report: Report, step: Row}) => View} */
export function StreamStep({ way, report, step }) {
  const own = way.root.ingress.acc;
  const isStored = step.subject && !step.error;
  const { data, error } = useLoaded(async () => {
    if (way.isBehindLeaf && !report.server.domain) throw new Error("its server is behind a leaf node link, and has no JetStream domain.");
    if (!await isInOwnAccount(way, report, step.stream)) {
      const others = [...new Set([report.ingress.acc, ...importersOf(report)])].filter(account => account !== own);
      return { isForeign: true, account: others.length === 1 && !way.isBehindLeaf ? others[0] : undefined };
    }
    if (!isStored) return { account: own };
    // A user who may not ask for the stream's info still gets the rest.
    const limits = await ask(way, report, `STREAM.INFO.${step.stream}`, {}).then(limitsOf, () => "");
    const listed = await consumersOf(way, report, step.stream).then(list => ({ list }), error => ({ error: error.message }));
    return { account: own, limits, ...listed };
  }, [step]);
  const account = way.isHere ? data?.account : undefined;
  const unknown = error ?? data?.error ?? (data?.isForeign && "it is in another account than your login.");
  return html`<li>
    <strong>Stream</strong> ${account ? streamLink(account, step.stream) : plain(step.stream)}${" "}
    ${data?.isForeign && (data.account ? `in account ${accountName(data.account)} ` : "in another account ")}${outcomeOf(step, report.ingress.subj)}
    ${data?.limits && html`<p class="quiet">${data.limits}</p>`}
    ${isStored && unknown && html`<ul class="steps"><li class="quiet">Its consumers are not known: ${plain(unknown)}</li></ul>`}
    ${data?.list && html`<${Consumers} step=${step} account=${account} ...${data.list} />`}
  </li>`;
}

/** The streams of this cluster that have the subject, but do not run, and so are in no trace. @type {(props: {trace: import("./trace-events.js").Trace}) => View} */
export function StoppedStreams({ trace: { root, all } }) {
  const { acc } = root.ingress;
  const subject = mappedSubjectOf(root);
  /** @type {Row[]} */
  const rows = useList("streams", { acc, search: subject, sort: "trouble" }).data?.rows ?? [];
  const traced = all.flatMap(report => report.steps.map(step => step.stream));
  const stopped = rows.filter(row => ["stream_offline", "no_leader"].includes(row.trouble?.kind) && !traced.includes(row.name)
    && row.subjects?.some((/** @type {string} */ own) => matches(own, subject)));
  return html`${stopped.map(row => html`<p class="critical">Stream ${streamLink(acc, row.name)} has this subject, but ${plain(row.trouble.text)}.</p>`)}`;
}
