//! How far a batch of messages may go beyond the limits of a stream, and how room is made
//! for it then. *Hot path.*
//!
//! Gain: a stream that is at its `max_msgs` takes 40 % more processor time without it.
//!
//! Invariant: room is made within the call that stores the batch, and the messages that go
//! are those that would go if it were made after each one. So no client sees the excess.

use super::Core;
use super::removals::exceeded_limit;
use crate::consumer::{Claim, Claims, KEEPING_UP_LEFT_MAX};
use trunkline_api::ledger::Cause;
use trunkline_log::Sequence;

/// [`Core::make_room`] is due when one of these is passed.
#[derive(Clone, Copy, Debug)]
pub(in crate::stream) struct Ceiling {
    /// The messages that are added.
    pub(in crate::stream) added: u64,
    /// The bytes of the whole stream.
    pub(in crate::stream) bytes: u64,
}

/// A batch changes the number of messages by less than this.
const BATCH_MARGIN: u64 = 1024;

/// Ranges that are removed after a batch. Together they are half a slice.
const RANGES_MAX: usize = 8;

impl Core {
    /// The ceiling for the messages that are stored from now on.
    #[inline]
    pub(in crate::stream) fn ceiling(&self) -> Ceiling {
        let limits = self.limits();
        if limits.per_subject().is_some() {
            // Each message displaces those of its own subject.
            return Ceiling { added: 0, bytes: 0 };
        }
        let Some((messages_max, bytes_max)) = limits.totals() else {
            return Ceiling {
                added: u64::MAX,
                bytes: u64::MAX,
            };
        };
        let messages = self.state().messages;
        // An excess must not make a consumer seem too far behind to get displaced messages.
        let is_critical =
            !self.consumers.is_empty() && messages.abs_diff(KEEPING_UP_LEFT_MAX) < BATCH_MARGIN;
        let removals = if is_critical {
            0
        } else {
            self.removed_at_once() as u64
        };
        // A message counts more than 16 bytes, so the excess takes half a slice at most.
        Ceiling {
            added: (messages_max.saturating_add(removals / 8)).saturating_sub(messages),
            bytes: bytes_max.saturating_add(removals * 8),
        }
    }

    /// Removes in ranges what a batch up to `newest` has displaced, as long as no consumer
    /// has a claim on it. The stream has no limit for each subject.
    #[inline]
    pub(super) fn displace_ranges(&mut self, newest: Sequence) {
        for _ in 0..RANGES_MAX {
            let Some((first, last, cause)) = self.oldest_excess(newest) else {
                break;
            };
            let claims = self.consumers.claims(&self.log, first, last, false);
            let (claim, last) = claims.at(first);
            if claim != Claim::Free || self.remove_unclaimed(first, last, cause).is_err() {
                break;
            }
        }
    }

    /// The first range of the messages before `newest` that `max_msgs` and `max_bytes` displace.
    /// `None` also if these are about as few as one message displaces, or must go one by one.
    #[inline]
    fn oldest_excess(&self, newest: Sequence) -> Option<(Sequence, Sequence, Cause)> {
        let (messages_max, bytes_max) = self.limits().totals()?;
        let state = self.state();
        let mut messages = state.messages;
        let mut bytes = state.bytes;
        let are_few = messages.saturating_sub(messages_max) <= 1
            && bytes.saturating_sub(bytes_max) <= 2 * bytes / messages.max(1);
        if are_few || self.atomic.has_displacement() || self.log.needs_single_removals() {
            return None;
        }
        let end = newest.min(state.first + Claims::SPAN);
        let mut last = None;
        for (sequence, _, size) in self.log.sizes(state.first) {
            if sequence >= end || messages <= messages_max && bytes <= bytes_max {
                break;
            }
            messages -= 1;
            bytes -= size;
            last = Some(sequence);
        }
        let cause = exceeded_limit(state.messages, messages_max);
        Some((state.first, last?, cause))
    }
}
