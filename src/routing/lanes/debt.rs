//! A lane's debt. *Hot path.* A lane is a queue of parcels (batches of messages) from one shard to
//! another, and each parcel is stamped with the time of its push. The sender *owes* a parcel that
//! is stamped but not yet on the lane, although its effects may already be visible. The debt is the
//! stamp of the oldest such parcel.
//!
//! A debt is one atomic per lane, and no shard blocks on it. The sender writes it when a push goes
//! to several shards, and when a lane is full. The receiver reads it each time it drains its lanes.

use super::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use trunkline_base::clock::MonoTime;

/// The stamp of the oldest parcel that is owed, or [`MonoTime::NEVER`].
#[derive(Debug)]
#[repr(align(64))]
pub(super) struct Debt(AtomicU64);

impl Default for Debt {
    fn default() -> Debt {
        Debt(AtomicU64::new(MonoTime::NEVER.nanos()))
    }
}

impl Debt {
    #[inline]
    pub(super) fn oldest(&self) -> MonoTime {
        MonoTime::from_duration(Duration::from_nanos(self.0.load(Ordering::Acquire)))
    }

    /// Only the sender calls this. A receiver that reads the new value also sees every parcel that
    /// the sender pushed before.
    #[inline]
    pub(super) fn set(&self, oldest: MonoTime) {
        self.0.store(oldest.nanos(), Ordering::Release);
    }

    /// Records that no parcel is owed.
    #[inline]
    pub(super) fn clear(&self) {
        // Usually nothing was owed, and a needless store would steal the cache line from the
        // receiver.
        if self.0.load(Ordering::Relaxed) != MonoTime::NEVER.nanos() {
            self.set(MonoTime::NEVER);
        }
    }
}
