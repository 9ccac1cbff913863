//! Evicts cached data from the streams of one host (the part that runs an account's streams on one
//! shard). All hosts share the server's cache. *Hot path.*
//!
//! The streams with cached data form a queue. The first stream does one *lap*, which is an eviction
//! pass over its cached data (see `log/files/cache.rs`), and moves to the back. There are two
//! triggers:
//! - The host holds too much ([`Share::excess`]). Laps continue until it no longer does.
//! - [`ROUND_INTERVAL`] has passed. In a *round*, every stream does one lap. Unused data is
//!   therefore evicted within a few rounds, after which the host needs no timer.

use super::ready_queue::ReadyQueue;
use super::table::StreamTable;
use crate::capacity::Share;
use crate::host::open_stream::OpenStream;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_log::Shortage;

#[derive(Debug)]
pub(super) struct HostCache {
    share: Share,
    /// The bytes that the streams have cached. Reported to `share` in each call to `run`.
    bytes: u64,
    hits: u64,
    holders: ReadyQueue,
    /// The bytes that the host must free.
    excess: u64,
    /// The cache's free space at the last check.
    room: u64,
    /// Number of laps that have freed nothing since a stream was last active.
    vain_laps: usize,
    /// Number of laps remaining in the current round.
    round_laps: usize,
    /// When the last round started, or when the first stream joined the queue.
    round_at: Now,
}

const ROUND_EVERY: Duration = Duration::from_secs(10);

/// Interval between rounds while the host holds too much but can free nothing. A round evicts the
/// chunks that were read for clients that have gone.
const ROUND_EVERY_WHEN_FULL: Duration = Duration::from_secs(1);

/// Number of laps that free everything evictable: one closes the log's tail or marks a chunk, and
/// the next frees it. A third is needed because the first lap may already have been in progress.
const LAPS_TO_FREE: usize = 3;

/// Maximum number of streams visited in one slice (a call to `run`), as long as they have little to
/// free.
const STREAMS_A_SLICE: usize = 8;

impl HostCache {
    pub(super) fn new(share: Share) -> HostCache {
        HostCache {
            room: share.room(),
            share,
            bytes: 0,
            hits: 0,
            holders: ReadyQueue::default(),
            excess: 0,
            vain_laps: 0,
            round_laps: 0,
            round_at: Now::NEVER,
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
        self.count(key, open);
        self.vain_laps = 0;
        let log = open.stream.log_mut();
        self.hits += log.cache().take_hits();
        let taken_since = self.bytes.saturating_sub(self.share.bytes());
        log.cache().set_room(self.room.saturating_sub(taken_since));
    }

    fn count(&mut self, key: u32, open: &mut OpenStream) {
        let bytes = open.stream.log().files().cache_bytes();
        self.bytes = self.bytes - open.cached + bytes;
        open.cached = bytes;
        if bytes > 0 {
            self.holders.add(key);
        }
    }

    /// Removes a stream from the accounting.
    pub(super) fn forget(&mut self, key: u32, open: &OpenStream) {
        self.bytes -= open.cached;
        self.holders.remove(key);
    }

    /// Runs one slice of the eviction that is due.
    pub(super) fn run(&mut self, streams: &mut StreamTable, now: Now) {
        self.settle();
        if self.round_laps == 0 && self.next_round() <= now {
            self.round_laps = self.holders.len();
            self.round_at = now;
        }
        for _ in 0..STREAMS_A_SLICE {
            let shortage = match (self.round_laps, self.can_free()) {
                (0, false) => break,
                (0, true) => Shortage::Bytes(self.excess),
                _ => Shortage::None,
            };
            if !self.visit_first(streams, shortage) {
                break;
            }
        }
        self.settle();
        self.round_at = if self.holders.is_empty() {
            Now::NEVER
        } else {
            self.round_at.min(now)
        };
    }

    /// Continues the lap of the first stream. Returns whether the lap is complete.
    fn visit_first(&mut self, streams: &mut StreamTable, shortage: Shortage) -> bool {
        let first = self.holders.first();
        let Some((key, open)) = first.and_then(|key| Some((key, streams[key].as_open_mut()?)))
        else {
            self.round_laps = 0;
            return false;
        };
        let before = self.bytes;
        let is_over = open.stream.log_mut().cache().free(shortage);
        if is_over {
            self.holders.take();
            self.round_laps = self.round_laps.saturating_sub(1);
            self.vain_laps += 1;
        }
        self.count(key, open);
        if self.bytes < before || shortage == Shortage::None {
            self.excess = self
                .excess
                .saturating_sub(before.saturating_sub(self.bytes));
            self.vain_laps = 0;
        }
        is_over
    }

    fn settle(&mut self) {
        self.share.set_bytes(self.bytes);
        (self.excess, self.room) = (self.share.excess(), self.share.room());
    }

    fn can_free(&self) -> bool {
        self.excess > 0 && self.vain_laps < LAPS_TO_FREE * self.holders.len()
    }

    fn next_round(&self) -> Now {
        match (self.round_at, self.excess > 0 && !self.can_free()) {
            (Now::NEVER, _) => Now::NEVER,
            (last, true) => last.after(ROUND_EVERY_WHEN_FULL),
            (last, false) => last.after(ROUND_EVERY),
        }
    }

    /// The next time at which [`HostCache::run`] has work.
    pub(super) fn next_time(&self) -> Now {
        if self.round_laps > 0 || self.can_free() || self.bytes != self.share.bytes() {
            Now::ZERO
        } else {
            self.next_round()
        }
    }
}
