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
use super::{OpenLink, Origin, Publisher, Router, Traffic};
use crate::interest::{
    Branch, Memo, Recipients, RemoteStream, Scope, SubscriptionId, is_for_publish_batch,
};
use crate::lanes::{ForwardedPublishBatch, Routing};
use trunkline_base::budget::{Budget, price};
use trunkline_base::bytes::same;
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
pub struct PublishBatchTaken {
    /// The number of bytes on the wire.
    pub len: usize,
    pub traffic: Traffic,
}

/// Backoff that decides where in a buffer to attempt a batch, so that failed attempts cost other
/// traffic little.
#[derive(Debug, Default)]
pub struct PublishBatchBackoff {
    from: usize,
    skipped: usize,
}

impl PublishBatchBackoff {
    /// Whether to attempt a batch at `offset` of a buffer of `buffer_len` bytes, with messages of
    /// `message_len` bytes.
    #[inline(always)]
    pub fn is_due(&self, uniform: &UniformBatch<'_>, at: usize, len: usize, all: usize) -> bool {
        let subject = uniform.first.subject;
        (uniform.first.reply_len > 0 || subject.first() == Some(&b'$'))
            && all - at >= BATCH_MESSAGES_MIN * len
            && at >= self.from
            && uniform.count == 1
            && is_for_publish_batch(subject)
    }

    /// Records an attempt at `offset`, where messages have about `message_len` bytes.
    #[inline]
    pub fn note(&mut self, taken: &PublishBatchTaken, at: usize, len: usize) {
        let count = usize::try_from(taken.traffic.messages).unwrap_or(usize::MAX);
        self.from = at + self.to_skip(count) * len;
    }

    /// The number of messages to route individually after a batch of `count`.
    #[inline]
    pub fn to_skip(&mut self, count: usize) -> usize {
        self.skipped = if count < BATCH_MESSAGES_MIN {
            (self.skipped * 2).clamp(SKIPPED_MIN, SKIPPED_MAX)
        } else {
            0
        };
        self.skipped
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
    has_sought_branch: bool,
}

impl Router {
    /// Publishes the leading messages of `reader` that share a destination. `subject` is the first
    /// message's subject. The batch may turn out empty.
    /// `admits` returns `true` if a message needs no special handling by the session, and charges
    /// the budget for that check.
    #[inline]
    pub fn publish_batch<'a>(
        &mut self,
        publisher: Publisher<'_>,
        subject: &'a [u8],
        mut reader: PublishBatchReader<'a, impl Verbs>,
        mut admits: impl FnMut(&Message<'_>, &mut Budget) -> bool,
    ) -> PublishBatchTaken {
        let Publisher {
            sender,
            scope,
            echo,
            memo,
        } = publisher;
        let Some(mut route) = self.route(scope, subject, memo) else {
            return PublishBatchTaken::default();
        };
        let mut places = std::mem::take(&mut self.places);
        let mut traffic = Traffic::default();
        for (message, place) in reader.by_ref() {
            if !admits(&message, &mut self.interest.budget)
                || !route.follows(self, message.subject, memo)
            {
                break;
            }
            places.push(place);
            traffic.count(message.size());
            self.charge(price::OPERATION);
            if self.is_spent() || places.len() == MESSAGES_MAX {
                break;
            }
        }
        let batch = reader.batch(&places);
        let len = batch.bytes.len();
        let routing = Routing {
            scope,
            publisher: sender,
            plain: true,
            echo,
            hops: 0,
        };
        if len > 0 {
            self.send_publish_batch(&route, batch, routing, traffic, memo);
        }
        if sender.origin() == Origin::Link && self.links.awaits_answers() {
            for message in batch.messages() {
                self.record_responses((sender.slot(), scope.account()), &message, 1);
            }
        }
        places.clear();
        self.places = places;
        PublishBatchTaken { len, traffic }
    }

