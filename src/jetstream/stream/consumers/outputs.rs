//! Queues the outputs of consumers until they are sent as messages. *Hot path.*
//!
//! A delivery holds only the sequences of its messages, which are read when they are sent.

use super::sending::{Buffers, SendError, send_other};
use crate::consumer::{Action, Delivery, MessageCopy, Output, ReplySubject, SequenceSet};
use crate::stream::Outlet;
use std::collections::VecDeque;
use std::fmt::Debug;
use std::sync::Arc;
use trunkline_log::buffers::shrink;
use trunkline_log::{Log, Lookup, Position, Sequence};

/// An output, together with the name of the consumer that produced it.
#[derive(Debug)]
pub(in crate::stream) struct ConsumerOutput {
    pub(in crate::stream) consumer: Arc<str>,
    pub(in crate::stream) output: Output,
}

/// A delivery that reached no client.
#[derive(Debug)]
pub(in crate::stream) struct Undelivered {
    pub(in crate::stream) consumer: Arc<str>,
    pub(in crate::stream) subject: ReplySubject,
    pub(in crate::stream) sequence: Sequence,
}

#[derive(Debug, Default)]
pub(in crate::stream) struct Outputs {
    /// The outputs that may be sent now.
    ready: VecDeque<ConsumerOutput>,
    /// How many messages of the first entry in `ready` were already sent.
    sent_count: u64,
    /// The outputs that wait for the log to become durable, in order.
    held: VecDeque<ConsumerOutput>,
    /// Whether `held` has contained a delivery since it was last empty.
    holds_deliveries: bool,
    /// The log's durable position when `held` was last checked.
    checked_up_to: Position,
    /// Whether `ready` has contained a delivery since it was last empty.
    has_deliveries: bool,
    /// Whether a delivery had to be read again because the cache evicted it. Consumers then pause
    /// until all deliveries are sent. Otherwise they would count further messages as delivered
    /// while those are only queued here.
    is_behind: bool,
    /// The messages of consumers without acks, which the stream may remove once their deliveries
    /// are sent.
    pub(super) release_after_send: SequenceSet,
    buffers: Buffers,
}

impl Outputs {
    /// Queues an output. `held_until` is the consumer's own marker, which this updates. Once the
    /// log is durable up to that position, none of the consumer's deliveries remain in `held`.
    #[inline]
    pub(super) fn push(&mut self, queued: ConsumerOutput, held_until: &mut Position, log: &Log) {
        if let Action::Deliver(delivery) = &queued.output.action {
            self.has_deliveries = true;
            if delivery.releases_on_send {
                for range in delivery.sequences.ranges() {
                    self.release_after_send
                        .insert_range(range.start, range.end - 1);
                }
            }
        }

        // A consumer's output must not overtake one of its own deliveries that is waiting for a
        // commit. The outputs of other consumers may.
        let must_wait = queued.output.waits_for > log.durable();
        if must_wait && matches!(queued.output.action, Action::Deliver(_))
            || self.has_held_deliveries(*held_until)
        {
            self.holds_deliveries = true;
            *held_until = log.end();
            self.held.push_back(queued);
        } else {
            self.push_unordered(queued, log);
        }
    }

    /// Queues an output that waits only for its own `waits_for`.
    #[inline]
    pub(in crate::stream) fn push_unordered(&mut self, queued: ConsumerOutput, log: &Log) {
        if queued.output.waits_for > log.durable() {
            self.held.push_back(queued)
        } else {
            self.ready.push_back(queued)
        }
    }

    /// Gives a copy of a message that is about to be removed to the queued deliveries that include
    /// it.
    pub(super) fn keep_copy_for_deliveries(&mut self, sequence: Sequence, log: &mut Log) {
        log.meter.count(self.ready.len() + self.held.len());
        let position = log.position_of(sequence);
        for queued in self.ready.iter_mut().chain(&mut self.held) {
            if let Action::Deliver(delivery) = &mut queued.output.action
                && delivery.sequences.contains(sequence)
                && let Lookup::Ready(message) = log.get_uncounted(sequence)
            {
                let copy = Arc::new(MessageCopy::from_stored(&message, position));
                delivery.removed_copies.push((sequence, copy));
            }
        }
    }

    /// Takes all unsent outputs, in order.
    pub(super) fn take_all(&mut self) -> impl Iterator<Item = ConsumerOutput> + use<> {
        let Outputs { ready, held, .. } = std::mem::take(self);
        ready.into_iter().chain(held)
    }

