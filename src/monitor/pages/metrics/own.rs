//! Trunkline's own metrics, most of which are per shard. See `docs/reference/metrics.md`.

use super::family::{Families, Labels, Value, as_float, buckets};
use crate::surveyor::ShardCounts;
use trunkline_base::histogram::Histogram;
use trunkline_configuration::config::memory::MemoryBudget;
use trunkline_configuration::config::{Io, Jetstream};
use trunkline_disk::stats::{COMMIT_BATCH_BUCKETS, StoreMetrics};
use trunkline_jetstream::host::{Limit, StreamTotals};
use trunkline_os::machine::cores::ThreadId;
use trunkline_shards::session::close::CloseReason;
use trunkline_shards::session::slow_consumer::SlowConsumer;
use trunkline_shards::shard::stats::{ConnectionTotals, PENDING_BUCKETS};

/// Adds the metrics of all shards.
pub(super) fn add(
    families: &mut Families,
    server_id: &str,
    shards: &[ShardCounts],
    connection_totals: &ConnectionTotals,
) {
    for shard in shards {
        add_gauges(families, shard);
        add_counters(families, shard);
        add_losses(families, shard);
        add_event_loop(families, shard);
        add_lanes(families, shard);
    }

    let bounds = PENDING_BUCKETS.iter().map(|bound| as_float(*bound as u64));
    families.add(
        "trunkline_pending_bytes",
        "Pending outbound bytes per connection",
        vec![("server_id", server_id.to_owned())],
        Value::Histogram {
            sum: as_float(connection_totals.pending_bytes),
            buckets: buckets(bounds, &connection_totals.pending),
        },
    );
}

/// Adds the release. The other version labels name the nats-server release that it matches.
pub(super) fn add_release(families: &mut Families, release: &str) {
    families.add(
        "trunkline_build_info",
        "Always 1. The label names the Trunkline release",
        vec![("version", release.to_owned())],
        Value::Gauge(1.0),
    );
}

/// Adds the I/O driver that the shards use.
pub(super) fn add_driver(families: &mut Families, active: Io) {
    for io in [Io::IoUring, Io::Epoll] {
        families.add(
            "trunkline_io",
            "1 for the I/O driver in use",
            vec![("driver", io.to_string())],
            Value::Gauge(f64::from(io == active)),
        );
    }
}

/// Adds `memory_limit`.
pub(super) fn add_memory_limit(families: &mut Families, budget: MemoryBudget) {
    families.add(
        "trunkline_memory_limit_bytes",
        "Effective memory limit of the server",
        vec![("source", budget.source.name().to_owned())],
        Value::Gauge(as_float(budget.bytes)),
    );
}

/// Adds the pinning and scheduler wait time of the shards' threads.
pub(super) fn add_threads(families: &mut Families, threads: &[ThreadId]) {
    for (shard, thread) in threads.iter().enumerate() {
        let labels = || vec![("shard", shard.to_string())];
        families.add(
            &shard_metric("pinned"),
            "1 if the shard is pinned to one core",
            labels(),
            Value::Gauge(f64::from(thread.is_pinned())),
        );
        if let Some(sched_stats) = thread.sched_stats() {
            families.add(
                &shard_metric("waited_for_core_seconds"),
                "Time the shard was runnable but had to wait for a CPU core",
                labels(),
                Value::Seconds(sched_stats.wait_time.as_secs_f64()),
            );
        }
    }
}

/// Adds the metrics of the log.
pub(super) fn add_log(families: &mut Families, server_id: &str, lost_lines: u64) {
    families.add(
        "trunkline_log_lines_dropped",
        "Log lines that were dropped",
        vec![("server_id", server_id.to_owned())],
        Value::Count(lost_lines),
    );
}

