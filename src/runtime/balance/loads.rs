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
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::ShardId;

/// How long a published load is valid. A shard that has published nothing for longer is asleep, and
/// its load reads as 0.
pub(super) const LOAD_TTL: Duration = Duration::from_millis(100);
/// How long a published stream load is valid.
pub(super) const STREAM_LOAD_TTL: Duration = Duration::from_millis(300);

/// The loads of all shards. Clones share them.
#[derive(Clone, Debug)]
pub struct Loads {
    pub(super) shards: LoadTable,
    /// The load caused by each shard's streams.
    pub(super) streams: LoadTable,
    /// Set if there are fewer cores than shards.
    core_share: Option<CoreShare>,
}

/// How many cores are shared by how many shards.
#[derive(Clone, Copy, Debug)]
struct CoreShare {
    cores: u32,
    shards: u32,
}

impl Loads {
    /// Creates the loads for `shards` shards that can use `cores` cores at once.
    pub fn new(shards: u8, cores: usize) -> Loads {
        let cores = u8::try_from(cores).ok().filter(|cores| *cores < shards);
        Loads {
            shards: LoadTable::new(shards, LOAD_TTL),
            streams: LoadTable::new(shards, STREAM_LOAD_TTL),
            core_share: cores.map(|cores| CoreShare {
                cores: cores.max(1).into(),
                shards: shards.into(),
            }),
        }
    }

    /// Whether there are more shards than cores.
    pub(super) fn are_cores_shared(&self) -> bool {
        self.core_share.is_some()
    }

    /// Converts `now` to the load clock, which the load tables and all windows use.
    #[inline]
    pub(super) fn load_time(&self, now: MonoTime) -> MonoTime {
        match self.core_share {
            None => now,
            Some(CoreShare { cores, shards }) => {
                MonoTime::from_duration(now.since(MonoTime::ZERO) * cores / shards)
            }
        }
    }
}

/// One load value per shard.
#[derive(Clone, Debug)]
pub(super) struct LoadTable {
    entries: Arc<[Entry]>,
    /// How long a measured value is valid.
    ttl: Duration,
}

#[derive(Debug, Default)]
struct Entry {
    /// Only the shard itself writes it.
    measured: ExpiringLoad,
    /// Increased by the shards that migrate work to this one.
    expected: ExpiringLoad,
}

impl LoadTable {
    fn new(shards: u8, ttl: Duration) -> LoadTable {
        let entries = (0..shards).map(|_| Entry::default()).collect();
        LoadTable { entries, ttl }
    }

    pub(super) fn write(&self, shard: ShardId, load: u64, now: MonoTime) {
        let measured = &self.entries[shard.index()].measured;
        measured.set(load, now.after(self.ttl));
    }

    /// Adds load that is migrating to a shard. It expires after `delay`, when that shard's own
    /// measurement includes it.
    pub(super) fn add_expected(&self, shard: ShardId, load: u64, now: MonoTime, delay: Duration) {
        let expected = &self.entries[shard.index()].expected;
        expected.add(load, now, now.after(delay));
    }

    /// The values of all shards, in order of ID.
    pub(super) fn read(&self, now: MonoTime) -> impl Iterator<Item = (ShardId, u64)> + Clone {
        let loads = self
            .entries
            .iter()
            .map(move |entry| entry.measured.get(now) + entry.expected.get(now));
        (0..=u8::MAX).map(ShardId).zip(loads)
    }
}

/// A load in the low 16 bits, and its expiry time in milliseconds in the bits above. After that
/// time, the load reads as 0.
#[derive(Debug, Default)]
struct ExpiringLoad(AtomicU64);

impl ExpiringLoad {
    fn set(&self, load: u64, expires_at: MonoTime) {
        self.0
            .store(pack(load, millis(expires_at)), Ordering::Relaxed);
    }

    fn add(&self, load: u64, now: MonoTime, expires_at: MonoTime) {
        let add_load = |word: u64| {
            let expires_at = millis(expires_at).max(word >> 16);
            Some(pack(unpack(word, now) + load, expires_at))
        };
        // `add_load` never returns `None`.
        let _ = (self.0).try_update(Ordering::Relaxed, Ordering::Relaxed, add_load);
    }

    fn get(&self, now: MonoTime) -> u64 {
        unpack(self.0.load(Ordering::Relaxed), now)
    }
}

fn pack(load: u64, expires_at_ms: u64) -> u64 {
    expires_at_ms << 16 | load.min(0xffff)
}

fn unpack(word: u64, now: MonoTime) -> u64 {
    if millis(now) < word >> 16 {
        word & 0xffff
    } else {
        0
    }
}

fn millis(time: MonoTime) -> u64 {
    time.nanos() / 1_000_000
}

/// The load of a shard that is busy for `busy_time` out of `window`.
pub(super) fn load_from_busy_time(busy_time: Duration, window: Duration) -> u64 {
    u64::try_from(1000 * busy_time.as_micros() / window.as_micros()).unwrap_or(u64::MAX)
}
