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

use super::delivery_hooks::{Miss, Watch};
use super::observed_deliveries::{Asked, Observed};
use super::outbox::{Delivered, GateVerdict, Incoming, StreamTicket, sink_key};
use super::queue_batch::Shares;
use super::relay::{NotedTail, imports_copy};
use super::remote_queue_choice::{LinkScope, RemoteMember};
use super::{Counters, Links, Outboxes};
use crate::interest::{
    Answer, Audience, DeliveryCounts, Fanout, GroupFanout, Recipients, Subscribers, SubscriptionId,
    Target,
};
use crate::lanes::{Lanes, Routing};
use bytes::Bytes;
use trunkline_base::budget::price;
use trunkline_base::ids::{ShardId, ShardSet, Slot};
use trunkline_base::limits::{BATCH_BYTES, SHARED_TAIL_BYTES};
use trunkline_base::rng::Rng;
use trunkline_base::subject::user_inbox;
use trunkline_protocols::protocol::dialect::{Dialect, client};
use trunkline_protocols::protocol::message::UniformBatch;
use trunkline_protocols::protocol::mqtt::window::Taken;
use trunkline_protocols::protocol::route::delivery;

/// Messages being routed, with the metadata that recipients and other shards need.
#[derive(Clone, Copy, Debug)]
pub struct Copy<'a> {
    pub uniform: &'a UniformBatch<'a>,
    /// The tail as a shared buffer, if it is in one. In that case `uniform` holds a single message.
    pub shared: Option<&'a Bytes>,
    pub routing: Routing,
}

impl Copy<'_> {
    /// Whether the messages came from another server, so that no link is among their recipients.
    #[inline]
    pub(super) fn is_routed(&self) -> bool {
        self.routing.scope.audience() == Audience::ROUTED
    }
}

/// The parts of a router that delivery needs, borrowed alongside the answer.
pub(super) struct Delivering<'a, W> {
    pub(super) outboxes: &'a mut Outboxes,
    pub(super) lanes: &'a mut Lanes,
    pub(super) links: &'a mut Links,
    pub(super) counters: &'a mut Counters,
    pub(super) spent: &'a mut Vec<SubscriptionId>,
    pub(super) observed: Option<&'a mut Observed>,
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
            spent: &mut $router.spent,
            observed: $router.observed.as_mut(),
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
    Here,
    Shard(ShardId),
    None,
}

/// Buffers that are reused for each message, to avoid allocation.
#[derive(Debug, Default)]
pub(super) struct Scratch {
    /// The shards picked for queue groups, each with the group's index.
    picks: Vec<(ShardId, usize)>,
    /// The local links picked for queue groups, each with the group's index.
    pub(super) link_picks: Vec<(Slot, usize)>,
    /// Each other shard's number of eligible members for one message.
    pub(super) weights: Vec<(ShardId, u32)>,
    /// The queue groups in which no member accepted a message from another server.
    pub(super) unserved: Vec<usize>,
    /// The start of a protocol line for a link.
    pub(super) link_head: Vec<u8>,
    /// An MQTT message's tail in each annotated form that a link has needed, cached for the other
    /// links.
    pub(super) noted: Vec<NotedTail>,
    /// A head that is not stored in the answer.
    head: Vec<u8>,
    /// A head whose subject differs from the answer's.
    shown_head: Vec<u8>,
    /// Whether a recipient was denied the subject that the message shows to subscribers.
    pub(super) has_withheld: bool,
    /// Tracked deliveries whose sessions have not been notified yet.
    pub(super) tracked: Vec<Asked>,
    pub(super) shares: Shares,
    /// A uniform batch, encoded once for several recipients.
    text: Vec<u8>,
}

