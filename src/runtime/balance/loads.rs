//! The load of every shard, written by that shard and read by all. *Fifty times per second on a
//! busy shard, and once per connection.*
//!
//! A load is the fraction of time that a shard is busy, in thousandths. Work that is migrating to a
//! shard is added to that shard's load before the shard has measured it. Otherwise all shards would
//! choose the same target at once.
//!
//! With more shards than cores, each shard gets only a share of a core. Loads are then measured on
//! a clock that is slower by that factor ([`Loads::load_time`]). So eight shards on two cores
//! divide their work as they would on eight cores of a quarter of the speed.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_base::ids::ShardId;

/// How long a published load is valid. A shard that has published nothing for longer is asleep, and
/// its load reads as 0.
pub(super) const FRESH: Duration = Duration::from_millis(100);
/// How long a published stream load is valid.
pub(super) const STREAMS_FRESH: Duration = Duration::from_millis(300);

/// The loads of all shards. Clones share them.
#[derive(Clone, Debug)]
pub struct Loads {
    pub(super) shards: Board,
    /// The load caused by each shard's streams.
    pub(super) streams: Board,
    /// The numbers of cores and shards, if there are fewer cores than shards.
    core_share: Option<(u32, u32)>,
}

impl Loads {
    /// Creates the loads for `shards` shards that can use `cores` cores at once.
    pub fn new(shards: u8, cores: usize) -> Loads {
        let cores = u8::try_from(cores).ok().filter(|cores| *cores < shards);
        Loads {
            shards: Board::new(shards, FRESH),
            streams: Board::new(shards, STREAMS_FRESH),
            core_share: cores.map(|cores| (cores.max(1).into(), shards.into())),
        }
    }

    /// Whether there are more shards than cores.
    pub(super) fn are_cores_shared(&self) -> bool {
        self.core_share.is_some()
    }

    /// Converts `now` to the load clock, which the load tables and all windows use.
    #[inline]
    pub(super) fn time(&self, now: Now) -> Now {
        match self.core_share {
            None => now,
            Some((cores, shards)) => Now::from_duration(now.since(Now::ZERO) * cores / shards),
        }
    }
}

/// One load value per shard.
#[derive(Clone, Debug)]
pub(super) struct Board {
    entries: Arc<[Entry]>,
    /// How long a measured value is valid.
    fresh: Duration,
}

#[derive(Debug, Default)]
struct Entry {
    /// Only the shard itself writes it.
    measured: Expiring,
    /// Increased by the shards that migrate work to this one.
    expected: Expiring,
}

impl Board {
    fn new(shards: u8, fresh: Duration) -> Board {
        let entries = (0..shards).map(|_| Entry::default()).collect();
        Board { entries, fresh }
    }

    pub(super) fn write(&self, shard: ShardId, figure: u64, now: Now) {
        let measured = &self.entries[shard.index()].measured;
        measured.set(figure, now.after(self.fresh));
    }

    /// Adds load that is migrating to a shard. It expires after `delay`, when that shard's own
    /// measurement includes it.
    pub(super) fn expect(&self, shard: ShardId, figure: u64, now: Now, delay: Duration) {
        let expected = &self.entries[shard.index()].expected;
        expected.add(figure, now, now.after(delay));
    }

    /// The values of all shards, in order of ID.
    pub(super) fn read(&self, now: Now) -> impl Iterator<Item = (ShardId, u64)> + Clone {
        let figure = move |entry: &Entry| entry.measured.at(now) + entry.expected.at(now);
        let shards = (0..=u8::MAX).map(ShardId);
        shards.zip(self.entries.iter().map(figure))
    }
}

/// A load in the low 16 bits, and its expiry time in milliseconds in the bits above. After that
/// time, the load reads as 0.
#[derive(Debug, Default)]
struct Expiring(AtomicU64);

impl Expiring {
    fn set(&self, figure: u64, until: Now) {
        self.0.store(pack(figure, millis(until)), Ordering::Relaxed);
    }

    fn add(&self, figure: u64, now: Now, until: Now) {
        let sum = |word: u64| {
            let until = millis(until).max(word >> 16);
            Some(pack(unpack(word, now) + figure, until))
        };
        // `add_load` never returns `None`.
        let _ = (self.0).fetch_update(Ordering::Relaxed, Ordering::Relaxed, sum);
    }

    fn at(&self, now: Now) -> u64 {
        unpack(self.0.load(Ordering::Relaxed), now)
    }
}

fn pack(figure: u64, until_ms: u64) -> u64 {
    until_ms << 16 | figure.min(0xffff)
}

fn unpack(word: u64, now: Now) -> u64 {
    if millis(now) < word >> 16 {
        word & 0xffff
    } else {
        0
    }
}

fn millis(time: Now) -> u64 {
    time.nanos() / 1_000_000
}

/// The load of a shard that is busy for `work` out of `window`.
pub(super) fn load_of(work: Duration, window: Duration) -> u64 {
    u64::try_from(1000 * work.as_micros() / window.as_micros()).unwrap_or(u64::MAX)
}
