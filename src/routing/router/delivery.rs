//! Delivers messages to their recipients. *Hot path.* An *answer* is the result of a subject
//! lookup. A delivery consists of a *head* (the start of its `MSG` line) and a *tail* (the rest). A
//! *uniform batch* is a run of messages that differ only in their payloads. A *pick* is the choice
//! of a queue group member. A *link* is a connection to another server, and a *sink* is the queue
//! of a session without a socket.
//!
//! [`Delivering::deliver_local`] has a match arm for each kind of local recipient. A new kind that
//! is added there receives messages from both local publishers and other shards.
//!
//! Invariant: a delivery is counted exactly once, whether or not it is observed.

use super::DeliveryKind;
use super::delivery_hooks::{MissReason, Watch};
use super::observed_deliveries::{DeliveredRequest, DeliveryObserver};
use super::outbox::{Delivered, GateVerdict, IncomingMessage, StreamTicket, sink_key};
use super::queue_batch::Shares;
use super::relay::{AnnotatedTail, imports_copy};
use super::remote_queue_choice::{LinkScope, RemoteMember};
use super::{Counters, Links, Outboxes};
use crate::interest::{
    Answer, Audience, DeliveryCounts, Fanout, GroupFanout, Recipients, Subscribers, SubscriptionId,
    Target,
};
use crate::lanes::{Lanes, Routing};
use bytes::Bytes;
use trunkline_base::budget::cost;
use trunkline_base::ids::{ShardId, ShardSet, Slot};
use trunkline_base::limits::{BATCH_BYTES, SHARED_TAIL_BYTES};
use trunkline_base::rng::Rng;
use trunkline_base::subject::user_inbox;
use trunkline_protocols::protocol::dialect::{Dialect, client};
use trunkline_protocols::protocol::message::{Message, UniformBatch};
use trunkline_protocols::protocol::mqtt::window::PushOutcome;
use trunkline_protocols::protocol::route::delivery;

/// Messages being routed, with the metadata that recipients and other shards need.
#[derive(Clone, Copy, Debug)]
pub struct Envelope<'a> {
    pub uniform: &'a UniformBatch<'a>,
    /// The tail as a shared buffer, if it is in one. In that case `uniform` holds a single message.
    pub shared: Option<&'a Bytes>,
    pub routing: Routing,
}

impl<'a> Envelope<'a> {
    /// Whether the messages came from another server, so that no link is among their recipients.
    #[inline]
    pub(super) fn is_routed(&self) -> bool {
        self.routing.scope.audience() == Audience::ROUTED
    }

    /// The same envelope around `uniform`, whose tails must be among this envelope's.
    #[inline(always)]
    pub(super) fn with_batch(self, uniform: &'a UniformBatch<'a>) -> Envelope<'a> {
        Envelope { uniform, ..self }
    }

    /// The same routing for messages that were encoded again, and so are not in the shared buffer.
    #[inline(always)]
    pub(super) fn with_rewritten(mut self, uniform: &'a UniformBatch<'a>) -> Envelope<'a> {
        self.shared = None;
        self.with_batch(uniform)
    }
}

/// The parts of a router that delivery needs, borrowed alongside the answer.
pub(super) struct Delivering<'a, W> {
    pub(super) outboxes: &'a mut Outboxes,
    pub(super) lanes: &'a mut Lanes,
    pub(super) links: &'a mut Links,
    pub(super) counters: &'a mut Counters,
    pub(super) exhausted: &'a mut Vec<SubscriptionId>,
    pub(super) observed: Option<&'a mut DeliveryObserver>,
    pub(super) rng: &'a mut Rng,
    pub(super) scratch: &'a mut Scratch,
    pub(super) delivery_counts: &'a mut DeliveryCounts,
    pub(super) subscribers: &'a Subscribers,
    /// The connection that must not get its own messages.
    pub(super) no_echo: Option<Slot>,
    pub(super) watch: &'a mut W,
}

