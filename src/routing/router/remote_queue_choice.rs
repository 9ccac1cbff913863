//! Picks the shard or link for a queue group message that no local member receives. *Hot path.*
//!
//! Members in this cluster are preferred, then leaf nodes, then the nearest gateway. A member
//! behind a leaf node or gateway is called *far*. A *peer* is another shard of this server.
//!
//! Invariant: a shard is picked for the members behind a link only if the relay rules allow the
//! message on that link. Otherwise the message would be redirected, and could be written to one
//! link twice, in separate protocol lines.

use super::delivery::{Delivering, Envelope};
use super::link_delivery::TRUNKLINE_ONLY_HOPS;
use super::{OpenLink, Origin, Watch};
use crate::interest::{Fanout, GroupFanout, LinkLocation, total_weight};
use crate::links::LinkKind;
use std::time::Duration;
use trunkline_base::ids::{ShardId, Slot};
use trunkline_base::rng::Rng;

/// The link or shard through which a far member is reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RemoteMember {
    Link(Slot),
    Shard(ShardId),
}

/// Which links to consider when picking a far member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LinkScope {
    All,
    Local,
    OtherShards,
}

impl Envelope<'_> {
    /// Whether some routes on other shards may have to reject this message.
    #[inline]
    pub(super) fn may_be_rejected(&self, group: &GroupFanout) -> bool {
        !group.peer_links.is_empty() && self.routing.publisher.origin() == Origin::Link
    }
}

impl<W: Watch> Delivering<'_, W> {
    /// Picks another shard with members in this cluster, weighted by member count.
    #[inline]
    pub(super) fn pick_shard(
        &mut self,
        envelope: &Envelope<'_>,
        group: &GroupFanout,
    ) -> Option<ShardId> {
        if envelope.may_be_rejected(group) {
            self.pick_accepting_shard(envelope, group)
        } else {
            pick_weighted(&group.peer_weights, self.rng)
        }
    }

    #[inline(never)]
    fn pick_accepting_shard(
        &mut self,
        envelope: &Envelope<'_>,
        group: &GroupFanout,
    ) -> Option<ShardId> {
        // Do not count the members behind links that would reject the message.
        let mut weights = std::mem::take(&mut self.scratch.weights);
        weights.clone_from(&group.peer_weights);
        for (location, link_weight) in &group.peer_links {
            if self
                .accepting_peer_link(envelope, group, *location)
                .is_none()
                && let Some((_, weight)) = weights
                    .iter_mut()
                    .find(|(shard, _)| *shard == location.shard)
            {
                *weight = weight.saturating_sub(*link_weight);
            }
        }

        let shard = pick_weighted(&weights, self.rng);
        self.scratch.weights = weights;
        shard
    }

    /// Picks a leaf node with members of a group, or else the nearest gateway.
    pub(super) fn pick_far(
        &mut self,
        envelope: &Envelope<'_>,
        fanout: &Fanout,
        group: &GroupFanout,
        scope: LinkScope,
    ) -> Option<RemoteMember> {
        let (local, peers) = match scope {
            LinkScope::All => (&group.far_links[..], &group.peer_far_links[..]),
            LinkScope::Local => (&group.far_links[..], &[][..]),
            LinkScope::OtherShards => (&[][..], &group.peer_far_links[..]),
        };
        if local.is_empty() && peers.is_empty() {
            return None;
        }

        // Draw a member, and try the links in order from the one that has it.
        let local_weight = total_weight(local);
        let member_count = local_weight.saturating_add(total_weight(peers));
        let member_index = self.rng.below(member_count);
        let local = links_from_member(local, member_index).filter_map(|slot| {
            let link = self.accepting_link(envelope, fanout, group, slot)?;
            Some((RemoteMember::Link(slot), link))
        });
        let index_on_peers = member_index.saturating_sub(local_weight);
        let peers = links_from_member(peers, index_on_peers).filter_map(|location| {
            let link = self.accepting_peer_link(envelope, group, location)?;
            Some((RemoteMember::Shard(location.shard), link))
        });

        if member_index < local_weight {
            first_or_nearest(local.chain(peers))
        } else {
            first_or_nearest(peers.chain(local))
        }
    }

    /// Another shard's link, if it accepts a queue group message as far as this shard can tell.
    fn accepting_peer_link(
        &self,
        envelope: &Envelope<'_>,
        group: &GroupFanout,
        location: LinkLocation,
    ) -> Option<&OpenLink> {
        self.links.directory.get(location).filter(|link| {
            (link.is_trunkline || envelope.routing.hops < TRUNKLINE_ONLY_HOPS)
                && self.links.may_forward(link, &envelope.routing)
                && link.exports_to_group(envelope, &group.name, self.subscribers.accounts())
        })
    }
}

/// The first link that is not a gateway, or else the gateway with the shortest round trip.
fn first_or_nearest<'l>(
    links: impl Iterator<Item = (RemoteMember, &'l OpenLink)>,
) -> Option<RemoteMember> {
    let mut nearest: Option<(Duration, RemoteMember)> = None;
    for (member, link) in links {
        let (LinkKind::GatewayOut, Some(gateway)) = (link.kind, &link.edge) else {
            return Some(member);
        };
        let candidate = (gateway.round_trip, member);
        nearest = Some(nearest.map_or(candidate, |other| other.min(candidate)));
    }
    nearest.map(|(_, member)| member)
}

/// Picks a shard at random, in proportion to `weights`.
pub(super) fn pick_weighted(weights: &[(ShardId, u32)], rng: &mut Rng) -> Option<ShardId> {
    let sum = total_weight(weights);
    if sum == 0 {
        return None;
    }
    let (shard, _) = weights.get(index_of_member(weights, rng.below(sum)))?;
    Some(*shard)
}

/// Iterates over all links, starting at the one that has the member with index `member_index` and
/// wrapping around.
pub(super) fn links_from_member<K: Copy>(
    links: &[(K, u32)],
    member_index: u32,
) -> impl Iterator<Item = K> {
    let (skipped, rest) = links.split_at(index_of_member(links, member_index));
    rest.iter().chain(skipped).map(|(link, _)| *link)
}

/// The index of the shard or link that has the member with index `member_index`, given the number
/// of members of each. `weights.len()` if there are not that many members.
#[inline]
pub(super) fn index_of_member<K>(weights: &[(K, u32)], mut member_index: u32) -> usize {
    for (index, (_, weight)) in weights.iter().enumerate() {
        if member_index < *weight {
            return index;
        }
        member_index -= weight;
    }
    weights.len()
}
