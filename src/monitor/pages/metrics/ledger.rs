//! The metrics of stream and consumer ledgers, derived from their JSON on `/jsz`. Zero counts
//! produce no series.

use super::family::{Families, SharedLabels, Value};
use serde_json::Value as Json;

/// A counter's name, help text and JSON field. If the field is an object, it has one count per
/// cause.
type Counter = (&'static str, &'static str, &'static str);

const OF_STREAM: &[Counter] = &[
    (
        "accepted_messages",
        "Messages that a stream has accepted",
        "accepted",
    ),
    (
        "removed_messages",
        "Messages that a stream has removed",
        "removed",
    ),
    (
        "duplicate_messages",
        "Publishes with the id of an earlier message",
        "duplicates",
    ),
    (
        "skipped_messages",
        "Sequences of an origin that were not copied",
        "skipped",
    ),
];

const OF_CONSUMER: &[Counter] = &[
    (
        "acknowledged_messages",
        "Messages that a consumer has finished",
        "acknowledged",
    ),
    (
        "terminated_messages",
        "Messages that a client has terminated",
        "terminated",
    ),
    (
        "given_up_messages",
        "Messages that have reached max_deliver",
        "given_up",
    ),
    (
        "removed_messages",
        "Messages that were removed before they were finished",
        "removed",
    ),
    (
        "skipped_messages",
        "Messages that a reset or a new filter has left out",
        "skipped",
    ),
    (
        "redeliveries",
        "Deliveries that were not the first of their message",
        "redeliveries",
    ),
];

pub(super) fn add_stream(families: &mut Families, labels: &SharedLabels, ledger: &Json) {
    add(families, "stream", OF_STREAM, labels, ledger);
}

pub(super) fn add_consumer(families: &mut Families, labels: &SharedLabels, ledger: &Json) {
    add(families, "consumer", OF_CONSUMER, labels, ledger);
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
                Some(cause) => labels.with(vec![("cause", cause.to_owned())]),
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

    for lost in ledger["lost"].as_array().into_iter().flatten() {
        let help = "Unfinished messages that were lost, also before a restart";
        count(
            "lost_messages",
            help,
            lost["cause"].as_str(),
            &lost["messages"],
        );
    }
}
