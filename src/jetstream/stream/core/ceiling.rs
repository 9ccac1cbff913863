//! Lets a batch of messages temporarily exceed a stream's limits, and then removes the excess in
//! bulk. *Hot path.*
//!
//! Gain: without this, a stream at its `max_msgs` uses 40 % more CPU time.
//!
//! Invariant: the excess is removed within the call that stores the batch, and the same messages
//! are removed as if the limits were applied after each one. No client can observe the excess.

use super::Core;
use super::limits::MaxTotals;
use crate::consumer::{Claim, Claims, MAX_BACKLOG};
use trunkline_log::{LogState, Sequence};

/// [`Core::enforce_limits`] must be called when either value is exceeded.
#[derive(Clone, Copy, Debug)]
pub(in crate::stream) struct Ceiling {
    /// The number of messages added.
    pub(in crate::stream) added: u64,
    /// The total size of the stream.
    pub(in crate::stream) bytes: u64,
}

/// A batch changes the stream's message count by less than this.
const BATCH_MARGIN: u64 = 1024;

/// Maximum number of ranges removed after a batch. Together they cost half a slice (the bounded
/// amount of work that a stream does at a time).
const RANGES_MAX: usize = 8;

impl Core {
    /// Computes the ceiling for the messages stored from now on.
    #[inline]
    pub(in crate::stream) fn ceiling(&self) -> Ceiling {
        let limits = self.limits();
        if limits.per_subject().is_some() {
            // Each message displaces older ones on its own subject.
            return Ceiling { added: 0, bytes: 0 };
        }
        let Some(max) = limits.max_totals() else {
            return Ceiling {
                added: u64::MAX,
                bytes: u64::MAX,
            };
        };

        let messages = self.state().messages;
        // The excess must not push a consumer's backlog over `MAX_BACKLOG`, beyond which it gets no
        // copies of displaced messages.
        let is_near_backlog_limit =
            !self.consumers.is_empty() && messages.abs_diff(MAX_BACKLOG) < BATCH_MARGIN;
        let slice_removals = if is_near_backlog_limit {
            0
        } else {
            self.removals_per_slice() as u64
        };

        // Allow an eighth of a slice's removals by count. By size, allow 8 bytes per removal: a
        // message counts as more than 16 bytes, so removing that excess takes at most half a slice.
        let max_messages = max.messages.saturating_add(slice_removals / 8);
        Ceiling {
            added: max_messages.saturating_sub(messages),
            bytes: max.bytes.saturating_add(slice_removals * 8),
        }
    }

    /// Removes, range by range, the messages displaced by a batch that ends at `newest`. Stops at
    /// the first message that a consumer may still need. The stream must have no per-subject limit.
    #[inline]
    pub(super) fn displace_ranges(&mut self, newest: Sequence) {
        for _ in 0..RANGES_MAX {
            let Some(max) = self.limits().max_totals() else {
                break;
            };
            let Some(last) = self.last_displaced(max, newest) else {
                break;
            };

            let LogState {
                first, messages, ..
            } = self.state();
            let cause = max.exceeded_limit(messages);
            let claims = self.consumers.claims(&self.log, first, last, false);
            let (claim, last) = claims.claim_at(first);
            if claim != Claim::Free || self.remove_unclaimed(first, last, cause).is_err() {
                break;
            }
        }
    }

    /// Returns where the first range of messages before `newest` that `max` displaces ends. Returns
    /// `None` if there are none, if the excess is about as small as a single message would cause,
    /// or if the messages must be removed one by one.
    #[inline]
    fn last_displaced(&self, max: MaxTotals, newest: Sequence) -> Option<Sequence> {
        let state = self.state();
        let mut messages = state.messages;
        let mut bytes = state.bytes;

        // Small means at most one message, and at most twice the average message size.
        let is_small_excess = messages.saturating_sub(max.messages) <= 1
            && bytes.saturating_sub(max.bytes) <= 2 * bytes / messages.max(1);
        if is_small_excess || self.atomic.has_displacement() || self.log.needs_single_removals() {
            return None;
        }

        let end = newest.min(state.first + Claims::MAX_SPAN);
        let mut last = None;
        for (sequence, _, size) in self.log.sizes(state.first) {
            if sequence >= end || !max.is_exceeded_by(messages, bytes) {
                break;
            }
            messages -= 1;
            bytes -= size;
            last = Some(sequence);
        }
        last
    }
}
