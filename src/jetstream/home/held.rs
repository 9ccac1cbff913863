//! One stream in its home: when it works, when its log is written, and what it uses. *Hot path.*

use super::StreamId;
use super::cache::HomeCache;
use crate::capacity::{Capacity, FairPool, Share};
use crate::config::{AccountLimits, Storage, StreamConfig};
use crate::consumer::{Interest, Moment};
use crate::store::FileOp;
use crate::stream::BATCHES_BYTES_MAX;
use crate::stream::{Publication, Quota, Rest, Stream};
use std::sync::Arc;
use std::time::Duration;
use trunkline_configuration::base::clock::Now;

/// A stream and what the home knows of it.
#[derive(Debug)]
pub(super) struct Held {
    pub(super) id: StreamId,
    pub(super) stream: Stream,
    /// Its entry among the wakes.
    pub(super) wake: Now,
    /// Whether it still reads what was there before a restart.
    is_restoring: bool,
    /// When changes that no client waits for are written.
    flush_at: Now,
    /// When the log tries again what has failed.
    retry_at: Now,
    /// Since when changes of many messages keep the log from beginning a wave.
    held_back_since: Now,
    /// The bytes that the home has counted.
    counted: u64,
    /// The same for its cache.
    pub(super) cached: u64,
    /// The same for what waits to be written.
    unwritten: u64,
    /// The same for its open batches.
    in_batches: usize,
    /// The same for its indexes.
    in_index: u64,
    /// The same for the stream itself and its consumers.
    in_assets: u64,
}

/// Changes that no client waits for are written after this time: progress of consumers, above all.
const FLUSH_AFTER: Duration = Duration::from_millis(100);

/// When waves were held back for so long, consumers wait too. Otherwise their acks could begin such
/// changes without a pause, and no publisher would get an answer.
const HELD_BACK_MAX: Duration = Duration::from_millis(250);

/// How long a log rests after a fault.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// While reads fail, work that is due and needs one looks again after this time.
const LOOK_AFTER: Duration = Duration::from_millis(20);

/// The disk's space hears of what waits to be written in such steps.
const UNWRITTEN_STEP: u64 = 16 << 10;

impl Held {
    pub(super) fn new(id: StreamId, stream: Stream) -> Held {
        Held {
            id,
            is_restoring: !stream.is_ready(),
            stream,
            wake: Now::NEVER,
            flush_at: Now::NEVER,
            retry_at: Now::NEVER,
            held_back_since: Now::NEVER,
            counted: 0,
            cached: 0,
            unwritten: 0,
            in_batches: 0,
            in_index: 0,
            in_assets: 0,
        }
    }

    /// Does one slice of work. Returns whether there is more that can be done now.
    pub(super) fn run(&mut self, room: &Quota, time: Moment, clients: &mut dyn Interest) -> bool {
        if self.retry_at <= time.now {
            self.retry_at = Now::NEVER;
            self.stream.log_mut().retry();
        }
        self.stream.fit_segments(room);
        let has_renewed = self.stream.renew_outdated_state();
        let has_more = self.stream.run(room, time) == Rest::More;
        self.held_back_since = match self.stream.is_amid_change() {
            true => self.held_back_since.min(time.now),
            false => Now::NEVER,
        };
        if self.held_back_since.after(HELD_BACK_MAX) <= time.now {
            return true;
        }
        let consumers_have_more = self.stream.run_consumers(time, clients) == Rest::More;
        has_renewed || has_more || consumers_have_more || self.stream.is_amid_change()
    }

    /// What an operator should know about damage that reads have found.
    pub(super) fn next_trouble(&mut self) -> Option<String> {
        let (first, last) = self.stream.log_mut().take_new_damage()?.into_inner();
        let name = &self.stream.config().name;
        Some(format!(
            "Stream {name:?} has damaged messages, the first at {first} and the last at {last}"
        ))
    }

    /// Notes that the stream is ready after a restart. Returns whether it has just become so.
    pub(super) fn finish_restoring(&mut self) -> bool {
        self.is_restoring && self.stream.is_ready() && {
            self.is_restoring = false;
            true
        }
    }

    pub(super) fn is_restoring(&self) -> bool {
        self.is_restoring
    }

