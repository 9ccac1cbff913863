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
    streams: BTreeMap<String, StreamLocation>,
    frontend: ShardId,
    /// The number of streams per shard. `None` if the shard has never had one.
    stream_counts: Vec<Option<usize>>,
}

/// A stream's location.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StreamLocation {
    pub(crate) id: StreamId,
    pub(crate) host: ShardId,
    /// Whether the stream has been opened, so that the catalog has its configuration.
    pub(crate) is_open: bool,
    /// Number of catalog requests that are waiting at the host for the stream to load.
    pub(crate) requests_in_flight: usize,
}

impl Placement {
    pub(crate) fn new(frontend: ShardId, shard_count: usize) -> Placement {
        assert!(frontend.index() < shard_count, "the front is on a shard");
        Placement {
            streams: BTreeMap::new(),
            frontend,
            stream_counts: vec![None; shard_count],
        }
    }

    /// Chooses the shard for a new stream.
    pub(crate) fn choose(&self) -> ShardId {
        let shards = || (0..=u8::MAX).take(self.stream_counts.len()).map(ShardId);
        // `min_by_key` returns the first minimum, so starting at the frontend's shard makes it win
        // ties.
        let from_frontend = shards().skip(self.frontend.index()).chain(shards());
        let emptiest =
            from_frontend.min_by_key(|shard| self.stream_counts[shard.index()].unwrap_or(0));
        emptiest.unwrap_or(self.frontend)
    }

    pub(crate) fn insert(&mut self, name: &str, id: StreamId, host: ShardId, is_open: bool) {
        let location = StreamLocation {
            id,
            host,
            is_open,
            requests_in_flight: 0,
        };
        *self.stream_counts[host.index()].get_or_insert(0) += 1;
        let previous = self.streams.insert(name.to_owned(), location);
        assert!(previous.is_none(), "two streams have one name");
    }

    pub(crate) fn remove(&mut self, name: &str) -> Option<StreamLocation> {
        let location = self.streams.remove(name)?;
        *self.stream_counts[location.host.index()].get_or_insert(0) -= 1;
        Some(location)
    }

    /// Records that a stream has moved to `host`.
    pub(crate) fn relocate(&mut self, name: &str, host: ShardId) {
        let location = self
            .remove(name)
            .expect("a stream is not deleted while it moves");
        *self.stream_counts[host.index()].get_or_insert(0) += 1;
        let location = StreamLocation { host, ..location };
        self.streams.insert(name.to_owned(), location);
    }

    pub(crate) fn get(&self, name: &str) -> Option<StreamLocation> {
        self.streams.get(name).copied()
    }

    /// The stream with this name, if its id is `id`.
    pub(crate) fn get_mut(&mut self, name: &str, id: StreamId) -> Option<&mut StreamLocation> {
        self.streams
            .get_mut(name)
            .filter(|location| location.id == id)
    }

    /// The shards that have ever had a stream.
    pub(crate) fn hosts(&self) -> impl Iterator<Item = ShardId> {
        let shards = (0..=u8::MAX).map(ShardId).zip(&self.stream_counts);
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
