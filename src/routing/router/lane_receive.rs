//! Delivers messages received from other shards. *Hot path.* Such a message comes with *picks*: the
//! queue groups for which this shard must choose a member. If that fails, the message is
//! *redirected* to another shard or server.

use super::budget::paid_part;
use super::client_move::is_for_moving;
use super::delivery::{Copy, Delivering, delivering};
use super::delivery_hooks::{Unwatched, Watch};
use super::{Origin, Router};
use crate::interest::{Answer, Fanout, GroupFanout, Hop, Known, Memo, Recipients};
use crate::lanes::{Carried, Routing};
use trunkline_base::budget::price;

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
    pub fn receive(&mut self, carried: &Carried<'_>, memo: &mut Memo) -> Option<usize> {
        let received = self.receive_in::<true, _>(carried, memo, Unwatched);
        received.map(|received| received.count)
    }

    /// Delivers one message from another shard within its account, even if it may also continue
    /// into others. Returns whether it is a response to a request from another account.
    #[inline(never)]
    pub fn receive_here(
        &mut self,
        carried: &Carried<'_>,
        memo: &mut Memo,
        watch: impl Watch,
    ) -> bool {
        let received = self.receive_in::<false, _>(carried, memo, watch);
        received.is_some_and(|received| received.is_response)
    }

    #[inline(always)]
    fn receive_in<const IS_FIRST: bool, W: Watch>(
        &mut self,
        carried: &Carried<'_>,
        memo: &mut Memo,
        mut watch: W,
    ) -> Option<Received> {
        let subject = carried.uniform.first.subject;
        let Some(known) = self.interest.answer(carried.scope, subject, memo) else {
            unreachable!("shards send no message whose subject has an empty token");
        };
        let Known {
            answer,
            delivery_counts,
            subscribers,
            budget,
        } = known;
        if IS_FIRST && answer.hops().is_some() {
            return None;
        }
        let copy = Copy {
            uniform: &carried.uniform,
            shared: carried.shared,
            // The routing for the next shard, in case the message is redirected.
            routing: Routing {
                scope: carried.scope,
                publisher: carried.publisher,
                plain: false,
                echo: carried.echo,
                hops: carried.hops + 1,
            },
        };
        // A redirected message may return to its publisher's shard.
        let is_own = carried.publisher.shard == self.lanes.shard();
        let no_echo = (!carried.echo && is_own).then_some(carried.publisher.slot());
        let mut delivering = delivering!(self, delivery_counts, subscribers, no_echo, &mut watch);
        let mut count = carried.uniform.count;
        let mut is_response = false;
        let is_filtered =
            delivering.watch.shown().is_some() && carried.plain && answer.is_filtered();
        let responds = |hops: &[Hop]| hops.contains(&Hop::Response);
        if answer.has_links() {
            let reached;
            (reached, count) = delivering.receive_for_links(&copy, carried, answer, budget);
            is_response = carried.plain && answer.hops().is_some_and(responds);
            // A link may have to reject a message that arrived on another link. The sending shard
            // cannot know that, so it is not counted as lost interest.
            let is_refused = carried.publisher.origin() == Origin::Link && answer.has_plain_links();
            let is_missed = carried.plain
                && !is_response
                && reached < count
                && !is_refused
                && !delivering.has_link_left(answer);
            if is_missed && !is_filtered {
                delivering.counters.dropped_interest_gone += (count - reached) as u64;
            }
            let gone = if copy.is_routed() {
                delivering.unserved_picks(carried, answer)
            } else {
                Vec::new()
            };
            self.finish_shown(&copy, is_filtered, no_echo, &mut watch);
            if reached == 0 && is_missed {
                self.report_orphans(&copy, count, &watch);
            }
            if !gone.is_empty() {
                self.redirect_to_other_servers(copy, &gone, &watch);
            }
            watch.conclude(&self.interest, subject);
            return Some(Received { count, is_response });
        }
        let mut are_orphans = false;
        if carried.plain {
            let reached;
            (reached, count) = delivering.route_here(&copy, answer, budget);
            is_response = !IS_FIRST && answer.hops().is_some_and(responds);
            let is_dropped = reached < count && !is_response && !is_filtered;
            if is_dropped
                && !is_for_moving(answer, delivering.outboxes)
                && !delivering.has_link_left(answer)
            {
                delivering.counters.dropped_interest_gone += (count - reached) as u64;
                are_orphans = reached == 0;
            }
        }
        let mut gone = Vec::new();
        for name in carried.picks() {
            let mut part = carried.uniform;
            if !carried.plain {
                let refusals = match answer.recipients() {
                    Recipients::Many(fanout) => delivering.member_retry_cost(fanout),
                    _ => 0,
                };
                part = paid_part(&carried.uniform, price::PICK + refusals, budget);
                // Only a single message has several picks, so the count is the same for all.
                count = part.count;
            }
            if !delivering.deliver_pick(
                &Copy {
                    uniform: &part,
                    ..copy
                },
                answer,
                name,
            ) {
                gone.push(name);
            }
        }
        self.finish_shown(&copy, is_filtered, no_echo, &mut watch);
        if are_orphans {
            self.report_orphans(&copy, count, &watch);
        }
        if !gone.is_empty() {
            let uniform = &carried.uniform.beginning(count);
            self.miss_groups(Copy { uniform, ..copy }, &gone, &watch);
        }
        watch.conclude(&self.interest, subject);
        Some(Received { count, is_response })
    }

    /// Handles messages for groups in which no shard has a member that accepts them.
    #[cold]
    fn miss_groups(&mut self, copy: Copy<'_>, names: &[&[u8]], watch: &impl Watch) {
        if copy.is_routed() {
            self.redirect_to_other_servers(copy, names, watch);
        } else {
            self.drop_for_groups(&copy, names, watch);
        }
    }
}

impl<W: Watch> Delivering<'_, W> {
    /// Delivers to a member that has just migrated here from another shard. That shard is still
    /// responsible for delivering this message to the member, but has no members of the group left.
    /// Delivering here is therefore equivalent to redirecting the message there and back.
    #[cold]
    pub(super) fn deliver_to_moved(
        &mut self,
        copy: &Copy<'_>,
        fanout: &Fanout,
        group: &GroupFanout,
        number: u32,
    ) -> bool {
        let source = self.outboxes.set_source(self.lanes.shard());
        let is_taken = self.deliver_to_member(copy, fanout, group, number);
        self.outboxes.set_source(source);
        self.counters.handed_on += u64::from(is_taken);
        is_taken
    }

    /// Delivers to a queue group for which another shard picked this shard. If the group has no
    /// local member left, redirects the messages. Returns `false` if there is no such group, or if
    /// the message must go to other servers.
    fn deliver_pick(&mut self, copy: &Copy<'_>, answer: &Answer, name: &[u8]) -> bool {
        let Recipients::Many(fanout) = answer.recipients() else {
            return false;
        };
        let Some(group) = self.subscribers.group_named(fanout, name) else {
            return false;
        };
        let is_served = match group.here {
            0 => self.redirect_to_shard(copy, fanout, group, 0),
            here => self.distribute_to_members(copy, fanout, group, here) > 0,
        };
        is_served || !copy.is_routed()
    }
}
