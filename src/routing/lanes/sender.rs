//! The identity of a message's publisher. *Hot path.*

use std::cmp::Ordering;
use trunkline_base::ids::{ConnectionId, ShardId, Slot};

/// The publisher of a message, on any shard: a session, a host, or the server itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sender {
    pub shard: ShardId,
    /// The top bits of the slot hold the [`Origin`]. A separate field would cost space and time in
    /// every message between shards.
    pub(super) connection: ConnectionId,
}

/// The kind of publisher. It is preserved when a message crosses to another shard or account,
/// except that `Link` becomes `Response` for the response of a service import.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    Client = 0,
    /// Another server.
    Link = 1,
    /// A stream or a consumer of this server.
    Stream = 2,
    /// An event or response from the server itself.
    Server = 3,
    /// Another server, as the sender of a service import response. Only this server was waiting for
    /// the response, and has mapped it into the requester's account. From there it is routed like a
    /// client's message, but the link that it arrived on can still be paused.
    Response = 4,
}

/// The number of bits for the slot. A shard has far fewer than 2^29 connections.
const SLOT_BITS: u32 = 29;
const SLOT_MAX: u32 = (1 << SLOT_BITS) - 1;

impl Sender {
    /// A client.
    #[inline]
    pub const fn new(shard: ShardId, connection: ConnectionId) -> Sender {
        Sender { shard, connection }
    }

    /// Another server, identified by the link on which the message arrived.
    #[inline]
    pub const fn link(shard: ShardId, connection: ConnectionId) -> Sender {
        Sender::with_origin(Origin::Link, shard, connection)
    }

    /// A host, which publishes on behalf of streams.
    #[inline]
    pub const fn stream(shard: ShardId, connection: ConnectionId) -> Sender {
        Sender::with_origin(Origin::Stream, shard, connection)
    }

    /// The server itself, on one of its shards. It has no subscriptions, and cannot be paused.
    pub const fn server(shard: ShardId) -> Sender {
        let slot = Slot(SLOT_MAX);
        let generation = u32::MAX;
        Sender::with_origin(Origin::Server, shard, ConnectionId { slot, generation })
    }

    #[inline]
    const fn with_origin(origin: Origin, shard: ShardId, mut connection: ConnectionId) -> Sender {
        connection.slot.0 |= (origin as u32) << SLOT_BITS;
        Sender { shard, connection }
    }

    #[inline]
    pub fn origin(self) -> Origin {
        match self.connection.slot.0 >> SLOT_BITS {
            0 => Origin::Client,
            1 => Origin::Link,
            2 => Origin::Stream,
            3 => Origin::Server,
            _ => Origin::Response,
        }
    }

    /// The sender to use when this sender's response enters the requester's account.
    pub fn for_response(self) -> Sender {
        match self.connection() {
            Some(link) if self.origin() == Origin::Link => {
                Sender::with_origin(Origin::Response, self.shard, link)
            }
            _ => self,
        }
    }

    /// The publisher's connection, without the origin bits. `None` for the server.
    pub fn connection(self) -> Option<ConnectionId> {
        let slot = self.slot();
        let generation = self.connection.generation;
        (self.origin() != Origin::Server).then_some(ConnectionId { slot, generation })
    }

    /// The connection's slot. The server's slot never belongs to a connection.
    #[inline]
    pub fn slot(self) -> Slot {
        Slot(self.connection.slot.0 & SLOT_MAX)
    }
}

impl Ord for Sender {
    fn cmp(&self, other: &Sender) -> Ordering {
        let key = |sender: &Sender| {
            (
                sender.shard,
                sender.connection.slot,
                sender.connection.generation,
            )
        };
        key(self).cmp(&key(other))
    }
}

impl PartialOrd for Sender {
    fn partial_cmp(&self, other: &Sender) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sender_keeps_its_origin_and_its_connection() {
        let shard = ShardId(2);
        let slot = Slot(3);
        let id = ConnectionId {
            slot,
            generation: 1,
        };
        for (sender, origin) in [
            (Sender::new(shard, id), Origin::Client),
            (Sender::link(shard, id), Origin::Link),
            (Sender::stream(shard, id), Origin::Stream),
            (Sender::new(shard, id).for_response(), Origin::Client),
            (Sender::link(shard, id).for_response(), Origin::Response),
        ] {
            let parts = (sender.origin(), sender.connection(), sender.slot());
            assert_eq!(parts, (origin, Some(id), slot));
        }
        let server = Sender::server(shard);
        assert_eq!(
            (server.origin(), server.connection()),
            (Origin::Server, None)
        );
    }
}
