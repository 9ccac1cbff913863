//! Chooses the initial shard for outbound links and for inbound routes and gateways. Inbound leaf
//! nodes are placed like clients.
//!
//! With `placement: pack`, a link starts on the first shard and migrates under load. With `spread`,
//! it starts on the shard with the fewest links of the same kind and slot (position in the route
//! pool, or pinned account). A busy account uses the same slot to every server. Counting all links
//! alike could therefore put all its busy links on one shard.
//!
//! A link with more than 8,192 subscriptions never migrates, so a server with several such busy
//! links needs `spread`.

use super::{FIRST_LINK_SHARD, LinkInfo, LinkKind, RouteSlot};
use std::collections::BTreeMap;
use trunkline_base::ids::{ClientNumber, ShardId};

#[derive(Debug)]
pub struct Placement {
    shards: u8,
    assignments: BTreeMap<ClientNumber, Assignment>,
}

#[derive(Debug)]
struct Assignment {
    shard: ShardId,
    kind: LinkKind,
    slot: RouteSlot,
}

impl Placement {
    /// Creates a placement that spreads links over `shards` shards.
    pub fn new(shards: u8) -> Placement {
        Placement {
            shards,
            assignments: BTreeMap::new(),
        }
    }

    /// Chooses the shard of a new link.
    pub fn assign(&mut self, info: &LinkInfo) -> ShardId {
        self.assign_by_key(info.link.number, info.kind(), &info.share.slot)
    }

    fn assign_by_key(&mut self, number: ClientNumber, kind: LinkKind, slot: &RouteSlot) -> ShardId {
        // Per shard: the number of links with this kind and slot, and the total number of links as
        // a tie-breaker.
        let mut counts = vec![(0, 0); usize::from(self.shards)];
        for other in self.assignments.values() {
            let (same_kind_and_slot, total) = &mut counts[other.shard.index()];
            *same_kind_and_slot += usize::from(other.kind == kind && other.slot == *slot);
            *total += 1;
        }

        // The first shard also accepts clients and coordinates streams, so iterate in reverse to
        // make it lose ties.
        let shard = (0..self.shards)
            .rev()
            .map(ShardId)
            .min_by_key(|shard| counts[shard.index()])
            .unwrap_or(FIRST_LINK_SHARD);
        let slot = slot.clone();
        self.assignments
            .insert(number, Assignment { shard, kind, slot });
        shard
    }

    /// The shard on which a link started. That shard forwards commands if the link has migrated.
    pub fn first_shard_of(&self, number: ClientNumber) -> Option<ShardId> {
        Some(self.assignments.get(&number)?.shard)
    }

    /// Removes a closed link.
    pub fn remove(&mut self, number: ClientNumber) {
        self.assignments.remove(&number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn the_links_of_one_account_to_eight_servers_get_eight_shards() {
        let mut placement = Placement::new(8);
        let mut shards = BTreeSet::new();
        for number in 0..32_u16 {
            let slot = RouteSlot::Pooled(number % 4);
            let shard =
                placement.assign_by_key(ClientNumber(number.into()), LinkKind::Route, &slot);
            assert!(shards.insert((slot, shard)), "link {number}");
        }
    }

    #[test]
    fn a_new_link_takes_the_shard_of_one_that_has_ended() {
        let mut placement = Placement::new(3);
        let slot = RouteSlot::Pooled(0);
        let place = |placement: &mut Placement, number| {
            placement.assign_by_key(ClientNumber(number), LinkKind::GatewayOut, &slot)
        };
        let shards = [1, 2, 3].map(|number| place(&mut placement, number));
        placement.remove(ClientNumber(2));
        assert_eq!(placement.first_shard_of(ClientNumber(2)), None);
        assert_eq!(place(&mut placement, 4), shards[1]);
    }
}
