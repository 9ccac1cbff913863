//! Schedules consumers: each runs when it has work to do, and its outputs are routed to whatever
//! must act on them. *Hot path.*

use super::outputs::ConsumerOutput;
use super::{Consumers, ReleaseJob, Scheduling};
use crate::consumer::config::ConsumerConfig;
use crate::consumer::{
    self, Action, Consumer, ConsumerContext, INTEREST_CHECK_INTERVAL_MIN, Interest, Moment, Output,
    PullRemainder, Status,
};
use crate::stream::SliceStatus;
use crate::stream::scan::LoopBudget;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::fnv::fnv_1a_64;
use trunkline_log::{Filter, Log};

/// Maximum number of consumers run in one slice (a bounded unit of work).
const CONSUMERS_PER_SLICE: usize = 8;

/// How often a push consumer checks that it still has a subscriber. One with a shorter inactive
/// threshold checks more often.
const INTEREST_CHECK_INTERVAL: Duration = Duration::from_secs(1);

fn interest_check_interval(config: &ConsumerConfig) -> Duration {
    match config.inactive_threshold.duration() {
        Duration::ZERO => INTEREST_CHECK_INTERVAL,
        threshold => threshold.clamp(INTEREST_CHECK_INTERVAL_MIN, INTEREST_CHECK_INTERVAL),
    }
}

impl From<consumer::RunState> for SliceStatus {
    fn from(state: consumer::RunState) -> SliceStatus {
        match state {
            consumer::RunState::MoreWork => SliceStatus::More,
            consumer::RunState::Reading | consumer::RunState::AwaitingSync => SliceStatus::Reading,
            consumer::RunState::Idle => SliceStatus::Idle,
        }
    }
}

impl Consumers {
    /// Calls `call` with a consumer, and then schedules that consumer. Returns whether it exists.
    #[inline]
    pub(in crate::stream) fn with_consumer(
        &mut self,
        name: &str,
        log: &mut Log,
        context: ConsumerContext,
        call: impl FnOnce(&mut Consumer, &mut Log, &mut Vec<Output>),
    ) -> bool {
        let Some(key) = self.names.get(name).copied() else {
            return false;
        };
        let consumer = &mut self.entries[key].consumer;
        consumer.context = context;
        call(consumer, log, &mut self.scratch_outputs);
        self.drain_consumer_outputs(key, log);
        self.recount(key);
        self.wake(key);
        true
    }

    /// Does one slice of the consumers' work.
    pub(in crate::stream) fn run(
        &mut self,
        log: &mut Log,
        context: ConsumerContext,
        check_owner: impl Fn(&ConsumerConfig) -> Result<(), Box<str>>,
        time: Moment,
        interest: &mut dyn Interest,
    ) -> SliceStatus {
        // Wake the consumers whose timers have expired.
        while let Some((wake_at, key)) = self.timers.first().copied()
            && wake_at <= time.now
        {
            self.timers.pop_first();
            self.entries[key].wake_at = MonoTime::NEVER;
            self.wake(key);
        }

        if self.outputs.is_behind() {
            return SliceStatus::Reading;
        }

        self.wants_durable = false;
        let mut status = SliceStatus::Idle;
        let mut budget = LoopBudget::new(log, self.ready.len().min(CONSUMERS_PER_SLICE));
        while budget.try_continue(log) {
            let key = self
                .ready
                .pop_front()
                .expect("the loop budget is at most the length of the run queue");
            let consumer = &mut self.entries[key].consumer;
            consumer.context = context;
            if consumer.owner_authorization.is_none() {
                consumer.owner_authorization = Some(check_owner(consumer.config()));
            }

            let consumer_state = self.run_one(key, log, time, interest);
            if consumer_state != consumer::RunState::Idle {
                // A waiting consumer is polled again once the log has made progress.
                self.wake(key);
            }
            self.wants_durable |= consumer_state == consumer::RunState::AwaitingSync;
            status = status.or(consumer_state.into());
        }

        if matches!(status, SliceStatus::Idle) && self.has_ready() {
            return SliceStatus::More;
        }
        status
    }

