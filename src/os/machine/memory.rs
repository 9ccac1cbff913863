//! Determines how much memory the process may use. *Start-up.*
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "called before the shards start"
)]

use super::cgroup::Cgroups;
use rustix::process::{Resource, getrlimit};
use std::fs;
use trunkline_configuration::config::memory::{MemoryBudget, MemorySource};

/// An address space limit is divided by this to get the memory limit. The rest is for memory that
/// is reserved but unused: stacks, allocator arenas, and the spare capacity of buffers that grow by
/// doubling.
const ADDRESS_SPACE_DIVISOR: u64 = 2;

/// The effective limit: the option `memory_limit` if it is set, and otherwise what is
/// [`available`].
pub fn budget(memory_limit: Option<u64>) -> MemoryBudget {
    match memory_limit {
        Some(bytes) => MemoryBudget::new(bytes, MemorySource::Configuration),
        None => available(),
    }
}

/// The lowest of the machine's memory, the cgroup limits, and the address space limit.
pub fn available() -> MemoryBudget {
    let address_limit = address_space_limit_bytes().map(|bytes| bytes / ADDRESS_SPACE_DIVISOR);
    let limits = [
        (Some(machine_bytes()), MemorySource::Machine),
        (Cgroups::current().memory_bytes(), MemorySource::Cgroup),
        (address_limit, MemorySource::AddressSpace),
    ];
    limits
        .into_iter()
        .filter_map(|(bytes, source)| Some(MemoryBudget::new(bytes?, source)))
        .min_by_key(|budget| budget.bytes)
        .unwrap_or_default()
}

/// Disables transparent huge pages for the process. With them, touching one byte can commit 2 MiB
/// that no budget accounts for, and an idle shard takes 10 MiB. Call this before the first
/// allocation.
pub fn disable_huge_pages() {
    // Fails if the kernel has no transparent huge pages.
    let _ = rustix::thread::disable_transparent_huge_pages(true);
}

/// Keeps glibc from reserving a 64 MiB arena per thread when the address space is limited. The
/// broker has its own allocator, so one arena is enough. Call this before the first thread starts.
#[allow(unsafe_code, reason = "only the C library has this call")]
pub fn limit_malloc_arenas() {
    #[cfg(target_env = "gnu")]
    if address_space_limit_bytes().is_some() {
        // SAFETY: the call takes two integers, and sets a parameter under the allocator's lock.
        unsafe { libc::mallopt(libc::M_ARENA_MAX, 1) };
    }
}

fn address_space_limit_bytes() -> Option<u64> {
    getrlimit(Resource::As).current
}

/// The machine's memory according to `/proc/meminfo`, in which some containers show their own
/// limit.
fn machine_bytes() -> u64 {
    let meminfo = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let mut lines = meminfo.lines();
    let total = lines.find_map(|line| line.strip_prefix("MemTotal:"));
    let kib = total.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
    kib.map_or(MACHINE_BYTES_ASSUMED, |kib| kib * 1024)
}

/// Fallback if the machine's memory is unknown. With this value, memory streams get about 256 MiB,
/// as in nats-server.
const MACHINE_BYTES_ASSUMED: u64 = (1024 + 64) << 20;
