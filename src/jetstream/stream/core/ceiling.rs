//! How far a run of messages may go beyond the limits of a stream before room is made. *Hot path.*
//!
//! Invariant: room is made within the call that stores the run, and the messages that go are those
//! that would go if it were made after each one. So no client sees the excess.

use super::Core;
use crate::consumer::KEEPING_UP_LEFT_MAX;

/// [`Core::make_room`] is due when one of these is passed.
#[derive(Clone, Copy, Debug)]
pub(in crate::stream) struct Ceiling {
    /// The messages that are added.
    pub(in crate::stream) added: u64,
    /// The bytes of the whole stream.
    pub(in crate::stream) bytes: u64,
}

/// A run changes the number of messages by less than this.
const RUN_MARGIN: u64 = 1024;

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
            !self.consumers.is_empty() && messages.abs_diff(KEEPING_UP_LEFT_MAX) < RUN_MARGIN;
        let removals = match is_critical {
            true => 0,
            false => self.removed_at_once() as u64,
        };
        // A message counts more than 16 bytes, so the excess takes half a slice at most.
        Ceiling {
            added: (messages_max.saturating_add(removals / 8)).saturating_sub(messages),
            bytes: bytes_max.saturating_add(removals * 8),
        }
    }
}
