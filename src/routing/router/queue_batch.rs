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

use super::delivery::{Delivering, Envelope};
use super::delivery_hooks::Watch;
use super::link_delivery::HOPS_PER_SERVER;
use super::remote_queue_choice::{LinkScope, RemoteMember, index_of_member};
use crate::interest::{Fanout, GroupFanout};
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
    /// Draws a member for each message, and sorts the tails by share.
    fn draw(
        &mut self,
        uniform: &UniformBatch<'_>,
        group: &GroupFanout,
        member_count: u32,
        rng: &mut Rng,
    ) {
        self.drawn.clear();
        self.ends.clear();
        self.ends
            .resize(group.local_count as usize + group.peer_weights.len(), 0);
        let counts = &mut self.ends[..];
        self.drawn.extend((0..uniform.count).map(|_| {
            let share = share_of(rng.below(member_count), group);
            counts[share] += 1;
            share
        }));

        // Turn the counts into start positions (an exclusive prefix sum).
        let mut offset = 0;
        for end in &mut self.ends {
            offset += std::mem::replace(end, offset);
        }

        // Counting sort: until all messages are placed, `ends` holds each share's next write
        // position.
        let tail_len = uniform.first.tail.len();
        self.tails.resize(uniform.count * tail_len, 0);
        let ends = &mut self.ends[..];
        let tails = &mut self.tails[..];
        for (tail, share) in uniform.tails().zip(&self.drawn) {
            let end = &mut ends[*share];
            tails[*end * tail_len..][..tail_len].copy_from_slice(tail);
            *end += 1;
        }
    }

    /// A share as a uniform batch. `None` if it is empty.
    fn get<'s>(&'s self, share: usize, uniform: &UniformBatch<'s>) -> Option<UniformBatch<'s>> {
        let start = share
            .checked_sub(1)
            .map_or(0, |previous| self.ends[previous]);
        let count = self.ends[share] - start;

        let tail_len = uniform.first.tail.len();
        let tails = &self.tails[start * tail_len..][..count * tail_len];
        let tail = tails.get(..tail_len)?;
        let first = Message {
            tail,
            ..uniform.first
        };
        Some(UniformBatch::new(first, count, tails, tail_len))
    }
}

