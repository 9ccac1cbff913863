//! Trunkline's own per-shard metrics. See `docs/reference/metrics.md`.

use super::family::{Families, Labels, Value, classes, figure};
use crate::surveyor::ShardCounts;
use trunkline_base::histogram::Histogram;
use trunkline_configuration::config::memory::MemoryBudget;
use trunkline_configuration::config::{Io, Jetstream};
use trunkline_disk::figures::{COMMIT_BATCH_STEPS, Figures};
use trunkline_jetstream::host::{Limit, StreamTotals};
use trunkline_os::machine::cores::ThreadId;
use trunkline_shards::session::close::CloseReason;
use trunkline_shards::session::slow_consumer::SlowConsumer;
use trunkline_shards::shard::survey::{PENDING_STEPS, Sums};

/// Adds the metrics of all shards.
pub(super) fn add(families: &mut Families, server_id: &str, shards: &[ShardCounts], sums: &Sums) {
    for shard in shards {
        add_counts(families, shard);
        add_pulse(families, shard);
        add_lanes(families, shard);
    }
    let steps = PENDING_STEPS.iter().map(|step| figure(*step as u64));
    families.add(
        "trunkline_pending_bytes",
        "Bytes waiting for each connection, all shards",
        vec![("server_id", server_id.to_owned())],
        Value::Histogram {
            sum: figure(sums.pending_bytes),
            classes: classes(steps, &sums.pending),
        },
    );
}

/// Adds the I/O driver that the shards use.
pub(super) fn add_driver(families: &mut Families, running: Io) {
    for io in [Io::IoUring, Io::Epoll] {
        families.add(
            "trunkline_io",
            "Whether the shards run on this driver",
            vec![("driver", io.to_string())],
            Value::Gauge(f64::from(io == running)),
        );
    }
}

/// Adds `memory_limit`.
pub(super) fn add_memory_limit(families: &mut Families, budget: MemoryBudget) {
    families.add(
        "trunkline_memory_limit_bytes",
        "The memory that the server plans with",
        vec![("source", budget.source.name().to_owned())],
        Value::Gauge(figure(budget.bytes)),
    );
}

/// Adds the pinning and scheduler wait time of the shards' threads.
pub(super) fn add_threads(families: &mut Families, threads: &[ThreadId]) {
    for (shard, thread) in threads.iter().enumerate() {
        let of_shard = || vec![("shard", shard.to_string())];
        families.add(
            &full("pinned"),
            "Whether the shard keeps to one core",
            of_shard(),
            Value::Gauge(f64::from(thread.is_pinned())),
        );
        if let Some(scheduled) = thread.scheduled() {
            families.add(
                &full("waited_for_core_seconds"),
                "Time in which the shard had something to do and its core was taken",
                of_shard(),
                Value::Seconds(scheduled.waited.as_secs_f64()),
            );
        }
    }
}

/// Adds the metrics of the log.
pub(super) fn add_log(families: &mut Families, server_id: &str, lost_lines: u64) {
    families.add(
        "trunkline_log_lines_dropped",
        "Lines that the log had to drop",
        vec![("server_id", server_id.to_owned())],
        Value::Count(lost_lines),
    );
}

/// Adds the metrics of the file store.
pub(super) fn add_store(families: &mut Families, server_id: &str, figures: &Figures) {
    let labels = || vec![("server_id", server_id.to_owned())];
    let steps = Histogram::steps().map(|step| step.as_secs_f64());
    families.add(
        "trunkline_store_write_seconds",
        "Time to write and flush the changes of a stream",
        labels(),
        Value::Histogram {
            sum: figures.commit_batches.sum().as_secs_f64(),
            classes: classes(steps, figures.commit_batches.counts()),
        },
    );
    families.add(
        "trunkline_store_write_bytes",
        "Bytes that were written and flushed together",
        labels(),
        Value::Histogram {
            sum: figure(figures.commit_batch_bytes),
            classes: classes(
                COMMIT_BATCH_STEPS.into_iter().map(figure),
                &figures.commit_batch_sizes,
            ),
        },
    );
    families.add(
        "trunkline_store_waiting_bytes",
        "Bytes that wait to be written and flushed now",
        labels(),
        Value::Gauge(figure(figures.waiting_bytes)),
    );
    families.add(
        "trunkline_store_wal_bytes",
        "Bytes that the files of the write-ahead logs take now",
        labels(),
        Value::Gauge(figure(figures.wal_file_bytes)),
    );
    for (name, help, count) in [
        (
            "wal_rewritten_bytes",
            "Bytes that write-ahead logs have written again to free a file",
            figures.wal_rewritten_bytes,
        ),
        (
            "wal_shared_writes",
            "Writes of streams without replicas that have shared a flush in a write-ahead log",
            figures.wal_commit_batches,
        ),
        (
            "reads",
            "Reads of messages that were not in memory",
            figures.reads,
        ),
        ("read_bytes", "Bytes of these reads", figures.read_bytes),
        (
            "copied_bytes",
            "Bytes that were copied to free the space of removed messages",
            figures.copied_bytes,
        ),
        (
            "failures",
            "Work on files that the file system has refused",
            figures.failures,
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
            "Memory that messages of file streams take now",
            Value::Gauge(figure(totals.cache_bytes)),
        ),
        (
            "cache_max_bytes",
            "The limit of this memory",
            Value::Gauge(figure(options.map_or(0, Jetstream::cache))),
        ),
        (
            "cache_hits",
            "Messages of file streams that were found in memory",
            Value::Count(totals.cache_hits),
        ),
        (
            "index_bytes",
            "Memory that the indexes of streams take now",
            Value::Gauge(figure(totals.index_bytes)),
        ),
        (
            "index_max_bytes",
            "The limit of the indexes, at which messages are refused",
            Value::Gauge(figure(options.map_or(0, Jetstream::index))),
        ),
        (
            "asset_bytes",
            "Memory that streams and consumers themselves take now",
            Value::Gauge(figure(totals.asset_bytes)),
        ),
        (
            "asset_max_bytes",
            "The limit of this memory, at which new streams and consumers are refused",
            Value::Gauge(figure(options.map_or(0, Jetstream::asset_memory))),
        ),
    ] {
        let name = format!("trunkline_store_{name}");
        families.add(
            &name,
            help,
            vec![("server_id", server_id.to_owned())],
            value,
        );
    }
}

