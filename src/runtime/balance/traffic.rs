//! Estimates each connection's share of a shard's work in the current window. *Hot path: once per
//! receive and per send.*
//!
//! A receive or send weighs 1, plus 1 per [`WEIGHT_BYTES`]. Sends count because a subscriber causes
//! work even though it publishes almost nothing. Weights are only compared with each other.

use super::Connections;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use trunkline_base::cold::SortCold;
use trunkline_base::ids::{ConnectionId, ShardId};

/// The number of bytes that cost about as much as a system call.
pub(super) const WEIGHT_BYTES: usize = 2048;
/// The number of busiest connections from which a shard chooses those to move.
const MAX_CANDIDATES: usize = 8192;

#[derive(Debug, Default)]
pub(super) struct Traffic {
    by_slot: Vec<Weights>,
    /// The connections with a nonzero weight.
    active: Vec<ConnectionId>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Weights {
    received: u32,
    sent: u32,
}

impl Traffic {
    #[inline]
    pub(super) fn add_received(&mut self, id: ConnectionId, bytes: usize) {
        let weights = self.activate(id);
        weights.received = weights.received.saturating_add(weight_of(bytes));
    }

    #[inline]
    pub(super) fn add_sent(&mut self, id: ConnectionId, bytes: usize) {
        let weights = self.activate(id);
        weights.sent = weights.sent.saturating_add(weight_of(bytes));
    }

    /// Starts the next window.
    pub(super) fn clear(&mut self) {
        for id in self.active.drain(..) {
            self.by_slot[id.slot.index()] = Weights::default();
        }
    }

    /// Whether there is more to split than a single connection, or a single publisher with its
    /// subscriber.
    pub(super) fn is_divisible(&self) -> bool {
        self.active.len() > 2 || self.publishers().count() == 2
    }

    /// Discards the send weights, so that a connection that only receives messages has no weight.
    pub(super) fn clear_sends(&mut self) {
        for id in &self.active {
            self.by_slot[id.slot.index()].sent = 0;
        }
    }

    /// Returns the busiest connections, busiest first, with each one's part of `load`. `load` is in
    /// thousandths, and the parts are in millionths. A publisher's only recipient counts as part of
    /// that publisher, unless the recipient has published too. This modifies the weights, so the
    /// window must be over.
    pub(super) fn split_load(
        &mut self,
        load: u64,
        connections: &impl Connections,
    ) -> Vec<(ConnectionId, u64)> {
        for id in &self.active {
            if self.by_slot[id.slot.index()].received > 0
                && let Some(recipient) = connections.recipient_of(*id)
                && let Some(recipient_weights) = self.by_slot.get_mut(recipient.slot.index())
                && recipient_weights.received == 0
            {
                let sent = std::mem::take(&mut recipient_weights.sent);
                let publisher_weights = &mut self.by_slot[id.slot.index()];
                publisher_weights.sent = publisher_weights.sent.saturating_add(sent);
            }
        }

        let weigh = |id: &ConnectionId| {
            let Weights { received, sent } = self.by_slot[id.slot.index()];
            let weight = u64::from(received) + u64::from(sent);
            (weight > 0).then_some((*id, weight))
        };
        let mut shares: Vec<_> = self.active.iter().filter_map(weigh).collect();
        let total: u64 = shares.iter().map(|(_, weight)| weight).sum();

        // Keep the heaviest connections, and scale their weights to shares of the load.
        if shares.len() > MAX_CANDIDATES {
            shares.select_nth_unstable_by_key(MAX_CANDIDATES, |(_, weight)| Reverse(*weight));
            shares.truncate(MAX_CANDIDATES);
        }
        shares.sort_cold_by_key(|(_, weight)| Reverse(*weight));
        for (_, weight) in &mut shares {
            *weight = weight.saturating_mul(1000 * load) / total;
        }
        shares
    }

    /// Adds to `moves` the recipients of the moving connections, unless they also communicate with
    /// a connection that stays. If a recipient stayed behind, each message to it would have to
    /// cross between shards.
    pub(super) fn add_recipients(
        &self,
        moves: &mut Vec<(ConnectionId, ShardId)>,
        connections: &impl Connections,
    ) {
        let moving: BTreeSet<_> = moves.iter().map(|(id, _)| id.slot).collect();
        let mut followers = BTreeMap::new();
        for (id, to) in &*moves {
            if let Some(recipient) = connections.recipient_of(*id)
                && !moving.contains(&recipient.slot)
            {
                followers.entry(recipient.slot).or_insert((recipient, *to));
            }
        }
        if followers.is_empty() {
            return;
        }

        for id in self.publishers().filter(|id| !moving.contains(&id.slot)) {
            followers.remove(&id.slot);
            if let Some(recipient) = connections.recipient_of(id) {
                followers.remove(&recipient.slot);
            }
        }

        moves.extend(followers.into_values());
    }

    /// The connections from which bytes were received.
    fn publishers(&self) -> impl Iterator<Item = ConnectionId> {
        let active = self.active.iter().copied();
        active.filter(|id| self.by_slot[id.slot.index()].received > 0)
    }

    #[inline]
    fn activate(&mut self, id: ConnectionId) -> &mut Weights {
        let index = id.slot.index();
        if self.by_slot.len() <= index {
            self.by_slot.resize(index + 1, Weights::default());
        }
        if self.by_slot[index] == Weights::default() {
            self.active.push(id);
        }
        &mut self.by_slot[index]
    }
}

#[inline]
fn weight_of(bytes: usize) -> u32 {
    u32::try_from(1 + bytes / WEIGHT_BYTES).unwrap_or(u32::MAX)
}
