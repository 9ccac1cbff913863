//! Counters and records of a shard's past connections.

use super::closed::ClosedConnections;
use super::ended::ClosedTrafficByAccount;
use super::slow::SlowConsumers;
use crate::session::settings::Settings;
use trunkline_routing::router::Traffic;

/// The closed connections of all shards may use this fraction of `memory_limit`.
const CLOSED_MEMORY_DIVISOR: u64 = 32;

#[derive(Debug)]
pub(super) struct History {
    pub(super) counters: ShardCounters,
    pub(super) closed: ClosedConnections,
    pub(super) closed_traffic: ClosedTrafficByAccount,
    pub(super) slow_consumers: SlowConsumers,
    /// Deliveries to closed connections that were not clients.
    pub(super) delivered_to_others: Traffic,
}

/// A shard's event counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShardCounters {
    pub connected: u64,
    /// The part of `connected` that came to the leaf node port.
    pub connected_as_leafs: u64,
    /// Leaf nodes that have logged in, and so stopped being clients.
    pub leafs_logged_in: u64,
    /// Clients that were closed as slow: for too many pending bytes, and for a missed write
    /// deadline.
    pub slow_consumers_pending: u64,
    pub slow_consumers_deadline: u64,
    /// Clients that were closed because they did not answer pings.
    pub stale: u64,
    /// Links that were closed as slow, and as stale, indexed by `LinkFamily`.
    pub slow_links: [u64; 3],
    pub stale_links: [u64; 3],
    pub pauses: u64,
    /// Connections whose session has ended.
    pub ended: u64,
    /// Connections that moved here from another shard, and from here to another.
    pub moved_in: u64,
    pub moved_out: u64,
    /// The number of parcels (the units in which other shards send messages) received, and of the
    /// message batches in them.
    pub parcels: u64,
    pub batches_from_lanes: u64,
}

impl History {
    /// The history of one of this many shards.
    pub(super) fn new(settings: &Settings, shards: usize) -> History {
        let share = settings.options.memory.bytes / CLOSED_MEMORY_DIVISOR / shards as u64;
        let bytes_max = usize::try_from(share).unwrap_or(usize::MAX);
        History {
            counters: ShardCounters::default(),
            closed: ClosedConnections::new(settings.closed_connections_max, bytes_max),
            closed_traffic: ClosedTrafficByAccount::default(),
            slow_consumers: SlowConsumers::default(),
            delivered_to_others: Traffic::default(),
        }
    }
}

impl ShardCounters {
    /// Number of clients whose sessions have not ended.
    pub(super) fn client_count(&self) -> usize {
        let arrivals = self.connected + self.moved_in;
        usize::try_from(arrivals - self.leafs_logged_in - self.ended - self.moved_out)
            .unwrap_or(usize::MAX)
    }
}
