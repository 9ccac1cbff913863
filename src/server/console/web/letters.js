// Dead letters: the consumers that have a subject for them, and the letters of such a subject.

import { html } from "./vendor/views.js";
import { consumerLink, link, streamLink } from "./address.js";
import { plain } from "./format.js";
import { api, useLoaded } from "./jetstream.js";
import { LoginHint, useSessionIn } from "./login.js";
import { Messages } from "./messages.js";
import { TROUBLE } from "./overview.js";
import { List, text } from "./table.js";

/** @typedef {import("./address.js").Place} Place */
/** @typedef {import("./vendor/views.js").View} View */

/** @type {import("./table.js").Column[]} */
const COLUMNS = [
  { title: "Letters", cell: row => link(row.dead_letter_subject, "letters", { acc: row.account, subject: row.dead_letter_subject }) },
  { title: "Consumer", sort: "name", cell: row => consumerLink(row.account, row.stream, row.name) },
  { title: "Stream", cell: row => streamLink(row.account, row.stream) },
  text("Account", "account"),
  TROUBLE,
];

/** @type {(props: {session: import("./login.js").Session, subject: string}) => View} */
function OfSubject({ session, subject }) {
  const { data, error } = useLoaded(async () => {
    const [stream] = (await api(session, "STREAM.NAMES", { subject })).streams ?? [];
    if (!stream) throw new Error(`No stream takes ${subject}. Its dead letters wait in their consumers until you create one.`);
    const { created, state } = await api(session, `STREAM.INFO.${stream}`);
    return { name: stream, created, last_seq: state.last_seq };
  }, [session, subject]);
  if (error) return html`<p class="critical" role="alert">${error}</p>`;
  return data && html`<${Messages} session=${session} stream=${data} subject=${subject} />`;
}

/** @type {(props: {place: Place}) => View} */
export function Letters({ place }) {
  const session = useSessionIn(place.acc);
  if (!place.subject) {
    return html`<${List} of="consumers" title="Dead letters" columns=${COLUMNS} sort="trouble" place=${place} only=${{ dead_letters: true }}
      empty="No consumer has a subject for dead letters. Edit one to give it such a subject." />`;
  }
  return html`<h2>Dead letters of ${plain(place.subject)}</h2>
    ${session ? html`<${OfSubject} session=${session} subject=${place.subject} />` : html`<${LoginHint} account=${place.acc} to="see them" />`}`;
}
