//! Evicts cached data from the streams of one host (the part that runs an account's streams on one
//! shard). All hosts share the server's cache. *Hot path.*
//!
//! The streams with cached data form a queue. The first stream does one *lap*, which is an eviction
//! pass over its cached data (see `log/files/cache.rs`), and moves to the back. There are two
//! triggers:
//! - The host holds too much ([`Share::excess`]). Laps continue until it no longer does.
//! - [`ROUND_INTERVAL`] has passed. In a *round*, every stream does one lap. Unused data is
//!   therefore evicted within a few rounds, after which the host needs no timer.
//!
//! In practice, a message is evicted after 20 s without use. If other accounts need space, an
//! account with more than an equal share releases memory within 10 s. Any `max_cache` works, but
//! values below a few megabytes are slow.
//!
//! Freed memory is returned to the operating system within 10 s.

use super::ready_queue::ReadyQueue;
use super::table::StreamTable;
use crate::capacity::Share;
use crate::host::open_stream::OpenStream;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_log::EvictionReason;

#[derive(Debug)]
pub(super) struct HostCache {
    share: Share,
    /// The bytes that the streams have cached. Reported to `share` in each call to `run`.
    bytes: u64,
    hits: u64,
    eviction_queue: ReadyQueue,
    /// The bytes that the host must free.
    excess_bytes: u64,
    /// The cache's free space at the last check.
    free_bytes: u64,
    /// Number of laps that have freed nothing since a stream was last active.
    fruitless_laps: usize,
    /// Number of laps remaining in the current round.
    round_laps_left: usize,
    /// When the last round started, or when the first stream joined the queue.
    round_started_at: MonoTime,
}

const ROUND_INTERVAL: Duration = Duration::from_secs(10);

/// Interval between rounds while the host holds too much but can free nothing. A round evicts the
/// chunks that were read for clients that have gone.
const ROUND_INTERVAL_WHEN_FULL: Duration = Duration::from_secs(1);

/// Number of laps that free everything evictable: one closes the log's tail or marks a chunk, and
/// the next frees it. A third is needed because the first lap may already have been in progress.
const LAPS_TO_FREE: usize = 3;

/// Maximum number of streams visited in one slice (a call to `run`), as long as they have little to
/// free.
const STREAMS_PER_SLICE: usize = 8;

impl HostCache {
    pub(super) fn new(share: Share) -> HostCache {
        HostCache {
            free_bytes: share.free_bytes(),
            share,
            bytes: 0,
            hits: 0,
            eviction_queue: ReadyQueue::default(),
            excess_bytes: 0,
            fruitless_laps: 0,
            round_laps_left: 0,
            round_started_at: MonoTime::NEVER,
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Number of cache hits since startup.
    pub(super) fn hits(&self) -> u64 {
        self.hits
    }

    /// Updates the accounting for a stream that has been active.
    #[inline]
    pub(super) fn update(&mut self, key: u32, open: &mut OpenStream) {
        self.recount(key, open);
        self.fruitless_laps = 0;
        let log = open.stream.log_mut();
        self.hits += log.cache().take_hits();
        let unreported_bytes = self.bytes.saturating_sub(self.share.bytes());
        log.cache()
            .set_free_space(self.free_bytes.saturating_sub(unreported_bytes));
    }

    fn recount(&mut self, key: u32, open: &mut OpenStream) {
        let bytes = open.stream.log().files().cache_bytes();
        self.bytes = self.bytes - open.cached_bytes + bytes;
        open.cached_bytes = bytes;
        if bytes > 0 {
            self.eviction_queue.push(key);
        }
    }

    /// Removes a stream from the accounting.
    pub(super) fn remove(&mut self, key: u32, open: &OpenStream) {
        self.bytes -= open.cached_bytes;
        self.eviction_queue.remove(key);
    }

    /// Runs one slice of the eviction that is due.
    pub(super) fn run(&mut self, streams: &mut StreamTable, now: MonoTime) {
        self.sync_share();
        if self.round_laps_left == 0 && self.next_round_at() <= now {
            self.round_laps_left = self.eviction_queue.len();
            self.round_started_at = now;
        }

        for _ in 0..STREAMS_PER_SLICE {
            let reason = match (self.round_laps_left, self.can_free()) {
                (0, false) => break,
                (0, true) => EvictionReason::NeedBytes(self.excess_bytes),
                _ => EvictionReason::Periodic,
            };
            if !self.evict_from_first(streams, reason) {
                break;
            }
        }

        self.sync_share();
        self.round_started_at = if self.eviction_queue.is_empty() {
            MonoTime::NEVER
        } else {
            self.round_started_at.min(now)
        };
    }

    /// Continues the lap of the first stream. Returns whether the lap is complete.
    fn evict_from_first(&mut self, streams: &mut StreamTable, reason: EvictionReason) -> bool {
        let first = self.eviction_queue.first();
        let Some((key, open)) = first.and_then(|key| Some((key, streams[key].as_open_mut()?)))
        else {
            self.round_laps_left = 0;
            return false;
        };

        let bytes_before = self.bytes;
        let is_lap_done = open.stream.log_mut().cache().evict(reason);
        if is_lap_done {
            self.eviction_queue.pop();
            self.round_laps_left = self.round_laps_left.saturating_sub(1);
            self.fruitless_laps += 1;
        }

        self.recount(key, open);
        if self.bytes < bytes_before || reason == EvictionReason::Periodic {
            self.excess_bytes = self
                .excess_bytes
                .saturating_sub(bytes_before.saturating_sub(self.bytes));
            self.fruitless_laps = 0;
        }
        is_lap_done
    }

    fn sync_share(&mut self) {
        self.share.set_bytes(self.bytes);
        self.excess_bytes = self.share.excess();
        self.free_bytes = self.share.free_bytes();
    }

    fn can_free(&self) -> bool {
        self.excess_bytes > 0 && self.fruitless_laps < LAPS_TO_FREE * self.eviction_queue.len()
    }

    fn next_round_at(&self) -> MonoTime {
        if self.round_started_at == MonoTime::NEVER {
            MonoTime::NEVER
        } else if self.excess_bytes > 0 && !self.can_free() {
            self.round_started_at.after(ROUND_INTERVAL_WHEN_FULL)
        } else {
            self.round_started_at.after(ROUND_INTERVAL)
        }
    }

    /// The next time at which [`HostCache::run`] has work.
    pub(super) fn next_deadline(&self) -> MonoTime {
        if self.round_laps_left > 0 || self.can_free() || self.bytes != self.share.bytes() {
            MonoTime::ZERO
        } else {
            self.next_round_at()
        }
    }
}
