//! Limits the total bytes that the streams of all accounts may hold. *Hot path*, although the
//! shared counters are rarely touched.
//!
//! Streams live on different shards, so these counters are shared, and so are the counters of each
//! account. A host (the part that runs an account's streams on one shard) leases bytes before it
//! stores messages. It returns the unused part at the end of the turn (one pass of the shard's
//! event loop). A turn therefore touches each shared counter twice, however many messages it
//! stores.
//!
//! Invariant: leases plus stored bytes never exceed the limit, unless the limit was lowered.
//!
//! All other memory is accounted after the fact: a host reports what it holds, and learns whether
//! that is too much. If so, the host frees its cache, or rejects requests that would need more.

use super::config::Storage;
use super::free_space::{ClusterFreeSpace, to_signed};
use std::cell::Cell;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use trunkline_consensus::{Budget, Liveness};
use trunkline_log::{DiskSpace, Log};

/// The server's limits and usage, for memory and for files.
#[derive(Debug)]
pub struct Capacity {
    pub memory: Pool,
    pub storage: Pool,
    /// The disk's actual free space, regardless of the configured limits.
    pub disk: Arc<DiskSpace>,
    /// The memory for replicas' entries and snapshots, and for all data that is waiting for the
    /// disk.
    pub replication: Arc<Budget>,
    /// The free space of the other servers in a cluster.
    pub peer_free_space: Arc<ClusterFreeSpace>,
    /// The memory for caching records from files.
    pub cache: Arc<FairPool>,
    /// The memory for the streams' message indexes.
    pub index: Arc<FairPool>,
    /// The memory for streams and consumers themselves, which NATS calls assets.
    pub assets: Arc<FairPool>,
    pub atomic_batches: OpenBatches,
    pub fast_batches: OpenBatches,
    pub tuning: OnceLock<Tuning>,
    /// Liveness data on the other servers of a cluster, which the links of all shards update.
    pub liveness: Liveness,
    pub domain: DomainInfo,
}

/// The state from which a leaf node decides whether to defer to its hub's JetStream.
#[derive(Debug, Default)]
pub struct DomainInfo {
    /// A system account link has reached a hub with the same domain as this server.
    pub matches_hub: AtomicBool,
    /// This server or its cluster has had a stream since startup.
    pub has_streams: AtomicBool,
    /// Whether this server knows the state of its cluster's meta group.
    pub knows_meta_state: AtomicBool,
}

impl DomainInfo {
    pub fn record_stream(&self) {
        self.has_streams.store(true, Relaxed);
    }
}

/// Makes small logs behave like large ones, for simulations.
#[derive(Clone, Copy, Debug)]
pub struct Tuning {
    pub segment_bytes_max: usize,
    pub prepare: fn(&mut Log),
}

/// The usage of one account's streams, across all shards.
#[derive(Debug)]
pub struct AccountCapacity {
    pub memory: Pool,
    pub storage: Pool,
    /// The bytes held by publish batches that are not committed yet.
    pub open_batch_bytes: AccountUsage,
    /// The account's shares of the pools in [`Capacity`].
    pub cache: AccountUsage,
    pub index: AccountUsage,
    pub assets: AccountUsage,
}

impl Default for AccountCapacity {
    fn default() -> AccountCapacity {
        AccountCapacity {
            memory: Pool::new(u64::MAX),
            storage: Pool::new(u64::MAX),
            open_batch_bytes: AccountUsage::default(),
            cache: AccountUsage::default(),
            index: AccountUsage::default(),
            assets: AccountUsage::default(),
        }
    }
}

/// A byte count summed over all hosts of an account.
#[derive(Clone, Debug, Default)]
pub struct AccountUsage(Arc<AtomicU64>);

impl AccountUsage {
    pub fn bytes(&self) -> u64 {
        self.0.load(Relaxed)
    }

    /// Changes one host's contribution from `before` to `after`. Returns the sum before and after
    /// the change.
    pub fn update(&self, before: u64, after: u64) -> (u64, u64) {
        // Wrapping arithmetic lets `fetch_add` also subtract.
        let change = after.wrapping_sub(before);
        let sum = self.0.fetch_add(change, Relaxed);
        (sum, sum.wrapping_add(change))
    }
}

/// Counts the open publish batches of all streams.
#[derive(Debug, Default)]
pub struct OpenBatches(Arc<AtomicU64>);

/// Counts as one of the [`OpenBatches`] until it is dropped.
#[derive(Debug)]
pub struct BatchPermit(Arc<AtomicU64>);

impl OpenBatches {
    /// Acquires a permit, unless `max` batches are already open.
    pub fn try_acquire(&self, max: u64) -> Option<BatchPermit> {
        let add = |open| (open < max).then_some(open + 1);
        self.0.try_update(Relaxed, Relaxed, add).ok()?;
        Some(BatchPermit(Arc::clone(&self.0)))
    }
}

