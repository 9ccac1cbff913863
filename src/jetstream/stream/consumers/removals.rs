//! How message removal interacts with consumers: which must be notified, and which messages they no
//! longer need. *Hot path.*
//!
//! Invariants
//! - A delivery reads its message only when it is sent. Until then, neither a release nor the
//!   stream's own work removes the message.
//! - A consumer is notified of the removal of every message that it has delivered, even if its
//!   filter has changed since.

use super::{ConsumerEntry, Consumers};
use crate::consumer::{Action, Claims, Consumer, Event, MessageCopy, Moment, Output, Removal};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use trunkline_base::budget::{Meter, cost};
use trunkline_base::subject::covers;
use trunkline_log::{Filter, LeadingSegment, Log, Lookup, SearchResult, Sequence};

/// Maximum age at which a message is still copied for consumers when a newer one displaces it. An
/// older message was waiting for its consumers, not for the disk.
const RECENT_NANOS: u64 = 5_000_000_000;

/// Maximum number of consumers to ask which messages they still need (their claims), per message in
/// the range.
const CONSUMERS_PER_MESSAGE_MAX: usize = 2;

/// Whether consumers that keep up get a copy of a removed message with the timestamp `stored_at`.
/// `arrival_time` is the time of the message that displaces it.
fn is_copied(removal: Removal, stored_at: u64, arrival_time: u64) -> bool {
    removal.is_displacement() && stored_at >= arrival_time.saturating_sub(RECENT_NANOS)
}

impl Consumers {
    /// Loads a message's subject into the buffer, if any filter needs it. Returns whether the
    /// message exists. Its index entry must be in memory.
    #[inline]
    fn load_subject(&mut self, log: &Log, sequence: Sequence) -> bool {
        let subject = log.subject_of(sequence);
        if self.filters.needs_subjects()
            && let Some(subject) = subject
        {
            log.subject_name(subject, &mut self.subject_buffer);
        }
        subject.is_some()
    }

    /// Notifies consumers that a message, if it exists, is about to be removed. Its index entry
    /// must be in memory. If a newer message displaces it, the consumers that keep up get a copy.
    pub(in crate::stream) fn before_removal(
        &mut self,
        log: &mut Log,
        sequence: Sequence,
        removal: Removal,
        time: Moment,
        arrival_time: u64,
    ) {
        if !self.load_subject(log, sequence) {
            return;
        }

        // Notify the consumers whose filters match.
        let may_copy = removal.is_displacement()
            && log
                .time_of(sequence)
                .is_some_and(|at| is_copied(removal, at, arrival_time));
        let mut keeping_up = Vec::new();
        let mut outputs = Vec::new();
        let mut is_in_flight = false;
        self.filters.visit(&self.subject_buffer, &log.meter, |key| {
            let entry = &mut self.entries[key];
            if may_copy && entry.consumer.keeps_up_with(sequence) {
                keeping_up.push(key);
            }
            let has_held_deliveries = self.outputs.has_held_deliveries(entry.held_until);
            is_in_flight |= entry.consumer.has_in_flight(sequence, has_held_deliveries);

            entry.consumer.before_removal(sequence, removal, log, time);
            (entry.consumer).handle_removal(sequence, removal, time, &mut outputs);
            entry.make_ready(key, &mut self.ready);
            keep_events(entry, &mut outputs, &mut self.events);
        });

        // Copy the message for those that will still deliver or send it.
        if !keeping_up.is_empty() {
            self.copy_for(&keeping_up, log, sequence);
        }
        if is_in_flight {
            self.outputs.keep_copy_for_deliveries(sequence, log);
        }

        // Other consumers may have delivered it under an earlier filter.
        if self.refiltered.is_empty() {
            return;
        }
        log.meter.count(self.refiltered.len() * cost::NODE);
        self.refiltered.retain(|key| {
            let entry = &mut self.entries[*key];
            entry.consumer.forget(sequence, removal, time, &mut outputs);
            entry.make_ready(*key, &mut self.ready);
            keep_events(entry, &mut outputs, &mut self.events);
            entry.consumer.has_old_filter_messages()
        });
    }

