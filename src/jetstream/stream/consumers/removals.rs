//! How message removal interacts with consumers: which must be notified, and which messages they no
//! longer need. *Hot path.*
//!
//! Invariants
//! - A delivery reads its message only when it is sent. Until then, neither a release nor the
//!   stream's own work removes the message.
//! - A consumer is notified of the removal of every message that it has delivered, even if its
//!   filter has changed since.

use super::{Consumers, Entry};
use crate::consumer::{Action, Claims, Event, MessageCopy, Moment, Output, Removal as Why};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use trunkline_base::budget::{Meter, price};
use trunkline_base::subject::covers;
use trunkline_log::{Filter, Found, Leading, Log, Lookup, Sequence};

/// Maximum age at which a message is still copied for consumers when a newer one displaces it. An
/// older message was waiting for its consumers, not for the disk.
const RECENT_NANOS: u64 = 5_000_000_000;

/// Maximum number of consumers to ask which messages they still need (their claims), per message in
/// the range.
const CONSUMERS_PER_MESSAGE_MAX: usize = 2;

/// Whether consumers that keep up get a copy of a removed message with the timestamp `stored_at`.
fn is_copied(why: Why, stored: u64, time: Moment) -> bool {
    why.is_displacement() && stored >= time.wall.saturating_sub(RECENT_NANOS)
}

impl Consumers {
    /// Loads a message's subject into the buffer, if any filter needs it. Returns whether the
    /// message exists. Its index entry must be in memory.
    #[inline]
    fn find_subject(&mut self, log: &Log, sequence: Sequence) -> bool {
        let subject = log.subject_of(sequence);
        if let Some(subject) = subject.filter(|_| self.filters.need_subjects()) {
            log.subject_name(subject, &mut self.subject);
        }
        subject.is_some()
    }

    /// Notifies consumers that a message, if it exists, is about to be removed. Its index entry
    /// must be in memory. If a newer message displaces it, the consumers that keep up get a copy.
    pub(in crate::stream) fn before_removal(
        &mut self,
        log: &mut Log,
        sequence: Sequence,
        why: Why,
        time: Moment,
    ) {
        if !self.find_subject(log, sequence) {
            return;
        }
        let may_copy = why.is_displacement()
            && log
                .time_of(sequence)
                .is_some_and(|at| is_copied(why, at, time));
        let mut keeping_up = Vec::new();
        let mut said = Vec::new();
        let mut is_in_flight = false;
        self.filters.visit(&self.subject, &log.meter, |key| {
            let entry = &mut self.entries[key];
            if may_copy && entry.consumer.keeps_up_with(sequence) {
                keeping_up.push(key);
            }
            is_in_flight |= entry.consumer.has_in_flight(sequence);
            entry.consumer.before_removal(sequence, why, log, time);
            entry.consumer.removed(sequence, why, time, &mut said);
            entry.make_ready(key, &mut self.ready);
            keep_events(entry, &mut said, &mut self.events);
        });
        if !keeping_up.is_empty() {
            self.copy_for(&keeping_up, log, sequence);
        }
        if is_in_flight {
            // With per-key ordering, the message's key stays busy until a client responds, so the
            // delivery must still be sent.
            self.outputs.keep_copy(sequence, log);
        }
        if self.refiltered.is_empty() {
            return;
        }
        log.meter.count(self.refiltered.len() * price::NODE);
        self.refiltered.retain(|key| {
            let entry = &mut self.entries[*key];
            entry.consumer.forget(sequence, why, time, &mut said);
            entry.make_ready(*key, &mut self.ready);
            keep_events(entry, &mut said, &mut self.events);
            entry.consumer.has_earlier_filter()
        });
    }

    fn copy_for(&mut self, keys: &[u32], log: &mut Log, sequence: Sequence) {
        let position = log.position_of(sequence);
        // Make no copy of a message that was evicted from the cache. It has been durable for long
        // enough that these consumers could have delivered it.
        if let Lookup::Ready(message) = log.get_again(sequence) {
            let copy = Arc::new(MessageCopy::of(&message, position));
            for key in keys {
                self.entries[*key].consumer.keep_copy(sequence, &copy);
            }
        }
    }

    /// Whether the oldest messages may be dropped in bulk. They must be removed one by one if more
    /// than `pending_max` of them are pending, if a consumer would get copies, or if a consumer
    /// needs their keys.
    pub(in crate::stream) fn allow_drop(
        &self,
        oldest: &Leading,
        why: Why,
        time: Moment,
        pending_max: usize,
        meter: &Meter,
    ) -> bool {
        let may_copy = is_copied(why, oldest.last_time, time);
        let mut pending = 0;
        let is_allowed = self.iter().all(|consumer| {
            pending += consumer
                .pending_up_to(oldest.last)
                .take(pending_max + 1)
                .count();
            pending <= pending_max
                && !consumer.needs_single_removals(oldest.last)
                && !(may_copy && consumer.keeps_up_with(oldest.last))
        });
        meter.count(self.len() * price::LOOK_UP + pending);
        is_allowed
    }

