//! The initial settings of the shards' write-ahead logs (WALs). *At the start.*

use super::process;
use trunkline_base::ids::ShardId;
use trunkline_configuration::config::Jetstream;
use trunkline_configuration::config::jetstream::SyncInterval;
use trunkline_disk::directory::StoreDirectory;
use trunkline_disk::wal::page_cache_of;
use trunkline_wal::{Inheritance, Replay, Settings};

/// Computes the settings and the initial state of each shard's WAL. The first WAL gets the
/// recovered state of all Raft members, and the others start empty.
pub(super) fn of_shards(
    count: u8,
    memory: u64,
    store: &StoreDirectory,
    options: &Jetstream,
    replay: &Replay,
) -> Result<Vec<(Settings, Inheritance)>, String> {
    let room = options.file_store().min(store.volume_bytes());
    let mut inheritance = store.is_replicated().then(|| replay.inheritance());
    let page_cache = page_cache_of(store.path());
    let of_shard = |shard| {
        let usual = Settings::new(ShardId(shard), replay.run, process::secrets()?.next_u64());
        let flushes_at_once = options.sync_interval == SyncInterval::Always;
        let bytes_max = Settings::share_of(room, memory, count.into());
        let early_log_kib = if store.is_replicated() {
            Settings::early_log_kib_for_replicas(bytes_max)
        } else {
            usual.early_log_kib
        };
        let settings = Settings {
            bytes_max,
            early_log_kib,
            wals: count,
            busy_commit_batches: usual.busy_commit_batches.filter(|_| flushes_at_once),
            cipher: store.wal_cipher(),
            page_cache,
            ..usual
        };
        Ok((settings, inheritance.take().unwrap_or_default()))
    };
    (0..count).map(of_shard).collect()
}
