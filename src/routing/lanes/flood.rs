//! Bounds what all lanes to one shard hold together. *Hot path.*
//!
//! A shard reads everything on its lanes before it reads from its own clients again. If each of 63
//! senders could fill its lane, these clients would wait for most of a second. So the senders count
//! their large parcels on the reader's board. A sender whose parcel exceeds [`QUEUED_MAX`] there
//! *floods* the reader, until the reader has taken that parcel.
//!
//! During a flood, the driver holds the connections that add to it, and keeps reading the others.
//! If they still add too much together, the sender stops reading altogether.
//!
//! Two shards have no board, and no floods: their one lane is the bound.

use super::{Lanes, Outgoing, Parcel};
use trunkline_base::ids::ShardId;

/// The weight on all lanes to a shard above which it is flooded. Storing this many small messages
/// takes about a millisecond.
const QUEUED_MAX: u64 = 256 << 10;
/// Lighter parcels are not counted, so that everyday traffic writes no shared counter.
const COUNTED_WEIGHT_MIN: usize = 1 << 10;
/// What one sender may add during a flood before it stops reading from all its connections.
const FLOOD_WEIGHT_MAX: usize = 128 << 10;

/// The sender's state for one lane.
#[derive(Debug, Default)]
pub(super) struct Flood {
    /// The weight pushed since the flood began, or 0 if there is none.
    weight: usize,
    /// The number of parcels that follow the last one of the flood.
    later_parcels: usize,
}

/// The weight with which a parcel is counted on a board.
#[inline]
pub(super) fn counted_weight(parcel: &Parcel) -> Option<u64> {
    let weight = parcel.weight();
    (weight >= COUNTED_WEIGHT_MIN).then_some(weight as u64)
}

impl Outgoing {
    /// Counts a parcel for which the lane has space, before it is pushed.
    #[inline]
    pub(super) fn count_queued(&mut self, parcel: &Parcel) {
        let Some((board, _)) = &self.board else {
            return;
        };
        let Some(weight) = counted_weight(parcel) else {
            self.flood.later_parcels += 1;
            return;
        };

        let is_flooded = board.add_queued(weight) > QUEUED_MAX;
        if !self.is_flooding() {
            self.flood.weight = 0;
        }
        if is_flooded {
            self.flood.weight += parcel.weight();
            self.flood.later_parcels = 0;
        } else {
            self.flood.later_parcels += 1;
        }
    }

    /// Whether the reader has yet to take a parcel of a flood.
    fn is_flooding(&self) -> bool {
        let unread = self.messages.buffer().capacity() - self.messages.slots();
        self.flood.weight > 0 && unread > self.flood.later_parcels
    }
}

impl Lanes {
    /// Records whether the parcels that were just pushed to `shard` flood it.
    #[inline]
    pub(super) fn record_flood(&mut self, shard: ShardId) {
        if self.peers[shard].outgoing.flood.weight > 0 {
            self.flooded.insert(shard);
        }
    }

    /// Ends the floods whose parcels have been taken. Returns whether there were any.
    #[inline]
    pub fn end_floods(&mut self) -> bool {
        let before = self.flooded;
        for shard in before.iter() {
            let outgoing = &mut self.peers[shard].outgoing;
            if !outgoing.is_flooding() {
                outgoing.flood = Flood::default();
                self.flooded.remove(shard);
            }
        }
        self.flooded != before
    }

    /// The weight that this shard has packed for the shards that it floods, or 0 if there are none.
    /// Its growth shows what a connection has added.
    #[inline]
    pub fn flood_weight(&self) -> usize {
        self.flooded
            .iter()
            .map(|shard| &self.peers[shard])
            .map(|peer| peer.outgoing.flood.weight + peer.open_parcel.weight())
            .sum()
    }

    /// Whether holding single connections has not been enough to limit a flood.
    #[inline]
    pub(super) fn is_flood_at_limit(&self) -> bool {
        self.flooded.iter().any(|shard| {
            let outgoing = &self.peers[shard].outgoing;
            outgoing.flood.weight >= FLOOD_WEIGHT_MAX && outgoing.is_flooding()
        })
    }
}
