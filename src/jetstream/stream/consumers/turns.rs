//! Schedules consumers: each runs when it has work to do, and its outputs are routed to whatever
//! must act on them. *Hot path.*

use super::outputs::FromConsumer;
use super::{Consumers, Release};
use crate::consumer::config::ConsumerConfig;
use crate::consumer::{
    self, Action, Consumer, ConsumerContext, INTEREST_CHECK_INTERVAL_MIN, Interest, Moment, Output,
    Status, Unfilled,
};
use crate::stream::Rest;
use crate::stream::scan::Slice;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_base::fnv::fnv_1a_64;
use trunkline_log::{Filter, Log};

/// Maximum number of consumers run in one slice (a bounded unit of work).
const CONSUMERS_PER_SLICE: usize = 8;

/// How often a push consumer checks that it still has a subscriber. One with a shorter inactive
/// threshold checks more often.
const LOOK_EVERY: Duration = Duration::from_secs(1);

fn interest_check_interval(config: &ConsumerConfig) -> Duration {
    match config.inactive_threshold.duration() {
        Duration::ZERO => LOOK_EVERY,
        threshold => threshold.clamp(INTEREST_CHECK_INTERVAL_MIN, LOOK_EVERY),
    }
}

impl From<consumer::Rest> for Rest {
    fn from(rest: consumer::Rest) -> Rest {
        match rest {
            consumer::Rest::More => Rest::More,
            consumer::Rest::Reading | consumer::Rest::Undurable => Rest::Reading,
            consumer::Rest::Idle => Rest::Idle,
        }
    }
}

impl Consumers {
    /// Calls `call` with a consumer, and then schedules that consumer. Returns whether it exists.
    #[inline]
    pub(in crate::stream) fn tell(
        &mut self,
        name: &str,
        log: &mut Log,
        terms: ConsumerContext,
        tell: impl FnOnce(&mut Consumer, &mut Log, &mut Vec<Output>),
    ) -> bool {
        let Some(key) = self.names.get(name).copied() else {
            return false;
        };
        let consumer = &mut self.entries[key].consumer;
        consumer.terms = terms;
        tell(consumer, log, &mut self.said);
        self.drain_consumer_outputs(key, log);
        self.recount(key);
        self.wake(key);
        true
    }

    /// Does one slice of the consumers' work.
    pub(in crate::stream) fn run(
        &mut self,
        log: &mut Log,
        terms: ConsumerContext,
        check_owner: impl Fn(&ConsumerConfig) -> Result<(), Box<str>>,
        time: Moment,
        interest: &mut dyn Interest,
    ) -> Rest {
        while let Some((wake, key)) = self.wakes.first().copied()
            && wake <= time.now
        {
            self.wakes.pop_first();
            self.entries[key].wake = Now::NEVER;
            self.wake(key);
        }
        if self.outputs.is_behind() {
            return Rest::Reading;
        }
        self.wants_durable = false;
        let mut rest = Rest::Idle;
        let mut slice = Slice::new(log, self.ready.len().min(CONSUMERS_PER_SLICE));
        while slice.goes_on(log) {
            let key = self.ready.pop_front().expect("the loop budget is at most the length of the run queue");
            let consumer = &mut self.entries[key].consumer;
            consumer.terms = terms;
            if consumer.owner_verdict.is_none() {
                consumer.owner_verdict = Some(check_owner(consumer.config()));
            }
            let own = self.run_one(key, log, time, interest);
            if own != consumer::Rest::Idle {
                // A waiting consumer is polled again once the log has made progress.
                self.wake(key);
            }
            self.wants_durable |= own == consumer::Rest::Undurable;
            rest = rest.or(own.into());
        }
        match rest {
            Rest::Idle if !self.ready.is_empty() => Rest::More,
            rest => rest,
        }
    }

    fn run_one(
        &mut self,
        key: u32,
        log: &mut Log,
        time: Moment,
        interest: &mut dyn Interest,
    ) -> consumer::Rest {
        if self.entries[key].renew_at <= time.now {
            self.renew_waits(key, log, time.now);
        }
        let entry = &mut *self.entries[key];
        let consumer = &mut entry.consumer;
        entry.is_ready = false;
        let mut look_at = Now::NEVER;
        if self.is_stopped {
            consumer.set_listening(false, time);
        } else if consumer.config().is_push() {
            look_at = time.now.after(interest_check_interval(consumer.config()));
            let is_unheard = consumer.check_push_interest(time, interest);
            let subject = consumer.config().deliver_subject.as_bytes();
            let subject = is_unheard.then(|| fnv_1a_64(subject));
            self.set_unheard(key, subject);
        }
        let entry = &mut *self.entries[key];
        let consumer = &mut entry.consumer;
        let rest = consumer.run(time, log, interest, &mut self.said);
        // Charge the work budget only for a run without deliveries. Deliveries are charged when
        // they are sent, and charging them here too would let publishers outrun consumers.
        let is_delivery = |output: &Output| matches!(output.action, Action::Deliver(_));
        let has_delivered = self.said.iter().any(is_delivery);
        if rest == consumer::Rest::More && !has_delivered {
            log.meter.count(price::SLICE / 2);
        }
        // A new leader must know of a delivery, or it would repeat it immediately.
        let must_note = has_delivered && consumer.logs_deliveries(log.is_replicated());
        if consumer
            .save_deadline()
            .is_some_and(|due| must_note || due <= time.now)
        {
            consumer.note(log, &mut self.said);
        }
        if must_note && consumer.awaits_acks() {
            self.said
                .iter_mut()
                .for_each(|output| output.waits_for = log.end());
        } else if must_note {
            // Without acks, the delivery is sent while its record is still being committed. If the
            // delivery waited, a failover or a limit could lose the message.
            self.deliveries_noted_at = log.end();
        }
        let may_be_held = must_note || has_delivered && self.outputs.holds(entry.held_until);
        if may_be_held && entry.renew_at == Now::NEVER {
            entry.renew_at = consumer.next_renewal(time.now);
        }
        let wake = consumer.next_time().min(look_at).min(entry.renew_at);
        if wake != entry.wake {
            self.wakes.remove(&(entry.wake, key));
            self.wakes
                .extend((wake < Now::NEVER).then_some((wake, key)));
            entry.wake = wake;
        }
        self.drain_consumer_outputs(key, log);
        self.recount(key);
        rest
    }

