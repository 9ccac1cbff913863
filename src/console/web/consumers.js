// The list of consumers, and the page of one.
//
// "Move" works for the deliver policies in `MOVABLE`, between the consumer's start and the stream's
// end. A work queue keeps the skipped messages.

import { html } from "./vendor/views.js";
import { consumerLink, href, link, streamLink } from "./address.js";
import { AlertTable } from "./alerts.js";
import { Chart, lagsOf, Trend } from "./charts.js";
import { ClientsOfConsumer } from "./connections.js";
import { Ask, Editor, Field } from "./dialogs.js";
import { count, limit, plain, some, span, time } from "./format.js";
import { Timeline } from "./history.js";
import { ANSWER_WITHIN_MS, api, changeStream, confirm, filtersOf, getMessage, hintsOf, saveConsumer, subjectsIn } from "./jetstream.js";
import { ConsumerLedger, Rates } from "./ledger.js";
import { LoginHint, useSessionIn } from "./login.js";
import { ACCOUNT, TROUBLE } from "./overview.js";
import { accountName, useRow } from "./polling.js";
import { Absent, Facts, FirstRows, List, number, Pending, text } from "./table.js";
import { amount, duration } from "./units.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./address.js").Place} Place */
/** @typedef {import("./dialogs.js").Doubt} Doubt */
/** @typedef {import("./login.js").Session} Session */
/** @typedef {import("./vendor/views.js").View} View */

const DEAD_LETTER_KEY = "trunkline.dead_letter_subject";
const ORDER_KEY = "trunkline.order_by";
const MAX_ACK_PENDING = amount("Max ack pending (empty: no limit)", "max_ack_pending");
/** The server refuses to move a consumer with another deliver policy. */
const MOVABLE = ["all", "by_start_sequence", "by_start_time"];
/** @type {Record<string, string>} */
const AWAITED = { ack: "ack", delay: "redelivery delay", client: "a client", dead_letter: "dead letter to be stored" };

/** @type {import("./table.js").Column[]} */
export const CONSUMER_COLUMNS = [
  { title: "Consumer", sort: "name", cell: row => consumerLink(row.account, row.stream, row.name) },
  { title: "Stream", cell: row => streamLink(row.account, row.stream) },
  ACCOUNT,
  TROUBLE,
  number("Unprocessed", "pending"),
  number("Ack pending", "ack_pending"),
  number("Redelivered", "redelivered"),
  number("Waiting pulls", "waiting"),
  { title: "Lag", cell: row => html`<${Trend} points=${lagsOf(row)} />` },
];

/** @type {(config: Row) => string | undefined} */
const deadLetterSubjectOf = config => config.metadata?.[DEAD_LETTER_KEY]?.replace(/^false$/i, "");

/** @type {import("./dialogs.js").Setting[]} */
const SETTINGS = [
  { label: "Name", key: "durable_name", isFixed: true },
  {
    label: "Filter subjects (space-separated; empty for all)", key: "filter_subjects",
    get: config => filtersOf(config).join(" "),
    set(config, text) {
      const filters = subjectsIn(text);
      [config.filter_subject, config.filter_subjects] = filters.length > 1 ? [undefined, filters] : [filters[0], undefined];
    },
  },
  { label: "Deliver policy", key: "deliver_policy", options: ["all", "new", "last", "last_per_subject"], isFixed: true },
  {
    label: "Order by key, such as orders.*.> (empty: off)", key: "order_by", isFixed: true,
    get: config => config.metadata?.[ORDER_KEY],
    set: (config, text) => config.metadata = { ...config.metadata, [ORDER_KEY]: text || undefined },
  },
  duration("Ack wait", "ack_wait"),
  amount("Max deliveries", "max_deliver"),
  {
    ...MAX_ACK_PENDING,
    // The server reads 0 as its default, which a new consumer shows.
    get: config => config.max_ack_pending || config.ack_policy === "none" ? MAX_ACK_PENDING.get?.(config) : 1000,
    set(config, text) {
      MAX_ACK_PENDING.set?.(config, text);
      config.max_ack_pending ||= -1;
    },
  },
  {
    label: "Dead-letter subject", key: "metadata",
    get: deadLetterSubjectOf,
    // An update that omits the key raises an alert, because that is usually an accident.
    set: (config, text) => config.metadata = { ...config.metadata, [DEAD_LETTER_KEY]: text || "false" },
  },
];

