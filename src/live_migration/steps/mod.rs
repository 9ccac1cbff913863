//! The steps of a migration, each applied to all streams. A *run* is one invocation of the command.
//! To *fence* an old stream is to close it to publishers.
//!
//! | file | what it does |
//! |---|---|
//! | `migration` | per-account state, the ack subscription, and signal handling |
//! | `identity` | checks that both logins belong to the same account |
//! | `record` | the migration's state on the new side, and which run may decide it |
//! | `runs` | each run's saved progress, and which run owns a stream |
//! | `survey`, `dry_run` | which streams can move; what will differ, and how long it takes |
//! | `follow` | copies the streams, and keeps the copies up to date |
//! | `gate` | the check that the dry run, `--verify` and the cut-over share; `--verify` itself |
//! | `new_side`, `repeats` | parts of that check: capacity, placements and clocks; redeliveries |
//! | `cut_over` | closes the old streams, decides, and opens the copies or rolls back |
//! | `closing`, `old_side` | pauses, fences and finishes the streams; the API requests for that |
//! | `late_changes` | streams and consumers that are created or deleted during the cut-over |
//! | `flows`, `origins` | the order of the streams; handling of mirrors and sources |
//! | `switch`, `watch` | the user's switch command; traffic that reaches the old side afterwards |
//! | `abort` | restores the old side |

mod abort;
mod closing;
mod cut_over;
mod dry_run;
mod flows;
mod follow;
mod gate;
mod identity;
mod late_changes;
mod migration;
mod new_side;
mod old_side;
mod origins;
mod record;
mod repeats;
mod runs;
mod survey;
mod switch;
mod watch;

use crate::arguments::{Account, Arguments, Mode, Selection};
use crate::client::{REQUESTS_MAX, Side};
use crate::copy::{Sides, Throttle};
use crate::failure::Result;
use crate::report::Report;
use crate::tasks::{DEFAULT_CONCURRENCY, run_concurrently, try_all};
use migration::{Interruption, Migration};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// Runs the migration, and returns the exit code.
pub(crate) async fn run(arguments: Arguments, report: Report) -> u8 {
    match run_mode(arguments, &report).await {
        Ok(is_complete) => u8::from(!is_complete),
        Err(failure) => report.fail(&failure),
    }
}

/// Runs the selected mode. Returns `true` if nothing is blocked or left unmigrated.
async fn run_mode(arguments: Arguments, report: &Report) -> Result<bool> {
    let options = Rc::new(arguments.options);
    let moving_streams = Rc::default();
    let request_permits = [(); 2].map(|()| Rc::new(Semaphore::new(REQUESTS_MAX)));

    let futures = arguments.accounts.into_iter().map(async |account| {
        let Account {
            name,
            from,
            to,
            mut selection,
        } = account;
        let report = report.for_account(name);
        let sides = async {
            let old = Side::connect("the old side", from, &request_permits[0]).await?;
            let Some(to) = to else {
                return Ok((old, None));
            };
            let new = Side::connect("the new side", to, &request_permits[1]).await?;
            survey::check_sides(&old, &new).await?;
            if !matches!(options.mode, Mode::DryRun | Mode::Follow) {
                record::inherit_selection(&new, &mut selection, &report).await?;
            }
            Ok((old, Some(new)))
        };
        let sides: Result<_> = sides.await;
        let (old, new) = sides.map_err(|failure| report.with_account(failure))?;
        Ok((old, new, selection, report))
    });
    let accounts = try_all(futures).await?;

    // Only `--abort` can run without a new side.
    if accounts.iter().any(|(_, new, ..)| new.is_none()) {
        let old_sides = accounts
            .iter()
            .map(|(old, _, selection, report)| (old, selection, report));
        return abort::run_without_new_side(old_sides, report).await;
    }

    let round_trip = accounts.iter().map(|(old, ..)| old.round_trip).min();
    let throttle = Rc::new(Throttle::new(options.rate, round_trip.unwrap_or_default()));
    let migration = |(old, new, selection, report): (Side, Option<Side>, Selection, Report)| {
        let sides = Sides {
            old,
            new: new.expect("every account has a new side, as checked above"),
            drops_placement: selection.drops_placement,
            throttle: Rc::clone(&throttle),
            copied: Cell::default(),
        };
        Migration::new(
            sides,
            Rc::clone(&options),
            selection,
            report,
            Rc::clone(&moving_streams),
        )
    };
    let accounts: Vec<Migration> = accounts.into_iter().map(migration).collect();

    let check = async |migration| identity::check(migration, accounts.len() > 1).await;
    if for_accounts(&accounts, check).await?.contains(&false) {
        return Ok(false);
    }

    let outcome = match options.mode {
        Mode::DryRun => dry_run::run(&accounts, report).await,
        Mode::Follow => follow::run(&accounts, report, &Interruption::listen()?).await,
        Mode::Verify => gate::verify(&accounts, report).await,
        Mode::CutOver => cut_over::run(&accounts, report, &Interruption::listen()?).await,
        Mode::Abort => abort::run(&accounts, report).await,
    };

    // The last acks, responses and consumer deletions are still buffered, so flush them before
    // exiting.
    let sides = accounts
        .iter()
        .flat_map(|migration| [&migration.sides.old, &migration.sides.new]);
    let flushed = sides.map(async |side| side.connection().await?.flush().await);
    let flushed = run_concurrently(DEFAULT_CONCURRENCY, flushed);
    let _ = tokio::time::timeout(Duration::from_secs(2), flushed).await;
    outcome
}

/// Runs `step` for all accounts concurrently. A failure is prefixed with its account.
async fn for_accounts<'a, T>(
    accounts: &'a [Migration],
    step: impl AsyncFn(&'a Migration) -> Result<T>,
) -> Result<Vec<T>> {
    let futures = accounts
        .iter()
        .map(|migration| migration.in_account(step(migration)));
    try_all(futures).await
}