/// Builds a [`Delivering`] from a router. A macro rather than a function, because an answer borrows
/// the router's interest at the same time.
macro_rules! delivering {
    ($router:ident, $delivery_counts:expr, $subscribers:expr, $no_echo:expr, $watch:expr) => {
        $crate::router::delivery::Delivering {
            no_echo: $no_echo,
            outboxes: &mut $router.outboxes,
            lanes: &mut $router.lanes,
            links: &mut $router.links,
            counters: &mut $router.counters,
            exhausted: &mut $router.exhausted,
            observed: $router.observer.as_mut(),
            rng: &mut $router.rng,
            scratch: &mut $router.scratch,
            delivery_counts: $delivery_counts,
            subscribers: $subscribers,
            watch: $watch,
        }
    };
}
pub(super) use delivering;

/// The outcome of picking a queue group member.
enum Picked {
    /// A member of this shard, or one behind its links.
    Local,
    Shard(ShardId),
    None,
}

/// The shard or link that was picked for a queue group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Pick<T> {
    pub(super) to: T,
    /// An index into [`Fanout::groups`].
    pub(super) group: usize,
}

/// Buffers that are reused for each message, to avoid allocation.
#[derive(Debug, Default)]
pub(super) struct Scratch {
    /// The other shards picked for queue groups.
    shard_picks: Vec<Pick<ShardId>>,
    /// The local links picked for queue groups.
    pub(super) link_picks: Vec<Pick<Slot>>,
    /// Each other shard's number of eligible members for one message.
    pub(super) weights: Vec<(ShardId, u32)>,
    /// The queue groups in which no member accepted a message from another server.
    pub(super) unserved: Vec<usize>,
    /// The start of a protocol line for a link.
    pub(super) link_head: Vec<u8>,
    /// An MQTT message's tail in each annotated form that a link has needed, cached for the other
    /// links.
    pub(super) annotated_tails: Vec<AnnotatedTail>,
    /// A head that is not stored in the answer.
    head: Vec<u8>,
    /// A head whose subject differs from the answer's.
    shown_head: Vec<u8>,
    /// Whether a recipient was denied the subject that the message shows to subscribers.
    pub(super) has_withheld: bool,
    /// Tracked deliveries whose sessions have not been notified yet.
    pub(super) tracked: Vec<DeliveredRequest>,
    pub(super) shares: Shares,
    /// A uniform batch, encoded once for several recipients.
    encoded: Vec<u8>,
}

impl<T> Pick<T> {
    #[inline]
    pub(super) fn new(to: T, group: usize) -> Pick<T> {
        Pick { to, group }
    }
}

