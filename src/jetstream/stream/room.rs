//! Full streams: what is refused, and what is removed. *Hot path.*

use super::Stream;
use super::job::{Rest, Slice};
use crate::config::{Discard, StreamConfig};
use crate::consumer::Removal as Why;
use crate::errors::{ApiError, STREAM_STORE_FAILED};
use crate::store::{NewMessage, Removal};

/// Messages that a limit removes in one slice: some 100 µs.
pub(super) const REMOVED_AT_ONCE: usize = 1024;

impl Stream {
    /// The messages that one slice may remove. Each consumer may have to hear of each of them.
    fn removed_at_once(&self) -> usize {
        REMOVED_AT_ONCE / (1 + self.consumers.len() / 8).min(REMOVED_AT_ONCE)
    }

    /// The same number, but fewer if their subjects make them expensive.
    #[inline]
    pub(super) fn slice_of_removals(&self) -> Slice {
        Slice::new(&self.log, self.removed_at_once())
    }

    /// Refuses a message if the stream is full and discards new ones. `size` is what the message
    /// counts.
    pub(super) fn check_room(
        &self,
        new: &NewMessage<'_>,
        size: u64,
        is_rollup: bool,
    ) -> Result<(), ApiError> {
        if self.config.discard != Discard::New {
            return Ok(());
        }
        let refuse = |text: &str| Err(STREAM_STORE_FAILED.with(text));
        let state = self.state();
        let subject = self.log.subject(new.subject.as_bytes());
        let per_subject = StreamConfig::limit(self.config.max_msgs_per_subject);
        // At this limit, the message replaces the subject's first one.
        let replaced = subject
            .map(|(_, subject)| subject)
            .filter(|subject| per_subject.is_some_and(|max| subject.count >= max));
        if replaced.is_some() && self.config.discard_new_per_subject && !is_rollup {
            return refuse("maximum messages per subject exceeded");
        }
        let messages_max = StreamConfig::limit(self.config.max_msgs);
        if replaced.is_none() && messages_max.is_some_and(|max| state.messages >= max) {
            return refuse("maximum messages exceeded");
        }
        let bytes_max = StreamConfig::limit(self.config.max_bytes);
        if bytes_max.is_some_and(|max| state.bytes + size > max) {
            let first = replaced.and_then(|subject| self.log.sizes(subject.first).next());
            if first.is_none_or(|(_, _, freed)| freed < size) {
                return refuse("maximum bytes exceeded");
            }
        }
        Ok(())
    }

    /// Removes what the limits do not allow any more after a message of `subject`.
    pub(super) fn make_room(&mut self, subject: &[u8]) {
        if self.damage.is_unconfirmed {
            return;
        }
        if let Some(max) = StreamConfig::limit(self.config.max_msgs_per_subject) {
            for _ in 0..self.removed_at_once() {
                match self.log.subject(subject) {
                    Some((_, state)) if state.count > max => {
                        self.remove(state.first, Removal::Plain, Why::Displaced);
                    }
                    _ => break,
                }
            }
        }
        // The rest follows in later slices.
        let _ = self.remove_beyond_limits();
    }

    /// Removes the oldest messages beyond `max_msgs` and `max_bytes`. A stream that discards new
    /// messages loses none to these limits, also when an update lowers them or seals the stream.
    pub(super) fn remove_beyond_limits(&mut self) -> Rest {
        if self.config.discard == Discard::New || self.damage.is_unconfirmed {
            return Rest::Idle;
        }
        let messages_max = StreamConfig::limit(self.config.max_msgs).unwrap_or(u64::MAX);
        let bytes_max = StreamConfig::limit(self.config.max_bytes).unwrap_or(u64::MAX);
        if messages_max == u64::MAX && bytes_max == u64::MAX {
            return Rest::Idle;
        }
        let mut slice = self.slice_of_removals();
        while slice.goes_on(&self.log) {
            let state = self.state();
            if state.messages <= messages_max && state.bytes <= bytes_max {
                return Rest::Idle;
            }
            self.remove(state.first, Removal::Plain, Why::Displaced);
        }
        Rest::More
    }

    /// Removes messages that are too many, too large or too old.
    pub(super) fn trim(&mut self) -> Rest {
        match self.remove_beyond_limits() {
            Rest::More => Rest::More,
            _ => self.end_old(),
        }
    }
}
