//! How much memory the process may have. *Start-up.*
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "called before the shards start"
)]

use super::cgroup::Cgroups;
use rustix::process::{Resource, getrlimit};
use std::fs;
use trunkline_configuration::config::memory::{MemoryBudget, MemorySource};

/// This part of a limited address space counts as memory. The rest is for what is reserved and not
/// used: stacks, the allocator's arenas, and the spare capacity of buffers that grow by doubling.
const ADDRESS_SPACE_PART: u64 = 2;

/// The limit that holds: the option `memory_limit`, or else what is [`available`].
pub fn budget(memory_limit: Option<u64>) -> MemoryBudget {
    let configured = |bytes| MemoryBudget::new(bytes, MemorySource::Configuration);
    memory_limit.map_or_else(available, configured)
}

/// The lowest of the limits of the machine, of the cgroups, and of the address space.
pub fn available() -> MemoryBudget {
    let of_addresses = address_space_bytes().map(|bytes| bytes / ADDRESS_SPACE_PART);
    let limits = [
        (Some(machine_bytes()), MemorySource::Machine),
        (Cgroups::of_process().memory_bytes(), MemorySource::Cgroup),
        (of_addresses, MemorySource::AddressSpace),
    ];
    let known = limits.into_iter();
    let known = known.filter_map(|(bytes, source)| Some(MemoryBudget::new(bytes?, source)));
    known.min_by_key(|budget| budget.bytes).unwrap_or_default()
}

/// Turns transparent huge pages off for the process. With them, each byte that a thread touches
/// can take 2 MiB, which no budget counts, and an idle shard takes 10 MiB. Call it before the first
/// allocation.
pub fn refuse_huge_pages() {
    // It fails where the kernel has none.
    let _ = rustix::thread::disable_transparent_huge_pages(true);
}

/// Keeps the C library from reserving 64 MiB of a limited address space for each thread. The broker
/// has an allocator of its own, so one arena is enough. Call it before the first thread starts.
#[allow(unsafe_code, reason = "only the C library has this call")]
pub fn save_address_space() {
    #[cfg(target_env = "gnu")]
    if address_space_bytes().is_some() {
        // SAFETY: the call takes two numbers, and sets a parameter under the allocator's lock.
        unsafe { libc::mallopt(libc::M_ARENA_MAX, 1) };
    }
}

fn address_space_bytes() -> Option<u64> {
    getrlimit(Resource::As).current
}

/// `/proc` goes first: some containers show their own limit there.
fn machine_bytes() -> u64 {
    let figures = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let mut lines = figures.lines();
    let total = lines.find_map(|line| line.strip_prefix("MemTotal:"));
    let kib = total.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
    kib.map_or(MACHINE_BYTES_ASSUMED, |kib| kib * 1024)
}

/// If the machine does not tell its size. Memory streams then get about nats-server's 256 MiB.
const MACHINE_BYTES_ASSUMED: u64 = (1024 + 64) << 20;
