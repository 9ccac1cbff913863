//! Handles all kinds of acks. *Hot path.*
//!
//! To *settle* a message is to remove it from the pending set for good. A message is looked up by
//! its stream sequence. The other numbers in an ack subject are merely echoed by the client. Of
//! those, only the delivery count matters, because it reveals an ack for an earlier delivery.

use super::ack::Ack;
use super::activity::Retry;
use super::bulk::Bulk;
use super::config::AckPolicy;
use super::dead_letters::Cause;
use super::output::Output;
use super::pending::Unacked;
use super::progress::Ending;
use super::progress::Worker;
use super::{Action, Consumer, DeliveryNumbers, Interest, Moment, push_output};
use crate::advisory::Event;
use std::time::Duration;
use trunkline_api::ledger;
use trunkline_base::clock::Now;
use trunkline_log::Sequence;

/// Maximum number of messages that one ack removes from the pending set immediately.
/// [`Consumer::run`] removes the rest.
const SETTLE_BATCH_MAX: usize = 1024;

impl Consumer {
    /// Whether the consumer listens for acks. If not, clients get a "no responders" status.
    pub fn accepts_acks(&self) -> bool {
        matches!(self.config.ack_policy, AckPolicy::Explicit | AckPolicy::All)
    }

    /// Handles an ack. `reply` is empty unless the client wants a confirmation.
    pub fn ack(
        &mut self,
        numbers: &DeliveryNumbers,
        body: &[u8],
        reply: &[u8],
        time: Moment,
        interest: &mut dyn Interest,
        outputs: &mut Vec<Output>,
    ) {
        self.activity.seen(time.now);
        let sequence = numbers.stream_sequence;
        let is_ahead = sequence >= self.cursor.next();
        let ack = Ack::read(body);
        if matches!(ack, Ack::Done | Ack::Next(_) | Ack::Terminate(_)) {
            self.activity.acked(time.now);
        }
        self.answer_for_lingering(numbers, &ack, time.now);
        match ack {
            // With per-key ordering, ignore these acks for an earlier delivery. The worker that
            // holds the latest delivery controls the message's key.
            Ack::Again(_) | Ack::Progress | Ack::Terminate(_)
                if self.orders_keys() && self.is_superseded(numbers) => {}
            Ack::Disconnected => self.shorten_ack_wait(numbers, time.now),
            Ack::Done => self.settle(numbers, Ending::Acknowledged, time.now, outputs),
            Ack::Next(request) => {
                self.settle(numbers, Ending::Acknowledged, time.now, outputs);
                // The reply subject is for the pulled messages, not for confirming the ack.
                return self.request(request, reply, time, interest, outputs);
            }
            Ack::Again(delay) => {
                if self.progress.pending().get(sequence).is_some() {
                    push_output(
                        outputs,
                        Action::Event(Event::Naked {
                            sequence,
                            consumer_sequence: numbers.consumer_sequence,
                            deliveries: numbers.deliveries,
                        }),
                    );
                    let delay = delay.or_else(|| self.backoff_after_nak(sequence));
                    let retry = delay.map_or(Retry::Nak, |_| Retry::DelayedNak);
                    self.activity.retried(retry, time.now);
                    match delay {
                        Some(delay) => {
                            self.progress
                                .delay(sequence, time.now.after(delay), time.now)
                        }
                        None => self.queue_redelivery(sequence, time.now, outputs),
                    }
                }
            }
            Ack::Progress => {
                self.activity.progressed(time.now);
                self.progress.renew_wait(sequence, time.now);
            }
            Ack::Terminate(reason) => {
                let cause = Cause::terminated(reason, reply);
                let is_dead = self.make_dead_letter(sequence, cause, time.now, outputs);
                if !is_dead {
                    self.settle(numbers, Ending::Terminated, time.now, outputs);
                }
                let reason = String::from_utf8_lossy(reason).into_owned();
                push_output(
                    outputs,
                    Action::Event(Event::Terminated {
                        sequence,
                        consumer_sequence: numbers.consumer_sequence,
                        deliveries: numbers.deliveries,
                        reason,
                    }),
                );
                if is_dead {
                    return;
                }
            }
            Ack::Other => {
                if let Some(bulk) = Bulk::read(body) {
                    self.ack_in_bulk(bulk, *numbers, time.now, outputs);
                }
            }
        }
        // nats-server does not confirm acks for messages that it has not delivered.
        if !is_ahead || !matches!(ack, Ack::Done | Ack::Terminate(_)) {
            self.progress.confirm_when_durable(reply, time.now);
        }
    }

    /// Whether the message is pending, and was redelivered after the delivery that `numbers`
    /// describes.
    pub(super) fn is_superseded(&self, numbers: &DeliveryNumbers) -> bool {
        let entry = self.progress.pending().get(numbers.stream_sequence);
        entry.is_some_and(|it| u64::from(it.deliveries) > numbers.deliveries)
    }

    /// Returns the backoff delay for a nak. It is `None` after the last allowed delivery, as there
    /// is nothing to wait for.
    fn backoff_after_nak(&self, sequence: Sequence) -> Option<Duration> {
        let deliveries = self.progress.pending().get(sequence)?.deliveries;
        let waits = self.redelivery.has_nak_backoff && deliveries < self.deliveries_max();
        self.progress.waits().after(deliveries).filter(|_| waits)
    }

