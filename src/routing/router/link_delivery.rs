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

use super::budget::RouteCounts;
use super::delivery::{Delivering, Envelope, Pick, delivering};
use super::delivery_hooks::{ShownSubject, Unwatched, Watch};
use super::remote_queue_choice::{LinkScope, RemoteMember, links_from_member};
use super::{API_GROUP_PREFIX, OpenLink, Publisher, Router};
use crate::interest::{
    Answer, CacheHint, Fanout, GroupFanout, Recipients, RemoteStream, Resolved, Scope,
    is_direct_get,
};
use crate::lanes::{ForwardedMessages, Routing};
use bytes::Bytes;
use trunkline_base::budget::{Budget, cost};
use trunkline_base::ids::Slot;
use trunkline_base::limits::QUEUE_HOPS_MAX;
use trunkline_protocols::protocol::message::UniformBatch;
use trunkline_protocols::protocol::route::QueueGroups;

/// The [`Routing::hops`] of a redirected message, whose first copy already went to all links with
/// plain subscriptions.
pub(super) const REDIRECTED_HOPS: u8 = 2;
/// The hops allotted to each server that redirects a message. A server spends them on its own
/// shards before it also considers members on other servers.
pub(super) const HOPS_PER_SERVER: u8 = 4;
/// The [`Routing::hops`] at which a message is no longer sent to a nats-server.
pub(super) const TRUNKLINE_ONLY_HOPS: u8 = 8 * HOPS_PER_SERVER;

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

        // Look up the groups that the line names.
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

        // Deliver on this server.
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
        let counts = delivering.route_by(&envelope, answer, budget, Fanout::cost, deliver);
        let mut reached = counts.reached;
        outcome.count = counts.processed;
        outcome.is_response = plain && answer.hops().is_some();
        let is_filtered = plain && answer.is_filtered();
        if self.finish_shown_delivery(&envelope, is_filtered, None, &mut watch) {
            reached = outcome.count;
        }
        outcome.has_recipient = reached > 0;
        watch.finish(&self.interest, subject);

        // Redirect the message for the groups that no member here has served.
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
            Some(subject) => self.pick_in_cluster(envelope, names, ShownSubject(subject)),
            None => self.pick_in_cluster(envelope, names, Unwatched),
        }
    }

    /// Drops messages for queue groups that have no member left. During a delivery, which borrows
    /// the router's parts, [`Delivering::drop_for_group`] does the same for one group.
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

    fn pick_in_cluster(
        &mut self,
        mut envelope: Envelope<'_>,
        names: &[&[u8]],
        mut watch: impl Watch,
    ) {
        let scope = Scope::published(envelope.routing.scope.account());
        let subject = envelope.uniform.first.subject;
        let hint = &mut CacheHint::default();
        let Some(resolved) = self.interest.answer(scope, subject, hint) else {
            return;
        };
        let answer = resolved.answer;
        let subscribers = resolved.subscribers;

        // Members that are denied the subject keep their interest, so a nats-server could send the
        // message back.
        let may_deny = watch.shown_subject().is_some() && subscribers.has_denied_subjects()
            || matches!(answer.recipients(), Recipients::Many(fanout) if fanout.may_deny_members);
        let hops_min = if may_deny {
            TRUNKLINE_ONLY_HOPS
        } else {
            REDIRECTED_HOPS
        };

        // Restart the search among the shards, this time including members behind any link.
        let routing = &mut envelope.routing;
        routing.scope = scope;
        routing.plain = false;
        routing.hops = (routing.hops - routing.hops % HOPS_PER_SERVER).max(hops_min);

        resolved.budget.charge(names.len() * cost::QUEUE_PICK);
        let delivery_counts = resolved.delivery_counts;
        let mut delivering = delivering!(self, delivery_counts, subscribers, None, &mut watch);
        delivering.deliver_picks(&envelope, answer, names.iter().copied(), false);
        self.finish_shown_delivery(&envelope, false, None, &mut watch);
    }
}

/// The [`Routing::hops`] of a message that other servers have redirected.
fn prior_hops(groups: QueueGroups<'_>) -> u8 {
    let servers = u8::try_from(groups.repetitions()).unwrap_or(u8::MAX);
    servers.clamp(1, QUEUE_HOPS_MAX / HOPS_PER_SERVER + 1) * HOPS_PER_SERVER
}

impl<W: Watch> Delivering<'_, W> {
    /// Delivers messages from another shard whose answer includes local links.
    #[inline(never)]
    pub(super) fn receive_for_links(
        &mut self,
        envelope: &Envelope<'_>,
        forwarded: &ForwardedMessages<'_>,
        answer: &Answer,
        budget: &mut Budget,
    ) -> RouteCounts {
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
        let group = &fanout.groups[group_index];
        let far = self.pick_far(envelope, fanout, group, LinkScope::Local);
        if let Some(RemoteMember::Link(slot)) = far {
            self.scratch.link_picks.push(Pick::new(slot, group_index));
        }
        far.is_some()
    }

    /// Drops messages for a queue group that has no member left. It must count and report them as
    /// [`Router::drop_for_groups`] does.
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

        // Try the link that has the drawn member, then the other links.
        let index_on_links = member_index.saturating_sub(group.local_count);
        for slot in links_from_member(&group.links, index_on_links) {
            if self.accepting_link(envelope, fanout, group, slot).is_some() {
                self.scratch.link_picks.push(Pick::new(slot, group_index));
                return true;
            }
        }

        // If the drawn member was behind a link, the local members have not been tried yet.
        member_index >= group.local_count
            && group.local_count > 0
            && self.deliver_to_member(envelope, fanout, group, member_index % group.local_count)
    }

    /// The link in `slot`, if it accepts a message for a queue group.
    pub(super) fn accepting_link(
        &self,
        envelope: &Envelope<'_>,
        fanout: &Fanout,
        group: &GroupFanout,
        slot: Slot,
    ) -> Option<&OpenLink> {
        // Send no direct gets to a server that seems hung. Its subscriptions persist until its
        // route times out.
        if self.links.open_requests.is_down(slot)
            && is_direct_get(envelope.uniform.first.subject, &group.name)
        {
            return None;
        }

        let hops = envelope.routing.hops;
        let already_has_copy = hops >= REDIRECTED_HOPS && fanout.links.contains(&slot);
        let suits_nats_server = !already_has_copy && hops < TRUNKLINE_ONLY_HOPS;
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
        for link_picks in picks.chunk_by(|left, right| left.to == right.to) {
            let names = link_picks
                .iter()
                .map(|pick| &*fanout.groups[pick.group].name);
            reached |= self.deliver_to_link(envelope, link_picks[0].to, names);
        }

        // A line with queue groups also reaches the plain subscriptions behind its link.
        if plain {
            for slot in &fanout.links {
                if picks.binary_search_by_key(slot, |pick| pick.to).is_err() {
                    reached |= self.deliver_to_link(envelope, *slot, std::iter::empty());
                }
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
}
