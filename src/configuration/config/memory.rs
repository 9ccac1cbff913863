//! The server's memory limit (`memory_limit`), and how it is divided among its uses.
//!
//! *Control path.* No I/O. See the table in `docs/reference/limits.md`.
//!
//! Invariant: the parts plus the reserve never exceed the limit.

use super::jetstream::friendly_bytes;
use super::table::Options;
use trunkline_base::limits::CACHED_BYTES_MAX;

/// The effective memory limit. It is unlimited until the server has detected one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryBudget {
    pub bytes: u64,
    pub source: MemorySource,
}

/// The source of the memory limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemorySource {
    Configuration,
    Machine,
    Cgroup,
    AddressSpace,
}

/// A use of memory that gets a share of the budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemoryUse {
    MemoryStreams,
    Index,
    Assets,
    Cache,
    /// Messages of file streams that are not yet written to disk.
    Unwritten,
    /// The Raft entries and snapshots of replicas. They share a budget with
    /// [`MemoryUse::Unwritten`].
    RaftEntries,
    /// Outgoing bytes queued for connections.
    Backlogs,
    /// The lookup caches of all shards.
    Lookups,
}

/// Memory reserved for the program itself, its threads, buffers and connections. Capped at half of
/// the limit.
const RESERVE_BYTES: u64 = 64 << 20;

/// The first tier of the budget: what a 256 MiB limit leaves after the reserve. Memory beyond it is
/// divided in different proportions.
const FIRST_TIER_BYTES: u64 = 192 << 20;

/// The default of `max_pending`.
const DEFAULT_PENDING_BYTES: u64 = 64 << 20;

impl MemorySource {
    /// The name used on `/varz` and in metrics.
    pub fn name(self) -> &'static str {
        match self {
            MemorySource::Configuration => "configuration",
            MemorySource::Machine => "machine",
            MemorySource::Cgroup => "cgroup",
            MemorySource::AddressSpace => "address_space",
        }
    }
}

impl Default for MemoryBudget {
    fn default() -> MemoryBudget {
        MemoryBudget::new(u64::MAX, MemorySource::Machine)
    }
}

impl MemoryBudget {
    pub fn new(bytes: u64, source: MemorySource) -> MemoryBudget {
        MemoryBudget { bytes, source }
    }

    /// The share of `usage` in bytes, on a server with JetStream.
    pub fn share_of(&self, usage: MemoryUse) -> u64 {
        // The share is the first tier divided by `first_divisor`, plus the remaining memory divided
        // by `rest_divisor`.
        let (first_divisor, rest_divisor) = match usage {
            MemoryUse::MemoryStreams | MemoryUse::Index => (4, 4),
            MemoryUse::Assets => (8, 4),
            // Unwritten data scales with the load, not with the size of the server.
            MemoryUse::Unwritten => (8, 32),
            MemoryUse::RaftEntries => (16, 32),
            MemoryUse::Backlogs => (8, 8),
            MemoryUse::Cache | MemoryUse::Lookups => (32, 32),
        };
        let first_tier = self.without_reserve().min(FIRST_TIER_BYTES);
        first_tier / first_divisor + (self.without_reserve() - first_tier) / rest_divisor
    }

    /// The total that account limits may reserve for memory streams: 75% of the limit, as in
    /// nats-server.
    pub fn reservable(&self) -> u64 {
        self.bytes / 4 * 3
    }

    /// The limit and its source, for the log.
    pub fn describe(&self) -> String {
        let source = match self.source {
            MemorySource::Configuration => "memory_limit",
            MemorySource::Machine => "the machine's memory",
            MemorySource::Cgroup => "the cgroup limit",
            MemorySource::AddressSpace => "half of the address space limit",
        };
        format!("{} ({source})", friendly_bytes(self.bytes))
    }

    fn without_reserve(&self) -> u64 {
        self.bytes - RESERVE_BYTES.min(self.bytes / 2)
    }
}

impl Options {
    /// Maximum outgoing bytes queued across all connections. If `max_pending` was raised above its
    /// default, the result is at least `max_pending`, so that one connection can reach its own
    /// limit.
    pub fn backlogs_max(&self) -> u64 {
        let share = match self.jetstream {
            Some(_) => self.memory.share_of(MemoryUse::Backlogs),
            None => self.memory.without_reserve() / 2,
        };
        match self.max_pending as u64 {
            max_pending if max_pending > DEFAULT_PENDING_BYTES => share.max(max_pending),
            _ => share,
        }
    }

    /// The memory for the subscriptions of clients, on all shards together. A server with so many
    /// has little use for the other budgets, so this one overlaps them.
    pub fn subscription_bytes_max(&self) -> u64 {
        self.memory.bytes / 3 * 2
    }

    /// Maximum size of one shard's lookup cache, given the number of `shards`.
    pub fn lookup_cache_bytes_max(&self, shards: usize) -> usize {
        let share = self.memory.share_of(MemoryUse::Lookups) / shards as u64;
        usize::try_from(share).map_or(CACHED_BYTES_MAX, |share| share.min(CACHED_BYTES_MAX))
    }

    /// Returns a warning if JetStream's limits add up to more than the memory limit allows.
    pub fn memory_warning(&self) -> Option<String> {
        let jetstream = self.jetstream.as_ref()?;
        let limits = [
            jetstream.memory_store_limit(),
            jetstream.index_limit(),
            jetstream.asset_memory_limit(),
            jetstream.cache_limit(),
        ];
        let sum = limits.into_iter().fold(0, u64::saturating_add);
        (sum > self.memory.without_reserve()).then(|| {
            format!(
                "Memory streams, indexes, assets and the cache may take {} together, which is too \
                 much for the memory limit of {}: the server may run out of memory",
                friendly_bytes(sum),
                friendly_bytes(self.memory.bytes)
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_fit_into_any_limit() {
        use MemoryUse::{
            Assets, Backlogs, Cache, Index, Lookups, MemoryStreams, RaftEntries, Unwritten,
        };
        for bytes in [0, 1, 32 << 20, 256 << 20, 1 << 40, u64::MAX] {
            let budget = MemoryBudget::new(bytes, MemorySource::Cgroup);
            let parts = [
                MemoryStreams,
                Index,
                Assets,
                Cache,
                Unwritten,
                RaftEntries,
                Backlogs,
                Lookups,
            ];
            let sum: u64 = parts.into_iter().map(|part| budget.share_of(part)).sum();
            assert!(sum <= bytes - RESERVE_BYTES.min(bytes / 2), "{bytes}");
        }
    }

    #[test]
    fn a_raised_max_pending_holds_for_one_connection() {
        let mut options = Options {
            memory: MemoryBudget::new(128 << 20, MemorySource::Cgroup),
            ..Options::default()
        };
        assert_eq!(options.max_pending as u64, DEFAULT_PENDING_BYTES);
        assert_eq!(options.backlogs_max(), 32 << 20);
        options.max_pending = 100 << 20;
        assert_eq!(options.backlogs_max(), 100 << 20);
    }
}
