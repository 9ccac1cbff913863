//! Routes a batch of messages with a single decision. *Hot path* of streams.
//!
//! A windowed publisher, or a worker sending acks, sends many messages that differ in subject or
//! reply subject but have the same destination: one subscription of a sink (the queue of a session
//! without a socket), a set of other shards, or one route. The destination is looked up for the
//! first message. Later messages join the batch if they have its subject, are in its branch (a
//! subject prefix under which all subjects have the same recipients), or resolve to the same
//! destination.
//!
//! Gain: without it, `stream-publish-window` takes 14 % more CPU time.
//!
//! Invariants
//! - A batch has the same effects as routing its messages individually. It ends before any message
//!   that might be treated differently, and the caller routes that one normally.
//! - No decision outlives a call. Another shard makes its own decision about a batch that it
//!   receives.

mod route_writer;

use super::outbox::sink_key;
use super::{Origin, Publisher, Router, Traffic};
use crate::interest::{
    Branch, CacheHint, Recipients, RemoteStream, Scope, SubscriptionId, is_batchable,
};
use crate::lanes::{ForwardedPublishBatch, Routing};
use trunkline_base::budget::{Budget, cost};
use trunkline_base::bytes::bytes_eq;
use trunkline_base::ids::{ShardSet, Slot};
use trunkline_protocols::protocol::message::{Message, UniformBatch};
use trunkline_protocols::protocol::publish_batch::{PublishBatch, PublishBatchReader, Verbs};

const MESSAGES_MAX: usize = 512;
/// Minimum batch length that pays off. A shorter batch costs about as much as routing its messages
/// individually.
const BATCH_MESSAGES_MIN: usize = 4;
/// The initial number of messages routed individually after a batch that was too short. It doubles
/// on each repeat, up to `SKIPPED_MAX`.
const SKIPPED_MIN: usize = 8;
const SKIPPED_MAX: usize = 64;

/// The input that a batch consumed from a connection.
#[derive(Clone, Copy, Debug, Default)]
pub struct ConsumedBatch {
    /// The number of bytes on the wire.
    pub len: usize,
    pub traffic: Traffic,
}

/// Backoff that decides where in a buffer to attempt a batch, so that failed attempts cost other
/// traffic little.
#[derive(Debug, Default)]
pub struct PublishBatchBackoff {
    resume_offset: usize,
    skip_count: usize,
}

impl PublishBatchBackoff {
    /// Whether to attempt a batch at `offset` of a buffer of `buffer_len` bytes, with messages of
    /// `message_len` bytes.
    #[inline(always)]
    pub fn is_due(
        &self,
        uniform: &UniformBatch<'_>,
        offset: usize,
        message_len: usize,
        buffer_len: usize,
    ) -> bool {
        let subject = uniform.first.subject;
        (uniform.first.reply_len > 0 || subject.first() == Some(&b'$'))
            && buffer_len - offset >= BATCH_MESSAGES_MIN * message_len
            && offset >= self.resume_offset
            && uniform.count == 1
            && is_batchable(subject)
    }

    /// Records an attempt at `offset`, where messages have about `message_len` bytes.
    #[inline]
    pub fn record_attempt(&mut self, consumed: &ConsumedBatch, offset: usize, message_len: usize) {
        let count = usize::try_from(consumed.traffic.messages).unwrap_or(usize::MAX);
        self.resume_offset = offset + self.next_skip_count(count) * message_len;
    }

    /// The number of messages to route individually after a batch of `count`.
    #[inline]
    pub fn next_skip_count(&mut self, count: usize) -> usize {
        self.skip_count = if count < BATCH_MESSAGES_MIN {
            (self.skip_count * 2).clamp(SKIPPED_MIN, SKIPPED_MAX)
        } else {
            0
        };
        self.skip_count
    }
}

/// The only recipients of a batch, which accept all of its messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Destination {
    Sink(Slot, SubscriptionId),
    Shards(ShardSet),
    Route(Slot, RemoteStream),
}

/// A destination, and the subjects known to resolve to it.
struct BatchRoute<'a> {
    destination: Destination,
    scope: Scope,
    /// The last subject that was looked up.
    subject: &'a [u8],
    /// Computed lazily, when a second subject appears.
    branch: Option<Branch<'a>>,
    has_computed_branch: bool,
}

impl Router {
    /// Publishes the leading messages of `reader` that share a destination. `subject` is the first
    /// message's subject. The batch may turn out empty.
    ///
    /// `admits` returns `true` if a message needs no special handling by the session, and charges
    /// the budget for that check.
    #[inline]
    pub fn publish_batch<'a>(
        &mut self,
        publisher: Publisher<'_>,
        subject: &'a [u8],
        mut reader: PublishBatchReader<'a, impl Verbs>,
        mut admits: impl FnMut(&Message<'_>, &mut Budget) -> bool,
    ) -> ConsumedBatch {
        let Publisher {
            sender,
            scope,
            echo,
            hint,
        } = publisher;
        let Some(mut route) = self.start_batch_route(scope, subject, hint) else {
            return ConsumedBatch::default();
        };

        // Read messages for as long as they have that destination.
        let mut offsets = std::mem::take(&mut self.offsets);
        let mut traffic = Traffic::default();
        for (message, offset) in reader.by_ref() {
            if !admits(&message, &mut self.interest.budget)
                || !route.matches(self, message.subject, hint)
            {
                break;
            }
            offsets.push(offset);
            traffic.count(message.size());
            self.charge(cost::OPERATION);
            if self.is_spent() || offsets.len() == MESSAGES_MAX {
                break;
            }
        }

        // Send them together.
        let batch = reader.batch(&offsets);
        let len = batch.bytes.len();
        let routing = Routing {
            scope,
            publisher: sender,
            plain: true,
            echo,
            hops: 0,
        };
        if len > 0 {
            self.send_publish_batch(&route, batch, routing, traffic, hint);
        }

        if sender.origin() == Origin::Link && self.links.awaits_responses() {
            for message in batch.messages() {
                self.record_responses(sender.slot(), scope.account(), &message, 1);
            }
        }

        offsets.clear();
        self.offsets = offsets;
        ConsumedBatch { len, traffic }
    }

