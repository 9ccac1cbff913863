//! The board of a shard: which other shards have touched their lanes to it. *Hot path.*
//!
//! With it, a turn looks at the lanes in use, and not at those of all shards.
//!
//! Invariant: a sender posts after each parcel and each new debt, before it does anything else. The
//! reader then watches that lane until it has seen no debt and, after that, no parcel. So a lane
//! that is neither posted nor watched has no parcel that any shard or client has acted on.

use super::atomic::{AtomicU64, Ordering};
use trunkline_base::ids::{ShardId, ShardSet};

/// One bit for each sender.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(super) struct Board(AtomicU64);

impl Board {
    /// A shard with a single peer always watches it, which costs less.
    pub(super) fn is_needed(shards: usize) -> bool {
        shards != 2
    }
    /// A reader that finds the sender here also sees what it has done before.
    #[inline]
    pub(super) fn post(&self, sender: ShardId) {
        self.0.fetch_or(1 << sender.0, Ordering::Release);
    }

    #[inline]
    pub(super) fn posted(&self) -> ShardSet {
        ShardSet::from_bits(self.0.load(Ordering::Acquire))
    }

    /// Moves the posted senders to `watched`. Only the reader calls this.
    #[inline]
    pub(super) fn take(&self, watched: &mut ShardSet) {
        if !self.posted().is_empty() {
            let posted = ShardSet::from_bits(self.0.swap(0, Ordering::Acquire));
            *watched = watched.union(posted);
        }
    }
}
