//! Tracks which shard hosts each stream of an account. *Control path.*
//!
//! A new stream goes to the shard with the fewest streams of its account, preferring the shard of
//! the frontend (the part that takes the account's API requests). So an account with one stream
//! uses one shard, and a shard without streams needs no host (the part that runs the account's
//! streams there). The placement is not persisted: every start chooses again, and a stream may move
//! later because of its load.
//!
//! With `placement: pack`, only the first few shards are candidates besides the frontend's. Streams
//! on one shard share their fsyncs, and a shard without streams can stay on standby.

use crate::config::StreamConfig;
use crate::ids::StreamId;
use std::collections::BTreeMap;
use trunkline_base::ids::ShardId;

/// With `placement: pack`, streams start on at least this many shards. A fourth would end the
/// standby of the fifth.
const PACKED_SHARDS_MIN: usize = 3;
/// The streams per shard beyond which they start on more shards, because moving hundreds of busy
/// streams would take many seconds.
const PACKED_STREAMS_MAX: usize = 32;

/// The shards on which streams can start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamShards {
    pub count: usize,
    /// Whether the server has `placement: pack`.
    pub is_packed: bool,
}

impl StreamShards {
    pub const ONE: StreamShards = StreamShards {
        count: 1,
        is_packed: false,
    };

    /// How many shards, from the first, are candidates for a stream that joins `streams` others.
    pub fn candidates(self, config: &StreamConfig, streams: usize) -> usize {
        if !self.packs(config) {
            return self.count;
        }
        let needed = streams / PACKED_STREAMS_MAX + 1;
        needed.max(PACKED_SHARDS_MIN).min(self.count)
    }

    /// The shard of the replicated stream with this ordinal. It is the same on all servers with as
    /// many shards.
    pub fn shard_of_ordinal(self, config: &StreamConfig, ordinal: u64) -> ShardId {
        let block = ordinal / PACKED_STREAMS_MAX as u64;
        let index = if !self.packs(config) || self.count <= PACKED_SHARDS_MIN {
            ordinal
        } else if block < PACKED_SHARDS_MIN as u64 {
            ordinal % PACKED_SHARDS_MIN as u64
        } else {
            block
        };
        ShardId(u8::try_from(index % self.count as u64).expect("a shard's index fits a byte"))
    }

    /// Mirrors, streams with sources, and the streams of services, whose names start with `$`,
    /// cannot move when they get busy. So they are spread from the start.
    fn packs(self, config: &StreamConfig) -> bool {
        self.is_packed && !config.has_origins() && !config.name.starts_with('$')
    }
}

/// The hosts of an account's streams.
#[derive(Debug)]
pub(crate) struct Placement {
    streams: BTreeMap<String, StreamLocation>,
    frontend: ShardId,
    shards: StreamShards,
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
    pub(crate) fn new(frontend: ShardId, shards: StreamShards) -> Placement {
        assert!(
            frontend.index() < shards.count,
            "the frontend is on a shard"
        );
        Placement {
            streams: BTreeMap::new(),
            frontend,
            shards,
            stream_counts: vec![None; shards.count],
        }
    }

    /// Chooses the shard for a new stream.
    pub(crate) fn choose(&self, config: &StreamConfig) -> ShardId {
        let candidates = self.shards.candidates(config, self.streams.len());
        let shards = (0..=u8::MAX).take(self.shards.count).map(ShardId);

        // `min_by_key` returns the first minimum, so starting at the frontend's shard makes it win
        // ties.
        shards
            .clone()
            .skip(self.frontend.index())
            .chain(shards)
            .filter(|shard| *shard == self.frontend || shard.index() < candidates)
            .min_by_key(|shard| self.stream_counts[shard.index()].unwrap_or(0))
            .unwrap_or(self.frontend)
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

    const PACKED: StreamShards = StreamShards {
        count: 64,
        is_packed: true,
    };

    /// The number of shards on which `count` streams start, by the catalog and by their ordinals.
    fn shards_used(count: u64, name: &str) -> [usize; 2] {
        let config = StreamConfig {
            name: name.to_owned(),
            ..StreamConfig::default()
        };
        let mut placement = Placement::new(ShardId(0), PACKED);
        let mut replicated = std::collections::BTreeSet::new();
        for number in 0..count {
            let host = placement.choose(&config);
            placement.insert(&number.to_string(), StreamId(number), host, true);
            replicated.insert(PACKED.shard_of_ordinal(&config, number));
        }
        [placement.hosts().count(), replicated.len()]
    }

    #[test]
    fn packed_streams_start_on_few_shards_unless_they_cannot_move() {
        assert_eq!(shards_used(64, "S"), [3, 3]);
        assert_eq!(shards_used(320, "S"), [10, 10]);
        assert_eq!(shards_used(5000, "S"), [64, 64]);
        assert_eq!(shards_used(8, "$MQTT"), [8, 8]);
    }

    #[test]
    fn streams_spread_from_the_front_and_fill_gaps() {
        let mut placement = Placement::new(
            ShardId(2),
            StreamShards {
                count: 3,
                is_packed: false,
            },
        );
        let add = |placement: &mut Placement, name: &str| {
            let host = placement.choose(&StreamConfig::default());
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
