//! Delivers messages received from other shards. *Hot path.* Such a message comes with *picks*: the
//! queue groups for which this shard must choose a member. If that fails, the message is
//! *redirected* to another shard or server.

use super::budget::{RouteCounts, affordable_prefix};
use super::client_move::has_migrating_recipient;
use super::delivery::{Delivering, Envelope, delivering};
use super::delivery_hooks::{Unwatched, Watch};
use super::{Origin, Router};
use crate::interest::{Answer, CacheHint, Fanout, GroupFanout, Hop, Recipients, Resolved};
use crate::lanes::{ForwardedMessages, Routing};
use trunkline_base::budget::cost;

/// The outcome of delivering messages from another shard.
struct Received {
    /// The number of messages that the budget allowed.
    count: usize,
    /// Whether they are responses to requests from another account.
    is_response: bool,
}

impl Router {
    /// Delivers messages from another shard. Returns how many the budget allowed, which is at least
    /// one. Returns `None`, without delivering anything, if the messages may continue into another
    /// account. The caller must then pass them to `services`.
    #[inline]
    pub fn receive(
        &mut self,
        forwarded: &ForwardedMessages<'_>,
        hint: &mut CacheHint,
    ) -> Option<usize> {
        let received = self.receive_inner::<true, _>(forwarded, hint, Unwatched);
        received.map(|received| received.count)
    }

    /// Delivers one message from another shard within its account, even if it may also continue
    /// into others. Returns whether it is a response to a request from another account.
    #[inline(never)]
    pub fn receive_in_account(
        &mut self,
        forwarded: &ForwardedMessages<'_>,
        hint: &mut CacheHint,
        watch: impl Watch,
    ) -> bool {
        let received = self.receive_inner::<false, _>(forwarded, hint, watch);
        received.is_some_and(|received| received.is_response)
    }

    /// `IS_FIRST` is set for the first pass over the messages, which returns `None` if they may
    /// continue into another account.
    #[inline(always)]
    fn receive_inner<const IS_FIRST: bool, W: Watch>(
        &mut self,
        forwarded: &ForwardedMessages<'_>,
        hint: &mut CacheHint,
        mut watch: W,
    ) -> Option<Received> {
        let subject = forwarded.uniform.first.subject;
        let Some(resolved) = self.interest.answer(forwarded.scope, subject, hint) else {
            unreachable!("shards send no message whose subject has an empty token");
        };
        let Resolved {
            answer,
            delivery_counts,
            subscribers,
            budget,
        } = resolved;
        if IS_FIRST && answer.hops().is_some() {
            return None;
        }

        let envelope = Envelope {
            uniform: &forwarded.uniform,
            shared: forwarded.shared,
            // The routing for the next shard, in case the message is redirected.
            routing: Routing {
                scope: forwarded.scope,
                publisher: forwarded.publisher,
                plain: false,
                echo: forwarded.echo,
                hops: forwarded.hops + 1,
            },
        };

        // A redirected message may return to its publisher's shard.
        let is_local_publisher = forwarded.publisher.shard == self.lanes.shard();
        let no_echo = (!forwarded.echo && is_local_publisher).then_some(forwarded.publisher.slot());
        let mut delivering = delivering!(self, delivery_counts, subscribers, no_echo, &mut watch);

        let is_filtered =
            delivering.watch.shown_subject().is_some() && forwarded.plain && answer.is_filtered();

        // On the first pass, an answer with hops was handled above.
        let has_response_hop = |hops: &[Hop]| hops.contains(&Hop::Response);
        let is_response =
            !IS_FIRST && forwarded.plain && answer.hops().is_some_and(has_response_hop);

        // With links, plain subscriptions and picks are served together, because a link must get
        // them in one line. This branch and the one below each count `dropped_interest_gone` and
        // report orphans, so a change to those rules belongs in both.
        if answer.has_links() {
            let RouteCounts {
                reached,
                processed: count,
            } = delivering.receive_for_links(&envelope, forwarded, answer, budget);

            // A link may have to reject a message that arrived on another link. The sending shard
            // cannot know that, so it is not counted as lost interest.
            let is_rejected_by_link =
                forwarded.publisher.origin() == Origin::Link && answer.has_plain_links();
            let is_missed = forwarded.plain
                && !is_response
                && reached < count
                && !is_rejected_by_link
                && !delivering.has_link_left(answer);
            if is_missed && !is_filtered {
                delivering.counters.dropped_interest_gone += (count - reached) as u64;
            }

            let unserved = if envelope.is_routed() {
                delivering.unserved_picks(forwarded, answer)
            } else {
                Vec::new()
            };

            self.finish_shown_delivery(&envelope, is_filtered, no_echo, &mut watch);
            if reached == 0 && is_missed {
                self.report_orphans(&envelope, count, &watch);
            }
            if !unserved.is_empty() {
                self.redirect_to_other_servers(envelope, &unserved, &watch);
            }
            watch.finish(&self.interest, subject);
            return Some(Received { count, is_response });
        }

        // Deliver to the plain subscriptions.
        let mut count = forwarded.uniform.count;
        let mut has_no_recipient = false;
        if forwarded.plain {
            let RouteCounts { reached, processed } =
                delivering.route_local(&envelope, answer, budget);
            count = processed;

            let is_dropped = reached < count && !is_response && !is_filtered;
            if is_dropped
                && !has_migrating_recipient(answer, delivering.outboxes)
                && !delivering.has_link_left(answer)
            {
                delivering.counters.dropped_interest_gone += (count - reached) as u64;
                has_no_recipient = reached == 0;
            }
        }

        // Deliver to one member of each picked group.
        let mut unserved = Vec::new();
        for name in forwarded.picks() {
            let mut affordable = forwarded.uniform;
            if !forwarded.plain {
                let retry_cost = match answer.recipients() {
                    Recipients::Many(fanout) => delivering.member_retry_cost(fanout),
                    _ => 0,
                };
                affordable =
                    affordable_prefix(&forwarded.uniform, cost::QUEUE_PICK + retry_cost, budget);
                // Only a single message has several picks, so the count is the same for all.
                count = affordable.count;
            }
            if !delivering.deliver_pick(&envelope.with_batch(&affordable), answer, name) {
                unserved.push(name);
            }
        }

        // Finish, and handle the messages that have found no recipient.
        self.finish_shown_delivery(&envelope, is_filtered, no_echo, &mut watch);
        if has_no_recipient {
            self.report_orphans(&envelope, count, &watch);
        }
        if !unserved.is_empty() {
            let uniform = &forwarded.uniform.take(count);
            self.handle_unserved_groups(envelope.with_batch(uniform), &unserved, &watch);
        }
        watch.finish(&self.interest, subject);
        Some(Received { count, is_response })
    }

