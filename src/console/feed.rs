//! `/dashboard/events`: streams the counters of the server and its shards, once per second.

use bytes::Bytes;
use serde::Serialize;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::mpsc::channel;
use tokio::time::timeout;
use trunkline_base::clock::MonoTime;
use trunkline_monitor::context::{MonitorContext, WATCHERS_MAX};
use trunkline_monitor::go_json::{Time, uptime};
use trunkline_monitor::pages::index::heading;
use trunkline_monitor::reply::{EVENT_STREAM, Rejection, Reply};
use trunkline_monitor::surveyor::ShardCounts;
use trunkline_monitor::totals::Totals;
use trunkline_os::machine::cores::ThreadId;
use trunkline_os::machine::usage;

const EVENT_INTERVAL: Duration = Duration::from_secs(1);

/// Starts a stream of server-sent events, which runs until the browser disconnects or the server
/// stops.
pub(crate) fn events(context: &Rc<MonitorContext>) -> Result<Reply, Rejection> {
    let Some(watcher) = context.add_watcher() else {
        let text = format!(
            "{WATCHERS_MAX} browsers are already showing this dashboard, which is the limit"
        );
        return Err(Rejection::Unavailable(text));
    };

    // The channel holds one event, so a slow browser gets fewer events.
    let (sender, receiver) = channel(1);
    let context = Rc::clone(context);
    tokio::task::spawn_local(async move {
        // Hold the slot, which counts toward `WATCHERS_MAX`, until this task ends.
        let _watcher = watcher;
        while let Ok(shards) = context.collector.counts().await {
            let context = context.current();
            let event = encode_event(&Event::new(&context, &shards));
            if sender.send(event).await.is_err() {
                break;
            }
            // Sleep until the next event, but wake early if the browser disconnects.
            let _ = timeout(EVENT_INTERVAL, sender.closed()).await;
        }
    });

    let mut reply = Reply::page(EVENT_STREAM, "retry: 2000\n\n");
    reply.body_stream = Some(receiver);
    Ok(reply)
}

fn encode_event(event: &Event<'_>) -> Bytes {
    // Serializing plain data cannot fail.
    let json = serde_json::to_string(event).unwrap_or_default();
    format!("data: {json}\n\n").into()
}

#[derive(Debug, Serialize)]
struct Event<'a> {
    now: Time,
    /// Lets the page detect a different or restarted server, whose counters start from zero.
    server_id: &'a str,
    /// The page's heading. It can change if another server takes over the address.
    heading: String,
    version: &'a str,
    io: &'a str,
    uptime: String,
    lame_duck: bool,
    cpu: f64,
    mem: u64,
    connections: u64,
    connections_max: u32,
    /// The total number of connections since the server started.
    connected: u64,
    subscriptions: u64,
    in_msgs: u64,
    in_bytes: u64,
    out_msgs: u64,
    out_bytes: u64,
    slow_consumers: u64,
    /// The number of pending bytes above which a client is a slow consumer.
    pending_max: usize,
    dropped: u64,
    shards: Vec<Shard>,
}

#[derive(Debug, Serialize)]
struct Shard {
    connections: usize,
    /// Number of connections that have migrated to another shard.
    moved: u64,
    in_msgs: u64,
    out_msgs: u64,
    busy_us: u64,
    pinned: bool,
    /// Time for which the shard was runnable but had no core. `None` without `/proc`.
    waited_us: Option<u64>,
    /// The number of event loop iterations.
    turns: u64,
    /// Histogram bucket counts, see [`trunkline_base::histogram::Histogram::bounds`].
    turn_times: Vec<u64>,
    lane_times: Vec<u64>,
    /// The number of parcels (message batches for other shards) that are waiting because their lane
    /// (the queue to that shard) is full.
    waiting: usize,
}

impl<'a> Event<'a> {
    fn new(context: &'a MonitorContext, counts: &[ShardCounts]) -> Event<'a> {
        let totals = Totals::from_shards(counts);
        Event {
            now: Time(context.now()),
            server_id: &context.server_state.info.server_id,
            heading: heading(&context.server_state.info),
            version: &context.server_state.info.trunkline,
            io: context.server_state.io.name(),
            uptime: uptime(context.server_state.clock.now().since(MonoTime::ZERO)),
            lame_duck: totals.in_lame_duck,
            cpu: context.cpu_percent(),
            mem: usage::resident_bytes(),
            connections: totals.connections,
            connections_max: context.server_state.options.max_connections,
            connected: totals.total_connections,
            subscriptions: totals.subscriptions,
            in_msgs: totals.all_received.messages,
            in_bytes: totals.all_received.bytes,
            out_msgs: totals.all_sent.messages,
            out_bytes: totals.all_sent.bytes,
            slow_consumers: totals.slow_consumers.clients,
            pending_max: context.server_state.options.max_pending,
            dropped: counts.iter().map(dropped).sum(),
            shards: counts
                .iter()
                .zip(&context.server_state.threads)
                .map(|(shard, thread)| Shard::new(shard, *thread))
                .collect(),
        }
    }
}

impl Shard {
    fn new(shard: &ShardCounts, thread: ThreadId) -> Shard {
        let snapshot = &shard.counts.snapshot;
        let micros = |span: Duration| u64::try_from(span.as_micros()).unwrap_or(u64::MAX);
        Shard {
            connections: snapshot.connections,
            moved: snapshot.counters.moved_out,
            in_msgs: snapshot.routed.published.messages + snapshot.routed.from_links.messages,
            out_msgs: snapshot.routed.delivered.messages + snapshot.routed.to_links.messages,
            busy_us: micros(shard.pump_stats.turn_times.sum()),
            pinned: thread.is_pinned(),
            waited_us: thread
                .sched_stats()
                .map(|scheduled| micros(scheduled.wait_time)),
            turns: shard.pump_stats.turns,
            turn_times: shard.pump_stats.turn_times.counts().to_vec(),
            lane_times: shard.counts.lane_times.counts().to_vec(),
            waiting: shard.counts.lanes.iter().map(|lane| lane.waiting).sum(),
        }
    }
}

fn dropped(shard: &ShardCounts) -> u64 {
    let routed = &shard.counts.snapshot.routed;
    routed.dropped_no_interest
        + routed.dropped_interest_gone
        + routed.dropped_group_gone
        + routed.dropped_link_full
        + routed.dropped_link_payload
        + routed.dropped_unfit
        + routed.dropped_slow
}
