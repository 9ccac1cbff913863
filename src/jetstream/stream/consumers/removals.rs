//! Consumers and the removal of messages: who must hear of one, and which messages a stream keeps
//! no longer for its consumers. *Hot path.*
//!
//! Invariants
//! - A delivery names its message, and reads it when it leaves. Until then, neither a release nor
//!   the stream's own work removes the message.
//! - A consumer hears of the removal of each message that it has delivered, whatever its filter
//!   has become.

use super::{Consumers, Entry};
use crate::config::Retention;
use crate::consumer::{Action, Event, MessageCopy, Moment, Output, Removal as Why};
use crate::store::{Filter, Found, Lookup, Sequence};
use crate::stream::Stream;
use crate::stream::job::Job;
use crate::stream::purge::Release;
use std::collections::VecDeque;
use std::rc::Rc;
use trunkline_configuration::base::budget::{Meter, price};
use trunkline_configuration::subject::covers;

/// A message that is displaced at a greater age has waited for its consumers, not for the disk.
const RECENT_NANOS: u64 = 5_000_000_000;

impl Consumers {
    /// A message was removed.
    pub(in crate::stream) fn removed(
        &mut self,
        subject: &[u8],
        sequence: Sequence,
        why: Why,
        time: Moment,
        meter: &Meter,
    ) {
        let mut said = Vec::new();
        let Consumers {
            entries,
            readers,
            refiltered,
            ready,
            events,
            ..
        } = self;
        readers.visit(subject, meter, |key| {
            let entry = &mut entries[key];
            entry.consumer.removed(sequence, why, time, &mut said);
            entry.make_ready(key, ready);
            keep_events(entry, &mut said, events);
        });
        if refiltered.is_empty() {
            return;
        }
        meter.count(refiltered.len() * price::NODE);
        refiltered.retain(|key| {
            let entry = &mut entries[*key];
            entry.consumer.forget(sequence, why, time, &mut said);
            entry.make_ready(*key, ready);
            keep_events(entry, &mut said, events);
            entry.consumer.has_earlier_filter()
        });
    }

    /// Whether a consumer must still deliver a message, or wait for its ack.
    pub(in crate::stream) fn need(
        &self,
        subject: &[u8],
        sequence: Sequence,
        meter: &Meter,
    ) -> bool {
        let mut is_needed = self.leaving.contains(sequence);
        self.readers.visit(subject, meter, |key| {
            is_needed |= self.entries[key].consumer.needs(sequence);
        });
        is_needed
    }

    /// Whether deliveries wait to leave.
    pub(in crate::stream) fn has_deliveries(&self) -> bool {
        self.has_deliveries
    }
}

/// Of what a consumer says to a removal, only events matter: a removed message needs no release.
fn keep_events(entry: &Entry, said: &mut Vec<Output>, events: &mut VecDeque<(Rc<str>, Event)>) {
    for output in said.drain(..) {
        if let Action::Event(event) = output.action {
            events.push_back((Rc::clone(&entry.name), event));
        }
    }
}

impl Stream {
    /// A newer message is about to displace this one: consumers that keep up get a copy.
    pub(in crate::stream) fn copy_for_consumers(&mut self, sequence: Sequence) {
        let recent = self.time.wall.saturating_sub(RECENT_NANOS);
        if self.log.time_of(sequence).is_none_or(|time| time < recent) {
            return;
        }
        let subject = self.log.subject_of(sequence).expect("it has a time");
        self.log.subject_name(subject, &mut self.name);
        let (consumers, mut keys) = (&mut self.consumers, Vec::new());
        consumers.readers.visit(&self.name, &self.log.meter, |key| {
            let keeps_up = consumers.entries[key].consumer.keeps_up_with(sequence);
            keys.extend(keeps_up.then_some(key));
        });
        if keys.is_empty() {
            return;
        }
        let position = self.log.position_of(sequence);
        // One that has left the cache was durable long enough for these consumers.
        if let Lookup::Ready(message) = self.log.get_again(sequence) {
            let copy = Rc::new(MessageCopy::of(&message, position));
            for key in keys {
                consumers.entries[key].consumer.keep_copy(sequence, &copy);
            }
        }
    }

    /// A purge or a rollup of these subjects is done: the consumers that it concerns go on behind
    /// what it has removed.
    pub(in crate::stream) fn purged(&mut self, purged: &Filter) {
        if self.consumers.is_empty() {
            return;
        }
        let (state, consumers) = (self.log.state(), &mut self.consumers);
        let first_of_purged = match self.log.next(state.first, purged) {
            Found::Message(sequence) | Found::More(sequence) => sequence,
            Found::End => state.last + 1,
        };
        let mut keys = Vec::new();
        match purged.literal() {
            Some(subject) => consumers
                .readers
                .visit(subject, &self.log.meter, |key| keys.push(key)),
            None => keys.extend(consumers.names.values().copied()),
        }
        for key in keys {
            let entry = &mut consumers.entries[key];
            let own = entry.consumer.filter();
            self.log
                .meter
                .count((1 + own.patterns().len()) * price::NODE);
            let first = if is_within(own, purged) {
                first_of_purged
            } else if purged.patterns().any(|pattern| own.matches(pattern)) {
                state.first
            } else {
                continue;
            };
            entry.consumer.purged(first, self.time);
            entry.make_ready(key, &mut consumers.ready);
        }
    }

    /// A consumer may want fewer messages of this filter than before. A stream with interest
    /// retention removes those that no other one needs. A work queue keeps them.
    pub(in crate::stream) fn interest_ended(&mut self, filter: Filter) {
        if self.config.retention == Retention::Interest {
            let state = self.state();
            self.release(filter, state.first, state.last);
        }
    }

    /// All deliveries have left: releases the messages that no ack will release. Returns whether
    /// there were any.
    pub(in crate::stream) fn release_delivered(&mut self) -> bool {
        let delivered = std::mem::take(&mut self.consumers.leaving);
        for (first, last) in delivered.ranges() {
            self.release(Filter::all(), first, last);
        }
        delivered.ranges().len() > 0
    }

    /// Removes the matching messages of a range that no consumer needs.
    pub(super) fn release(&mut self, filter: Filter, first: Sequence, last: Sequence) {
        if self.config.retention != Retention::Limits {
            self.begin(Job::Release(Release::new(filter, first, last)));
        }
    }
}

/// Whether `wide` lets through all that `narrow` does.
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
