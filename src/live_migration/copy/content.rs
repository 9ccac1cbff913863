//! Verifies the content of a *copy* (a stream on the new servers) against the messages that the
//! leader of its *original* on the old servers serves.
//!
//! Each message is hashed as it is read, and the new side hashes what it has stored, so a message
//! that this run copies is read only once. Messages copied by an earlier run are read again, and so
//! are all messages after the original's leader changes.
//!
//! Invariant: up to [`Verified::last`], each message that the leader has served is in the copy with
//! the same sequence, subject, headers and payload, and with no earlier timestamp.

use super::proof::HOLES_MAX;
use super::provenance::Provenance;
use super::reader::{Batch, Reader};
use super::{Sides, StreamCopy, configs};
use crate::client::{StreamInfo, StreamState};
use crate::failure::{Failure, Result};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::ops::Range;
use std::time::Duration;
use tokio::time::Instant;
use trunkline_api::json::Time;
use trunkline_api::requests::{DigestRequest, DigestShown, MessageDigest};
use trunkline_base::cold::SortCold;

/// How far a copy has been verified. Persisted in the migration record for later runs.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Verified {
    pub(super) created: Time,
    pub(super) leader: String,
    pub(super) last: u64,
    /// Where the verified messages came from.
    pub(super) sightings: Provenance,
}

impl Verified {
    /// The initial state, in which nothing is verified.
    pub(super) fn new(original: &StreamInfo) -> Verified {
        Verified {
            created: configs::created(original),
            leader: original.leader().to_owned(),
            ..Verified::default()
        }
    }

    /// Whether this progress still applies: the stream has the same incarnation and leader.
    pub(crate) fn applies_to(&self, original: &StreamInfo) -> bool {
        self.created == configs::created(original) && self.leader == original.leader()
    }

    pub(crate) fn provenance(&self) -> &Provenance {
        &self.sightings
    }
}

/// The digests of the original's messages from `first` to `last`, as they were read.
pub(super) struct DigestRange<'a> {
    pub(super) first: u64,
    pub(super) last: u64,
    pub(super) digests: &'a [MessageDigest],
    /// Whether later messages may have replaced some of these in the copy.
    pub(super) may_be_replaced: bool,
}

/// Why a copy is not known to be equal to its original.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Difference {
    /// The message with this sequence differs.
    Content(u64),
    /// The original counts this message, but does not serve it.
    Unreadable(u64),
    /// The original counts at least this many messages that it does not serve. It has too many
    /// holes to identify them.
    Unserved(u64),
    /// The original has too many holes to list, and removals during the read could hide a message
    /// that it does not serve.
    Inconclusive,
}

/// Growth factor for the number of sequences that each successive probe of a copy's tail reads.
const PROBE_GROWTH: u64 = 8;

impl StreamCopy {
    /// Whether all of the copy's messages have been verified.
    pub(crate) fn is_verified(&self) -> bool {
        self.verified.last >= self.state.last_seq
    }

    /// Rereads and compares the unverified messages, for at most `time_slice` if it is given.
    pub(crate) async fn verify(
        &mut self,
        sides: &Sides,
        time_slice: Option<Duration>,
    ) -> Result<()> {
        if self.is_verified() {
            return Ok(());
        }

        let _permit = sides.throttle.bulk.acquire().await;
        let last = self.state.last_seq;
        let started_at = Instant::now();
        while !self.is_verified()
            && time_slice.is_none_or(|time_slice| started_at.elapsed() < time_slice)
        {
            let first = self.verified.last + 1;
            let batch = read(&mut self.reader, sides, &self.original, first, last).await?;
            if self.compare(sides, first, last, &batch).await?.is_some() {
                return self.handle_mismatch();
            }
            self.verified.last = batch.last.min(last);
            self.verified.sightings.merge(batch.provenance);
        }
        Ok(())
    }

