// The list of consumers, and the page of one.

import { html } from "./vendor/views.js";
import { consumerLink, href, link, streamLink } from "./address.js";
import { Chart, lagsOf, Trend } from "./charts.js";
import { Ask, Editor, Field } from "./dialogs.js";
import { count, limit, plain, some, span, time } from "./format.js";
import { changeStream, checkedName, subjectsIn } from "./jetstream.js";
import { LoginHint, useSessionIn } from "./login.js";
import { TROUBLE, TroubleLine } from "./overview.js";
import { useList } from "./polling.js";
import { Facts, List, number, Pending, Table, text } from "./table.js";
import { amount, duration } from "./units.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./address.js").Place} Place */
/** @typedef {import("./login.js").Session} Session */
/** @typedef {import("./vendor/views.js").View} View */

const DEAD_LETTER_KEY = "trunkline.dead_letter_subject";
const ORDER_KEY = "trunkline.order_by";

/** @type {import("./table.js").Column[]} */
export const CONSUMER_COLUMNS = [
  { title: "Consumer", sort: "name", cell: row => consumerLink(row.account, row.stream, row.name) },
  { title: "Stream", cell: row => streamLink(row.account, row.stream) },
  text("Account", "account"),
  TROUBLE,
  number("Waiting", "pending"),
  number("Without ack", "ack_pending"),
  number("Redelivered", "redelivered"),
  number("Pulls", "waiting"),
  { title: "Lag", cell: row => html`<${Trend} points=${lagsOf(row)} />` },
];

/** @type {(config: Row) => string[]} */
const filtersOf = config => config.filter_subjects ?? (config.filter_subject ? [config.filter_subject] : []);

/** @type {import("./dialogs.js").Setting[]} */
const SETTINGS = [
  { label: "Name", key: "durable_name", isFixed: true },
  {
    label: "Subjects, with spaces between them (empty: all)", key: "filter_subjects",
    get: config => filtersOf(config).join(" "),
    set(config, text) {
      const filters = subjectsIn(text);
      [config.filter_subject, config.filter_subjects] = filters.length > 1 ? [undefined, filters] : [filters[0], undefined];
    },
  },
  { label: "Begin with", key: "deliver_policy", options: ["all", "new", "last", "last_per_subject"], isFixed: true },
  {
    label: "Order by key, such as orders.*.> (empty: off)", key: "order_by", isFixed: true,
    get: config => config.metadata?.[ORDER_KEY],
    set: (config, text) => config.metadata = { ...config.metadata, [ORDER_KEY]: text || undefined },
  },
  duration("Ack wait", "ack_wait"),
  amount("Max deliveries", "max_deliver"),
  amount("Max ack pending", "max_ack_pending"),
  {
    label: "Subject for dead letters", key: "metadata",
    get: config => config.metadata?.[DEAD_LETTER_KEY],
    set: (config, text) => config.metadata = { ...config.metadata, [DEAD_LETTER_KEY]: text || undefined },
  },
];

/** @type {(session: Session, stream: Row, action: string, config: Row) => Promise<Row>} */
function save(session, stream, action, config) {
  const call = `CONSUMER.CREATE.${stream.name}.${checkedName(config.durable_name || config.name)}`;
  // As the client libraries do, so that permissions can name the filter.
  const subject = config.filter_subject ? `${call}.${config.filter_subject}` : call;
  return changeStream(session, stream, subject, { stream_name: stream.name, config, action });
}

/** @type {(props: {session: Session, stream: Row}) => View} */
export const NewConsumer = ({ session, stream }) => html`<${Editor} label="New consumer" title="New consumer of ${plain(stream.name)}"
  settings=${SETTINGS} config=${{ ack_policy: "explicit", deliver_policy: "all" }}
  save=${(/** @type {Row} */ config) => save(session, stream, "create", config)} />`;

/** @type {(props: {place: Place}) => View} */
export const Consumers = ({ place }) => html`<${List} of="consumers" title="Consumers" columns=${CONSUMER_COLUMNS} sort="trouble"
  place=${place} only=${{ acc: place.acc }} empty="There are no consumers." />`;

