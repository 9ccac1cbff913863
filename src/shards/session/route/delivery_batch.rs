//! Batches a route's consecutive messages for one client: JetStream deliveries and replies. *Hot
//! path* in a cluster.
//!
//! Invariant: a route's delivery batch ends when the current input has been handled, and at every
//! operation that is not a message, because interest may change then.

use super::Route;
use trunkline_base::ids::AccountId;
use trunkline_base::limits::SHARED_TAIL_BYTES;
use trunkline_base::subject::INBOX_PREFIX;
use trunkline_protocols::protocol::message::UniformBatch;
use trunkline_protocols::protocol::route::QueueGroups;
use trunkline_protocols::protocol::tail::Tail;
use trunkline_routing::interest::{Audience, Scope};
use trunkline_routing::links::LinkKind;
use trunkline_routing::router::{DeliveryBatch, Router};

impl Route {
    /// Routes a message in the route's delivery batch. Returns whether it was delivered that way.
    #[inline(never)]
    pub(super) fn route_in_delivery_batch(
        &mut self,
        account: AccountId,
        groups: QueueGroups<'_>,
        subjects: (&[u8], Option<&[u8]>),
        tail: &impl Tail,
        router: &mut Router,
    ) -> bool {
        if self.kind != LinkKind::Route || !groups.is_empty() {
            return false;
        }

        // Start a new batch if the current one is for another account or sender.
        let scope = Scope::new(account, Audience::ROUTED);
        let sender = self.sender(router);
        self.delivery_batch
            .take_if(|batch| !batch.is_for(scope, sender));
        let batch = self
            .delivery_batch
            .get_or_insert_with(|| DeliveryBatch::new(scope, sender));
        router.publish_in_delivery_batch(batch, subjects, tail, &mut self.cache_hint) == Some(true)
    }
}

/// Whether `uniform` is a single small reply. A large reply is better sent from its receive buffer.
#[inline]
pub(super) fn is_small_reply(uniform: &UniformBatch<'_>) -> bool {
    let first = &uniform.first;
    first.subject.starts_with(INBOX_PREFIX)
        && uniform.count == 1
        && first.tail.len() < SHARED_TAIL_BYTES
}