impl Drop for BatchPermit {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

/// A memory pool that no single account can exhaust.
#[derive(Debug)]
pub struct FairPool {
    max: AtomicU64,
    used: AtomicU64,
    /// The number of accounts that hold any of the pool.
    holders: AtomicU64,
}

/// One host's share of a [`FairPool`]. All hosts of an account count as one holder.
#[derive(Debug)]
pub struct Share {
    pool: Arc<FairPool>,
    account: AccountUsage,
    bytes: u64,
}

/// The limit and usage of one storage type.
#[derive(Debug)]
pub struct Pool {
    max: AtomicU64,
    /// Bytes that are stored, or leased to a host.
    used: AtomicU64,
    /// The sum of the `max_bytes` settings of all streams.
    reserved: AtomicU64,
}

/// The limit that caused a client's request to a stream to be rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shortage {
    /// The account's storage limit, for a message.
    Account,
    /// The server's storage limit, for a message.
    Server,
    /// The memory for streams and consumers themselves.
    Assets,
}

/// Counts a stream's rejections for lack of capacity, until its host logs and reports them.
#[derive(Debug, Default)]
pub struct Shortages(Cell<Option<(Shortage, u64)>>);

impl Shortages {
    /// Records one rejection. The host checks after each request, so all pending rejections have
    /// the same reason.
    pub fn record(&self, shortage: Shortage) {
        let count = self.0.get().map_or(0, |(_, count)| count);
        self.0.set(Some((shortage, count + 1)));
    }

    /// Takes the reason and the number of rejections since the last call.
    #[inline]
    pub fn take(&self) -> Option<(Shortage, u64)> {
        self.0.take()
    }
}

/// Minimum size of a lease while free space is plentiful.
const MIN_LEASE_BYTES: u64 = 64 << 10;
/// With less free space than this, a host gets only what it needs, because another host may need
/// the rest.
const PLENTIFUL_FREE_BYTES: u64 = 64 << 20;

/// This fraction (1/8) of a [`FairPool`] is reserved for accounts that hold less than the others.
const RESERVE_DIVISOR: u64 = 8;

impl Capacity {
    pub fn new(memory: u64, storage: u64) -> Capacity {
        let disk = Arc::<DiskSpace>::default();
        Capacity {
            memory: Pool::new(memory),
            storage: Pool::new(storage),
            replication: Arc::new(Budget::new(Arc::clone(&disk))),
            peer_free_space: Arc::default(),
            disk,
            cache: FairPool::unlimited(),
            index: FairPool::unlimited(),
            assets: FairPool::unlimited(),
            atomic_batches: OpenBatches::default(),
            fast_batches: OpenBatches::default(),
            tuning: OnceLock::new(),
            liveness: Liveness::default(),
            domain: DomainInfo::default(),
        }
    }

    /// Applies the tuning to a file log that a host has created or opened.
    pub(crate) fn tune(&self, log: &mut Log) {
        if let Some(tuning) = self.tuning.get() {
            log.set_segment_bytes_max(tuning.segment_bytes_max);
            (tuning.prepare)(log);
        }
    }

    pub fn pool(&self, storage: Storage) -> &Pool {
        match storage {
            Storage::Memory => &self.memory,
            Storage::File => &self.storage,
        }
    }
}

impl Default for Capacity {
    fn default() -> Capacity {
        Capacity::new(u64::MAX, u64::MAX)
    }
}

impl Pool {
    fn new(max: u64) -> Pool {
        Pool {
            max: AtomicU64::new(max),
            used: AtomicU64::new(0),
            reserved: AtomicU64::new(0),
        }
    }

    pub fn set_max(&self, max: u64) {
        self.max.store(max, Relaxed);
    }

    /// Leases `bytes`, or as much as is free. May lease more than requested. Returns the size of
    /// the lease.
    pub fn lease(&self, bytes: u64) -> u64 {
        let max = self.max.load(Relaxed);
        let lease_size = |used: u64| {
            let free = max.saturating_sub(used);
            if free > PLENTIFUL_FREE_BYTES {
                bytes.max(MIN_LEASE_BYTES).min(free)
            } else {
                bytes.min(free)
            }
        };

        let add = |used| Some(used + lease_size(used));
        let used_before = self.used.try_update(Relaxed, Relaxed, add);
        used_before.map_or(0, lease_size)
    }

    /// The bytes that are neither stored nor leased.
    pub fn free(&self) -> u64 {
        self.max().saturating_sub(self.used.load(Relaxed))
    }

    pub fn max(&self) -> u64 {
        self.max.load(Relaxed)
    }

