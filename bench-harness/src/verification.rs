//! Verifies that each receiver got all messages of each publisher, once and in order.
//!
//! - [`Track`] verifies one publisher at one subscriber that gets all messages of its class (group
//!   of subjects). Its result is exact.
//! - [`GroupTrack`] verifies one publisher at one member of a queue group. The members are summed
//!   at the end. Losses alone or duplicates alone are counted exactly. If there are both, it finds
//!   at least one of each.
//! - [`PendingRequests`] verifies the responses to one requester. Its result is exact.
//!
//! Sequences are 32 bits and wrap. Memory grows only with gaps, up to a limit. `record` is a *hot
//! path*.
//!
//! The sequence of a damaged delivery is unknown, so it appears here as missing, and the caller
//! accounts for it.

use crate::record::Verdict;
use crate::sequence_set::SequenceSet;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::SystemTime;

/// Tracks the sequences from one publisher at one subscriber.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Track {
    /// The next sequence in order, without wrapping.
    next: u64,
    /// Allocated when the first sequence arrives out of order.
    trouble: Option<Box<Anomalies>>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Anomalies {
    /// The skipped sequences. Each entry is the half-open range `key..value`.
    gaps: BTreeMap<u64, u64>,
    /// Messages in gaps that were evicted because of `GAPS_MAX`.
    lost: u64,
    duplicated: u64,
    disordered: u64,
    unexpected: u64,
    /// The first gap, and when it appeared.
    #[serde(default)]
    first_gap: Option<(Range<u64>, SystemTime)>,
}

impl Track {
    #[inline]
    pub fn record(&mut self, sequence: u32) {
        #[expect(clippy::cast_possible_truncation, reason = "the sequence's own width")]
        let is_next = sequence == self.next as u32;
        if is_next {
            self.next += 1;
        } else {
            self.record_anomaly(sequence)
        }
    }

    #[cold]
    fn record_anomaly(&mut self, sequence: u32) {
        let anomalies = self.trouble.get_or_insert_default();
        match unwrap_sequence(self.next, sequence) {
            Some(later) if later > self.next => {
                anomalies.add_gap(self.next, later);
                let gap = || (self.next..later, SystemTime::now());
                anomalies.first_gap.get_or_insert_with(gap);
                self.next = later + 1;
            }
            Some(earlier) => anomalies.record_late(earlier),
            None => anomalies.unexpected += 1,
        }
    }

    /// The messages of the first gap that never arrived, if that gap appeared before `time`.
    pub fn lost_before(&self, time: SystemTime) -> u64 {
        let Some(anomalies) = &self.trouble else {
            return 0;
        };
        match &anomalies.first_gap {
            Some((gap, at)) if *at < time => {
                let remaining = anomalies.gaps.range(gap.clone());
                remaining.map(|(first, end)| end - first).sum()
            }
            _ => 0,
        }
    }

    /// Like [`verdict`](Self::verdict), but the `optional` sequences need not have arrived.
    pub fn verdict_except(&self, sent: u64, optional: &SequenceSet, is_complete: bool) -> Verdict {
        let gaps = self.trouble.iter().flat_map(|anomalies| &anomalies.gaps);
        let tail = is_complete.then_some(self.next..sent.max(self.next));
        let missing = gaps.map(|(first, end)| *first..*end).chain(tail);
        let excused: u64 = missing.map(|range| optional.count_in_range(range)).sum();
        let mut verdict = self.verdict(sent, is_complete);
        verdict.lost = verdict.lost.saturating_sub(excused);
        verdict
    }

    /// The result for `sent` messages. If the run was not complete, messages after the last
    /// delivery do not count as lost.
    pub fn verdict(&self, sent: u64, is_complete: bool) -> Verdict {
        let mut verdict = Verdict::default();
        let missing_tail = sent.saturating_sub(self.next);
        verdict.lost = if is_complete { missing_tail } else { 0 };
        verdict.unexpected = self.next.saturating_sub(sent);
        if let Some(anomalies) = &self.trouble {
            let gaps = anomalies.gaps.iter().map(|(first, end)| end - first);
            // A sequence beyond `sent` opens a gap that includes messages that were never sent.
            // Those are not lost.
            let never_sent = anomalies
                .gaps
                .iter()
                .map(|(first, end)| end.saturating_sub(sent.max(*first)));
            let never_sent = never_sent.sum::<u64>();
            verdict.lost += anomalies.lost + gaps.sum::<u64>() - never_sent;
            verdict.unexpected =
                verdict.unexpected.saturating_sub(never_sent) + anomalies.unexpected;
            verdict.duplicated = anomalies.duplicated;
            verdict.disordered = anomalies.disordered;
        }
        verdict
    }
}

