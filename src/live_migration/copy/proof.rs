//! Proves that a *copy* (a stream on the new servers) has exactly the messages of its *original* on
//! the old servers.
//!
//! The original does not announce removals. The `content` module shows that the copy is a superset
//! of the original, so equal counts at the same last sequence prove equality. Surplus messages are
//! found from the original's list of deleted sequences (holes) or, if that would be too long, from
//! per-subject counts.

use super::session::Session;
use super::{Sides, StreamCopy};
use crate::client::{Side, StreamInfo, StreamState};
use crate::failure::Result;
use crate::tasks;
use serde_json::json;
use std::collections::HashMap;
use std::hash::BuildHasher;
use tokio::time::Instant;
use trunkline_api::requests::FillRecord;
use trunkline_base::cold::SortCold;
use trunkline_log::Change;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Proof {
    /// Equal up to the copy's last sequence. The original may have later messages.
    Equal,
    /// Inconclusive: the original changed in the meantime, or its responses are inconsistent.
    Inconclusive,
}

/// If the original has at most this many holes, their list is always requested. That is fast, and
/// proves more than a count.
const FEW_HOLES: u64 = 20_000;
/// Maximum length of a requested list of holes. Each takes about 8 bytes, and the original accepts
/// no messages while it builds the list.
pub(super) const HOLES_MAX: u64 = 500_000;
/// Limits on the number of concurrent requests that check whether the original still has a message.
const CHECKS_MIN: usize = 4;
const CHECKS_MAX: usize = 256;

/// What the copy must contain, according to one response of the original.
struct Expected {
    /// The state that the original reported.
    original: StreamState,
    /// The original has no message before this sequence.
    first_seq: u64,
    /// The copy's last sequence at the time of the response. `holes` and `messages` end there.
    last_seq: u64,
    /// The original's deleted sequences, in ascending order.
    holes: Vec<u64>,
    /// Whether `holes` is complete: the list was requested, or the original has no holes.
    knows_holes: bool,
    /// The number of messages that the copy must have, if that can be determined.
    messages: Option<u64>,
}

impl Expected {
    fn new(original: StreamState, mut holes: Vec<u64>, has_list: bool, last_seq: u64) -> Expected {
        let first_seq = match original.messages {
            0 => original.last_seq + 1,
            _ => original.first_seq,
        };
        holes.retain(|hole| *hole <= last_seq);
        let knows_holes = has_list || original.num_deleted == 0;

        // If the original is ahead of the copy, its count includes later messages.
        let messages = if original.last_seq == last_seq {
            Some(original.messages)
        } else {
            knows_holes.then(|| (last_seq + 1).saturating_sub(first_seq + holes.len() as u64))
        };
        Expected {
            original,
            first_seq,
            last_seq,
            holes,
            knows_holes,
            messages,
        }
    }

    /// Whether a copy with these totals may still have messages that the original has removed.
    fn may_have_surplus(&self, copy_messages: u64, copy_bytes: u64) -> bool {
        let Some(messages) = self.messages else {
            return true;
        };

        // Without the list of holes, an equal count is trusted only if the sizes are equal too.
        let count_suffices = self.knows_holes || self.original.bytes == copy_bytes;
        copy_messages > messages || copy_messages == messages && !count_suffices
    }
}

impl StreamCopy {
    /// Removes from the copy what the original has removed, and compares the two.
    pub(crate) async fn prove(&mut self, sides: &Sides) -> Result<Proof> {
        let mut request_holes = self.original.state.num_deleted <= FEW_HOLES;
        // Fetching long lists for many streams at once would use too much memory.
        let _permit = if request_holes {
            None
        } else {
            sides.throttle.bulk.acquire().await.ok()
        };

        // Runs at most twice: without the list of holes, and then with it.
        loop {
            let expected = self.query_original(sides, request_holes).await?;

            // Apply the removals that the response reveals.
            let mut session = self.take_session(sides).await?;
            if self.state.messages > 0 && self.state.first_seq < expected.first_seq {
                let removal = Change::Remove(0, expected.first_seq - 1);
                session.write(&FillRecord::Change(removal));
            }
            remove_sequences(&mut session, &expected.holes);
            session.finish().await?;

            // Find any other removals, preferably from the list of holes.
            if expected.may_have_surplus(session.state.messages, session.state.bytes) {
                if !expected.knows_holes && expected.original.num_deleted <= HOLES_MAX {
                    request_holes = true;
                    self.commit(session).await?;
                    continue;
                }
                remove_surplus_of_subjects(sides, self.name(), &mut session).await?;
            }

            self.commit(session).await?;
            return self.conclude_proof(&expected);
        }
    }

