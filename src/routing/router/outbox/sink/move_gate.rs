//! Gates of a sink, for streams that move to another shard. *Per move, not per message.*
//!
//! During a move, a stream has subscriptions on two shards. Each gate lets in the messages that
//! come from some shards, and the other gate lets in the rest.
//!
//! A queue group gives a message to only one of the two. So the old shard's member refuses it when
//! its gate is closed, and the group hands it on. The new shard's member has no gate.

use crate::router::Outboxes;
use trunkline_base::ids::{ShardId, ShardSet, Slot};

/// Which messages some subscriptions of a sink take.
#[derive(Debug)]
pub struct SinkGate {
    /// The session chooses it.
    pub name: u64,
    /// The numbers of the subscriptions.
    pub keys: Vec<u64>,
    /// Those among them that are members of a queue group.
    pub members: Vec<u64>,
    pub lets_in: ShardSet,
}

/// `Some` if a message from `source` is for the subscription's twin on another shard. It says
/// whether the twin gets a copy of its own.
#[cold]
pub(super) fn keeps_out(gates: &[SinkGate], key: u64, source: ShardId) -> Option<bool> {
    let mut closed = gates.iter().filter(|gate| !gate.lets_in.contains(source));
    let gate = closed.find(|gate| gate.keys.contains(&key))?;
    Some(!gate.members.contains(&key))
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

    /// [`keeps_out`] for the present message and a subscription of a sink.
    pub(in crate::router) fn sink_keeps_out(&self, slot: Slot, key: u64) -> Option<bool> {
        keeps_out(&self.sinks.get(slot)?.gates, key, self.source)
    }
}
