//! Runs random operations on a log and on a list of messages, and compares the two.

mod checkpoints;
mod compaction;
mod crashes;
mod cursors;
mod erasures;
mod eviction;
mod ranges;
mod reading;
mod replicas;
mod views;

use super::*;
use messages::saving::{NameDecoder, NameEncoder};
use testing::model::{self, Message, Model};
use testing::operations::{apply_random_change, drop_leading};
use trunkline_base::rng::Rng;

#[test]
fn saved_messages_come_back() {
    for seed in 0..20 {
        let mut rng = Rng::from_seed(seed);
        let directory = std::sync::Arc::new(StreamDirectory {
            account: "A".into(),
            stream: "S".into(),
            number: 1,
        });
        let new = || Log::in_files(std::sync::Arc::clone(&directory), 1, seed);
        let mut log = new();
        let mut restored = new();
        let mut model = Model::default();
        for _ in 0..200 {
            apply_random_change(&mut log, &mut model, &mut rng, 4, RemovalMode::Plain, 1000);
        }
        let mut saved = Vec::new();
        log.save_messages(0, false, &mut NameEncoder::default(), &mut saved);
        let restore = |log: &mut Log, saved| {
            log.messages
                .restore_messages(saved, &mut NameDecoder::default())
        };
        assert_eq!(restore(&mut new(), &saved[..saved.len() - 1]), None);
        assert_eq!(restore(&mut restored, &saved), Some(()));
        restored.messages.next = log.next;
        restored.messages.last_time = log.last_time;
        model.compare(&restored, &mut rng);
        let mut range = 20..=80;
        model.messages.retain(|one| !range.contains(&one.sequence));
        assert_eq!(restored.unindex_some(&mut range), RemovalProgress::Done);
        model.compare(&restored, &mut rng);
    }
}

#[test]
fn a_log_in_memory_behaves_like_a_list() {
    for seed in 0..60 {
        let mut rng = Rng::from_seed(seed);
        let first = 1 + u64::from(rng.below(3));
        let mut log = Log::in_memory(first, seed);
        let mut model = Model {
            last: first - 1,
            ..Model::default()
        };
        if seed % 2 == 1 {
            log.set_segment_bytes_max(100_000);
        }
        // Some runs grow, others stay small.
        let removals = 2 + rng.below(8);
        for step in 0..400 {
            apply_random_change(
                &mut log,
                &mut model,
                &mut rng,
                removals,
                RemovalMode::Plain,
                300_000,
            );
            if step % 20 == 0 {
                model.compare(&log, &mut rng);
            }
        }
        let mut messages = model.messages.iter();
        for sequence in 0..model.last + 2 {
            match log.get(sequence) {
                Lookup::Ready(stored) => {
                    assert_eq!(
                        Some(&Message::from_stored(stored)),
                        messages.next().map(|m| &**m)
                    );
                }
                Lookup::NotFound => {}
                other => panic!("a log in memory reads nothing: {other:?}"),
            }
        }
        assert_eq!(messages.next(), None);
    }
}

fn store_at(log: &mut Log, subject: &str) {
    log.append(&NewMessage {
        subject: Subject::new(subject.as_bytes()).expect("a subject"),
        headers: b"",
        payload: b"",
        time: 1,
    });
}

/// Runs a count to completion. Returns the result and the number of slices.
fn count_to_the_end(log: &Log, count: &mut CountCursor, filter: &Filter) -> (u64, usize) {
    let mut slices = (1..).map(|slice| Some((log.count(count, filter)?, slice)));
    slices.find_map(|end| end).expect("it ends")
}

#[test]
fn a_long_count_compares_each_subject_once() {
    let filter = Filter::new(trunkline_base::subject::Pattern::new(b"a.*"));
    let mut log = Log::in_memory(1, 1);
    for number in 0..200_000 {
        let first = if number % 10 == 0 { "a" } else { "b" };
        store_at(&mut log, &format!("{first}.{}", number % 1000));
    }
    // Comparing names alone would take 100 slices.
    let (found, slices) = count_to_the_end(&log, &mut CountCursor::new(2), &filter);
    assert!(found == 19_999 && slices <= 6, "{found} in {slices} slices");

    // A subject disappears during the count, and a non-matching one reuses its id.
    let mut count = CountCursor::new(2);
    assert_eq!([(); 2].map(|()| log.count(&mut count, &filter)), [None; 2]);
    let (gone, _) = log.subject(b"a.10").expect("it has messages");
    for sequence in (11..200_000).step_by(1000) {
        log.remove(sequence, RemovalMode::Plain);
        count.record_removal(sequence);
    }
    // The next removal frees the id.
    log.remove(2, RemovalMode::Plain);
    store_at(&mut log, "b.new");
    assert_eq!(log.subject(b"b.new").map(|(id, _)| id), Some(gone));
    assert_eq!(count_to_the_end(&log, &mut count, &filter).0, 19_799);
}

/// Uses more subjects than a count's cache can hold.
#[test]
fn expensive_a_count_of_very_many_subjects_is_exact() {
    let filter = Filter::new(trunkline_base::subject::Pattern::new(b"a.*"));
    let mut log = Log::in_memory(1, 1);
    for number in 0..270_000 {
        store_at(&mut log, &format!("{}.{number}", ["a", "b"][number % 2]));
    }
    let (found, _) = count_to_the_end(&log, &mut CountCursor::new(2), &filter);
    assert_eq!(found, 134_999);
}

/// With few matching subjects among many, a search consults the trie instead of comparing more
/// names.
#[test]
fn a_rare_pattern_among_many_subjects_is_found_in_few_slices() {
    let mut log = Log::in_memory(1, 1);
    for number in 0..100_000 {
        store_at(&mut log, &format!("a.{number}.x"));
    }
    let filter = model::filter("a.99999.*");
    let mut next = 0;
    for _ in 0..3 {
        match log.next(next, &filter) {
            SearchResult::More(more) => next = more,
            found => return assert_eq!(found, SearchResult::Message(100_000)),
        }
    }
    panic!("the search is still at {next}");
}

/// Returns the matching names in sorted order, and the number of slices needed to list them.
fn list(log: &Log, patterns: &[&str]) -> (Vec<Vec<u8>>, usize) {
    let pattern = |text| trunkline_base::subject::Pattern::new(str::as_bytes(text));
    let filter = Filter::new(patterns.iter().copied().filter_map(pattern));
    let mut at = ListingCursor::default();
    let mut found = Vec::new();
    let slices = (1..).find(|_| log.subjects(&filter, &mut at, &mut found));
    let mut names = vec![Vec::new(); found.len()];
    for (id, name) in found.into_iter().zip(&mut names) {
        log.subject_name(id, name);
    }
    names.sort();
    (names, slices.expect("it ends"))
}

#[test]
fn expensive_a_listing_costs_its_matches_and_the_children_at_its_wildcards() {
    let mut log = Log::in_memory(1, 1);
    for number in 0..150_000 {
        store_at(&mut log, &format!("site.{}.{}", number / 30, number % 30));
    }
    let (all, slices) = list(&log, &["site.>"]);
    assert!(all.len() == 150_000 && slices > 36, "{slices} slices");
    let of_7: Vec<_> = all.into_iter().filter(|it| it.ends_with(b".7")).collect();
    assert_eq!(list(&log, &["site.*.7"]), (of_7.clone(), 3));
    assert_eq!(list(&log, &["*.*.7"]), (of_7.clone(), 3));
    assert_eq!(list(&log, &["site.*.none"]), (Vec::new(), 2));
    assert_eq!(list(&log, &["site.9.7", "site.*.7", "*.*.7"]).0, of_7);
}
