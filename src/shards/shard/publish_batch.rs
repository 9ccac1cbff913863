//! Receives a publish batch from another shard. *Hot path* of streams.

use super::sessions::Sessions;
use trunkline_base::budget::price;
use trunkline_routing::interest::Memo;
use trunkline_routing::lanes::ForwardedPublishBatch;
use trunkline_routing::router::PublishBatchBackoff;

impl Sessions {
    /// Delivers the messages together where they share a route, and otherwise one by one. Returns
    /// how many the budget sufficed for, which is at least one.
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