    /// Returns the first difference between the copy and the original, up to the sequence `last`.
    pub(crate) async fn find_difference(
        &mut self,
        sides: &Sides,
        last: u64,
    ) -> Result<Option<Difference>> {
        let mut unserved = Vec::new();
        let mut served_count = 0;
        let mut expected = 1;
        let mut first = 1;
        while first <= last {
            let batch = read(&mut self.reader, sides, &self.original, first, last).await?;
            if let Some(sequence) = self.compare(sides, first, last, &batch).await? {
                return Ok(Some(Difference::Content(sequence)));
            }
            for &MessageDigest(sequence, ..) in
                batch.digests.iter().filter(|digest| digest.0 <= last)
            {
                if sequence > expected {
                    unserved.push(expected..sequence);
                }
                expected = sequence + 1;
                served_count += 1;
            }
            first = batch.last + 1;
            self.verified.sightings.merge(batch.provenance);
        }
        unserved.push(expected..last + 1);

        // nats-server skips a damaged message without an error, so each gap must be a hole.
        let mut state = sides.old.stream_with(self.name(), &json!({})).await?.state;
        unserved.retain(|gap| !gap.is_empty() && gap.end > state.first_seq);
        if unserved.is_empty() {
            return Ok(None);
        }

        if state.num_deleted <= HOLES_MAX {
            let options = json!({ "deleted_details": true });
            state = sides.old.stream_with(self.name(), &options).await?.state;
            let Some(sequence) = first_counted(&mut state, unserved) else {
                return Ok(None);
            };
            let lists_all_holes = state.deleted.len() as u64 >= state.num_deleted;
            if lists_all_holes {
                return Ok(Some(Difference::Unreadable(sequence)));
            }
        }
        self.compare_counts(sides, last, served_count).await
    }

    /// Checks that the original serves as many messages as it counted before the read began.
    /// `served_count` is the number that it has served up to the sequence `read_through`.
    async fn compare_counts(
        &mut self,
        sides: &Sides,
        read_through: u64,
        mut served_count: u64,
    ) -> Result<Option<Difference>> {
        let last = self.original.state.last_seq;
        let mut first = read_through + 1;
        while first <= last {
            let batch = read(&mut self.reader, sides, &self.original, first, last).await?;
            served_count += batch.digests.partition_point(|digest| digest.0 <= last) as u64;
            first = batch.last + 1;
        }

        let after = sides.old.stream_with(self.name(), &json!({})).await?.state;
        Ok(judge_count(&self.original.state, served_count, &after))
    }

    /// Detects an original that lost its last messages and reused their sequences. Two histories
    /// that share one message also share all earlier ones, so it is enough to compare the newest
    /// message that both still have.
    pub(super) async fn check_history(&mut self, sides: &Sides) -> Result<()> {
        let mut last = self.state.last_seq;
        let mut count = 1;
        let oldest = self.original.state.first_seq.max(1);
        while last >= oldest {
            let start = (last + 1).saturating_sub(count).max(oldest);
            let mut first = start;
            let mut found_message = false;
            while first <= last {
                // Read with gets, and without replacing earlier messages.
                let batch = Reader::default()
                    .read(sides, &self.original, first, last, false, false)
                    .await?;
                if self.compare(sides, first, last, &batch).await?.is_some() {
                    return self.invalidate("the stream has reused sequences");
                }
                first = batch.last + 1;
                found_message = found_message || batch.messages > 0;
            }
            if found_message {
                break;
            }
            last = start - 1;
            count = count.saturating_mul(PROBE_GROWTH);
        }
        Ok(())
    }

    pub(super) fn handle_mismatch<T>(&mut self) -> Result<T> {
        let reason = "the copy differs from what the old leader serves";
        // The copy may have replaced a message that the original has kept, so make the next attempt
        // without replacing messages.
        self.is_conservative |= self.original.config.parsed.max_msgs_per_subject > 0;
        if std::mem::replace(&mut self.had_mismatch, true) {
            Err(Failure::permanent(format!(
                "{reason}, also in a second copy"
            )))
        } else {
            self.invalidate(reason)
        }
    }

    async fn compare(
        &self,
        sides: &Sides,
        first: u64,
        last: u64,
        batch: &Batch,
    ) -> Result<Option<u64>> {
        let range = DigestRange {
            first,
            last: batch.last.min(last),
            digests: &batch.digests[..batch.digests.partition_point(|digest| digest.0 <= last)],
            may_be_replaced: false,
        };
        range.first_difference(sides, self.name()).await
    }
}