    /// Restarts the ack waits of held deliveries. No client can ack a delivery that waits for a
    /// slow disk or for other replicas, so that time must count neither towards `ack_wait` nor,
    /// through timeouts, towards `max_deliver`.
    #[cold]
    fn renew_waits(&mut self, key: u32, log: &Log, now: Now) {
        let entry = &mut *self.entries[key];
        let mut renewed = 0;
        for sequence in self.outputs.held_of(&entry.name, log) {
            entry.consumer.renew_wait(sequence, now);
            renewed += 1;
        }
        log.meter.count(renewed * price::OPERATION);
        entry.renew_at = match renewed {
            0 => Now::NEVER,
            _ => entry.consumer.next_renewal(now),
        };
    }

    /// Routes a consumer's outputs to its clients, to the advisories and to the stream.
    #[inline]
    pub(super) fn drain_consumer_outputs(&mut self, key: u32, log: &Log) {
        if self.said.is_empty() {
            return;
        }
        let entry = &mut *self.entries[key];
        for output in self.said.drain(..) {
            match output.action {
                Action::Release(first, last) => {
                    let release = Release::new(Filter::all(), first, last);
                    self.releases.push_back(release.by(entry.consumer.config()));
                }
                Action::ReleaseIfMatching(sequence) if log.contains(sequence) => {
                    let filter = entry.consumer.filter().clone();
                    let release = Release::new(filter, sequence, sequence);
                    self.releases.push_back(release.by(entry.consumer.config()));
                }
                Action::ReleaseIfMatching(_) => {}
                Action::Event(event) => {
                    // The event may become an advisory within the same slice.
                    log.meter.count(price::ERROR);
                    self.events.push_back((Arc::clone(&entry.name), event));
                }
                Action::RecordLoss(cause, count) => {
                    self.losses.push((Arc::clone(&entry.name), cause, count));
                }
                Action::DeadLetter(_) => {
                    let consumer = Arc::clone(&entry.name);
                    self.dead_letters.push(FromConsumer { consumer, output });
                }
                Action::DeleteInactive => self.inactive.push(Arc::clone(&entry.name)),
                Action::Deliver(_) | Action::Status { .. } | Action::AnswerAck { .. } => {
                    let consumer = Arc::clone(&entry.name);
                    let new = FromConsumer { consumer, output };
                    self.outputs.push(new, &mut entry.held_until, log);
                }
            }
        }
    }

    /// Wakes the push consumers that are waiting for a subscriber to a subject in this range of
    /// hashes.
    pub(in crate::stream) fn look_for_receivers(&mut self, subjects: RangeInclusive<u64>) {
        for key in self.unheard.waiting_among(subjects).collect::<Vec<_>>() {
            self.set_unheard(key, None);
            self.wake(key);
        }
    }

    /// Records the hash of the subject on which a consumer is waiting for a subscriber, if any.
    pub(super) fn set_unheard(&mut self, key: u32, subject: Option<u64>) {
        let before = self.unheard.subject_of(key);
        if before != subject {
            self.unheard.forget(key);
            subject
                .into_iter()
                .for_each(|it| self.unheard.set(key, it, true));
            self.untold.extend(before.into_iter().chain(subject));
        }
    }

    /// Returns the next subject hash whose waiters have changed, and whether any consumer still
    /// waits for it.
    #[inline]
    pub(in crate::stream) fn next_unheard(&mut self) -> Option<(u64, bool)> {
        let subject = self.untold.pop()?;
        Some((subject, self.unheard.waiting_for(subject).next().is_some()))
    }

    /// Ends all waiting pull requests with a status, so that their clients retry elsewhere.
    pub(in crate::stream) fn shut_down(&mut self, why: fn(Unfilled) -> Status, log: &Log) {
        for key in self.names.values().copied().collect::<Vec<_>>() {
            let consumer = &mut self.entries[key].consumer;
            consumer.end(why, &mut self.said);
            self.drain_consumer_outputs(key, log);
        }
    }

    /// Writes the progress of all consumers to the log.
    pub(in crate::stream) fn save_all_progress(&mut self, log: &mut Log) {
        for key in self.names.values().copied().collect::<Vec<_>>() {
            self.entries[key].consumer.note(log, &mut self.said);
            self.drain_consumer_outputs(key, log);
        }
    }
}