/// Adds the metrics of the file store.
pub(super) fn add_store(families: &mut Families, server_id: &str, stats: &StoreMetrics) {
    let labels = || vec![("server_id", server_id.to_owned())];

    families.add(
        "trunkline_store_write_seconds",
        "Duration of stream writes, including the fsync",
        labels(),
        duration_histogram(&stats.commit_batches),
    );
    families.add(
        "trunkline_store_write_bytes",
        "Size of each batch written and fsynced",
        labels(),
        Value::Histogram {
            sum: as_float(stats.commit_batch_bytes),
            buckets: buckets(
                COMMIT_BATCH_BUCKETS.into_iter().map(as_float),
                &stats.commit_batch_sizes,
            ),
        },
    );

    families.add(
        "trunkline_store_waiting_bytes",
        "Bytes waiting to be written and fsynced",
        labels(),
        Value::Gauge(as_float(stats.waiting_bytes)),
    );
    families.add(
        "trunkline_store_wal_bytes",
        "Current size of the write-ahead log files in bytes",
        labels(),
        Value::Gauge(as_float(stats.wal_file_bytes)),
    );

    for (name, help, count) in [
        (
            "wal_rewritten_bytes",
            "Bytes rewritten to a write-ahead log to free one of its files",
            stats.wal_rewritten_bytes,
        ),
        (
            "wal_shared_writes",
            "Writes by unreplicated streams that shared an fsync in a write-ahead log",
            stats.wal_commit_batches,
        ),
        (
            "reads",
            "File reads for messages not in memory",
            stats.reads,
        ),
        ("read_bytes", "Bytes read from files", stats.read_bytes),
        (
            "copied_bytes",
            "Bytes copied by compaction to reclaim disk space",
            stats.copied_bytes,
        ),
        (
            "failures",
            "File system operations that failed",
            stats.failures,
        ),
    ] {
        let name = format!("trunkline_store_{name}");
        families.add(&name, help, labels(), Value::Count(count));
    }
}

/// Adds the memory used by streams: their cache, their indexes, and the streams and consumers
/// themselves.
pub(super) fn add_memory(
    families: &mut Families,
    server_id: &str,
    totals: &StreamTotals,
    options: Option<&Jetstream>,
) {
    for (name, help, value) in [
        (
            "cache_bytes",
            "Memory used by the message cache of file streams",
            Value::Gauge(as_float(totals.cache_bytes)),
        ),
        (
            "cache_max_bytes",
            "Memory limit of the cache",
            Value::Gauge(as_float(options.map_or(0, Jetstream::cache_limit))),
        ),
        (
            "cache_hits",
            "Messages of file streams served from the cache",
            Value::Count(totals.cache_hits),
        ),
        (
            "index_bytes",
            "Memory currently used by stream indexes",
            Value::Gauge(as_float(totals.index_bytes)),
        ),
        (
            "index_max_bytes",
            "Index memory limit, at which messages are rejected",
            Value::Gauge(as_float(options.map_or(0, Jetstream::index_limit))),
        ),
        (
            "asset_bytes",
            "Memory used by streams and consumers themselves",
            Value::Gauge(as_float(totals.asset_bytes)),
        ),
        (
            "asset_max_bytes",
            "Asset memory limit, at which new streams and consumers are rejected",
            Value::Gauge(as_float(options.map_or(0, Jetstream::asset_memory_limit))),
        ),
    ] {
        let name = format!("trunkline_store_{name}");
        let labels = vec![("server_id", server_id.to_owned())];
        families.add(&name, help, labels, value);
    }
}

/// Adds the distribution of streams over the shards.
pub(super) fn add_streams(families: &mut Families, by_shard: &[StreamTotals]) {
    for (shard, totals) in by_shard.iter().enumerate() {
        let labels = || vec![("shard", shard.to_string())];
        families.add(
            &shard_metric("streams"),
            "Streams on the shard",
            labels(),
            Value::Gauge(as_float(totals.streams)),
        );
        families.add(
            &shard_metric("streams_moved_in"),
            "Streams moved in from another shard",
            labels(),
            Value::Count(totals.moved_in),
        );
    }
}

/// Adds the number of offline streams, and the rejections at each limit.
pub(super) fn add_store_failures(families: &mut Families, server_id: &str, totals: &StreamTotals) {
    let server = || ("server_id", server_id.to_owned());
    families.add(
        "trunkline_store_offline_streams",
        "Streams whose files cannot be opened",
        vec![server()],
        Value::Gauge(as_float(totals.offline)),
    );
    families.add(
        "trunkline_store_unconfirmed_gets",
        "Consistent gets that failed because a majority did not confirm them in time",
        vec![server()],
        Value::Count(totals.unconfirmed_gets),
    );

    for (limit, count) in Limit::ALL.into_iter().zip(totals.rejected_at_limit) {
        families.add(
            "trunkline_store_limit_refusals",
            "Messages, streams and consumers rejected by a limit",
            vec![server(), ("limit", limit.name().to_owned())],
            Value::Count(count),
        );
    }
}

