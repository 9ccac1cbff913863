//! The cut-over of all accounts, as one transaction. It *fences* the old streams (the *originals*)
//! against publishes, and *opens* their *copies* on the new side to clients. The *record* is the
//! migration's shared state on the new side.
//!
//! Invariants
//! - No copy opens until all copies are proven equal to their fenced originals, and the record says
//!   so.
//! - A failure before that point is rolled back, so that the old side serves again. The fence of a
//!   stream whose copy may be open is never removed.

use super::closing::{Closer, ClosingStream};
use super::flows::Flows;
use super::follow::Follower;
use super::late_changes::{LATE_BYTES_MAX, LateChanges};
use super::migration::{Interruption, Migration};
use super::old_side::{self, Original};
use super::record::{CutOverLock, Phase};
use super::survey::{Movable, Survey, is_gone};
use super::watch::{self, Watch, WatchedStream};
use super::{gate, repeats, runs, switch};
use crate::client::REQUESTS_MAX;
use crate::copy::configs;
use crate::failure::{Failure, Result};
use crate::report::{Report, format_count, pluralize};
use crate::tasks::{race, retry, retry_with_warning, run_concurrently, try_all};
use serde_json::json;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// If a round of copying catches up within this time, the lag is small enough for the cut-over.
const SHORT_ROUND: Duration = Duration::from_millis(200);
const ROUNDS_MAX: u32 = 4;
/// How long a rollback waits for the record when it could also proceed without it.
const RECORD_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn run(
    accounts: &[Migration],
    report: &Report,
    interruption: &Interruption,
) -> Result<bool> {
    let options = &accounts[0].options;
    options.switch.as_deref().map(switch::check).transpose()?;

    let opening = close_and_open(accounts, report, interruption);
    let opened = race(opening, runs::save_loop(accounts)).await;
    let Ok(Some((lock, watches))) = opened else {
        runs::end(accounts).await;
        return opened.map(|_| false);
    };

    let record_open = async {
        if let Err(failure) = lock.record_open().await {
            report.warn(failure);
        }
        std::future::pending().await
    };
    let outcome = race(watch::run(watches, report, interruption), record_open).await;

    if !outcome.is_switched {
        runs::end(accounts).await;
    } else if let Err(failure) = lock.end(true).await {
        report.warn(failure.context("the migration record was not deleted"));
    }
    Ok(outcome.is_switched && outcome.is_complete)
}