/** @type {(props: {session: Session, stream: Row, info: Row}) => View} */
function Actions({ session, stream, info }) {
  const [names, shown] = [`${stream.name}.${info.name}`, plain(info.name)];
  /** @type {(body?: Row) => Promise<Row>} */
  const pause = body => changeStream(session, stream, `CONSUMER.PAUSE.${names}`, body);
  /** @type {(values: Row) => Promise<Row>} */
  const pauseFor = ({ minutes }) => pause({ pause_until: new Date(Date.now() + minutes * 60_000).toISOString() });
  const remove = () => changeStream(session, stream, `CONSUMER.DELETE.${names}`)
    .then(() => location.assign(href("stream", { acc: stream.account, stream: stream.name })));
  return html`
    <${Editor} label="Edit" title="Edit consumer ${shown}" settings=${SETTINGS} config=${info.config}
      latest=${async () => (await changeStream(session, stream, `CONSUMER.INFO.${names}`)).config}
      note=${info.config.backoff && "Its backoff, in All settings, comes before the wait for an ack."}
      save=${(/** @type {Row} */ config) => save(session, stream, "update", config)} />
    ${info.paused
      ? html`<${Ask} verb="Resume" title="Resume consumer ${shown}?" run=${() => pause()}><p>It has ${some(info.num_pending, "message")} left.</p><//>`
      : html`<${Ask} verb="Pause" title="Pause consumer ${shown}" run=${pauseFor}>
        <${Field} label="Minutes" name="minutes" type="number" min="1" max="5000000" value=${60} required />
      <//>`}
    <${Ask} danger label="Delete" verb="Delete consumer" title="Delete consumer ${shown}?" run=${remove}>
      <p>This destroys consumer ${shown} of stream ${plain(stream.name)} in account ${plain(stream.account)}, and its place in the stream.
        ${" "}It has ${some(info.num_pending + info.num_ack_pending, "message")} left${stream.retention === "interest" ? ", which go unless another consumer needs them" : ""}.</p>
    <//>`;
}

/** The keys that are blocked longest, of a consumer with order by key. @type {(props: {acc: string, stream: string, order: Row}) => View} */
function BlockedKeys({ acc, stream, order }) {
  /** @type {Row[]} */
  const rows = order.longest_blocked ?? [];
  /** @type {import("./table.js").Column[]} */
  const columns = [
    text("Key", "key"),
    { title: "Message in flight", cell: row => link(`#${row.stream_seq}`, "stream", { acc, stream, from: row.stream_seq }) },
    number("Deliveries", "deliveries"),
    { title: "Since", cell: row => time(row.since) },
    number("Deferred", "num_deferred"),
  ];
  return html`<section aria-label="Blocked keys">
    <h2>Blocked keys <span class="quiet">${count(order.blocked_keys ?? 0)}</span></h2>
    <p class="quiet">${rows.length ? "These are blocked longest. The later messages of a key wait until its message in flight is finished." : "No key holds back a message."}</p>
    <${Table} columns=${columns} rows=${rows} />
  </section>`;
}

/** @type {(props: {place: Place}) => View} */
export function Consumer({ place: { acc, stream, consumer } }) {
  const answer = useList("consumers", { acc, stream, consumer, detail: true, limit: 1 });
  const parent = useList("streams", { acc, stream, limit: 1 }).data?.rows[0];
  const session = useSessionIn(acc);
  const row = answer.data?.rows[0];
  const info = row?.detail;
  if (!info) return html`<${Pending} answer=${answer} />${answer.data && html`<p>There is no consumer ${plain(consumer)} of ${streamLink(acc, stream)}.</p>`}`;
  const { config } = info;
  const lags = lagsOf(row);
  return html`
    <section aria-label="Consumer">
      <div class="row">
        <h2>Consumer ${plain(consumer)}</h2><span>of ${streamLink(acc, stream)} in ${plain(acc)}</span>
        <div class="row end">${session ? parent && html`<${Actions} session=${session} stream=${parent} info=${info} />` : html`<${LoginHint} account=${acc} to="change it" />`}</div>
      </div>
      <${Pending} answer=${answer} />
      ${row.trouble && html`<ul class="troubles"><${TroubleLine} trouble=${row.trouble} /></ul>`}
      <${Facts} facts=${[
        ["Waiting", count(info.num_pending)],
        ["Of these, deferred", info.order_by && count(info.num_deferred ?? 0)],
        ["Without ack", `${count(info.num_ack_pending)} of ${limit(config.max_ack_pending)}`],
        ["Redelivered", count(info.num_redelivered)],
        row.is_push ? ["Pushes to", `${plain(config.deliver_subject)}${info.push_bound ? "" : ", no subscriber"}`] : ["Waiting pulls", count(info.num_waiting)],
        ["Delivered up to", `#${info.delivered.stream_seq}`],
        ["Acked up to", `#${info.ack_floor.stream_seq}`],
        ["Last delivery", time(info.delivered.last_active)],
        ["Last ack", time(info.ack_floor.last_active)],
        ["Paused until", info.paused ? time(config.pause_until) : undefined],
        ["Subjects", plain(filtersOf(config).join(" ")) || "all"],
        ["Acks", config.ack_wait ? `${config.ack_policy}, within ${span(config.ack_wait / 1e9)}` : config.ack_policy],
        ["Max deliveries", limit(config.max_deliver)],
        ["Order by key", plain(info.order_by?.pattern) || "off"],
        ["Dead letters", row.dead_letter_subject ? link(row.dead_letter_subject, "letters", { acc, subject: row.dead_letter_subject }) : "off"],
        ["Description", plain(config.description?.replace(/\s+/g, " "))],
      ]} />
    </section>
    ${info.order_by && html`<${BlockedKeys} acc=${acc} stream=${stream} order=${info.order_by} />`}
    <${Chart} title="Lag" lines=${["messages"]} show=${count} data=${[lags.map(([at]) => at), lags.map(([, lag]) => lag)]} />`;
}
