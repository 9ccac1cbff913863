//! Receives consecutive messages that another shard packed into a delivery batch. *Hot path* for
//! stream messages.
//!
//! A delivery batch is a run of messages that a stream sends in one go. The recipient is looked up
//! here, once for all of them, because the other shard only knows that this shard has interest.

use super::ShardCounters;
use super::common::Common;
use trunkline_base::budget::cost;
use trunkline_routing::interest::CacheHint;
use trunkline_routing::lanes::{ForwardedMessages, Items, ReferencedMessage};
use trunkline_routing::router::DeliveryBatch;

/// Delivers `item` and the rest of its delivery batch in `items`, as far as the budget allows.
/// Returns the remaining items.
#[inline(never)]
pub(super) fn receive_delivery_batch<'p>(
    common: &mut Common,
    counters: &mut ShardCounters,
    mut stored_subject: Option<&'p [u8]>,
    mut item: ForwardedMessages<'p>,
    mut items: Items<'p>,
    cache_hint: &mut CacheHint,
) -> Items<'p> {
    let mut batch = DeliveryBatch::new(item.scope, item.publisher);
    loop {
        counters.batches_from_lanes += u64::from(stored_subject.is_none());

        // A message that the batch cannot take is routed on its own.
        let message = &item.uniform.first;
        let router = &mut common.router;
        if !router.receive_in_delivery_batch(&mut batch, stored_subject, message, cache_hint) {
            receive_unbatched(common, stored_subject, &item, cache_hint);
        }
        if common.router.is_spent() {
            return items;
        }

        let Some(next) = items.next_in_delivery_batch() else {
            return items;
        };
        (stored_subject, item) = next;
        common.router.charge(cost::OPERATION);
        if !batch.is_for(item.scope, item.publisher) {
            batch = DeliveryBatch::new(item.scope, item.publisher);
        }
    }
}

/// Formats and delivers a message whose payload is still in its stream's cache.
#[inline(never)]
pub(super) fn receive_by_reference(
    common: &mut Common,
    message: &ReferencedMessage<'_>,
    cache_hint: &mut CacheHint,
) {
    let router = &mut common.router;
    router.charge(message.payload.len() / cost::COPIED_BYTES_PER_STEP);
    if router.receive_by_reference(message, cache_hint) {
        return;
    }

    let tail = message.encode_tail();
    let forwarded = message.to_forwarded(&tail);
    receive_unbatched(common, message.shown_subject, &forwarded, cache_hint);
}

/// Routes one message of a stream on the general path.
fn receive_unbatched(
    common: &mut Common,
    stored_subject: Option<&[u8]>,
    message: &ForwardedMessages<'_>,
    cache_hint: &mut CacheHint,
) {
    let router = &mut common.router;
    let services = &mut common.services;
    if let Some(stored_subject) = stored_subject {
        services.receive_shown(router, stored_subject, message, cache_hint);
    } else if router.receive(message, cache_hint).is_none() {
        services.receive(router, message, cache_hint);
    }
}