    /// Delivers the leading messages of a batch from another shard that share one destination.
    /// Returns their number, which may be 0.
    pub fn receive_publish_batch(
        &mut self,
        forwarded: &ForwardedPublishBatch<'_>,
        hint: &mut CacheHint,
    ) -> usize {
        let batch = forwarded.batch;
        let scope = forwarded.scope;
        let first = batch.subjects().next();
        let Some(mut route) =
            first.and_then(|(subject, _)| self.start_batch_route(scope, subject, hint))
        else {
            return 0;
        };
        if matches!(route.destination, Destination::Shards(_)) {
            return 0;
        }

        let mut traffic = Traffic::default();
        let mut count = 0;
        for (subject, size) in batch.subjects() {
            if !route.matches(self, subject, hint) {
                break;
            }
            traffic.count(size);
            count += 1;
            self.charge(cost::OPERATION);
            if self.is_spent() {
                break;
            }
        }

        let routing = Routing {
            scope,
            publisher: forwarded.publisher,
            plain: false,
            echo: forwarded.echo,
            hops: 1,
        };
        self.send_publish_batch(&route, batch.take(count), routing, traffic, hint);
        count
    }

    #[inline]
    fn start_batch_route<'a>(
        &mut self,
        scope: Scope,
        subject: &'a [u8],
        hint: &mut CacheHint,
    ) -> Option<BatchRoute<'a>> {
        Some(BatchRoute {
            destination: self.batch_destination(scope, subject, hint)?,
            scope,
            subject,
            branch: None,
            has_computed_branch: false,
        })
    }

    /// The destination of a subject, if it is eligible for batching.
    fn batch_destination(
        &mut self,
        scope: Scope,
        subject: &[u8],
        hint: &mut CacheHint,
    ) -> Option<Destination> {
        if !is_batchable(subject) {
            return None;
        }
        let resolved = self.interest.answer(scope, subject, hint)?;

        if resolved.answer.is_filtered() {
            return None;
        }

        match resolved.answer.recipients() {
            Recipients::None => None,
            &Recipients::One { slot, subscription } => {
                let accepts_all = self.outboxes.accepts_publish_batch(slot)
                    && !resolved.delivery_counts.is_limited(subscription);
                accepts_all.then_some(Destination::Sink(slot, subscription))
            }
            Recipients::Shards(shards) => Some(Destination::Shards(*shards)),
            Recipients::Many(fanout) => {
                let slot = fanout.sole_link()?;
                if self.links.relays() || self.links.moving.contains(slot) {
                    return None;
                }
                let is_unrestricted = self.links.get(slot)?.policy.is_unrestricted();
                is_unrestricted.then_some(Destination::Route(slot, fanout.remote_stream))
            }
        }
    }

    fn send_publish_batch(
        &mut self,
        route: &BatchRoute<'_>,
        batch: PublishBatch<'_>,
        routing: Routing,
        traffic: Traffic,
        hint: &mut CacheHint,
    ) {
        match route.destination {
            Destination::Sink(slot, id) => {
                let key = sink_key(self.interest.subscription(id).sid.as_slice());
                self.outboxes
                    .deliver_publish_batch_to_sink(slot, key, routing.publisher, batch);
                self.interest.count_deliveries(id, batch.offset_table.len());
                self.counters.delivered.add(traffic);
            }
            Destination::Shards(shards) => {
                for shard in shards.iter() {
                    self.lanes.send_publish_batch(shard, batch, routing);
                }
            }
            Destination::Route(link, _) => {
                self.forward_publish_batch(route, link, batch, routing, traffic, hint)
            }
        }
    }
}

impl<'a> BatchRoute<'a> {
    /// Whether the messages of a subject have the destination of this batch.
    #[inline(always)]
    fn matches(&mut self, router: &mut Router, subject: &'a [u8], hint: &mut CacheHint) -> bool {
        self.branch
            .as_ref()
            .is_some_and(|branch| branch.covers(subject))
            || bytes_eq(subject, self.subject)
            || self.try_extend(router, subject, hint)
    }

    #[inline(never)]
    fn try_extend(&mut self, router: &mut Router, subject: &'a [u8], hint: &mut CacheHint) -> bool {
        if !self.has_computed_branch {
            self.has_computed_branch = true;
            self.branch = router.interest.branch(self.scope, self.subject);
            if self.branch.is_some_and(|branch| branch.covers(subject)) {
                return true;
            }
        }

        let is_same_destination =
            router.batch_destination(self.scope, subject, hint) == Some(self.destination);
        if is_same_destination {
            self.subject = subject;
        }
        is_same_destination
    }
}

#[cfg(test)]
mod tests;