/// Runs all steps until the new side serves. Returns `None` if a stream blocks the migration.
async fn close_and_open<'a>(
    accounts: &'a [Migration],
    report: &Report,
    interruption: &Interruption,
) -> Result<Option<(CutOverLock<'a>, Vec<Watch<'a>>)>> {
    let prepared = interruption
        .run_until_signal(prepare(accounts, report))
        .await;
    interruption.check()?;
    let Some((mut followers, surveys)) = prepared.transpose()?.flatten() else {
        return Ok(None);
    };

    // Lift the rate limit for the cut-over. All accounts share the throttle.
    accounts[0].sides.throttle.rate.set(None);
    let mut streams = Vec::new();
    for follower in &mut followers {
        let copies = std::mem::take(&mut follower.copies).into_values();
        streams.extend(copies.map(|copy| ClosingStream::new(follower.migration, copy)));
    }
    let flows = Flows::find(&mut streams).await;

    // Take ownership of the cut-over, with an epoch above that of every existing fence.
    let surveyed_count = streams.len();
    let fences = streams
        .iter()
        .filter_map(|stream| configs::fence_of(&stream.copy.original));
    let fence_epoch_max = fences.map(|fence| fence.epoch).max();
    let storage_options =
        |migration: &Migration| surveys[migration.index_in(accounts)].storage_options(migration);
    let lock = CutOverLock::acquire(
        accounts,
        storage_options,
        fence_epoch_max.unwrap_or(0),
        Phase::Closing,
    )
    .await?;

    // Only if no other cut-over is under way is it certain, without reading the record, that no
    // copy is open.
    let mut is_sole_run =
        fence_epoch_max.is_none() && lock.previous_phase.is_none_or(|phase| phase == Phase::Open);

    // Close the old side, and commit to opening the new one.
    let decided = async {
        let mut closer = Closer {
            streams: &mut streams,
            lock: &lock,
            report,
            interruption,
        };
        let fenced_at = closer.close(&flows).await?;
        let late_changes = LateChanges {
            accounts,
            surveys: &surveys,
            lock: &lock,
            report,
            interruption,
        };
        late_changes.apply(&mut streams).await?;
        check_repeats(&streams, accounts[0].options.max_repeats, report)?;
        interruption.check()?;
        is_sole_run = false;
        retry_with_warning(report, "the decision is pending", async || {
            lock.decide_to_open().await
        })
        .await?;
        Ok(fenced_at)
    };
    let decided: Result<Instant> = decided.await;

    let fenced_at = match decided {
        Ok(fenced_at) => fenced_at,
        Err(failure) => {
            streams.iter().for_each(ClosingStream::stage_progress);
            let rollback_message = if followers.iter().all(|follower| follower.moved.is_empty()) {
                "the cut-over is undone, and the old side is active again"
            } else {
                "this run is undone, but the streams that were moved earlier are active on the new \
                     side; run --cut-over again"
            };
            let rollback = roll_back(
                &lock,
                &streams,
                is_sole_run,
                failure,
                rollback_message,
                report,
            );
            return Err(rollback.await);
        }
    };

    // Late changes invalidate the indexes in `flows`. The sort groups the streams by account, as
    // the watches below require.
    let mut opening = flows.opening;
    if streams.len() > surveyed_count || streams.iter().any(|stream| stream.is_deleted) {
        streams.retain(|stream| !stream.is_deleted);
        streams.sort_by_key(|stream| std::ptr::from_ref(stream.migration));
        opening = Flows::find(&mut streams).await.opening;
    }
    for group in &opening {
        let futures = group.iter().map(|index| open(&streams[*index]));
        let opened: Result<()> = run_concurrently(REQUESTS_MAX, futures)
            .await
            .into_iter()
            .collect();
        opened.map_err(|failure| {
            failure.context("the old side stays fenced; run --cut-over again")
        })?;
    }

    let seconds = fenced_at.elapsed().as_secs_f64();
    streams.iter().for_each(report_moved_stream);
    let text = format!("The new side is open, {seconds:.3} s after the fence");
    report.emit("opened", text, json!({ "seconds": seconds }));

    let mut streams = streams.into_iter().peekable();
    let mut watches = Vec::new();
    for follower in followers {
        let migration = follower.migration;
        let mut watched = Vec::new();
        while let Some(stream) = streams.next_if(|next| std::ptr::eq(next.migration, migration)) {
            watched.push(WatchedStream::from_moved(stream));
        }
        watched.extend(
            follower
                .moved
                .into_iter()
                .map(WatchedStream::from_earlier_run),
        );
        watches.push(Watch::new(migration, lock.epoch, watched.into_iter()));
    }
    Ok(Some((lock, watches)))
}

/// Copies until the lag is small and all copies are verified. Returns `None` if a stream is
/// blocked.
async fn prepare<'a>(
    accounts: &'a [Migration],
    report: &Report,
) -> Result<Option<(Vec<Follower<'a>>, Vec<Survey>)>> {
    let (surveys, is_clear) = gate::check(accounts, report).await?;
    if !is_clear {
        return Ok(None);
    }
    let futures = accounts
        .iter()
        .zip(surveys)
        .map(|(migration, survey)| migration.in_account(Follower::start(migration, survey)));
    let mut followers = try_all(futures).await?;

    loop {
        let futures = followers
            .iter_mut()
            .map(|follower| follower.migration.in_account(catch_up_and_verify(follower)));
        let started_at = Instant::now();
        let surveys = try_all(futures).await?;

        // Report the blocked streams of every account before giving up.
        let mut is_blocked = false;
        for (survey, migration) in surveys.iter().zip(accounts) {
            is_blocked |= !survey.blocked.is_empty() && !survey.report(migration);
        }
        if is_blocked {
            return Ok(None);
        }

        // A new stream needs another round, unless it is small enough to copy during the cut-over.
        let is_covered = followers.iter().zip(&surveys).all(|(follower, survey)| {
            survey.movable.iter().all(|Movable { original, .. }| {
                follower.copies.contains_key(original.name())
                    || original.state.bytes <= LATE_BYTES_MAX / 2
            })
        });
        if is_covered {
            let futures = accounts
                .iter()
                .zip(&surveys)
                .map(|(migration, survey)| gate::report_obstacles(migration, survey));
            let is_clear = !try_all(futures).await?.contains(&false);
            return Ok(is_clear.then_some((followers, surveys)));
        }
        tokio::time::sleep_until(started_at + Duration::from_millis(500)).await;
    }
}

