//! The settings of a WAL, its cipher, and its figures.

use std::fmt::Debug;
use std::sync::Arc;
use trunkline_base::ids::ShardId;

/// Encrypts the bodies of batches.
pub trait Cipher: Debug + Send + Sync {
    /// Applies a key stream, so a second call undoes the first. The key comes from the store's key
    /// and `wal`, and the nonce from `batch`. No pair of these is used for two contents.
    fn apply(&self, wal: u64, batch: u64, body: &mut [u8]);
}

#[derive(Clone, Debug)]
pub struct Settings {
    pub shard: ShardId,
    /// [`crate::Replay::run`].
    pub run: u64,
    /// A secret random number, new for each shard and run. So no message passes for a batch.
    pub id: u64,
    /// The files of this WAL stay within so many bytes, unless it has only two, or entries that no
    /// stream has stored need more.
    pub bytes_max: u64,
    /// So many WALs share the disk.
    pub wals: u8,
    /// The length of the first files, in whole blocks.
    pub file_bytes_min: u64,
    /// Small commit batches go through the WAL after so many in ten seconds. With `None` they
    /// never do, which is for `sync_interval`.
    pub busy_commit_batches: Option<u32>,
    pub cipher: Option<Arc<dyn Cipher>>,
    /// The length of the early log, in whole blocks.
    pub early_log_kib: u32,
    /// Another number whenever the kernel may have dropped what was not flushed. 0: unknown.
    pub page_cache: u64,
}

/// Counts since the start, and present sizes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Figures {
    /// Batches that are written, and their bytes.
    pub batches: u64,
    pub written_bytes: u64,
    /// Commit batches of streams without replicas that were done when the WAL had them.
    pub commit_batches: u64,
    /// Bytes of entries that were written again to free a file.
    pub rewritten_bytes: u64,
    pub file_bytes: u64,
    /// The part of these beyond its limit, which goes when segments have the entries.
    pub surplus_bytes: u64,
    /// Bytes of commit batches that wait in memory for their segments.
    pub behind_bytes: u64,
}

impl Settings {
    /// The usual settings, without a cipher.
    pub fn new(shard: ShardId, run: u64, id: u64) -> Settings {
        Settings {
            shard,
            run,
            id,
            bytes_max: 128 << 20,
            wals: 1,
            file_bytes_min: 256 << 10,
            busy_commit_batches: Some(100),
            cipher: None,
            early_log_kib: 2048,
            page_cache: 0,
        }
    }

    /// A value for `early_log_kib` in a cluster, where bursts of Raft entries pass through the
    /// early log. A single server writes its bursts to their segments.
    pub fn early_log_kib_for_replicas(bytes_max: u64) -> u32 {
        let mib = ((bytes_max / 4) >> 20).clamp(2, 32);
        u32::try_from(mib << 10).expect("it is clamped")
    }

    /// A value for `bytes_max`. `room` is the lesser of the volume's size and `max_file_store`.
    /// A start holds all files in memory, so they also stay within a quarter of `memory`.
    pub fn share_of(room: u64, memory: u64, shards: usize) -> u64 {
        ((room / 16).min(memory / 4) / shards.max(1) as u64).min(128 << 20)
    }
}
