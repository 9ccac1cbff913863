//! The second use of the attacks: `scripts/hostile-table` runs them on Trunkline and on
//! nats-server, and makes a row of its table from each. With
//! `HOSTILE_ALONE`, the cells of nats-server stay empty.

use super::figures::{Figures, Wait, Waits};
use super::{Attack, Method, Target, witness};
use crate::support::Launch;
use std::env;
use std::fs::OpenOptions;
use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

/// The file for the rows, if there is one.
pub(super) fn wanted() -> Option<PathBuf> {
    env::var_os("HOSTILE_TABLE").map(PathBuf::from)
}

/// Measures both servers without checking limits.
pub(super) fn add_row(path: &PathBuf, attack: &Attack, run: impl Fn(&Target<'_>) + Sync) {
    let ours = Launch::trunkline(2);
    let ours = match env::var_os("TRUNKLINE") {
        Some(program) => ours.program(program),
        None => ours,
    };
    let measure = |launch: Launch| measure_undisturbed(attack, &launch, &run);
    let ours = measure(ours);
    if let Some(trip) = ours.as_ref().ok().and_then(|ours| worst(ours).slowest) {
        // `began` is of the monotonic clock, as in `perf record --clockid monotonic`.
        eprintln!("the longest round trip on Trunkline: {trip:?}");
    }
    let theirs = if !attack.is_comparable {
        Err("–".to_owned())
    } else if env::var_os("HOSTILE_ALONE").is_some() {
        Err(String::new())
    } else {
        measure(Launch::nats_server().expect("nats-server is installed"))
    };
    let row = format!(
        "| [{}](../{}) | {} | {} |\n",
        attack.name,
        attack.file,
        cells(ours),
        cells(theirs)
    );
    let mut file = OpenOptions::new().create(true).append(true).open(path);
    let written = file.as_mut().map(|file| file.write_all(row.as_bytes()));
    written.expect("a file").expect("room for a row");
    print!("{row}");
}

/// Measures again if the machine has stood still during the longest round trip.
fn measure_undisturbed(
    attack: &Attack,
    launch: &Launch,
    run: &(impl Fn(&Target<'_>) + Sync),
) -> Result<Figures, String> {
    for _ in 1..RUNS_MAX {
        let (figures, stops) = witness::watch(|| attack.measure(launch.clone(), METHOD, run));
        let figures = figures?;
        let is_spoilt = worst(&figures).slowest.is_some_and(|trip| {
            let ends = trip.began + trip.took;
            (stops.iter()).any(|stop| stop.start < ends && trip.began < stop.end)
        });
        if !is_spoilt {
            return Ok(figures);
        }
        eprintln!("the machine has stood still: {figures}");
    }
    attack.measure(launch.clone(), METHOD, run)
}

/// Longest wait, median wait, memory.
fn cells(figures: Result<Figures, String>) -> String {
    let figures = match figures {
        Ok(figures) => figures,
        Err(fault) => return format!("{fault} | | "),
    };
    let worst = worst(&figures);
    let peak_mib = figures.memory.peak >> 10;
    format!(
        "{} | {} | {peak_mib} MiB",
        Wait(worst.longest),
        Wait(worst.median)
    )
}

/// The waits on the shard where the bystander waited longer.
fn worst(figures: &Figures) -> &Waits {
    let worst = figures.waits.iter().max_by_key(|waits| waits.longest);
    worst.expect("there are two")
}

const RUNS_MAX: u32 = 3;
const METHOD: Method = Method {
    time: Duration::from_secs(3),
    wait: |trip| trip.took,
    // nats-server keeps some subscriptions for minutes.
    patience: Duration::from_secs(2),
};
