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
use trunkline::base::limits::{LANE_PARCELS, SURVEYED_RECORDS};
use trunkline::base::secrets::Secrets;
use trunkline::config::Options;
use trunkline::lanes;
use trunkline::protocol::info::ServerInfo;
use trunkline::session::settings::Settings;
use trunkline::shard::Shard;
use trunkline::shard::survey::{
    Below, ConnectionFilter, SubscriptionFilter, SurveyPage, SurveyQuery,
};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const WALKS: usize = 20;

fn main() -> Result<(), Box<dyn Error>> {
    let argument = std::env::args().nth(1);
    let connections: u64 = argument.map_or(Ok(50_000), |text| text.parse())?;
    let shard = shard_with(connections)?;
    println!("{connections} connections on one shard, {WALKS} walks");
    report("counts", &shard, SurveyQuery::Counts);
    report(
        "sums over connections",
        &shard,
        SurveyQuery::Sums { from: 0 },
    );
    let wanted = Arc::new(ConnectionFilter::default());
    let sorted = SurveyQuery::Connections { from: 0, wanted };
    report("connections to be sorted", &shard, sorted.clone());
    report_records(&shard, sorted);
    let subscriptions = SurveyQuery::Subscriptions {
        from: 0,
        wanted: Arc::new(SubscriptionFilter::default()),
        skip: 0,
        take: usize::MAX,
    };
    report("subscriptions in full", &shard, subscriptions);
    let below = Arc::new(Below::default());
    let level = SurveyQuery::Subjects { from: 0, below };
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
        let says = format!(
            "CONNECT {{\"verbose\":false,\"name\":\"one of many\",\"lang\":\"rust\"}}\r\nSUB held.{number} 1\r\nPING\r\n"
        );
        shard.receive(id, says.as_bytes());
        while let Some(batch) = shard.take_batch(id) {
            shard.batch_progressed(id, batch.len());
            shard.batch_finished(id, batch);
        }
    }
    Ok(shard)
}

/// Runs the query to completion `WALKS` times, and prints the time per chunk.
fn report(what: &str, shard: &Shard, first: SurveyQuery) {
    let mut times = Vec::new();
    for _ in 0..WALKS {
        let mut survey_query = Some(first.clone());
        while let Some(asked) = survey_query.take() {
            let begin = Instant::now();
            let piece = shard.answer(&asked);
            times.push(begin.elapsed());
            survey_query = after(asked, &piece);
        }
    }
    print(what, times);
}

/// Times fetching all fields of all connections, as `/connz` does.
fn report_records(shard: &Shard, first: SurveyQuery) {
    let mut found = Vec::new();
    let mut survey_query = Some(first);
    while let Some(asked) = survey_query.take() {
        let piece = shard.answer(&asked);
        if let SurveyPage::Connections { ranked, .. } = &piece {
            found.extend(ranked.iter().map(|one| one.id));
        }
        survey_query = after(asked, &piece);
    }
    let mut times = Vec::new();
    for _ in 0..WALKS {
        for some in found.chunks(SURVEYED_RECORDS) {
            let asked = SurveyQuery::Records { of: some.to_vec() };
            let begin = Instant::now();
            let piece = shard.answer(&asked);
            times.push(begin.elapsed());
            drop(piece);
        }
    }
    print("connections in full", times);
}

/// Returns the query for the next chunk, if any.
fn after(asked: SurveyQuery, piece: &SurveyPage) -> Option<SurveyQuery> {
    match (asked, piece) {
        (SurveyQuery::Sums { .. }, SurveyPage::Sums { next, .. }) => {
            next.map(|from| SurveyQuery::Sums { from })
        }
        (SurveyQuery::Connections { wanted, .. }, SurveyPage::Connections { next, .. }) => {
            next.map(|from| SurveyQuery::Connections { from, wanted })
        }
        (
            SurveyQuery::Subscriptions {
                wanted, skip, take, ..
            },
            SurveyPage::Subscriptions { next, .. },
        ) => next.map(|from| SurveyQuery::Subscriptions {
            from,
            wanted,
            skip,
            take,
        }),
        (SurveyQuery::Subjects { below, .. }, SurveyPage::Subjects { next, .. }) => {
            next.map(|from| SurveyQuery::Subjects { from, below })
        }
        _ => None,
    }
}

fn print(what: &str, mut times: Vec<Duration>) {
    times.sort_unstable();
    let at = |share: f64| {
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "an index"
        )]
        let index = ((times.len() - 1) as f64 * share) as usize;
        times[index].as_secs_f64() * 1e6
    };
    let walk = times.iter().sum::<Duration>() / u32::try_from(WALKS).unwrap_or(u32::MAX);
    println!(
        "{what:26} {:5} pieces: median {:6.1} µs, p99 {:6.1} µs, longest {:6.1} µs; all of them {:8.2} ms",
        times.len() / WALKS,
        at(0.5),
        at(0.99),
        at(1.0),
        walk.as_secs_f64() * 1e3,
    );
}
