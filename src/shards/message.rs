//! The messages that the parts of a server send to a shard as values, in order with NATS messages.
//!
//! `routing` cannot name the types of JetStream, so a lane carries a [`ShardMessage`] as an opaque
//! box. Only this file creates and opens such a box.

use std::any::Any;
use trunkline_base::ids::{AccountId, ShardId};
use trunkline_consensus::Frame;
use trunkline_consensus::link::Address;
use trunkline_jetstream::cluster::ToCoordinator;
use trunkline_jetstream::host::HostMessage;
use trunkline_jetstream::ids::StreamId;
use trunkline_routing::lanes::Lanes;
use trunkline_routing::router::{LinkControl, ThrottleNotice};
use trunkline_routing::services::Requester;
use trunkline_wal::WalMessage;

/// A message for a part of a shard. It travels together with the account that it concerns.
#[derive(Debug)]
#[allow(
    clippy::large_enum_variant,
    reason = "a lane boxes the whole message, so a boxed variant would be allocated twice"
)]
pub(crate) enum ShardMessage {
    Host(HostMessage),
    Coordinator(ToCoordinator),
    Wal(WalMessage),
    Switch(Switch),
    /// A Raft frame that arrived on a shard that does not host its stream.
    Frame(Address, Frame),
    Placement(ReplicaPlacement),
    Throttle(ThrottleNotice),
    Link(LinkControl),
    Requester(Requester),
}

/// Marks the point from which the messages of shard `sender` for a stream go to the stream's new
/// shard.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Switch {
    pub(crate) stream: StreamId,
    pub(crate) from: ShardId,
    pub(crate) to: ShardId,
    pub(crate) sender: ShardId,
}

/// Reports that a stream's replica was added to or removed from a shard of this server.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplicaPlacement {
    pub(crate) stream: u64,
    pub(crate) shard: ShardId,
    pub(crate) is_hosted: bool,
}

impl ShardMessage {
    /// Sends the message to another shard.
    pub(crate) fn send(self, lanes: &mut Lanes, to: ShardId, account: AccountId) {
        lanes.send_host_message(to, account, Box::new(self));
    }

    /// Opens a box from a lane. `routing` cannot name this enum, so it sends its two kinds bare.
    pub(crate) fn from_lane(value: Box<dyn Any + Send>) -> ShardMessage {
        value
            .downcast()
            .map(|message| *message)
            .or_else(|value| value.downcast().map(|control| ShardMessage::Link(*control)))
            .or_else(|value| value.downcast().map(|info| ShardMessage::Requester(*info)))
            .expect("a lane carries no other type")
    }
}
