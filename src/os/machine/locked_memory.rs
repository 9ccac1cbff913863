//! Memory that io_uring locks for the shards: how much they need, and how to get it. *Start-up, and
//! `trunkline doctor`.*

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The least `RLIMIT_MEMLOCK` that glommio accepts, however little is locked.
pub const MIN: u64 = 512 * 1024;
/// What is enough for each shard beyond that. Some shards need less
/// (docs/internals/server-rules.md).
const OF_SHARD: u64 = 768 * 1024;

/// Raises the limit of locked memory: to the hard limit, and above it if the process may do that,
/// as root may.
pub fn prepare(shards: u8) {
    let limit = getrlimit(Resource::Memlock);
    let wanted = MIN + u64::from(shards) * OF_SHARD;
    // If the kernel refuses, the shards and `probe` find out later.
    let _ = raise_to(limit.maximum);
    if limit.maximum.is_some_and(|maximum| maximum < wanted) {
        let _ = raise_to(Some(wanted));
    }
}

fn raise_to(bytes: Option<u64>) -> rustix::io::Result<()> {
    let raised = Rlimit {
        current: bytes,
        maximum: bytes,
    };
    setrlimit(Resource::Memlock, raised)
}

/// How much may be locked; `None` for any amount.
pub fn limit_bytes() -> Option<u64> {
    getrlimit(Resource::Memlock).current
}