    /// Like [`Pool::free`], but negative if the limit is exceeded.
    pub fn remaining(&self) -> i64 {
        to_signed(self.max()) - to_signed(self.used.load(Relaxed))
    }

    /// Changes a host's usage from `before` to `after`, ignoring the limit.
    pub fn update_usage(&self, before: u64, after: u64) {
        if after >= before {
            self.used.fetch_add(after - before, Relaxed);
        } else {
            self.used.fetch_sub(before - after, Relaxed);
        }
    }

    /// The bytes that streams can still reserve.
    pub fn unreserved(&self) -> u64 {
        self.max().saturating_sub(self.reserved.load(Relaxed))
    }

    /// Reserves `bytes`. Returns `false` if that would exceed the limit.
    pub fn reserve(&self, bytes: u64) -> bool {
        let max = self.max.load(Relaxed);
        let add = |reserved: u64| reserved.checked_add(bytes).filter(|sum| *sum <= max);
        bytes == 0 || self.reserved.try_update(Relaxed, Relaxed, add).is_ok()
    }

    /// Reserves `bytes` for an existing stream, ignoring the limit.
    pub fn force_reserve(&self, bytes: u64) {
        let add = |reserved: u64| Some(reserved.saturating_add(bytes));
        let _ = self.reserved.try_update(Relaxed, Relaxed, add);
    }

    pub fn release_reservation(&self, bytes: u64) {
        let subtract = |reserved: u64| Some(reserved.saturating_sub(bytes));
        let _ = self.reserved.try_update(Relaxed, Relaxed, subtract);
    }
}

impl FairPool {
    fn unlimited() -> Arc<FairPool> {
        Arc::new(FairPool {
            max: AtomicU64::new(u64::MAX),
            used: AtomicU64::new(0),
            holders: AtomicU64::new(0),
        })
    }

    pub fn set_max(&self, max: u64) {
        self.max.store(max, Relaxed);
    }

    /// The total usage of all hosts.
    pub fn used(&self) -> u64 {
        self.used.load(Relaxed)
    }
}

impl Capacity {
    /// The bytes that can still be used before usage reaches 80 % of a pool without its reserve.
    /// The first value is for `max_index`, and the second for `max_asset_memory`.
    pub fn spare_memory(&self) -> [u64; 2] {
        [&self.index, &self.assets].map(|pool| {
            let usable = without_reserve(pool.max.load(Relaxed));
            (usable / 5 * 4).saturating_sub(pool.used())
        })
    }

    /// The bytes of `max_asset_memory` that can still be used, without its reserve.
    pub fn free_asset_memory(&self) -> u64 {
        without_reserve(self.assets.max.load(Relaxed)).saturating_sub(self.assets.used())
    }
}

/// How much of a pool a stream and its consumers may use.
#[derive(Clone, Copy, Debug)]
pub struct Allowance {
    /// Bytes available for new allocations.
    pub bytes: u64,
    /// Memory is short, so consumers continue with only a few pending messages and requests.
    pub is_low: bool,
}

impl From<u64> for Allowance {
    fn from(bytes: u64) -> Allowance {
        let is_low = bytes == 0;
        Allowance { bytes, is_low }
    }
}

/// The most that one account can use of a [`FairPool`] of `max` bytes.
pub fn without_reserve(max: u64) -> u64 {
    max - max / RESERVE_DIVISOR
}