    /// Shortens the ack wait of a delivery whose worker has disconnected.
    fn shorten_ack_wait(&mut self, numbers: &DeliveryNumbers, now: Now) {
        let sequence = numbers.stream_sequence;
        if let Some(until) = self.redelivery.grace.map(|grace| now.after(grace))
            && let Some(entry) = self.progress.pending().get(sequence)
            && entry.ack_deadline(self.progress.waits()) > Some(until)
            && !self.is_superseded(numbers)
            && !self.is_dead(sequence)
        {
            self.progress.delay(sequence, until, now);
        }
    }

    /// Settles a message that its client has acked or terminated.
    pub(super) fn settle(
        &mut self,
        numbers: &DeliveryNumbers,
        ending: Ending,
        now: Now,
        outputs: &mut Vec<Output>,
    ) {
        let sequence = numbers.stream_sequence;
        if sequence >= self.cursor.next() {
            return;
        }
        if ending == Ending::Acknowledged
            && self.has_lost_work()
            && self.progress.pending().get(sequence).is_none()
        {
            self.progress.ledger_mut().take_late_ack(sequence, now);
        }
        if self.config.ack_policy != AckPolicy::Explicit {
            let is_terminated = ending == Ending::Terminated
                && self.progress.pending().get(sequence).is_some()
                && sequence > self.progress.floor().stream_sequence;
            // The ack may refer to a redelivery.
            self.settle_through(sequence, numbers.consumer_sequence, now, outputs);
            if is_terminated {
                self.progress.ledger_mut().terminated_among_acknowledged();
            }
            return;
        }
        let worker = if self.orders_keys() && self.is_superseded(numbers) {
            Worker::MayGoOn
        } else {
            Worker::IsDone
        };
        let settled = self.progress.settle(sequence, ending, worker, now);
        let may_sample = ending == Ending::Acknowledged;
        if let Some(entry) = settled.as_ref().filter(|_| may_sample) {
            self.sample(entry, now, outputs);
        }
        // An ack can also arrive after the message has exhausted its deliveries.
        if self.progress.forget_given_up(sequence, now) || settled.is_some() {
            self.release(sequence, sequence, outputs);
        } else if self.terms.releases {
            push_output(outputs, Action::ReleaseIfMatching(sequence));
        }
    }

    /// Settles a message and all earlier ones. `consumer_sequence` is that of the acked delivery,
    /// or 0 if it is unknown.
    pub(super) fn settle_through(
        &mut self,
        sequence: Sequence,
        delivery: u64,
        now: Now,
        outputs: &mut Vec<Output>,
    ) {
        if sequence >= self.cursor.next() {
            return;
        }
        let ranges = self.progress.given_up().ranges();
        for (first, last) in ranges.take_while(|(first, _)| *first <= sequence) {
            self.release(first, last.min(sequence), outputs);
        }
        let is_new = sequence > self.progress.floor().stream_sequence;
        self.progress.settle_through(sequence, delivery, now);
        if is_new {
            self.drop_below_floor(outputs);
        }
    }

    /// Removes a bounded number of pending messages that a cumulative ack has settled. Returns
    /// whether all were removed.
    pub(super) fn drop_below_floor(&mut self, outputs: &mut Vec<Output>) -> bool {
        for _ in 0..SETTLE_BATCH_MAX {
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
        now: Now,
        outputs: &mut Vec<Output>,
    ) {
        let deliveries = self
            .progress
            .pending()
            .get(sequence)
            .map(|entry| entry.deliveries);
        if deliveries.is_some_and(|deliveries| deliveries >= self.deliveries_max())
            || self.is_dead(sequence)
        {
            self.give_up(sequence, now, outputs);
        } else {
            self.progress.queue_redelivery(sequence);
        }
    }

    /// Gives up on a message that has reached `max_deliver` or is already a dead letter.
    pub(super) fn give_up(&mut self, sequence: Sequence, now: Now, outputs: &mut Vec<Output>) {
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
        now: Now,
    ) -> Option<u64> {
        let deliveries = self.progress.give_up(sequence, now)?;
        self.count_unacknowledged(
            sequence,
            ledger::Cause::MaxDeliver,
            self.progress.moment(now),
        );
        Some(deliveries)
    }

    /// Notifies the stream that this consumer no longer needs the messages `first..=last`.
    pub(super) fn release(&self, first: Sequence, last: Sequence, outputs: &mut Vec<Output>) {
        if !self.terms.releases {
            return;
        }
        match outputs.last_mut().map(|output| &mut output.action) {
            Some(Action::Release(_, end)) if *end + 1 == first => *end = last,
            _ => push_output(outputs, Action::Release(first, last)),
        }
    }

    /// Emits an ack metric for the configured percentage of acks.
    pub(super) fn sample(&mut self, entry: &Unacked, now: Now, outputs: &mut Vec<Output>) {
        let (percent, progress) = &mut self.sampling;
        *progress += (*percent).min(100);
        if *progress >= 100 {
            *progress -= 100;
            let took = entry.held_for(now).as_nanos();
            let event = Event::Acked {
                sequence: entry.sequence,
                consumer_sequence: entry.consumer_sequence,
                deliveries: entry.deliveries.into(),
                took: u64::try_from(took).unwrap_or(u64::MAX),
            };
            push_output(outputs, Action::Event(event));
        }
    }
}
