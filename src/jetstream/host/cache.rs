//! The part of the server's cache that the streams of one account hold. *Hot path.*
//!
//! The streams with something in memory stand in a line. The first one does its lap
//! (`log/files/cache.rs`), and goes to the end of the line. This happens for two reasons:
//! - The host holds too much ([`Share::excess`]). The laps go on until that is over.
//! - [`ROUND_EVERY`] has passed. In a *round*, each stream does one lap. So what is not used goes
//!   within some rounds, and then the host has no timer.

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
    /// What the streams hold. The share hears of it once in a slice.
    bytes: u64,
    hits: u64,
    holders: ReadyQueue,
    /// What the host must free.
    excess: u64,
    /// What the cache had left at the last look.
    room: u64,
    /// Laps that have freed nothing, since a stream last did something.
    vain_laps: usize,
    /// Laps that are left of the present round.
    round_laps: usize,
    /// When the last round began, or the first stream came into the line.
    round_at: Now,
}

const ROUND_EVERY: Duration = Duration::from_secs(10);

/// While the host holds too much and can free nothing. A round takes the pieces that were read for
/// clients that are gone.
const ROUND_EVERY_WHEN_FULL: Duration = Duration::from_secs(1);

/// So many laps free all that can go: one closes the tail or marks a piece, the next frees it. The
/// first one may have begun earlier.
const LAPS_TO_FREE: usize = 3;

/// Streams that one slice visits, as long as they have little to free.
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

    /// Messages that were found in memory, since the start.
    pub(super) fn hits(&self) -> u64 {
        self.hits
    }

    /// Counts what a stream holds after it has done something.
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

    /// A stream is gone.
    pub(super) fn forget(&mut self, key: u32, open: &OpenStream) {
        self.bytes -= open.cached;
        self.holders.remove(key);
    }

    /// Does a slice of the freeing that is due.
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

    /// Lets the first stream go on with its lap. Returns whether the lap is over.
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

    /// When [`HostCache::run`] has something to do.
    pub(super) fn next_time(&self) -> Now {
        if self.round_laps > 0 || self.can_free() || self.bytes != self.share.bytes() {
            Now::ZERO
        } else {
            self.next_round()
        }
    }
}
