//! Receives consecutive messages that another shard packed into a delivery batch. *Hot path* for
//! stream messages.
//!
//! A delivery batch is a run of messages that a stream sends in one go. The recipient is looked up
//! here, once for all of them, because the other shard only knows that this shard has interest.

use super::sessions::Sessions;
use trunkline_base::budget::cost;
use trunkline_routing::interest::CacheHint;
use trunkline_routing::lanes::{ForwardedMessages, Items, ReferencedMessage};
use trunkline_routing::router::{DeliveryBatch, Router};
use trunkline_routing::services::Services;

impl Sessions {
    /// Delivers `first` (a message with its stored subject, if any), and the rest of its delivery
    /// batch in `items`, as far as the budget allows. Returns the remaining items.
    #[inline(never)]
    pub(super) fn receive_delivery_batch<'p>(
        &mut self,
        first: (Option<&'p [u8]>, ForwardedMessages<'p>),
        mut items: Items<'p>,
        cache_hint: &mut CacheHint,
    ) -> Items<'p> {
        let router = &mut self.router;
        let services = &mut self.services;
        let (mut stored_subject, mut item) = first;
        let mut batch = DeliveryBatch::new(item.scope, item.publisher);
        loop {
            self.history.counters.batches_from_lanes += u64::from(stored_subject.is_none());
            // A message that the batch cannot take is routed on its own.
            if !router.receive_in_delivery_batch(
                &mut batch,
                stored_subject,
                &item.uniform.first,
                cache_hint,
            ) {
                receive_unbatched(router, services, stored_subject, &item, cache_hint);
            }
            if router.is_spent() {
                return items;
            }
            let Some(next) = items.next_in_delivery_batch() else {
                return items;
            };
            (stored_subject, item) = next;
            router.charge(cost::OPERATION);
            if !batch.is_for(item.scope, item.publisher) {
                batch = DeliveryBatch::new(item.scope, item.publisher);
            }
        }
    }

    /// Formats and delivers a message whose payload is still in its stream's cache.
    #[inline(never)]
    pub(super) fn receive_by_reference(
        &mut self,
        message: &ReferencedMessage<'_>,
        cache_hint: &mut CacheHint,
    ) {
        let router = &mut self.router;
        router.charge(message.payload.len() / cost::COPIED_BYTES_PER_STEP);
        if router.receive_by_reference(message, cache_hint) {
            return;
        }

        let tail = message.encode_tail();
        let forwarded = message.to_forwarded(&tail);
        let services = &mut self.services;
        receive_unbatched(
            router,
            services,
            message.shown_subject,
            &forwarded,
            cache_hint,
        );
    }
}

/// Routes one message of a stream on the general path.
fn receive_unbatched(
    router: &mut Router,
    services: &mut Services,
    stored_subject: Option<&[u8]>,
    message: &ForwardedMessages<'_>,
    cache_hint: &mut CacheHint,
) {
    if let Some(stored_subject) = stored_subject {
        services.receive_shown(router, stored_subject, message, cache_hint);
    } else if router.receive(message, cache_hint).is_none() {
        services.receive(router, message, cache_hint);
    }
}
