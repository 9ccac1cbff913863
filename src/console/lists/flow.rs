//! Summarizes the consumers of one stream in a single row of bounded size, for the flow diagram.

use super::listing::{ListQuery, Part};
use super::parts::severity_key;
use serde_json::json;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use trunkline_base::cold::SortCold;
use trunkline_monitor::query::Query;
use trunkline_monitor::troubles::census::{Census, Consumer};

/// Maximum numbers of consumers and of dead letter subjects that the row lists individually.
const CONSUMERS_NAMED: usize = 6;
const LETTER_SUBJECTS_NAMED: usize = 4;

/// Returns the row for the stream that the query parameters `acc` and `stream` name, if it is in
/// this server's snapshot. Consumers with alerts come first, then those with the largest backlog.
/// The row's `rest` field has the totals of the consumers that are not listed.
pub(super) fn part(census: &Census, wanted: &ListQuery, query: &Query) -> Part {
    let names = (query.text("acc"), query.text("stream"));
    let streams = census.streams.iter();
    let found = streams.filter(|row| (&*row.shown.account, &*row.shown.name) == names);
    wanted.part(found.map(|row| (0, &*row.key, ())), |()| {
        let all = census.consumers.iter().map(|row| &row.shown);
        let mut all: Vec<&Consumer> = all
            .filter(|one| (&*one.account, &*one.stream) == names)
            .collect();
        all.sort_cold_by_key(|one| Reverse(severity_key(one.trouble.as_ref(), one.lag())));
        let (first, rest) = all.split_at(all.len().min(CONSUMERS_NAMED));
        let in_all = letter_subjects(&all);
        let in_rest = letter_subjects(rest);
        let mut subjects = Vec::from_iter(&in_all);
        subjects.sort_cold_by_key(|(_, consumers)| Reverse(**consumers));
        let subjects = subjects.into_iter().take(LETTER_SUBJECTS_NAMED);
        let subjects = subjects.map(|(subject, consumers)| {
            json!({"subject": subject, "consumers": consumers, "of_rest": in_rest.contains_key(subject)})
        });
        json!({
            "consumers": first,
            "rest": {
                "consumers": rest.len(),
                "in_trouble": rest.iter().filter(|one| one.trouble.is_some()).count(),
                "backlog": rest.iter().map(|one| one.lag()).fold(0, u64::saturating_add),
            },
            "letter_subjects": Vec::from_iter(subjects),
            "letter_subjects_total": in_all.len(),
        })
    })
}

/// The number of consumers that use each dead letter subject.
fn letter_subjects<'a>(consumers: &[&'a Consumer]) -> BTreeMap<&'a str, usize> {
    let mut counts = BTreeMap::new();
    for one in consumers {
        if let Some(subject) = one.dead_letter_subject.as_deref() {
            *counts.entry(subject).or_default() += 1;
        }
    }
    counts
}
