//! `trunkline migrate --from URL --to URL`: moves the streams of accounts from servers that keep
//! running. *Control path*, in a process that is no broker.
//!
//! It is an ordinary client of both sides, on one thread.
//!
//! ```text
//! survey → follow → pause → fence → finish → gate → decide → open → switch → watch
//!                   └─── a failure here is undone ───┘
//! ```
//!
//! | module | what it does |
//! |---|---|
//! | `failure`, `report`, `tasks` | errors; what the user sees; retries and concurrency |
//! | `client` | connections, logins and the JetStream API of one side |
//! | `arguments` | the command line, and the file of several accounts |
//! | `copy` | one stream: reads it, writes it, proves the two equal, and moves its consumers |
//! | `steps` | the steps above, for all streams |
//!
//! Invariants
//! - How far a stream is, its two configurations say: the new one is marked as filling, and the old
//!   one as fenced. So a run goes on where another ended.
//! - One record on the new side keeps the progress of all runs, and decides whether a cut-over
//!   opens or is undone.
//! - On the old side it changes only subjects and pauses, from the cut-over on.
//!
//! Its items are the inside of the Trunkline broker, not an interface: any release may change them.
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

/// Runs the command. `show` gets the lines for standard output. Returns the exit code: 1 if
/// something stands in the way or has not moved, and 2 if the command could not do its work.
pub fn run(words: &[String], show: fn(&str)) -> u8 {
    let is_json = words.iter().any(|word| word == "--json");
    let report = Report::new(is_json, show);
    let arguments = match Arguments::read(words) {
        Ok(arguments) => arguments,
        Err(failure) => return report.fail(&failure),
    };
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = match builder.enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return report.fail(&failure::Failure::lasting(error)),
    };
    let code = tokio::task::LocalSet::new().block_on(&runtime, steps::run(arguments, report));
    // A lookup of a name may still be under way.
    runtime.shutdown_background();
    code
}
