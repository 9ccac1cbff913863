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

use super::delivery::{Delivering, Envelope, delivering};
use super::delivery_hooks::{ForwardAction, ShownSubject, Unwatched, Watch};
use super::outbox::Delivered;
use super::remote_queue_choice::{LinkScope, RemoteMember};
use super::{API_GROUP_PREFIX, OpenLink, Oversized, Publisher, Router};
use crate::interest::{
    Answer, CacheHint, Fanout, GroupFanout, Recipients, RemoteStream, Resolved, Scope,
    is_direct_get,
};
use crate::lanes::{ForwardedMessages, Routing};
use bytes::Bytes;
use trunkline_base::budget::{Budget, cost};
use trunkline_base::ids::Slot;
use trunkline_base::limits::QUEUE_HOPS_MAX;
use trunkline_protocols::protocol::message::{Message, UniformBatch};
use trunkline_protocols::protocol::reply::TOO_LARGE_FOR_LINK;
use trunkline_protocols::protocol::route::{LINE_BYTES_MAX, QueueGroups, delivery, writer};

/// The [`Routing::hops`] of a redirected message, whose first copy already went to all links with
/// plain subscriptions.
pub(super) const REDIRECTED_HOPS: u8 = 2;
/// The hops allotted to each server that redirects a message. A server spends them on its own
/// shards before it also considers members on other servers.
pub(super) const HOPS_PER_SERVER: u8 = 4;
/// The [`Routing::hops`] at which a message is no longer sent to a nats-server.
pub(super) const TRUNKLINE_ONLY_HOPS: u8 = 8 * HOPS_PER_SERVER;
/// The overhead of a line with queue groups: the marker, the spaces, and an empty header length.
const GROUPS_FRAME_BYTES: usize = 4;

/// The outcome of routing messages from another server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RouteOutcome {
    /// The number of messages that the budget allowed. At least one.
    pub count: usize,
    /// Whether the messages continue into another account, through `services`. Unless they came
    /// from a leaf node, they can only be responses that this shard awaits.
    pub is_response: bool,
    pub has_recipient: bool,
}

impl Router {
    /// Routes messages from another server to one member of each of `groups`, and to all plain
    /// subscriptions if `plain` is set. If there are groups, the batch holds a single message.
    pub fn publish_routed(
        &mut self,
        publisher: Publisher<'_>,
        uniform: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        groups: QueueGroups<'_>,
        plain: bool,
        mut watch: impl Watch,
    ) -> RouteOutcome {
        let mut outcome = RouteOutcome {
            count: uniform.count,
            is_response: false,
            has_recipient: false,
        };
        let subject = uniform.first.subject;
        let Some(resolved) = self
            .interest
            .answer(publisher.scope, subject, publisher.hint)
        else {
            self.counters.dropped_no_interest += uniform.count as u64;
            return outcome;
        };
        let Resolved {
            answer,
            delivery_counts,
            subscribers,
            budget,
        } = resolved;
        let routing = Routing {
            scope: publisher.scope,
            publisher: publisher.sender,
            plain,
            echo: true,
            hops: if plain { 0 } else { prior_hops(groups) },
        };
        let envelope = Envelope {
            uniform,
            shared,
            routing,
        };
        let mut matched = Vec::new();
        let mut unserved_names = Vec::new();
        for name in groups.names() {
            budget.charge(cost::QUEUE_PICK);
            match subscribers.index_of_group_in(answer, name) {
                Some(index) => matched.push((index, name)),
                None if name.starts_with(API_GROUP_PREFIX) && !envelope.is_routed() => {}
                None => unserved_names.push(name),
            }
        }
        matched.sort_unstable();
        matched.dedup();
        let mut delivering = delivering!(self, delivery_counts, subscribers, None, &mut watch);
        let deliver =
            |delivering: &mut Delivering<'_, _>, envelope: &Envelope<'_>, answer: &Answer| {
                let matched = matched.iter().map(|(index, _)| *index);
                if plain {
                    return delivering.deliver_with_groups(envelope, answer, |_| matched);
                }
                if let Recipients::Many(fanout) = answer.recipients() {
                    let names = matched.map(|index| &*fanout.groups[index].name);
                    delivering.deliver_picks(envelope, answer, names, false);
                }
                true
            };
        let mut reached;
        (reached, outcome.count) =
            delivering.route_by(&envelope, answer, budget, Fanout::cost, deliver);
        outcome.is_response = plain && answer.hops().is_some();
        let is_filtered = plain && answer.is_filtered();
        if self.finish_shown_delivery(&envelope, is_filtered, None, &mut watch) {
            reached = outcome.count;
        }
        outcome.has_recipient = reached > 0;
        watch.finish(&self.interest, subject);
        while let Some(unserved) = self.scratch.unserved.pop() {
            let position = matched.binary_search_by_key(&unserved, |(index, _)| *index);
            unserved_names.extend(position.map(|position| matched[position].1));
        }
        if !unserved_names.is_empty() {
            unserved_names.sort_unstable();
            unserved_names.dedup();
            self.redirect_to_other_servers(envelope, &unserved_names, &watch);
        } else if !outcome.is_response {
            self.counters.dropped_interest_gone += (outcome.count - reached) as u64;
            if reached == 0 && plain {
                self.report_orphans(&envelope, outcome.count, &watch);
            }
        }
        outcome
    }

