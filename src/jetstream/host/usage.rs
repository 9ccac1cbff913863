//! Tracks the usage of a host's streams (those of one account on one shard) against the limits of
//! their account and the server. *Hot path.*

use super::cache::HostCache;
use crate::capacity::{AccountCapacity, AccountUsage, Allowance, Capacity, FairPool, Pool, Share};
use crate::config::{AccountLimits, Storage, StreamConfig};
use crate::host::open_stream::OpenStream;
use crate::stream::{BATCHES_BYTES_MAX, Publication, Quota};
use std::sync::Arc;

#[derive(Debug)]
pub(super) struct Usage {
    memory: StorageUsage,
    storage: StorageUsage,
    pub(super) cache: HostCache,
    pub(super) index: SharedUsage,
    pub(super) assets: SharedUsage,
    /// Shared by all hosts of the account.
    pub(super) account: Arc<AccountCapacity>,
    /// Shared by all accounts.
    capacity: Arc<Capacity>,
}

/// The usage of one storage type.
#[derive(Debug, Default)]
struct StorageUsage {
    bytes: u64,
    server_lease: Lease,
    account_lease: Lease,
    /// Whether the account has a limit. Without one, no account lease is needed.
    is_limited: bool,
}

/// The bytes that a host has taken from a [`Pool`]: what it stores, plus some for upcoming
/// messages.
#[derive(Debug, Default)]
struct Lease(u64);

/// A host's usage of a memory pool that all accounts share.
#[derive(Debug)]
pub(super) struct SharedUsage {
    /// The host's current usage. `settle` reports it to `share`, once per slice of work.
    bytes: u64,
    share: Share,
    /// The additional bytes allowed at the last report. Caching this means that most messages read
    /// nothing that other shards write.
    allowance: u64,
}

/// Upper bound on the bytes that a stored message counts for, beyond its subject, headers and
/// payload.
const MESSAGE_OVERHEAD_BYTES: usize = 64;

/// Granularity in which unwritten bytes are reported to the disk space tracker.
const UNWRITTEN_GRANULARITY_BYTES: u64 = 16 << 10;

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
            pool.update_usage(std::mem::replace(&mut self.0, stored), stored);
        }
    }
}

