//! Writes the messages of a delivery batch (consecutive messages for one recipient) to that
//! recipient. *Hot path* of stream output.
//!
//! Invariant: a function that declines a message has no side effects.

use super::{DeliveryBatch, Destination};
use crate::interest::{Memo, SubscriptionId};
use crate::lanes::Routing;
use crate::router::Router;
use crate::router::outbox::{Delivered, Lengths};
use bytes::Bytes;
use trunkline_base::ids::{ShardId, Slot};
use trunkline_base::limits::SHARED_TAIL_BYTES;
use trunkline_base::subject::user_inbox;
use trunkline_protocols::protocol::dialect::{Dialect, client};
use trunkline_protocols::protocol::message::{Message, UniformBatch};
use trunkline_protocols::protocol::route::{LINE_BYTES_MAX, delivery, writer};
use trunkline_protocols::protocol::tail::{FRAME_BYTES_MAX, Tail};

/// The overhead of a route's protocol line: the verb, the spaces, and the marker before the shown
/// subject.
const ROUTE_FRAME_BYTES: usize = 8;

/// A message of a delivery batch. It is routed by `subject`, but subscribers see `shown_subject` if
/// that is set. `tail` is the rest of the message.
struct Next<'a, T> {
    subject: &'a [u8],
    shown: Option<&'a [u8]>,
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
        (subject, shown): (&[u8], Option<&[u8]>),
        tail: &impl Tail,
        memo: &mut Memo,
    ) -> Option<bool> {
        let next = Next {
            subject,
            shown,
            tail,
        };
        match batch.destination_in(self, subject, memo) {
            Destination::Unknown | Destination::General => None,
            Destination::NoRecipient => Some(false),
            Destination::Client(slot, id) => {
                self.write_to_client(batch, slot, id, &next).then_some(true)
            }
            Destination::Route(slot) => self.write_to_route(batch, slot, &next).then_some(true),
            Destination::Shard(shard) => {
                self.write_to_shard(batch, shard, &next);
                Some(true)
            }
        }
    }

    /// Delivers a message that another shard packed in a delivery batch. If this returns `false`,
    /// the caller must pass it to [`Router::receive`].
    #[inline]
    pub fn receive_in_delivery_batch(
        &mut self,
        batch: &mut DeliveryBatch,
        shown: Option<&[u8]>,
        message: &Message<'_>,
        memo: &mut Memo,
    ) -> bool {
        let next = Next::of(message, shown);
        match batch.destination_in(self, message.subject, memo) {
            Destination::Client(slot, id) => self.write_to_client(batch, slot, id, &next),
            Destination::Route(slot) => self.write_to_route(batch, slot, &next),
            Destination::Unknown
            | Destination::General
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
        next: &Next<'_, impl Tail>,
    ) -> bool {
        // Decline if the message needs tracking, or must be rewritten for this client's protocol.
        let has_headers = match (self.outboxes.dialect(slot), next.tail.header_len()) {
            (Dialect::Msg | Dialect::Hmsg, None) => false,
            _ if delivery::is_tracked(next.tail.headers(), next.tail.reply()) => return false,
            (Dialect::Hmsg, Some(_)) => true,
            (Dialect::Msg | Dialect::Mqtt | Dialect::Internal, _) => return false,
        };
        if (next.shown).is_some_and(|shown| self.interest.withholds(id, shown, next.tail.reply())) {
            return false;
        }
        let unqualified;
        let subject = match next.shown {
            Some(shown) => shown,
            None if user_inbox::is_qualified(next.subject) && self.interest.is_user_inbox(id) => {
                unqualified = user_inbox::unqualified(next.subject);
                unqualified.as_deref().unwrap_or(next.subject)
            }
            None => next.subject,
        };
        let sid = self.interest.subscription(id).sid.as_slice();
        let lengths = Lengths {
            size: next.tail.size(),
            written_max: client::head_len(subject, sid) + next.tail.len_max(),
        };
        let delivered = self.outboxes.deliver_written(slot, lengths, |into| {
            client::write_head_for(has_headers, subject, sid, into);
            next.tail.write_to(into);
        });
        if delivered == Delivered::No {
            return false;
        }
        self.interest.count_deliveries(id, 1);
        self.counters.delivered.count(lengths.size);
        if delivered == Delivered::OverShare {
            self.outboxes.over_share(slot, batch.sender);
        }
        true
    }

    #[inline(always)]
    fn write_to_shard(
        &mut self,
        batch: &DeliveryBatch,
        shard: ShardId,
        next: &Next<'_, impl Tail>,
    ) {
        let routing = Routing {
            scope: batch.scope,
            publisher: batch.sender,
            plain: true,
            echo: true,
            hops: 0,
        };
        if next.tail.size() < SHARED_TAIL_BYTES {
            let subjects = (next.subject, next.shown);
            (self.lanes).send_in_delivery_batch(shard, subjects, next.tail, routing);
        } else {
            self.share_with_shard(shard, next, routing)
        }
    }

    /// Writes a large message into a buffer of its own, which the outbox on that shard will share.
    #[inline(never)]
    fn share_with_shard(&mut self, shard: ShardId, next: &Next<'_, impl Tail>, routing: Routing) {
        let mut tail = Vec::with_capacity(next.tail.len_max());
        next.tail.write_to(&mut tail);
        let tail = Bytes::from(tail);
        let uniform = UniformBatch::of_one(next.tail.written(next.subject, &tail));
        let shared = Some(&tail);
        let picks = std::iter::empty();
        match next.shown {
            Some(shown) => (self.lanes).send_shown(shard, shown, &uniform, shared, routing, picks),
            None => self.lanes.send(shard, &uniform, shared, routing, picks),
        }
    }

    #[inline(never)]
    fn write_to_route(
        &mut self,
        batch: &DeliveryBatch,
        slot: Slot,
        next: &Next<'_, impl Tail>,
    ) -> bool {
        let Some(link) = self.links.get(slot) else {
            return false;
        };
        let account = batch.scope.account();
        let tail = next.tail;
        let name = link.name_of(account, self.interest.accounts());
        let shown = next.shown.filter(|_| delivery::is_ack(tail.reply()));
        let words = [next.subject, tail.reply(), shown.unwrap_or_default()];
        let head_max = ROUTE_FRAME_BYTES + name.len() + words[0].len() + words[2].len();
        let lengths = Lengths {
            size: tail.size(),
            written_max: head_max + tail.len_max(),
        };
        let pending = self.outboxes.pending(slot);
        if head_max + tail.reply().len() + FRAME_BYTES_MAX > LINE_BYTES_MAX
            || pending + lengths.written_max > link.terms.pending_max
            || !writer::are_words(words)
            || !name.is_empty() && !writer::are_words([name, b"", b""])
        {
            return false;
        }
        let delivered = link.fill(&mut self.outboxes, |outboxes| {
            outboxes.deliver_written(slot, lengths, |into| {
                writer::write_whole(name, next.subject, shown, tail, into);
            })
        });
        if delivered == Delivered::No {
            return false;
        }
        let family = link.kind.family();
        self.counters.to_links.count(lengths.size);
        let of_account = self.links.traffic_mut(account, family);
        of_account.sent.count(lengths.size);
        if !self.links.holds.is_empty() {
            let from = (batch.sender, self.outboxes.pending(slot) - pending);
            (self.links.holds).note((account, next.subject), from, &mut self.outboxes);
        }
        if delivered == Delivered::OverShare {
            self.outboxes.over_share(slot, batch.sender);
        }
        true
    }
}

impl<'a, 'm> Next<'a, Message<'m>> {
    #[inline(always)]
    fn of(message: &'a Message<'m>, shown: Option<&'a [u8]>) -> Next<'a, Message<'m>> {
        Next {
            subject: message.subject,
            shown,
            tail: message,
        }
    }
}
