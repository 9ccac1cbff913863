//! Messages to and from other servers. *Hot path* in a cluster. A *link* is a connection to another
//! server. A queue group is *picked* behind a link if its chosen member is on that server.
//!
//! Invariants
//! - A message is written to a link once, with the names of all queue groups that were picked
//!   behind it. The other server delivers every line to its plain subscriptions, so a second line
//!   would be a duplicate.
//! - A message from a route is not forwarded to a route (`relay` handles the other kinds of link).
//!   The exception is a queue message that no local member accepts, which is redirected to a server
//!   with members, over any kind of link. A Trunkline server is told that it is for the group only
//!   ([`QueueGroups::repetitions`]). nats-server cannot be told that, so it is skipped if it is
//!   known to also have plain interest in the subject.
//! - No message loops. Trunkline counts hops across all servers, up to [`QUEUE_HOPS_MAX`].
//!   nats-server does not propagate the count, so a loop must be ruled out otherwise. A server
//!   redirects a message to a nats-server only if it is about to withdraw its own interest, and
//!   never if its members are merely denied the subject.
//! - A full link drops and counts messages. It is not closed because of them.
//! - A leaf node or hub is never sent a message above its `max_payload`, because it would close the
//!   link. If such a message is a direct get response, an error is sent in its place.

use super::delivery::{Copy, Delivering, delivering};
use super::delivery_hooks::{Onward, Shown, Unwatched, Watch};
use super::outbox::Delivered;
use super::remote_queue_choice::{LinkScope, RemoteMember};
use super::{API_GROUP_PREFIX, OpenLink, Oversized, Publisher, Router};
use crate::interest::{
    Answer, Fanout, GroupFanout, Known, Memo, Recipients, RemoteStream, Scope, is_for_replicas,
};
use crate::lanes::{Carried, Routing};
use bytes::Bytes;
use trunkline_base::budget::{Budget, price};
use trunkline_base::ids::Slot;
use trunkline_base::limits::QUEUE_HOPS_MAX;
use trunkline_protocols::protocol::message::{Message, UniformBatch};
use trunkline_protocols::protocol::reply::TOO_LARGE_FOR_LINK;
use trunkline_protocols::protocol::route::{Groups, LINE_BYTES_MAX, delivery, writer};

/// The [`Routing::hops`] of a redirected message, whose first copy already went to all links with
/// plain subscriptions.
pub(super) const HANDED_ON: u8 = 2;
/// The hops allotted to each server that redirects a message. A server spends them on its own
/// shards before it also considers members on other servers.
pub(super) const HOPS_PER_SERVER: u8 = 4;
/// The [`Routing::hops`] at which a message is no longer sent to a nats-server.
pub(super) const FOR_TRUNKLINES_ONLY: u8 = 8 * HOPS_PER_SERVER;
/// The overhead of a line with queue groups: the marker, the spaces, and an empty header length.
const GROUPS_FRAME_BYTES: usize = 4;

/// The outcome of routing messages from another server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Routed {
    /// The number of messages that the budget allowed. At least one.
    pub count: usize,
    /// Whether the messages continue into another account, through `services`. Unless they came
    /// from a leaf node, they can only be responses that this shard awaits.
    pub is_response: bool,
    pub is_reached: bool,
}

