//! Random operations on Trunkline and on nats-server: both must deliver the same messages and show
//! the same state.
//!
//! A seed makes a script. The script runs on both servers, step by step. A difference that repeats
//! is shrunk to a short script, and printed. When it is mended, that script goes into
//! `comparison/scripts`.
//!
//! | variable | effect |
//! |---|---|
//! | `COMPARE_SEEDS=a..b` | these seeds instead of the fixed ones |
//! | `COMPARE_SECONDS=n` | begins new seeds for so long |
//! | `COMPARE_SCRIPT=file` | `scripts_agree` replays this script or folder, and prints each step |
//! | `COMPARE_JOBS=n` | so many scripts run at a time |
//! | `COMPARE_REPLICAS=3` | replicates the stream; random scripts get step-downs and restarts |
//! | `COMPARE_SHRINK=0` | prints a difference without shrinking it, which is slow on clusters |
//! | `COMPARE_IGNORE=a,b` | does not compare values whose names contain one of these texts |
//! | `COMPARE_WITHOUT=a,b` | leaves out the random steps that contain one of these texts |
//!
//! The last two let a search go on while a known fault is open.

// The rules on clocks, sockets and threads are for the broker only.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

#[macro_use]
mod support;

#[path = "comparison/case.rs"]
mod case;
#[path = "comparison/generate.rs"]
mod generate;
#[path = "comparison/intended.rs"]
mod intended;
#[path = "comparison/observation.rs"]
mod observation;
#[path = "comparison/random.rs"]
mod random;
#[path = "comparison/replicated.rs"]
mod replicated;
#[path = "comparison/run.rs"]
mod run;
#[path = "comparison/script.rs"]
mod script;
#[path = "comparison/search.rs"]
mod search;
#[path = "comparison/servers.rs"]
mod servers;
#[path = "comparison/settings.rs"]
mod settings;
#[path = "comparison/side.rs"]
mod side;

use script::Script;
use search::Verdict;
use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{env, fs};

/// The seeds of the short form. They cover all pairs of settings.
const FIXED_SEEDS: Range<u64> = 0..settings::ROWS;

/// The seeds of the short form on three replicas. They reach their step-downs and restarts before
/// an intended difference ends them.
const REPLICATED_SEEDS: [u64; 3] = [104, 113, 114];

fn replicas() -> Option<u64> {
    number("COMPARE_REPLICAS").filter(|count| *count > 1)
}

fn replicated_script(seed: u64, replicas: u64) -> Script {
    replicated::with_faults(
        replicated::on_cluster(generate::script(seed), replicas),
        seed,
    )
}

fn number(name: &str) -> Option<u64> {
    let text = env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name}: a number")))
}

/// The texts between the commas of a variable.
fn list(name: &str) -> Vec<String> {
    let text = env::var(name).unwrap_or_default();
    let parts = text.split(',').filter(|part| !part.is_empty());
    parts.map(str::to_owned).collect()
}

fn in_repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

#[test]
fn random_scripts_agree() {
    let seconds = number("COMPARE_SECONDS");
    let seeds = match env::var("COMPARE_SEEDS") {
        Ok(text) => text
            .split_once("..")
            .and_then(|(from, to)| Some(from.parse().ok()?..to.parse().ok()?))
            .expect("COMPARE_SEEDS: a range such as 100..200"),
        Err(_) if seconds.is_some() => FIXED_SEEDS.end..u64::MAX,
        Err(_) => FIXED_SEEDS,
    };
    let end = seconds.map(|seconds| Instant::now() + Duration::from_secs(seconds));
    let without = list("COMPARE_WITHOUT");
    let seeds = seeds.take_while(|_| end.is_none_or(|end| Instant::now() < end));
    let scripts = seeds.map(|seed| {
        let mut script = match replicas() {
            Some(count) => replicated_script(seed, count),
            None => generate::script(seed),
        };
        let is_wanted = |line: String| !without.iter().any(|text| line.contains(text));
        script.steps.retain(|step| is_wanted(step.to_string()));
        (format!("seed {seed}"), script)
    });
    search::search(scripts).assert_agreement();
}

#[test]
fn random_scripts_agree_on_three_replicas() {
    let named = |seed| (format!("seed {seed}"), replicated_script(seed, 3));
    search::search(REPLICATED_SEEDS.into_iter().map(named)).assert_agreement();
}

#[test]
fn scripts_agree() {
    let named = env::var_os("COMPARE_SCRIPT").map(PathBuf::from);
    let path = named
        .clone()
        .unwrap_or_else(|| in_repository("tests/comparison/scripts"));
    let mut files: Vec<PathBuf> = match fs::read_dir(&path) {
        Ok(folder) => folder.flatten().map(|file| file.path()).collect(),
        Err(_) => vec![path],
    };
    files.sort();
    let scripts = files.iter().map(|file| {
        let name = file.display().to_string();
        let text = fs::read_to_string(file).unwrap_or_else(|error| panic!("{name}: {error}"));
        let script = Script::parse(&text).unwrap_or_else(|error| panic!("{name}: {error}"));
        let script = match replicas() {
            Some(count) => replicated::on_cluster(script, count),
            None => script,
        };
        if named.is_some() {
            let run = run::run(&script, run::Pace::CAREFUL);
            println!("{name}\n{}", run.transcript);
        }
        (name, script)
    });
    search::search(scripts).assert_agreement();
}

#[test]
fn a_difference_is_found_and_shrunk() {
    let script = Script::parse(
        r#"server {"only_trunkline":"max_memory_store: 1000"}
           stream {"storage":"memory","max_msgs":9}
           get {"seq":1}
           consumer A {"ack_policy":"explicit"}
           pub s.b 2000
           pub s.a 2000
           purge"#,
    );
    let script = script.expect("a valid script");
    let Verdict::Differs(difference, _) = search::judge(&script) else {
        panic!("the difference was not found");
    };
    let (short, _) = search::shrink(&script, difference);
    let verbs: Vec<&str> = short.steps.iter().map(script::Step::verb).collect();
    assert_eq!(verbs, ["server", "stream", "pub"], "{short}");
}

#[test]
fn a_printed_script_is_read_back() {
    for seed in FIXED_SEEDS {
        let script = generate::script(seed);
        assert_eq!(Script::parse(&script.to_string()), Ok(script));
    }
}

#[test]
fn fixed_seeds_cover_all_pairs_of_settings() {
    let mut missing = settings::all_pairs();
    for seed in FIXED_SEEDS {
        for pair in settings::Row::of_seed(seed).pairs() {
            missing.remove(&pair);
        }
    }
    assert!(missing.is_empty(), "raise ROWS for {missing:?}");
}

#[test]
fn intended_differences_are_those_of_the_documents() {
    let page =
        fs::read_to_string(in_repository("docs/internals/differences.md")).expect("the page");
    let marked = page
        .lines()
        .filter_map(|line| line.strip_prefix("| ")?.split_once(" <!-- compared --> |"));
    let documented: BTreeSet<&str> = marked.map(|(first_cell, _)| first_cell).collect();
    let rows = intended::TABLE.iter().map(|entry| entry.row);
    let known: BTreeSet<&str> = rows.chain([intended::STOPPED]).collect();
    assert_eq!(documented, known);
}