impl<W: Watch> Delivering<'_, W> {
    /// Delivers to all recipients, here and on other shards. Returns whether there was one.
    pub(super) fn deliver_everywhere(&mut self, copy: &Copy<'_>, answer: &Answer) -> bool {
        self.deliver_with_groups(copy, answer, |fanout| 0..fanout.groups.len())
    }

    /// Like `deliver_everywhere`, but only to the queue groups whose indices `groups` yields.
    #[inline(always)]
    pub(super) fn deliver_with_groups<G: Iterator<Item = usize>>(
        &mut self,
        copy: &Copy<'_>,
        answer: &Answer,
        groups: impl FnOnce(&Fanout) -> G,
    ) -> bool {
        let shared = worth_sharing(copy, answer);
        let copy = Copy {
            shared: copy.shared.or(shared.as_ref()),
            ..*copy
        };
        let reached = self.deliver_here(&copy, answer);
        match answer.recipients() {
            Recipients::None | Recipients::One { .. } => reached,
            Recipients::Shards(shards) => {
                for shard in shards.iter() {
                    self.watch.send(self.lanes, shard, copy, std::iter::empty());
                }
                true
            }
            Recipients::Many(fanout) => {
                let (has_member, shards) = self.deliver_to_groups(&copy, fanout, groups(fanout));
                if !shards.is_empty() {
                    self.send_to_shards(copy, fanout, shards);
                }
                let is_linked = fanout.has_links && self.deliver_to_links(&copy, fanout, true);
                reached || has_member || is_linked || !shards.is_empty()
            }
        }
    }

    /// Delivers to all local plain subscriptions. Returns whether any accepted the messages.
    pub(super) fn deliver_here(&mut self, copy: &Copy<'_>, answer: &Answer) -> bool {
        match answer.recipients() {
            Recipients::None | Recipients::Shards(_) => false,
            Recipients::One { slot, subscription } => {
                self.deliver(copy, *slot, *subscription, answer.head_of_one())
            }
            Recipients::Many(fanout) if copy.uniform.count > 1 => {
                self.deliver_uniform_to_all(copy, fanout)
            }
            Recipients::Many(fanout) if fanout.has_all_heads() => {
                let mut reached = false;
                for target in &fanout.targets {
                    let head = fanout.head(target);
                    reached |= self.deliver(copy, target.slot, target.subscription, head);
                }
                reached
            }
            Recipients::Many(fanout) => self.deliver_without_heads(copy, fanout),
        }
    }

    /// Delivers a uniform batch. Targets with the same head get the same bytes, which are encoded
    /// once.
    fn deliver_uniform_to_all(&mut self, copy: &Copy<'_>, fanout: &Fanout) -> bool {
        let mut text = std::mem::take(&mut self.scratch.text);
        let mut reached = false;
        for alike in fanout.targets.chunk_by(Target::shares_head) {
            let is_shared = alike.len() > 1;
            if is_shared {
                let head = client::head_for(fanout.head(&alike[0]), &copy.uniform.first);
                text.clear();
                copy.uniform.write_behind(head, &mut text);
            }
            let rendered = is_shared.then_some(&text[..]);
            for target in alike {
                let slot = target.slot;
                let id = target.subscription;
                let head = fanout.head(target);
                reached |= self.deliver_uniform(copy, slot, id, head, rendered);
            }
        }
        // With long heads, the buffer can grow to many times the size of the batch.
        if text.capacity() <= BATCH_BYTES * 2 {
            self.scratch.text = text;
        }
        reached
    }

    #[cold]
    #[inline(never)]
    fn deliver_without_heads(&mut self, copy: &Copy<'_>, fanout: &Fanout) -> bool {
        let subject = copy.uniform.first.subject;
        let mut head = std::mem::take(&mut self.scratch.head);
        let mut reached = false;
        for target in &fanout.targets {
            let id = target.subscription;
            self.subscribers.write_head(id, subject, &mut head);
            reached |= self.deliver(copy, target.slot, id, &head);
        }
        self.scratch.head = head;
        reached
    }

    /// Whether a uniform batch can be delivered as a whole. It cannot if a recipient may hit a
    /// limit, needs the messages rewritten, or is picked per message.
    pub(super) fn takes_whole(&self, uniform: &UniformBatch<'_>, answer: &Answer) -> bool {
        match answer.recipients() {
            Recipients::None | Recipients::Shards(_) => true,
            Recipients::One { slot, subscription } => {
                self.takes_all(uniform, *slot, *subscription, answer.head_of_one())
            }
            Recipients::Many(fanout) => {
                fanout.groups.is_empty()
                    && fanout.has_all_heads()
                    && fanout.targets.iter().all(|target| {
                        let head = fanout.head(target);
                        self.takes_all(uniform, target.slot, target.subscription, head)
                    })
            }
        }
    }

    /// Whether a subscription takes a uniform batch as a whole.
    pub(super) fn takes_all(
        &self,
        uniform: &UniformBatch<'_>,
        slot: Slot,
        id: SubscriptionId,
        head: &[u8],
    ) -> bool {
        let bytes = uniform.count * (head.len() + uniform.first.tail.len());
        self.no_echo != Some(slot)
            && self.delivery_counts.takes_uniform_batches(id)
            && self.outboxes.has_room(slot, bytes)
            && self.outboxes.dialect(slot).keeps_tail(&uniform.first)
    }

    /// Delivers to one subscription. Returns whether it accepted the messages. A uniform batch is
    /// accepted as a whole ([`Delivering::takes_whole`]), unless the connection's other
    /// subscriptions have filled its outbox.
    pub(super) fn deliver(
        &mut self,
        copy: &Copy<'_>,
        slot: Slot,
        id: SubscriptionId,
        head: &[u8],
    ) -> bool {
        if copy.uniform.count > 1 {
            self.deliver_uniform(copy, slot, id, head, None)
        } else {
            self.deliver_one(copy, slot, id, head)
        }
    }

    #[inline(always)]
    pub(super) fn deliver_one(
        &mut self,
        copy: &Copy<'_>,
        slot: Slot,
        id: SubscriptionId,
        head: &[u8],
    ) -> bool {
        let sees_it = |_: &&[u8]| {
            self.outboxes.dialect(slot) != Dialect::Internal
                || client::split_head(head)
                    .1
                    .starts_with(SINK_SEES_SHOWN.as_bytes())
        };
        let Some(shown) = self.watch.shown().filter(sees_it) else {
            if self.delivery_counts.is_user_inbox(id) {
                return self.deliver_to_user_inbox(copy, slot, id, head);
            }
            return self.deliver_with(copy, slot, id, head);
        };
        if self.subscribers.has_denied_subjects() && self.subscribers.is_shown_hidden(id, shown) {
            self.scratch.has_withheld = true;
            return false;
        }
        if (self.subscribers).is_outside_grants(id, shown, copy.uniform.first.reply()) {
            self.scratch.has_withheld = true;
            return false;
        }
        let mut head = std::mem::take(&mut self.scratch.shown_head);
        self.subscribers.write_shown_head(id, shown, &mut head);
        let is_taken = self.deliver_with(copy, slot, id, &head);
        let message = &copy.uniform.first;
        if is_taken && delivery::is_tracked(message.headers(), message.reply()) {
            self.scratch.tracked.push(Asked {
                slot,
                reply: message.reply().into(),
                is_tracked: true,
            });
        }
        self.scratch.shown_head = head;
        is_taken
    }

    /// Delivers to the inbox of a user with grants, under the subject that its client knows. The
    /// inbox's alias (its name without the user) may equal any other client's inbox. So on this
    /// path the alias receives only consumer status messages. Stored messages that the grants cover
    /// take another path.
    #[inline(never)]
    fn deliver_to_user_inbox(
        &mut self,
        copy: &Copy<'_>,
        slot: Slot,
        id: SubscriptionId,
        head: &[u8],
    ) -> bool {
        let message = &copy.uniform.first;
        let (subject, sid) = client::split_head(head);
        let is_status = || {
            let begins = |it: &&[u8; 12]| message.headers().starts_with(*it);
            message.payload().is_empty() && [b"NATS/1.0 100", b"NATS/1.0 409"].iter().any(begins)
        };
        let known = match self.subscribers.is_alias(id) {
            true if is_status() => None,
            true => return false,
            false => user_inbox::unqualified(subject),
        };
        let mut head = std::mem::take(&mut self.scratch.shown_head);
        head.clear();
        client::write_head(known.as_deref().unwrap_or(subject), sid, &mut head);
        let is_taken = self.deliver_with(copy, slot, id, &head);
        self.scratch.shown_head = head;
        is_taken
    }

    #[inline(always)]
    fn deliver_with(
        &mut self,
        copy: &Copy<'_>,
        slot: Slot,
        id: SubscriptionId,
        head: &[u8],
    ) -> bool {
        if self.no_echo == Some(slot) {
            self.watch.saw(slot, id, Some(Miss::NoEcho));
            return false;
        }
        if self.delivery_counts.is_spent(id) {
            self.watch.saw(slot, id, Some(Miss::Spent));
            return false;
        }
        if self.watch.is_traced() && self.outboxes.is_sink(slot) {
            return self.deliver_traced_to_sink(copy, slot, id, head);
        }
        if !self.watch.delivers() {
            self.watch.saw(slot, id, None);
            return true;
        }
        let message = &copy.uniform.first;
        let size = message.size();
        let delivered = if self.outboxes.dialect(slot).keeps_tail(message) {
            let head = client::head_for(head, message);
            self.outboxes
                .deliver(slot, head, message.tail, copy.shared, size)
        } else {
            self.deliver_rewritten(copy, slot, id, head)
        };
        if delivered == Delivered::No {
            return self.refused(copy, slot, id, head);
        }
        self.watch.saw(slot, id, None);
        if let Some(observed) = &mut self.observed {
            observed.record_delivery(slot, self.outboxes.dialect(slot), head, message);
            observed.note_reply(slot, message.reply());
        }
        if self.delivery_counts.count(id) {
            self.spent.push(id);
        }
        self.counters.delivered.count(size);
        if delivered == Delivered::OverShare {
            self.outboxes.over_share(slot, copy.routing.publisher);
        }
        true
    }

    /// Delivers to a connection that needs the message in a different encoding than the
    /// publisher's.
    #[inline(never)]
    fn deliver_rewritten(
        &mut self,
        copy: &Copy<'_>,
        slot: Slot,
        id: SubscriptionId,
        head: &[u8],
    ) -> Delivered {
        let message = &copy.uniform.first;
        let publisher = copy.routing.publisher;
        if self.outboxes.dialect(slot) != Dialect::Mqtt {
            return self.outboxes.deliver_rewritten(slot, head, message);
        }
        let is_own = publisher.shard == self.lanes.shard() && publisher.slot() == slot;
        let subscribers = self.subscribers;
        let lacks_copy = || {
            subscribers.import_of(id).is_some_and(|(importer, import)| {
                !imports_copy(
                    subscribers.accounts(),
                    importer,
                    import.from,
                    message.subject,
                )
            })
        };
        let (delivered, taken) =
            self.outboxes
                .deliver_to_window(slot, (head, message), is_own, lacks_copy);
        self.counters.dropped_unfit += u64::from(taken == Taken::Unfit);
        delivered
    }

    /// Delivers to a session without a socket.
    #[inline(never)]
    fn deliver_to_sink(
        &mut self,
        copy: &Copy<'_>,
        slot: Slot,
        id: SubscriptionId,
        head: &[u8],
    ) -> bool {
        let incoming = incoming(copy, head, None);
        if !self.outboxes.deliver_to_sink(slot, incoming) {
            self.counters.refused_closing += 1;
            return false;
        }
        if self.delivery_counts.count(id) {
            self.spent.push(id);
        }
        self.counters.delivered.count(copy.uniform.first.size());
        true
    }

    /// Delivers a traced message to an account's streams, even if it is trace-only. The streams
    /// report its outcome.
    #[cold]
    #[inline(never)]
    fn deliver_traced_to_sink(
        &mut self,
        copy: &Copy<'_>,
        slot: Slot,
        id: SubscriptionId,
        head: &[u8],
    ) -> bool {
        let key = incoming(copy, head, None).key;
        if let Some(has_copy) = self.outboxes.sink_keeps_out(slot, key) {
            return has_copy;
        }
        let import = self.subscribers.import_of(id);
        let may_be_shown = import.is_none_or(|(_, import)| import.allow_trace);
        let outboxes = &mut *self.outboxes;
        let mut is_taken = true;
        self.watch.reach_streams(id, may_be_shown, &mut |trace| {
            is_taken = outboxes.deliver_to_sink(slot, incoming(copy, head, trace));
            is_taken
        });
        if !is_taken {
            self.counters.refused_closing += 1;
            self.watch.saw(slot, id, Some(Miss::Closed));
        } else if self.watch.delivers() {
            self.counters.delivered.count(copy.uniform.first.size());
        }
        is_taken
    }

    /// Handles a message that the outbox did not accept, because the slot holds a sink or the
    /// connection is migrating or closing.
    #[cold]
    #[inline(never)]
    fn refused(&mut self, copy: &Copy<'_>, slot: Slot, id: SubscriptionId, head: &[u8]) -> bool {
        if self.outboxes.is_sink(slot) {
            return self.deliver_to_sink(copy, slot, id, head);
        }
        match self.outboxes.passage(slot) {
            GateVerdict::Here => {
                self.outboxes.open_gate(slot);
                let is_taken = self.deliver_one(copy, slot, id, head);
                self.outboxes.shut_gate(slot);
                is_taken
            }
            GateVerdict::OldShard | GateVerdict::NewShard(_) => false,
            GateVerdict::None => {
                self.counters.refused_closing += 1;
                self.watch.saw(slot, id, Some(Miss::Closed));
                false
            }
        }
    }

    /// Delivers a uniform batch. It is never traced, because traced messages are routed
    /// individually. `rendered` is the output of [`UniformBatch::write_behind`], if already
    /// available.
    #[inline(never)]
    fn deliver_uniform(
        &mut self,
        copy: &Copy<'_>,
        slot: Slot,
        id: SubscriptionId,
        head: &[u8],
        rendered: Option<&[u8]>,
    ) -> bool {
        let uniform = copy.uniform;
        let head = client::head_for(head, &uniform.first);
        let (count, delivered) = self.outboxes.deliver_uniform(slot, head, uniform, rendered);
        self.counters.refused_closing += (uniform.count - count) as u64;
        if count == 0 {
            return false;
        }
        if let Some(observed) = &mut self.observed {
            observed.note_reply(slot, uniform.first.reply());
        }
        self.delivery_counts.count_many(id, count);
        self.counters
            .delivered
            .count_many(count, uniform.first.size());
        if delivered == Delivered::OverShare {
            self.outboxes.over_share(slot, copy.routing.publisher);
        }
        true
    }

    /// Picks a member of each queue group, and delivers to the local ones. Returns whether there
    /// was one, and all shards that need a copy.
    fn deliver_to_groups(
        &mut self,
        copy: &Copy<'_>,
        fanout: &Fanout,
        groups: impl Iterator<Item = usize>,
    ) -> (bool, ShardSet) {
        let mut reached = false;
        let mut shards = fanout.shards;
        self.scratch.picks.clear();
        for index in groups {
            let group = &fanout.groups[index];
            let number = self.rng.below(group.weight.max(1));
            let is_served = match group.linked {
                0 => number < group.here && self.deliver_to_member(copy, fanout, group, number),
                _ => number < group.served_here() && self.pick_here(copy, fanout, index, number),
            };
            if is_served {
                reached = true;
                continue;
            }
            let picked = match self.pick_shard(copy, group) {
                Some(shard) => Picked::Shard(shard),
                None => self.pick_without_shard(copy, fanout, index, number),
            };
            match picked {
                Picked::Here => reached = true,
                Picked::Shard(shard) => {
                    shards.insert(shard);
                    self.scratch.picks.push((shard, index));
                }
                Picked::None if copy.is_routed() => self.scratch.unserved.push(index),
                Picked::None => self.counters.refused_by_group += 1,
            }
        }
        (reached, shards)
    }

    /// The fallback when no other shard has a member in this cluster that accepts the message.
    /// `number` is the index of the randomly drawn member.
    #[inline(never)]
    fn pick_without_shard(
        &mut self,
        copy: &Copy<'_>,
        fanout: &Fanout,
        index: usize,
        number: u32,
    ) -> Picked {
        let group = &fanout.groups[index];
        let served = group.served_here();
        // If the drawn member was not local, no local member has been tried yet. Try one now.
        let untried = number.checked_rem(served).filter(|_| number >= served);
        if untried.is_some_and(|number| self.pick_here(copy, fanout, index, number)) {
            return Picked::Here;
        }
        match self.pick_far(copy, fanout, group, LinkScope::All) {
            Some(RemoteMember::Link(slot)) => {
                self.scratch.link_picks.push((slot, index));
                Picked::Here
            }
            Some(RemoteMember::Shard(shard)) => Picked::Shard(shard),
            None => Picked::None,
        }
    }

    /// Delivers to the group member at index `number`, or to the next one that accepts the message.
    /// `number` is below [`GroupFanout::here`].
    pub(super) fn deliver_to_member(
        &mut self,
        copy: &Copy<'_>,
        fanout: &Fanout,
        group: &GroupFanout,
        number: u32,
    ) -> bool {
        self.watch.enter_group(&group.name);
        let refused = self.counters.refused_closing;
        let mut reached = false;
        let mut next = number;
        for _ in 0..group.here {
            reached = match group.members.get(next as usize) {
                Some(member) if !fanout.head(member).is_empty() => {
                    let head = fanout.head(member);
                    self.deliver(copy, member.slot, member.subscription, head)
                }
                _ => self.deliver_to_unlisted(copy, group, next),
            };
            if reached {
                break;
            }
            next = if next + 1 == group.here { 0 } else { next + 1 };
        }
        self.watch.enter_group(b"");
        // Do not count rejections, because another member gets the message instead.
        self.counters.refused_closing = refused;
        reached
    }

    /// Delivers to a member that is not listed in the answer, or whose head is not stored there.
    #[inline(never)]
    fn deliver_to_unlisted(&mut self, copy: &Copy<'_>, group: &GroupFanout, number: u32) -> bool {
        let subject = copy.uniform.first.subject;
        let listed = group.members.get(number as usize);
        let found = match listed {
            Some(member) => Some((member.slot, member.subscription)),
            None => self.subscribers.member(group, number, subject),
        };
        let Some((slot, id)) = found else {
            return false;
        };
        let mut head = std::mem::take(&mut self.scratch.head);
        self.subscribers.write_head(id, subject, &mut head);
        let reached = self.deliver(copy, slot, id, &head);
        self.scratch.head = head;
        reached
    }

    /// Sends one copy to each of these shards, with the names of the groups that were picked there.
    fn send_to_shards(&mut self, copy: Copy<'_>, fanout: &Fanout, shards: ShardSet) {
        let picks = &mut self.scratch.picks;
        if picks.len() > 1 {
            picks.sort_unstable_by_key(|(shard, index)| (shard.0, *index));
        }
        let mut left = &**picks;
        for shard in shards.iter() {
            // `shards` and `picks` are both sorted by shard.
            let count = left.iter().take_while(|(other, _)| *other == shard).count();
            let (here, others) = left.split_at(count);
            left = others;
            let names = here.iter().map(|(_, index)| &*fanout.groups[*index].name);
            let plain = fanout.shards.contains(shard);
            let mut steps = count * price::PICK;
            if plain && fanout.is_expensive_elsewhere() {
                let uniform = copy.uniform;
                steps += fanout.remote_shard_cost(uniform.first.tail.len()) * uniform.count;
            }
            // A single pick need not be counted, because the size of the parcel (the batch for that
            // shard) already bounds that work.
            if steps > price::PICK {
                self.lanes.burden(shard, steps);
            }
            let routing = Routing {
                plain,
                ..copy.routing
            };
            let copy = Copy { routing, ..copy };
            self.watch.send(self.lanes, shard, copy, names);
        }
    }
}

/// A SID prefix with which a sink's subscription receives a message's shown subject, instead of the
/// subject it was routed by.
pub const SINK_SEES_SHOWN: &str = "00";

/// Builds the message that is queued for a sink.
#[inline]
fn incoming<'a>(copy: &Copy<'a>, head: &'a [u8], trace: Option<StreamTicket>) -> Incoming<'a> {
    let (subject, sid) = client::split_head(head);
    Incoming {
        key: sink_key(sid),
        subject,
        message: &copy.uniform.first,
        shared: copy.shared,
        sender: copy.routing.publisher,
        is_imported: copy.routing.scope.audience() == Audience::SERVED,
        trace,
    }
}

/// Copies a large tail into a shared buffer if several outboxes or parcels will hold it.
#[inline]
fn worth_sharing(copy: &Copy<'_>, answer: &Answer) -> Option<Bytes> {
    let tail = copy.uniform.first.tail;
    if tail.len() < SHARED_TAIL_BYTES || copy.shared.is_some() {
        return None;
    }
    // Each other shard counts double, because an unshared tail is copied twice on its way there.
    let holders = answer.width() + 2 * answer.shards().len() as usize;
    (holders > 1).then(|| Bytes::copy_from_slice(tail))
}
