//! `/dashboard/streams`: the largest streams, their most lagging consumers, and store statistics.

use serde::Serialize;
use std::cmp::Reverse;
use trunkline_base::cold::SortCold;
use trunkline_configuration::config::Jetstream;
use trunkline_jetstream::api::ConsumerInfo;
use trunkline_monitor::context::MonitorContext;
use trunkline_monitor::go_json::{Time, pretty};
use trunkline_monitor::reply::{JSON, Rejection, Reply};

/// Maximum lengths of the lists. Users would not read more on one page.
const STREAMS_MAX: usize = 50;
const CONSUMERS_MAX: usize = 50;

pub(crate) async fn streams(context: &MonitorContext) -> Result<Reply, Rejection> {
    let scan = context.collector.scan().await?;
    let streams_by_account = scan.streams().await?;
    let streams = streams_by_account.iter().flat_map(|(id, account)| {
        let streams = account.streams.iter();
        streams.map(move |stream| (*id, account.shards[&stream.config.name], stream))
    });
    let mut streams: Vec<_> = streams.collect();
    let total = streams.len();
    streams.sort_cold_by_key(|(_, _, stream)| Reverse(stream.state.bytes));
    streams.truncate(STREAMS_MAX);

    let mut consumers = Vec::new();
    for (account, shard, stream) in &streams {
        if stream.state.consumer_count > 0 {
            let name = &stream.config.name;
            let infos = scan.consumers(*shard, *account, name).await?;
            let account = context.account_name(*account);
            consumers.extend(infos.iter().map(|info| Consumer::new(account, info)));
        }
    }
    let consumers_total = consumers.len();
    consumers.sort_cold_by_key(|consumer| Reverse(consumer.backlog()));
    consumers.truncate(CONSUMERS_MAX);

    let streams = streams.iter().map(|(account, _, stream)| Stream {
        account: context.account_name(*account),
        name: &stream.config.name,
        messages: stream.state.messages,
        bytes: stream.state.bytes,
        last_seq: stream.state.last_seq,
        consumers: stream.state.consumer_count,
    });

    let cache_bytes = scan.stream_totals().await?.cache_bytes;
    let state = &context.server_state;
    let store = state.store.as_ref().map(|store| store.snapshot());
    let store = store.map(|stats| Store {
        writes: stats.commit_batches.counts().iter().sum(),
        write_seconds: stats.commit_batches.sum().as_secs_f64(),
        waiting_bytes: stats.waiting_bytes,
        failures: stats.failures,
        cache_bytes,
        cache_max_bytes: state
            .options
            .jetstream
            .as_ref()
            .map_or(0, Jetstream::cache_limit),
    });

    let page = Streams {
        now: Time(context.now()),
        total,
        streams: streams.collect(),
        consumers_total,
        consumers,
        store,
    };
    Ok(Reply::page(JSON, pretty(&page)))
}

#[derive(Debug, Serialize)]
struct Streams<'a> {
    now: Time,
    total: usize,
    streams: Vec<Stream<'a>>,
    /// The total number of consumers of the listed streams.
    consumers_total: usize,
    consumers: Vec<Consumer<'a>>,
    store: Option<Store>,
}

/// File store statistics for all streams. Writes and failures are counted since startup.
#[derive(Debug, Serialize)]
struct Store {
    writes: u64,
    write_seconds: f64,
    waiting_bytes: u64,
    failures: u64,
    cache_bytes: u64,
    cache_max_bytes: u64,
}

#[derive(Debug, Serialize)]
struct Stream<'a> {
    account: &'a str,
    name: &'a str,
    messages: u64,
    bytes: u64,
    last_seq: u64,
    consumers: usize,
}

#[derive(Debug, Serialize)]
struct Consumer<'a> {
    account: &'a str,
    stream: String,
    name: String,
    pending: u64,
    ack_pending: usize,
    redelivered: u64,
    waiting: usize,
}

impl<'a> Consumer<'a> {
    fn new(account: &'a str, info: &ConsumerInfo) -> Consumer<'a> {
        Consumer {
            account,
            stream: info.stream.clone(),
            name: info.name.clone(),
            pending: info.num_pending,
            ack_pending: info.num_ack_pending,
            redelivered: info.num_redelivered,
            waiting: info.num_waiting,
        }
    }

    /// The number of messages that are undelivered or unacknowledged.
    fn backlog(&self) -> u64 {
        self.pending + self.ack_pending as u64
    }
}