impl SharedUsage {
    fn new(pool: &Arc<FairPool>, account: &AccountUsage) -> SharedUsage {
        SharedUsage {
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
        let unreported = self.bytes.saturating_sub(self.share.bytes());
        match self.allowance.saturating_sub(unreported) {
            0 => self.share.allowance().saturating_sub(unreported),
            allowance => allowance,
        }
    }

    #[inline]
    pub(super) fn for_stream(&self) -> Allowance {
        let bytes = self.allowance();
        let unreported = self.bytes.saturating_sub(self.share.bytes());
        Allowance {
            bytes,
            is_low: bytes == 0 && self.share.is_low(unreported),
        }
    }

    /// Changes a stream's usage from `accounted` to `new_bytes`.
    fn recount(&mut self, accounted: &mut u64, new_bytes: u64) {
        self.bytes = self.bytes - std::mem::replace(accounted, new_bytes) + new_bytes;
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
            memory: StorageUsage::default(),
            storage: StorageUsage::default(),
            cache: HostCache::new(Share::new(&capacity.cache, &account.cache)),
            index: SharedUsage::new(&capacity.index, &account.index),
            assets: SharedUsage::new(&capacity.assets, &account.assets),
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
        for (usage, pool, limit) in [
            (&mut self.memory, &self.account.memory, limits.max_memory),
            (&mut self.storage, &self.account.storage, limits.max_storage),
        ] {
            let max = StreamConfig::limit(limit);
            usage.is_limited = max.is_some();
            pool.set_max(max.unwrap_or(u64::MAX));
        }
    }

    fn for_storage_mut(&mut self, storage: Storage) -> &mut StorageUsage {
        match storage {
            Storage::Memory => &mut self.memory,
            Storage::File => &mut self.storage,
        }
    }

    /// The quota for `message`, or, if `message` is `None`, for messages that the stream generates
    /// itself.
    pub(super) fn quota(&mut self, open: &OpenStream, message: Option<&Publication<'_>>) -> Quota {
        let config = open.stream.config();
        let needed = message.map_or(0, |message| {
            let parts = [message.subject.as_bytes(), message.headers, message.payload];
            (MESSAGE_OVERHEAD_BYTES + parts.iter().map(|part| part.len()).sum::<usize>()) as u64
        });

        let account = &*self.account;
        let server = &*self.capacity;
        let (usage, account_pool, server_pool) = match config.storage {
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
        let available_in = |pool: &Pool, lease: &mut Lease, needed: u64| {
            let leased = lease.extend(pool, usage.bytes, needed);
            if message.is_none() || has_batches || may_grow {
                leased.saturating_add(pool.free())
            } else {
                leased
            }
        };

        let server_quota = available_in(server_pool, &mut usage.server_lease, needed);
        let account_quota = if !usage.is_limited {
            u64::MAX
        } else if message.is_some() {
            // The message may commit a batch, so lease space for the whole batch before another
            // host can take it.
            let needed = needed + open.accounted.batch_bytes;
            available_in(account_pool, &mut usage.account_lease, needed)
        } else {
            available_in(account_pool, &mut usage.account_lease, 0)
        };

        // Open batches are held in memory, like unwritten messages.
        let batches_max = server
            .disk
            .pending_bytes_max()
            .min(BATCHES_BYTES_MAX as u64);
        let other_batch_bytes = account.open_batch_bytes.bytes() - open.accounted.batch_bytes;
        Quota {
            account: account_quota,
            server: server_quota,
            disks: u64::MAX,
            has_index: self.index.allowance() > 0,
            batches: usize::try_from(batches_max.saturating_sub(other_batch_bytes))
                .unwrap_or(usize::MAX),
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
        for (usage, account_pool, server_pool) in [
            (&mut self.memory, &account.memory, &server.memory),
            (&mut self.storage, &account.storage, &server.storage),
        ] {
            usage.server_lease.settle(server_pool, usage.bytes);
            usage.account_lease.settle(account_pool, usage.bytes);
        }
    }

    /// Recounts a stream's usage.
    pub(super) fn update(&mut self, open: &mut OpenStream) {
        let OpenStream {
            stream, accounted, ..
        } = open;
        let bytes = stream.log().bytes();
        let usage = self.for_storage_mut(stream.config().storage);
        usage.bytes = usage.bytes - std::mem::replace(&mut accounted.bytes, bytes) + bytes;

        let unwritten = stream.log().pending_bytes();
        let unwritten = unwritten - unwritten % UNWRITTEN_GRANULARITY_BYTES;
        if unwritten != accounted.unwritten_bytes {
            let previous = std::mem::replace(&mut accounted.unwritten_bytes, unwritten);
            self.capacity.disk.update_pending_bytes(previous, unwritten);
        }

        let batch_bytes = stream.batches_bytes() as u64;
        if batch_bytes != accounted.batch_bytes {
            let previous = std::mem::replace(&mut accounted.batch_bytes, batch_bytes);
            self.account.open_batch_bytes.update(previous, batch_bytes);
        }

        self.index
            .recount(&mut accounted.index_bytes, stream.index_bytes());
        self.assets
            .recount(&mut accounted.asset_bytes, stream.asset_bytes());
    }

    /// Changes the bytes counted for a stream whose files are not open, from `from` to `to`.
    pub(super) fn adjust_storage(&mut self, from: u64, to: u64) {
        self.storage.bytes = self.storage.bytes - from + to;
    }

    /// Removes a stream from the accounting.
    pub(super) fn remove(&mut self, key: u32, open: &OpenStream) {
        let accounted = &open.accounted;
        self.cache.remove(key, open);
        self.for_storage_mut(open.stream.config().storage).bytes -= accounted.bytes;
        self.capacity
            .disk
            .update_pending_bytes(accounted.unwritten_bytes, 0);
        self.account
            .open_batch_bytes
            .update(accounted.batch_bytes, 0);
        self.index.bytes -= accounted.index_bytes;
        self.assets.bytes -= accounted.asset_bytes;
    }

    /// Accounts for a stream that leaves for another host. It takes its share of the storage leases
    /// with it.
    pub(super) fn move_out(&mut self, key: u32, open: &mut OpenStream) {
        self.settle();
        self.cache.remove(key, open);
        open.cached_bytes = 0;
        let usage = self.for_storage_mut(open.stream.config().storage);
        let accounted = &open.accounted;
        usage.bytes -= accounted.bytes;
        usage.server_lease.0 -= accounted.bytes;
        usage.account_lease.0 -= accounted.bytes;
        self.index.bytes -= accounted.index_bytes;
        self.assets.bytes -= accounted.asset_bytes;
    }

    /// Accounts for a stream that has arrived from another host.
    pub(super) fn move_in(&mut self, open: &OpenStream) {
        let usage = self.for_storage_mut(open.stream.config().storage);
        let accounted = &open.accounted;
        usage.bytes += accounted.bytes;
        usage.server_lease.0 += accounted.bytes;
        usage.account_lease.0 += accounted.bytes;
        self.index.bytes += accounted.index_bytes;
        self.assets.bytes += accounted.asset_bytes;
    }

    /// The bytes stored in memory streams, and in file streams.
    pub(super) fn bytes(&self) -> [u64; 2] {
        [self.memory.bytes, self.storage.bytes]
    }
}