    fn copy_for(&mut self, keys: &[u32], log: &mut Log, sequence: Sequence) {
        let position = log.position_of(sequence);
        // Make no copy of a message that was evicted from the cache. It has been durable for long
        // enough that these consumers could have delivered it.
        if let Lookup::Ready(message) = log.get_uncounted(sequence) {
            let copy = Arc::new(MessageCopy::from_stored(&message, position));
            for key in keys {
                self.entries[*key].consumer.keep_copy(sequence, &copy);
            }
        }
    }

    /// Whether the oldest messages may be dropped in bulk. They must be removed one by one if more
    /// than `max_pending` of them are pending, if a consumer would get copies, or if a consumer
    /// needs their keys.
    pub(in crate::stream) fn can_drop_in_bulk(
        &self,
        oldest: &LeadingSegment,
        removal: Removal,
        arrival_time: u64,
        max_pending: usize,
        meter: &Meter,
    ) -> bool {
        let may_copy = is_copied(removal, oldest.last_time, arrival_time);
        let mut pending_count = 0;
        let is_allowed = self.iter().all(|consumer| {
            let pending = consumer.pending_up_to(oldest.last);
            pending_count += pending.take(max_pending + 1).count();
            pending_count <= max_pending
                && !consumer.needs_single_removals(oldest.last)
                && !(may_copy && consumer.keeps_up_with(oldest.last))
        });
        meter.count(self.len() * cost::LOOKUP + pending_count);
        is_allowed
    }

    /// Drops the log's leading segment, and notifies all consumers. Returns `false` and does
    /// nothing if the log cannot drop it immediately.
    pub(in crate::stream) fn drop_segment(
        &mut self,
        log: &mut Log,
        segment: &LeadingSegment,
        removal: Removal,
        time: Moment,
    ) -> bool {
        let meter = Meter::default();
        let mut matching = BTreeMap::<u32, u64>::new();
        let is_dropped = log.drop_leading_segment(|subject, messages| {
            self.filters.visit_filtered(subject, &meter, |key| {
                *matching.entry(key).or_default() += messages;
            });
        });
        log.meter.count(meter.take());

        if is_dropped {
            self.handle_dropped(segment, removal, time, |key, filter| {
                if filter.is_all() {
                    segment.messages
                } else {
                    matching.get(&key).copied().unwrap_or(0)
                }
            });
        }
        is_dropped
    }

    /// Notifies consumers that the log has dropped all its messages, which `dropped_range`
    /// describes.
    pub(in crate::stream) fn handle_all_dropped(
        &mut self,
        dropped_range: &LeadingSegment,
        removal: Removal,
        time: Moment,
    ) {
        self.handle_dropped(dropped_range, removal, time, |_, _| u64::MAX);
    }

    /// Notifies all consumers that the messages of `oldest` were dropped. `matching` returns how
    /// many of them match a consumer's filter. It may overestimate if no message is left.
    fn handle_dropped(
        &mut self,
        oldest: &LeadingSegment,
        removal: Removal,
        time: Moment,
        matching: impl Fn(u32, &Filter) -> u64,
    ) {
        let mut outputs = Vec::new();
        for key in self.names.values() {
            let entry = &mut self.entries[*key];
            let matching = matching(*key, entry.consumer.filter());
            (entry.consumer).handle_segment_dropped(oldest, matching, removal, time, &mut outputs);
            entry.make_ready(*key, &mut self.ready);
            keep_events(entry, &mut outputs, &mut self.events);
        }
    }

    /// Whether any consumer has yet to deliver a message, or awaits its ack. The message's index
    /// entry must be in memory. If `is_work_done`, the message has been processed, so consumers
    /// that serve clients do not count.
    pub(in crate::stream) fn is_needed(
        &mut self,
        log: &Log,
        sequence: Sequence,
        is_work_done: bool,
    ) -> bool {
        self.load_subject(log, sequence);
        let mut is_needed = self.outputs.release_after_send.contains(sequence);
        self.filters.visit(&self.subject_buffer, &log.meter, |key| {
            let consumer = &mut self.entries[key].consumer;
            is_needed |= !(is_work_done && consumer.config().serves_clients())
                && (consumer.needs(sequence) || consumer.is_deferred(sequence, log));
        });
        is_needed
    }

