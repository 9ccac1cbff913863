//! Switches the traffic of a moving stream from its old shard to its new one. *Per move.*
//!
//! This uses the protocol for moving connections (`shard::connection_move`, which has the proof),
//! applied to some of a host's subscriptions. The new shard subscribes, and sends a [`Switch`]
//! to all other shards. Each of them forwards it to the old and the new shard. On each lane (the
//! queue from one shard to another), messages before the `Switch` are for the old shard, and those
//! after it for the new one.

use super::Host;
use crate::message::{ShardMessage, Switch};
use crate::session::role::Context;
use crate::shard::storage::port::Port;
use trunkline_base::ids::ShardSet;
use trunkline_jetstream::host::{Gate, HostMessage};
use trunkline_jetstream::ids::StreamId;
use trunkline_jetstream::interest::InterestId;
use trunkline_routing::router::{Router, SinkGate};

/// Adds or removes a gate, which admits a stream's messages from some source shards only.
pub(super) fn change_gate(change: Gate, port: &Port, router: &mut Router) {
    let slot = port.id.slot;
    match change {
        Gate::Leaving { stream, interests } => {
            let gate = new_gate(port, stream, &interests, router.lanes.all_shards());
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
            let gate = new_gate(port, stream, &interests, ShardSet::single(to));
            router.outboxes.add_sink_gate(slot, gate);

            let switch = Switch {
                stream,
                from,
                to,
                sender: to,
            };
            for peer in router.lanes.peers() {
                ShardMessage::Switch(switch).send(&mut router.lanes, peer, port.account);
            }
        }
        Gate::Remove { stream } => router.outboxes.remove_sink_gate(slot, stream.0),
    }
}

fn new_gate(
    port: &Port,
    stream: StreamId,
    interests: &[InterestId],
    admitted: ShardSet,
) -> SinkGate {
    let shared = interests.iter().filter(|id| port.is_shared(**id));
    SinkGate {
        id: stream.0,
        keys: interests.iter().map(|id| id.0).collect(),
        queue_member_keys: shared.map(|id| id.0).collect(),
        admitted,
    }
}

impl Host {
    /// Records that a shard, possibly this one, has switched. The stream is either leaving this
    /// shard or arriving on it.
    pub(in crate::shard::storage) fn handle_switch(
        &mut self,
        switch: Switch,
        context: &mut Context<'_>,
    ) {
        let slot = self.port.id.slot;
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
            if *admitted_shards != lanes.all_shards() {
                return;
            }
            outboxes.remove_sink_gate(slot, stream.0);
        }

        // All shards have switched.
        self.queue_host_message(HostMessage::switched(stream), context);
    }
}
