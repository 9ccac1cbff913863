//! The consumers of one stream in one row of a fixed size, for the picture of its flow.

use super::listing::{Part, Wanted};
use super::parts::by_trouble;
use serde_json::json;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use trunkline_base::cold::SortCold;
use trunkline_monitor::query::Query;
use trunkline_monitor::troubles::census::{Census, Consumer};

/// The row names so many consumers, and so many subjects for dead letters.
const CONSUMERS_NAMED: usize = 6;
const LETTER_SUBJECTS_NAMED: usize = 4;

/// The row of the stream `stream` in the account `acc`, if this server counts it. The consumers in
/// trouble come first, and then those with the largest backlog. `rest` adds up the others.
pub(super) fn part(census: &Census, wanted: &Wanted, query: &Query) -> Part {
    let names = (query.text("acc"), query.text("stream"));
    let streams = census.streams.iter();
    let found = streams.filter(|row| (&*row.shown.account, &*row.shown.name) == names);
    wanted.part(found.map(|row| (0, &*row.key, ())), |()| {
        let all = census.consumers.iter().map(|row| &row.shown);
        let mut all: Vec<&Consumer> = all
            .filter(|one| (&*one.account, &*one.stream) == names)
            .collect();
        all.sort_cold_by_key(|one| Reverse(by_trouble(one.trouble.as_ref(), one.lag())));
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

/// How many of the consumers have each subject for their dead letters.
fn letter_subjects<'a>(consumers: &[&'a Consumer]) -> BTreeMap<&'a str, usize> {
    let mut counts = BTreeMap::new();
    for one in consumers {
        if let Some(subject) = one.dead_letter_subject.as_deref() {
            *counts.entry(subject).or_default() += 1;
        }
    }
    counts
}