    /// Redirects a message from another server to members anywhere in the cluster. No local member
    /// of these groups accepted it: each has left, reached its delivery limit, is closing, or is
    /// denied the subject.
    #[cold]
    pub(super) fn redirect_to_other_servers(
        &mut self,
        envelope: Envelope<'_>,
        names: &[&[u8]],
        watch: &impl Watch,
    ) {
        if !watch.delivers() {
            return;
        }
        if envelope.routing.hops > QUEUE_HOPS_MAX {
            return self.drop_for_groups(&envelope, names, watch);
        }
        match watch.shown_subject() {
            Some(shown_subject) => {
                self.pick_in_cluster(envelope, names, ShownSubject(shown_subject))
            }
            None => self.pick_in_cluster(envelope, names, Unwatched),
        }
    }

    /// Drops messages for queue groups that have no member left.
    pub(super) fn drop_for_groups(
        &mut self,
        envelope: &Envelope<'_>,
        names: &[&[u8]],
        watch: &impl Watch,
    ) {
        self.counters.dropped_group_gone += (names.len() * envelope.uniform.count) as u64;
        for name in names {
            self.links
                .open_requests
                .handle_group_miss(envelope, name, watch);
        }
    }

    fn pick_in_cluster(&mut self, envelope: Envelope<'_>, names: &[&[u8]], mut watch: impl Watch) {
        let scope = Scope::published(envelope.routing.scope.account());
        let subject = envelope.uniform.first.subject;
        let Some(resolved) = self
            .interest
            .answer(scope, subject, &mut CacheHint::default())
        else {
            return;
        };
        let may_deny_shown =
            watch.shown_subject().is_some() && resolved.subscribers.has_denied_subjects();
        let hops_min = match resolved.answer.recipients() {
            _ if may_deny_shown => TRUNKLINE_ONLY_HOPS,
            Recipients::Many(fanout) if fanout.may_deny_members => TRUNKLINE_ONLY_HOPS,
            _ => REDIRECTED_HOPS,
        };
        // Restart the search among the shards, this time including members behind any link.
        let hops = envelope.routing.hops - envelope.routing.hops % HOPS_PER_SERVER;
        let routing = Routing {
            scope,
            plain: false,
            hops: hops.max(hops_min),
            ..envelope.routing
        };
        let envelope = Envelope {
            routing,
            ..envelope
        };
        resolved.budget.charge(names.len() * cost::QUEUE_PICK);
        let mut delivering = delivering!(
            self,
            resolved.delivery_counts,
            resolved.subscribers,
            None,
            &mut watch
        );
        delivering.deliver_picks(&envelope, resolved.answer, names.iter().copied(), false);
        self.finish_shown_delivery(&envelope, false, None, &mut watch);
    }
}

