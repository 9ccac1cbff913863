//! Handles all kinds of acks. *Hot path.*
//!
//! To *settle* a message is to remove it from the pending set for good. A message is looked up by
//! its stream sequence, after `handle_ack` has compared its timestamp. The delivery count reveals
//! an ack for an earlier delivery. The other numbers in an ack subject are merely echoed by the
//! client.

use super::ack::Ack;
use super::activity::RetryCause;
use super::bulk::BulkAck;
use super::config::AckPolicy;
use super::dead_letters::Cause;
use super::output::Output;
use super::pending::Unacked;
use super::progress::{Disposition, WorkerState};
use super::{Action, Consumer, DeliveryMetadata, Interest, Moment, push_output};
use crate::advisory::Event;
use std::time::Duration;
use trunkline_api::ledger;
use trunkline_base::clock::MonoTime;
use trunkline_log::Sequence;

/// Maximum number of messages that one ack removes from the pending set immediately.
/// [`Consumer::run`] removes the rest.
const MAX_SETTLE_BATCH: usize = 1024;

/// Selects the acks for which a metric is published.
#[derive(Debug, Default)]
pub(super) struct Sampling {
    pub(super) percent: u32,
    /// Grows by `percent` with each ack, and triggers a sample at 100.
    pub(super) accumulator: u32,
}

impl Consumer {
    /// Whether the consumer listens for acks. If not, clients get a "no responders" status.
    pub fn accepts_acks(&self) -> bool {
        matches!(self.config.ack_policy, AckPolicy::Explicit | AckPolicy::All)
    }

    /// Handles an ack. `reply` is empty unless the client wants a confirmation.
    pub fn ack(
        &mut self,
        numbers: &DeliveryMetadata,
        body: &[u8],
        reply: &[u8],
        time: Moment,
        interest: &mut dyn Interest,
        outputs: &mut Vec<Output>,
    ) {
        self.activity.record_use(time.now);
        let sequence = numbers.stream_sequence;
        let is_undelivered = sequence >= self.cursor.next();
        let ack = Ack::parse(body);
        if matches!(ack, Ack::Done | Ack::Next(_) | Ack::Terminate(_)) {
            self.activity.record_ack(time.now);
        }
        self.ack_lingering(numbers, &ack, time.now);

        match ack {
            // With per-key ordering, ignore these acks for an earlier delivery. The worker that
            // holds the latest delivery controls the message's key.
            Ack::Nak(_) | Ack::InProgress | Ack::Terminate(_)
                if self.orders_keys() && self.is_superseded(numbers) => {}
            Ack::Disconnected => self.shorten_ack_wait(numbers, time.now),
            Ack::Done => self.settle(numbers, Disposition::Acknowledged, time.now, outputs),
            Ack::Next(request) => {
                self.settle(numbers, Disposition::Acknowledged, time.now, outputs);
                // The reply subject is for the pulled messages, not for confirming the ack.
                return self.handle_pull_request(request, reply, time, interest, outputs);
            }
            Ack::Nak(delay) => self.handle_nak(numbers, delay, time.now, outputs),
            Ack::InProgress => {
                self.activity.record_progress(time.now);
                self.progress.renew_ack_wait(sequence, time.now);
            }
            Ack::Terminate(reason) => {
                let cause = Cause::terminated(reason, reply);
                let is_dead_letter = self.make_dead_letter(sequence, cause, time.now, outputs);
                if !is_dead_letter {
                    self.settle(numbers, Disposition::Terminated, time.now, outputs);
                }

                let event = Event::Terminated {
                    sequence,
                    consumer_sequence: numbers.consumer_sequence,
                    deliveries: numbers.deliveries,
                    reason: String::from_utf8_lossy(reason).into_owned(),
                };
                push_output(outputs, Action::Event(event));

                // This ack is confirmed once the dead letter is stored.
                if is_dead_letter {
                    return;
                }
            }
            Ack::Other => {
                if let Some((kind, sequences)) = BulkAck::parse(body) {
                    self.handle_bulk_ack(kind, sequences, *numbers, time.now, outputs);
                }
            }
        }

        // nats-server does not confirm acks for messages that it has not delivered.
        if !is_undelivered || !matches!(ack, Ack::Done | Ack::Terminate(_)) {
            self.progress.confirm_when_durable(reply, time.now);
        }
    }

