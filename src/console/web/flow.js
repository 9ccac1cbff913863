// The picture of a stream's flow: what feeds it, what reads from it, and where dead letters go.
//
// It names no publishers, because the server would have to record each message's sender.

import { html } from "./vendor/views.js";
import { href } from "./address.js";
import { bytes, count, plain, some } from "./format.js";
import { Box, Note, perSecond, Picture } from "./picture.js";
import { useList } from "./polling.js";
import { Pending, Unanswered } from "./table.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./picture.js").Line} Line */
/** @typedef {import("./picture.js").Tone} Tone */
/** @typedef {import("./vendor/views.js").View} View */
/** @typedef {{id: string, kind: string, title: string, tone?: Tone, to?: string, open?: () => void, notes?: View}} Part A box. */

/** So many subjects, origins and copies are named. */
const NAMED_MAX = 4;
const LETTER_SUBJECTS_MAX = 1000;
const STREAM = "stream";
const REST = "other consumers";

/** @type {(value: number) => string} */
const backlog = value => value ? `${count(value)} behind` : "caught up";

/** @type {(trouble?: Row) => View} */
const troubleNote = trouble => trouble && html`<${Note} level=${trouble.level}>${plain(trouble.text)}<//>`;

/** How far a copy is behind its origin, or why it gets nothing. @type {(origin: Row) => View} */
const copying = ({ error, lag, active }) => error
  ? html`<${Note} level="critical">${plain(error.description)}<//>`
  : html`<${Note}>${active < 0 ? "not reached yet" : backlog(lag)}<//>`;

/**
 * No client is named: to know who publishes into a stream, the server would have to note that for
 * each message.
 * @type {(stream: Row) => Part[]}
 */
function publishersOf({ account, detail: { config: { subjects = [] } } }) {
  const notes = html`<${Note}>${subjects.length > NAMED_MAX && `and ${subjects.length - NAMED_MAX} more`}<//>`;
  const to = href("connections", { acc: account, sort: "msgs_from" });
  return subjects.length ? [{ id: "publishers", kind: "Publishers to", title: plain(subjects.slice(0, NAMED_MAX).join(", ")), to, notes }] : [];
}

/** Those with an error come first, and then those that are most behind. @type {(stream: Row) => Part[]} */
function originsOf({ account, detail: { mirror, sources = [] } }) {
  /** @type {Row[]} */
  const all = mirror ? [mirror] : [...sources].sort((one, other) => Number(Boolean(other.error)) - Number(Boolean(one.error)) || other.lag - one.lag);
  /** @type {Part[]} */
  const named = all.slice(0, NAMED_MAX).map((origin, index) => ({
    id: `origin ${index}`, kind: mirror ? "Mirrored from" : "Sourced from", title: plain(origin.name), tone: origin.error ? "down" : "fine",
    to: origin.external ? undefined : href("stream", { acc: account, stream: origin.name }),
    notes: html`<${Note}>${origin.external && `through ${plain(origin.external.api)}`}<//>${copying(origin)}`,
  }));
  const rest = all.slice(NAMED_MAX);
  if (!rest.length) return named;
  const failing = rest.filter(origin => origin.error).length;
  const notes = html`<${Note}>${backlog(rest.reduce((sum, origin) => sum + origin.lag, 0))}<//><${Note} level="critical">${failing > 0 && `${failing} failing`}<//>`;
  return [...named, { id: "other origins", kind: "Group", title: some(rest.length, "more source"), tone: failing ? "warning" : "fine", notes }];
}

/** The dead letters that this stream holds. @type {(stream: Row, letters: Row[]) => Part[]} */
function heldLettersOf({ account, name }, letters) {
  const held = letters.filter(one => one.stream === name);
  if (!held.length) return [];
  const title = held.length > 1 ? some(held.length, "subject") : plain(held[0].subject);
  const notes = html`<${Note}>${some(held.reduce((sum, one) => sum + one.messages, 0), "letter")}<//>`;
  return [{ id: "held letters", kind: "Dead letters of consumers", title, to: href("letters", { acc: account }), notes }];
}

/** The list of consumers is on the same page. */
function goToConsumers() {
  /** @type {HTMLElement | null} */ (document.querySelector("section[aria-label=Consumers] input[type=search]"))?.focus();
}

/** @type {(flow: Row) => Part[]} */
function consumersOf({ consumers, rest }) {
  const lagOf = (/** @type {Row} */ one) => one.pending + one.ack_pending;
  const most = Math.max(1, ...consumers.map(lagOf));
  /** @type {Part[]} */
  const named = consumers.map((/** @type {Row} */ one) => ({
    id: `consumer ${one.name}`, kind: "Consumer", title: plain(one.name), tone: one.trouble?.level,
    to: href("consumer", { acc: one.account, stream: one.stream, consumer: one.name }),
    notes: html`<span class="backlog"><span class="bar"><span style=${{ width: `${lagOf(one) / most * 100}%` }}></span></span><${Note}>${backlog(lagOf(one))}<//></span>
      ${troubleNote(one.trouble)}`,
  }));
  if (!rest.consumers) return named;
  const notes = html`<${Note}>${backlog(rest.backlog)}${rest.backlog > 0 && " in total"}<//><${Note} level="warning">${rest.in_trouble > 0 && `${rest.in_trouble} with alerts`}<//>`;
  return [...named, { id: REST, kind: "Group", title: some(rest.consumers, "more consumer"), tone: rest.in_trouble ? "warning" : "fine", open: goToConsumers, notes }];
}

