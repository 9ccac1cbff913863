//! Switches the traffic of a moving stream from its old shard to its new one. *Per move.*
//!
//! This uses the protocol for moving connections (`shard::connection_move`, which has the proof),
//! applied to some of a session's subscriptions. The new shard subscribes, and sends a [`Switch`]
//! to all other shards. Each of them forwards it to the old and the new shard. On each lane (the
//! queue from one shard to another), messages before the `Switch` are for the old shard, and those
//! after it for the new one.

use super::JetStreamSession;
use crate::message::{ShardMessage, Switch};
use crate::session::port::Port;
use crate::session::role::Context;
use trunkline_base::ids::{AccountId, ShardSet, Slot};
use trunkline_jetstream::host::{Gate, HostMessage};
use trunkline_jetstream::ids::StreamId;
use trunkline_jetstream::interest::InterestId;
use trunkline_routing::lanes::Lanes;
use trunkline_routing::router::{Router, SinkGate};

/// Adds or removes a gate, which admits a stream's messages from some source shards only.
pub(super) fn change_gate(
    change: Gate,
    port: &Port,
    account: AccountId,
    slot: Slot,
    router: &mut Router,
) {
    let gate = |stream: StreamId, interests: Vec<InterestId>, admitted_shards| SinkGate {
        id: stream.0,
        keys: interests.iter().map(|id| id.0).collect(),
        queue_member_keys: (interests
            .iter()
            .filter(|id| port.is_shared(**id))
            .map(|id| id.0))
        .collect(),
        admitted: admitted_shards,
    };

    match change {
        Gate::Leaving { stream, interests } => {
            let gate = gate(stream, interests, all_shards(&router.lanes));
            router.outboxes.add_sink_gate(slot, gate);
        }
        Gate::Arriving {
            stream,
            mut interests,
            from,
        } => {
            // The new shard's queue group members have no gate.
            interests.retain(|id| !port.is_shared(*id));
            let to = router.lanes.shard();
            let mut admitted_shards = ShardSet::EMPTY;
            admitted_shards.insert(to);
            let gate = gate(stream, interests, admitted_shards);
            router.outboxes.add_sink_gate(slot, gate);
            let switch = Switch {
                stream,
                from,
                to,
                sender: to,
            };
            for peer in router.lanes.peers() {
                ShardMessage::Switch(switch).send(&mut router.lanes, peer, account);
            }
        }
        Gate::Remove { stream } => router.outboxes.remove_sink_gate(slot, stream.0),
    }
}

impl JetStreamSession {
    /// Records that a shard, possibly this one, has switched. The stream is either leaving this
    /// shard or arriving on it.
    pub(crate) fn handle_switch(&mut self, switch: Switch, context: &mut Context<'_>) {
        let slot = self.endpoint.id.slot;
        let stream = switch.stream;
        let lanes = &context.router.lanes;
        let outboxes = &mut context.router.outboxes;
        let admitted_shards = outboxes.sink_gate(slot, stream.0);
        if lanes.shard() == switch.from {
            admitted_shards.remove(switch.sender);
            if !admitted_shards.is_empty() {
                return;
            }
        } else {
            admitted_shards.insert(switch.sender);
            if *admitted_shards != all_shards(lanes) {
                return;
            }
            outboxes.remove_sink_gate(slot, stream.0);
        }
        self.queue_host_message(HostMessage::switched(stream), context);
    }
}

fn all_shards(lanes: &Lanes) -> ShardSet {
    let mut shards = ShardSet::EMPTY;
    for shard in lanes.peers().chain([lanes.shard()]) {
        shards.insert(shard);
    }
    shards
}
