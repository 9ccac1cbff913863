//! The metrics of streams and consumers, with the names and labels of prometheus-nats-exporter
//! (`collector/jsz.go`).

use super::family::{Families, SharedLabels, Value, as_float};
use super::ledger;
use crate::pages::jsz::Jsz;
use serde::Serialize;
use serde_json::Value as Json;
use std::cmp::Reverse;
use trunkline_base::cold::SortCold;
use trunkline_protocols::protocol::info::ServerInfo;

/// Maximum numbers of streams, and of consumers in total, that get their own series. Clients can
/// create any number, and at these limits the page is about 100 MB. The largest streams take
/// priority.
pub(super) const STREAMS_MAX: usize = 25_000;
const CONSUMERS_MAX: usize = 25_000;

/// Metrics of the server: name, help, and a JSON pointer into `/jsz`.
const SERVER_METRICS: &[(&str, &str, &str)] = &[
    (
        "jetstream_disabled",
        "JetStream disabled or not",
        "/disabled",
    ),
    ("max_memory", "JetStream Max Memory", "/config/max_memory"),
    (
        "max_storage",
        "JetStream Max Storage",
        "/config/max_storage",
    ),
    ("total_streams", "Streams", "/streams"),
    ("total_consumers", "Consumers", "/consumers"),
    ("total_messages", "Stored messages", "/messages"),
    ("total_message_bytes", "Stored bytes", "/bytes"),
];

const STREAM_METRICS: &[(&str, &str, &str)] = &[
    ("total_messages", "Messages of a stream", "/state/messages"),
    ("total_bytes", "Bytes of a stream", "/state/bytes"),
    (
        "first_seq",
        "First sequence of a stream",
        "/state/first_seq",
    ),
    ("last_seq", "Last sequence of a stream", "/state/last_seq"),
    (
        "consumer_count",
        "Consumers of a stream",
        "/state/consumer_count",
    ),
];

const CONSUMER_METRICS: &[(&str, &str, &str)] = &[
    (
        "delivered_consumer_seq",
        "Deliveries to a consumer",
        "/delivered/consumer_seq",
    ),
    (
        "delivered_stream_seq",
        "Last delivered sequence of the stream",
        "/delivered/stream_seq",
    ),
    (
        "num_ack_pending",
        "Delivered messages without an ack",
        "/num_ack_pending",
    ),
    (
        "num_redelivered",
        "Messages that were delivered again",
        "/num_redelivered",
    ),
    ("num_waiting", "Waiting pull requests", "/num_waiting"),
    (
        "num_pending",
        "Messages that were not delivered yet",
        "/num_pending",
    ),
    (
        "ack_floor_stream_seq",
        "Sequence of the stream up to which all is acked",
        "/ack_floor/stream_seq",
    ),
    (
        "ack_floor_consumer_seq",
        "Deliveries up to which all is acked",
        "/ack_floor/consumer_seq",
    ),
];

