// Dead letters: the consumers that have a subject for them, and the letters of such a subject.

import { html } from "./vendor/views.js";
import { consumerLink, link, streamLink } from "./address.js";
import { AlertTable } from "./alerts.js";
import { count, plain, span } from "./format.js";
import { api } from "./jetstream.js";
import { LoginHint, useSessionIn } from "./login.js";
import { Messages, OwnStream } from "./messages.js";
import { ACCOUNT, TROUBLE } from "./overview.js";
import { useList, useLoaded, useRow } from "./polling.js";
import { List, ListStatus, Pending } from "./table.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./address.js").Place} Place */
/** @typedef {import("./login.js").Session} Session */
/** @typedef {import("./vendor/views.js").View} View */

const SUBJECTS_MAX = 1000;

/** @type {(text: string) => string} */
const ago = text => `${span(Math.max(1, Math.round((Date.now() - Date.parse(text)) / 1000)))} ago`;

/** `stored` has a row for each subject with letters, if that is known. @type {(stored?: Row[]) => import("./table.js").Column[]} */
function columnsFor(stored) {
  /** @type {(consumer: Row) => Row | undefined} */
  const of = consumer => stored?.find(one => one.account === consumer.account && one.subject === consumer.dead_letter_subject);
  /** @type {(letters?: Row) => View} */
  const number = letters => letters
    ? html`<span class=${letters.is_handled ? undefined : "warning"}>${letters.is_exact ? "" : "up to "}${count(letters.messages)}${letters.is_handled ? ", processed" : ""}</span>`
    : stored ? "0" : "unknown";
  /** @type {(title: string, field: string) => import("./table.js").Column} */
  const age = (title, field) => ({ title, kind: "short", cell: row => of(row) && ago(of(row)?.[field]) });
  return [
    { title: "Subject", cell: row => link(row.dead_letter_subject, "letters", { acc: row.account, subject: row.dead_letter_subject }) },
    { title: "Dead letters", kind: "number", cell: row => number(of(row)) },
    age("Oldest", "oldest"),
    age("Newest", "newest"),
    { title: "Consumer", sort: "name", cell: row => consumerLink(row.account, row.stream, row.name) },
    { title: "Stream", cell: row => streamLink(row.account, row.stream) },
    ACCOUNT,
    { ...TROUBLE, title: "Consumer state" },
  ];
}

/** @type {(props: {place: Place}) => View} */
function AllSubjects({ place }) {
  const answer = useList("letters", { acc: place.acc, limit: SUBJECTS_MAX });
  /** @type {Row[]} */
  const stored = answer.data?.rows ?? [];
  /** @type {Row[]} */
  const troubles = useList("troubles", { search: "letters_waiting" }).data?.rows ?? [];
  const total = stored.reduce((sum, one) => sum + one.messages, 0);
  return html`<section aria-label="Dead letters">
      <h2>Dead letters ${answer.data && html`<span class="quiet">${count(total)}</span>`}</h2>
      <${ListStatus} answer=${answer} missing="dead letters" empty="No consumer's dead-letter subject has letters. Those of a deleted consumer are on their stream's page." />
      <${AlertTable} rows=${troubles.filter(one => one.kind === "letters_waiting" && (!place.acc || one.account === place.acc))} />
      ${answer.data?.total > stored.length && html`<p class="warning">Only the ${SUBJECTS_MAX} subjects with the most dead letters are counted.</p>`}
    </section>
    <${List} of="consumers" title="Consumers with a dead-letter subject" columns=${columnsFor(answer.data?.silent ? undefined : answer.data?.rows)} sort="trouble" place=${place}
      only=${{ dead_letters: true }} filters=${["acc"]} empty="No consumer has a dead-letter subject. Edit a consumer to set one." />`;
}

/** @type {(props: {session: Session, acc: string, name: string, subject: string}) => View} */
function OfStream({ session, acc, name, subject }) {
  const answer = useRow("streams", { acc: acc ?? session.account, stream: name });
  const stream = answer.data?.rows[0];
  const letters = useList("letters", { acc: acc ?? session.account, limit: SUBJECTS_MAX }).data?.rows.find((/** @type {Row} */ one) => one.subject === subject);
  const storedAs = letters?.stored_as ?? subject;
  return html`<${Pending} answer=${answer} />
    ${answer.data && !stream && html`<p class="warning">Your login's stream ${plain(name)} is in another account, or its server has not answered.</p>`}
    ${stream && html`<${OwnStream} session=${session} stream=${stream}><${Messages} key=${storedAs} session=${session} stream=${stream} subject=${storedAs} /><//>`}`;
}

/** @type {(props: {session: Session, acc: string, subject: string}) => View} */
function OfSubject({ session, acc, subject }) {
  const answer = useLoaded(() => api(session, "STREAM.NAMES", { subject }), [session, subject]);
  if (!answer.data) return html`<${Pending} answer=${answer} />`;
  const [name] = answer.data.streams ?? [];
  if (!name) return html`<p class="critical" role="alert">No stream stores ${plain(subject)}. Failed messages stay pending in their consumers until you create one.</p>`;
  return html`<${OfStream} session=${session} acc=${acc} name=${name} subject=${subject} />`;
}

/** @type {(props: {place: Place}) => View} */
export function Letters({ place }) {
  const session = useSessionIn(place.acc);
  if (!place.subject) return html`<${AllSubjects} place=${place} />`;
  return html`<h2>Dead letters of ${plain(place.subject)}</h2>
    ${session ? html`<${OfSubject} session=${session} acc=${place.acc} subject=${place.subject} />` : html`<${LoginHint} account=${place.acc} to="see them" />`}`;
}