/** The streams that copy this one, and the subject on which it publishes its messages again. @type {(stream: Row, copies?: Row) => Part[]} */
function copiesOf({ account, detail: { config: { republish } } }, { rows = [], total = 0 } = {}) {
  /** @type {Part[]} */
  const parts = rows.map((/** @type {Row} */ { name, is_mirror, origin, trouble }) => ({
    id: `copy ${name}`, kind: is_mirror ? "Mirrored by" : "Sourced by", title: plain(name), tone: origin?.error ? "down" : trouble?.level,
    to: href("stream", { acc: account, stream: name }),
    notes: html`${origin && copying(origin)}${!origin?.error && troubleNote(trouble)}`,
  }));
  if (total > rows.length) parts.push({ id: "other copies", kind: "Group", title: some(total - rows.length, "more copy", "more copies") });
  if (republish) parts.push({ id: "republish", kind: "Republished to", title: plain(republish.dest) });
  return parts;
}

/** @type {(account: string, flow: Row, letters: Row[]) => Part[]} */
function lettersOf(account, { letter_subjects: named, letter_subjects_total: total }, letters) {
  /** @type {Part[]} */
  const parts = named.map((/** @type {Row} */ { subject, consumers }) => {
    const stored = letters.find(one => one.subject === subject);
    const isWaiting = stored && !stored.is_handled;
    const held = stored ? `${stored.is_exact ? "" : "up to "}${some(stored.messages, "letter")} in ${plain(stored.stream)}` : "no letters";
    return {
      id: `letters ${subject}`, kind: "Dead letters", title: plain(subject), tone: isWaiting ? "warning" : "fine", to: href("letters", { acc: account, subject }),
      notes: html`<${Note} level=${isWaiting ? "warning" : "quiet"}>${held}<//><${Note}>of ${some(consumers, "consumer")}<//>`,
    };
  });
  if (total > named.length) parts.push({ id: "other letters", kind: "Dead letters", title: some(total - named.length, "more subject"), to: href("letters", { acc: account }) });
  return parts;
}

/** @type {(flow: Row) => Line[]} */
function letterLines({ consumers, letter_subjects: named }) {
  /** @type {(from: string, subject: string) => Line} */
  const line = (from, subject) =>
    ({ from, to: named.some((/** @type {Row} */ one) => one.subject === subject) ? `letters ${subject}` : "other letters", tone: "fine", hasArrow: true });
  return [
    ...consumers.filter((/** @type {Row} */ one) => one.dead_letter_subject).map((/** @type {Row} */ one) => line(`consumer ${one.name}`, one.dead_letter_subject)),
    ...named.filter((/** @type {Row} */ one) => one.of_rest).map((/** @type {Row} */ one) => line(REST, one.subject)),
  ];
}

/** @type {(name: string, parts: Part[]) => View} */
const column = (name, parts) => parts.length > 0 &&
  html`<div key=${name} class=${name}>${parts.map(({ notes, ...box }) => html`<${Box} key=${box.id} ...${box}>${notes}<//>`)}</div>`;

/** `stream` is a row of the list of streams, with its `detail`. @type {(props: {stream: Row}) => View} */
export function Flow({ stream }) {
  const { account: acc, name, rate, trouble, detail: { state } } = stream;
  const answer = useList("flow", { acc, stream: name });
  const copies = useList("copies", { acc, stream: name, limit: NAMED_MAX });
  const letters = useList("letters", { acc, limit: LETTER_SUBJECTS_MAX }).data?.rows ?? [];
  const flow = answer.data?.rows[0];
  const inputs = [...publishersOf(stream), ...originsOf(stream), ...heldLettersOf(stream, letters)];
  const outputs = [...copiesOf(stream, copies.data), ...flow ? consumersOf(flow) : []];
  /** @type {Part} */
  const own = {
    id: STREAM, kind: "Stream", title: plain(name), tone: trouble && !trouble.consumer ? trouble.level : "fine",
    notes: html`<span class="rate">${perSecond(rate)}</span>${" "}<${Note}>${some(state.messages, "message")}, ${bytes(state.bytes)}<//>`,
  };
  /** @type {Line[]} */
  const lines = [
    // The rate is that of all inputs together.
    ...inputs.map(({ id, tone = "fine" }) => ({ from: id, to: STREAM, tone, hasArrow: true, rate: inputs.length === 1 ? rate : null })),
    ...outputs.map(({ id, tone = "fine" }) => ({ from: STREAM, to: id, tone, hasArrow: true })),
    ...flow ? letterLines(flow) : [],
  ];
  return html`<section aria-label="Flow">
    <h2>Flow</h2>
    <${Pending} answer=${answer.error ? answer : copies} />
    <${Unanswered} answer=${copies} missing="copies" />
    <${Picture} kind="flow" lines=${lines}>
      ${column("inputs", inputs)}${column("centre", [own])}${column("outputs", outputs)}${column("letters", flow ? lettersOf(acc, flow, letters) : [])}
    <//>
    ${stream.detail.config.subjects?.length > 0 && html`<p class="quiet legend">The server does not track which clients publish to a stream. The Publishers box links to the account's most active clients.</p>`}
  </section>`;
}