    /// Runs one consumer, saves its progress if that is due, and sets its next timer.
    fn run_one(
        &mut self,
        key: u32,
        log: &mut Log,
        time: Moment,
        interest: &mut dyn Interest,
    ) -> consumer::RunState {
        if self.entries[key].renew_at <= time.now {
            self.renew_ack_waits(key, log, time.now);
        }
        self.entries[key].scheduling = Scheduling::Idle;
        let check_at = self.check_subscriber(key, time, interest);

        let entry = &mut *self.entries[key];
        let consumer = &mut entry.consumer;
        let state = consumer.run(time, log, interest, &mut self.scratch_outputs);
        // Charge the work budget only for a run without deliveries. Deliveries are charged when
        // they are sent, and charging them here too would let publishers outrun consumers.
        let mut outputs = self.scratch_outputs.iter();
        let has_delivered = outputs.any(|output| matches!(output.action, Action::Deliver(_)));
        if state == consumer::RunState::MoreWork && !has_delivered {
            log.meter.count(cost::SLICE / 2);
        }

        // A new leader must know of a delivery, or it would repeat it immediately.
        let must_record = has_delivered && consumer.logs_deliveries(log.is_replicated());
        if let Some(due) = consumer.save_deadline()
            && (must_record || due <= time.now)
        {
            consumer.save_progress(log, &mut self.scratch_outputs);
        }
        if must_record && consumer.awaits_acks() {
            for output in &mut self.scratch_outputs {
                output.waits_for = log.end();
            }
        } else if must_record {
            // Without acks, the delivery is sent while its record is still being committed. If the
            // delivery waited, a failover or a limit could lose the message.
            self.deliveries_recorded_at = log.end();
        }

        // Set the timer. The ack waits of held deliveries must be renewed until they are sent.
        let may_be_held =
            must_record || has_delivered && self.outputs.has_held_deliveries(entry.held_until);
        if may_be_held && entry.renew_at == MonoTime::NEVER {
            entry.renew_at = consumer.next_renewal(time.now);
        }
        let wake_at = consumer.next_deadline().min(check_at).min(entry.renew_at);
        if wake_at != entry.wake_at {
            self.timers.remove(&(entry.wake_at, key));
            if wake_at < MonoTime::NEVER {
                self.timers.insert((wake_at, key));
            }
            entry.wake_at = wake_at;
        }

        self.drain_consumer_outputs(key, log);
        self.recount(key);
        state
    }

    /// Checks whether a push consumer has a subscriber. Returns when to check again.
    #[inline]
    fn check_subscriber(
        &mut self,
        key: u32,
        time: Moment,
        interest: &mut dyn Interest,
    ) -> MonoTime {
        let consumer = &mut self.entries[key].consumer;
        if self.is_stopped {
            consumer.set_listening(false, time);
        }
        if self.is_stopped || !consumer.config().is_push() {
            return MonoTime::NEVER;
        }

        let interval = interest_check_interval(consumer.config());
        let lacks_subscriber = consumer.check_push_interest(time, interest);
        let subject = consumer.config().deliver_subject.as_bytes();
        let awaited_hash = lacks_subscriber.then(|| fnv_1a_64(subject));
        self.set_awaited_subject(key, awaited_hash);
        time.now.after(interval)
    }

    /// Restarts the ack waits of held deliveries. No client can ack a delivery that waits for a
    /// slow disk or for other replicas, so that time must count neither towards `ack_wait` nor,
    /// through timeouts, towards `max_deliver`.
    #[cold]
    fn renew_ack_waits(&mut self, key: u32, log: &Log, now: MonoTime) {
        let entry = &mut *self.entries[key];
        let mut renewed = 0;
        for sequence in self.outputs.held_sequences(&entry.name, log) {
            entry.consumer.renew_ack_wait(sequence, now);
            renewed += 1;
        }

        log.meter.count(renewed * cost::OPERATION);
        entry.renew_at = match renewed {
            0 => MonoTime::NEVER,
            _ => entry.consumer.next_renewal(now),
        };
    }

