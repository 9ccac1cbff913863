//! `/stacksz` and `/debug/vars`: process internals. nats-server shows Go runtime statistics here.
//! Trunkline's pages show the equivalent: what the threads and shards are doing, and where the
//! memory goes.

use crate::context::MonitorContext;
use crate::go_json::pretty;
use crate::reply::{EXPVAR_JSON, JSON, Rejection, Reply};
use serde::Serialize;
use trunkline_os::machine::usage;

pub(super) fn threads() -> Reply {
    // This is plain text, but nats-server labels it as JSON.
    Reply::page(JSON, usage::describe_threads())
}

pub(super) async fn vars(context: &MonitorContext) -> Result<Reply, Rejection> {
    let counts = context.collector.counts().await?;
    let threads = &context.server_state.threads;
    let shards = counts.iter().zip(threads).map(|(shard, thread)| Shard {
        shard: shard.shard.0,
        pinned: thread.is_pinned(),
        waited_for_core_seconds: thread
            .sched_stats()
            .map(|stats| stats.wait_time.as_secs_f64()),
        turns: shard.pump_stats.turns,
        busy_seconds: shard.pump_stats.turn_times.sum().as_secs_f64(),
        spins: shard.pump_stats.spins,
        spins_paid: shard.pump_stats.useful_spins,
        parks: shard.pump_stats.parks,
        reads: shard.pump_stats.reads,
        sends: shard.pump_stats.sends,
        parcels: shard.counts.snapshot.counters.parcels,
        patterns: shard.counts.snapshot.patterns,
        cached_subjects: shard.counts.snapshot.cached_subjects,
    });

    let page = Vars {
        // Show only the program's name. Its arguments may contain passwords.
        cmdline: [usage::program()],
        memstats: Memory {
            resident: usage::resident_bytes(),
            resident_most: usage::status_bytes("VmHWM:"),
            mapped: usage::status_bytes("VmSize:"),
            locked: usage::status_bytes("VmLck:"),
        },
        processor_seconds: usage::cpu_time().as_secs_f64(),
        shards: shards.collect(),
    };
    Ok(Reply::page(EXPVAR_JSON, pretty(&page)))
}

#[derive(Debug, Serialize)]
struct Vars {
    cmdline: [String; 1],
    memstats: Memory,
    processor_seconds: f64,
    shards: Vec<Shard>,
}

/// Memory usage in bytes.
#[derive(Debug, Serialize)]
struct Memory {
    resident: u64,
    /// The peak of `resident`.
    resident_most: u64,
    mapped: u64,
    locked: u64,
}

#[derive(Debug, Serialize)]
struct Shard {
    shard: u8,
    pinned: bool,
    /// Unknown without `/proc`.
    waited_for_core_seconds: Option<f64>,
    turns: u64,
    busy_seconds: f64,
    spins: u64,
    /// The number of busy-polls during which work arrived.
    spins_paid: u64,
    parks: u64,
    reads: u64,
    sends: u64,
    parcels: u64,
    patterns: usize,
    cached_subjects: usize,
}
