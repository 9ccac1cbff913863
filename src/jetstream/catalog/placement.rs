//! Tracks which shard hosts each stream of an account. *Control path.*
//!
//! A new stream goes to the shard with the fewest streams of its account, preferring the shard of
//! the frontend (the part that takes the account's API requests). So an account with one stream
//! uses one shard, and a shard without streams needs no host (the part that runs the account's
//! streams there). The placement is not persisted: every start chooses again, and a stream may move
//! later because of its load.

use crate::ids::StreamId;
use std::collections::BTreeMap;
use trunkline_base::ids::ShardId;

/// The hosts of an account's streams.
#[derive(Debug)]
pub(crate) struct Placement {
    streams: BTreeMap<String, Placed>,
    front: ShardId,
    /// The number of streams per shard. `None` if the shard has never had one.
    counts: Vec<Option<usize>>,
}

/// A stream's location.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Placed {
    pub(crate) id: StreamId,
    pub(crate) host: ShardId,
    /// Whether the stream has been opened, so that the catalog has its configuration.
    pub(crate) is_open: bool,
    /// Number of catalog requests that are waiting at the host for the stream to load.
    pub(crate) requests_away: usize,
}

impl Placement {
    pub(crate) fn new(front: ShardId, shards: usize) -> Placement {
        assert!(front.index() < shards, "the front is on a shard");
        Placement {
            streams: BTreeMap::new(),
            front,
            counts: vec![None; shards],
        }
    }

    /// Chooses the shard for a new stream.
    pub(crate) fn choose(&self) -> ShardId {
        let shards = || (0..=u8::MAX).take(self.counts.len()).map(ShardId);
        // `min_by_key` returns the first minimum, so starting at the frontend's shard makes it win
        // ties.
        let from_front = shards().skip(self.front.index()).chain(shards());
        let emptiest = from_front.min_by_key(|shard| self.counts[shard.index()].unwrap_or(0));
        emptiest.unwrap_or(self.front)
    }

    pub(crate) fn insert(&mut self, name: &str, id: StreamId, host: ShardId, is_open: bool) {
        let placed = Placed {
            id,
            host,
            is_open,
            requests_away: 0,
        };
        *self.counts[host.index()].get_or_insert(0) += 1;
        let before = self.streams.insert(name.to_owned(), placed);
        assert!(before.is_none(), "two streams have one name");
    }

    pub(crate) fn remove(&mut self, name: &str) -> Option<Placed> {
        let placed = self.streams.remove(name)?;
        *self.counts[placed.host.index()].get_or_insert(0) -= 1;
        Some(placed)
    }

    /// Records that a stream has moved to `host`.
    pub(crate) fn relocate(&mut self, name: &str, host: ShardId) {
        let placed = self.remove(name).expect("a stream is not deleted while it moves");
        *self.counts[host.index()].get_or_insert(0) += 1;
        let placed = Placed { host, ..placed };
        self.streams.insert(name.to_owned(), placed);
    }

    pub(crate) fn get(&self, name: &str) -> Option<Placed> {
        self.streams.get(name).copied()
    }

    /// The stream with this name, if its id is `id`.
    pub(crate) fn get_mut(&mut self, name: &str, id: StreamId) -> Option<&mut Placed> {
        self.streams.get_mut(name).filter(|placed| placed.id == id)
    }

    /// The shards that have ever had a stream.
    pub(crate) fn hosts(&self) -> impl Iterator<Item = ShardId> {
        let shards = (0..=u8::MAX).map(ShardId).zip(&self.counts);
        shards.filter_map(|(shard, count)| count.map(|_| shard))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_spread_from_the_front_and_fill_gaps() {
        let mut placement = Placement::new(ShardId(2), 3);
        let add = |placement: &mut Placement, name: &str| {
            let host = placement.choose();
            placement.insert(name, StreamId(0), host, true);
            host.0
        };
        assert_eq!(add(&mut placement, "A"), 2);
        assert_eq!(placement.hosts().collect::<Vec<_>>(), [ShardId(2)]);
        let hosts = ["B", "C", "D"].map(|name| add(&mut placement, name));
        assert_eq!(hosts, [0, 1, 2]);
        placement.remove("C");
        assert_eq!(add(&mut placement, "E"), 1);
    }
}