/// Iterates over all links, starting at the one that has the member with index `member_index` and
/// wrapping around.
pub(super) fn links_from_member<K: std::marker::Copy>(
    links: &[(K, u32)],
    member_index: u32,
) -> impl Iterator<Item = K> {
    let mut remaining = member_index;
    let is_skipped = |(_, weight): &&(K, u32)| {
        let is_skipped = remaining >= *weight;
        remaining = remaining.saturating_sub(*weight);
        is_skipped
    };
    let (skipped, rest) = links.split_at(links.iter().take_while(is_skipped).count());
    rest.iter().chain(skipped).map(|(link, _)| *link)
}

/// The [`Routing::hops`] of a message that other servers have redirected.
fn prior_hops(groups: QueueGroups<'_>) -> u8 {
    let servers = u8::try_from(groups.repetitions()).unwrap_or(u8::MAX);
    servers.clamp(1, QUEUE_HOPS_MAX / HOPS_PER_SERVER + 1) * HOPS_PER_SERVER
}

/// How often to repeat the first group's name, which encodes the hop count for a Trunkline server
/// ([`QueueGroups::repetitions`]).
fn repetitions(hops: u8) -> usize {
    usize::from(hops / HOPS_PER_SERVER) + 1
}

impl<W: Watch> Delivering<'_, W> {
    /// Delivers messages from another shard whose answer includes local links. Returns the number
    /// that had a recipient, and the number that the budget allowed.
    #[inline(never)]
    pub(super) fn receive_for_links(
        &mut self,
        envelope: &Envelope<'_>,
        forwarded: &ForwardedMessages<'_>,
        answer: &Answer,
        budget: &mut Budget,
    ) -> (usize, usize) {
        let deliver = |delivering: &mut Self, envelope: &Envelope<'_>, answer: &Answer| {
            let accepted = forwarded.plain && delivering.deliver_local(envelope, answer);
            delivering.deliver_picks(envelope, answer, forwarded.picks(), forwarded.plain)
                || accepted
        };
        self.route_by(envelope, answer, budget, Fanout::local_cost, deliver)
    }

    /// The groups that were picked for a message from a route, but in which no local member
    /// accepted it.
    #[inline(never)]
    pub(super) fn unserved_picks<'p>(
        &mut self,
        forwarded: &ForwardedMessages<'p>,
        answer: &Answer,
    ) -> Vec<&'p [u8]> {
        let unserved = &mut self.scratch.unserved;
        unserved.sort_unstable();
        let is_unserved = |name: &&[u8]| {
            let index = self.subscribers.index_of_group_in(answer, name);
            index.is_none_or(|index| unserved.binary_search(&index).is_ok())
        };
        let names = forwarded.picks().filter(is_unserved).collect();
        unserved.clear();
        names
    }

    /// Delivers a message to one member of each named group, locally or behind a link. With
    /// `plain`, also sends it to the links with plain subscriptions. Returns whether any link got
    /// it.
    fn deliver_picks<'p>(
        &mut self,
        envelope: &Envelope<'_>,
        answer: &Answer,
        names: impl Iterator<Item = &'p [u8]>,
        plain: bool,
    ) -> bool {
        let Recipients::Many(fanout) = answer.recipients() else {
            names.for_each(|name| self.drop_for_group(envelope, name));
            return false;
        };
        for name in names {
            let Some(index) = self.subscribers.index_of_group_in(answer, name) else {
                if !envelope.is_routed() {
                    self.drop_for_group(envelope, name);
                }
                continue;
            };
            let group = &fanout.groups[index];
            let member_index = self.rng.below(group.local_weight().max(1));
            let is_served = self.pick_local(envelope, fanout, index, member_index)
                || self.pick_local_far(envelope, fanout, index)
                || self.redirect_to_shard(envelope, fanout, group, 0);
            if !is_served && envelope.is_routed() {
                self.scratch.unserved.push(index);
            }
        }
        self.deliver_to_links(envelope, fanout, plain)
    }

    /// Picks a local link with far members of a group (members on leaf nodes or in other clusters).
    /// Returns whether one accepts the message.
    fn pick_local_far(
        &mut self,
        envelope: &Envelope<'_>,
        fanout: &Fanout,
        group_index: usize,
    ) -> bool {
        let far = self.pick_far(
            envelope,
            fanout,
            &fanout.groups[group_index],
            LinkScope::Local,
        );
        if let Some(RemoteMember::Link(slot)) = far {
            self.scratch.link_picks.push((slot, group_index));
        }
        far.is_some()
    }

    /// Drops messages for a queue group that has no member left.
    #[cold]
    pub(super) fn drop_for_group(&mut self, envelope: &Envelope<'_>, name: &[u8]) {
        self.counters.dropped_group_gone += envelope.uniform.count as u64;
        self.links
            .open_requests
            .handle_group_miss(envelope, name, self.watch);
    }

    /// Delivers to the member with index `member_index`, or records the link that it is behind.
    /// Falls back to any other member on this shard or its links. Returns whether a member was
    /// found.
    #[inline(never)]
    pub(super) fn pick_local(
        &mut self,
        envelope: &Envelope<'_>,
        fanout: &Fanout,
        group_index: usize,
        member_index: u32,
    ) -> bool {
        let group = &fanout.groups[group_index];
        if member_index < group.local_count
            && self.deliver_to_member(envelope, fanout, group, member_index)
        {
            return true;
        }
        if let Some(slot) = self.pick_link(
            envelope,
            fanout,
            group,
            member_index.saturating_sub(group.local_count),
        ) {
            self.scratch.link_picks.push((slot, group_index));
            return true;
        }
        let fallback = member_index
            .checked_rem(group.local_count)
            .filter(|_| member_index >= group.local_count);
        fallback.is_some_and(|member_index| {
            self.deliver_to_member(envelope, fanout, group, member_index)
        })
    }

    /// The link that has the member with index `member_index`, or the next link that accepts the
    /// message.
    fn pick_link(
        &self,
        envelope: &Envelope<'_>,
        fanout: &Fanout,
        group: &GroupFanout,
        member_index: u32,
    ) -> Option<Slot> {
        let accepts = |slot: &Slot| {
            self.accepting_link(envelope, fanout, group, *slot)
                .is_some()
        };
        links_from_member(&group.links, member_index).find(accepts)
    }

    /// The link in `slot`, if it accepts a message for a queue group.
    pub(super) fn accepting_link(
        &self,
        envelope: &Envelope<'_>,
        fanout: &Fanout,
        group: &GroupFanout,
        slot: Slot,
    ) -> Option<&OpenLink> {
        let hops = envelope.routing.hops;
        let already_has_copy = hops >= REDIRECTED_HOPS && fanout.links.contains(&slot);
        let suits_nats_server = !already_has_copy && hops < TRUNKLINE_ONLY_HOPS;
        // Send no direct gets to a server that seems hung. Its subscriptions persist until its
        // route times out.
        if self.links.open_requests.is_down(slot)
            && is_direct_get(envelope.uniform.first.subject, &group.name)
        {
            return None;
        }
        self.links.get(slot).filter(|link| {
            (link.is_trunkline || suits_nats_server)
                && !self.is_served_by_peer(slot)
                && self.outboxes.pending(slot) + envelope.uniform.first.tail.len()
                    <= link.policy.pending_max
                && self.links.may_forward(link, &envelope.routing)
                && link.exports_to_group(envelope, &group.name, self.subscribers.accounts())
        })
    }

    /// Writes one line to each link picked by [`Delivering::pick_local`] and, with `plain`, to each
    /// link with plain subscriptions. Returns whether there was any.
    #[inline(never)]
    pub(super) fn deliver_to_links(
        &mut self,
        envelope: &Envelope<'_>,
        fanout: &Fanout,
        plain: bool,
    ) -> bool {
        let mut picks = std::mem::take(&mut self.scratch.link_picks);
        picks.sort_unstable();
        let mut reached = false;
        for link_picks in picks.chunk_by(|left, right| left.0 == right.0) {
            let names = link_picks
                .iter()
                .map(|(_, index)| &*fanout.groups[*index].name);
            reached |= self.deliver_to_link(envelope, link_picks[0].0, names);
        }
        for slot in fanout.links.iter().filter(|_| plain) {
            if picks.binary_search_by_key(slot, |(slot, _)| *slot).is_err() {
                reached |= self.deliver_to_link(envelope, *slot, std::iter::empty());
            }
        }
        if fanout.remote_stream != RemoteStream::None {
            self.record_request(envelope, fanout, &picks, plain);
        }
        picks.clear();
        self.scratch.link_picks = picks;
        self.scratch.annotated_tails.clear();
        reached
    }

    /// Sends messages on a link. Returns whether the link counts as a recipient.
    #[inline]
    fn deliver_to_link<'p>(
        &mut self,
        envelope: &Envelope<'_>,
        slot: Slot,
        names: impl ExactSizeIterator<Item = &'p [u8]> + Clone,
    ) -> bool {
        if self.is_served_by_peer(slot) {
            return true;
        }
        if self.links.relays() {
            return self.relay_to_link(envelope, slot, names);
        }
        let account = envelope.routing.scope.account();
        let subject = envelope.uniform.first.subject;
        let is_exported = |link: &OpenLink| link.policy.exports(account, subject, b"");
        (names.len() > 0 || self.links.get(slot).is_some_and(is_exported))
            && self.write_to_link(envelope, slot, names, b"")
    }

    /// Writes as many of the messages to a link as fit. For a route, `origin` is the cluster of the
    /// leaf node that sent them. Returns whether the link exists.
    pub(super) fn write_to_link<'p>(
        &mut self,
        envelope: &Envelope<'_>,
        slot: Slot,
        names: impl ExactSizeIterator<Item = &'p [u8]> + Clone,
        origin: &[u8],
    ) -> bool {
        let mut envelope = *envelope;
        let has_groups = names.len() > 0;
        let first = &envelope.uniform.first;
        let Some(mut link) = self.links.get_mut(slot) else {
            return false;
        };
        let (mut tail, rewritten);
        match self.watch.on_link_match(link, first.headers()) {
            ForwardAction::Unchanged => {
                let shown_subject = self.watch.shown_subject();
                let reply = shown_subject
                    .and_then(|shown_subject| delivery::join_reply(first.reply(), shown_subject));
                if let Some(reply) = reply {
                    tail = Vec::new();
                    let subject = first.subject;
                    let headers = first.headers();
                    let body = first.payload();
                    rewritten = UniformBatch::single(Message::write(
                        subject, &reply, headers, body, &mut tail,
                    ));
                    envelope.uniform = &rewritten;
                    envelope.shared = None;
                }
            }
            ForwardAction::WithHeaders(headers) => {
                tail = Vec::new();
                let subject = first.subject;
                let reply = first.reply();
                let payload = first.payload();
                rewritten = UniformBatch::single(Message::write(
                    subject, reply, &headers, payload, &mut tail,
                ));
                envelope.uniform = &rewritten;
                envelope.shared = None;
            }
            ForwardAction::Skip => return true,
        }
        let (mut error_tail, error);
        let original = envelope.uniform;
        let limit = link
            .policy
            .leaf
            .as_ref()
            .map(|leaf_policy| leaf_policy.size_limit);
        if let Some(limit) = limit.filter(|limit| !limit.allows(&original.first)) {
            let id = link.id;
            let has_headers = link.has_headers;
            let message = &original.first;
            self.counters.dropped_link_payload += original.count as u64;
            let prior_count = self
                .links
                .oversized
                .as_ref()
                .map_or(0, |oversized| oversized.count);
            self.links.oversized = Some(Box::new(Oversized {
                count: prior_count + original.count as u64,
                link: id,
                subject: message.subject.into(),
                size: message.size(),
                payload_max: limit.payload_max,
            }));
            let is_get_response =
                message.reply().is_empty() && delivery::is_direct_get_response(message.headers());
            if !is_get_response || !has_headers || limit.payload_max < TOO_LARGE_FOR_LINK.len() {
                return true;
            }
            error_tail = Vec::new();
            let destination = message.subject;
            let status = TOO_LARGE_FOR_LINK;
            error = UniformBatch::single(Message::write(
                destination,
                b"",
                status,
                b"",
                &mut error_tail,
            ));
            envelope.uniform = &error;
            envelope.shared = None;
            link = self
                .links
                .get_mut(slot)
                .expect("the link was found earlier in this function");
        }
        let uniform = envelope.uniform;
        let message = &envelope.uniform.first;
        let head = &mut self.scratch.link_head;
        head.clear();
        let account = link.account_name(
            envelope.routing.scope.account(),
            self.subscribers.accounts(),
        );
        match origin {
            b"" if link.kind.is_leaf() => writer::write_leaf_head(message, link.has_headers, head),
            b"" => writer::write_head(account, message, link.has_headers, head),
            _ => writer::write_origin_head(origin, account, message, head),
        }
        // The other server would close the link for a longer line.
        let mut line_capacity = LINE_BYTES_MAX.checked_sub(head.len() + message.line_len as usize);
        line_capacity = line_capacity
            .filter(|_| writer::are_valid_args([account, message.subject, message.reply()]));
        let mut repeated = None;
        if has_groups && link.is_trunkline && envelope.routing.hops >= REDIRECTED_HOPS {
            // The repetitions that encode the hop count must not be truncated.
            let repeat_count = repetitions(envelope.routing.hops);
            repeated = names.clone().next().map(|name| (name, repeat_count));
            let bytes = repeated.map_or(0, |(name, _)| (name.len() + 1) * (repeat_count + 1));
            line_capacity =
                line_capacity.filter(|line_capacity| *line_capacity >= bytes + GROUPS_FRAME_BYTES);
        }
        let must_strip_headers = message.header_len.is_some() && !link.has_headers;
        let message_bytes = head.len() + message.tail.len();
        let free_bytes = link
            .policy
            .pending_max
            .saturating_sub(self.outboxes.pending(slot));
        let count = line_capacity.map_or(0, |_| uniform.count.min(free_bytes / message_bytes));
        link.dropped += (uniform.count - count) as u64;
        self.counters.dropped_link_full += (uniform.count - count) as u64;
        if count == 0 {
            return true;
        }
        let uniform = uniform.take(count);
        let size = message.size();
        let delivered = if has_groups || must_strip_headers || !origin.is_empty() {
            line_capacity = line_capacity
                .and_then(|line_capacity| line_capacity.checked_sub(GROUPS_FRAME_BYTES));
            let (name, repeat_count) = repeated.unwrap_or_default();
            let repeated_first = std::iter::repeat_n(name, repeat_count);
            let fitting_names = repeated_first.chain(names).filter(|name| {
                line_capacity = line_capacity
                    .and_then(|line_capacity| line_capacity.checked_sub(name.len() + 1));
                self.counters.rejected_by_group += u64::from(line_capacity.is_none());
                line_capacity.is_some()
            });
            match origin {
                b"" => writer::write_line_end(message, link.has_headers, fitting_names, head),
                _ => writer::write_origin_line_end(message, link.has_headers, fitting_names, head),
            }
            let skipped_bytes = message.line_len
                + message
                    .header_len
                    .filter(|_| must_strip_headers)
                    .unwrap_or(0);
            let shared = envelope
                .shared
                .map(|tail| tail.slice(skipped_bytes as usize..));
            link.deliver(self.outboxes, |outboxes| {
                let bodies = uniform.tails().map(|tail| &tail[skipped_bytes as usize..]);
                bodies.fold(Delivered::Rejected, |_, body| {
                    outboxes.deliver(slot, head, body, shared.as_ref(), size)
                })
            })
        } else {
            link.deliver(self.outboxes, |outboxes| match count {
                1 => outboxes.deliver(slot, head, message.tail, envelope.shared, size),
                _ => outboxes.deliver_uniform(slot, head, &uniform, None).1,
            })
        };
        if delivered == Delivered::Rejected {
            self.counters.rejected_closing += count as u64;
            return true;
        }
        self.counters.to_links.count_many(count, size);
        let family = link.kind.family();
        if let Some(observed) = &mut self.observed {
            observed.record_reply(slot, message.reply());
        }
        let traffic = self
            .links
            .traffic_mut(envelope.routing.scope.account(), family);
        traffic.sent.count_many(count, size);
        if !self.links.throttles.is_empty() {
            self.links.throttles.record_write(
                envelope.routing.scope.account(),
                message.subject,
                envelope.routing.publisher,
                count * message_bytes,
                self.outboxes,
            );
        }
        if delivered == Delivered::OverShare {
            self.outboxes
                .apply_link_backpressure(slot, envelope.routing.publisher);
        }
        true
    }
}
