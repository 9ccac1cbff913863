//! The identities under which clients without echo published before they moved to this shard. *Hot
//! path* only for the messages of such clients.
//!
//! A message names its publisher by shard and slot, which a move changes. A message that is
//! rerouted within a queue group can outlast the move, and must still not reach its publisher.

use std::collections::BTreeMap;
use trunkline_base::ids::{ConnectionId, Slot};
use trunkline_routing::lanes::Sender;

/// Maximum number of identities per client. A move takes three trips over the lanes, so no message
/// is in transit for this many.
const IDENTITIES_MAX: usize = 8;

#[derive(Debug, Default)]
pub(super) struct FormerSenders {
    current_ids: BTreeMap<Sender, ConnectionId>,
    /// Oldest first.
    by_slot: BTreeMap<Slot, Vec<Sender>>,
}

impl FormerSenders {
    /// The identities that a client has had once it has left as `sender`.
    pub(super) fn after_departure(&self, sender: Sender) -> Vec<Sender> {
        let mut senders = self
            .by_slot
            .get(&sender.slot())
            .cloned()
            .unwrap_or_default();
        if senders.len() == IDENTITIES_MAX {
            senders.remove(0);
        }
        senders.push(sender);
        senders
    }

    pub(super) fn insert(&mut self, id: ConnectionId, senders: Vec<Sender>) {
        if senders.is_empty() {
            return;
        }

        self.current_ids
            .extend(senders.iter().map(|sender| (*sender, id)));
        let previous = self.by_slot.insert(id.slot, senders);
        assert!(previous.is_none(), "the slot's last client has left");
    }

    /// Forgets a connection that receives no more messages here.
    pub(super) fn remove(&mut self, id: ConnectionId) {
        for sender in self.by_slot.remove(&id.slot).unwrap_or_default() {
            self.current_ids.remove(&sender);
        }
    }

    /// The connection on this shard that was `sender` before.
    #[inline]
    pub(super) fn current_id(&self, sender: Sender) -> Option<ConnectionId> {
        self.current_ids.get(&sender).copied()
    }
}
