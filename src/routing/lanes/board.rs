//! A shard's board: a bitmap of the other shards that have put something on their lanes (queues) to
//! this shard. *Hot path.*
//!
//! It lets the reading shard poll only the active lanes, instead of the lanes of all shards.
//!
//! Invariant: a sender posts its bit after each parcel (a batch of items) and each new debt (a
//! notice that a parcel is about to be queued), before it does anything else. The reader then
//! watches that lane: it polls the lane until it sees no debt and, after that, no parcel. So a lane
//! that is neither posted nor watched holds no parcel that any shard or client has acted on.

use super::atomic::{AtomicU64, Ordering};
use trunkline_base::ids::{ShardId, ShardSet};

#[derive(Debug, Default)]
#[repr(align(128))]
pub(super) struct Board {
    /// One bit for each sender.
    senders: AtomicU64,
    /// The weight of the unread parcels on all lanes (see `flood`). It shares the cache line that a
    /// sender has to write anyway.
    queued: AtomicU64,
}

impl Board {
    /// Whether a server with this many shards uses boards. With a single peer, always polling its
    /// lane is cheaper than a board.
    pub(super) fn is_needed(shards: usize) -> bool {
        shards != 2
    }

    /// Counts a parcel that is about to be pushed. Returns the new total.
    #[inline]
    pub(super) fn add_queued(&self, weight: u64) -> u64 {
        self.queued.fetch_add(weight, Ordering::Relaxed) + weight
    }

    /// Uncounts a parcel that the reader has taken.
    #[inline]
    pub(super) fn remove_queued(&self, weight: u64) {
        self.queued.fetch_sub(weight, Ordering::Relaxed);
    }

    /// Sets the sender's bit. A reader that sees the bit also sees the sender's earlier writes.
    #[inline]
    pub(super) fn post(&self, sender: ShardId) {
        self.senders.fetch_or(1 << sender.0, Ordering::Release);
    }

    #[inline]
    pub(super) fn posted(&self) -> ShardSet {
        ShardSet::from_bits(self.senders.load(Ordering::Acquire))
    }

    /// Moves the posted senders to `watched`. Only the reader calls this.
    #[inline]
    pub(super) fn move_posted_to(&self, watched: &mut ShardSet) {
        if !self.posted().is_empty() {
            let posted = ShardSet::from_bits(self.senders.swap(0, Ordering::Acquire));
            *watched = watched.union(posted);
        }
    }
}