    /// Whether the message is pending, and was redelivered after the delivery that `numbers`
    /// describes.
    pub(super) fn is_superseded(&self, numbers: &DeliveryMetadata) -> bool {
        let entry = self.progress.pending().get(numbers.stream_sequence);
        entry.is_some_and(|entry| u64::from(entry.deliveries) > numbers.deliveries)
    }

    /// Schedules a pending message for redelivery, after the client's `delay` or the backoff.
    fn handle_nak(
        &mut self,
        numbers: &DeliveryMetadata,
        mut delay: Option<Duration>,
        now: MonoTime,
        outputs: &mut Vec<Output>,
    ) {
        let sequence = numbers.stream_sequence;
        let Some(entry) = self.progress.pending().get(sequence) else {
            return;
        };
        let event = Event::Naked {
            sequence,
            consumer_sequence: numbers.consumer_sequence,
            deliveries: numbers.deliveries,
        };
        push_output(outputs, Action::Event(event));

        // No backoff follows the last allowed delivery, as there is nothing to wait for.
        let has_retries = entry.deliveries < self.max_deliveries();
        if delay.is_none() && self.redelivery.has_nak_backoff && has_retries {
            delay = self.progress.ack_waits().after_delivery(entry.deliveries);
        }

        if let Some(delay) = delay {
            self.activity.record_retry(RetryCause::DelayedNak, now);
            self.progress.delay(sequence, now.after(delay), now);
        } else {
            self.activity.record_retry(RetryCause::Nak, now);
            self.queue_redelivery(sequence, now, outputs);
        }
    }

    /// Shortens the ack wait of a delivery whose worker has disconnected.
    fn shorten_ack_wait(&mut self, numbers: &DeliveryMetadata, now: MonoTime) {
        let sequence = numbers.stream_sequence;
        if let Some(deadline) = self.redelivery.grace.map(|grace| now.after(grace))
            && let Some(entry) = self.progress.pending().get(sequence)
            && entry.ack_deadline(self.progress.ack_waits()) > Some(deadline)
            && !self.is_superseded(numbers)
            && !self.is_dead_letter(sequence)
        {
            self.progress.delay(sequence, deadline, now);
        }
    }

    /// Settles a message that its client has acked or terminated.
    pub(super) fn settle(
        &mut self,
        numbers: &DeliveryMetadata,
        disposition: Disposition,
        now: MonoTime,
        outputs: &mut Vec<Output>,
    ) {
        let sequence = numbers.stream_sequence;
        if sequence >= self.cursor.next() {
            return;
        }

        // The message may already have been counted as lost work.
        if disposition == Disposition::Acknowledged
            && self.has_lost_work()
            && self.progress.pending().get(sequence).is_none()
        {
            self.progress.ledger_mut().handle_late_ack(sequence, now);
        }

        // Unless the policy is explicit, the ack is cumulative.
        if self.config.ack_policy != AckPolicy::Explicit {
            let is_terminated = disposition == Disposition::Terminated
                && self.progress.pending().get(sequence).is_some()
                && sequence > self.progress.floor().stream_sequence;
            // The ack may refer to a redelivery.
            self.settle_through(sequence, numbers.consumer_sequence, now, outputs);
            if is_terminated {
                self.progress.ledger_mut().reclassify_as_terminated();
            }
            return;
        }

        let worker = if self.orders_keys() && self.is_superseded(numbers) {
            WorkerState::MayBeWorking
        } else {
            WorkerState::Done
        };
        let settled = self.progress.settle(sequence, disposition, worker, now);
        if disposition == Disposition::Acknowledged
            && let Some(entry) = &settled
        {
            self.sample(entry, numbers.consumer_sequence, now, outputs);
        }

        // An ack can also arrive after the message has exhausted its deliveries.
        if self.progress.forget_given_up(sequence, now) || settled.is_some() {
            self.release(sequence, sequence, outputs);
        } else if self.context.releases_on_ack {
            push_output(outputs, Action::ReleaseIfMatching(sequence));
        }
    }

