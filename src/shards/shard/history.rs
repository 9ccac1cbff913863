//! What has become of the connections of a shard.

use super::closed::Closed;
use super::ended::EndedByAccount;
use super::slow::SlowConsumers;
use trunkline_routing::router::Traffic;

#[derive(Debug)]
pub(super) struct History {
    pub(super) tally: Tally,
    pub(super) closed: Closed,
    pub(super) ended: EndedByAccount,
    pub(super) slow_consumers: SlowConsumers,
    /// Deliveries to connections that were no clients, and have ended.
    pub(super) delivered_to_others: Traffic,
}

/// What a shard has counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    pub connected: u64,
    /// Those of them that have come to the port for leaf nodes.
    pub connected_as_leafs: u64,
    /// Leaf nodes that have logged in, and are no clients since.
    pub linked: u64,
    pub slow_consumers_pending: u64,
    pub slow_consumers_deadline: u64,
    pub stale: u64,
    /// Links that were closed as slow, and as stale, by their `Family`.
    pub slow_links: [u64; 3],
    pub stale_links: [u64; 3],
    pub pauses: u64,
    /// Connections whose session is over.
    pub ended: u64,
    /// Connections that have moved here from another shard, and from here to another one.
    pub moved_here: u64,
    pub moved_away: u64,
    /// Parcels taken in from the other shards, and runs of messages in them.
    pub parcels: u64,
    pub runs_from_lanes: u64,
}

impl History {
    /// Remembers at most `closed_max` closed connections.
    pub(super) fn new(closed_max: usize) -> History {
        History {
            tally: Tally::default(),
            closed: Closed::new(closed_max),
            ended: EndedByAccount::default(),
            slow_consumers: SlowConsumers::default(),
            delivered_to_others: Traffic::default(),
        }
    }
}

impl Tally {
    /// Clients whose sessions are not over.
    pub(super) fn client_count(&self) -> usize {
        let came = self.connected + self.moved_here;
        usize::try_from(came - self.linked - self.ended - self.moved_away).unwrap_or(usize::MAX)
    }
}