    /// Delivers the leading messages of a batch from another shard that share one destination.
    /// Returns their number, which may be 0.
    pub fn receive_publish_batch(
        &mut self,
        carried: &ForwardedPublishBatch<'_>,
        memo: &mut Memo,
    ) -> usize {
        let batch = carried.batch;
        let scope = carried.scope;
        let first = batch.subjects().next();
        let route = first.and_then(|(subject, _)| self.route(scope, subject, memo));
        let Some(mut route) = route.filter(|it| !matches!(it.destination, Destination::Shards(_)))
        else {
            return 0;
        };
        let mut traffic = Traffic::default();
        let mut count = 0;
        for (subject, size) in batch.subjects() {
            if !route.follows(self, subject, memo) {
                break;
            }
            traffic.count(size);
            count += 1;
            self.charge(price::OPERATION);
            if self.is_spent() {
                break;
            }
        }
        let routing = Routing {
            scope,
            publisher: carried.publisher,
            plain: false,
            echo: carried.echo,
            hops: 1,
        };
        self.send_publish_batch(&route, batch.beginning(count), routing, traffic, memo);
        count
    }

    #[inline]
    fn route<'a>(
        &mut self,
        scope: Scope,
        subject: &'a [u8],
        memo: &mut Memo,
    ) -> Option<BatchRoute<'a>> {
        Some(BatchRoute {
            destination: self.destination_of_batch(scope, subject, memo)?,
            scope,
            subject,
            branch: None,
            has_sought_branch: false,
        })
    }

    /// The destination of a subject, if it is eligible for batching.
    fn destination_of_batch(
        &mut self,
        scope: Scope,
        subject: &[u8],
        memo: &mut Memo,
    ) -> Option<Destination> {
        if !is_for_publish_batch(subject) {
            return None;
        }
        let known = self.interest.answer(scope, subject, memo)?;
        match known.answer.recipients() {
            _ if known.answer.is_filtered() => None,
            Recipients::None => None,
            &Recipients::One { slot, subscription } => {
                let takes_all = self.outboxes.takes_publish_batch(slot)
                    && !known.delivery_counts.is_limited(subscription);
                takes_all.then_some(Destination::Sink(slot, subscription))
            }
            Recipients::Shards(shards) => Some(Destination::Shards(*shards)),
            Recipients::Many(fanout) => {
                let is_short = |link: &Slot| !self.links.relays() && !self.links.moving.has(*link);
                let link = fanout.only_link().filter(is_short)?;
                let exports_all =
                    |it: &OpenLink| it.terms.permissions.is_none() && it.terms.border.is_none();
                let takes_all = self.links.get(link).is_some_and(exports_all);
                takes_all.then_some(Destination::Route(link, fanout.remote_stream))
            }
        }
    }

    fn send_publish_batch(
        &mut self,
        route: &BatchRoute<'_>,
        batch: PublishBatch<'_>,
        routing: Routing,
        traffic: Traffic,
        memo: &mut Memo,
    ) {
        match route.destination {
            Destination::Sink(slot, id) => {
                let key = sink_key(self.interest.subscription(id).sid.as_slice());
                self.outboxes
                    .deliver_publish_batch_to_sink(slot, key, routing.publisher, batch);
                self.interest.count_deliveries(id, batch.places.len());
                self.counters.delivered.add(traffic);
            }
            Destination::Shards(shards) => {
                for shard in shards.iter() {
                    self.lanes.send_publish_batch(shard, batch, routing);
                }
            }
            Destination::Route(link, _) => {
                self.forward_publish_batch(route, link, batch, routing, traffic, memo)
            }
        }
    }
}

impl<'a> BatchRoute<'a> {
    /// Whether the messages of a subject have the destination of this batch.
    #[inline(always)]
    fn follows(&mut self, router: &mut Router, subject: &'a [u8], memo: &mut Memo) -> bool {
        self.branch
            .as_ref()
            .is_some_and(|branch| branch.covers(subject))
            || same(subject, self.subject)
            || self.joins(router, subject, memo)
    }

    #[inline(never)]
    fn joins(&mut self, router: &mut Router, subject: &'a [u8], memo: &mut Memo) -> bool {
        if !std::mem::replace(&mut self.has_sought_branch, true) {
            self.branch = router.interest.branch(self.scope, self.subject);
            if self.branch.is_some_and(|branch| branch.covers(subject)) {
                return true;
            }
        }
        let is_same_destination =
            router.destination_of_batch(self.scope, subject, memo) == Some(self.destination);
        if is_same_destination {
            self.subject = subject;
        }
        is_same_destination
    }
}

#[cfg(test)]
mod tests;
