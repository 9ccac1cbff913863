//! Receives a publish batch (consecutive publishes or acks of one connection) from another shard.
//! *Hot path* of streams.

use super::sessions::Sessions;
use trunkline_base::budget::price;
use trunkline_routing::interest::Memo;
use trunkline_routing::lanes::ForwardedPublishBatch;
use trunkline_routing::router::PublishBatchBackoff;

impl Sessions {
    /// Delivers the messages together where they share a route, and otherwise one by one. Returns
    /// the number delivered before the work budget ran out, which is at least one.
    #[inline(never)]
    pub(super) fn receive_publish_batch(
        &mut self,
        all: ForwardedPublishBatch<'_>,
        memo: &mut Memo,
    ) -> usize {
        let Sessions {
            router, services, ..
        } = self;
        let mut tries = PublishBatchBackoff::default();
        let mut done = 0;
        loop {
            let together = router.receive_publish_batch(&all.behind(done), memo);
            done += together;
            // Deliver some messages singly before trying to batch again. The backoff decides how
            // many.
            for one in all.behind(done).singly().take(tries.to_skip(together)) {
                if done > 0 && router.is_spent() {
                    break;
                }
                if router.receive(&one, memo).is_none() {
                    services.receive(router, &one, memo);
                }
                router.charge(price::OPERATION);
                done += 1;
            }
            if done == all.batch.places.len() || router.is_spent() {
                return done;
            }
        }
    }
}