/// Catches up and verifies each copy, then returns a fresh survey (the list of the account's
/// streams, and whether each can move).
async fn catch_up_and_verify(follower: &mut Follower<'_>) -> Result<Survey> {
    let migration = follower.migration;
    loop {
        catch_up(follower).await?;
        let futures = follower.copies.iter_mut();
        let futures = futures.map(
            async |(name, copy)| match copy.prove(&migration.sides).await {
                Err(_) if copy.is_replaced || is_gone(migration, &copy.original).await => Ok(()),
                result => result.map(drop).map_err(|failure| failure.context(name)),
            },
        );
        match try_all(futures).await {
            Err(failure) if failure.is_transient => migration.report.warn(failure),
            Err(failure) => return Err(failure),
            Ok(_) => break,
        }
        sleep(Duration::from_millis(500)).await;
    }

    // Streams and consumers may have been created or deleted during the copy.
    let survey = Survey::collect(migration).await?;
    if migration.run.has_successor() {
        return Err(Failure::permanent("another run has taken over"));
    }
    Ok(survey)
}

async fn catch_up(follower: &mut Follower<'_>) -> Result<()> {
    let mut rounds = 0;
    while rounds < ROUNDS_MAX {
        let started_at = Instant::now();
        // `true` means that the round has caught up. Stop after one short such round, or after
        // `ROUNDS_MAX` in a row.
        rounds = if !follower.round_with_progress().await? {
            0
        } else if started_at.elapsed() < SHORT_ROUND {
            ROUNDS_MAX
        } else {
            rounds + 1
        };
    }
    Ok(())
}