    /// When the stream has something to do, if no event comes first.
    pub(super) fn next_time(&self, time: Moment) -> Now {
        let stream = self.stream.next_time().map_or(Now::NEVER, |wall| {
            let span = Duration::from_nanos(wall.saturating_sub(time.wall));
            time.now.after(span)
        });
        let consumers = self.stream.consumers().next_time();
        let log = self.flush_at.min(self.retry_at);
        let earliest = match self.stream.log().has_failed_reads() {
            true => time.now.after(LOOK_AFTER),
            false => Now::ZERO,
        };
        stream.min(consumers).max(earliest).min(log)
    }

    /// Takes out the orders that are due. Returns when the stream must run again for the rest.
    /// `now` is [`Now::NEVER`] when the server stops.
    pub(super) fn take_orders(&mut self, now: Now, orders: &mut Vec<FileOp>) -> Option<Now> {
        if now == Now::NEVER {
            self.stream.finish_changes();
            self.stream.log_mut().mark_end();
        }
        let stream = &self.stream;
        let frees_full_disk = stream.is_disk_full() && stream.log().has_empty_files();
        let is_due = stream.awaits_log() || self.flush_at <= now || frees_full_disk;
        let is_amid_change = stream.is_amid_change();
        let log = self.stream.log_mut();
        log.hold_back_waves(is_amid_change);
        let end = log.end();
        if is_due && log.durable() < end {
            log.flush();
        }
        log.take_orders(orders);
        if is_due && log.end() > end {
            // The removal of a file needs a further wave.
            log.flush();
            log.take_orders(orders);
        }
        self.stream.take_checkpoint(orders);
        let log = self.stream.log_mut();
        let mut later = Now::NEVER;
        if is_due || log.durable() == log.end() {
            self.flush_at = Now::NEVER;
        } else if self.flush_at == Now::NEVER {
            self.flush_at = now.after(FLUSH_AFTER);
            later = self.flush_at;
        }
        if self.retry_at == Now::NEVER && log.wants_retry() {
            self.retry_at = now.after(RETRY_AFTER);
            later = later.min(self.retry_at);
        }
        (later < Now::NEVER).then_some(later)
    }
}

/// What the streams of an account hold, beside what they may hold.
#[derive(Debug)]
pub(super) struct Usage {
    memory: Use,
    storage: Use,
    /// Bytes of open batches.
    in_batches: usize,
    pub(super) cache: HomeCache,
    pub(super) index: SharedUse,
    pub(super) assets: SharedUse,
    /// All accounts share it.
    capacity: Arc<Capacity>,
}

#[derive(Debug)]
struct Use {
    bytes: u64,
    /// What the account has taken of the server's capacity: `bytes`, and a lease for what comes.
    taken: u64,
    max: u64,
}

/// Memory of a pool that all accounts share.
#[derive(Debug)]
pub(super) struct SharedUse {
    /// The share hears of it once in a slice.
    bytes: u64,
    share: Share,
    /// What it has allowed then in addition. So most messages read nothing that other shards write.
    allowance: u64,
}

