//! Finds the messages in a short range that consumers still need, using only their sequences. A
//! consumer's need for a message is its *claim*. A work queue or interest stream thus queries each
//! consumer once per range, instead of once per message. *Hot path.*
//!
//! Gain: without this, the `stream-queue-4` benchmark uses 10 % more CPU time.

use super::Consumer;
use trunkline_log::Sequence;

/// The claims of consumers on up to [`Claims::MAX_SPAN`] sequences. Bit `n` of each mask stands for
/// the sequence `first + n`.
#[derive(Clone, Copy, Debug)]
pub struct Claims {
    first: Sequence,
    last: Sequence,
    needed: u64,
    unknown: u64,
}

/// The claim on one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Claim {
    /// A consumer needs the message.
    Needed,
    /// No consumer needs the message, and none has to be notified of its removal.
    Free,
    /// The consumers must be queried with the message's subject, and notified of its removal.
    Unknown,
}

impl Claims {
    pub const MAX_SPAN: u64 = u64::BITS as u64;

    /// Creates empty claims for a range that starts at `first` and ends at `last` at the latest.
    pub fn empty(first: Sequence, last: Sequence) -> Claims {
        Claims {
            first,
            last: last.min(first + (Claims::MAX_SPAN - 1)),
            needed: 0,
            unknown: 0,
        }
    }

    pub fn last(&self) -> Sequence {
        self.last
    }

    /// Returns the number of sequences covered.
    pub fn span(&self) -> usize {
        usize::try_from(self.last - self.first + 1).unwrap_or(usize::MAX)
    }

    /// Whether every message is needed, so that further claims cannot change the result.
    pub fn are_all_needed(&self) -> bool {
        self.needed == self.mask_from(self.first)
    }

    /// Marks every message as `Unknown`, unless it is or becomes `Needed`.
    pub fn mark_all_unknown(&mut self) {
        self.unknown = u64::MAX;
    }

    /// Returns the claim on `sequence`, and the last sequence of the run of messages with the same
    /// claim.
    pub fn claim_at(&self, sequence: Sequence) -> (Claim, Sequence) {
        let shift = sequence - self.first;
        let needed = self.needed >> shift;
        let unknown = self.unknown >> shift;
        let (claim, same_claim_mask) = match (needed & 1, unknown & 1) {
            (1, _) => (Claim::Needed, needed),
            (_, 1) => (Claim::Unknown, unknown & !needed),
            _ => (Claim::Free, !(needed | unknown)),
        };
        let last = sequence + u64::from(same_claim_mask.trailing_ones()) - 1;
        (claim, last.min(self.last))
    }

    /// Returns the mask of `sequence` and all later sequences in the range.
    fn mask_from(&self, sequence: Sequence) -> u64 {
        if sequence > self.last {
            return 0;
        }
        let range_mask = u64::MAX >> (Claims::MAX_SPAN - 1 - (self.last - self.first));
        range_mask & (u64::MAX << sequence.saturating_sub(self.first))
    }
}

impl Consumer {
    /// Adds this consumer's claims. If `is_work_done`, the work on these messages is finished, so a
    /// consumer that serves clients does not need them. Returns the number of sequences looked up.
    pub fn claim(&self, claims: &mut Claims, is_work_done: bool) -> usize {
        let first = claims.first;
        let last = claims.last;

        // In these cases, sequences alone do not show what the consumer needs.
        let has_simple_cursor =
            self.cursor.is_prepared() && self.cursor.last_per_subject_end() == 0;
        if !has_simple_cursor || self.progress.given_up().overlaps(first, last) {
            claims.mark_all_unknown();
            return 0;
        }

        // Find the messages that are undelivered or pending.
        let undelivered = claims.mask_from(self.cursor.next());
        let oldest_pending = self.first_pending().unwrap_or(Sequence::MAX);
        let mut pending = 0;
        let mut lookups = 0;
        for sequence in oldest_pending.max(first)..self.cursor.next().min(last + 1) {
            let is_pending = self.progress.pending().get(sequence).is_some();
            pending |= u64::from(is_pending) << (sequence - first);
            lookups += 1;
        }

        // The consumer must be notified of their removal, and of that of deferred messages.
        claims.unknown |= undelivered | pending;
        if self.may_defer_up_to(last) {
            claims.unknown |= claims.mask_from(self.progress.floor().stream_sequence + 1);
        }

        // Some of them are needed whatever their subjects are.
        if !(is_work_done && self.config.serves_clients()) {
            if self.filter().is_all() {
                claims.needed |= undelivered;
            }
            if self.filter().is_all() || oldest_pending >= self.filtered_since {
                claims.needed |=
                    pending & claims.mask_from(self.progress.floor().stream_sequence + 1);
            }
        }
        lookups
    }
}
