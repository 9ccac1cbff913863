//! A WAL's settings, cipher and metrics.

use std::fmt::Debug;
use std::sync::Arc;
use trunkline_base::ids::ShardId;

/// Encrypts the bodies of batches.
pub trait Cipher: Debug + Send + Sync {
    /// Applies a key stream, so a second call undoes the first. The key is derived from the store's
    /// key and `wal`, and the nonce from `batch`. No such pair is used for two different contents.
    fn apply(&self, wal: u64, batch: u64, body: &mut [u8]);
}

#[derive(Clone, Debug)]
pub struct WalSettings {
    pub shard: ShardId,
    /// The number of this server run. See [`crate::Replay::run`].
    pub run: u64,
    /// A secret random number that is new for each shard and run, so that no message can be
    /// mistaken for a batch.
    pub id: u64,
    /// Maximum total size of this WAL's files. It is exceeded only if there are just two files, or
    /// if more space is needed for Raft entries that are not yet in their streams' segments.
    pub bytes_max: u64,
    /// The number of WALs that share the disk.
    pub wal_count: u8,
    /// The initial file size, a multiple of the block size.
    pub file_bytes_min: u64,
    /// Small commit batches go through the WAL once there have been this many in ten seconds. With
    /// `None` they never do, which is used for `sync_interval`.
    pub busy_commit_batches: Option<u32>,
    pub cipher: Option<Arc<dyn Cipher>>,
    /// The size of the early log (an unsynced copy of the newest records) in KiB. It must be a
    /// multiple of the block size.
    pub early_log_kib: u32,
    /// The page cache id, which changes whenever the kernel may have dropped unsynced data. 0 if
    /// unknown.
    pub page_cache: u64,
}

/// A WAL's metrics: counters since startup, and current sizes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WalMetrics {
    /// The number of batches written, and their bytes.
    pub batches: u64,
    pub written_bytes: u64,
    /// Commit batches of unreplicated streams that completed when the WAL had them.
    pub commit_batches: u64,
    /// Bytes of entries that were rewritten to free a file.
    pub rewritten_bytes: u64,
    pub file_bytes: u64,
    /// The part of `file_bytes` that exceeds the limit. It is freed once the segments have the
    /// entries.
    pub surplus_bytes: u64,
    /// Bytes of commit batches that are waiting in memory to be written to their segments.
    pub write_behind_bytes: u64,
}

impl WalSettings {
    /// The default settings, without a cipher.
    pub fn new(shard: ShardId, run: u64, id: u64) -> WalSettings {
        WalSettings {
            shard,
            run,
            id,
            bytes_max: 128 << 20,
            wal_count: 1,
            file_bytes_min: 256 << 10,
            busy_commit_batches: Some(100),
            cipher: None,
            early_log_kib: 2048,
            page_cache: 0,
        }
    }

    /// A value for `early_log_kib` in a cluster, where bursts of Raft entries pass through the
    /// early log. A standalone server writes its bursts to their segments.
    pub fn early_log_kib_for_replicas(bytes_max: u64) -> u32 {
        let mib = ((bytes_max / 4) >> 20).clamp(2, 32);
        u32::try_from(mib << 10).expect("the size is clamped to 32 MiB")
    }

    /// A value for `bytes_max`. `disk_bytes` is the smaller of the volume's size and
    /// `max_file_store`. Startup holds all files in memory, so they are also limited to a quarter
    /// of `memory`.
    pub fn default_bytes_max(disk_bytes: u64, memory: u64, shards: usize) -> u64 {
        ((disk_bytes / 16).min(memory / 4) / shards.max(1) as u64).min(128 << 20)
    }
}