    /// Handles messages for groups in which no shard has a member that accepts them.
    #[cold]
    fn handle_unserved_groups(
        &mut self,
        envelope: Envelope<'_>,
        names: &[&[u8]],
        watch: &impl Watch,
    ) {
        if envelope.is_routed() {
            self.redirect_to_other_servers(envelope, names, watch);
        } else {
            self.drop_for_groups(&envelope, names, watch);
        }
    }
}

impl<W: Watch> Delivering<'_, W> {
    /// Delivers to a member that has just migrated here from another shard. That shard is still
    /// responsible for delivering this message to the member, but has no members of the group left.
    /// Delivering here is therefore equivalent to redirecting the message there and back.
    #[cold]
    pub(super) fn deliver_to_migrated_member(
        &mut self,
        envelope: &Envelope<'_>,
        fanout: &Fanout,
        group: &GroupFanout,
        member_index: u32,
    ) -> bool {
        let source = self.outboxes.set_source(self.lanes.shard());
        let accepted = self.deliver_to_member(envelope, fanout, group, member_index);
        self.outboxes.set_source(source);
        self.counters.rerouted += u64::from(accepted);
        accepted
    }

    /// Delivers to a queue group for which another shard picked this shard. If the group has no
    /// local member left, redirects the messages. Returns `false` if there is no such group, or if
    /// the message must go to other servers.
    fn deliver_pick(&mut self, envelope: &Envelope<'_>, answer: &Answer, name: &[u8]) -> bool {
        let Recipients::Many(fanout) = answer.recipients() else {
            return false;
        };
        let Some(group) = self.subscribers.find_group(fanout, name) else {
            return false;
        };

        let is_served = match group.local_count {
            0 => self.redirect_to_shard(envelope, fanout, group, 0),
            local_count => self.distribute_to_members(envelope, fanout, group, local_count) > 0,
        };
        is_served || !envelope.is_routed()
    }
}
