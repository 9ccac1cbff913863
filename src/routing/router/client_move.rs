//! Subscriptions and messages of connections that migrate to another shard. *Per migration, not per
//! message.*

use super::outbox::GateVerdict;
use super::{MovedOutbox, NewSubscription, Outboxes, Router, SubscriptionId};
use crate::interest::{Answer, Recipients};
use trunkline_base::ids::Slot;

impl Router {
    /// Adds a subscription whose connection migrated from another shard.
    pub fn subscribe_moved(&mut self, request: &NewSubscription<'_>) -> SubscriptionId {
        self.update_interest(|interest, mut announce| {
            interest.subscribe_moved(request, &mut announce)
        })
    }

    /// See [`Outboxes::prepend_moved_outbox`]. For a link to another server, the link's own size
    /// limit applies.
    pub fn prepend_moved_outbox(&mut self, slot: Slot, moved_outbox: MovedOutbox) {
        self.counters.dropped_slow += match self.links.get(slot) {
            Some(link) => link.with_limit(&mut self.outboxes, |outboxes| {
                outboxes.prepend_moved_outbox(slot, moved_outbox)
            }),
            None => self.outboxes.prepend_moved_outbox(slot, moved_outbox),
        };
    }

    /// Adds deliveries that a connection's subscription received on another shard.
    pub fn add_migrated_deliveries(&mut self, id: SubscriptionId, slot: Slot, deliveries: u64) {
        self.interest.add_migrated_deliveries(id, slot, deliveries);
    }
}

/// Whether a recipient in `answer` (a lookup result) is migrating, and therefore receives the
/// message from the other shard.
#[cold]
pub(super) fn has_migrating_recipient(answer: &Answer, outboxes: &Outboxes) -> bool {
    let is_on_other_shard = |slot| match outboxes.gate_verdict(slot) {
        GateVerdict::OldShard => true,
        // The new shard counts only if it gets a copy. If the connection has closed there, it may
        // get none.
        GateVerdict::NewShard(shard) => answer.shards().contains(shard),
        GateVerdict::Admit | GateVerdict::Closing => false,
    };

    match answer.recipients() {
        Recipients::None | Recipients::Shards(_) => false,
        Recipients::One { slot, .. } => is_on_other_shard(*slot),
        Recipients::Many(fanout) => {
            let mut targets = fanout.targets.iter();
            targets.any(|target| is_on_other_shard(target.slot))
        }
    }
}
