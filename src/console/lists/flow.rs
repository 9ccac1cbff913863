//! Summarizes the consumers of one stream in a single row of bounded size, for the flow diagram.
//!
//! The row names the consumers with alerts first, then those with the largest backlog (unprocessed
//! messages plus pending acks), and sums up the rest.

use super::listing::{ListQuery, Part};
use super::parts::severity_key;
use serde_json::{Value, json};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use trunkline_base::cold::SortCold;
use trunkline_monitor::alerts::snapshot::{Consumer, Snapshot};
use trunkline_monitor::query::Query;

/// Maximum numbers of consumers and of dead letter subjects that the row lists individually.
const CONSUMERS_LISTED_MAX: usize = 6;
const DEAD_LETTER_SUBJECTS_MAX: usize = 4;

/// Returns the row for the stream that the query parameters `acc` and `stream` name, if it is in
/// this server's snapshot. Consumers with alerts come first, then those with the largest backlog.
/// The row's `rest` field has the totals of the consumers that are not listed.
pub(super) fn part(snapshot: &Snapshot, list_query: &ListQuery, query: &Query) -> Part {
    let names = (query.text("acc"), query.text("stream"));
    let streams = snapshot.streams.iter();
    let matching = streams.filter(|row| (&*row.data.account, &*row.data.name) == names);
    let rows = matching.map(|row| (0, &*row.key, &row.data));
    list_query.build_part(rows, |stream| {
        summarize(snapshot, &stream.account, &stream.name)
    })
}

/// Builds the row of one stream.
fn summarize(snapshot: &Snapshot, account: &str, stream: &str) -> Value {
    let mut consumers: Vec<&Consumer> = snapshot
        .consumers
        .iter()
        .map(|row| &row.data)
        .filter(|consumer| consumer.account == account && consumer.stream == stream)
        .collect();
    consumers.sort_cold_by_key(|consumer| {
        Reverse(severity_key(consumer.trouble.as_ref(), consumer.lag()))
    });
    let (listed, rest) = consumers.split_at(consumers.len().min(CONSUMERS_LISTED_MAX));

    // List the dead letter subjects that the most consumers use.
    let all_subjects = dead_letter_subjects(&consumers);
    let rest_subjects = dead_letter_subjects(rest);
    let mut top_subjects = Vec::from_iter(&all_subjects);
    top_subjects.sort_cold_by_key(|(_, consumers)| Reverse(**consumers));
    top_subjects.truncate(DEAD_LETTER_SUBJECTS_MAX);
    let subject_rows = top_subjects.into_iter().map(|(subject, consumers)| {
        let of_rest = rest_subjects.contains_key(subject);
        json!({"subject": subject, "consumers": consumers, "of_rest": of_rest})
    });

    json!({
        "consumers": listed,
        "rest": {
            "consumers": rest.len(),
            "in_trouble": rest.iter().filter(|consumer| consumer.trouble.is_some()).count(),
            "backlog": rest.iter().map(|consumer| consumer.lag()).fold(0, u64::saturating_add),
        },
        "letter_subjects": Vec::from_iter(subject_rows),
        "letter_subjects_total": all_subjects.len(),
    })
}

/// The number of consumers that use each dead letter subject.
fn dead_letter_subjects<'a>(consumers: &[&'a Consumer]) -> BTreeMap<&'a str, usize> {
    let mut counts = BTreeMap::new();
    for consumer in consumers {
        if let Some(subject) = consumer.dead_letter_subject.as_deref() {
            *counts.entry(subject).or_default() += 1;
        }
    }
    counts
}
