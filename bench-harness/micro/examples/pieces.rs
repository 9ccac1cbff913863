//! Measures how long a shard spends on one chunk of a monitoring query. Messages are delayed by at
//! most one chunk, however large the page is. Run with `cargo run --release --example pieces
//! [CONNECTIONS]`; the default is 50,000.
//!
//! The shard is real but has no sockets, so the file descriptor limit does not matter. Each
//! connection has one subscription. Every query runs to completion several times.

use std::error::Error;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};
use trunkline::auth::NonceKey;
use trunkline::base::ids::ClientNumber;
use trunkline::base::limits::{LANE_PARCELS, MONITOR_RECORDS_PER_TURN};
use trunkline::base::secrets::Secrets;
use trunkline::config::Options;
use trunkline::lanes;
use trunkline::protocol::info::ServerInfo;
use trunkline::session::settings::Settings;
use trunkline::shard::Shard;
use trunkline::shard::stats::{
    ConnectionFilter, StatsPage, StatsQuery, SubjectLevel, SubscriptionFilter,
};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const REPETITIONS: usize = 20;

fn main() -> Result<(), Box<dyn Error>> {
    let argument = std::env::args().nth(1);
    let connections: u64 = argument.map_or(Ok(50_000), |text| text.parse())?;
    let shard = shard_with(connections)?;
    println!("{connections} connections on one shard, {REPETITIONS} walks");
    report("counts", &shard, StatsQuery::Counts);
    report(
        "sums over connections",
        &shard,
        StatsQuery::ConnectionTotals { from: 0 },
    );
    let filter = Arc::new(ConnectionFilter::default());
    let connections_query = StatsQuery::Connections { from: 0, filter };
    report(
        "connections to be sorted",
        &shard,
        connections_query.clone(),
    );
    report_records(&shard, connections_query);
    let subscriptions = StatsQuery::Subscriptions {
        from: 0,
        filter: Arc::new(SubscriptionFilter::default()),
        skip: 0,
        take: usize::MAX,
    };
    report("subscriptions in full", &shard, subscriptions);
    let root_level = Arc::new(SubjectLevel::default());
    let level = StatsQuery::Subjects {
        from: 0,
        level: root_level,
    };
    report("a level of subjects", &shard, level);
    Ok(())
}

fn shard_with(connections: u64) -> Result<Shard, Box<dyn Error>> {
    let lanes = lanes::build(1, LANE_PARCELS).pop().ok_or("no shard")?;
    let info = ServerInfo::new(&Options::default(), "PIECES");
    let settings = Settings::new(&Options::default(), info, NonceKey::new([0; 32]))?;
    let mut shard = Shard::new(settings, lanes, Secrets::from_seed(7));
    for number in 1..=connections {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
        let id = shard.connect(ClientNumber(number), address);
        let input = format!(
            "CONNECT {{\"verbose\":false,\"name\":\"one of many\",\"lang\":\"rust\"}}\r\nSUB held.{number} 1\r\nPING\r\n"
        );
        shard.receive(id, input.as_bytes());
        while let Some(batch) = shard.take_batch(id) {
            shard.batch_progressed(id, batch.len());
            shard.batch_finished(id, batch);
        }
    }
    Ok(shard)
}

/// Runs the query to completion `REPETITIONS` times, and prints the time per chunk.
fn report(label: &str, shard: &Shard, first_query: StatsQuery) {
    let mut times = Vec::new();
    for _ in 0..REPETITIONS {
        let mut pending_query = Some(first_query.clone());
        while let Some(query) = pending_query.take() {
            let start = Instant::now();
            let chunk = shard.query_stats(&query);
            times.push(start.elapsed());
            pending_query = next_query(query, &chunk);
        }
    }
    print(label, times);
}

/// Times fetching all fields of all connections, as `/connz` does.
fn report_records(shard: &Shard, first_query: StatsQuery) {
    let mut found = Vec::new();
    let mut pending_query = Some(first_query);
    while let Some(query) = pending_query.take() {
        let chunk = shard.query_stats(&query);
        if let StatsPage::Connections { ranked, .. } = &chunk {
            found.extend(ranked.iter().map(|entry| entry.id));
        }
        pending_query = next_query(query, &chunk);
    }
    let mut times = Vec::new();
    for _ in 0..REPETITIONS {
        for ids in found.chunks(MONITOR_RECORDS_PER_TURN) {
            let query = StatsQuery::Records { keys: ids.to_vec() };
            let start = Instant::now();
            let chunk = shard.query_stats(&query);
            times.push(start.elapsed());
            drop(chunk);
        }
    }
    print("connections in full", times);
}

/// Returns the query for the next chunk, if any.
fn next_query(query: StatsQuery, chunk: &StatsPage) -> Option<StatsQuery> {
    match (query, chunk) {
        (StatsQuery::ConnectionTotals { .. }, StatsPage::ConnectionTotals { next, .. }) => {
            next.map(|from| StatsQuery::ConnectionTotals { from })
        }
        (StatsQuery::Connections { filter, .. }, StatsPage::Connections { next, .. }) => {
            next.map(|from| StatsQuery::Connections { from, filter })
        }
        (
            StatsQuery::Subscriptions {
                filter, skip, take, ..
            },
            StatsPage::Subscriptions { next, .. },
        ) => next.map(|from| StatsQuery::Subscriptions {
            from,
            filter,
            skip,
            take,
        }),
        (StatsQuery::Subjects { level, .. }, StatsPage::Subjects { next, .. }) => {
            next.map(|from| StatsQuery::Subjects { from, level })
        }
        _ => None,
    }
}

fn print(label: &str, mut times: Vec<Duration>) {
    times.sort_unstable();
    let percentile_us = |quantile: f64| {
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "an index"
        )]
        let index = ((times.len() - 1) as f64 * quantile) as usize;
        times[index].as_secs_f64() * 1e6
    };
    let total_per_run =
        times.iter().sum::<Duration>() / u32::try_from(REPETITIONS).unwrap_or(u32::MAX);
    println!(
        "{label:26} {:5} pieces: median {:6.1} µs, p99 {:6.1} µs, longest {:6.1} µs; all of them {:8.2} ms",
        times.len() / REPETITIONS,
        percentile_us(0.5),
        percentile_us(0.99),
        percentile_us(1.0),
        total_per_run.as_secs_f64() * 1e3,
    );
}
