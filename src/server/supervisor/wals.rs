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
    let syncs_always = options.sync_interval == SyncInterval::Always;
    let bytes_max = WalSettings::default_bytes_max(disk_bytes, memory, shard_count.into());

    let mut wals = Vec::new();
    for shard in (0..shard_count).map(ShardId) {
        let mut settings = WalSettings {
            bytes_max,
            wal_count: shard_count,
            cipher: store.wal_cipher(),
            page_cache,
            ..WalSettings::new(shard, replay.run, process::secrets()?.next_u64())
        };
        if store.is_replicated() {
            settings.early_log_kib = WalSettings::early_log_kib_for_replicas(bytes_max);
        }
        if !syncs_always {
            settings.busy_commit_batches = None;
        }
        wals.push((settings, recovered_state.take().unwrap_or_default()));
    }
    Ok(wals)
}