impl Anomalies {
    fn add_gap(&mut self, from: u64, to: u64) {
        self.gaps.insert(from, to);
        if self.gaps.len() > GAPS_MAX
            && let Some((first, end)) = self.gaps.pop_first()
        {
            self.lost += end - first;
        }
    }

    /// Handles a sequence below the expected one, which either fills a gap or is a duplicate.
    fn record_late(&mut self, sequence: u64) {
        let gap = self.gaps.range(..=sequence).next_back();
        let Some((first, end)) = gap
            .map(|(first, end)| (*first, *end))
            .filter(|(_, end)| sequence < *end)
        else {
            self.duplicated += 1;
            return;
        };
        self.disordered += 1;
        self.gaps.remove(&first);
        if first < sequence {
            self.gaps.insert(first, sequence);
        }
        if sequence + 1 < end {
            self.gaps.insert(sequence + 1, end);
        }
    }
}

/// Tracks the sequences from one publisher at one queue group member, or at several members
/// combined.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupTrack {
    /// One more than the highest sequence so far, without wrapping.
    above: u64,
    count: u64,
    /// The wrapping sums of the sequences and of their squares. If one message was lost and another
    /// duplicated, the count is right, but the sums are not.
    sum: u64,
    squares: u64,
    /// Sequences that arrived after a higher one.
    late: u64,
    unexpected: u64,
}

impl GroupTrack {
    #[inline]
    pub fn record(&mut self, sequence: u32) {
        let Some(sequence) = unwrap_sequence(self.above, sequence) else {
            self.unexpected += 1;
            return;
        };
        self.count += 1;
        self.sum = self.sum.wrapping_add(sequence);
        self.squares = self.squares.wrapping_add(sequence.wrapping_mul(sequence));
        if sequence >= self.above {
            self.above = sequence + 1;
        } else {
            self.late += 1;
        }
    }

    pub fn add(&mut self, other: &GroupTrack) {
        self.above = self.above.max(other.above);
        self.count += other.count;
        self.sum = self.sum.wrapping_add(other.sum);
        self.squares = self.squares.wrapping_add(other.squares);
        self.late += other.late;
        self.unexpected += other.unexpected;
    }

    /// The result of the whole group, given the set of sequences that it `received`. The `optional`
    /// ones need not have arrived.
    pub fn exact_verdict(
        &self,
        sent: u64,
        received: &SequenceSet,
        optional: &SequenceSet,
        is_complete: bool,
    ) -> Verdict {
        let received_in_range = received.count_in_range(0..sent);
        let missing = sent.saturating_sub(received_in_range + optional.difference_len(received));
        let duplicated = self.count.saturating_sub(received.len());
        Verdict {
            lost: u64::from(is_complete) * missing,
            duplicated,
            disordered: self.late.saturating_sub(duplicated),
            unexpected: self.unexpected + received.len() - received_in_range,
            ..Verdict::default()
        }
    }

    /// The result of the whole group for `sent` messages.
    pub fn verdict(&self, sent: u64, is_complete: bool) -> Verdict {
        let mut verdict = Verdict {
            duplicated: self.count.saturating_sub(sent),
            unexpected: self.unexpected,
            ..Verdict::default()
        };
        if is_complete {
            verdict.lost = sent.saturating_sub(self.count);
            if self.count == sent && (self.sum, self.squares) != expected_sums(sent) {
                verdict.lost = 1;
                verdict.duplicated = 1;
            }
        }
        // A duplicate was also counted as late. Subtract it, so that it does not count twice.
        verdict.disordered = self.late.saturating_sub(verdict.duplicated);
        verdict
    }
}