    /// Removes the ack confirmations that are not durable yet, and passes their subjects to
    /// `on_removed`.
    pub(in crate::stream) fn remove_confirmations(
        &mut self,
        durable: Position,
        mut on_removed: impl FnMut(&[u8]),
    ) {
        self.held.retain(|held| match &held.output.action {
            Action::ConfirmAck { to } if held.output.waits_for > durable => {
                on_removed(to);
                false
            }
            _ => true,
        });
    }

    pub(in crate::stream) fn awaits_log(&self) -> bool {
        !self.held.is_empty()
    }

    pub(in crate::stream) fn is_empty(&self) -> bool {
        self.held.is_empty() && self.ready.is_empty()
    }

    /// Whether the consumer with this `held_until` has deliveries that wait for the log.
    #[inline]
    pub(super) fn has_held_deliveries(&self, held_until: Position) -> bool {
        self.holds_deliveries && held_until > self.checked_up_to
    }

    /// Iterates over a consumer's messages whose deliveries wait for the log.
    pub(super) fn held_sequences(
        &self,
        consumer: &Arc<str>,
        log: &Log,
    ) -> impl Iterator<Item = Sequence> {
        log.meter.count(self.held.len());
        self.held_deliveries()
            .filter(|(name, _)| Arc::ptr_eq(name, consumer))
            .flat_map(|(_, delivery)| delivery.sequences.ranges().flatten())
    }

    /// Iterates over the deliveries that wait for the log, each with its consumer's name.
    pub(super) fn held_deliveries(&self) -> impl Iterator<Item = (&Arc<str>, &Delivery)> {
        self.held
            .iter()
            .filter_map(|held| match &held.output.action {
                Action::Deliver(delivery) => Some((&held.consumer, delivery)),
                _ => None,
            })
    }

    pub(super) fn is_behind(&self) -> bool {
        self.is_behind
    }

    /// Whether any deliveries can be sent now.
    pub(in crate::stream) fn has_deliveries(&self) -> bool {
        self.has_deliveries && !self.is_behind
    }

    /// Sends the outputs that are ready. It stops at a delivery that reaches no client, and the
    /// caller must then notify the consumer and call again.
    #[inline]
    pub(in crate::stream) fn drain(
        &mut self,
        ack_tokens: &str,
        log: &mut Log,
        outlet: &mut impl Outlet,
    ) -> Option<Undelivered> {
        let durable = log.durable();
        while let Some(queued) = (self.held).pop_front_if(|held| held.output.waits_for <= durable) {
            self.ready.push_back(queued);
        }
        self.holds_deliveries &= !self.held.is_empty();
        self.checked_up_to = durable;

        while let Some(ConsumerOutput { consumer, output }) = self.ready.front() {
            if let Action::Deliver(delivery) = &output.action {
                let mut sender =
                    (self.buffers).sender(delivery, ack_tokens, consumer, self.sent_count);
                let sent = sender.send_all(log, outlet);
                self.sent_count = sender.sent_count;
                match sent {
                    Ok(()) => self.sent_count = 0,
                    Err(SendError::Reading) => {
                        self.is_behind = true;
                        return None;
                    }
                    Err(SendError::NoSubscriber(subject, sequence)) => {
                        return Some(Undelivered {
                            consumer: Arc::clone(consumer),
                            subject,
                            sequence,
                        });
                    }
                }
            } else {
                if let Action::Status { to, status, .. } = &output.action
                    && let Some(failure) = status.failure()
                {
                    outlet.count_failure(failure.with_stream("", consumer).with_message(b"", to));
                }
                send_other(&output.action, outlet);
            }
            self.ready.pop_front();
        }

        self.has_deliveries = false;
        None
    }

    /// Once all deliveries are sent, takes `release_after_send` and `is_behind`. Returns `None`
    /// before then.
    pub(in crate::stream) fn take_if_drained(&mut self) -> Option<(SequenceSet, bool)> {
        (self.ready.is_empty() && !self.holds_deliveries).then(|| {
            let release_after_send = std::mem::take(&mut self.release_after_send);
            (release_after_send, std::mem::take(&mut self.is_behind))
        })
    }

    pub(super) fn shrink(&mut self) {
        shrink(&mut self.ready);
        shrink(&mut self.held);
        self.buffers.shrink();
    }
}
