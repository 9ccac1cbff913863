//! Writes the messages of a delivery batch (consecutive messages for one recipient) to that
//! recipient. *Hot path* of stream output.
//!
//! Invariant: a function that declines a message has no side effects.

use super::{DeliveryBatch, Destination};
use crate::interest::{CacheHint, SubscriptionId};
use crate::lanes::{ReferencedMessage, Routing};
use crate::router::Router;
use crate::router::outbox::{Delivered, DeliveryLengths};
use bytes::Bytes;
use trunkline_base::ids::{ShardId, Slot};
use trunkline_base::limits::SHARED_TAIL_BYTES;
use trunkline_base::subject::user_inbox;
use trunkline_protocols::protocol::dialect::{Dialect, client};
use trunkline_protocols::protocol::message::{Message, UniformBatch};
use trunkline_protocols::protocol::route::{LINE_BYTES_MAX, delivery, writer};
use trunkline_protocols::protocol::tail::{TAIL_OVERHEAD_BYTES_MAX, Tail};

/// The overhead of a route's protocol line: the verb, the spaces, and the marker before the shown
/// subject.
const ROUTE_FRAME_BYTES: usize = 8;

/// A message of a delivery batch. It is routed by `subject`, but subscribers see `shown_subject` if
/// that is set. `tail` is the rest of the message.
struct BatchMessage<'a, T> {
    subject: &'a [u8],
    shown_subject: Option<&'a [u8]>,
    tail: &'a T,
}

impl Router {
    /// Routes a message to plain subscriptions, which see the subject `shown_subject` if it is
    /// given. Returns whether it has a recipient. A message without one is not counted as dropped
    /// here. Returns `None` if the caller must use the general path.
    #[inline]
    pub fn publish_in_delivery_batch(
        &mut self,
        batch: &mut DeliveryBatch,
        subjects: (&[u8], Option<&[u8]>),
        tail: &impl Tail,
        hint: &mut CacheHint,
    ) -> Option<bool> {
        let (subject, shown_subject) = subjects;
        let item = BatchMessage {
            subject,
            shown_subject,
            tail,
        };

        match batch.next_destination(self, subject, hint) {
            Destination::Unknown | Destination::SlowPath => None,
            Destination::NoRecipient => Some(false),
            Destination::Client(slot, id) => {
                self.write_to_client(batch, slot, id, &item).then_some(true)
            }
            Destination::Route(slot) => self.write_to_route(batch, slot, &item).then_some(true),
            Destination::Shard(shard) => {
                self.write_to_shard(batch, shard, &item);
                Some(true)
            }
        }
    }

    /// Sends a message with a reference to its payload, if its recipients are on one other shard.
    /// Returns whether it did.
    #[inline(never)]
    pub fn send_by_reference(
        &mut self,
        batch: &mut DeliveryBatch,
        message: &ReferencedMessage<'_>,
        hint: &mut CacheHint,
    ) -> bool {
        let Destination::Shard(shard) = batch.resolve(self, message.subject, hint) else {
            return false;
        };
        self.lanes.send_by_reference(shard, message);
        true
    }

    /// Copies a message from [`Router::send_by_reference`] to its recipient. If this returns
    /// `false`, the caller must take the general path.
    pub fn receive_by_reference(
        &mut self,
        message: &ReferencedMessage<'_>,
        hint: &mut CacheHint,
    ) -> bool {
        let mut batch = DeliveryBatch::new(message.scope, message.publisher);
        let item = BatchMessage {
            subject: message.subject,
            shown_subject: message.shown_subject,
            tail: &message.tail(),
        };
        let destination = batch.resolve(self, message.subject, hint);
        self.write_locally(&batch, destination, &item)
    }

    /// Delivers a message that another shard packed in a delivery batch. If this returns `false`,
    /// the caller must pass it to [`Router::receive`].
    #[inline]
    pub fn receive_in_delivery_batch(
        &mut self,
        batch: &mut DeliveryBatch,
        shown_subject: Option<&[u8]>,
        message: &Message<'_>,
        hint: &mut CacheHint,
    ) -> bool {
        let item = BatchMessage {
            subject: message.subject,
            shown_subject,
            tail: message,
        };
        let destination = batch.next_destination(self, message.subject, hint);
        self.write_locally(batch, destination, &item)
    }

    /// Writes a message from another shard, if its destination is a connection of this one.
    #[inline(always)]
    fn write_locally(
        &mut self,
        batch: &DeliveryBatch,
        destination: Destination,
        item: &BatchMessage<'_, impl Tail>,
    ) -> bool {
        match destination {
            Destination::Client(slot, id) => self.write_to_client(batch, slot, id, item),
            Destination::Route(slot) => self.write_to_route(batch, slot, item),
            Destination::Unknown
            | Destination::SlowPath
            | Destination::NoRecipient
            | Destination::Shard(_) => false,
        }
    }

