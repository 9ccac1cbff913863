//! `trunkline migrate --from URL --to URL`: migrates the streams of accounts from running servers.
//! *Control path*, in a process that is not a broker.
//!
//! The command is an ordinary, single-threaded client of both *sides*: the old servers and the new
//! ones. To *fence* an old stream is to take away its subjects, so that it accepts no more
//! publishes.
//!
//! ```text
//! survey → follow → pause → fence → finish → gate → decide → open → switch → watch
//!                   └─── a failure here is undone ───┘
//! ```
//!
//! | module | what it does |
//! |---|---|
//! | `failure`, `report`, `tasks` | errors; user-facing output; retries and concurrency |
//! | `client` | connections, authentication and the JetStream API of one side |
//! | `arguments` | the command line, and the accounts file |
//! | `copy` | reads, writes and verifies one stream, and migrates its consumers |
//! | `steps` | the steps above, for all streams |
//!
//! Invariants
//! - A stream's migration state is stored in its two configurations: the new one is marked as
//!   filling, and the old one as fenced. A run can therefore resume where another stopped.
//! - A single *record*, stored on the new side, holds the progress of all runs, and decides whether
//!   a cut-over commits (opens) or is rolled back.
//! - On the old side, the command changes only subjects and consumer pauses, and not before the
//!   cut-over.
//!
//! This crate is internal to the Trunkline broker, not a public API: any release may change it.
#![forbid(unsafe_code)]

mod arguments;
mod client;
mod copy;
mod failure;
mod report;
mod steps;
mod tasks;

use arguments::Arguments;
use report::Report;

pub use arguments::{flags, is_live};
pub use client::BlockingClient;

/// Runs the command. `print` receives the lines for standard output. Returns the exit code: 1 if
/// the migration is blocked or incomplete, and 2 if the command failed.
pub fn run(args: &[String], print: fn(&str)) -> u8 {
    let is_json = args.iter().any(|word| word == "--json");
    let report = Report::new(is_json, print);
    let arguments = match Arguments::parse(args) {
        Ok(arguments) => arguments,
        Err(failure) => return report.fail(&failure),
    };
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = match builder.enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return report.fail(&failure::Failure::permanent(error)),
    };
    let code = tokio::task::LocalSet::new().block_on(&runtime, steps::run(arguments, report));
    // Do not wait for a DNS lookup that may still be running.
    runtime.shutdown_background();
    code
}
