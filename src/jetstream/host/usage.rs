//! Tracks the usage of a host's streams (those of one account on one shard) against the limits of
//! their account and the server. *Hot path.*

use super::cache::HostCache;
use crate::capacity::{AccountCapacity, Allowance, Capacity, FairPool, Holding, Pool, Share};
use crate::config::{AccountLimits, Storage, StreamConfig};
use crate::host::open_stream::OpenStream;
use crate::stream::{BATCHES_BYTES_MAX, Publication, Quota};
use std::sync::Arc;

#[derive(Debug)]
pub(super) struct Usage {
    memory: Use,
    storage: Use,
    pub(super) cache: HostCache,
    pub(super) index: SharedUse,
    pub(super) assets: SharedUse,
    /// Shared by all hosts of the account.
    pub(super) account: Arc<AccountCapacity>,
    /// Shared by all accounts.
    capacity: Arc<Capacity>,
}

/// The usage of one storage type.
#[derive(Debug, Default)]
struct Use {
    bytes: u64,
    of_server: Lease,
    of_account: Lease,
    /// Whether the account has a limit. Without one, no account lease is needed.
    is_limited: bool,
}

/// The bytes that a host has taken from a [`Pool`]: what it stores, plus some for upcoming
/// messages.
#[derive(Debug, Default)]
struct Lease(u64);

/// A host's usage of a memory pool that all accounts share.
#[derive(Debug)]
pub(super) struct SharedUse {
    /// The host's current usage. `settle` reports it to `share`, once per slice of work.
    bytes: u64,
    share: Share,
    /// The additional bytes allowed at the last report. Caching this means that most messages read
    /// nothing that other shards write.
    allowance: u64,
}

/// Upper bound on the bytes that a stored message counts for, beyond its subject, headers and
/// payload.
const MESSAGE_BYTES: usize = 64;

/// Granularity in which unwritten bytes are reported to the disk space tracker.
const UNWRITTEN_STEP: u64 = 16 << 10;

impl Lease {
    /// Extends the lease to `needed` bytes beyond `stored`, as far as the pool allows. Returns the
    /// leased bytes beyond `stored`.
    #[inline]
    fn extend(&mut self, pool: &Pool, stored: u64, needed: u64) -> u64 {
        if self.0 < stored {
            self.settle(pool, stored);
        }
        if self.0 - stored < needed {
            self.0 += pool.lease(needed - (self.0 - stored));
        }
        self.0 - stored
    }

    /// Resizes the lease to exactly `stored`.
    #[inline]
    fn settle(&mut self, pool: &Pool, stored: u64) {
        if self.0 != stored {
            pool.settle(std::mem::replace(&mut self.0, stored), stored);
        }
    }
}

