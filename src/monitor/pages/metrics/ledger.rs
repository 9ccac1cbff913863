//! The metrics of stream and consumer ledgers (counters that account for what became of each
//! message), derived from their JSON on `/jsz`. Zero counts produce no series.

use super::family::{Families, SharedLabels, Value};
use serde_json::Value as Json;

/// A counter's name, help text and JSON field. If the field is an object, it has one count per
/// cause.
type Counter = (&'static str, &'static str, &'static str);

const STREAM_COUNTERS: &[Counter] = &[
    (
        "accepted_messages",
        "Messages accepted by the stream",
        "accepted",
    ),
    (
        "removed_messages",
        "Messages removed from the stream",
        "removed",
    ),
    (
        "duplicate_messages",
        "Publishes with a duplicate message ID",
        "duplicates",
    ),
    (
        "skipped_messages",
        "Origin sequences that were not copied",
        "skipped",
    ),
];

const CONSUMER_COUNTERS: &[Counter] = &[
    (
        "acknowledged_messages",
        "Messages acknowledged on the consumer",
        "acknowledged",
    ),
    (
        "terminated_messages",
        "Messages terminated by a client",
        "terminated",
    ),
    (
        "given_up_messages",
        "Messages that reached max_deliver",
        "given_up",
    ),
    (
        "removed_messages",
        "Messages removed before they were acknowledged",
        "removed",
    ),
    (
        "skipped_messages",
        "Messages skipped by a reset or a filter change",
        "skipped",
    ),
    (
        "redeliveries",
        "Number of times that a message was redelivered",
        "redeliveries",
    ),
];

pub(super) fn add_stream(families: &mut Families, labels: &SharedLabels, ledger: &Json) {
    add(families, "stream", STREAM_COUNTERS, labels, ledger);
}

pub(super) fn add_consumer(families: &mut Families, labels: &SharedLabels, ledger: &Json) {
    add(families, "consumer", CONSUMER_COUNTERS, labels, ledger);
}

fn add(
    families: &mut Families,
    kind: &str,
    counters: &[Counter],
    labels: &SharedLabels,
    ledger: &Json,
) {
    let mut count = |name: &str, help: &str, cause: Option<&str>, count: &Json| {
        if let Some(count) = count.as_u64().filter(|count| *count > 0) {
            let labels = match cause {
                Some(cause) => labels.extended(vec![("cause", cause.to_owned())]),
                None => labels.clone(),
            };
            let name = format!("trunkline_{kind}_{name}");
            families.add(&name, help, labels, Value::Count(count));
        }
    };

    for (name, help, field) in counters {
        match &ledger[field] {
            Json::Object(causes) => {
                for (cause, messages) in causes {
                    count(name, help, Some(cause), messages);
                }
            }
            messages => count(name, help, None, messages),
        }
    }

    for loss in ledger["lost"].as_array().into_iter().flatten() {
        let help = "Unprocessed messages lost; persists across restarts";
        let cause = loss["cause"].as_str();
        count("lost_messages", help, cause, &loss["messages"]);
    }
}