    #[inline(always)]
    fn write_to_client(
        &mut self,
        batch: &DeliveryBatch,
        slot: Slot,
        id: SubscriptionId,
        item: &BatchMessage<'_, impl Tail>,
    ) -> bool {
        // Decline if the message needs tracking, or must be rewritten for this client's protocol.
        let tail = item.tail;
        let has_headers = tail.header_len().is_some();
        let is_verbatim = match self.outboxes.dialect(slot) {
            Dialect::Msg => !has_headers,
            Dialect::Hmsg => !has_headers || !delivery::is_tracked(tail.headers(), tail.reply()),
            Dialect::Mqtt | Dialect::Internal => false,
        };
        if !is_verbatim {
            return false;
        }
        if let Some(shown_subject) = item.shown_subject
            && self.interest.withholds(id, shown_subject, tail.reply())
        {
            return false;
        }

        let unqualified;
        let subject = match item.shown_subject {
            Some(shown_subject) => shown_subject,
            None if user_inbox::is_qualified(item.subject) && self.interest.is_user_inbox(id) => {
                unqualified = user_inbox::unqualified(item.subject);
                unqualified.as_deref().unwrap_or(item.subject)
            }
            None => item.subject,
        };

        let sid = self.interest.subscription(id).sid.as_slice();
        let lengths = DeliveryLengths {
            size: tail.size(),
            written_max: client::head_len(subject, sid) + tail.len_max(),
        };
        let delivered = self.outboxes.deliver_in_place(slot, lengths, |out| {
            client::write_head_for(has_headers, subject, sid, out);
            tail.write_to(out);
        });
        if delivered == Delivered::Rejected {
            return false;
        }

        self.interest.count_deliveries(id, 1);
        self.counters.delivered.count(lengths.size);
        if delivered == Delivered::OverShare {
            self.outboxes.apply_backpressure(slot, batch.sender);
        }
        true
    }

    #[inline(always)]
    fn write_to_shard(
        &mut self,
        batch: &DeliveryBatch,
        shard: ShardId,
        item: &BatchMessage<'_, impl Tail>,
    ) {
        let routing = Routing {
            scope: batch.scope,
            publisher: batch.sender,
            plain: true,
            echo: true,
            hops: 0,
        };
        if item.tail.size() < SHARED_TAIL_BYTES {
            let subjects = (item.subject, item.shown_subject);
            self.lanes
                .send_in_delivery_batch(shard, subjects, item.tail, routing);
        } else {
            self.share_with_shard(shard, item, routing)
        }
    }

    /// Writes a large message into a buffer of its own, which the outbox on that shard will share.
    #[inline(never)]
    fn share_with_shard(
        &mut self,
        shard: ShardId,
        item: &BatchMessage<'_, impl Tail>,
        routing: Routing,
    ) {
        let mut tail = Vec::with_capacity(item.tail.len_max());
        item.tail.write_to(&mut tail);
        let tail = Bytes::from(tail);

        let uniform = UniformBatch::single(item.tail.to_message(item.subject, &tail));
        let shared = Some(&tail);
        let picks = std::iter::empty();
        match item.shown_subject {
            Some(subject) => self
                .lanes
                .send_shown(shard, subject, &uniform, shared, routing, picks),
            None => self.lanes.send(shard, &uniform, shared, routing, picks),
        }
    }

    /// The fast path of `Delivering::write_to_link`, whose limits and accounting it must match.
    #[inline(never)]
    fn write_to_route(
        &mut self,
        batch: &DeliveryBatch,
        slot: Slot,
        item: &BatchMessage<'_, impl Tail>,
    ) -> bool {
        let Some(link) = self.links.get(slot) else {
            return false;
        };
        let account = batch.scope.account();
        let tail = item.tail;
        let account_name = link.account_name(account, self.interest.accounts());

        // A shown subject crosses a route only as a suffix of an ack subject.
        let shown_subject = match item.shown_subject {
            Some(subject) if delivery::is_ack(tail.reply()) => Some(subject),
            _ => None,
        };
        let shown = shown_subject.unwrap_or_default();

        // Decline if the line would be too long or invalid, or the link is full.
        let head_len_max =
            ROUTE_FRAME_BYTES + account_name.len() + item.subject.len() + shown.len();
        let lengths = DeliveryLengths {
            size: tail.size(),
            written_max: head_len_max + tail.len_max(),
        };
        let pending = self.outboxes.pending(slot);
        if head_len_max + tail.reply().len() + TAIL_OVERHEAD_BYTES_MAX > LINE_BYTES_MAX
            || pending + lengths.written_max > link.policy.pending_max
            || !writer::are_valid_args([item.subject, tail.reply(), shown])
            || !account_name.is_empty() && !writer::are_valid_args([account_name, b"", b""])
        {
            return false;
        }

        let delivered = link.with_limit(&mut self.outboxes, |outboxes| {
            outboxes.deliver_in_place(slot, lengths, |out| {
                writer::write_message(account_name, item.subject, shown_subject, tail, out);
            })
        });
        if delivered == Delivered::Rejected {
            return false;
        }

        let family = link.kind.family();
        self.counters.to_links.count(lengths.size);
        let traffic = self.links.traffic_mut(account, family);
        traffic.sent.count(lengths.size);

        if !self.links.throttles.is_empty() {
            let written_bytes = self.outboxes.pending(slot) - pending;
            self.links.throttles.record_write(
                account,
                item.subject,
                batch.sender,
                written_bytes,
                &mut self.outboxes,
            );
        }
        if delivered == Delivered::OverShare {
            self.outboxes.apply_link_backpressure(slot, batch.sender);
        }
        true
    }
}
