//! Acks of all kinds. *Hot path.*
//!
//! A message is found by its sequence in the stream. The other numbers in an ack subject come back
//! from the client. Only the count of deliveries matters, which shows an answer that has come late.

use super::ack::Ack;
use super::bulk::Bulk;
use super::config::AckPolicy;
use super::dead_letters::Cause;
use super::output::Output;
use super::pending::Unacked;
use super::{Action, Consumer, DeliveryNumbers, Interest, Moment, SequencePair, say};
use crate::advisory::Event;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_log::Sequence;

/// Messages that one ack takes out of the pending ones at once. [`Consumer::run`] does the rest.
const SETTLED_AT_ONCE: usize = 1024;

impl Consumer {
    /// Whether acks have a receiver. Without one, clients are told that there are no responders.
    pub fn takes_acks(&self) -> bool {
        matches!(self.config.ack_policy, AckPolicy::Explicit | AckPolicy::All)
    }

    /// An ack. `reply` is empty unless the client wants an answer.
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
            // The worker that has the later delivery decides about the key.
            Ack::Again(_) | Ack::Progress | Ack::Terminate(_)
                if self.orders_keys() && self.is_superseded(numbers) => {}
            Ack::Disconnected => self.take_back(numbers, time.now),
            Ack::Done => self.settle(numbers, true, time.now, outputs),
            Ack::Next(request) => {
                self.settle(numbers, true, time.now, outputs);
                // The reply is for the messages, not for the ack.
                return self.request(request, reply, time, interest, outputs);
            }
            Ack::Again(delay) => {
                if self.pending.get(sequence).is_some() {
                    say(
                        outputs,
                        Action::Event(Event::Naked {
                            sequence,
                            consumer_sequence: numbers.consumer_sequence,
                            deliveries: numbers.deliveries,
                        }),
                    );
                    match delay.or_else(|| self.backoff_after_nak(sequence)) {
                        Some(delay) => {
                            self.pending.delay(sequence, time.now.after(delay));
                            self.progress_log.changed(time.now);
                        }
                        None => self.deliver_again(sequence, time.now, outputs),
                    }
                }
            }
            Ack::Progress => {
                self.activity.progressed(time.now);
                if self.pending.progress(sequence, time.now, &self.waits) {
                    self.progress_log.changed(time.now);
                }
            }
            Ack::Terminate(reason) => {
                let cause = Cause::terminated(reason, reply);
                let is_dead = self.make_dead(sequence, cause, time.now, outputs);
                if !is_dead {
                    self.settle(numbers, false, time.now, outputs);
                }
                let reason = String::from_utf8_lossy(reason).into_owned();
                say(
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
        // nats-server does not answer acks of messages that it has not delivered.
        if !is_ahead || !matches!(ack, Ack::Done | Ack::Terminate(_)) {
            self.progress_log.answer(reply, time.now);
        }
    }

    /// Whether a pending message has been delivered again since the delivery with these numbers.
    pub(super) fn is_superseded(&self, numbers: &DeliveryNumbers) -> bool {
        let entry = self.pending.get(numbers.stream_sequence);
        entry.is_some_and(|it| u64::from(it.deliveries) > numbers.deliveries)
    }

    /// `None` after the last delivery, as there is nothing to wait for.
    fn backoff_after_nak(&self, sequence: Sequence) -> Option<Duration> {
        let deliveries = self.pending.get(sequence)?.deliveries;
        let waits = self.redelivery.has_nak_backoff && deliveries < self.deliveries_max();
        self.waits.after(deliveries).filter(|_| waits)
    }

    /// Shortens the ack wait of a delivery whose connection has ended.
    fn take_back(&mut self, numbers: &DeliveryNumbers, now: Now) {
        let sequence = numbers.stream_sequence;
        if let Some(until) = self.redelivery.grace.map(|grace| now.after(grace))
            && let Some(entry) = self.pending.get(sequence)
            && entry.ack_deadline(&self.waits) > Some(until)
            && !self.is_superseded(numbers)
            && !self.is_dead(sequence)
        {
            self.pending.delay(sequence, until);
            self.progress_log.changed(now);
        }
    }

    /// A message needs no further delivery, because its client says so.
    pub(super) fn settle(
        &mut self,
        numbers: &DeliveryNumbers,
        may_sample: bool,
        now: Now,
        outputs: &mut Vec<Output>,
    ) {
        let sequence = numbers.stream_sequence;
        if sequence >= self.cursor.next() {
            return;
        }
        if self.config.ack_policy != AckPolicy::Explicit {
            let is_new = sequence > self.floor.stream_sequence;
            self.settle_through(sequence, now, outputs);
            if is_new {
                // The ack may be that of a later delivery than the first one.
                let acked = numbers
                    .consumer_sequence
                    .min(self.delivered.consumer_sequence);
                self.floor.consumer_sequence = acked.max(self.floor.consumer_sequence);
            }
            return;
        }
        let settled = self.pending.remove(sequence);
        if let Some(entry) = &settled {
            if may_sample {
                self.sample(entry, now, outputs);
            }
            if u64::from(entry.deliveries) > numbers.deliveries {
                self.hold_key_for_worker(entry, now);
            }
            self.removed_from_pending(entry, now);
        }
        // An ack can also come after the last delivery that was allowed.
        if self.forget_given_up(sequence, now) || settled.is_some() {
            self.release(sequence, sequence, outputs);
        } else if self.terms.releases {
            say(outputs, Action::ReleaseIfMatching(sequence));
        }
    }

    /// A message and all before it need no further delivery.
    pub(super) fn settle_through(
        &mut self,
        sequence: Sequence,
        now: Now,
        outputs: &mut Vec<Output>,
    ) {
        if sequence >= self.cursor.next() {
            return;
        }
        let ranges = self.given_up.ranges();
        for (first, last) in ranges.take_while(|(first, _)| *first <= sequence) {
            self.release(first, last.min(sequence), outputs);
        }
        self.forget_given_up_through(sequence, now);
        if sequence > self.floor.stream_sequence {
            let acked = self.pending.get(sequence);
            let before = self.floor.consumer_sequence;
            self.floor = SequencePair {
                consumer_sequence: acked.map_or(0, |entry| entry.consumer_sequence).max(before),
                stream_sequence: sequence,
            };
            self.progress_log.changed(now);
            self.drop_below_floor(outputs);
        }
    }

    /// The first pending message, if an ack for a later one has settled it.
    pub(super) fn first_settled(&self) -> Option<Sequence> {
        let first = self.pending.first().map(|entry| entry.sequence);
        first.filter(|first| *first <= self.floor.stream_sequence)
    }

    /// Takes some of the messages out that an ack for a later one has settled. Returns whether
    /// these were all.
    pub(super) fn drop_below_floor(&mut self, outputs: &mut Vec<Output>) -> bool {
        for _ in 0..SETTLED_AT_ONCE {
            let Some(first) = self.first_settled() else {
                return true;
            };
            let entry = self.pending.remove(first).expect("it is pending");
            let floor = &mut self.floor.consumer_sequence;
            *floor = entry.consumer_sequence.max(*floor);
            self.release(first, first, outputs);
        }
        false
    }

    /// Keeps the ack floor and the log right after a message has left the pending ones.
    pub(super) fn removed_from_pending(&mut self, entry: &Unacked, now: Now) {
        self.range_left_pending(entry.sequence, entry.sequence, entry.is_known, now);
        self.move_floor_of_keys();
    }

    /// Does that for all sequences from `first` to `last`. `are_known`: the log has them.
    /// [`Consumer::move_floor_of_keys`] must follow the last range.
    #[inline]
    pub(super) fn range_left_pending(
        &mut self,
        first: Sequence,
        last: Sequence,
        are_known: bool,
        now: Now,
    ) {
        if let Some(keys) = &mut self.keys {
            (first..=last).for_each(|sequence| keys.settled(sequence));
            (self.progress_log.unsorted).extend(are_known.then_some((first, last)));
            return self.progress_log.changed(now);
        }
        if (self.pending.first()).is_none_or(|oldest| first < oldest.sequence) {
            self.move_floor();
        }
        if are_known && last > self.floor.stream_sequence {
            self.progress_log.changes.settled.insert_range(first, last);
        }
        self.progress_log.changed(now);
    }

    /// The floor of a consumer with keys takes several searches, so it moves once for many acks.
    #[inline]
    pub(super) fn move_floor_of_keys(&mut self) {
        if self.orders_keys() {
            self.move_floor();
        }
    }

    /// Moves the floor to just below the first pending or deferred message.
    pub(super) fn move_floor(&mut self) {
        if let Some(keys) = &self.keys {
            self.floor = self.floor_in_order(keys);
            return;
        }
        self.floor = match self.pending.first() {
            // An ack of a later one has settled it, and it is about to be taken out.
            Some(first) if first.sequence <= self.floor.stream_sequence => return,
            Some(first) => SequencePair {
                consumer_sequence: first.consumer_sequence - 1,
                stream_sequence: first.sequence - 1,
            },
            None => self.delivered,
        };
    }

    /// Lets a message be delivered again, unless that was the last time.
    pub(super) fn deliver_again(
        &mut self,
        sequence: Sequence,
        now: Now,
        outputs: &mut Vec<Output>,
    ) {
        let deliveries = self.pending.get(sequence).map(|entry| entry.deliveries);
        if deliveries.is_some_and(|deliveries| deliveries >= self.deliveries_max())
            || self.is_dead(sequence)
        {
            self.give_up(sequence, now, outputs);
        } else {
            self.pending.deliver_again(sequence);
        }
    }

    /// A message was delivered as often as allowed, or is dead already.
    pub(super) fn give_up(&mut self, sequence: Sequence, now: Now, outputs: &mut Vec<Output>) {
        if !self.make_dead(sequence, Cause::MaxDeliver, now, outputs)
            && let Some(deliveries) = self.keep_given_up(sequence, now)
        {
            let event = Event::MaxDeliveries {
                sequence,
                deliveries,
            };
            say(outputs, Action::Event(event));
        }
    }

    /// Remembers such a message, so that streams which keep messages for their consumers do not
    /// lose it unseen. Returns its deliveries, if it was pending.
    pub(super) fn keep_given_up(&mut self, sequence: Sequence, now: Now) -> Option<u64> {
        let entry = self.pending.remove(sequence)?;
        self.removed_from_pending(&entry, now);
        self.given_up.insert(sequence);
        self.progress_log.changes.given_up.insert(sequence);
        Some(entry.deliveries.into())
    }

    /// Returns whether the message was given up.
    pub(super) fn forget_given_up(&mut self, sequence: Sequence, now: Now) -> bool {
        let was_given_up = self.given_up.len() > 0 && self.given_up.remove(sequence);
        if was_given_up {
            self.progress_log.changes.given_up.remove(sequence);
            self.progress_log.changes.settled.insert(sequence);
            self.progress_log.changed(now);
        }
        was_given_up
    }

    /// The same for all messages up to `last`.
    pub(super) fn forget_given_up_through(&mut self, last: Sequence, now: Now) {
        if let Some(first) = self.given_up.first().filter(|first| *first <= last) {
            self.given_up.remove_range(first, last);
            self.progress_log.changes.given_up.remove_range(first, last);
            self.progress_log.changes.settled.insert_range(first, last);
            self.progress_log.changed(now);
        }
    }

    /// Tells the stream that it need not keep these messages for this consumer.
    pub(super) fn release(&self, first: Sequence, last: Sequence, outputs: &mut Vec<Output>) {
        if !self.terms.releases {
            return;
        }
        match outputs.last_mut().map(|output| &mut output.action) {
            Some(Action::Release(_, end)) if *end + 1 == first => *end = last,
            _ => say(outputs, Action::Release(first, last)),
        }
    }

    /// Tells others about some of the acks.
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
            say(outputs, Action::Event(event));
        }
    }
}
