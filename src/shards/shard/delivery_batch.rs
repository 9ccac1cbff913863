//! Receives consecutive messages that another shard packed into a delivery batch. *Hot path* for
//! stream messages.
//!
//! A delivery batch is a run of messages that a stream sends in one go. The recipient is looked up
//! here, once for all of them, because the other shard only knows that this shard has interest.

use super::sessions::Sessions;
use trunkline_base::budget::price;
use trunkline_routing::interest::Memo;
use trunkline_routing::lanes::{Carried, Items};
use trunkline_routing::router::DeliveryBatch;

impl Sessions {
    /// Delivers `first` (a message with its stored subject, if any), and the rest of its delivery
    /// batch in `items`, as far as the budget allows. Returns the remaining items.
    #[inline(never)]
    pub(super) fn receive_delivery_batch<'p>(
        &mut self,
        first: (Option<&'p [u8]>, Carried<'p>),
        mut items: Items<'p>,
        memo: &mut Memo,
    ) -> Items<'p> {
        let router = &mut self.router;
        let services = &mut self.services;
        let (mut shown, mut carried) = first;
        let mut batch = DeliveryBatch::new(carried.scope, carried.publisher);
        loop {
            self.history.tally.runs_from_lanes += u64::from(shown.is_none());
            // A message that the batch cannot take is routed on its own.
            if !router.receive_in_delivery_batch(&mut batch, shown, &carried.uniform.first, memo) {
                match shown {
                    Some(shown) => services.receive_shown(router, shown, &carried, memo),
                    None if router.receive(&carried, memo).is_some() => {}
                    None => _ = services.receive(router, &carried, memo),
                }
            }
            if router.is_spent() {
                return items;
            }
            let Some(next) = items.next_in_delivery_batch() else {
                return items;
            };
            (shown, carried) = next;
            router.charge(price::OPERATION);
            if !batch.is_of(carried.scope, carried.publisher) {
                batch = DeliveryBatch::new(carried.scope, carried.publisher);
            }
        }
    }
}