/** @type {(session: Session, stream: Row, action: string) => (config: Row, confirmed: Doubt | null) => Promise<Row>} */
const saver = (session, stream, action) => async (config, confirmed) => {
  await confirm(session, stream, { consumer: config }, confirmed, await hintsOf({ kind: "consumer", config }));
  return saveConsumer(session, stream.name, config, action);
};

/** @type {(props: {session: Session, stream: Row}) => View} */
export const NewConsumer = ({ session, stream }) => html`<${Editor} label="New consumer" title="New consumer of ${plain(stream.name)}"
  settings=${SETTINGS} config=${{ ack_policy: "explicit", deliver_policy: "all" }} save=${saver(session, stream, "create")} />`;

/** @type {(props: {place: Place}) => View} */
export const Consumers = ({ place }) => html`<${List} of="consumers" title="Consumers" columns=${CONSUMER_COLUMNS} sort="trouble"
  place=${place} filters=${["acc"]} empty="There are no consumers." />`;

/** A duration that a user has typed, in milliseconds. @type {(label: string, text: string) => number} */
function millisecondsIn(label, text) {
  const read = { value: 0 };
  duration(label, "value").set?.(read, text.trim());
  if (!read.value) throw new Error(`${label}: type a duration such as 30s, 1h30m or 7d.`);
  return read.value / 1e6;
}

/** @type {(props: {session: Session, stream: Row, info: Row}) => View} */
function Move({ session, stream, info }) {
  /** @type {(values: Row) => Promise<Row>} */
  async function move({ seq, at, ago }) {
    if ([seq, at, ago.trim()].filter(Boolean).length !== 1) throw new Error("Fill in one of the three fields.");
    const end = (await changeStream(session, stream, `STREAM.INFO.${stream.name}`)).state.last_seq + 1;
    if (Number(seq) > end) throw new Error(`The stream's next message will be #${end}. A later sequence would skip messages that are not published yet.`);
    const start_time = !seq && new Date(at || Date.now() - millisecondsIn("Time ago", ago)).toJSON();
    if (start_time === null) throw new Error("This time is too far away.");
    const next = seq ? Number(seq) : (await getMessage(session, stream.name, { start_time }))?.seq ?? end;
    return changeStream(session, stream, `CONSUMER.RESET.${stream.name}.${info.name}`, { seq: next });
  }
  return html`<${Ask} danger label="Move" verb="Move consumer" title="Move consumer ${plain(info.name)}" run=${move}>
    <p>It has delivered up to #${info.delivered.stream_seq}. Moving it discards its ${some(info.num_ack_pending, "pending ack")} and resumes at the new position.
      ${" "}Messages from that position on are delivered, even if they were delivered before. Earlier ones are skipped${stream.retention === "limits" ? "" : ", and the stream may delete them"}.</p>
    ${!MOVABLE.includes(info.config.deliver_policy) && html`<p class="warning">The server does not move a consumer with the deliver policy ${info.config.deliver_policy}.</p>`}
    <${Field} label="Sequence" name="seq" type="number" min="1" max=${Number.MAX_SAFE_INTEGER} />
    <${Field} label="Or a time, in your time zone" name="at" type="datetime-local" step="1" />
    <${Field} label="Or a time ago" name="ago" placeholder="such as 15m or 2h" />
  <//>`;
}

/** @type {(props: {session: Session, stream: Row, info: Row, message: Row}) => View} */
function Terminate({ session, stream, info, message: { deliveries, stream_seq, consumer_seq } }) {
  const letters = deadLetterSubjectOf(info.config);
  async function terminate() {
    const { created } = await changeStream(session, stream, `CONSUMER.INFO.${stream.name}.${info.name}`);
    if (created !== info.created) throw new Error("This consumer was deleted and created again.");
    const subject = `$JS.ACK.${stream.name}.${info.name}.${deliveries}.${stream_seq}.${consumer_seq}.0.0`;
    await session.connection.request(subject, "+TERM terminated in the console", { timeout: ANSWER_WITHIN_MS });
  }
  return html`<${Ask} danger label="Terminate" verb="Terminate message" title="Terminate message #${stream_seq}?" run=${terminate}>
    <p>Consumer ${plain(info.name)} will not deliver it again${info.config.ack_policy === "all" ? ", nor any message before it" : ""}.
      ${" "}${letters ? `It becomes a dead letter on ${plain(letters)}.` : stream.retention === "limits" ? "It stays in the stream." : "The stream deletes it, unless another consumer needs it."}</p>
  <//>`;
}

