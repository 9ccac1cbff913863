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
pub(super) fn link_group_name(queue: &[u8], link: Slot) -> Vec<u8> {
    [queue, &link.0.to_le_bytes()].concat()
}

impl Interest {
    /// Applies an announcement whose group name is a [`link_group_name`].
    #[inline(never)]
    pub(super) fn apply_peer_link_update(&mut self, shard: ShardId, update: &InterestUpdate<'_>) {
        let parts = update.queue.split_last_chunk();
        let (queue, slot) = parts.expect("a link's group name ends in the link's slot");
        let slot = Slot(u32::from_le_bytes(*slot));
        let group = (update.layer, update.pattern, queue);
        self.set_peer_link_weight(group, LinkLocation { shard, slot }, update.weight);
    }

    /// Tells a migrated link's new shard that this group is no longer behind the old `link`. That
    /// is needed because the link may reach its new shard before the old shard's last announcements
    /// about the link do.
    pub fn announce_moved_group(
        subscription: &OwnedSubscription,
        link: Slot,
        new_shard: ShardId,
        announce: &mut impl FnMut(&InterestUpdate<'_>),
    ) {
        let layer = Layer::moved_groups(subscription.layer.account());
        let group = link_group_name(&subscription.queue, link);
        let pattern = &subscription.pattern;
        let weight = u32::from(new_shard.0);
        announce(&InterestUpdate::new(layer, pattern, &group, weight));
    }

    /// Applies an update from [`Interest::announce_moved_group`], if it is addressed to
    /// `this_shard`.
    pub fn apply_moved_group(
        &mut self,
        peer: ShardId,
        this_shard: ShardId,
        update: &InterestUpdate<'_>,
    ) {
        // In this kind of update, `weight` holds the number of the link's new shard.
        if update.weight != u32::from(this_shard.0) {
            return;
        }

        for link_layer in LinkLayer::ALL {
            let layer = link_layer.layer(update.layer.account());
            let removal = InterestUpdate::new(layer, update.pattern, update.queue, 0);
            self.apply_peer_link_update(peer, &removal);
        }
    }

    /// Sets the member count behind another shard's link, for the group with this layer, pattern
    /// and name.
    pub fn set_peer_link_weight(
        &mut self,
        group: (Layer, &[u8], &[u8]),
        link: LinkLocation,
        weight: u32,
    ) {
        let (layer, pattern, queue) = group;
        let pattern = Pattern::new(pattern).expect("other shards announce only valid patterns");
        let key = self.patterns.key(layer, pattern);
        let pattern = match self.patterns.find(key) {
            Some(id) => id,
            None if weight == 0 => return,
            None => self.add_pattern(key),
        };

        let groups = &mut self.local.groups;
        let group = groups.get_or_create(pattern, queue);
        groups.set_peer_link_weight(group, link, weight);
        groups.remove_if_empty(group);
        self.handle_pattern_change(pattern, b"", None, &mut |_| {});
    }
}
