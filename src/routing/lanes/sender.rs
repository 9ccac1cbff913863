//! Who has published a message. *Hot path.*

use trunkline_configuration::base::ids::{ConnectionId, ShardId, Slot};

/// The publisher of a message, on any shard: a connection, or the server itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sender {
    pub shard: ShardId,
    /// [`NO_CONNECTION`] for the server.
    pub(super) connection: ConnectionId,
}

/// An `Option` would take more room in every message on a lane.
const NO_CONNECTION: ConnectionId = ConnectionId {
    slot: Slot(u32::MAX),
    reuse: u32::MAX,
};

impl Sender {
    #[inline]
    pub const fn new(shard: ShardId, connection: ConnectionId) -> Sender {
        Sender { shard, connection }
    }

    /// The server itself, on one of its shards. It has no subscriptions, and cannot be paused.
    pub const fn server(shard: ShardId) -> Sender {
        Sender::new(shard, NO_CONNECTION)
    }

    /// `None` for the server.
    pub fn connection(self) -> Option<ConnectionId> {
        Some(self.connection).filter(|connection| *connection != NO_CONNECTION)
    }

    /// The slot of its connection. No connection has the slot of the server.
    #[inline]
    pub fn slot(self) -> Slot {
        self.connection.slot
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_server_is_no_connection() {
        let slot = Slot(3);
        let id = ConnectionId { slot, reuse: 1 };
        let client = Sender::new(ShardId(2), id);
        assert_eq!((client.connection(), client.slot()), (Some(id), slot));
        assert_eq!(Sender::server(ShardId(2)).connection(), None);
    }
}
