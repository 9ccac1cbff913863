//! Tracks queue group members behind the links (connections to other servers) of other shards. *Off
//! the hot path.*
//!
//! A message is sent on a link once, with the names of all queue groups whose chosen member is
//! behind that link. The publisher's shard must therefore pick a shard whose link accepts the
//! message, and not every link accepts every message. For queue groups, each shard thus knows the
//! weight (member count) of every link.

use super::{Interest, InterestUpdate, Layer, LinkLayer, OwnedSubscription};
use trunkline_base::ids::{ShardId, Slot};
use trunkline_base::subject::Pattern;

/// The shard and slot of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LinkLocation {
    pub shard: ShardId,
    pub slot: Slot,
}

/// The queue group name used in a link's announcement. Appending the slot keeps the announcements
/// of two links from being coalesced.
pub(super) fn group_of_link(queue: &[u8], link: Slot) -> Vec<u8> {
    [queue, &link.0.to_le_bytes()].concat()
}

impl Interest {
    /// Applies an announcement whose group name is a [`group_of_link`].
    #[inline(never)]
    pub(super) fn apply_peer_link_update(&mut self, shard: ShardId, wants: &InterestUpdate<'_>) {
        let parts = wants.queue.split_last_chunk();
        let (queue, slot) = parts.expect("a link's group name ends in the link's slot");
        let slot = Slot(u32::from_le_bytes(*slot));
        let group = (wants.layer, wants.pattern, queue);
        self.set_linked_elsewhere(group, LinkLocation { shard, slot }, wants.weight);
    }

    /// Tells a migrated link's new shard that this group is no longer behind the old `link`. That
    /// is needed because the link may reach its new shard before the old shard's last announcements
    /// about the link do.
    pub fn announce_moved_group(
        wish: &OwnedSubscription,
        link: Slot,
        to: ShardId,
        announce: &mut impl FnMut(&InterestUpdate<'_>),
    ) {
        let layer = Layer::moved_groups(wish.layer.account());
        let group = group_of_link(&wish.queue, link);
        announce(&InterestUpdate::new(
            layer,
            &wish.pattern,
            &group,
            to.0.into(),
        ));
    }

    /// Applies an update from [`Interest::announce_moved_group`], if it is addressed to
    /// `this_shard`.
    pub fn apply_moved_group(
        &mut self,
        peer: ShardId,
        this_shard: ShardId,
        wants: &InterestUpdate<'_>,
    ) {
        // In this kind of update, `weight` holds the number of the link's new shard.
        if wants.weight != u32::from(this_shard.0) {
            return;
        }
        for layer in LinkLayer::ALL.map(|layer| layer.of(wants.layer.account())) {
            self.apply_peer_link_update(
                peer,
                &InterestUpdate::new(layer, wants.pattern, wants.queue, 0),
            );
        }
    }

    /// Sets the member count behind another shard's link, for the group with this layer, pattern
    /// and name.
    pub fn set_linked_elsewhere(
        &mut self,
        (layer, pattern, queue): (Layer, &[u8], &[u8]),
        link: LinkLocation,
        weight: u32,
    ) {
        let pattern = Pattern::new(pattern).expect("other shards announce only valid patterns");
        let key = self.patterns.key(layer, pattern);
        let pattern = match self.patterns.find(key) {
            Some(id) => id,
            None if weight == 0 => return,
            None => self.add_pattern(key),
        };
        let groups = &mut self.own.groups;
        let group = groups.made(pattern, queue);
        groups.set_linked_elsewhere(group, link, weight);
        groups.drop_if_empty(group);
        self.changed(pattern, b"", None, &mut |_| {});
    }
}