/// The sums of the numbers less than `count`, and of their squares, modulo 2^64.
fn expected_sums(count: u64) -> (u64, u64) {
    let n = u128::from(count);
    let last = n.saturating_sub(1);
    let sum = n * last / 2;
    // No overflow with less than 2^41 messages. The limit is 10^12.
    let squares = last * n * (2 * n).saturating_sub(1) / 6;
    let low = |value: u128| u64::try_from(value & u128::from(u64::MAX)).unwrap_or(0);
    (low(sum), low(squares))
}

/// Tracks one requester's unanswered requests.
#[derive(Debug, Clone, Default)]
pub struct PendingRequests {
    /// The oldest unanswered request. All earlier ones are answered.
    first: u64,
    /// For each request from `first` on, whether it is still unanswered.
    is_pending: VecDeque<bool>,
    count: u64,
    /// Repeated responses, and responses to requests that do not exist.
    duplicated: u64,
    unexpected: u64,
}

impl PendingRequests {
    /// Adds a request. Requests have consecutive sequences.
    pub fn record_request(&mut self) {
        self.is_pending.push_back(true);
        self.count += 1;
    }

    /// Records a response. Returns whether it was the first for its request.
    pub fn record_response(&mut self, sequence: u32) -> bool {
        let offset = unwrap_sequence(self.first, sequence);
        let Some(offset) = offset.and_then(|sequence| sequence.checked_sub(self.first)) else {
            self.duplicated += 1;
            return false;
        };
        let pending = usize::try_from(offset)
            .ok()
            .and_then(|offset| self.is_pending.get_mut(offset));
        match pending {
            Some(pending) if *pending => *pending = false,
            Some(_) => {
                self.duplicated += 1;
                return false;
            }
            None => {
                self.unexpected += 1;
                return false;
            }
        }
        self.count -= 1;
        while self.is_pending.front() == Some(&false) {
            self.is_pending.pop_front();
            self.first += 1;
        }
        true
    }

    /// The number of requests without a response.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// The number of requests without a response whose sequences are in `range`.
    pub fn count_in_range(&self, range: Range<u64>) -> u64 {
        let index = |sequence: u64| {
            let offset = sequence.saturating_sub(self.first);
            usize::try_from(offset).map_or(self.is_pending.len(), |offset_index| {
                offset_index.min(self.is_pending.len())
            })
        };
        let flags = self.is_pending.range(index(range.start)..index(range.end));
        flags.filter(|is_waiting| **is_waiting).count() as u64
    }

    /// The result. If the run was not complete, open requests do not count as unanswered.
    pub fn verdict(&self, is_complete: bool) -> Verdict {
        Verdict {
            unanswered: if is_complete { self.count } else { 0 },
            duplicated: self.duplicated,
            unexpected: self.unexpected,
            ..Verdict::default()
        }
    }
}

/// Adds another receiver's results. Saturates, because records come from files and may hold any
/// numbers.
pub fn add(total: &mut Verdict, part: &Verdict) {
    let Verdict {
        lost,
        duplicated,
        disordered,
        damaged,
        unexpected,
        unanswered,
        uncertain,
    } = part;
    total.lost = total.lost.saturating_add(*lost);
    total.duplicated = total.duplicated.saturating_add(*duplicated);
    total.disordered = total.disordered.saturating_add(*disordered);
    total.damaged = total.damaged.saturating_add(*damaged);
    total.unexpected = total.unexpected.saturating_add(*unexpected);
    total.unanswered = total.unanswered.saturating_add(*unanswered);
    total.uncertain = total.uncertain.saturating_add(*uncertain);
}

/// The sequence nearest to `reference` whose low 32 bits are `sequence`. `None` if it would be
/// negative.
#[inline]
fn unwrap_sequence(reference: u64, sequence: u32) -> Option<u64> {
    #[expect(clippy::cast_possible_truncation, reason = "the sequence's own width")]
    let distance = sequence.wrapping_sub(reference as u32).cast_signed();
    reference.checked_add_signed(i64::from(distance))
}

/// Maximum number of gaps remembered per track.
const GAPS_MAX: usize = 65_536;

#[cfg(test)]
#[path = "verification_tests.rs"]
mod tests;