    /// Routes a consumer's outputs to its clients, to the advisories and to the stream.
    #[inline]
    pub(super) fn drain_consumer_outputs(&mut self, key: u32, log: &Log) {
        if self.scratch_outputs.is_empty() {
            return;
        }

        let entry = &mut *self.entries[key];
        for output in self.scratch_outputs.drain(..) {
            match output.action {
                Action::Release(first, last) => {
                    let release = ReleaseJob::new(Filter::all(), first, last);
                    self.releases
                        .push_back(release.by_consumer(entry.consumer.config()));
                }
                Action::ReleaseIfMatching(sequence) if log.contains(sequence) => {
                    let filter = entry.consumer.filter().clone();
                    let release = ReleaseJob::new(filter, sequence, sequence);
                    self.releases
                        .push_back(release.by_consumer(entry.consumer.config()));
                }
                Action::ReleaseIfMatching(_) => {}
                Action::Event(event) => {
                    // The event may become an advisory within the same slice.
                    log.meter.count(cost::ERROR);
                    self.events.push_back((Arc::clone(&entry.name), event));
                }
                Action::RecordLoss(cause, count) => {
                    self.losses.push((Arc::clone(&entry.name), cause, count));
                }
                Action::DeadLetter(_) => {
                    let consumer = Arc::clone(&entry.name);
                    self.dead_letters.push(ConsumerOutput { consumer, output });
                }
                Action::DeleteInactive => self.inactive.push(Arc::clone(&entry.name)),
                Action::Deliver(_) | Action::Status { .. } | Action::ConfirmAck { .. } => {
                    let consumer = Arc::clone(&entry.name);
                    let queued = ConsumerOutput { consumer, output };
                    self.outputs.push(queued, &mut entry.held_until, log);
                }
            }
        }
    }

    /// Wakes the push consumers that are waiting for a subscriber to a subject in this range of
    /// hashes.
    pub(in crate::stream) fn recheck_push_interest(&mut self, subject_hashes: RangeInclusive<u64>) {
        let waiters = self.awaiting_subscriber.waiters_in_range(subject_hashes);
        for key in waiters.collect::<Vec<_>>() {
            self.set_awaited_subject(key, None);
            self.wake(key);
        }
    }

    /// Records the hash of the subject on which a consumer is waiting for a subscriber, if any.
    pub(super) fn set_awaited_subject(&mut self, key: u32, subject_hash: Option<u64>) {
        let previous = self.awaiting_subscriber.any_subject_of(key);
        if previous == subject_hash {
            return;
        }

        if let Some(previous) = previous {
            self.awaiting_subscriber.remove(key);
            self.unreported_subjects.push(previous);
        }
        if let Some(subject_hash) = subject_hash {
            self.awaiting_subscriber.set(key, subject_hash, true);
            self.unreported_subjects.push(subject_hash);
        }
    }

    /// Returns the next subject hash whose waiters have changed, and whether any consumer still
    /// waits for it.
    #[inline]
    pub(in crate::stream) fn poll_awaited_subject(&mut self) -> Option<(u64, bool)> {
        let subject = self.unreported_subjects.pop()?;
        let mut waiters = self.awaiting_subscriber.waiters_for(subject);
        Some((subject, waiters.next().is_some()))
    }

    /// Ends all waiting pull requests with a status, so that their clients retry elsewhere.
    pub(in crate::stream) fn shut_down(&mut self, status: fn(PullRemainder) -> Status, log: &Log) {
        for key in self.names.values().copied().collect::<Vec<_>>() {
            let consumer = &mut self.entries[key].consumer;
            consumer.end_requests(status, &mut self.scratch_outputs);
            self.drain_consumer_outputs(key, log);
        }
    }

    /// Writes the progress of all consumers to the log.
    pub(in crate::stream) fn save_all_progress(&mut self, log: &mut Log) {
        for key in self.names.values().copied().collect::<Vec<_>>() {
            let consumer = &mut self.entries[key].consumer;
            consumer.save_progress(log, &mut self.scratch_outputs);
            self.drain_consumer_outputs(key, log);
        }
    }
}
