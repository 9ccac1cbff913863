//! Notifies consumers of a batch of new messages. *Hot path.*
//!
//! Unfiltered consumers are notified once for the whole batch. Filtered ones are looked up whenever
//! the subject changes. Consecutive messages that repeat a subject share a single notification.
//!
//! Gain: without this, two filtered consumers of a busy stream use 13 % more CPU time.

use super::Consumers;
use trunkline_base::budget::Meter;
use trunkline_base::bytes::bytes_eq;
use trunkline_log::Sequence;

/// A batch of messages with consecutive sequences. Consumers are not fully notified until
/// [`AppendNotifier::finish`].
#[derive(Debug)]
#[must_use]
pub(in crate::stream) struct AppendNotifier<'a, 'm> {
    consumers: &'a mut Consumers,
    first: Sequence,
    has_filters: bool,
    has_unfiltered: bool,
    /// The subject of the latest message. `is_matched` says whether any filter matches it, and
    /// `repeats` counts its repetitions that consumers have not been notified of.
    subject: &'m [u8],
    is_matched: bool,
    repeats: u64,
}

impl Consumers {
    /// Starts a batch whose first message gets the sequence `first`.
    #[inline]
    pub(in crate::stream) fn append_notifier<'m>(
        &mut self,
        first: Sequence,
    ) -> AppendNotifier<'_, 'm> {
        AppendNotifier {
            first,
            has_filters: self.filters.needs_subjects(),
            has_unfiltered: self.filters.has_unfiltered(),
            subject: b"",
            is_matched: false,
            repeats: 0,
            consumers: self,
        }
    }

    /// Notifies the consumers whose filters match `subject` of `count` messages starting at
    /// `first`. Returns whether any filter matched.
    fn notify_filtered(
        &mut self,
        subject: &[u8],
        first: Sequence,
        count: u64,
        meter: &Meter,
    ) -> bool {
        let mut is_matched = false;
        self.filters.visit_filtered(subject, meter, |key| {
            let entry = &mut self.entries[key];
            entry.consumer.handle_append_range(first, count);
            entry.make_ready(key, &mut self.ready);
            is_matched = true;
        });
        is_matched
    }
}

impl<'m> AppendNotifier<'_, 'm> {
    /// Adds the message that gets the next sequence. Returns whether a consumer wants it, in which
    /// case it must be stored.
    #[inline]
    pub(in crate::stream) fn add(
        &mut self,
        subject: &'m [u8],
        sequence: Sequence,
        meter: &Meter,
    ) -> bool {
        if !self.has_filters {
            return self.has_unfiltered;
        }

        if bytes_eq(subject, self.subject) {
            self.repeats += 1;
        } else {
            self.notify_repeats(sequence, meter);
            self.subject = subject;
            self.is_matched = self.consumers.notify_filtered(subject, sequence, 1, meter);
        }
        self.is_matched || self.has_unfiltered
    }

    /// Notifies consumers of the pending repetitions, which end just before `end`.
    #[inline]
    fn notify_repeats(&mut self, end: Sequence, meter: &Meter) {
        let count = std::mem::take(&mut self.repeats);
        if count > 0 && self.is_matched {
            self.consumers
                .notify_filtered(self.subject, end - count, count, meter);
        }
    }

    /// Ends the batch. `end` is the sequence after its last message.
    #[inline]
    pub(in crate::stream) fn finish(mut self, end: Sequence, meter: &Meter) {
        self.notify_repeats(end, meter);

        let consumers = self.consumers;
        let first = self.first;
        if self.has_unfiltered && end > first {
            consumers.filters.visit_unfiltered(meter, |key| {
                let entry = &mut consumers.entries[key];
                entry.consumer.handle_append_range(first, end - first);
                entry.make_ready(key, &mut consumers.ready);
            });
        }
    }
}