    /// Calls `visit` with each consumer whose filter matches a message, the message's subject, and
    /// whether the consumer needs it. The message's index entry must be in memory.
    pub(in crate::stream) fn visit_matching(
        &mut self,
        log: &Log,
        sequence: Sequence,
        mut visit: impl FnMut(&Consumer, &[u8], bool),
    ) {
        let Some(subject) = log.subject_of(sequence) else {
            return;
        };
        log.subject_name(subject, &mut self.subject_buffer);

        self.filters.visit(&self.subject_buffer, &log.meter, |key| {
            let consumer = &mut self.entries[key].consumer;
            let needs = consumer.needs(sequence) || consumer.is_deferred(sequence, log);
            visit(consumer, &self.subject_buffer, needs);
        });
    }

    /// Collects the consumers' claims on the first messages of a range. With many consumers per
    /// message, it marks all as unknown instead, because the filter index finds the relevant
    /// consumers faster.
    pub(in crate::stream) fn claims(
        &self,
        log: &Log,
        first: Sequence,
        last: Sequence,
        is_work_done: bool,
    ) -> Claims {
        let mut claims = Claims::empty(first, last);
        let first_unsent = self.outputs.release_after_send.first();
        if first_unsent.is_some_and(|at| at <= claims.last()) {
            claims.mark_all_unknown();
        }
        if self.len() > CONSUMERS_PER_MESSAGE_MAX * claims.span() {
            claims.mark_all_unknown();
            return claims;
        }

        for consumer in self.iter() {
            let lookups = consumer.claim(&mut claims, is_work_done);
            log.meter.count(cost::NODE + lookups);
            if claims.are_all_needed() {
                break;
            }
        }
        claims
    }

    /// Whether all consumers are past the messages up to `last`, on any subject.
    pub(in crate::stream) fn all_past(&self, log: &Log, last: Sequence) -> bool {
        log.meter.count(self.len() * cost::NODE);
        let first_unsent = self.outputs.release_after_send.first();
        first_unsent.is_none_or(|at| at > last)
            && self.iter().all(|consumer| consumer.is_past(last))
    }

    /// Advances the affected consumers after a purge or rollup removed the messages matching
    /// `purge_filter` before `end`.
    pub(in crate::stream) fn handle_purge(
        &mut self,
        log: &Log,
        purge_filter: &Filter,
        end: Sequence,
        time: Moment,
    ) {
        if self.is_empty() {
            return;
        }

        let state = log.state();
        let first_remaining = match log.next(state.first.max(end), purge_filter) {
            SearchResult::Message(sequence) | SearchResult::More(sequence) => sequence,
            SearchResult::End => state.last + 1,
        };

        let mut keys = Vec::new();
        match purge_filter.literal() {
            Some(subject) => (self.filters).visit(subject, &log.meter, |key| keys.push(key)),
            None => keys.extend(self.names.values().copied()),
        }

        for key in keys {
            let entry = &mut self.entries[key];
            let filter = entry.consumer.filter();
            log.meter.count((1 + filter.patterns().len()) * cost::NODE);

            // No message that the consumer wants is left before `first`.
            let first = if is_subset(filter, purge_filter) {
                first_remaining
            } else if purge_filter.patterns().any(|purged| filter.matches(purged)) {
                state.first
            } else {
                continue;
            };
            entry.consumer.handle_purge(first, time);
            entry.make_ready(key, &mut self.ready);
        }
    }
}

/// Keeps only the events among a consumer's outputs for a removal. A removed message needs no
/// release.
fn keep_events(
    entry: &ConsumerEntry,
    outputs: &mut Vec<Output>,
    events: &mut VecDeque<(Arc<str>, Event)>,
) {
    for output in outputs.drain(..) {
        if let Action::Event(event) = output.action {
            events.push_back((Arc::clone(&entry.name), event));
        }
    }
}

/// Whether `wide` matches everything that `narrow` does.
fn is_subset(narrow: &Filter, wide: &Filter) -> bool {
    if wide.is_all() || narrow.is_all() {
        return wide.is_all();
    }
    if wide.literal().is_some() {
        return narrow.literal() == wide.literal();
    }
    let mut patterns = narrow.patterns();
    patterns.all(|pattern| wide.patterns().any(|wide| covers(wide, pattern)))
}
