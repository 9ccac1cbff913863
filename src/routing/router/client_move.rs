//! Subscriptions and messages of connections that migrate to another shard. *Per migration, not per
//! message.*

use super::outbox::GateVerdict;
use super::{MovedOutbox, NewSubscription, Outboxes, Router, SubscriptionId};
use crate::interest::{Answer, Recipients};
use trunkline_base::ids::Slot;

impl Router {
    /// Adds a subscription whose connection migrated from another shard.
    pub fn subscribe_moved(&mut self, wish: &NewSubscription<'_>) -> SubscriptionId {
        self.change(|interest, mut announce| interest.subscribe_moved(wish, &mut announce))
    }

    /// See [`Outboxes::prepend_moved_outbox`]. For a link to another server, the link's own size
    /// limit applies.
    pub fn add_rest(&mut self, slot: Slot, rest: MovedOutbox) {
        match self.links.get(slot) {
            Some(link) => link.fill(&mut self.outboxes, |all| all.add_rest(slot, rest)),
            None => self.outboxes.add_rest(slot, rest),
        }
    }

    /// Adds deliveries that a connection's subscription received on another shard.
    pub fn count_earlier(&mut self, id: SubscriptionId, slot: Slot, deliveries: u64) {
        self.interest.count_earlier(id, slot, deliveries);
    }
}

/// Whether a recipient in `answer` (a lookup result) is migrating, and therefore receives the
/// message from the other shard.
#[cold]
pub(super) fn is_for_moving(answer: &Answer, outboxes: &Outboxes) -> bool {
    let is_elsewhere = |slot| match outboxes.passage(slot) {
        GateVerdict::OldShard => true,
        // The new shard counts only if it gets a copy. If the connection has closed there, it may
        // get none.
        GateVerdict::NewShard(shard) => answer.shards().contains(shard),
        GateVerdict::Here | GateVerdict::None => false,
    };
    match answer.recipients() {
        Recipients::None | Recipients::Shards(_) => false,
        Recipients::One { slot, .. } => is_elsewhere(*slot),
        Recipients::Many(fanout) => {
            let mut targets = fanout.targets.iter();
            targets.any(|target| is_elsewhere(target.slot))
        }
    }
}