    /// Drops the log's leading segment, and notifies all consumers. Returns `false` and does
    /// nothing if the log cannot drop it immediately.
    pub(in crate::stream) fn drop_segment(
        &mut self,
        log: &mut Log,
        segment: &Leading,
        why: Why,
        time: Moment,
    ) -> bool {
        let meter = Meter::default();
        let mut matching = BTreeMap::<u32, u64>::new();
        let is_dropped = log.drop_leading_segment(|subject, messages| {
            let add = |key| *matching.entry(key).or_default() += messages;
            self.filters.visit_filtered(subject, &meter, add);
        });
        log.meter.count(meter.take());
        if is_dropped {
            self.dropped(segment, why, time, |key, filter| {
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
    pub(in crate::stream) fn dropped_all(&mut self, all: &Leading, why: Why, time: Moment) {
        self.dropped(all, why, time, |_, _| u64::MAX);
    }

    /// Notifies all consumers that the messages of `oldest` were dropped. `matching` returns how
    /// many of them match a consumer's filter. It may overestimate if no message is left.
    fn dropped(
        &mut self,
        oldest: &Leading,
        why: Why,
        time: Moment,
        matching: impl Fn(u32, &Filter) -> u64,
    ) {
        let mut said = Vec::new();
        for key in self.names.values() {
            let entry = &mut self.entries[*key];
            let matching = matching(*key, entry.consumer.filter());
            (entry.consumer).dropped(oldest, matching, why, time, &mut said);
            entry.make_ready(*key, &mut self.ready);
            keep_events(entry, &mut said, &mut self.events);
        }
    }

    /// Whether any consumer has yet to deliver a message, or awaits its ack. The message's index
    /// entry must be in memory. If `is_work_done`, the message has been processed, so consumers
    /// that serve clients do not count.
    pub(in crate::stream) fn need(&mut self, log: &Log, sequence: Sequence, is_done: bool) -> bool {
        self.find_subject(log, sequence);
        let mut is_needed = self.outputs.leaving.contains(sequence);
        self.filters.visit(&self.subject, &log.meter, |key| {
            let consumer = &mut self.entries[key].consumer;
            is_needed |= !(is_done && consumer.config().is_worker())
                && (consumer.needs(sequence) || consumer.defers(sequence, log));
        });
        is_needed
    }

    /// Collects the consumers' claims on the first messages of a range. With many consumers per
    /// message, it marks all as unknown instead, because the filter index finds the relevant
    /// consumers faster.
    pub(in crate::stream) fn claims(
        &self,
        log: &Log,
        first: Sequence,
        last: Sequence,
        is_done: bool,
    ) -> Claims {
        let mut claims = Claims::none(first, last);
        let leaving = self.outputs.leaving.first();
        if leaving.is_some_and(|at| at <= claims.last()) {
            claims.mark_all_unsure();
        }
        if self.len() > CONSUMERS_PER_MESSAGE_MAX * claims.span() {
            claims.mark_all_unsure();
            return claims;
        }
        for consumer in self.iter() {
            log.meter
                .count(price::NODE + consumer.claim(&mut claims, is_done));
            if claims.are_all_needed() {
                break;
            }
        }
        claims
    }

    /// Whether all consumers are past the messages up to `last`, on any subject.
    pub(in crate::stream) fn are_past(&self, log: &Log, last: Sequence) -> bool {
        log.meter.count(self.len() * price::NODE);
        let is_leaving = self.outputs.leaving.first().is_some_and(|at| at <= last);
        !is_leaving && self.iter().all(|consumer| consumer.is_past(last))
    }

    /// Advances the affected consumers after a purge or rollup removed the messages matching
    /// `purge_filter` before `end`.
    pub(in crate::stream) fn purged(
        &mut self,
        log: &Log,
        purged: &Filter,
        end: Sequence,
        time: Moment,
    ) {
        if self.is_empty() {
            return;
        }
        let state = log.state();
        let first_of_purged = match log.next(state.first.max(end), purged) {
            Found::Message(sequence) | Found::More(sequence) => sequence,
            Found::End => state.last + 1,
        };
        let mut keys = Vec::new();
        match purged.literal() {
            Some(subject) => self
                .filters
                .visit(subject, &log.meter, |key| keys.push(key)),
            None => keys.extend(self.names.values().copied()),
        }
        for key in keys {
            let entry = &mut self.entries[key];
            let own = entry.consumer.filter();
            log.meter.count((1 + own.patterns().len()) * price::NODE);
            let first = if is_within(own, purged) {
                first_of_purged
            } else if purged.patterns().any(|pattern| own.matches(pattern)) {
                state.first
            } else {
                continue;
            };
            entry.consumer.purged(first, time);
            entry.make_ready(key, &mut self.ready);
        }
    }
}

/// Keeps only the events among a consumer's outputs for a removal. A removed message needs no
/// release.
fn keep_events(entry: &Entry, said: &mut Vec<Output>, events: &mut VecDeque<(Arc<str>, Event)>) {
    for output in said.drain(..) {
        if let Action::Event(event) = output.action {
            events.push_back((Arc::clone(&entry.name), event));
        }
    }
}

/// Whether `wide` matches everything that `narrow` does.
fn is_within(narrow: &Filter, wide: &Filter) -> bool {
    if wide.is_all() || narrow.is_all() {
        return wide.is_all();
    }
    if wide.literal().is_some() {
        return narrow.literal() == wide.literal();
    }
    let is_covered = |pattern| wide.patterns().any(|wide| covers(wide, pattern));
    narrow.patterns().all(is_covered)
}
