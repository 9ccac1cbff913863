//! Counts the dead letters in the streams that this server reports on (see `snapshot`).
//!
//! A dead letter is any message on a subject that some consumer uses as its dead letter subject.
//! Consumers that share a subject are not distinguished.
//!
//! Dead letters that the stream transforms to a random subject are not counted. After a restart,
//! the count is an upper bound until the stream is first used.

use crate::reply::Rejection;
use crate::surveyor::{AccountStreams, Scan};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use trunkline_base::budget::Meter;
use trunkline_base::ids::{AccountId, ShardId};
use trunkline_base::subject::matches;
use trunkline_jetstream::api::{ConsumerInfo, StreamInfo};
use trunkline_jetstream::host::StoredSubject;
use trunkline_jetstream::patterns::Patterns;

/// The dead letters on one subject.
#[derive(Clone, Debug, Serialize)]
pub struct DeadLetters {
    pub account: String,
    pub(crate) stream: String,
    pub subject: String,
    /// The subject under which some of them are stored. It is `subject` while any letter is older
    /// than the stream's transform.
    stored_as: String,
    #[serde(flatten)]
    pub stored: StoredSubject,
    /// Whether a durable consumer of their stream has acknowledged all of them.
    pub(super) is_handled: bool,
}

impl DeadLetters {
    /// Adds the letters that are stored under another subject.
    fn add(&mut self, other: &DeadLetters) {
        // The stream is not loaded, so both have the totals of all its subjects.
        if !self.stored.is_exact || !other.stored.is_exact {
            return;
        }

        let stored = &mut self.stored;
        stored.messages += other.stored.messages;
        stored.last_seq = stored.last_seq.max(other.stored.last_seq);
        stored.oldest = stored.oldest.min(other.stored.oldest);
        stored.newest = stored.newest.max(other.stored.newest);
        self.is_handled &= other.is_handled;
    }
}

/// Counts the dead letters on `subjects` in one account, keyed by stream. Only the streams in
/// `counted`, which this server reports on, are searched.
pub(super) async fn count(
    scan: &Scan<'_>,
    id: AccountId,
    account: &str,
    subjects: BTreeSet<&str>,
    account_streams: &AccountStreams,
    counted: &[&StreamInfo],
    consumers: &BTreeMap<String, Vec<ConsumerInfo>>,
) -> Result<BTreeMap<String, Vec<DeadLetters>>, Rejection> {
    let mut by_stream: BTreeMap<String, Vec<DeadLetters>> = BTreeMap::new();
    for (shard, candidates) in candidates_by_shard(&subjects, account_streams, counted) {
        let pairs: Vec<[String; 2]> = candidates
            .iter()
            .map(|candidate| [candidate.stream.clone(), candidate.stored_as.clone()])
            .collect();
        let stored = scan.stored_subjects(shard, id, &pairs).await?;

        for (candidate, stored) in candidates.into_iter().zip(stored) {
            let Some(stored) = stored else {
                continue;
            };
            let Candidate {
                stream,
                subject,
                stored_as,
            } = candidate;
            let mut stream_consumers = consumers.get(&stream).into_iter().flatten();
            let letters = DeadLetters {
                is_handled: stream_consumers
                    .any(|consumer| has_handled(consumer, &stored_as, stored.last_seq)),
                account: account.to_owned(),
                stream: stream.clone(),
                subject,
                stored_as,
                stored,
            };

            let rows = by_stream.entry(stream).or_default();
            match rows.last_mut() {
                Some(row) if row.subject == letters.subject => row.add(&letters),
                _ => rows.push(letters),
            }
        }
    }
    Ok(by_stream)
}

/// A stream that may hold the dead letters of a subject.
struct Candidate {
    stream: String,
    subject: String,
    stored_as: String,
}

/// Finds the stream for each of `subjects`, and groups them by shard.
fn candidates_by_shard(
    subjects: &BTreeSet<&str>,
    account_streams: &AccountStreams,
    counted: &[&StreamInfo],
) -> BTreeMap<ShardId, Vec<Candidate>> {
    let mut by_shard: BTreeMap<ShardId, Vec<Candidate>> = BTreeMap::new();
    if subjects.is_empty() {
        return by_shard;
    }

    let mut patterns = Patterns::default();
    let meter = Meter::default();
    for (index, info) in (0..).zip(counted) {
        if info.state.messages > 0 {
            for pattern in &info.config.subjects {
                patterns.insert(pattern.as_bytes(), index);
            }
        }
    }

    for subject in subjects {
        let Some(&index) = patterns.matching(subject.as_bytes(), &meter).first() else {
            continue;
        };
        let config = &counted[index as usize].config;
        let candidates = by_shard
            .entry(account_streams.shards[&config.name])
            .or_default();

        // Letters that are older than a transform have kept their subject.
        let transform = config.subject_transform.as_ref();
        let transformed = transform.and_then(|rule| rule.result_filter(subject));
        let mut stored_subjects = vec![(*subject).to_owned()];
        stored_subjects.extend(transformed);
        stored_subjects.dedup();
        for stored_as in stored_subjects {
            candidates.push(Candidate {
                stream: config.name.clone(),
                subject: (*subject).to_owned(),
                stored_as,
            });
        }
    }
    by_shard
}

fn has_handled(consumer: &ConsumerInfo, subject: &str, last_seq: u64) -> bool {
    let matches_subject = |filter: &str| matches(filter.as_bytes(), subject.as_bytes());
    let mut filters = consumer.config.filters();
    consumer.config.is_durable()
        && consumer.last_acked() >= last_seq
        // A consumer that started after the dead letters has never seen them.
        && consumer.has_delivered()
        && (filters.clone().next().is_none() || filters.any(matches_subject))
}