/// Adds a slow consumer.
pub(super) fn add_slow_consumer(families: &mut Families, account: &str, slow: &SlowConsumer) {
    let report = slow.report();
    let reason = match slow.reason {
        CloseReason::SlowConsumerWriteDeadline => WRITE_DEADLINE,
        _ => PENDING_BYTES,
    };
    families.add(
        "trunkline_slow_consumer_pending_bytes",
        "Pending outbound bytes of the most recently detected slow consumers",
        vec![
            ("cid", slow.number.0.to_string()),
            ("account", account.to_owned()),
            ("subject", report.subject),
            ("subscription", report.subscription),
            ("sid", report.sid),
            ("reason", reason.to_owned()),
        ],
        Value::Gauge(as_float(slow.pending_bytes as u64)),
    );
}

/// The `reason` labels for closing a slow consumer.
const PENDING_BYTES: &str = "pending_bytes";
const WRITE_DEADLINE: &str = "write_deadline";

fn add_gauges(families: &mut Families, shard: &ShardCounts) {
    let snapshot = &shard.counts.snapshot;

    for (name, help, value) in [
        (
            "connections",
            "Open connections",
            snapshot.connections as u64,
        ),
        (
            "mqtt_connections",
            "Open MQTT client connections",
            snapshot.mqtt_connections as u64,
        ),
        (
            "subscriptions",
            "Subscriptions of the shard's connections",
            snapshot.subscriptions as u64,
        ),
        (
            "patterns",
            "Subscribed patterns of all shards, as seen by this shard",
            snapshot.patterns as u64,
        ),
        (
            "cached_subjects",
            "Subjects whose subscribers are cached",
            snapshot.cached_subjects as u64,
        ),
    ] {
        let value = Value::Gauge(as_float(value));
        families.add(&shard_metric(name), help, shard_labels(shard), value);
    }
}

fn add_counters(families: &mut Families, shard: &ShardCounts) {
    let snapshot = &shard.counts.snapshot;
    let routed = &snapshot.routed;
    let counters = &snapshot.counters;

    for (name, help, value) in [
        (
            "connections_accepted",
            "Connections accepted",
            counters.connected,
        ),
        (
            "connections_moved_in",
            "Connections moved in from another shard",
            counters.moved_in,
        ),
        (
            "connections_moved_out",
            "Connections moved out to another shard",
            counters.moved_out,
        ),
        (
            "messages_in",
            "Messages published by the shard's connections",
            routed.published.messages,
        ),
        (
            "bytes_in",
            "Bytes of published messages",
            routed.published.bytes,
        ),
        (
            "messages_out",
            "Messages delivered to the shard's connections",
            routed.delivered.messages,
        ),
        (
            "bytes_out",
            "Bytes of delivered messages",
            routed.delivered.bytes,
        ),
        (
            "parcels_in",
            "Parcels received from other shards",
            counters.parcels,
        ),
        (
            "runs_from_lanes",
            "Message runs in received parcels",
            counters.batches_from_lanes,
        ),
        (
            "messages_handed_on",
            "Messages forwarded because their queue group had no local members left",
            routed.rerouted,
        ),
        (
            "requests_refused",
            "Requests to other accounts or to the server rejected because there were too many",
            snapshot.services.requests_rejected,
        ),
        (
            "traces_cut_short",
            "Message traces that were incomplete",
            snapshot.traces_incomplete,
        ),
        (
            "publishers_paused",
            "Times a publisher was paused by backpressure",
            counters.pauses,
        ),
        (
            "stale_connections",
            "Connections closed after unanswered PINGs",
            counters.stale,
        ),
        (
            "cache_misses",
            "Subject lookups that missed the subscriber cache",
            snapshot.usage.misses,
        ),
    ] {
        let value = Value::Count(value);
        families.add(&shard_metric(name), help, shard_labels(shard), value);
    }
}