impl SharedUse {
    fn new(pool: &Arc<FairPool>, account: &Holding) -> SharedUse {
        SharedUse {
            bytes: 0,
            share: Share::new(pool, account),
            allowance: 0,
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The additional bytes that the host may use. Its own usage counts immediately. That of other
    /// hosts dates from the last `settle`, and is only reread when the cached allowance is used up.
    pub(super) fn allowance(&self) -> u64 {
        let unsettled = self.bytes.saturating_sub(self.share.bytes());
        match self.allowance.saturating_sub(unsettled) {
            0 => self.share.allowance().saturating_sub(unsettled),
            allowance => allowance,
        }
    }

    #[inline]
    pub(super) fn for_stream(&self) -> Allowance {
        let bytes = self.allowance();
        let unsettled = self.bytes.saturating_sub(self.share.bytes());
        Allowance {
            bytes,
            is_short: bytes == 0 && self.share.is_short(unsettled),
        }
    }

    /// Changes a stream's usage from `accounted` to `new_bytes`.
    fn recount(&mut self, counted: &mut u64, now: u64) {
        self.bytes = self.bytes - std::mem::replace(counted, now) + now;
    }

    pub(super) fn settle(&mut self) {
        self.share.set_bytes(self.bytes);
        self.allowance = self.share.allowance();
    }
}

impl Usage {
    pub(super) fn new(
        limits: &AccountLimits,
        account: Arc<AccountCapacity>,
        capacity: Arc<Capacity>,
    ) -> Usage {
        let mut usage = Usage {
            memory: Use::default(),
            storage: Use::default(),
            cache: HostCache::new(Share::new(&capacity.cache, &account.cache)),
            index: SharedUse::new(&capacity.index, &account.index),
            assets: SharedUse::new(&capacity.assets, &account.assets),
            account,
            capacity,
        };
        usage.set_limits(limits);
        usage
    }

    /// Joins the counters that the account's hosts share. Called when the host gets its first
    /// stream.
    pub(super) fn join(&mut self, limits: &AccountLimits, account: &Arc<AccountCapacity>) {
        if !Arc::ptr_eq(&self.account, account) {
            assert_eq!(self.bytes(), [0, 0], "an account has two capacities");
            *self = Usage::new(limits, Arc::clone(account), Arc::clone(&self.capacity));
        }
    }

    /// Changes the limits. The streams keep their data.
    pub(super) fn set_limits(&mut self, limits: &AccountLimits) {
        for (used, pool, limit) in [
            (&mut self.memory, &self.account.memory, limits.max_memory),
            (&mut self.storage, &self.account.storage, limits.max_storage),
        ] {
            let max = StreamConfig::limit(limit);
            used.is_limited = max.is_some();
            pool.set_max(max.unwrap_or(u64::MAX));
        }
    }

    fn of(&mut self, storage: Storage) -> &mut Use {
        match storage {
            Storage::Memory => &mut self.memory,
            Storage::File => &mut self.storage,
        }
    }

    /// The quota for `message`, or, if `message` is `None`, for messages that the stream generates
    /// itself.
    pub(super) fn room(&mut self, open: &OpenStream, message: Option<&Publication<'_>>) -> Quota {
        let config = open.stream.config();
        let needed = message.map_or(0, |message| {
            let parts = [message.subject.as_bytes(), message.headers, message.payload];
            (MESSAGE_BYTES + parts.iter().map(|part| part.len()).sum::<usize>()) as u64
        });
        let account = &*self.account;
        let server = &*self.capacity;
        let (used, account_pool, server_pool) = match config.storage {
            Storage::Memory => (&mut self.memory, &account.memory, &server.memory),
            Storage::File => (&mut self.storage, &account.storage, &server.storage),
        };
        // More than the message itself may be stored: its whole batch, a counter's value, a
        // transformed subject, or the header that names its source.
        let has_batches = config.allow_atomic || config.allow_batched;
        let may_grow = config.allow_msg_counter
            || config.subject_transform.is_some()
            || config.mirror.is_some()
            || !config.sources.is_empty();
        let left_in = |pool: &Pool, lease: &mut Lease, needed: u64| {
            let leased = lease.extend(pool, used.bytes, needed);
            if message.is_none() || has_batches || may_grow {
                leased.saturating_add(pool.free())
            } else {
                leased
            }
        };
        let of_server = left_in(server_pool, &mut used.of_server, needed);
        let of_account = match used.is_limited {
            // The message may commit a batch, so lease space for the whole batch before another
            // host can take it.
            true if message.is_some() => {
                let needed = needed + open.counted.in_batches;
                left_in(account_pool, &mut used.of_account, needed)
            }
            true => left_in(account_pool, &mut used.of_account, 0),
            false => u64::MAX,
        };
        // Open batches are held in memory, like unwritten messages.
        let batches_max = server.disk.waiting_max().min(BATCHES_BYTES_MAX as u64);
        let of_others = account.in_batches.bytes() - open.counted.in_batches;
        Quota {
            account: of_account,
            server: of_server,
            disks: u64::MAX,
            has_index: self.index.allowance() > 0,
            batches: usize::try_from(batches_max.saturating_sub(of_others)).unwrap_or(usize::MAX),
            is_paced: false,
        }
    }

    /// Whether a new stream with this storage type could be written.
    pub(super) fn has_disk_for(&self, storage: Storage) -> bool {
        storage == Storage::Memory || !self.capacity.disk.is_full()
    }

    /// Returns the unused parts of the leases, and reports the host's usage to the shared pools.
    pub(super) fn settle(&mut self) {
        self.index.settle();
        self.assets.settle();
        let account = &*self.account;
        let server = &*self.capacity;
        for (used, account_pool, server_pool) in [
            (&mut self.memory, &account.memory, &server.memory),
            (&mut self.storage, &account.storage, &server.storage),
        ] {
            used.of_server.settle(server_pool, used.bytes);
            used.of_account.settle(account_pool, used.bytes);
        }
    }

    /// Recounts a stream's usage.
    pub(super) fn update(&mut self, open: &mut OpenStream) {
        let OpenStream {
            stream, counted, ..
        } = open;
        let bytes = stream.log().bytes();
        let used = self.of(stream.config().storage);
        used.bytes = used.bytes - std::mem::replace(&mut counted.bytes, bytes) + bytes;
        let unwritten = stream.log().waiting_bytes();
        let unwritten = unwritten - unwritten % UNWRITTEN_STEP;
        if unwritten != counted.unwritten {
            let before = std::mem::replace(&mut counted.unwritten, unwritten);
            self.capacity.disk.recount_waiting(before, unwritten);
        }
        let in_batches = stream.batches_bytes() as u64;
        if in_batches != counted.in_batches {
            let before = std::mem::replace(&mut counted.in_batches, in_batches);
            self.account.in_batches.recount(before, in_batches);
        }
        self.index
            .recount(&mut counted.in_index, stream.index_bytes());
        self.assets
            .recount(&mut counted.in_assets, stream.asset_bytes());
    }

    /// Changes the bytes counted for a stream whose files are not open, from `from` to `to`.
    pub(super) fn storage_changes(&mut self, from: u64, to: u64) {
        self.storage.bytes = self.storage.bytes - from + to;
    }

    /// Removes a stream from the accounting.
    pub(super) fn forget(&mut self, key: u32, open: &OpenStream) {
        let counted = &open.counted;
        self.cache.forget(key, open);
        self.of(open.stream.config().storage).bytes -= counted.bytes;
        self.capacity.disk.recount_waiting(counted.unwritten, 0);
        self.account.in_batches.recount(counted.in_batches, 0);
        self.index.bytes -= counted.in_index;
        self.assets.bytes -= counted.in_assets;
    }

    /// Accounts for a stream that leaves for another host. It takes its share of the storage leases
    /// with it.
    pub(super) fn hand_over(&mut self, key: u32, open: &mut OpenStream) {
        self.settle();
        self.cache.forget(key, open);
        open.cached = 0;
        let used = self.of(open.stream.config().storage);
        let counted = &open.counted;
        for bytes in [
            &mut used.bytes,
            &mut used.of_server.0,
            &mut used.of_account.0,
        ] {
            *bytes -= counted.bytes;
        }
        self.index.bytes -= counted.in_index;
        self.assets.bytes -= counted.in_assets;
    }

    /// Accounts for a stream that has arrived from another host.
    pub(super) fn take_over(&mut self, open: &OpenStream) {
        let used = self.of(open.stream.config().storage);
        let counted = &open.counted;
        for bytes in [
            &mut used.bytes,
            &mut used.of_server.0,
            &mut used.of_account.0,
        ] {
            *bytes += counted.bytes;
        }
        self.index.bytes += counted.in_index;
        self.assets.bytes += counted.in_assets;
    }

    /// The bytes stored in memory streams, and in file streams.
    pub(super) fn bytes(&self) -> [u64; 2] {
        [self.memory.bytes, self.storage.bytes]
    }
}