    /// Settles a message and all earlier ones. `consumer_sequence` is that of the acked delivery,
    /// or 0 if it is unknown.
    pub(super) fn settle_through(
        &mut self,
        sequence: Sequence,
        consumer_sequence: u64,
        now: MonoTime,
        outputs: &mut Vec<Output>,
    ) {
        if sequence >= self.cursor.next() {
            return;
        }

        let ranges = self.progress.given_up().ranges();
        for (first, last) in ranges.take_while(|(first, _)| *first <= sequence) {
            self.release(first, last.min(sequence), outputs);
        }

        let raises_floor = sequence > self.progress.floor().stream_sequence;
        self.progress
            .settle_through(sequence, consumer_sequence, now);
        if raises_floor {
            self.drop_below_floor(outputs);
        }
    }

    /// Removes a bounded number of pending messages that a cumulative ack has settled. Returns
    /// whether all were removed.
    pub(super) fn drop_below_floor(&mut self, outputs: &mut Vec<Output>) -> bool {
        for _ in 0..MAX_SETTLE_BATCH {
            let Some(first) = self.progress.drop_first_settled() else {
                return true;
            };
            self.release(first, first, outputs);
        }
        false
    }

    /// Queues a message for redelivery, or gives up on it if it has reached `max_deliver`.
    pub(super) fn queue_redelivery(
        &mut self,
        sequence: Sequence,
        now: MonoTime,
        outputs: &mut Vec<Output>,
    ) {
        let entry = self.progress.pending().get(sequence);
        if entry.is_some_and(|entry| entry.deliveries >= self.max_deliveries())
            || self.is_dead_letter(sequence)
        {
            self.give_up(sequence, now, outputs);
        } else {
            self.progress.queue_redelivery(sequence);
        }
    }

    /// Gives up on a message that has reached `max_deliver` or is already a dead letter.
    pub(super) fn give_up(&mut self, sequence: Sequence, now: MonoTime, outputs: &mut Vec<Output>) {
        if !self.make_dead_letter(sequence, Cause::MaxDeliver, now, outputs)
            && let Some(deliveries) = self.give_up_without_dead_letter(sequence, now)
        {
            let event = Event::MaxDeliveries {
                sequence,
                deliveries,
            };
            push_output(outputs, Action::Event(event));
        }
    }

    /// Gives up on a message without a dead letter. Returns its delivery count if it was pending.
    pub(super) fn give_up_without_dead_letter(
        &mut self,
        sequence: Sequence,
        now: MonoTime,
    ) -> Option<u64> {
        let deliveries = self.progress.give_up(sequence, now)?;
        let time = self.progress.moment(now);
        self.count_unacknowledged(sequence, ledger::Cause::MaxDeliver, time);
        Some(deliveries)
    }

    /// Notifies the stream that this consumer no longer needs the messages `first..=last`.
    pub(super) fn release(&self, first: Sequence, last: Sequence, outputs: &mut Vec<Output>) {
        if !self.context.releases_on_ack {
            return;
        }
        match outputs.last_mut().map(|output| &mut output.action) {
            Some(Action::Release(_, end)) if *end + 1 == first => *end = last,
            _ => push_output(outputs, Action::Release(first, last)),
        }
    }

    /// Emits an ack metric for the configured percentage of acks. `consumer_sequence` is that of
    /// the acked delivery, which may be a redelivery.
    pub(super) fn sample(
        &mut self,
        entry: &Unacked,
        consumer_sequence: u64,
        now: MonoTime,
        outputs: &mut Vec<Output>,
    ) {
        self.sampling.accumulator += self.sampling.percent.min(100);
        if self.sampling.accumulator < 100 {
            return;
        }
        self.sampling.accumulator -= 100;

        let latency_ns = entry.time_in_flight(now).as_nanos();
        let event = Event::Acked {
            sequence: entry.sequence,
            consumer_sequence,
            deliveries: entry.deliveries.into(),
            latency_nanos: u64::try_from(latency_ns).unwrap_or(u64::MAX),
        };
        push_output(outputs, Action::Event(event));
    }
}