/// Adds the closed slow consumers and the undelivered messages, by reason.
fn add_losses(families: &mut Families, shard: &ShardCounts) {
    let snapshot = &shard.counts.snapshot;
    let routed = &snapshot.routed;
    let counters = &snapshot.counters;
    let mut add = |name, help, reason: &str, count| {
        let mut labels = shard_labels(shard);
        labels.push(("reason", reason.to_owned()));
        families.add(&shard_metric(name), help, labels, Value::Count(count));
    };

    for (reason, value) in [
        (PENDING_BYTES, counters.slow_consumers_pending),
        (WRITE_DEADLINE, counters.slow_consumers_deadline),
    ] {
        let help = "Connections closed as slow consumers";
        add("slow_consumers", help, reason, value);
    }

    for (reason, value) in [
        ("no_interest", routed.dropped_no_interest),
        ("interest_gone", routed.dropped_interest_gone),
        ("group_gone", routed.dropped_group_gone),
        ("link_full", routed.dropped_link_full),
        ("link_max_payload", routed.dropped_link_payload),
        ("unfit_for_mqtt", routed.dropped_unfit),
        ("slow_consumer", routed.dropped_slow),
        ("lanes_full", snapshot.services.responses_congested),
    ] {
        let help = "Messages that reached no client";
        add("messages_dropped", help, reason, value);
    }

    for (reason, value) in [
        ("closing", routed.rejected_closing),
        ("group", routed.rejected_by_group),
    ] {
        let help = "Deliveries not accepted; other subscribers may have got the message";
        add("deliveries_refused", help, reason, value);
    }
}

fn add_event_loop(families: &mut Families, shard: &ShardCounts) {
    let pump_stats = &shard.pump_stats;
    for (name, help, value) in [
        ("turns", "Event loop turns", pump_stats.turns),
        (
            "spins",
            "Number of times the shard busy-polled before sleeping",
            pump_stats.spins,
        ),
        (
            "spins_paid",
            "Number of busy-polls that found work",
            pump_stats.useful_spins,
        ),
        ("parks", "Times the shard slept", pump_stats.parks),
        (
            "lingers",
            "Times the shard slept to batch messages",
            pump_stats.lingers,
        ),
        ("reads", "Number of socket reads", pump_stats.reads),
        ("sends", "Number of socket sends", pump_stats.sends),
    ] {
        let value = Value::Count(value);
        families.add(&shard_metric(name), help, shard_labels(shard), value);
    }

    families.add(
        &shard_metric("busy_seconds"),
        "Time spent in non-idle event loop turns",
        shard_labels(shard),
        Value::Seconds(pump_stats.turn_times.sum().as_secs_f64()),
    );
    families.add(
        &shard_metric("turn_seconds"),
        "Duration of non-idle event loop turns",
        shard_labels(shard),
        duration_histogram(&pump_stats.turn_times),
    );
}

fn add_lanes(families: &mut Families, shard: &ShardCounts) {
    families.add(
        &shard_metric("lane_seconds"),
        "Latency of parcels sent to the shard, from the start of the turn that packed them to the start of the turn that received them",
        shard_labels(shard),
        duration_histogram(&shard.counts.lane_times),
    );

    for lane in &shard.counts.lanes {
        let local = shard.shard.to_string();
        let peer = lane.peer.to_string();
        families.add(
            "trunkline_lane_parcels",
            "Parcels on a lane that are not yet received",
            vec![("from", peer.clone()), ("to", local.clone())],
            Value::Gauge(as_float(lane.arrived as u64)),
        );
        families.add(
            "trunkline_lane_parcels_waiting",
            "Parcels waiting for space on a lane",
            vec![("from", local), ("to", peer)],
            Value::Gauge(as_float(lane.waiting as u64)),
        );
    }
}

fn duration_histogram(histogram: &Histogram) -> Value {
    let bounds = Histogram::bounds().map(|bound| bound.as_secs_f64());
    Value::Histogram {
        sum: histogram.sum().as_secs_f64(),
        buckets: buckets(bounds, histogram.counts()),
    }
}

fn shard_metric(name: &str) -> String {
    format!("trunkline_shard_{name}")
}

fn shard_labels(shard: &ShardCounts) -> Labels {
    vec![("shard", shard.shard.to_string())]
}