impl SharedUse {
    fn new(pool: &Arc<FairPool>) -> SharedUse {
        SharedUse {
            bytes: 0,
            share: Share::new(pool),
            allowance: 0,
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// What the home may take in addition. It may be as old as one slice, unless it is nothing.
    pub(super) fn allowance(&self) -> u64 {
        match self.allowance {
            0 => self.share.allowance(),
            allowance => allowance,
        }
    }

    /// A stream that has taken `counted` bytes takes `now` bytes.
    fn recount(&mut self, counted: &mut u64, now: u64) {
        self.bytes = self.bytes - std::mem::replace(counted, now) + now;
    }

    pub(super) fn settle(&mut self) {
        self.share.set_bytes(self.bytes);
        self.allowance = self.share.allowance();
    }
}

/// What a message counts at most, beside its content.
const MESSAGE_BYTES: usize = 64;

impl Usage {
    pub(super) fn new(limits: &AccountLimits, capacity: Arc<Capacity>) -> Usage {
        let none = || Use {
            bytes: 0,
            taken: 0,
            max: u64::MAX,
        };
        let mut usage = Usage {
            memory: none(),
            storage: none(),
            in_batches: 0,
            cache: HomeCache::new(Share::new(&capacity.cache)),
            index: SharedUse::new(&capacity.index),
            assets: SharedUse::new(&capacity.assets),
            capacity,
        };
        usage.set_limits(limits);
        usage
    }

    /// Changes the limits. The streams hold what they did.
    pub(super) fn set_limits(&mut self, limits: &AccountLimits) {
        let max = |limit| StreamConfig::limit(limit).unwrap_or(u64::MAX);
        self.memory.max = max(limits.max_memory);
        self.storage.max = max(limits.max_storage);
    }

    fn of(&mut self, storage: Storage) -> &mut Use {
        match storage {
            Storage::Memory => &mut self.memory,
            Storage::File => &mut self.storage,
        }
    }

    /// What is left for a message to a stream, or without one for those that the stream makes.
    pub(super) fn room(&mut self, held: &Held, message: Option<&Publication<'_>>) -> Quota {
        let config = held.stream.config();
        let needed = message.map_or(0, |message| {
            let parts = [message.subject.as_bytes(), message.headers, message.payload];
            (MESSAGE_BYTES + parts.iter().map(|part| part.len()).sum::<usize>()) as u64
        });
        let (used, pool) = match config.storage {
            Storage::Memory => (&mut self.memory, &self.capacity.memory),
            Storage::File => (&mut self.storage, &self.capacity.storage),
        };
        let left = used.taken.saturating_sub(used.bytes);
        if left < needed {
            used.taken += pool.lease(needed - left);
        }
        // More than the message may be stored: its whole batch, a counter's value, another subject.
        let has_batches = config.allow_atomic || config.allow_batched;
        let may_grow = config.allow_msg_counter || config.subject_transform.is_some();
        let beyond_lease = match message.is_none() || has_batches || may_grow {
            true => pool.free(),
            false => 0,
        };
        let leased = used.taken.saturating_sub(used.bytes);
        // Open batches wait in memory, as unwritten messages do.
        let batches_max = usize::try_from(self.capacity.disk.waiting_max());
        let batches_max = batches_max.map_or(BATCHES_BYTES_MAX, |max| max.min(BATCHES_BYTES_MAX));
        Quota {
            account: used.max.saturating_sub(used.bytes),
            server: leased.saturating_add(beyond_lease),
            has_index: self.index.allowance() > 0,
            batches: batches_max.saturating_sub(self.in_batches - held.in_batches),
        }
    }

    /// Whether a new stream with this storage could be written.
    pub(super) fn has_disk_for(&self, storage: Storage) -> bool {
        storage == Storage::Memory || !self.capacity.disk.is_full()
    }

    /// Gives back what is left of the leases, and tells the shared pools what the home takes.
    pub(super) fn settle(&mut self) {
        self.index.settle();
        self.assets.settle();
        for (used, pool) in [
            (&mut self.memory, &self.capacity.memory),
            (&mut self.storage, &self.capacity.storage),
        ] {
            if used.taken != used.bytes {
                pool.settle(used.taken, used.bytes);
                used.taken = used.bytes;
            }
        }
    }

    /// Counts what a stream holds now.
    pub(super) fn update(&mut self, held: &mut Held) {
        let bytes = held.stream.log().bytes();
        let used = self.of(held.stream.config().storage);
        used.bytes = used.bytes - held.counted + bytes;
        held.counted = bytes;
        let unwritten = held.stream.log().waiting_bytes();
        let unwritten = unwritten - unwritten % UNWRITTEN_STEP;
        if unwritten != held.unwritten {
            let before = std::mem::replace(&mut held.unwritten, unwritten);
            self.capacity.disk.recount_waiting(before, unwritten);
        }
        self.in_batches -= std::mem::replace(&mut held.in_batches, held.stream.batches_bytes());
        self.in_batches += held.in_batches;
        self.index
            .recount(&mut held.in_index, held.stream.index_bytes());
        self.assets
            .recount(&mut held.in_assets, held.stream.asset_bytes());
    }

    /// Counts streams with files that were not read.
    pub(super) fn storage_changes(&mut self, from: u64, to: u64) {
        self.storage.bytes = self.storage.bytes - from + to;
    }

    /// A stream is gone.
    pub(super) fn forget(&mut self, key: u32, held: &Held) {
        self.cache.forget(key, held);
        self.of(held.stream.config().storage).bytes -= held.counted;
        self.capacity.disk.recount_waiting(held.unwritten, 0);
        self.in_batches -= held.in_batches;
        self.index.bytes -= held.in_index;
        self.assets.bytes -= held.in_assets;
    }

    pub(super) fn bytes(&self) -> [u64; 2] {
        [self.memory.bytes, self.storage.bytes]
    }
}