/// Adds the distribution of streams over the shards.
pub(super) fn add_streams(families: &mut Families, by_shard: &[StreamTotals]) {
    for (shard, totals) in by_shard.iter().enumerate() {
        let of_shard = || vec![("shard", shard.to_string())];
        families.add(
            &full("streams"),
            "Streams of the shard now",
            of_shard(),
            Value::Gauge(figure(totals.streams)),
        );
        families.add(
            &full("streams_moved_in"),
            "Streams that have come from another shard",
            of_shard(),
            Value::Count(totals.moved_here),
        );
    }
}

/// Adds the number of offline streams, and the rejections at each limit.
pub(super) fn add_troubles(families: &mut Families, server_id: &str, totals: &StreamTotals) {
    let server = || ("server_id", server_id.to_owned());
    families.add(
        "trunkline_store_offline_streams",
        "Streams whose files cannot be opened now",
        vec![server()],
        Value::Gauge(figure(totals.offline)),
    );
    families.add(
        "trunkline_store_unconfirmed_gets",
        "Consistent gets that were refused, because no majority has confirmed them in time",
        vec![server()],
        Value::Count(totals.unconfirmed_gets),
    );
    for (limit, count) in Limit::ALL.into_iter().zip(totals.refused_at_limit) {
        families.add(
            "trunkline_store_limit_refusals",
            "Messages, streams and consumers that were refused at a limit",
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
        "Bytes that waited for consumers that did not keep up, the last ones only",
        vec![
            ("cid", slow.number.0.to_string()),
            ("account", account.to_owned()),
            ("subject", report.subject),
            ("subscription", report.subscription),
            ("sid", report.sid),
            ("reason", reason.to_owned()),
        ],
        Value::Gauge(figure(slow.pending_bytes as u64)),
    );
}

/// The `reason` labels for closing a slow consumer.
const PENDING_BYTES: &str = "pending_bytes";
const WRITE_DEADLINE: &str = "write_deadline";

fn add_counts(families: &mut Families, shard: &ShardCounts) {
    let snapshot = &shard.counts.snapshot;
    let routed = &snapshot.routed;
    let tally = &snapshot.tally;
    let usage = &snapshot.usage;
    for (name, help, value) in [
        (
            "connections",
            "Connections now",
            snapshot.connections as u64,
        ),
        (
            "mqtt_connections",
            "Connections of MQTT clients now",
            snapshot.mqtt_connections as u64,
        ),
        (
            "subscriptions",
            "Subscriptions of the shard's connections now",
            snapshot.subscriptions as u64,
        ),
        (
            "patterns",
            "Patterns that anybody wants now, as the shard knows them",
            snapshot.patterns as u64,
        ),
        (
            "cached_subjects",
            "Subjects whose answer is remembered now",
            snapshot.cached_subjects as u64,
        ),
    ] {
        families.add(&full(name), help, of(shard), Value::Gauge(figure(value)));
    }
    for (name, help, value) in [
        (
            "connections_accepted",
            "Connections taken in",
            tally.connected,
        ),
        (
            "connections_moved_in",
            "Connections that have come from another shard",
            tally.moved_here,
        ),
        (
            "connections_moved_out",
            "Connections that have left for another shard",
            tally.moved_away,
        ),
        (
            "messages_in",
            "Messages published by the shard's connections",
            routed.published.messages,
        ),
        (
            "bytes_in",
            "Bytes of these messages",
            routed.published.bytes,
        ),
        (
            "messages_out",
            "Messages delivered to the shard's connections",
            routed.delivered.messages,
        ),
        (
            "bytes_out",
            "Bytes of these messages",
            routed.delivered.bytes,
        ),
        (
            "parcels_in",
            "Parcels taken in from other shards",
            tally.parcels,
        ),
        (
            "runs_from_lanes",
            "Runs of messages in these parcels",
            tally.runs_from_lanes,
        ),
        (
            "messages_handed_on",
            "Messages sent on because the picked queue group had no member left",
            routed.handed_on,
        ),
        (
            "requests_refused",
            "Requests to other accounts and to the server refused because there were too many",
            snapshot.services.requests_refused,
        ),
        (
            "traces_cut_short",
            "Traced messages of which not all was told",
            snapshot.traces_cut_short,
        ),
        (
            "publishers_paused",
            "Pauses of publishers that outran a consumer",
            tally.pauses,
        ),
        (
            "stale_connections",
            "Connections closed because they did not answer",
            tally.stale,
        ),
        (
            "cache_misses",
            "Look-ups of subjects whose answer had to be made",
            usage.misses,
        ),
    ] {
        families.add(&full(name), help, of(shard), Value::Count(value));
    }
    for (reason, value) in [
        (PENDING_BYTES, tally.slow_consumers_pending),
        (WRITE_DEADLINE, tally.slow_consumers_deadline),
    ] {
        let help = "Connections closed because they did not keep up";
        families.add(
            &full("slow_consumers"),
            help,
            with(shard, "reason", reason),
            Value::Count(value),
        );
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
        let help = "Messages that went to nobody";
        families.add(
            &full("messages_dropped"),
            help,
            with(shard, "reason", reason),
            Value::Count(value),
        );
    }
    for (reason, value) in [
        ("closing", routed.refused_closing),
        ("group", routed.refused_by_group),
    ] {
        let help = "Deliveries that were not taken, of messages that others may have got";
        families.add(
            &full("deliveries_refused"),
            help,
            with(shard, "reason", reason),
            Value::Count(value),
        );
    }
}

fn add_pulse(families: &mut Families, shard: &ShardCounts) {
    let pulse = &shard.pulse;
    for (name, help, value) in [
        ("turns", "Turns of the shard", pulse.turns),
        (
            "spins",
            "Times it looked around before going to sleep",
            pulse.spins,
        ),
        (
            "spins_paid",
            "Times that spared the sleep",
            pulse.spins_paid,
        ),
        ("parks", "Times it went to sleep", pulse.parks),
        (
            "lingers",
            "Times it slept on for messages to gather",
            pulse.lingers,
        ),
        ("reads", "Pieces of bytes received", pulse.reads),
        ("sends", "Batches of bytes given to the kernel", pulse.sends),
    ] {
        families.add(&full(name), help, of(shard), Value::Count(value));
    }
    families.add(
        &full("busy_seconds"),
        "Time spent in turns that had something to do",
        of(shard),
        Value::Seconds(pulse.turn_times.sum().as_secs_f64()),
    );
    families.add(
        &full("turn_seconds"),
        "How long turns took that had something to do",
        of(shard),
        times(&pulse.turn_times),
    );
}

fn add_lanes(families: &mut Families, shard: &ShardCounts) {
    families.add(
        &full("lane_seconds"),
        "How long parcels were on their way to the shard: from the beginning of the turn that packed them to that of the turn that took them in",
        of(shard),
        times(&shard.counts.lane_times),
    );
    for lane in &shard.counts.lanes {
        let here = shard.shard.to_string();
        let there = lane.peer.to_string();
        families.add(
            "trunkline_lane_parcels",
            "Parcels on a lane that have not been taken in",
            vec![("from", there.clone()), ("to", here.clone())],
            Value::Gauge(figure(lane.arrived as u64)),
        );
        families.add(
            "trunkline_lane_parcels_waiting",
            "Parcels that found their lane full",
            vec![("from", here), ("to", there)],
            Value::Gauge(figure(lane.waiting as u64)),
        );
    }
}

fn times(histogram: &Histogram) -> Value {
    let steps = Histogram::steps().map(|step| step.as_secs_f64());
    Value::Histogram {
        sum: histogram.sum().as_secs_f64(),
        classes: classes(steps, histogram.counts()),
    }
}

fn full(name: &str) -> String {
    format!("trunkline_shard_{name}")
}

fn of(shard: &ShardCounts) -> Labels {
    vec![("shard", shard.shard.to_string())]
}

fn with(shard: &ShardCounts, label: &'static str, value: &str) -> Labels {
    let mut labels = of(shard);
    labels.push((label, value.to_owned()));
    labels
}
