//! The steps of a migration, for all its streams.
//!
//! | file | what it does |
//! |---|---|
//! | `migration` | the streams of a run, and what it listens to |
//! | `survey`, `dry_run` | which streams can move; what will differ, and how long it takes |
//! | `follow` | copies, and keeps up with the old side |
//! | `old_side` | pauses, fences, and undoes both |
//! | `cut_over`, `origins` | finishes and opens the copies; what mirrors and sources need |
//! | `watch` | reports what reaches the old streams afterwards |
//! | `takeover` | a later run takes streams over from an earlier one |
//! | `abort` | gives the old side back |

mod abort;
mod cut_over;
mod dry_run;
mod follow;
mod migration;
mod old_side;
mod origins;
mod survey;
mod takeover;
mod watch;

use crate::arguments::{Arguments, Mode};
use crate::client::Side;
use crate::copy::Sides;
use crate::failure::{Failure, Result};
use crate::report::Report;
use migration::{Interruption, Migration};
use std::rc::Rc;
use std::time::Duration;

/// Returns the exit code.
pub(crate) async fn run(arguments: Arguments, report: Report) -> u8 {
    let report = Rc::new(report);
    match perform(arguments, &report).await {
        Ok(is_complete) => u8::from(!is_complete),
        Err(failure) => report.fail(&failure),
    }
}

/// Returns whether nothing stands in the way, and nothing is left behind.
async fn perform(arguments: Arguments, report: &Rc<Report>) -> Result<bool> {
    let Arguments { from, to, choices } = arguments;
    let old = Side::connect("the old side", from).await?;
    let Some(to) = to else {
        return abort::without_new_side(&old, &choices, report).await;
    };
    let new = Side::connect("the new side", to).await?;
    if new.server.trunkline.is_empty() {
        return Err(Failure::lasting(
            "--to must name Trunkline, and names another server",
        ));
    }
    let sides = Sides::new(old, new, choices.keeps_placement, choices.rate);
    let own = Migration::new(sides, choices, Rc::clone(report));
    let outcome = match own.choices.mode {
        Mode::DryRun => dry_run::run(&own).await,
        Mode::Follow => follow::run(&own, &Interruption::listen()?).await,
        Mode::CutOver => cut_over::run(&own, &Interruption::listen()?).await,
        Mode::Abort => abort::run(&own).await,
    };
    // The last acks, answers and deletions of consumers have not left yet.
    for side in [&own.sides.old, &own.sides.new] {
        let flushed = async { side.connection().await?.flush().await };
        let _ = tokio::time::timeout(Duration::from_secs(2), flushed).await;
    }
    outcome
}
