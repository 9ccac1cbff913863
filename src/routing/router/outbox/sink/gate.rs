//! Gates of a sink, for streams that move to another shard. *Per move, not per message.*
//!
//! During a move, a stream has subscriptions on two shards. Each gate lets in the messages that
//! come from some shards, and the other gate lets in the rest.

use crate::router::Outboxes;
use trunkline_base::ids::{ShardId, ShardSet, Slot};

/// Which messages some subscriptions of a sink take.
#[derive(Debug)]
pub struct SinkGate {
    /// The session chooses it.
    pub name: u64,
    /// The numbers of the subscriptions.
    pub keys: Vec<u64>,
    pub lets_in: ShardSet,
}

/// Whether a message from `source` is for the subscription's twin on another shard.
#[cold]
pub(super) fn keeps_out(gates: &[SinkGate], key: u64, source: ShardId) -> bool {
    let mut closed = gates.iter().filter(|gate| !gate.lets_in.contains(source));
    closed.any(|gate| gate.keys.contains(&key))
}

impl Outboxes {
    pub fn add_sink_gate(&mut self, slot: Slot, gate: SinkGate) {
        let gates = &mut self.sinks.of(slot).gates;
        let is_new = gates.iter().all(|other| other.name != gate.name);
        assert!(is_new, "a stream has two gates on one shard");
        gates.push(gate);
    }

    /// The shards whose messages a gate lets in, to change them.
    pub fn sink_gate(&mut self, slot: Slot, name: u64) -> &mut ShardSet {
        let mut gates = self.sinks.of(slot).gates.iter_mut();
        let gate = gates.find(|gate| gate.name == name);
        &mut gate.expect("the gate stays during its move").lets_in
    }

    pub fn remove_sink_gate(&mut self, slot: Slot, name: u64) {
        self.sinks.of(slot).gates.retain(|gate| gate.name != name);
    }

    /// Whether a gate keeps the present message from a subscription of a sink.
    pub(in crate::router) fn sink_keeps_out(&self, slot: Slot, key: u64) -> bool {
        let sink = self.sinks.get(slot);
        sink.is_some_and(|sink| keeps_out(&sink.gates, key, self.source))
    }
}
