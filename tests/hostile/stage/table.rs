//! The second use of the attacks: `scripts/hostile-table` runs them on Trunkline and on
//! nats-server, and makes a row of the table in `docs/security.md` from each.

use super::figures::{Figures, Wait};
use super::{Attack, Method, Target};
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
    let theirs = Launch::nats_server().expect("nats-server is installed");
    let measure = |launch| attack.measure(launch, METHOD, &run);
    let ours = measure(ours);
    let theirs = match attack.is_comparable {
        true => measure(theirs),
        false => Err("–".to_owned()),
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

/// Longest wait, median wait, memory.
fn cells(figures: Result<Figures, String>) -> String {
    let figures = match figures {
        Ok(figures) => figures,
        Err(fault) => return format!("{fault} | | "),
    };
    let worst = figures.waits.iter().max_by_key(|waits| waits.longest);
    let worst = worst.expect("there are two");
    let peak_mib = figures.memory.peak >> 10;
    format!(
        "{} | {} | {peak_mib} MiB",
        Wait(worst.longest),
        Wait(worst.median)
    )
}

const METHOD: Method = Method {
    time: Duration::from_secs(3),
    wait: |trip| trip.took,
    // nats-server keeps some subscriptions for minutes.
    patience: Duration::from_secs(2),
};