/// Returns the first sequence in `unserved` that is not among the holes that `state` lists.
fn first_counted(state: &mut StreamState, unserved: Vec<Range<u64>>) -> Option<u64> {
    if state.messages == 0 {
        return None;
    }
    state.deleted.sort_cold();
    unserved
        .into_iter()
        .flat_map(|gap| gap.start.max(state.first_seq)..gap.end)
        .find(|sequence| state.deleted.binary_search(sequence).is_err())
}

/// Judges a read that returned `served_count` of the messages that `before` counts. Each message
/// that the stream has removed since then can explain one that is missing.
fn judge_count(before: &StreamState, served_count: u64, after: &StreamState) -> Option<Difference> {
    let missing = before.messages.saturating_sub(served_count);
    if missing == 0 {
        return None;
    }

    let added = after.last_seq.saturating_sub(before.last_seq);
    let removed = (before.messages + added).saturating_sub(after.messages);
    if missing > removed {
        Some(Difference::Unserved(missing - removed))
    } else {
        Some(Difference::Inconclusive)
    }
}

async fn read(
    reader: &mut Reader,
    sides: &Sides,
    original: &StreamInfo,
    first: u64,
    last: u64,
) -> Result<Batch> {
    // A bulk read, in which messages do not replace earlier ones.
    let batch = reader
        .read(sides, original, first, last, true, false)
        .await?;
    sides
        .record_and_throttle(0, batch.records.len() as u64)
        .await;
    Ok(batch)
}

impl DigestRange<'_> {
    /// Returns the first sequence that differs. A message that only the copy has does not count,
    /// because the original has since removed it.
    pub(super) async fn first_difference(
        &self,
        sides: &Sides,
        stream: &str,
    ) -> Result<Option<u64>> {
        let mut first = self.first;
        let mut rest = self.digests;
        let mut wants_details = false;
        while !rest.is_empty() {
            let request = json!(DigestRequest {
                first,
                last: self.last,
                details: wants_details
            });
            let stored: DigestShown = sides
                .new
                .request(&format!("STREAM.FILL.{stream}"), &request)
                .await?;
            if stored.next <= first {
                return Err(Failure::permanent(
                    "the new side needs Trunkline 0.6 or later",
                ));
            }

            let (current, remaining) =
                rest.split_at(rest.partition_point(|digest| digest.0 < stored.next));
            let mut expected = DigestShown::default();
            for digest in current {
                expected.add(*digest);
            }
            if (expected.messages, expected.sum) != (stored.messages, stored.sum) {
                // The sums differ. Repeat the request, now for the digest of each message.
                if !wants_details {
                    wants_details = true;
                    continue;
                }
                for MessageDigest(sequence, time, hash) in current.iter().copied() {
                    let found = stored
                        .details
                        .binary_search_by_key(&sequence, |digest| digest.0);
                    let is_mismatch = match found.map(|index| stored.details[index]) {
                        // The copy keeps timestamps monotonic, so its timestamp may be later.
                        Ok(copy) => copy.2 != hash || copy.1 < time,
                        Err(_) if self.may_be_replaced => false,
                        Err(_) => sides.old.message(stream, sequence, None).await?.is_some(),
                    };
                    if is_mismatch {
                        return Ok(Some(sequence));
                    }
                }
            }
            first = stored.next;
            rest = remaining;
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removals_during_a_read_never_prove_that_a_missing_message_was_removed() {
        let state = |messages, last_seq| StreamState {
            messages,
            last_seq,
            ..StreamState::default()
        };
        let before = state(10, 100);

        assert_eq!(judge_count(&before, 10, &state(3, 200)), None);
        assert_eq!(
            judge_count(&before, 9, &before),
            Some(Difference::Unserved(1))
        );
        assert_eq!(
            judge_count(&before, 7, &state(14, 105)),
            Some(Difference::Unserved(2))
        );
        assert_eq!(
            judge_count(&before, 9, &state(10, 101)),
            Some(Difference::Inconclusive)
        );
    }
}
