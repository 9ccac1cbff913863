//! The locked memory that the shards' io_uring instances need, and raising its limit. *Start-up,
//! and `trunkline doctor`.*

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The lowest `RLIMIT_MEMLOCK` that glommio accepts, however little is actually locked.
pub const BASE_BYTES: u64 = 512 * 1024;
/// The additional locked memory that is sufficient for any one shard. Some shards need less: on
/// Linux 6.18, 1, 2, 4 and 8 shards start with a `ulimit -l` of 527, 962, 2,102 and 4,382 KiB.
const BYTES_PER_SHARD: u64 = 768 * 1024;

/// Raises the locked memory limit to the hard limit, and beyond it if the process is privileged.
pub fn prepare(shard_count: u8) {
    let limit = getrlimit(Resource::Memlock);
    let needed = BASE_BYTES + u64::from(shard_count) * BYTES_PER_SHARD;
    // Errors are ignored: the shards and `probe` detect an insufficient limit later.
    let _ = raise_to(limit.maximum);
    if limit.maximum.is_some_and(|maximum| maximum < needed) {
        let _ = raise_to(Some(needed));
    }
}

fn raise_to(bytes: Option<u64>) -> rustix::io::Result<()> {
    let raised = Rlimit {
        current: bytes,
        maximum: bytes,
    };
    setrlimit(Resource::Memlock, raised)
}

/// The locked memory limit, or `None` if it is unlimited.
pub fn limit_bytes() -> Option<u64> {
    getrlimit(Resource::Memlock).current
}
