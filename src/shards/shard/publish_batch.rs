//! Receives a publish batch (consecutive publishes or acks of one connection) from another shard.
//! *Hot path* of streams.

use super::common::Common;
use trunkline_base::budget::cost;
use trunkline_routing::interest::CacheHint;
use trunkline_routing::lanes::ForwardedPublishBatch;
use trunkline_routing::router::PublishBatchBackoff;

/// Delivers the messages together where they share a route, and otherwise one by one. Returns the
/// number delivered before the work budget ran out, which is at least one.
#[inline(never)]
pub(super) fn receive_publish_batch(
    common: &mut Common,
    batch: ForwardedPublishBatch<'_>,
    cache_hint: &mut CacheHint,
) -> usize {
    let router = &mut common.router;
    let mut backoff = PublishBatchBackoff::default();
    let mut delivered = 0;
    loop {
        let batched = router.receive_publish_batch(&batch.skip(delivered), cache_hint);
        delivered += batched;

        // Deliver some messages singly before trying to batch again.
        let single_count = backoff.next_skip_count(batched);
        for single in batch.skip(delivered).iter_single().take(single_count) {
            if delivered > 0 && router.is_spent() {
                break;
            }
            if router.receive(&single, cache_hint).is_none() {
                common.services.receive(router, &single, cache_hint);
            }
            router.charge(cost::OPERATION);
            delivered += 1;
        }

        if delivered == batch.batch.offset_table.len() || router.is_spent() {
            return delivered;
        }
    }
}