/// Reports the acked messages that will be redelivered, and fails if they exceed `limit`.
fn check_repeats(streams: &[ClosingStream<'_>], limit: Option<u64>, report: &Report) -> Result<()> {
    let mut repeating = Vec::new();
    let mut total = 0;
    for stream in streams.iter().filter(|stream| !stream.is_deleted) {
        for consumer in &stream.moved_consumers {
            let count = consumer.differences.redeliveries;
            if count > 0 {
                repeating.push((stream, &consumer.name, count));
                total += count;
            }
        }
    }

    if !repeats::are_allowed(limit, total, report) {
        for (stream, consumer, count) in repeating {
            repeats::report_expected_repeats(stream.migration, stream.copy.name(), consumer, count);
        }
        return Err(Failure::blocker("too many repeats"));
    }
    for (stream, consumer, count) in repeating {
        watch::report_repeats(stream.migration, stream.copy.name(), consumer, count);
    }
    Ok(())
}

async fn open(stream: &ClosingStream<'_>) -> Result<()> {
    let migration = stream.migration;
    let copy = &stream.copy;
    let last = copy.state.last_seq + copy.reserved_sequences(stream.has_external_origin());
    let open = async || copy.open(&migration.sides, last).await;
    let opened =
        retry_with_warning(&migration.report, "opening the new side is pending", open).await;
    opened.map_err(|failure| stream.with_context(failure))
}

/// Rolls back so that the old side serves again, if the record allows it. With `is_sole_run`,
/// proceeds even if the new side is unreachable. `rollback_message` is the message for a successful
/// rollback.
async fn roll_back(
    lock: &CutOverLock<'_>,
    streams: &[ClosingStream<'_>],
    is_sole_run: bool,
    failure: Failure,
    rollback_message: &str,
    report: &Report,
) -> Failure {
    let decide = async {
        let blocking_phase = retry(async || lock.decide_to_roll_back().await).await?;
        let is_open = async |stream: &ClosingStream<'_>| {
            let copy =
                retry(async || stream.migration.sides.new.stream(stream.copy.name()).await).await?;
            Ok(copy.is_some_and(|copy| !copy.config.parsed.is_filling()))
        };
        let has_open =
            blocking_phase.is_none() && try_all(streams.iter().map(is_open)).await?.contains(&true);
        Ok((blocking_phase, has_open))
    };

    let timer = async {
        if is_sole_run {
            sleep(RECORD_TIMEOUT).await
        } else {
            std::future::pending().await
        }
        Err(Failure::transient("the new side is not responding"))
    };
    let decided: Result<_> = race(decide, timer).await;

    let stop = |text: &str| Failure::permanent(format!("{text}: {failure}"));
    match &decided {
        Ok((Some(Phase::Opening), _)) => {
            return stop(
                "the opening is decided, and the old side stays fenced; unless another run is in progress, run --cut-over again",
            );
        }
        Ok((Some(Phase::Open), _) | (None, true)) => {
            if let Err(error) = lock.end(false).await {
                report.warn(error);
            }
            return stop(
                "another run has opened the new side, and the old side stays fenced; if any stream is not active there, run --cut-over again",
            );
        }
        Ok((Some(_), _)) => {
            return stop("a later run owns the cut-over, and will complete or undo it");
        }
        Err(error) if !is_sole_run => {
            report.warn(error);
            return stop("the old side may be fenced; run --cut-over again, or --abort");
        }
        Ok((None, false)) | Err(_) => {}
    }

    let originals = streams.iter().map(|stream| Original {
        old: &stream.migration.sides.old,
        name: stream.copy.name(),
        unfence_order: stream.unfence_order,
        may_be_gone: stream.is_deleted,
        report: &stream.migration.report,
    });
    let summary = old_side::restore_streams(originals.collect(), lock.epoch).await;
    let republishes =
        |stream: &ClosingStream<'_>| stream.copy.original.config.parsed.republish.is_some();
    if lock.is_lost() && summary.restored > 0 && streams.iter().any(republishes) {
        // The old side has no compare-and-set update, so a run that stalls just before an update
        // can still apply it after another run's abort.
        let text = "This run's fences or pauses were still in place after the abort. A stream \
                    lacks the messages that were republished into it while it was fenced";
        report.emit("note", text, json!({}));
    }

    if summary.failed > 0 {
        let remaining_streams = pluralize(summary.failed, "stream");
        return stop(&format!(
            "the cut-over is undone except for {remaining_streams}; run --abort, or --cut-over again"
        ));
    }

    let invalid = streams
        .iter()
        .filter(|stream| stream.copy.invalid_reason.is_some() || stream.is_deleted);
    let cleared = async {
        try_all(invalid.map(|stream| stream.migration.sides.delete_copy(stream.copy.name())))
            .await?;
        lock.end(false).await
    };
    if decided.is_ok()
        && let Err(error) = cleared.await
    {
        report.warn(error);
    }

    match summary.missing {
        0 => failure.context(rollback_message),
        missing => stop(&format!(
            "the cut-over is undone, but the old side lacks {} named above",
            pluralize(missing, "stream")
        )),
    }
}

fn report_moved_stream(stream: &ClosingStream<'_>) {
    let report = &stream.migration.report;
    let name = stream.copy.name();
    let state = &stream.copy.state;
    let text = format!(
        "{name}: moved with {} up to sequence {}, and {}",
        pluralize(state.messages, "message"),
        format_count(state.last_seq),
        pluralize(stream.moved_consumers.len(), "consumer"),
    );
    let fields = json!({
        "stream": name, "messages": state.messages, "last_seq": state.last_seq,
        "consumers": stream.moved_consumers.len(),
    });
    report.emit("moved", text, fields);

    if let reserved @ 1.. = stream.copy.reserved_sequences(stream.has_external_origin()) {
        let text = format!(
            "leaves out the next {}, which the old side may still use",
            pluralize(reserved, "sequence")
        );
        report.emit_for_stream("note", name, text);
    }

    for consumer in &stream.moved_consumers {
        let differences = consumer.differences;
        for (count, description) in [
            (
                differences.unmatched,
                "had pending, which its stream or its filter no longer has",
            ),
            (
                differences.superseded,
                "gets too, although their subjects have later ones",
            ),
            (
                differences.missing_pending,
                "counted as undelivered, which its stream does not have",
            ),
        ] {
            if count > 0 {
                let messages = pluralize(count, "message");
                let consumer = &consumer.name;
                let text =
                    format!("there are {messages} that the consumer {consumer} {description}");
                report.emit_for_stream("note", name, text);
            }
        }
    }
}