impl Router {
    /// Routes messages from another server to one member of each of `groups`, and to all plain
    /// subscriptions if `plain` is set. If there are groups, the batch holds a single message.
    pub fn publish_routed(
        &mut self,
        publisher: Publisher<'_>,
        uniform: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        groups: Groups<'_>,
        plain: bool,
        mut watch: impl Watch,
    ) -> Routed {
        let mut routed = Routed {
            count: uniform.count,
            is_response: false,
            is_reached: false,
        };
        let subject = uniform.first.subject;
        let Some(known) = self
            .interest
            .answer(publisher.scope, subject, publisher.memo)
        else {
            self.counters.dropped_no_interest += uniform.count as u64;
            return routed;
        };
        let Known {
            answer,
            delivery_counts,
            subscribers,
            budget,
        } = known;
        let routing = Routing {
            scope: publisher.scope,
            publisher: publisher.sender,
            plain,
            echo: true,
            hops: if plain { 0 } else { hops_before(groups) },
        };
        let copy = Copy {
            uniform,
            shared,
            routing,
        };
        let mut named = Vec::new();
        let mut gone = Vec::new();
        for name in groups.names() {
            budget.charge(price::PICK);
            match subscribers.index_of_group_in(answer, name) {
                Some(index) => named.push((index, name)),
                None if name.starts_with(API_GROUP_PREFIX) && !copy.is_routed() => {}
                None => gone.push(name),
            }
        }
        named.sort_unstable();
        named.dedup();
        let mut delivering = delivering!(self, delivery_counts, subscribers, None, &mut watch);
        let deliver = |delivering: &mut Delivering<'_, _>, copy: &Copy<'_>, answer: &Answer| {
            let named = named.iter().map(|(index, _)| *index);
            if plain {
                return delivering.deliver_with_groups(copy, answer, |_| named);
            }
            if let Recipients::Many(fanout) = answer.recipients() {
                let names = named.map(|index| &*fanout.groups[index].name);
                delivering.deliver_picks(copy, answer, names, false);
            }
            true
        };
        let mut reached;
        (reached, routed.count) =
            delivering.route_by(&copy, answer, budget, Fanout::price, deliver);
        routed.is_response = plain && answer.hops().is_some();
        let is_filtered = plain && answer.is_filtered();
        if self.finish_shown(&copy, is_filtered, None, &mut watch) {
            reached = routed.count;
        }
        routed.is_reached = reached > 0;
        watch.conclude(&self.interest, subject);
        while let Some(unserved) = self.scratch.unserved.pop() {
            let place = named.binary_search_by_key(&unserved, |(index, _)| *index);
            gone.extend(place.map(|place| named[place].1));
        }
        if !gone.is_empty() {
            gone.sort_unstable();
            gone.dedup();
            self.redirect_to_other_servers(copy, &gone, &watch);
        } else if !routed.is_response {
            self.counters.dropped_interest_gone += (routed.count - reached) as u64;
            if reached == 0 && plain {
                self.report_orphans(&copy, routed.count, &watch);
            }
        }
        routed
    }

    /// Redirects a message from another server to members anywhere in the cluster. No local member
    /// of these groups accepted it: each has left, reached its delivery limit, is closing, or is
    /// denied the subject.
    #[cold]
    pub(super) fn redirect_to_other_servers(
        &mut self,
        copy: Copy<'_>,
        names: &[&[u8]],
        watch: &impl Watch,
    ) {
        if !watch.delivers() {
            return;
        }
        if copy.routing.hops > QUEUE_HOPS_MAX {
            return self.drop_for_groups(&copy, names, watch);
        }
        match watch.shown() {
            Some(shown) => self.pick_in_cluster(copy, names, Shown(shown)),
            None => self.pick_in_cluster(copy, names, Unwatched),
        }
    }

    /// Drops messages for queue groups that have no member left.
    pub(super) fn drop_for_groups(&mut self, copy: &Copy<'_>, names: &[&[u8]], watch: &impl Watch) {
        self.counters.dropped_group_gone += (names.len() * copy.uniform.count) as u64;
        for name in names {
            self.links.awaited.miss_group(copy, name, watch);
        }
    }

    fn pick_in_cluster(&mut self, copy: Copy<'_>, names: &[&[u8]], mut watch: impl Watch) {
        let scope = Scope::published(copy.routing.scope.account());
        let subject = copy.uniform.first.subject;
        let Some(known) = self.interest.answer(scope, subject, &mut Memo::default()) else {
            return;
        };
        let may_hide_shown = watch.shown().is_some() && known.subscribers.has_denied_subjects();
        let hops_min = match known.answer.recipients() {
            _ if may_hide_shown => FOR_TRUNKLINES_ONLY,
            Recipients::Many(fanout) if fanout.hides_from_members => FOR_TRUNKLINES_ONLY,
            _ => HANDED_ON,
        };
        // Restart the search among the shards, this time including members behind any link.
        let hops = copy.routing.hops - copy.routing.hops % HOPS_PER_SERVER;
        let routing = Routing {
            scope,
            plain: false,
            hops: hops.max(hops_min),
            ..copy.routing
        };
        let copy = Copy { routing, ..copy };
        known.budget.charge(names.len() * price::PICK);
        let mut delivering = delivering!(
            self,
            known.delivery_counts,
            known.subscribers,
            None,
            &mut watch
        );
        delivering.deliver_picks(&copy, known.answer, names.iter().copied(), false);
        self.finish_shown(&copy, false, None, &mut watch);
    }
}

