//! Distributes a uniform batch (consecutive messages that differ only in their payloads) among the
//! members of a queue group. *Hot path.*
//!
//! A member is drawn for each message, just as for a single message. The messages are then sorted
//! by member, and each member gets its share as a uniform batch. All members on another shard get
//! one combined share, which that shard divides in the same way.
//!
//! Gain: without it, `queue-4` takes 19 % more CPU time.
//!
//! Invariant: a connection receives messages in order. A batch is therefore not divided if a
//! connection may have several members.

use super::delivery::{Copy, Delivering};
use super::delivery_hooks::Watch;
use super::link_delivery::HOPS_PER_SERVER;
use super::remote_queue_choice::{LinkScope, RemoteMember};
use crate::interest::{Fanout, GroupFanout};
use crate::lanes::Routing;
use trunkline_base::ids::ShardId;
use trunkline_base::limits::QUEUE_HOPS_MAX;
use trunkline_base::rng::Rng;
use trunkline_protocols::protocol::message::{Message, UniformBatch};

/// The messages of a uniform batch, sorted into shares: one per local member, then one per other
/// shard.
#[derive(Debug, Default)]
pub(super) struct Shares {
    /// The share drawn for each message.
    drawn: Vec<usize>,
    tails: Vec<u8>,
    /// The exclusive end of each share, as a message index.
    ends: Vec<usize>,
}

impl Shares {
    fn draw(&mut self, uniform: &UniformBatch<'_>, group: &GroupFanout, among: u32, rng: &mut Rng) {
        self.drawn.clear();
        self.ends.clear();
        self.ends
            .resize(group.here as usize + group.elsewhere.len(), 0);
        let counts = &mut self.ends[..];
        self.drawn.extend((0..uniform.count).map(|_| {
            let share = share_of(rng.below(among), group);
            counts[share] += 1;
            share
        }));
        // Turn the counts into start positions (an exclusive prefix sum).
        let mut before = 0;
        for end in &mut self.ends {
            before += std::mem::replace(end, before);
        }
        // Counting sort: until all messages are placed, `ends` holds each share's next write
        // position.
        let len = uniform.first.tail.len();
        self.tails.resize(uniform.count * len, 0);
        let ends = &mut self.ends[..];
        let tails = &mut self.tails[..];
        for (tail, share) in uniform.tails().zip(&self.drawn) {
            let end = &mut ends[*share];
            tails[*end * len..][..len].copy_from_slice(tail);
            *end += 1;
        }
    }

    /// A share as a uniform batch. `None` if it is empty.
    fn get<'s>(&'s self, share: usize, uniform: &UniformBatch<'s>) -> Option<UniformBatch<'s>> {
        let start = share.checked_sub(1).map_or(0, |before| self.ends[before]);
        let count = self.ends[share] - start;
        let len = uniform.first.tail.len();
        let tails = &self.tails[start * len..][..count * len];
        let tail = tails.get(..len)?;
        let first = Message {
            tail,
            ..uniform.first
        };
        Some(UniformBatch::new(first, count, tails, len))
    }
}