/// Adds the contents of `/jsz`. Only one stream or consumer at a time is converted to JSON.
pub(super) fn add(families: &mut Families, info: &ServerInfo, mut page: Jsz<'_>) {
    let mut streams = page.take_streams();
    let page = to_json(&page);

    // Without a cluster, no leader is reported, and this server counts as the leader.
    let is_leader_label = |json: &Json, group: &str| {
        json.get(group)
            .is_none_or(|group| group["leader"] == info.server_name)
            .to_string()
    };
    let labels = SharedLabels::from(vec![
        ("server_id", info.server_id.clone()),
        ("server_name", info.server_name.clone()),
        ("cluster", text(&page, "/meta_cluster/name")),
        ("domain", info.domain.clone()),
        ("meta_leader", text(&page, "/meta_cluster/leader")),
        ("is_meta_leader", is_leader_label(&page, "meta_cluster")),
    ]);
    add_metrics(families, "server", SERVER_METRICS, &labels, &page);

    if streams.len() > STREAMS_MAX {
        streams.sort_cold_by_key(|(_, stream, _)| Reverse(stream.bytes()));
    }
    let total_consumers: usize = streams.iter().map(|(.., consumers)| consumers.len()).sum();
    let omitted_streams = streams.len().saturating_sub(STREAMS_MAX);
    let mut exported_consumers = 0;

    for (account, stream, consumers) in streams.into_iter().take(STREAMS_MAX) {
        let stream = &to_json(&stream);
        let mut stream_labels = vec![
            ("account", account.to_owned()),
            ("account_id", account.to_owned()),
            ("stream_name", text(stream, "/name")),
            ("stream_leader", text(stream, "/cluster/leader")),
            ("is_stream_leader", is_leader_label(stream, "cluster")),
        ];
        if page.get("meta_cluster").is_some() {
            stream_labels.push(("stream_raft_group", text(stream, "/stream_raft_group")));
        }
        let labels = labels.extended(stream_labels);
        add_metrics(families, "stream", STREAM_METRICS, &labels, stream);

        if let Some(sequences) = stream.pointer("/losses/sequences").and_then(Json::as_f64) {
            let name = "trunkline_stream_lost_sequences";
            let help = "Sequences in the stream's loss list";
            families.add(name, help, labels.clone(), Value::Gauge(sequences));
        }

        let ledger_labels = SharedLabels::from(vec![
            ("server_name", info.server_name.clone()),
            ("account", account.to_owned()),
            ("stream_name", text(stream, "/name")),
        ]);
        ledger::add_stream(families, &ledger_labels, &stream["ledger"]);

        let remaining = CONSUMERS_MAX - exported_consumers;
        for consumer in consumers.into_iter().take(remaining) {
            exported_consumers += 1;
            let json = &to_json(&consumer);
            let labels = labels.extended(vec![
                ("consumer_name", consumer.name.clone()),
                ("consumer_leader", text(json, "/cluster/leader")),
                ("is_consumer_leader", is_leader_label(stream, "cluster")),
                ("consumer_desc", text(json, "/config/description")),
                ("consumer_created", text(json, "/created")),
            ]);
            add_metrics(families, "consumer", CONSUMER_METRICS, &labels, json);

            let ledger_labels = ledger_labels.extended(vec![("consumer_name", consumer.name)]);
            ledger::add_consumer(families, &ledger_labels, &to_json(&consumer.ledger));
        }
    }

    let omitted_consumers = total_consumers - exported_consumers;
    add_omitted(families, info, "stream", omitted_streams);
    add_omitted(families, info, "consumer", omitted_consumers);
}

pub(super) fn add_omitted(families: &mut Families, info: &ServerInfo, kind: &str, count: usize) {
    let labels = vec![
        ("server_id", info.server_id.clone()),
        ("kind", kind.to_owned()),
    ];
    let help = "Streams, consumers and alerts omitted from the metrics";
    let value = Value::Gauge(as_float(count as u64));
    families.add("trunkline_metrics_omitted", help, labels, value);
}

fn to_json(value: &impl Serialize) -> Json {
    serde_json::to_value(value).unwrap_or_default()
}

fn add_metrics(
    families: &mut Families,
    kind: &str,
    metrics: &[(&str, &str, &str)],
    labels: &SharedLabels,
    json: &Json,
) {
    for (name, help, field) in metrics {
        let value = match json.pointer(field) {
            Some(Json::Bool(is_set)) => f64::from(*is_set),
            Some(number) => number.as_f64().unwrap_or_default(),
            None => 0.0,
        };
        let name = format!("jetstream_{kind}_{name}");
        families.add(&name, help, labels.clone(), Value::Gauge(value));
    }
}

fn text(json: &Json, field: &str) -> String {
    let text = json.pointer(field).and_then(Json::as_str);
    text.unwrap_or_default().to_owned()
}