impl<W: Watch> Delivering<'_, W> {
    /// Delivers to all recipients, here and on other shards. Returns whether there was one.
    pub(super) fn deliver_to_all(&mut self, envelope: &Envelope<'_>, answer: &Answer) -> bool {
        self.deliver_with_groups(envelope, answer, |fanout| 0..fanout.groups.len())
    }

    /// Like `deliver_to_all`, but only to the queue groups whose indices `groups` yields.
    #[inline(always)]
    pub(super) fn deliver_with_groups<G: Iterator<Item = usize>>(
        &mut self,
        envelope: &Envelope<'_>,
        answer: &Answer,
        groups: impl FnOnce(&Fanout) -> G,
    ) -> bool {
        let shared = share_tail(envelope, answer);
        let envelope = Envelope {
            shared: envelope.shared.or(shared.as_ref()),
            ..*envelope
        };

        let reached = self.deliver_local(&envelope, answer);
        match answer.recipients() {
            Recipients::None | Recipients::One { .. } => reached,
            Recipients::Shards(shards) => {
                for shard in shards.iter() {
                    self.watch
                        .send_to_shard(self.lanes, shard, envelope, std::iter::empty());
                }
                true
            }
            Recipients::Many(fanout) => {
                let (has_member, shards) =
                    self.deliver_to_groups(&envelope, fanout, groups(fanout));
                if !shards.is_empty() {
                    self.send_to_shards(envelope, fanout, shards);
                }
                let reached_link =
                    fanout.has_links && self.deliver_to_links(&envelope, fanout, true);
                reached || has_member || reached_link || !shards.is_empty()
            }
        }
    }

    /// Delivers to all local plain subscriptions. Returns whether any accepted the messages.
    pub(super) fn deliver_local(&mut self, envelope: &Envelope<'_>, answer: &Answer) -> bool {
        match answer.recipients() {
            Recipients::None | Recipients::Shards(_) => false,
            Recipients::One { slot, subscription } => {
                self.deliver(envelope, *slot, *subscription, answer.single_head())
            }
            Recipients::Many(fanout) if envelope.uniform.count > 1 => {
                self.deliver_uniform_to_all(envelope, fanout)
            }
            Recipients::Many(fanout) if fanout.has_all_heads() => {
                let mut reached = false;
                for target in &fanout.targets {
                    let head = fanout.head(target);
                    reached |= self.deliver(envelope, target.slot, target.subscription, head);
                }
                reached
            }
            Recipients::Many(fanout) => self.deliver_without_heads(envelope, fanout),
        }
    }

    /// Delivers a uniform batch. Targets with the same head get the same bytes, which are encoded
    /// once.
    fn deliver_uniform_to_all(&mut self, envelope: &Envelope<'_>, fanout: &Fanout) -> bool {
        let mut encoded = std::mem::take(&mut self.scratch.encoded);
        let mut reached = false;
        for same_head in fanout.targets.chunk_by(Target::shares_head) {
            let has_shared_head = same_head.len() > 1;
            if has_shared_head {
                let head = client::head_for(fanout.head(&same_head[0]), &envelope.uniform.first);
                encoded.clear();
                envelope.uniform.write_with_head(head, &mut encoded);
            }

            let rendered = has_shared_head.then_some(&encoded[..]);
            for target in same_head {
                let head = fanout.head(target);
                reached |= self.deliver_uniform(
                    envelope,
                    target.slot,
                    target.subscription,
                    head,
                    rendered,
                );
            }
        }

        // With long heads, the buffer can grow to many times the size of the batch.
        if encoded.capacity() <= BATCH_BYTES * 2 {
            self.scratch.encoded = encoded;
        }
        reached
    }

    #[cold]
    #[inline(never)]
    fn deliver_without_heads(&mut self, envelope: &Envelope<'_>, fanout: &Fanout) -> bool {
        let subject = envelope.uniform.first.subject;
        let mut head = std::mem::take(&mut self.scratch.head);
        let mut reached = false;
        for target in &fanout.targets {
            let id = target.subscription;
            self.subscribers.write_head(id, subject, &mut head);
            reached |= self.deliver(envelope, target.slot, id, &head);
        }
        self.scratch.head = head;
        reached
    }

    /// Whether a uniform batch can be delivered as a whole. It cannot if a recipient may hit a
    /// limit, needs the messages rewritten, or is picked per message.
    pub(super) fn accepts_whole_batch(&self, uniform: &UniformBatch<'_>, answer: &Answer) -> bool {
        match answer.recipients() {
            Recipients::None | Recipients::Shards(_) => true,
            Recipients::One { slot, subscription } => {
                self.subscription_accepts_batch(uniform, *slot, *subscription, answer.single_head())
            }
            Recipients::Many(fanout) => {
                fanout.groups.is_empty()
                    && fanout.has_all_heads()
                    && fanout.targets.iter().all(|target| {
                        let head = fanout.head(target);
                        self.subscription_accepts_batch(
                            uniform,
                            target.slot,
                            target.subscription,
                            head,
                        )
                    })
            }
        }
    }

    /// Whether a subscription takes a uniform batch as a whole.
    pub(super) fn subscription_accepts_batch(
        &self,
        uniform: &UniformBatch<'_>,
        slot: Slot,
        id: SubscriptionId,
        head: &[u8],
    ) -> bool {
        let bytes = uniform.count * (head.len() + uniform.first.tail.len());
        self.no_echo != Some(slot)
            && self.delivery_counts.accepts_uniform_batches(id)
            && self.outboxes.has_capacity(slot, bytes)
            && self.outboxes.dialect(slot).keeps_tail(&uniform.first)
    }

    /// Delivers to one subscription. Returns whether it accepted the messages. A uniform batch is
    /// accepted as a whole ([`Delivering::accepts_whole_batch`]), unless the connection's other
    /// subscriptions have filled its outbox.
    pub(super) fn deliver(
        &mut self,
        envelope: &Envelope<'_>,
        slot: Slot,
        id: SubscriptionId,
        head: &[u8],
    ) -> bool {
        if envelope.uniform.count > 1 {
            self.deliver_uniform(envelope, slot, id, head, None)
        } else {
            self.deliver_one(envelope, slot, id, head)
        }
    }

    #[inline(always)]
    pub(super) fn deliver_one(
        &mut self,
        envelope: &Envelope<'_>,
        slot: Slot,
        id: SubscriptionId,
        head: &[u8],
    ) -> bool {
        let shown_subject = match self.watch.shown_subject() {
            Some(subject) if self.sees_shown_subject(slot, head) => subject,
            _ => {
                if self.delivery_counts.is_user_inbox(id) {
                    return self.deliver_to_user_inbox(envelope, slot, id, head);
                }
                return self.deliver_with_head(envelope, slot, id, head);
            }
        };

        // Permissions apply to the subject that the subscriber sees.
        if self.subscribers.has_denied_subjects()
            && self.subscribers.is_shown_denied(id, shown_subject)
        {
            self.scratch.has_withheld = true;
            self.scratch.tracked.push(DeliveredRequest {
                slot,
                subject: shown_subject.into(),
                kind: DeliveryKind::Withheld,
            });
            return false;
        }
        let message = &envelope.uniform.first;
        if self
            .subscribers
            .is_outside_grants(id, shown_subject, message.reply())
        {
            self.scratch.has_withheld = true;
            return false;
        }

        let mut head = std::mem::take(&mut self.scratch.shown_head);
        self.subscribers
            .write_shown_head(id, shown_subject, &mut head);
        let accepted = self.deliver_with_head(envelope, slot, id, &head);
        if accepted && delivery::is_tracked(message.headers(), message.reply()) {
            self.scratch.tracked.push(DeliveredRequest {
                slot,
                subject: message.reply().into(),
                kind: DeliveryKind::Tracked,
            });
        }

        self.scratch.shown_head = head;
        accepted
    }

    /// Whether a subscription receives a message's shown subject. A sink must ask for that.
    #[inline(always)]
    fn sees_shown_subject(&self, slot: Slot, head: &[u8]) -> bool {
        if self.outboxes.dialect(slot) != Dialect::Internal {
            return true;
        }
        let (_, sid) = client::split_head(head);
        sid.starts_with(SINK_SEES_SHOWN.as_bytes())
    }

    /// Delivers to the inbox of a user with grants, under the subject that its client knows. The
    /// inbox's alias (its name without the user) may equal any other client's inbox. So on this
    /// path the alias receives only consumer status messages. Stored messages that the grants cover
    /// take another path.
    #[inline(never)]
    fn deliver_to_user_inbox(
        &mut self,
        envelope: &Envelope<'_>,
        slot: Slot,
        id: SubscriptionId,
        head: &[u8],
    ) -> bool {
        let (subject, sid) = client::split_head(head);
        let client_subject = if !self.subscribers.is_alias(id) {
            user_inbox::unqualified(subject)
        } else if is_consumer_status(&envelope.uniform.first) {
            None
        } else {
            return false;
        };

        let mut head = std::mem::take(&mut self.scratch.shown_head);
        head.clear();
        client::write_head(client_subject.as_deref().unwrap_or(subject), sid, &mut head);
        let accepted = self.deliver_with_head(envelope, slot, id, &head);
        self.scratch.shown_head = head;
        accepted
    }

    #[inline(always)]
    fn deliver_with_head(
        &mut self,
        envelope: &Envelope<'_>,
        slot: Slot,
        id: SubscriptionId,
        head: &[u8],
    ) -> bool {
        if self.no_echo == Some(slot) {
            self.watch.on_delivery(slot, id, Some(MissReason::NoEcho));
            return false;
        }
        if self.delivery_counts.is_exhausted(id) {
            self.watch
                .on_delivery(slot, id, Some(MissReason::Exhausted));
            return false;
        }

        // A traced message may be trace-only. Then only streams receive it, to report on it.
        if self.watch.is_traced() && self.outboxes.is_sink(slot) {
            return self.deliver_traced_to_sink(envelope, slot, id, head);
        }
        if !self.watch.delivers() {
            self.watch.on_delivery(slot, id, None);
            return true;
        }

        let message = &envelope.uniform.first;
        let size = message.size();
        let delivered = if self.outboxes.dialect(slot).keeps_tail(message) {
            let head = client::head_for(head, message);
            self.outboxes
                .deliver(slot, head, message.tail, envelope.shared, size)
        } else {
            self.deliver_rewritten(envelope, slot, id, head)
        };
        if delivered == Delivered::Rejected {
            return self.handle_undelivered(envelope, slot, id, head);
        }

        // Record the delivery.
        self.watch.on_delivery(slot, id, None);
        if let Some(observed) = &mut self.observed {
            observed.record_delivery(slot, self.outboxes.dialect(slot), head, message);
            observed.record_reply(slot, message.reply());
        }
        if self.delivery_counts.count_delivery(id) {
            self.exhausted.push(id);
        }
        self.counters.delivered.count(size);

        if delivered == Delivered::OverShare {
            self.outboxes
                .apply_backpressure(slot, envelope.routing.publisher);
        }
        true
    }

    /// Delivers to a connection that needs the message in a different encoding than the
    /// publisher's.
    #[inline(never)]
    fn deliver_rewritten(
        &mut self,
        envelope: &Envelope<'_>,
        slot: Slot,
        id: SubscriptionId,
        head: &[u8],
    ) -> Delivered {
        let message = &envelope.uniform.first;
        let publisher = envelope.routing.publisher;
        if self.outboxes.dialect(slot) != Dialect::Mqtt {
            return self.outboxes.deliver_rewritten(slot, head, message);
        }

        let is_publisher = publisher.shard == self.lanes.shard() && publisher.slot() == slot;
        let subscribers = self.subscribers;
        let lacks_copy = || {
            let accounts = subscribers.accounts();
            subscribers.import_of(id).is_some_and(|(importer, import)| {
                !imports_copy(accounts, importer, import.from, message.subject)
            })
        };

        let (delivered, outcome) =
            self.outboxes
                .deliver_to_window(slot, head, message, is_publisher, lacks_copy);
        self.counters.dropped_unfit += u64::from(outcome == PushOutcome::Undeliverable);
        delivered
    }

    /// Delivers to a session without a socket.
    #[inline(never)]
    fn deliver_to_sink(
        &mut self,
        envelope: &Envelope<'_>,
        slot: Slot,
        id: SubscriptionId,
        head: &[u8],
    ) -> bool {
        let message = sink_message(envelope, head, None);
        if !self.outboxes.deliver_to_sink(slot, message) {
            self.counters.rejected_closing += 1;
            return false;
        }

        if self.delivery_counts.count_delivery(id) {
            self.exhausted.push(id);
        }
        self.counters.delivered.count(envelope.uniform.first.size());
        true
    }

    /// Delivers a traced message to an account's streams, even if it is trace-only. The streams
    /// report its outcome.
    #[cold]
    #[inline(never)]
    fn deliver_traced_to_sink(
        &mut self,
        envelope: &Envelope<'_>,
        slot: Slot,
        id: SubscriptionId,
        head: &[u8],
    ) -> bool {
        let key = sink_message(envelope, head, None).key;
        if let Some(has_copy) = self.outboxes.check_sink_gates(slot, key) {
            return has_copy;
        }

        let import = self.subscribers.import_of(id);
        let allows_trace = import.is_none_or(|(_, import)| import.allow_trace);
        let outboxes = &mut *self.outboxes;
        let mut accepted = true;
        self.watch.on_stream_match(id, allows_trace, &mut |trace| {
            accepted = outboxes.deliver_to_sink(slot, sink_message(envelope, head, trace));
            accepted
        });

        if !accepted {
            self.counters.rejected_closing += 1;
            self.watch.on_delivery(slot, id, Some(MissReason::Closed));
        } else if self.watch.delivers() {
            self.counters.delivered.count(envelope.uniform.first.size());
        }
        accepted
    }

    /// Handles a message that the outbox did not accept, because the slot holds a sink or the
    /// connection is migrating or closing.
    #[cold]
    #[inline(never)]
    fn handle_undelivered(
        &mut self,
        envelope: &Envelope<'_>,
        slot: Slot,
        id: SubscriptionId,
        head: &[u8],
    ) -> bool {
        if self.outboxes.is_sink(slot) {
            return self.deliver_to_sink(envelope, slot, id, head);
        }

        match self.outboxes.gate_verdict(slot) {
            GateVerdict::Admit => {
                self.outboxes.open_gate(slot);
                let accepted = self.deliver_one(envelope, slot, id, head);
                self.outboxes.close_gate(slot);
                accepted
            }
            GateVerdict::OldShard | GateVerdict::NewShard(_) => false,
            GateVerdict::Closing => {
                self.counters.rejected_closing += 1;
                self.watch.on_delivery(slot, id, Some(MissReason::Closed));
                false
            }
        }
    }

    /// Delivers a uniform batch. It is never traced, because traced messages are routed
    /// individually. `rendered` is the output of [`UniformBatch::write_with_head`], if already
    /// available.
    #[inline(never)]
    fn deliver_uniform(
        &mut self,
        envelope: &Envelope<'_>,
        slot: Slot,
        id: SubscriptionId,
        head: &[u8],
        rendered: Option<&[u8]>,
    ) -> bool {
        let uniform = envelope.uniform;
        let head = client::head_for(head, &uniform.first);
        let (count, delivered) = self.outboxes.deliver_uniform(slot, head, uniform, rendered);
        self.counters.rejected_closing += (uniform.count - count) as u64;
        if count == 0 {
            return false;
        }

        if let Some(observed) = &mut self.observed {
            observed.record_reply(slot, uniform.first.reply());
        }
        self.delivery_counts.count_many(id, count);
        self.counters
            .delivered
            .count_many(count, uniform.first.size());

        if delivered == Delivered::OverShare {
            self.outboxes
                .apply_backpressure(slot, envelope.routing.publisher);
        }
        true
    }

    /// Picks a member of each queue group, and delivers to the local ones. Returns whether there
    /// was one, and all shards that need a copy.
    fn deliver_to_groups(
        &mut self,
        envelope: &Envelope<'_>,
        fanout: &Fanout,
        groups: impl Iterator<Item = usize>,
    ) -> (bool, ShardSet) {
        let mut reached = false;
        let mut shards = fanout.shards;
        self.scratch.shard_picks.clear();

        for group_index in groups {
            let group = &fanout.groups[group_index];

            // Draw a member from the whole server, and try this shard if the member is here.
            let member_index = self.rng.below(group.weight.max(1));
            let is_served = if group.link_weight == 0 {
                member_index < group.local_count
                    && self.deliver_to_member(envelope, fanout, group, member_index)
            } else {
                member_index < group.local_weight()
                    && self.pick_local(envelope, fanout, group_index, member_index)
            };
            if is_served {
                reached = true;
                continue;
            }

            let picked = match self.pick_shard(envelope, group) {
                Some(shard) => Picked::Shard(shard),
                None => self.pick_without_shard(envelope, fanout, group_index, member_index),
            };
            match picked {
                Picked::Local => reached = true,
                Picked::Shard(shard) => {
                    shards.insert(shard);
                    self.scratch.shard_picks.push(Pick::new(shard, group_index));
                }
                Picked::None if envelope.is_routed() => self.scratch.unserved.push(group_index),
                Picked::None => self.counters.rejected_by_group += 1,
            }
        }
        (reached, shards)
    }

    /// The fallback when no other shard has a member in this cluster that accepts the message.
    /// `member_index` is the index of the randomly drawn member.
    #[inline(never)]
    fn pick_without_shard(
        &mut self,
        envelope: &Envelope<'_>,
        fanout: &Fanout,
        group_index: usize,
        member_index: u32,
    ) -> Picked {
        let group = &fanout.groups[group_index];
        let local_weight = group.local_weight();

        // If the drawn member was not local, no local member has been tried yet. Try one now.
        if member_index >= local_weight
            && let Some(untried) = member_index.checked_rem(local_weight)
            && self.pick_local(envelope, fanout, group_index, untried)
        {
            return Picked::Local;
        }

        match self.pick_far(envelope, fanout, group, LinkScope::All) {
            Some(RemoteMember::Link(slot)) => {
                self.scratch.link_picks.push(Pick::new(slot, group_index));
                Picked::Local
            }
            Some(RemoteMember::Shard(shard)) => Picked::Shard(shard),
            None => Picked::None,
        }
    }

    /// Delivers to the group member at index `member_index`, or to the next one that accepts the
    /// message. `member_index` is below [`GroupFanout::local_count`].
    pub(super) fn deliver_to_member(
        &mut self,
        envelope: &Envelope<'_>,
        fanout: &Fanout,
        group: &GroupFanout,
        member_index: u32,
    ) -> bool {
        self.watch.enter_group(&group.name);
        let rejected_before = self.counters.rejected_closing;

        let mut reached = false;
        let mut next = member_index;
        for _ in 0..group.local_count {
            reached = match group.members.get(next as usize) {
                Some(member) if !fanout.head(member).is_empty() => {
                    let head = fanout.head(member);
                    self.deliver(envelope, member.slot, member.subscription, head)
                }
                _ => self.deliver_to_unlisted(envelope, group, next),
            };
            if reached {
                break;
            }
            next += 1;
            if next == group.local_count {
                next = 0;
            }
        }

        self.watch.enter_group(b"");
        // Do not count rejections, because another member gets the message instead.
        self.counters.rejected_closing = rejected_before;
        reached
    }

    /// Delivers to a member that is not listed in the answer, or whose head is not stored there.
    #[inline(never)]
    fn deliver_to_unlisted(
        &mut self,
        envelope: &Envelope<'_>,
        group: &GroupFanout,
        member_index: u32,
    ) -> bool {
        let subject = envelope.uniform.first.subject;
        let found = match group.members.get(member_index as usize) {
            Some(member) => Some((member.slot, member.subscription)),
            None => self.subscribers.member(group, member_index, subject),
        };
        let Some((slot, id)) = found else {
            return false;
        };

        let mut head = std::mem::take(&mut self.scratch.head);
        self.subscribers.write_head(id, subject, &mut head);
        let reached = self.deliver(envelope, slot, id, &head);
        self.scratch.head = head;
        reached
    }

    /// Sends one copy to each of these shards, with the names of the groups that were picked there.
    fn send_to_shards(&mut self, envelope: Envelope<'_>, fanout: &Fanout, shards: ShardSet) {
        let picks = &mut self.scratch.shard_picks;
        if picks.len() > 1 {
            picks.sort_unstable();
        }

        let mut remaining = &**picks;
        for shard in shards.iter() {
            // `shards` and `shard_picks` are both sorted by shard.
            let count = remaining.iter().take_while(|pick| pick.to == shard).count();
            let (shard_picks, rest) = remaining.split_at(count);
            remaining = rest;

            let plain = fanout.shards.contains(shard);
            let mut steps = count * cost::QUEUE_PICK;
            if plain && fanout.is_costly_for_peers() {
                let uniform = envelope.uniform;
                steps += fanout.remote_shard_cost(uniform.first.tail.len()) * uniform.count;
            }
            // A single pick need not be counted, because the size of the parcel (the batch for that
            // shard) already bounds that work.
            if steps > cost::QUEUE_PICK {
                self.lanes.add_load(shard, steps);
            }

            let mut envelope = envelope;
            envelope.routing.plain = plain;
            let names = shard_picks
                .iter()
                .map(|pick| &*fanout.groups[pick.group].name);
            self.watch.send_to_shard(self.lanes, shard, envelope, names);
        }
    }
}

