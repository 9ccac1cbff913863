//! The metrics of clustered JetStream: the meta group, and the replicas on this server. See
//! `docs/reference/metrics.md`.

use super::family::{Families, Value, as_float};
use super::jetstream::STREAMS_MAX;
use crate::context::MonitorContext;
use crate::reply::Rejection;
use std::time::{Duration, UNIX_EPOCH};
use trunkline_base::ids::AccountId;
use trunkline_jetstream::api::PeerInfo;
use trunkline_jetstream::cluster::report::{CatalogReport, ReplicaReport};

pub(super) async fn add(
    families: &mut Families,
    context: &MonitorContext,
) -> Result<(), Rejection> {
    let Some(meta) = context.meta_report().await? else {
        return Ok(());
    };
    let replicas = context.collector.scan().await?.replicas().await?;

    add_counts(families, context, &meta, &replicas);
    add_scrub_age(families, context, &replicas);
    add_memory(families, context);
    add_followers(families, context, &replicas);
    Ok(())
}

fn add_counts(
    families: &mut Families,
    context: &MonitorContext,
    meta: &CatalogReport,
    replicas: &[(AccountId, ReplicaReport)],
) {
    let info = &context.server_state.info;
    let count = |predicate: fn(&ReplicaReport) -> bool| {
        replicas
            .iter()
            .filter(|(_, report)| predicate(report))
            .count()
    };
    let leader = &meta.cluster.leader;
    let servers = &meta.servers;

    for (name, help, value) in [
        (
            "meta_has_leader",
            "1 if there is a meta leader",
            usize::from(!leader.is_empty()),
        ),
        (
            "meta_is_leader",
            "1 if this server is the meta leader",
            usize::from(*leader == info.server_name),
        ),
        (
            "meta_is_current",
            "1 if this server has applied all metadata changes",
            usize::from(meta.is_current),
        ),
        ("meta_servers", "Meta group servers", servers.len()),
        (
            "meta_servers_offline",
            "Meta group servers that are down",
            servers.iter().filter(|report| !report.is_up).count(),
        ),
        (
            "replicas",
            "Streams with a replica on this server",
            replicas.len(),
        ),
        (
            "replicas_leading",
            "Replicated streams led by this server",
            count(|report| report.is_leader),
        ),
        (
            "replicas_leaderless",
            "Local replicas that have no leader",
            count(|report| report.cluster.leader.is_empty()),
        ),
        (
            "replicas_behind",
            "Local replicas that have not caught up",
            count(|report| report.alert.is_some()),
        ),
        (
            "replicas_degraded",
            "Streams led by this server with a follower that is down or behind",
            count(|report| {
                report.is_leader && !report.cluster.replicas.iter().all(is_healthy_peer)
            }),
        ),
    ] {
        let labels = vec![("server_id", info.server_id.clone())];
        let value = Value::Gauge(as_float(value as u64));
        families.add(&format!("trunkline_{name}"), help, labels, value);
    }
}

fn add_scrub_age(
    families: &mut Families,
    context: &MonitorContext,
    replicas: &[(AccountId, ReplicaReport)],
) {
    let scrub_times = replicas.iter().filter_map(|(_, report)| report.scrubbed_at);
    let age = scrub_times.min().and_then(|oldest| {
        let oldest = UNIX_EPOCH + Duration::from_nanos(oldest.nanos().unsigned_abs());
        context.now().duration_since(oldest).ok()
    });

    families.add(
        "trunkline_scrub_oldest_pass_age_seconds",
        "Longest time that any replica on this server has gone without a complete scrub",
        vec![("server_id", context.server_state.info.server_id.clone())],
        Value::Gauge(as_float(age.unwrap_or_default().as_secs())),
    );
}

fn add_memory(families: &mut Families, context: &MonitorContext) {
    let info = &context.server_state.info;
    let budget = &context.server_state.capacity.replication;
    for (name, help, bytes) in [
        ("bytes", "Memory used by replication", budget.used()),
        ("max_bytes", "Replication memory limit", budget.limit()),
    ] {
        let labels = vec![("server_id", info.server_id.clone())];
        let name = format!("trunkline_replica_memory_{name}");
        families.add(&name, help, labels, Value::Gauge(as_float(bytes)));
    }
}

fn add_followers(
    families: &mut Families,
    context: &MonitorContext,
    replicas: &[(AccountId, ReplicaReport)],
) {
    // Only the leader knows the followers' progress.
    let leader_replicas = replicas.iter().filter(|(_, report)| report.is_leader);
    for (account, replica) in leader_replicas.take(STREAMS_MAX) {
        for peer in &replica.cluster.replicas {
            let labels = vec![
                ("account", context.account_name(*account).to_owned()),
                ("stream_name", replica.stream.clone()),
                ("peer", peer.name.clone()),
            ];
            for (name, help, value) in [
                (
                    "lag_entries",
                    "Follower lag in committed log entries",
                    peer.lag,
                ),
                (
                    "is_current",
                    "1 if the follower is up and caught up",
                    is_healthy_peer(peer).into(),
                ),
            ] {
                let name = format!("trunkline_follower_{name}");
                families.add(&name, help, labels.clone(), Value::Gauge(as_float(value)));
            }
        }
    }
}

fn is_healthy_peer(peer: &PeerInfo) -> bool {
    peer.current && !peer.offline
}
