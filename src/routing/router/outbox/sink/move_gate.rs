//! Gates that filter the input of a sink (the queue of a session without a socket), for streams
//! that migrate to another shard. *Per migration, not per message.*
//!
//! During a migration, a stream has subscriptions on two shards. One gate admits the messages from
//! some source shards, and the other gate admits the rest.
//!
//! A queue group delivers a message to only one of the two. So the old shard's member rejects the
//! message when its gate is closed, and the group picks another member. The new shard's member has
//! no gate.

use crate::router::Outboxes;
use trunkline_base::ids::{ShardId, ShardSet, Slot};

/// Decides which messages a set of a sink's subscriptions accepts.
#[derive(Debug)]
pub struct SinkGate {
    /// An identifier chosen by the session.
    pub id: u64,
    /// The keys of the gated subscriptions.
    pub keys: Vec<u64>,
    /// The subset of `keys` that are queue group members.
    pub queue_member_keys: Vec<u64>,
    /// The source shards whose messages pass the gate.
    pub admitted: ShardSet,
}

/// Returns `None` if the subscription `key` accepts a message from `source`.
/// Otherwise, the message is for the subscription's counterpart on another shard. `Some(true)`
/// means that the counterpart gets its own copy. `Some(false)` means that the queue group must
/// redirect this one.
#[cold]
pub(super) fn check_gates(gates: &[SinkGate], key: u64, source: ShardId) -> Option<bool> {
    let mut closed = gates.iter().filter(|gate| !gate.admitted.contains(source));
    let gate = closed.find(|gate| gate.keys.contains(&key))?;
    Some(!gate.queue_member_keys.contains(&key))
}

impl Outboxes {
    pub fn add_sink_gate(&mut self, slot: Slot, gate: SinkGate) {
        let gates = &mut self.sinks.get_mut(slot).gates;
        let is_new = gates.iter().all(|other| other.id != gate.id);
        assert!(is_new, "a stream has two gates on one shard");
        gates.push(gate);
    }

    /// The set of shards that a gate admits, for modification.
    pub fn sink_gate(&mut self, slot: Slot, id: u64) -> &mut ShardSet {
        let mut gates = self.sinks.get_mut(slot).gates.iter_mut();
        let gate = gates
            .find(|gate| gate.id == id)
            .expect("a gate exists until its migration ends");
        &mut gate.admitted
    }

    pub fn remove_sink_gate(&mut self, slot: Slot, id: u64) {
        self.sinks.get_mut(slot).gates.retain(|gate| gate.id != id);
    }

    /// Applies [`check_gates`] to the current message and one of a sink's subscriptions.
    pub(in crate::router) fn check_sink_gates(&self, slot: Slot, key: u64) -> Option<bool> {
        check_gates(&self.sinks.get(slot)?.gates, key, self.source_shard)
    }
}