/** @type {(props: {session: Session | null, stream?: Row, acc: string, info: Row}) => View} */
function PendingMessages({ session, stream, acc, info }) {
  /** @type {Row[]} */
  const rows = info.in_flight.messages.map((/** @type {Row} */ row) => ({ ...row, key: row.stream_seq }));
  /** @type {import("./table.js").Column[]} */
  const columns = [
    { title: "Message", cell: row => link(`#${row.stream_seq}`, "stream", { acc, stream: info.stream_name, from: row.stream_seq }) },
    number("Deliveries", "deliveries"),
    { title: "Waiting for", cell: row => `${AWAITED[row.awaits]}${row.awaits === "ack" && row.held_ms ? `, for ${span(row.held_ms / 1000)}` : ""}` },
  ];
  if (session && stream) columns.push({ title: "Actions", cell: row => html`<${Terminate} session=${session} stream=${stream} info=${info} message=${row} />` });
  return html`<${FirstRows} title="Pending acks" total=${info.num_ack_pending} columns=${columns} rows=${rows}
    note="These messages were delivered but not acknowledged. The first one blocks the ack floor." />`;
}

/** @type {(props: {acc: string, inboxes: string[]}) => View} */
const Clients = ({ acc, inboxes }) => html`<section aria-label="Clients">
  <h2>Clients</h2>
  ${inboxes.length ? html`<${ClientsOfConsumer} acc=${acc} inboxes=${inboxes} />` : html`<p class="quiet">No pull request is waiting. A busy or hung client has none, and is not listed.</p>`}
</section>`;

/** @type {(props: {session: Session, stream: Row, info: Row}) => View} */
function Actions({ session, stream, info }) {
  const [names, shown] = [`${stream.name}.${info.name}`, plain(info.name)];
  /** @type {(body?: Row) => Promise<Row>} */
  const pause = body => changeStream(session, stream, `CONSUMER.PAUSE.${names}`, body);
  /** @type {(values: Row) => Promise<Row>} */
  const pauseFor = async ({ lasting }) => pause({ pause_until: new Date(Date.now() + millisecondsIn("Duration", lasting)).toISOString() });
  /** @type {(values: Row, confirmed: Doubt | null) => Promise<void>} */
  async function remove(_, confirmed) {
    await confirm(session, stream, { delete_consumer: info.name }, confirmed);
    await api(session, `CONSUMER.DELETE.${names}`);
    location.assign(href("stream", { acc: stream.account, stream: stream.name }));
  }
  return html`
    <${Editor} label="Edit" title="Edit consumer ${shown}" settings=${SETTINGS} config=${info.config}
      latest=${async () => (await changeStream(session, stream, `CONSUMER.INFO.${names}`)).config}
      note=${info.config.backoff && "Its backoff, under All settings, overrides the ack wait."}
      save=${saver(session, stream, "update")} />
    ${info.paused
      ? html`<${Ask} verb="Resume" title="Resume consumer ${shown}?" run=${() => pause()}><p>It has ${some(info.num_pending, "message")} left.</p><//>`
      : html`<${Ask} verb="Pause" title="Pause consumer ${shown}" run=${pauseFor}>
        <${Field} label="Duration, such as 30s, 1h30m or 7d" name="lasting" value="1h" required />
      <//>`}
    <${Move} session=${session} stream=${stream} info=${info} />
    <${Ask} danger label="Delete" verb="Delete consumer" title="Delete consumer ${shown}?" run=${remove}>
      <p>This deletes consumer ${shown} of stream ${plain(stream.name)} in account ${accountName(stream.account)}, and its position in the stream.
        ${" "}It has ${some(info.num_pending + info.num_ack_pending, "message")} left.</p>
    <//>`;
}

