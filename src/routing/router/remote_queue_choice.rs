//! Picks the shard or link for a queue group message that no local member receives. *Hot path.*
//!
//! Members in this cluster are preferred, then leaf nodes, then the nearest gateway. A member
//! behind a leaf node or gateway is called *far*. A *peer* is another shard of this server.
//!
//! Invariant: a shard is picked for the members behind a link only if the relay rules allow the
//! message on that link. Otherwise the message would be redirected, and could be written to one
//! link twice, in separate protocol lines.

use super::delivery::{Copy, Delivering};
use super::link_delivery::{FOR_TRUNKLINES_ONLY, from_number};
use super::{OpenLink, Origin, Watch};
use crate::interest::{Fanout, GroupFanout, LinkLocation, sum_of_weights};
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
    Own,
    Others,
}

impl Copy<'_> {
    /// Whether some routes on other shards may have to reject this message.
    #[inline]
    pub(super) fn may_be_refused(&self, group: &GroupFanout) -> bool {
        !group.links_elsewhere.is_empty() && self.routing.publisher.origin() == Origin::Link
    }
}

impl<W: Watch> Delivering<'_, W> {
    /// Picks another shard with members in this cluster, weighted by member count.
    #[inline]
    pub(super) fn pick_shard(&mut self, copy: &Copy<'_>, group: &GroupFanout) -> Option<ShardId> {
        if copy.may_be_refused(group) {
            self.pick_taking_shard(copy, group)
        } else {
            draw(&group.elsewhere, self.rng)
        }
    }

    #[inline(never)]
    fn pick_taking_shard(&mut self, copy: &Copy<'_>, group: &GroupFanout) -> Option<ShardId> {
        let mut weights = std::mem::take(&mut self.scratch.weights);
        weights.clone_from(&group.elsewhere);
        for (place, refusing) in &group.links_elsewhere {
            if self.taking_link_elsewhere(copy, group, *place).is_none()
                && let Some((_, weight)) = weights.iter_mut().find(|it| it.0 == place.shard)
            {
                *weight = weight.saturating_sub(*refusing);
            }
        }
        let shard = draw(&weights, self.rng);
        self.scratch.weights = weights;
        shard
    }

    /// Picks a leaf node with members of a group, or else the nearest gateway.
    pub(super) fn pick_far(
        &mut self,
        copy: &Copy<'_>,
        fanout: &Fanout,
        group: &GroupFanout,
        among: LinkScope,
    ) -> Option<RemoteMember> {
        let (own, others) = match among {
            LinkScope::All => (&group.far[..], &group.far_elsewhere[..]),
            LinkScope::Own => (&group.far[..], &[][..]),
            LinkScope::Others => (&[][..], &group.far_elsewhere[..]),
        };
        if own.is_empty() && others.is_empty() {
            return None;
        }
        let of_own = sum_of_weights(own);
        let number = (self.rng).below(of_own.saturating_add(sum_of_weights(others)));
        let own = from_number(own, number).map(|slot| {
            (
                RemoteMember::Link(slot),
                self.taking_link(copy, fanout, group, slot),
            )
        });
        let others = from_number(others, number.saturating_sub(of_own)).map(|place| {
            let link = self.taking_link_elsewhere(copy, group, place);
            (RemoteMember::Shard(place.shard), link)
        });
        if number < of_own {
            first_or_nearest(own.chain(others))
        } else {
            first_or_nearest(others.chain(own))
        }
    }

    /// Another shard's link, if it accepts a queue group message as far as this shard can tell.
    fn taking_link_elsewhere(
        &self,
        copy: &Copy<'_>,
        group: &GroupFanout,
        place: LinkLocation,
    ) -> Option<&OpenLink> {
        self.links.directory.get(place).filter(|link| {
            (link.is_trunkline || copy.routing.hops < FOR_TRUNKLINES_ONLY)
                && self.links.may_pass(link, &copy.routing)
                && link.exports_to_group(copy, &group.name, self.subscribers.accounts())
        })
    }
}

/// The first accepting link that is not a gateway, or else the gateway with the shortest round
/// trip.
fn first_or_nearest<'l>(
    links: impl Iterator<Item = (RemoteMember, Option<&'l OpenLink>)>,
) -> Option<RemoteMember> {
    let mut nearest: Option<(Duration, RemoteMember)> = None;
    for (far, link) in links.filter_map(|(far, link)| Some((far, link?))) {
        let gateway = link.edge.as_ref();
        let Some(gateway) = gateway.filter(|_| link.kind == LinkKind::GatewayOut) else {
            return Some(far);
        };
        let own = (gateway.round_trip, far);
        nearest = Some(nearest.map_or(own, |other| other.min(own)));
    }
    Some(nearest?.1)
}

/// Picks a shard at random, in proportion to `weights`.
pub(super) fn draw(weights: &[(ShardId, u32)], rng: &mut Rng) -> Option<ShardId> {
    let sum = sum_of_weights(weights);
    if sum == 0 {
        return None;
    }
    let mut left = rng.below(sum);
    for (shard, weight) in weights {
        if left < *weight {
            return Some(*shard);
        }
        left -= weight;
    }
    None
}