    /// Fetches the original's state, and checks that the copy's history is still valid.
    async fn query_original(&mut self, sides: &Sides, request_holes: bool) -> Result<Expected> {
        let options = json!({ "deleted_details": request_holes });
        let mut info = sides.old.stream_with(self.name(), &options).await?;
        let mut holes = std::mem::take(&mut info.state.deleted);
        holes.sort_cold();
        self.observe(info);
        self.proved_at = Instant::now();

        let original = self.original.state.clone();
        let last_seq = self.state.last_seq;
        if let Some(reason) = self.invalid_reason {
            return self.invalidate(reason);
        }
        if original.last_seq < last_seq {
            return self.handle_contradiction("the stream has lost its last messages");
        }
        if u64::try_from(original.last_ts.nanos()).is_ok_and(|time| time > self.state.last_time) {
            self.check_history(sides).await?;
        }

        Ok(Expected::new(original, holes, request_holes, last_seq))
    }

    /// Concludes the proof, after all removals have been committed to the copy.
    fn conclude_proof(&mut self, expected: &Expected) -> Result<Proof> {
        let mut is_equal = false;
        // A new session reloads the copy's state, so the last sequence may have changed.
        if self.state.last_seq == expected.last_seq
            && let Some(messages) = expected.messages
        {
            if self.state.messages < messages {
                return self
                    .handle_contradiction("the copy lacks messages, which `--verify` can name");
            }
            is_equal = self.state.messages == messages;
        }

        self.contradicted_since = None;
        if is_equal && self.is_verified() {
            Ok(Proof::Equal)
        } else {
            Ok(Proof::Inconclusive)
        }
    }
}

/// Removes `sequences`, which must be in ascending order, from the copy.
fn remove_sequences(session: &mut Session, sequences: &[u64]) {
    for run in sequences.chunk_by(|previous, next| previous + 1 == *next) {
        let removal = Change::Remove(run[0], run[run.len() - 1]);
        session.write(&FillRecord::Change(removal));
    }
}

/// For each subject with more messages in the copy, removes those that the original no longer has.
async fn remove_surplus_of_subjects(
    sides: &Sides,
    name: &str,
    session: &mut Session,
) -> Result<()> {
    // Hashes use less memory than subjects. A collision only leaves the proof inconclusive.
    let hasher = std::hash::RandomState::new();
    let mut original_counts = HashMap::new();
    for_each_subject(&sides.old, name, |subject, count| {
        original_counts.insert(hasher.hash_one(subject), count);
    })
    .await?;

    let mut surpluses = Vec::new();
    for_each_subject(&sides.new, name, |subject, count| {
        let original_count = *original_counts
            .get(&hasher.hash_one(&subject))
            .unwrap_or(&0);
        if count > original_count {
            surpluses.push((subject, count - original_count));
        }
    })
    .await?;

    for (subject, surplus) in surpluses {
        remove_surplus(&sides.old, name, subject, surplus, session).await?;
    }
    session.finish().await
}

/// Asks the original for the copy's messages on `subject`, and removes those that it lacks, until
/// `surplus` are found. Starts with the oldest, which are the most likely to have been removed.
async fn remove_surplus(
    old: &Side,
    name: &str,
    subject: String,
    mut surplus: u64,
    session: &mut Session,
) -> Result<()> {
    let filters = [subject];
    let last = session.state.last_seq;
    let mut next = 1;
    while surplus > 0 && next <= last {
        let found = session.find(next, last, &filters).await?;
        let sequences: Vec<u64> = found
            .ranges
            .iter()
            .flat_map(|&(from, to)| from..=to)
            .collect();

        let mut unchecked = &sequences[..];
        while surplus > 0 && !unchecked.is_empty() {
            let batch_len = usize::try_from(surplus)
                .unwrap_or(CHECKS_MAX)
                .clamp(CHECKS_MIN, CHECKS_MAX);
            let batch;
            (batch, unchecked) = unchecked.split_at(batch_len.min(unchecked.len()));

            let checks = batch.iter().map(async |sequence: &u64| {
                let message = old.message(name, *sequence, None).await?;
                Ok(message.is_none().then_some(*sequence))
            });
            let removed: Vec<u64> = tasks::try_all(checks)
                .await?
                .into_iter()
                .flatten()
                .collect();
            surplus = surplus.saturating_sub(removed.len() as u64);
            remove_sequences(session, &removed);
        }
        next = found.next;
    }
    Ok(())
}

/// Calls `visit` with each subject of a stream and its message count, fetching page after page.
async fn for_each_subject(
    side: &Side,
    stream: &str,
    mut visit: impl FnMut(String, u64),
) -> Result<()> {
    let mut offset = 0;
    loop {
        let options = json!({ "subjects_filter": ">", "offset": offset });
        let StreamInfo { state, total, .. } = side.stream_with(stream, &options).await?;
        let page_len = state.subjects.len();
        for (subject, count) in state.subjects {
            visit(subject, count);
        }

        offset += page_len;
        if page_len == 0 || offset >= total {
            return Ok(());
        }
    }
}