/** The keys that are blocked longest, of a consumer with order by key. @type {(props: {acc: string, stream: string, order: Row}) => View} */
function BlockedKeys({ acc, stream, order }) {
  /** @type {import("./table.js").Column[]} */
  const columns = [
    text("Key", "key"),
    { title: "Message in flight", cell: row => link(`#${row.stream_seq}`, "stream", { acc, stream, from: row.stream_seq }) },
    number("Deliveries", "deliveries"),
    { title: "Since", cell: row => time(row.since) },
    number("Deferred", "num_deferred"),
  ];
  return html`<${FirstRows} title="Blocked keys" total=${order.blocked_keys ?? 0} columns=${columns} rows=${order.longest_blocked ?? []}
    note="These keys have been blocked longest. A key's later messages wait until its in-flight message is finished." />`;
}

/** @type {(props: {place: Place}) => View} */
export function Consumer({ place: { acc, stream, consumer } }) {
  const answer = useRow("consumers", { acc, stream, consumer, detail: true });
  const parent = useRow("streams", { acc, stream }).data?.rows[0];
  const session = useSessionIn(acc);
  const row = answer.data?.rows[0];
  const info = row?.detail;
  const timeline = html`<${Timeline} acc=${acc} stream=${stream} consumer=${consumer} />`;
  if (!info) {
    const name = html`Consumer ${plain(consumer)} of ${streamLink(acc, stream)}`;
    // The consumer's details need a login on the console's own port, but its history does not.
    return html`${parent?.offline ? html`<${Pending} answer=${answer} /><p>${name} is unavailable, because the stream is offline.</p>`
      : html`<${Absent} answer=${answer} verdict="does not exist">${name}<//>`}${(answer.data || answer.error) && timeline}`;
  }
  const { config } = info;
  const lags = lagsOf(row);
  return html`
    <section aria-label="Consumer">
      <div class="row">
        <h2>Consumer ${plain(consumer)}</h2><span>of ${streamLink(acc, stream)} in ${accountName(acc)}</span>
        <div class="row end">${session ? parent && html`<${Actions} session=${session} stream=${parent} info=${info} />` : html`<${LoginHint} account=${acc} to="change it" />`}</div>
      </div>
      <${Pending} answer=${answer} />
      ${row.trouble && html`<${AlertTable} rows=${[row.trouble]} />`}
      <${Facts} facts=${[
        ["Unprocessed", count(info.num_pending)],
        ["Deferred", info.order_by && count(info.num_deferred ?? 0)],
        ["Ack pending", `${count(info.num_ack_pending)} of ${limit(config.max_ack_pending)}`],
        ["Redelivered", count(info.num_redelivered)],
        row.is_push ? ["Deliver subject", `${plain(config.deliver_subject)}${info.push_bound ? "" : ", no subscriber"}`] : ["Waiting pulls", count(info.num_waiting)],
        ["Last delivered", `#${info.delivered.stream_seq}`],
        ["Ack floor", `#${info.ack_floor.stream_seq}`],
        ["Last delivery", time(info.delivered.last_active)],
        ["Last ack", time(info.ack_floor.last_active)],
        ["Paused until", info.paused ? time(config.pause_until) : undefined],
        ["Filter subjects", plain(filtersOf(config).join(" ")) || "all"],
        ["Ack policy", config.ack_policy],
        ["Ack wait", config.ack_wait ? span(config.ack_wait / 1e9) : undefined],
        ["Max deliveries", limit(config.max_deliver)],
        ["Order by key", plain(info.order_by?.pattern) || "off"],
        ["Dead-letter subject", row.dead_letter_subject ? link(row.dead_letter_subject, "letters", { acc, subject: row.dead_letter_subject }) : "off"],
        ["Description", plain(config.description?.replace(/\s+/g, " "))],
      ]} />
    </section>
    <div class="columns">
      <${Chart} title="Lag" lines=${["messages"]} show=${count} data=${[lags.map(([at]) => at), lags.map(([, lag]) => lag)]} />
      ${info.ledger && html`<${Rates} ledger=${info.ledger} at=${info.ts} />`}
    </div>
    ${info.in_flight && config.ack_policy !== "none" && html`<${PendingMessages} session=${session} stream=${parent} acc=${acc} info=${info} />`}
    ${info.in_flight && html`<${Clients} acc=${acc} inboxes=${info.in_flight.inboxes} />`}
    ${info.order_by && html`<${BlockedKeys} acc=${acc} stream=${stream} order=${info.order_by} />`}
    ${info.ledger && html`<${ConsumerLedger} ledger=${info.ledger} />`}
    ${timeline}`;
}
