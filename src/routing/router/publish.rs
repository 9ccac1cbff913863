//! Routes messages that are published on this shard. *Hot path.*

use super::budget::RouteCounts;
use super::delivery::{Envelope, delivering};
use super::delivery_hooks::{ShownSubject, Unwatched, Watch};
use super::{Router, Sender};
use crate::interest::{CacheHint, Recipients, Resolved, Scope};
use crate::lanes::Routing;
use bytes::Bytes;
use trunkline_protocols::protocol::message::{Message, UniformBatch};

/// The sender of messages, and their audience.
#[derive(Debug)]
pub struct Publisher<'a> {
    pub sender: Sender,
    /// The account, and which kinds of recipients may get the message.
    pub scope: Scope,
    /// Whether the publisher's own subscriptions get its messages.
    pub echo: bool,
    /// The position in the routing cache of the lookup result for the publisher's last subject.
    pub hint: &'a mut CacheHint,
}

/// The outcome of a publish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Published {
    /// No recipient received a message.
    Undelivered,
    Delivered,
    /// Nothing was delivered. The account has a service import for the subject, so `services` must
    /// publish the messages.
    Imported,
}

impl Router {
    /// Routes a uniform batch (consecutive messages that differ only in their payloads). `shared`
    /// is the tail (the bytes after the subject) as a shared buffer, if it is in one, in which case
    /// the batch has a single message. Messages beyond the budget are deferred
    /// ([`Router::take_deferred`]).
    ///
    /// Always inlined, because it has one call site and runs for every incoming uniform batch.
    #[inline(always)]
    pub fn publish(
        &mut self,
        publisher: Publisher<'_>,
        uniform: &UniformBatch<'_>,
        shared: Option<&Bytes>,
    ) -> Published {
        self.publish_inner::<true, _>(publisher, uniform, shared, Unwatched)
    }

    /// Routes one message within its account, even if it may also continue into others. Returns
    /// whether any recipient received it.
    #[inline(never)]
    pub fn publish_in_account(
        &mut self,
        publisher: Publisher<'_>,
        message: Message<'_>,
        shared: Option<&Bytes>,
        watch: impl Watch,
    ) -> bool {
        let uniform = UniformBatch::single(message);
        // This publish may have been triggered by a message from another shard.
        let previous_source = self.outboxes.set_source(self.lanes.shard());
        let outcome = self.publish_inner::<false, _>(publisher, &uniform, shared, watch);
        self.outboxes.set_source(previous_source);
        outcome == Published::Delivered
    }

    /// Routes one message that the server sends on behalf of a stream. With `shown_subject`,
    /// subscribers see that subject instead. No client published the message, so it is not counted
    /// as dropped if it has no recipient.
    #[inline(never)]
    pub fn publish_for_stream(
        &mut self,
        publisher: Publisher<'_>,
        message: Message<'_>,
        shown_subject: Option<&[u8]>,
    ) -> Published {
        let uniform = UniformBatch::single(message);
        let dropped_before = self.counters.dropped_no_interest;
        let outcome = match shown_subject {
            None => self.publish_inner::<true, _>(publisher, &uniform, None, Unwatched),
            Some(subject) => {
                self.publish_inner::<true, _>(publisher, &uniform, None, ShownSubject(subject))
            }
        };
        self.counters.dropped_no_interest = dropped_before;
        outcome
    }

    /// `IS_FIRST` is set for a message's first routing pass. Only that pass detects service
    /// imports, counts drops and records deferred messages.
    #[inline(always)]
    fn publish_inner<const IS_FIRST: bool, W: Watch>(
        &mut self,
        publisher: Publisher<'_>,
        uniform: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        mut watch: W,
    ) -> Published {
        let Publisher {
            sender,
            scope,
            echo,
            hint,
        } = publisher;
        let subject = uniform.first.subject;
        let mut counts = RouteCounts::new(0, uniform.count);

        if let Some(resolved) = self.interest.answer(scope, subject, hint) {
            let Resolved {
                answer,
                delivery_counts,
                subscribers,
                budget,
            } = resolved;
            let envelope = Envelope {
                uniform,
                shared,
                routing: Routing {
                    scope,
                    publisher: sender,
                    plain: true,
                    echo,
                    hops: 0,
                },
            };

            let no_echo = (!echo).then_some(sender.slot());
            let mut delivering =
                delivering!(self, delivery_counts, subscribers, no_echo, &mut watch);
            match answer.recipients() {
                Recipients::None => {}
                // The usual case, and so the only one that is inlined.
                Recipients::One { slot, subscription } if uniform.count == 1 => {
                    let head = answer.single_head();
                    counts.reached =
                        usize::from(delivering.deliver_one(&envelope, *slot, *subscription, head));
                }
                _ => {
                    if IS_FIRST && answer.hops().is_some() {
                        return Published::Imported;
                    }
                    counts = delivering.route(&envelope, answer, budget);
                }
            }

            let is_filtered = answer.is_filtered();
            if self.finish_shown_delivery(&envelope, is_filtered, no_echo, &mut watch) {
                counts.reached = counts.processed;
            }
        }

        watch.finish(&self.interest, subject);
        if IS_FIRST {
            self.counters.dropped_no_interest += (counts.processed - counts.reached) as u64;
            self.deferred_count = uniform.count - counts.processed;
        }

        match counts.reached {
            0 => Published::Undelivered,
            _ => Published::Delivered,
        }
    }
}