/// A SID prefix with which a sink's subscription receives a message's shown subject, instead of the
/// subject it was routed by.
pub const SINK_SEES_SHOWN: &str = "00";

/// Whether a message is a consumer's heartbeat, flow control request or conflict status.
fn is_consumer_status(message: &Message<'_>) -> bool {
    let headers = message.headers();
    message.payload().is_empty()
        && (headers.starts_with(b"NATS/1.0 100") || headers.starts_with(b"NATS/1.0 409"))
}

/// Builds the message that is queued for a sink.
#[inline]
fn sink_message<'a>(
    envelope: &Envelope<'a>,
    head: &'a [u8],
    trace: Option<StreamTicket>,
) -> IncomingMessage<'a> {
    let (subject, sid) = client::split_head(head);
    IncomingMessage {
        key: sink_key(sid),
        subject,
        message: &envelope.uniform.first,
        shared: envelope.shared,
        sender: envelope.routing.publisher,
        is_imported: envelope.routing.scope.audience() == Audience::SERVED,
        trace,
    }
}

/// Copies a large tail into a shared buffer if several outboxes or parcels will hold it.
#[inline]
fn share_tail(envelope: &Envelope<'_>, answer: &Answer) -> Option<Bytes> {
    let tail = envelope.uniform.first.tail;
    if tail.len() < SHARED_TAIL_BYTES || envelope.shared.is_some() {
        return None;
    }

    // Each other shard counts double, because an unshared tail is copied twice on its way there.
    let holders = answer.width() + 2 * answer.shards().len() as usize;
    (holders > 1).then(|| Bytes::copy_from_slice(tail))
}