impl<W: Watch> Delivering<'_, W> {
    /// Delivers each message to a random member among the group's first `among`. Local members come
    /// first. Returns the number of messages that have a recipient.
    pub(super) fn distribute_to_members(
        &mut self,
        copy: &Copy<'_>,
        fanout: &Fanout,
        group: &GroupFanout,
        among: u32,
    ) -> usize {
        let uniform = copy.uniform;
        if uniform.count == 1 {
            return usize::from(self.deliver_drawn(copy, fanout, group, among));
        }
        // Sorting pays off only where members get several messages.
        if uniform.count < among as usize || !group.has_one_for_each_connection {
            return self.deliver_singly(copy, fanout, group, among);
        }
        let mut shares = std::mem::take(&mut self.scratch.shares);
        shares.draw(uniform, group, among, self.rng);
        let reached = if self.takes_shares(&shares, uniform, fanout, group) {
            self.deliver_shares(copy, &shares, fanout, group)
        } else {
            self.deliver_singly(copy, fanout, group, among)
        };
        self.scratch.shares = shares;
        reached
    }

    /// Whether every local member accepts its whole share. If a member rejected messages, they
    /// would be redirected, and reach another member out of order.
    fn takes_shares(
        &self,
        shares: &Shares,
        uniform: &UniformBatch<'_>,
        fanout: &Fanout,
        group: &GroupFanout,
    ) -> bool {
        group.members.iter().enumerate().all(|(place, member)| {
            let head = fanout.head(member);
            let slot = member.slot;
            let id = member.subscription;
            shares
                .get(place, uniform)
                .is_none_or(|share| !head.is_empty() && self.takes_all(&share, slot, id, head))
        })
    }

    fn deliver_shares(
        &mut self,
        copy: &Copy<'_>,
        shares: &Shares,
        fanout: &Fanout,
        group: &GroupFanout,
    ) -> usize {
        for (place, member) in group.members.iter().enumerate() {
            if let Some(share) = shares.get(place, copy.uniform) {
                let copy = Copy {
                    uniform: &share,
                    ..*copy
                };
                let head = fanout.head(member);
                self.deliver(&copy, member.slot, member.subscription, head);
            }
        }
        for ((shard, _), place) in group.elsewhere.iter().zip(group.members.len()..) {
            if let Some(share) = shares.get(place, copy.uniform) {
                self.send_pick(copy, &share, group, *shard);
            }
        }
        copy.uniform.count
    }

    fn deliver_singly(
        &mut self,
        copy: &Copy<'_>,
        fanout: &Fanout,
        group: &GroupFanout,
        among: u32,
    ) -> usize {
        let mut reached = 0;
        for one in copy.uniform.singly() {
            let copy = Copy {
                uniform: &one,
                ..*copy
            };
            reached += usize::from(self.deliver_drawn(&copy, fanout, group, among));
        }
        reached
    }

    /// Draws a member for a single message. Returns whether the message has a recipient.
    #[inline]
    pub(super) fn deliver_drawn(
        &mut self,
        copy: &Copy<'_>,
        fanout: &Fanout,
        group: &GroupFanout,
        among: u32,
    ) -> bool {
        let number = self.rng.below(among);
        number < group.here && self.deliver_to_member(copy, fanout, group, number)
            || self.redirect_to_shard(copy, fanout, group, number)
    }

    fn send_pick(
        &mut self,
        copy: &Copy<'_>,
        uniform: &UniformBatch<'_>,
        group: &GroupFanout,
        shard: ShardId,
    ) {
        let routing = Routing {
            plain: false,
            ..copy.routing
        };
        let copy = Copy {
            uniform,
            routing,
            ..*copy
        };
        let name = std::iter::once(&*group.name);
        self.watch.send(self.lanes, shard, copy, name);
    }

    /// Redirects messages that no local member accepts to another shard with members. Returns
    /// whether they have a recipient. `member_index` is the index of the member that was drawn.
    ///
    /// If there is no such shard, a message from another server is not lost yet: the caller passes
    /// it to [`Router::redirect_to_other_servers`](super::Router::redirect_to_other_servers).
    pub(super) fn redirect_to_shard(
        &mut self,
        copy: &Copy<'_>,
        fanout: &Fanout,
        group: &GroupFanout,
        number: u32,
    ) -> bool {
        let count = copy.uniform.count as u64;
        let next = self.pick_shard(copy, group);
        let next = next.or_else(|| self.pick_far_shard(copy, fanout, group));
        if copy.routing.hops == 0 {
            match next {
                Some(shard) => self.send_pick(copy, copy.uniform, group, shard),
                None => self.counters.refused_by_group += count,
            }
            return next.is_some();
        }
        if next.is_none() && self.deliver_to_moved(copy, fanout, group, number) {
            return true;
        }
        // This shard knows all members that were in the group before the message was published.
        let hops = copy.routing.hops;
        let has_tried_enough = copy.is_routed() && is_last_hop_here(hops);
        let next = next.filter(|_| hops <= QUEUE_HOPS_MAX && !has_tried_enough);
        match next {
            Some(shard) => {
                self.counters.handed_on += count;
                self.send_pick(copy, copy.uniform, group, shard);
            }
            None if copy.is_routed() => {}
            None => self.drop_for_group(copy, &group.name),
        }
        next.is_some()
    }

    /// Picks another shard with a far member, that is, one behind a leaf node or gateway. A shard
    /// cannot see which links of other shards are full, so the search stops after a few shards.
    #[cold]
    fn pick_far_shard(
        &mut self,
        copy: &Copy<'_>,
        fanout: &Fanout,
        group: &GroupFanout,
    ) -> Option<ShardId> {
        if is_last_hop_here(copy.routing.hops) {
            return None;
        }
        match self.pick_far(copy, fanout, group, LinkScope::Others)? {
            RemoteMember::Shard(shard) => Some(shard),
            RemoteMember::Link(_) => None,
        }
    }
}

/// Whether a message has used up the hops allotted to one server.
fn is_last_hop_here(hops: u8) -> bool {
    hops % HOPS_PER_SERVER == HOPS_PER_SERVER - 1
}

/// The share for the member with index `number`, counted across all shards.
fn share_of(number: u32, group: &GroupFanout) -> usize {
    let Some(mut left) = number.checked_sub(group.here) else {
        return number as usize;
    };
    let is_passed = |(_, weight): &&(ShardId, u32)| {
        let is_passed = left >= *weight;
        left = left.saturating_sub(*weight);
        is_passed
    };
    group.here as usize + group.elsewhere.iter().take_while(is_passed).count()
}
