//! The server's settings as hosts and the coordinator see them, and the shards that they run on.

use crate::session::settings::Settings;
use crate::shard::common::Common;
use std::sync::Arc;
use trunkline_base::fnv::fnv_1a_64;
use trunkline_base::ids::ShardId;
use trunkline_configuration::config::jetstream::SyncInterval;
use trunkline_configuration::config::{Options, Placement};
use trunkline_coordinator::Setup;
use trunkline_jetstream::api::Server;
use trunkline_jetstream::config::ServerLimits;
use trunkline_jetstream::consumer::AckFormat;
use trunkline_jetstream::host::{Location, RecoveredPart, StreamShards, distribute};
use trunkline_jetstream::json::{Nanos, UnknownFields};
use trunkline_jetstream::restored::Restored;
use trunkline_log::StreamDirectory;

/// The shard of the coordinator.
pub(super) const COORDINATOR_SHARD: ShardId = ShardId(0);

/// The shard of an account's JetStream frontend, which handles its API requests. All threads must
/// compute the same result, so the hash has no secret. The XOR maps the default account `$G` to the
/// first shard, where connections are concentrated under light load.
pub fn frontend_shard(account: &str, shard_count: usize) -> ShardId {
    let hash = fnv_1a_64(account.as_bytes()) ^ fnv_1a_64(b"$G");
    let shard = (hash >> 32) % shard_count as u64;
    ShardId(u8::try_from(shard).unwrap_or(0))
}

/// The shards on which streams start, on a server with `count` shards.
pub fn stream_shards(options: &Options, count: usize) -> StreamShards {
    StreamShards {
        count,
        is_packed: options.placement == Placement::Pack,
    }
}

/// Distributes a store's streams over the shards, for [`Shard::inherit`].
///
/// [`Shard::inherit`]: crate::shard::Shard::inherit
pub fn distribute_streams(
    recovered: Vec<(Arc<StreamDirectory>, Restored)>,
    shards: StreamShards,
) -> Vec<Vec<RecoveredPart>> {
    distribute(recovered, shards, |account| {
        frontend_shard(account, shards.count)
    })
}

/// The location of an account's host on this shard.
pub(super) fn location_of(common: &Common, account: &str) -> Location {
    let lanes = &common.router.lanes;
    Location {
        shard: lanes.shard(),
        frontend: frontend_shard(account, lanes.shard_count()),
        shards: stream_shards(&common.settings.options, lanes.shard_count()),
    }
}

/// The JetStream part of the settings. `None` if JetStream is disabled.
pub(super) fn server_settings(settings: &Settings) -> Option<Server> {
    let options = settings.options.jetstream.as_ref()?;
    let duplicate_window = i64::try_from(options.duplicate_window.as_nanos()).unwrap_or(i64::MAX);

    Some(Server {
        name: settings.info.server_name.clone(),
        version: settings.info.version.clone(),
        domain: options.domain.clone(),
        ack_format: AckFormat::new(settings.options.writes_v2_acks),
        owners: settings.owners(),
        site: settings.options.mqtt_site(&settings.info.server_name),
        streaming: settings.options.streaming.clone(),
        unknown_fields: if options.strict {
            UnknownFields::Reject
        } else {
            UnknownFields::Ignore
        },
        is_strict: settings.options.strict_compatibility,
        limits: ServerLimits {
            duplicate_window: Nanos(duplicate_window),
            max_ack_pending: options.max_ack_pending,
            max_request_batch: options.max_request_batch,
            default_max_consumers: options.default_max_consumers,
            batch: options.batch,
            consistent_reads: options.consistent_reads,
            durability: options.durability.unwrap_or_default(),
            has_sync_interval: options.sync_interval != SyncInterval::Always,
            has_archive: options.archive.is_some(),
        },
        max_payload: settings.payload_max,
        max_pending: settings.options.max_pending,
        capacity: Arc::clone(&settings.capacity),
    })
}

/// The coordinator's part of the settings. `None` unless the server is in a JetStream cluster.
pub(super) fn cluster_setup(common: &Common, is_leaving: bool) -> Option<Setup> {
    let settings = &common.settings;
    let options = &settings.options;
    let jetstream = options.jetstream.as_ref()?;
    let cluster = options.cluster.as_ref()?;
    let gateways = options.gateway.iter().flat_map(|config| {
        config
            .gateways
            .iter()
            .filter(|other| other.name != config.name)
            .map(|other| (other.name.clone(), other.urls.len()))
    });

    Some(Setup {
        server: Arc::new(server_settings(settings)?),
        server_id: settings.info.server_id.clone(),
        cluster_name: cluster.name.clone().unwrap_or_default(),
        system_account: settings.accounts.name(settings.system?).to_owned(),
        tags: options.labels.tags().to_vec(),
        routes: cluster.routes.len(),
        routed: settings.info.topology.routed.clone(),
        gateways: gateways.collect(),
        unique_tag: jetstream.unique_tag.clone(),
        max_ha_assets: u64::try_from(jetstream.max_ha_assets).unwrap_or(0),
        peer_timeout: jetstream.peer_timeout,
        continues_without_majority: jetstream.continues_without_majority,
        auto_rebalance: jetstream.rebalances,
        rebalance_rate: jetstream.rebalance_rate,
        unreachable_timeout: jetstream.unreachable_timeout,
        capacity: [jetstream.memory_store_limit(), jetstream.file_store_limit()],
        shards: stream_shards(options, common.router.lanes.shard_count()),
        is_leaving: is_leaving || common.status.is_lame_duck,
    })
}