impl Share {
    pub fn new(pool: &Arc<FairPool>, account: &AccountUsage) -> Share {
        Share {
            pool: Arc::clone(pool),
            account: account.clone(),
            bytes: 0,
        }
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Sets the host's current usage.
    pub fn set_bytes(&mut self, bytes: u64) {
        let pool = &self.pool;
        let before = std::mem::replace(&mut self.bytes, bytes);
        if bytes == before {
            return;
        }

        // Wrapping arithmetic lets `fetch_add` also subtract.
        pool.used.fetch_add(bytes.wrapping_sub(before), Relaxed);

        // The account is a holder while any of its hosts holds bytes.
        let (before, after) = self.account.update(before, bytes);
        let holders_change = u64::from(after > 0).wrapping_sub(u64::from(before > 0));
        if holders_change != 0 {
            pool.holders.fetch_add(holders_change, Relaxed);
        }
    }

    /// The pool's free bytes.
    pub fn free_bytes(&self) -> u64 {
        let pool = &self.pool;
        pool.max.load(Relaxed).saturating_sub(pool.used())
    }

    /// The bytes that this host must free. Above the limit, every host must free memory. Below the
    /// limit, but with the reserve in use, only accounts that hold more than an equal share must do
    /// so. So one account can use nearly the whole pool, but cannot deny another account its share.
    pub fn excess(&self) -> u64 {
        let pool = &self.pool;
        let max = pool.max.load(Relaxed);
        let used = pool.used();
        let (unreserved_size, fair_share) = self.fair_limits();
        let over_share = self.account.bytes().saturating_sub(fair_share);
        let in_reserve = used.saturating_sub(unreserved_size).min(over_share);
        used.saturating_sub(max).max(in_reserve).min(self.bytes)
    }

    /// The additional bytes that this host may use.
    pub fn allowance(&self) -> u64 {
        let (unreserved_size, fair_share) = self.fair_limits();
        let below_share = fair_share.saturating_sub(self.account.bytes());
        let from_reserve = below_share.min(self.free_bytes());
        let unreserved_free = unreserved_size.saturating_sub(self.pool.used());
        unreserved_free.max(from_reserve)
    }

    /// Whether half of the reserve is in use, counting `pending_bytes` additional bytes. Existing
    /// streams and consumers may grow into the first half, so they are not slowed down as soon as
    /// the pool stops admitting new ones.
    pub fn is_low(&self, pending_bytes: u64) -> bool {
        self.free_bytes().saturating_sub(pending_bytes)
            <= self.pool.max.load(Relaxed) / RESERVE_DIVISOR / 2
    }

    /// The pool's size without the reserve, and each holder's equal share of that.
    fn fair_limits(&self) -> (u64, u64) {
        let unreserved_size = without_reserve(self.pool.max.load(Relaxed));
        // Count this account as a holder, even if it holds nothing yet.
        let holders = self.pool.holders.load(Relaxed) + u64::from(self.account.bytes() == 0);
        (unreserved_size, unreserved_size / holders.max(1))
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.set_bytes(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leases_end_exactly_at_the_limit() {
        let pool = Pool::new(PLENTIFUL_FREE_BYTES + MIN_LEASE_BYTES);
        assert_eq!(pool.lease(10), MIN_LEASE_BYTES, "there is plenty");
        assert_eq!(
            pool.lease(PLENTIFUL_FREE_BYTES - 10),
            PLENTIFUL_FREE_BYTES - 10
        );
        assert_eq!(pool.lease(9), 9);
        assert_eq!(pool.lease(9), 1, "the rest");
        assert_eq!(pool.lease(1), 0);
        pool.update_usage(MIN_LEASE_BYTES, 10);
        assert_eq!(pool.lease(u64::MAX), MIN_LEASE_BYTES - 10);
        // Lowering the limit revokes nothing.
        pool.set_max(100);
        assert_eq!(pool.lease(1), 0);
        pool.update_usage(PLENTIFUL_FREE_BYTES + MIN_LEASE_BYTES, 99);
        assert_eq!(pool.lease(5), 1);
    }

    #[test]
    fn the_host_with_more_than_its_part_frees_its_cache_first() {
        let capacity = Capacity::default();
        capacity.cache.set_max(800);
        let [mut large, mut small] =
            [1, 2].map(|_| Share::new(&capacity.cache, &AccountUsage::default()));
        large.set_bytes(700);
        assert_eq!((large.excess(), large.free_bytes()), (0, 100));
        large.set_bytes(701);
        assert_eq!((large.excess(), small.excess()), (1, 0));
        small.set_bytes(99);
        assert_eq!((large.excess(), small.excess()), (100, 0));
        small.set_bytes(100);
        assert_eq!(
            (small.excess(), small.free_bytes()),
            (1, 0),
            "above the limit"
        );
        large.set_bytes(350);
        small.set_bytes(360);
        assert_eq!((large.excess(), small.excess()), (0, 10));
        drop(large);
        small.set_bytes(700);
        assert_eq!((small.excess(), capacity.cache.used()), (0, 700));
    }

    #[test]
    fn the_hosts_of_an_account_have_one_part() {
        let capacity = Capacity::default();
        capacity.index.set_max(800);
        let spread = AccountUsage::default();
        let other = AccountUsage::default();
        let [mut one, mut two] = [1, 2].map(|_| Share::new(&capacity.index, &spread));
        one.set_bytes(690);
        two.set_bytes(10);
        assert_eq!((one.allowance(), two.allowance()), (0, 0));
        assert_eq!(Share::new(&capacity.index, &other).allowance(), 100);
    }

    #[test]
    fn reservations_end_exactly_at_the_limit() {
        let pool = Pool::new(1000);
        assert!(pool.reserve(600) && !pool.reserve(401) && pool.reserve(400));
        assert_eq!(pool.unreserved(), 0);
        assert!(pool.reserve(0));
        pool.force_reserve(50);
        pool.release_reservation(51);
        assert!(pool.reserve(1) && !pool.reserve(1));
    }
}
