//! The metrics of streams and consumers, with the names and labels of prometheus-nats-exporter
//! (`collector/jsz.go`).

use super::family::{Families, Labels, Value, figure};
use super::ledger;
use serde::Serialize;
use serde_json::Value as Json;
use std::cmp::Reverse;
use std::sync::Arc;
use trunkline_base::cold::SortCold;
use trunkline_protocols::protocol::info::ServerInfo;

/// Streams that have metrics, and consumers of all of them together. Clients can make any number.
/// With so many, the page has some 100 MB. The largest streams come first.
pub(super) const STREAMS_MAX: usize = 25_000;
const CONSUMERS_MAX: usize = 25_000;

/// Metrics of the server: name, help, and the field of `/jsz`.
const OF_SERVER: &[(&str, &str, &str)] = &[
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

const OF_STREAM: &[(&str, &str, &str)] = &[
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

const OF_CONSUMER: &[(&str, &str, &str)] = &[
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

/// Adds what `/jsz` shows.
pub(super) fn add(families: &mut Families, info: &ServerInfo, page: &impl Serialize) {
    let page = serde_json::to_value(page).unwrap_or_default();
    // Without a cluster, no leader is named, and this server leads.
    let leads = |json: &Json, group: &str| {
        json.get(group)
            .is_none_or(|group| group["leader"] == info.server_name)
            .to_string()
    };
    let labels = vec![
        ("server_id", info.server_id.clone()),
        ("server_name", info.server_name.clone()),
        ("cluster", text(&page, "/meta_cluster/name")),
        ("domain", info.domain.clone()),
        ("meta_leader", text(&page, "/meta_cluster/leader")),
        ("is_meta_leader", leads(&page, "meta_cluster")),
    ];
    add_all(families, "server", OF_SERVER, &labels, &page);
    let mut consumers = 0;
    let streams = list(&page, "account_details").flat_map(|account| {
        let streams = list(account, "stream_detail");
        streams.map(move |stream| (account, stream))
    });
    let mut streams: Vec<_> = streams.collect();
    if streams.len() > STREAMS_MAX {
        streams.sort_cold_by_key(|(_, stream)| Reverse(stream["state"]["bytes"].as_u64()));
    }
    let all_consumers: usize = streams
        .iter()
        .map(|(_, stream)| list(stream, "consumer_detail").count())
        .sum();
    let omitted_streams = streams.len().saturating_sub(STREAMS_MAX);
    for (account, stream) in streams.into_iter().take(STREAMS_MAX) {
        let mut labels = labels.clone();
        labels.extend([
            ("account", text(account, "/name")),
            ("account_id", text(account, "/id")),
            ("stream_name", text(stream, "/name")),
            ("stream_leader", text(stream, "/cluster/leader")),
            ("is_stream_leader", leads(stream, "cluster")),
        ]);
        if page.get("meta_cluster").is_some() {
            labels.push(("stream_raft_group", text(stream, "/stream_raft_group")));
        }
        add_all(families, "stream", OF_STREAM, &labels, stream);
        if let Some(sequences) = stream.pointer("/losses/sequences").and_then(Json::as_f64) {
            let help = "Sequences in the list of a stream's losses";
            let value = Value::Gauge(sequences);
            families.add(
                "trunkline_stream_lost_sequences",
                help,
                labels.clone(),
                value,
            );
        }
        let names = vec![
            ("server_name", info.server_name.clone()),
            ("account", text(account, "/name")),
            ("stream_name", text(stream, "/name")),
        ];
        ledger::add_stream(families, &names, &stream["ledger"]);

        let left = CONSUMERS_MAX - consumers;
        for consumer in list(stream, "consumer_detail").take(left) {
            consumers += 1;
            let mut labels = labels.clone();
            labels.extend([
                ("consumer_name", text(consumer, "/name")),
                ("consumer_leader", text(consumer, "/cluster/leader")),
                ("is_consumer_leader", leads(stream, "cluster")),
                ("consumer_desc", text(consumer, "/config/description")),
                ("consumer_created", text(consumer, "/created")),
            ]);
            add_all(families, "consumer", OF_CONSUMER, &labels, consumer);

            let (name, mut names) = (text(consumer, "/name"), names.clone());
            let own = &stream["consumer_ledgers"][&name];
            names.push(("consumer_name", name));
            ledger::add_consumer(families, &names, own);
        }
    }
    for (kind, omitted) in [
        ("stream", omitted_streams),
        ("consumer", all_consumers - consumers),
    ] {
        let labels = vec![
            ("server_id", info.server_id.clone()),
            ("kind", kind.to_owned()),
        ];
        let help = "Streams and consumers without metrics of their own";
        families.add(
            "trunkline_metrics_omitted",
            help,
            labels,
            Value::Gauge(figure(omitted as u64)),
        );
    }
}

fn add_all(
    families: &mut Families,
    kind: &str,
    metrics: &[(&str, &str, &str)],
    labels: &Labels,
    json: &Json,
) {
    let labels = Arc::new(labels.clone());
    for (name, help, field) in metrics {
        let value = match json.pointer(field) {
            Some(Json::Bool(is_set)) => f64::from(*is_set),
            Some(number) => number.as_f64().unwrap_or_default(),
            None => 0.0,
        };
        let name = format!("jetstream_{kind}_{name}");
        families.add(&name, help, Arc::clone(&labels), Value::Gauge(value));
    }
}

fn list<'a>(json: &'a Json, field: &str) -> impl Iterator<Item = &'a Json> + use<'a> {
    json.get(field)
        .and_then(Json::as_array)
        .into_iter()
        .flatten()
}

fn text(json: &Json, field: &str) -> String {
    let text = json.pointer(field).and_then(Json::as_str);
    text.unwrap_or_default().to_owned()
}