impl<W: Watch> Delivering<'_, W> {
    /// Delivers each message to a random member among the group's first `member_count`. Local
    /// members come first. Returns the number of messages that have a recipient.
    pub(super) fn distribute_to_members(
        &mut self,
        envelope: &Envelope<'_>,
        fanout: &Fanout,
        group: &GroupFanout,
        member_count: u32,
    ) -> usize {
        let uniform = envelope.uniform;
        if uniform.count == 1 {
            let reached = self.deliver_to_random_member(envelope, fanout, group, member_count);
            return usize::from(reached);
        }

        // Sorting pays off only where members get several messages.
        if uniform.count < member_count as usize || !group.has_distinct_connections {
            return self.deliver_individually(envelope, fanout, group, member_count);
        }

        let mut shares = std::mem::take(&mut self.scratch.shares);
        shares.draw(uniform, group, member_count, self.rng);
        let delivered_count = if self.accepts_shares(&shares, uniform, fanout, group) {
            self.deliver_shares(envelope, &shares, fanout, group)
        } else {
            self.deliver_individually(envelope, fanout, group, member_count)
        };
        self.scratch.shares = shares;
        delivered_count
    }

    /// Whether every local member accepts its whole share. If a member rejected messages, they
    /// would be redirected, and reach another member out of order.
    fn accepts_shares(
        &self,
        shares: &Shares,
        uniform: &UniformBatch<'_>,
        fanout: &Fanout,
        group: &GroupFanout,
    ) -> bool {
        group.members.iter().enumerate().all(|(index, member)| {
            let head = fanout.head(member);
            let slot = member.slot;
            let id = member.subscription;
            shares.get(index, uniform).is_none_or(|share| {
                !head.is_empty() && self.subscription_accepts_batch(&share, slot, id, head)
            })
        })
    }

    fn deliver_shares(
        &mut self,
        envelope: &Envelope<'_>,
        shares: &Shares,
        fanout: &Fanout,
        group: &GroupFanout,
    ) -> usize {
        for (index, member) in group.members.iter().enumerate() {
            if let Some(share) = shares.get(index, envelope.uniform) {
                let envelope = envelope.with_batch(&share);
                let head = fanout.head(member);
                self.deliver(&envelope, member.slot, member.subscription, head);
            }
        }

        for ((shard, _), index) in group.peer_weights.iter().zip(group.members.len()..) {
            if let Some(share) = shares.get(index, envelope.uniform) {
                self.send_to_shard_members(envelope, &share, group, *shard);
            }
        }
        envelope.uniform.count
    }

    fn deliver_individually(
        &mut self,
        envelope: &Envelope<'_>,
        fanout: &Fanout,
        group: &GroupFanout,
        member_count: u32,
    ) -> usize {
        let mut delivered_count = 0;
        for single in envelope.uniform.iter_single() {
            let envelope = envelope.with_batch(&single);
            delivered_count +=
                usize::from(self.deliver_to_random_member(&envelope, fanout, group, member_count));
        }
        delivered_count
    }

    /// Draws a member for a single message. Returns whether the message has a recipient.
    #[inline]
    pub(super) fn deliver_to_random_member(
        &mut self,
        envelope: &Envelope<'_>,
        fanout: &Fanout,
        group: &GroupFanout,
        member_count: u32,
    ) -> bool {
        let member_index = self.rng.below(member_count);
        member_index < group.local_count
            && self.deliver_to_member(envelope, fanout, group, member_index)
            || self.redirect_to_shard(envelope, fanout, group, member_index)
    }

    fn send_to_shard_members(
        &mut self,
        envelope: &Envelope<'_>,
        uniform: &UniformBatch<'_>,
        group: &GroupFanout,
        shard: ShardId,
    ) {
        let mut envelope = envelope.with_batch(uniform);
        envelope.routing.plain = false;
        let name = std::iter::once(&*group.name);
        self.watch.send_to_shard(self.lanes, shard, envelope, name);
    }

    /// Redirects messages that no local member accepts to another shard with members. Returns
    /// whether they have a recipient. `member_index` is the index of the member that was drawn.
    ///
    /// If there is no such shard, a message from another server is not lost yet: the caller passes
    /// it to [`Router::redirect_to_other_servers`](super::Router::redirect_to_other_servers).
    pub(super) fn redirect_to_shard(
        &mut self,
        envelope: &Envelope<'_>,
        fanout: &Fanout,
        group: &GroupFanout,
        member_index: u32,
    ) -> bool {
        let count = envelope.uniform.count as u64;
        let hops = envelope.routing.hops;
        let next_shard = self
            .pick_shard(envelope, group)
            .or_else(|| self.pick_far_shard(envelope, fanout, group));

        // On the publisher's shard, this is the first pick rather than a redirection.
        if hops == 0 {
            match next_shard {
                Some(shard) => self.send_to_shard_members(envelope, envelope.uniform, group, shard),
                None => self.counters.rejected_by_group += count,
            }
            return next_shard.is_some();
        }

        if next_shard.is_none()
            && self.deliver_to_migrated_member(envelope, fanout, group, member_index)
        {
            return true;
        }

        let is_out_of_hops =
            hops > QUEUE_HOPS_MAX || envelope.is_routed() && is_last_local_hop(hops);
        if !is_out_of_hops && let Some(shard) = next_shard {
            self.counters.rerouted += count;
            self.send_to_shard_members(envelope, envelope.uniform, group, shard);
            return true;
        }

        // This shard knows all members that were in the group before the message was published.
        if !envelope.is_routed() {
            self.drop_for_group(envelope, &group.name);
        }
        false
    }

    /// Picks another shard with a far member, that is, one behind a leaf node or gateway. A shard
    /// cannot see which links of other shards are full, so the search stops after a few shards.
    #[cold]
    fn pick_far_shard(
        &mut self,
        envelope: &Envelope<'_>,
        fanout: &Fanout,
        group: &GroupFanout,
    ) -> Option<ShardId> {
        if is_last_local_hop(envelope.routing.hops) {
            return None;
        }
        match self.pick_far(envelope, fanout, group, LinkScope::OtherShards)? {
            RemoteMember::Shard(shard) => Some(shard),
            RemoteMember::Link(_) => None,
        }
    }
}

/// Whether a message has used up the hops allotted to one server.
fn is_last_local_hop(hops: u8) -> bool {
    hops % HOPS_PER_SERVER == HOPS_PER_SERVER - 1
}

/// The share for the member with index `member_index`, counted across all shards.
fn share_of(member_index: u32, group: &GroupFanout) -> usize {
    match member_index.checked_sub(group.local_count) {
        None => member_index as usize,
        Some(on_peers) => {
            group.local_count as usize + index_of_member(&group.peer_weights, on_peers)
        }
    }
}
