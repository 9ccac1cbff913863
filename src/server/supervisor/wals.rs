//! The initial settings of the shards' write-ahead logs (WALs). *At the start.*

use super::process;
use trunkline_base::ids::ShardId;
use trunkline_configuration::config::Jetstream;
use trunkline_configuration::config::jetstream::SyncInterval;
use trunkline_disk::directory::StoreDirectory;
use trunkline_disk::wal::page_cache_id;
use trunkline_wal::{RecoveredState, Replay, WalSettings};

/// Computes the settings and the initial state of each shard's WAL. The first WAL gets the
/// recovered state of all Raft members, and the others start empty.
pub(super) fn settings_for_shards(
    shard_count: u8,
    memory: u64,
    store: &StoreDirectory,
    options: &Jetstream,
    replay: &Replay,
) -> Result<Vec<(WalSettings, RecoveredState)>, String> {
    let disk_bytes = options.file_store_limit().min(store.volume_bytes());
    let mut recovered_state = store.is_replicated().then(|| replay.recovered_state());
    let page_cache = page_cache_id(store.path());
    let for_shard = |shard| {
        let defaults = WalSettings::new(ShardId(shard), replay.run, process::secrets()?.next_u64());
        let syncs_always = options.sync_interval == SyncInterval::Always;
        let max_bytes = WalSettings::default_bytes_max(disk_bytes, memory, shard_count.into());
        let early_log_kib = if store.is_replicated() {
            WalSettings::early_log_kib_for_replicas(max_bytes)
        } else {
            defaults.early_log_kib
        };
        let settings = WalSettings {
            bytes_max: max_bytes,
            early_log_kib,
            wal_count: shard_count,
            busy_commit_batches: defaults.busy_commit_batches.filter(|_| syncs_always),
            cipher: store.wal_cipher(),
            page_cache,
            ..defaults
        };
        Ok((settings, recovered_state.take().unwrap_or_default()))
    };
    (0..shard_count).map(for_shard).collect()
}
