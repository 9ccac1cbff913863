//! Summarizes the consumers of one stream in a single row of bounded size, for the flow diagram.
//!
//! The row names the consumers with alerts first, then those with the largest backlog (unprocessed
//! messages plus pending acks), and sums up the rest.

use super::listing::{ListQuery, Part};
use super::parts::severity_key;
use serde_json::json;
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
    list_query.build_part(matching.map(|row| (0, &*row.key, ())), |()| {
        let all_consumers = snapshot.consumers.iter().map(|row| &row.data);
        let mut all_consumers: Vec<&Consumer> = all_consumers
            .filter(|consumer| (&*consumer.account, &*consumer.stream) == names)
            .collect();
        all_consumers.sort_cold_by_key(|consumer| Reverse(severity_key(consumer.trouble.as_ref(), consumer.lag())));
        let (listed, rest) = all_consumers.split_at(all_consumers.len().min(CONSUMERS_LISTED_MAX));
        let all_subjects = dead_letter_subjects(&all_consumers);
        let rest_subjects = dead_letter_subjects(rest);
        let mut listed_subjects = Vec::from_iter(&all_subjects);
        listed_subjects.sort_cold_by_key(|(_, consumers)| Reverse(**consumers));
        let listed_subjects = listed_subjects.into_iter().take(DEAD_LETTER_SUBJECTS_MAX);
        let listed_subjects = listed_subjects.map(|(subject, consumers)| {
            json!({"subject": subject, "consumers": consumers, "of_rest": rest_subjects.contains_key(subject)})
        });
        json!({
            "consumers": listed,
            "rest": {
                "consumers": rest.len(),
                "in_trouble": rest.iter().filter(|consumer| consumer.trouble.is_some()).count(),
                "backlog": rest.iter().map(|consumer| consumer.lag()).fold(0, u64::saturating_add),
            },
            "letter_subjects": Vec::from_iter(listed_subjects),
            "letter_subjects_total": all_subjects.len(),
        })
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
