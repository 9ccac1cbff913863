//! A stream's outputs to its host, which runs it on a shard: messages for clients, events to
//! report, and effects (I/O for the host to perform). *Hot path.*
//!
//! `republish` costs one more publish per message, after the fsync. A `domain` costs a mapping
//! lookup per new subject.

use super::messages::Outgoing;
use super::{Outlet, Stream, StreamEffect};
use crate::consumer::{Consumer, Event};
use crate::responses::ResponseKind;
use std::sync::Arc;
use trunkline_log::{Filter, Losses};

impl Stream {
    /// Sends all messages that are ready: first the responses, then the consumers' outputs. Call
    /// this before the stream changes again. Returns `true` if a delivery reached no client. Its
    /// consumer has then been notified, and the caller must call [`Stream::run`].
    #[inline]
    pub fn drain(&mut self, outlet: &mut impl Outlet) -> bool {
        self.core.drain_history(outlet);
        self.drain_responses(outlet);
        self.drain_consumers(outlet)
    }

    #[inline]
    fn drain_responses(&mut self, outlet: &mut impl Outlet) {
        let durable = self.core.log.durable();
        let replies = &mut self.core.replies;
        if !replies.failures.is_empty() {
            for failure in replies.failures.take() {
                if let Some(attempt) = crate::failures::attempt_of(failure.reason) {
                    let attempts = &mut self.core.ledger.attempts;
                    attempts.record_failure(attempt, failure.count);
                }
                outlet.count_failure(failure);
            }
        }

        while let Some(held) = replies.next_queue(durable).pop_ready(durable) {
            outlet.send(&Outgoing {
                reply: held.reply,
                shared_payload: held.shared_payload,
                is_from_service: held.kind() == ResponseKind::Service,
                ..held.response.into()
            });
        }
    }

    /// Sends the consumers' outputs. Returns `true` if a delivery reached no client, and its
    /// consumer was notified.
    #[inline]
    fn drain_consumers(&mut self, outlet: &mut impl Outlet) -> bool {
        let mut must_run = false;
        let core = &mut self.core;
        loop {
            let outputs = &mut core.consumers.outputs;
            let Some(undelivered) = outputs.drain(&core.ack_tokens, &mut core.log, outlet) else {
                return must_run;
            };

            let time = core.time;
            must_run |= core.with_consumer(&undelivered.consumer, time, |consumer, _, _| {
                consumer.handle_undelivered(&undelivered.subject, undelivered.sequence, time.now);
            });
        }
    }

    /// Does the work that was waiting for deliveries to be sent. Call this after [`Stream::drain`].
    /// Returns whether there was any, in which case the caller must call [`Stream::run`].
    pub fn after_drain(&mut self) -> bool {
        let Some((delivered, was_behind)) = self.core.consumers.outputs.take_if_drained() else {
            return false;
        };
        for (first, last) in delivered.ranges() {
            self.core.release(Filter::all(), first, last);
        }
        was_behind || delivered.ranges().len() > 0
    }

    /// Releases the memory of empty buffers. Call this after [`Stream::drain`].
    pub fn shrink(&mut self) {
        self.core.replies.shrink();
        self.core.consumers.shrink();
        self.core.atomic.shrink();
        self.jobs.shrink();
        self.admission.shrink();
    }

    /// Takes the newly recorded losses.
    #[inline]
    pub fn take_new_losses(&mut self) -> Option<Box<Losses>> {
        self.core.unreported_losses.take()
    }

    /// Takes the next consumer event, with the consumer's name.
    pub fn poll_event(&mut self) -> Option<(Arc<str>, Event)> {
        self.core.consumers.poll_event()
    }

    /// Whether the stream may have a [`StreamEffect`].
    #[inline]
    pub fn may_have_effects(&self) -> bool {
        self.sourcing.is_some()
            || self.backups.is_some()
            || self.service.is_some()
            || self.dead_letter_inbox.is_some()
            || self.republishing.is_some()
            || !self.core.warnings.is_empty()
    }

    pub fn poll_effect(&mut self) -> Option<StreamEffect> {
        self.sourcing
            .as_mut()
            .and_then(|sourcing| sourcing.poll_effect(&self.core.log))
            .or_else(|| self.backups.as_mut()?.effects.pop_front())
            .or_else(|| self.service.as_mut()?.poll_effect())
            .or_else(|| self.dispatcher().poll_effect())
            .or_else(|| self.poll_republishing_effect())
            .or_else(|| self.core.warnings.pop().map(StreamEffect::Warn))
    }

    /// Whether the stream has subscribed to the acks for dead letters.
    pub fn has_dead_letter_inbox(&self) -> bool {
        self.dead_letter_inbox.is_some()
    }

    /// Whether any consumer has a dead letter that awaits its ack.
    pub fn has_dead_letters(&self) -> bool {
        self.has_dead_letter_inbox() && self.consumers().iter().any(Consumer::has_dead_letters)
    }
}
