//! Counts the memory for subscriptions on all shards together. *Once per turn.*
//!
//! A subscription also takes memory on the other shards, more or less depending on its pattern and
//! on their state. So each shard adds its own estimate to a shared total, in steps that keep the
//! total's cache line quiet. `session::connected_user` rejects subscriptions beyond the budget.

use super::Shard;
use std::sync::atomic::Ordering::Relaxed;

/// How far a shard's estimate may differ from its part of the total.
const STEP_BYTES: u64 = 64 << 10;

impl Shard {
    #[inline]
    pub(super) fn count_subscription_memory(&mut self) {
        let bytes = self.common.router.interest.client_memory_bytes() as u64;
        if bytes.abs_diff(self.counted_subscription_bytes) < STEP_BYTES {
            return;
        }

        // Wrapping arithmetic lets `fetch_add` also subtract.
        let change = bytes.wrapping_sub(self.counted_subscription_bytes);
        let totals = &self.common.settings.totals;
        totals.subscription_bytes.fetch_add(change, Relaxed);
        self.counted_subscription_bytes = bytes;
    }
}