/// Iterates over all links, starting at the one that has the member with index `number` and
/// wrapping around.
pub(super) fn from_number<K: std::marker::Copy>(
    links: &[(K, u32)],
    number: u32,
) -> impl Iterator<Item = K> {
    let mut left = number;
    let is_passed = |(_, weight): &&(K, u32)| {
        let is_passed = left >= *weight;
        left = left.saturating_sub(*weight);
        is_passed
    };
    let (before, from) = links.split_at(links.iter().take_while(is_passed).count());
    from.iter().chain(before).map(|(link, _)| *link)
}

/// The [`Routing::hops`] of a message that other servers have redirected.
fn hops_before(groups: Groups<'_>) -> u8 {
    let servers = u8::try_from(groups.repetitions()).unwrap_or(u8::MAX);
    servers.clamp(1, QUEUE_HOPS_MAX / HOPS_PER_SERVER + 1) * HOPS_PER_SERVER
}

/// How often to repeat the first group's name, which encodes the hop count for a Trunkline server
/// ([`Groups::repetitions`]).
fn repetitions(hops: u8) -> usize {
    usize::from(hops / HOPS_PER_SERVER) + 1
}

impl<W: Watch> Delivering<'_, W> {
    /// Delivers messages from another shard whose answer includes local links. Returns the number
    /// that had a recipient, and the number that the budget allowed.
    #[inline(never)]
    pub(super) fn receive_for_links(
        &mut self,
        copy: &Copy<'_>,
        carried: &Carried<'_>,
        answer: &Answer,
        budget: &mut Budget,
    ) -> (usize, usize) {
        let deliver = |delivering: &mut Self, copy: &Copy<'_>, answer: &Answer| {
            let is_taken = carried.plain && delivering.deliver_here(copy, answer);
            delivering.deliver_picks(copy, answer, carried.picks(), carried.plain) || is_taken
        };
        self.route_by(copy, answer, budget, Fanout::local_cost, deliver)
    }

    /// The groups that were picked for a message from a route, but in which no local member
    /// accepted it.
    #[inline(never)]
    pub(super) fn unserved_picks<'p>(
        &mut self,
        carried: &Carried<'p>,
        answer: &Answer,
    ) -> Vec<&'p [u8]> {
        let unserved = &mut self.scratch.unserved;
        unserved.sort_unstable();
        let is_unserved = |name: &&[u8]| {
            let index = self.subscribers.index_of_group_in(answer, name);
            index.is_none_or(|index| unserved.binary_search(&index).is_ok())
        };
        let names = carried.picks().filter(is_unserved).collect();
        unserved.clear();
        names
    }

    /// Delivers a message to one member of each named group, locally or behind a link. With
    /// `plain`, also sends it to the links with plain subscriptions. Returns whether any link got
    /// it.
    fn deliver_picks<'p>(
        &mut self,
        copy: &Copy<'_>,
        answer: &Answer,
        names: impl Iterator<Item = &'p [u8]>,
        plain: bool,
    ) -> bool {
        let Recipients::Many(fanout) = answer.recipients() else {
            names.for_each(|name| self.drop_for_group(copy, name));
            return false;
        };
        for name in names {
            let Some(index) = self.subscribers.index_of_group_in(answer, name) else {
                if !copy.is_routed() {
                    self.drop_for_group(copy, name);
                }
                continue;
            };
            let group = &fanout.groups[index];
            let number = self.rng.below(group.served_here().max(1));
            let is_served = self.pick_here(copy, fanout, index, number)
                || self.pick_far_here(copy, fanout, index)
                || self.redirect_to_shard(copy, fanout, group, 0);
            if !is_served && copy.is_routed() {
                self.scratch.unserved.push(index);
            }
        }
        self.deliver_to_links(copy, fanout, plain)
    }

    /// Picks a local link with far members of a group (members on leaf nodes or in other clusters).
    /// Returns whether one accepts the message.
    fn pick_far_here(&mut self, copy: &Copy<'_>, fanout: &Fanout, index: usize) -> bool {
        let far = self.pick_far(copy, fanout, &fanout.groups[index], LinkScope::Own);
        if let Some(RemoteMember::Link(slot)) = far {
            self.scratch.link_picks.push((slot, index));
        }
        far.is_some()
    }

    /// Drops messages for a queue group that has no member left.
    #[cold]
    pub(super) fn drop_for_group(&mut self, copy: &Copy<'_>, name: &[u8]) {
        self.counters.dropped_group_gone += copy.uniform.count as u64;
        self.links.awaited.miss_group(copy, name, self.watch);
    }

    /// Delivers to the member with index `number`, or records the link that it is behind. Falls
    /// back to any other member on this shard or its links. Returns whether a member was found.
    #[inline(never)]
    pub(super) fn pick_here(
        &mut self,
        copy: &Copy<'_>,
        fanout: &Fanout,
        index: usize,
        number: u32,
    ) -> bool {
        let group = &fanout.groups[index];
        if number < group.here && self.deliver_to_member(copy, fanout, group, number) {
            return true;
        }
        if let Some(slot) = self.pick_link(copy, fanout, group, number.saturating_sub(group.here)) {
            self.scratch.link_picks.push((slot, index));
            return true;
        }
        let stand_in = number
            .checked_rem(group.here)
            .filter(|_| number >= group.here);
        stand_in.is_some_and(|number| self.deliver_to_member(copy, fanout, group, number))
    }

    /// The link that has the member with index `number`, or the next link that accepts the message.
    fn pick_link(
        &self,
        copy: &Copy<'_>,
        fanout: &Fanout,
        group: &GroupFanout,
        number: u32,
    ) -> Option<Slot> {
        let takes = |slot: &Slot| self.taking_link(copy, fanout, group, *slot).is_some();
        from_number(&group.links, number).find(takes)
    }

    /// The link in `slot`, if it accepts a message for a queue group.
    pub(super) fn taking_link(
        &self,
        copy: &Copy<'_>,
        fanout: &Fanout,
        group: &GroupFanout,
        slot: Slot,
    ) -> Option<&OpenLink> {
        let hops = copy.routing.hops;
        let has_copy = hops >= HANDED_ON && fanout.links.contains(&slot);
        let suits_nats_server = !has_copy && hops < FOR_TRUNKLINES_ONLY;
        // Send no direct gets to a server that seems hung. Its subscriptions persist until its
        // route times out.
        if self.links.awaited.is_down(slot)
            && is_for_replicas(copy.uniform.first.subject, &group.name)
        {
            return None;
        }
        self.links.get(slot).filter(|link| {
            (link.is_trunkline || suits_nats_server)
                && !self.is_served_elsewhere(slot)
                && self.outboxes.pending(slot) + copy.uniform.first.tail.len()
                    <= link.terms.pending_max
                && self.links.may_pass(link, &copy.routing)
                && link.exports_to_group(copy, &group.name, self.subscribers.accounts())
        })
    }

    /// Writes one line to each link picked by [`Delivering::pick_here`] and, with `plain`, to each
    /// link with plain subscriptions. Returns whether there was any.
    #[inline(never)]
    pub(super) fn deliver_to_links(
        &mut self,
        copy: &Copy<'_>,
        fanout: &Fanout,
        plain: bool,
    ) -> bool {
        let mut picks = std::mem::take(&mut self.scratch.link_picks);
        picks.sort_unstable();
        let mut reached = false;
        for of_link in picks.chunk_by(|one, other| one.0 == other.0) {
            let names = of_link
                .iter()
                .map(|(_, index)| &*fanout.groups[*index].name);
            reached |= self.deliver_to_link(copy, of_link[0].0, names);
        }
        for slot in fanout.links.iter().filter(|_| plain) {
            if picks.binary_search_by_key(slot, |(slot, _)| *slot).is_err() {
                reached |= self.deliver_to_link(copy, *slot, std::iter::empty());
            }
        }
        if fanout.remote_stream != RemoteStream::None {
            self.await_answer(copy, fanout, &picks, plain);
        }
        picks.clear();
        self.scratch.link_picks = picks;
        self.scratch.noted.clear();
        reached
    }

    /// Sends messages on a link. Returns whether the link counts as a recipient.
    #[inline]
    fn deliver_to_link<'p>(
        &mut self,
        copy: &Copy<'_>,
        slot: Slot,
        names: impl ExactSizeIterator<Item = &'p [u8]> + Clone,
    ) -> bool {
        if self.is_served_elsewhere(slot) {
            return true;
        }
        if self.links.relays() {
            return self.relay_to_link(copy, slot, names);
        }
        let account = copy.routing.scope.account();
        let subject = copy.uniform.first.subject;
        let is_exported = |link: &OpenLink| link.terms.exports(account, subject, b"");
        (names.len() > 0 || self.links.get(slot).is_some_and(is_exported))
            && self.write_to_link(copy, slot, names, b"")
    }

    /// Writes as many of the messages to a link as fit. For a route, `origin` is the cluster of the
    /// leaf node that sent them. Returns whether the link exists.
    pub(super) fn write_to_link<'p>(
        &mut self,
        copy: &Copy<'_>,
        slot: Slot,
        names: impl ExactSizeIterator<Item = &'p [u8]> + Clone,
        origin: &[u8],
    ) -> bool {
        let mut copy = *copy;
        let has_groups = names.len() > 0;
        let first = &copy.uniform.first;
        let Some(mut link) = self.links.get_mut(slot) else {
            return false;
        };
        let (mut tail, rewritten);
        match self.watch.reach_link(link, first.headers()) {
            Onward::Unchanged => {
                let shown = self.watch.shown();
                let reply = shown.and_then(|shown| delivery::join_reply(first.reply(), shown));
                if let Some(reply) = reply {
                    tail = Vec::new();
                    let subject = first.subject;
                    let headers = first.headers();
                    let body = first.payload();
                    rewritten = UniformBatch::of_one(Message::write(
                        subject, &reply, headers, body, &mut tail,
                    ));
                    copy.uniform = &rewritten;
                    copy.shared = None;
                }
            }
            Onward::With(headers) => {
                tail = Vec::new();
                let subject = first.subject;
                let reply = first.reply();
                let payload = first.payload();
                rewritten = UniformBatch::of_one(Message::write(
                    subject, reply, &headers, payload, &mut tail,
                ));
                copy.uniform = &rewritten;
                copy.shared = None;
            }
            Onward::Nothing => return true,
        }
        let (mut error_tail, error);
        let whole = copy.uniform;
        let limit = link.terms.border.as_ref().map(|border| border.size_limit);
        if let Some(limit) = limit.filter(|limit| !limit.admits(&whole.first)) {
            let id = link.id;
            let has_headers = link.has_headers;
            let message = &whole.first;
            self.counters.dropped_link_payload += whole.count as u64;
            let earlier = self.links.oversized.as_ref().map_or(0, |it| it.count);
            self.links.oversized = Some(Box::new(Oversized {
                count: earlier + whole.count as u64,
                link: id,
                subject: message.subject.into(),
                size: message.size(),
                payload_max: limit.payload_max,
            }));
            let is_awaited =
                message.reply().is_empty() && delivery::is_direct_get_response(message.headers());
            if !is_awaited || !has_headers || limit.payload_max < TOO_LARGE_FOR_LINK.len() {
                return true;
            }
            error_tail = Vec::new();
            let to = message.subject;
            let status = TOO_LARGE_FOR_LINK;
            error = UniformBatch::of_one(Message::write(to, b"", status, b"", &mut error_tail));
            copy.uniform = &error;
            copy.shared = None;
            link = self.links.get_mut(slot).expect("the link was found earlier in this function");
        }
        let uniform = copy.uniform;
        let message = &copy.uniform.first;
        let head = &mut self.scratch.link_head;
        head.clear();
        let account = link.name_of(copy.routing.scope.account(), self.subscribers.accounts());
        match origin {
            b"" if link.kind.is_leaf() => writer::write_leaf_head(message, link.has_headers, head),
            b"" => writer::write_head(account, message, link.has_headers, head),
            _ => writer::write_origin_head(origin, account, message, head),
        }
        // The other server would close the link for a longer line.
        let mut room = LINE_BYTES_MAX.checked_sub(head.len() + message.line_len as usize);
        room = room.filter(|_| writer::are_words([account, message.subject, message.reply()]));
        let mut repeated = None;
        if has_groups && link.is_trunkline && copy.routing.hops >= HANDED_ON {
            // The repetitions that encode the hop count must not be truncated.
            let times = repetitions(copy.routing.hops);
            repeated = names.clone().next().map(|name| (name, times));
            let bytes = repeated.map_or(0, |(name, _)| (name.len() + 1) * (times + 1));
            room = room.filter(|room| *room >= bytes + GROUPS_FRAME_BYTES);
        }
        let has_headers_too_many = message.header_len.is_some() && !link.has_headers;
        let each = head.len() + message.tail.len();
        let free = link
            .terms
            .pending_max
            .saturating_sub(self.outboxes.pending(slot));
        let count = room.map_or(0, |_| uniform.count.min(free / each));
        link.dropped += (uniform.count - count) as u64;
        self.counters.dropped_link_full += (uniform.count - count) as u64;
        if count == 0 {
            return true;
        }
        let uniform = uniform.beginning(count);
        let size = message.size();
        let delivered = if has_groups || has_headers_too_many || !origin.is_empty() {
            room = room.and_then(|room| room.checked_sub(GROUPS_FRAME_BYTES));
            let (name, times) = repeated.unwrap_or_default();
            let first_again = std::iter::repeat_n(name, times);
            let fitting = first_again.chain(names).filter(|name| {
                room = room.and_then(|room| room.checked_sub(name.len() + 1));
                self.counters.refused_by_group += u64::from(room.is_none());
                room.is_some()
            });
            match origin {
                b"" => writer::write_line_end(message, link.has_headers, fitting, head),
                _ => writer::write_origin_line_end(message, link.has_headers, fitting, head),
            }
            let skipped = message.line_len
                + message
                    .header_len
                    .filter(|_| has_headers_too_many)
                    .unwrap_or(0);
            let shared = copy.shared.map(|tail| tail.slice(skipped as usize..));
            link.deliver(self.outboxes, |outboxes| {
                let bodies = uniform.tails().map(|tail| &tail[skipped as usize..]);
                bodies.fold(Delivered::No, |_, body| {
                    outboxes.deliver(slot, head, body, shared.as_ref(), size)
                })
            })
        } else {
            link.deliver(self.outboxes, |outboxes| match count {
                1 => outboxes.deliver(slot, head, message.tail, copy.shared, size),
                _ => outboxes.deliver_uniform(slot, head, &uniform, None).1,
            })
        };
        if delivered == Delivered::No {
            self.counters.refused_closing += count as u64;
            return true;
        }
        self.counters.to_links.count_many(count, size);
        let family = link.kind.family();
        if let Some(observed) = &mut self.observed {
            observed.note_reply(slot, message.reply());
        }
        let of_account = self.links.traffic_mut(copy.routing.scope.account(), family);
        of_account.sent.count_many(count, size);
        if !self.links.holds.is_empty() {
            let to = (copy.routing.scope.account(), message.subject);
            let from = (copy.routing.publisher, count * each);
            self.links.holds.note(to, from, self.outboxes);
        }
        if delivered == Delivered::OverShare {
            self.outboxes.over_share(slot, copy.routing.publisher);
        }
        true
    }
}
