//! The cut-over of all accounts, as one transaction. It *fences* the old streams (the *originals*)
//! against publishes, and *opens* their *copies* on the new side to clients. The *record* is the
//! migration's shared state on the new side.
//!
//! Invariants
//! - No copy opens until all copies are proven equal to their fenced originals, and the record says
//!   so.
//! - A failure before that point is rolled back, so that the old side serves again. The fence of a
//!   stream whose copy may be open is never removed.

use super::closing::{Closer, Closing};
use super::flows::Flows;
use super::follow::Follower;
use super::late_changes::{LATE_BYTES_MAX, LateChanges};
use super::migration::{Interruption, Migration};
use super::old_side::{self, Original};
use super::record::{CutOverLock, Phase};
use super::survey::{Movable, Survey, is_gone};
use super::watch::{self, Watch, Watched};
use super::{gate, repeats, runs, switch};
use crate::client::REQUESTS_MAX;
use crate::copy::configs;
use crate::failure::{Failure, Result};
use crate::report::{Report, count, counted};
use crate::tasks::{all, first, persist, retry_with_warning, run_concurrently};
use serde_json::json;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// If a round of copying catches up within this time, the lag is small enough for the cut-over.
const SHORT_ROUND: Duration = Duration::from_millis(200);
const ROUNDS_MAX: u32 = 4;
/// How long a rollback waits for the record when it could also proceed without it.
const RECORD_WAIT: Duration = Duration::from_secs(5);

pub(super) async fn run(
    accounts: &[Migration],
    report: &Report,
    interruption: &Interruption,
) -> Result<bool> {
    let choices = &accounts[0].choices;
    choices.switch.as_deref().map(switch::check).transpose()?;
    let opening = close_and_open(accounts, report, interruption);
    let opened = first(opening, runs::keep_saving(accounts)).await;
    let Ok(Some((hold, watches))) = opened else {
        runs::end(accounts).await;
        return opened.map(|_| false);
    };
    let noted = async {
        if let Err(failure) = hold.note_open().await {
            report.warn(failure);
        }
        std::future::pending().await
    };
    let outcome = first(watch::run(watches, report, interruption), noted).await;
    if !outcome.is_switched {
        runs::end(accounts).await;
    } else if let Err(failure) = hold.end(true).await {
        report.warn(failure.at("the migration record was not deleted"));
    }
    Ok(outcome.is_switched && outcome.is_complete)
}

/// Runs all steps until the new side serves. Returns `None` if a stream blocks the migration.
async fn close_and_open<'a>(
    accounts: &'a [Migration],
    report: &Report,
    interruption: &Interruption,
) -> Result<Option<(CutOverLock<'a>, Vec<Watch<'a>>)>> {
    let prepared = interruption.unless(prepare(accounts, report)).await;
    interruption.check()?;
    let Some((mut followers, surveys)) = prepared.transpose()?.flatten() else {
        return Ok(None);
    };
    // Lift the rate limit for the cut-over. All accounts share the throttle.
    accounts[0].sides.load.rate.set(None);
    let mut streams = Vec::new();
    for follower in &mut followers {
        let copies = std::mem::take(&mut follower.copies).into_values();
        streams.extend(copies.map(|it| Closing::new(follower.own, it)));
    }
    let flows = Flows::find(&mut streams).await;
    let surveyed = streams.len();
    let fences = streams
        .iter()
        .filter_map(|it| configs::fence_of(&it.copy.original));
    let fenced = fences.map(|it| it.epoch).max();
    let kinds = |own: &Migration| {
        let place = accounts.iter().position(|it| std::ptr::eq(it, own));
        surveys[place.expect("the migration is one of `accounts`")].kinds(own)
    };
    let hold = CutOverLock::take(accounts, kinds, fenced.unwrap_or(0), Phase::Closing).await?;
    // If no other cut-over is under way, it is certain that no copy is open, even without reading
    // the record.
    let mut is_alone = fenced.is_none() && hold.earlier.is_none_or(|it| it == Phase::Open);
    let decided = async {
        let mut closer = Closer {
            streams: &mut streams,
            hold: &hold,
            report,
            interruption,
        };
        let fenced_at = closer.close(&flows).await?;
        let late_changes = LateChanges {
            accounts,
            surveys: &surveys,
            hold: &hold,
            report,
            interruption,
        };
        late_changes.take_in(&mut streams).await?;
        check_repeats(&streams, accounts[0].choices.max_repeats, report)?;
        interruption.check()?;
        is_alone = false;
        retry_with_warning(report, "the decision is pending", async || {
            hold.decide_to_open().await
        })
        .await?;
        Ok(fenced_at)
    };
    let decided: Result<Instant> = decided.await;
    let fenced_at = match decided {
        Ok(fenced_at) => fenced_at,
        Err(failure) => {
            streams.iter().for_each(Closing::note_progress);
            let undone = if followers.iter().all(|it| it.moved.is_empty()) {
                "the cut-over is undone, and the old side is active again"
            } else {
                "this run is undone, but the streams that were moved earlier are active on the new \
                     side; run --cut-over again"
            };
            return Err(undo(&hold, &streams, is_alone, failure, undone, report).await);
        }
    };
    let mut opening = flows.opening;
    if streams.len() > surveyed || streams.iter().any(|it| it.is_deleted) {
        streams.retain(|it| !it.is_deleted);
        streams.sort_by_key(|it| std::ptr::from_ref(it.own));
        opening = Flows::find(&mut streams).await.opening;
    }
    for group in &opening {
        let each = group.iter().map(|place| open(&streams[*place]));
        let opened: Result<()> = run_concurrently(REQUESTS_MAX, each)
            .await
            .into_iter()
            .collect();
        opened.map_err(|it| it.at("the old side stays fenced; run --cut-over again"))?;
    }
    let seconds = fenced_at.elapsed().as_secs_f64();
    streams.iter().for_each(report_moved_stream);
    let text = format!("The new side is open, {seconds:.3} s after the fence");
    report.tell("opened", text, json!({ "seconds": seconds }));
    let mut streams = streams.into_iter().peekable();
    let watches = followers.into_iter().map(|follower| {
        let own = follower.own;
        let moved = std::iter::from_fn(|| streams.next_if(|it| std::ptr::eq(it.own, own)));
        let moved = moved.map(Watched::of_moved);
        Watch::new(
            own,
            hold.epoch,
            moved.chain(follower.moved.into_iter().map(Watched::of_earlier_run)),
        )
    });
    let watches = watches.collect();
    Ok(Some((hold, watches)))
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
    let each = accounts.iter().zip(surveys).map(async |(own, survey)| {
        Follower::begin(own, survey)
            .await
            .map_err(|it| own.report.placed(it))
    });
    let mut followers = all(each).await?;
    loop {
        let each = followers.iter_mut().map(async |it| {
            get_ready(it)
                .await
                .map_err(|failure| it.own.report.placed(failure))
        });
        let began = Instant::now();
        let surveys = all(each).await?;
        if surveys
            .iter()
            .zip(accounts)
            .filter(|(it, own)| !it.blocked.is_empty() && !it.tell(own))
            .count()
            > 0
        {
            return Ok(None);
        }
        let is_covered = |(follower, survey): (&Follower<'_>, &Survey)| {
            let is_followed = |name: &str| follower.copies.contains_key(name);
            let is_ready = |it: &Movable| {
                is_followed(it.original.name()) || it.original.state.bytes <= LATE_BYTES_MAX / 2
            };
            survey.movable.iter().all(is_ready)
        };
        if followers.iter().zip(&surveys).all(is_covered) {
            let each = accounts
                .iter()
                .zip(&surveys)
                .map(|(own, it)| gate::report_obstacles(own, it));
            let is_clear = !all(each).await?.contains(&false);
            return Ok(is_clear.then_some((followers, surveys)));
        }
        tokio::time::sleep_until(began + Duration::from_millis(500)).await;
    }
}

/// Catches up and verifies each copy, then returns a fresh survey (the list of the account's
/// streams, and whether each can move).
async fn get_ready(follower: &mut Follower<'_>) -> Result<Survey> {
    let own = follower.own;
    loop {
        catch_up(follower).await?;
        let each = follower.copies.iter_mut();
        let each = each.map(async |(name, copy)| match copy.prove(&own.sides).await {
            Err(_) if copy.is_replaced || is_gone(own, &copy.original).await => Ok(()),
            result => result.map(drop).map_err(|it| it.at(name)),
        });
        match all(each).await {
            Err(failure) if failure.is_passing => own.report.warn(failure),
            Err(failure) => return Err(failure),
            Ok(_) => break,
        }
        sleep(Duration::from_millis(500)).await;
    }
    // Streams and consumers may have been created or deleted during the copy.
    let survey = Survey::take(own).await?;
    if own.run.has_successor() {
        return Err(Failure::permanent("another run has taken over"));
    }
    Ok(survey)
}

async fn catch_up(follower: &mut Follower<'_>) -> Result<()> {
    let mut rounds = 0;
    while rounds < ROUNDS_MAX {
        let began = Instant::now();
        // `true` means that the round has caught up. Stop after one short such round, or after
        // `ROUNDS_MAX` in a row.
        rounds = match follower.round_with_progress().await? {
            true if began.elapsed() < SHORT_ROUND => ROUNDS_MAX,
            true => rounds + 1,
            false => 0,
        };
    }
    Ok(())
}

/// Reports the acked messages that will be redelivered, and fails if they exceed `limit`.
fn check_repeats(streams: &[Closing<'_>], limit: Option<u64>, report: &Report) -> Result<()> {
    let consumers = || {
        let kept = streams.iter().filter(|it| !it.is_deleted);
        kept.flat_map(|stream| stream.moved.iter().map(move |it| (stream, it)))
    };
    let repeats = consumers().map(|it| it.1.differences.repeats).sum();
    let is_allowed = repeats::are_allowed(limit, repeats, report);
    for (stream, consumer) in consumers().filter(|it| it.1.differences.repeats > 0) {
        let tell = if is_allowed {
            watch::report_repeats
        } else {
            repeats::report_expected_repeats
        };
        tell(
            stream.own,
            stream.copy.name(),
            &consumer.name,
            consumer.differences.repeats,
        );
    }
    is_allowed
        .then_some(())
        .ok_or_else(|| Failure::obstacle("too many repeats"))
}

async fn open(stream: &Closing<'_>) -> Result<()> {
    let own = stream.own;
    let copy = &stream.copy;
    let last = copy.state.last_seq + copy.reserve(stream.takes_from_outside());
    let open = async || copy.open(&own.sides, last).await;
    let opened = retry_with_warning(&own.report, "opening the new side is pending", open).await;
    opened.map_err(|it| stream.placed(it))
}

/// Rolls back so that the old side serves again, if the record allows it. With `is_sole_run`,
/// proceeds even if the new side is unreachable. `rollback_message` is the message for a successful
/// rollback.
async fn undo(
    hold: &CutOverLock<'_>,
    streams: &[Closing<'_>],
    is_alone: bool,
    failure: Failure,
    undone: &str,
    report: &Report,
) -> Failure {
    let decide = async {
        let forbidden = persist(async || hold.decide_to_undo().await).await?;
        let is_open = async |it: &Closing<'_>| {
            let copy = persist(async || it.own.sides.new.stream(it.copy.name()).await).await?;
            Ok(copy.is_some_and(|it| !it.config.known.is_filling()))
        };
        let has_open =
            forbidden.is_none() && all(streams.iter().map(is_open)).await?.contains(&true);
        Ok((forbidden, has_open))
    };
    let is_late = async {
        if is_alone {
            sleep(RECORD_WAIT).await
        } else {
            std::future::pending().await
        }
        Err(Failure::transient("the new side is not responding"))
    };
    let decided: Result<_> = first(decide, is_late).await;
    let stop = |text: &str| Failure::permanent(format!("{text}: {failure}"));
    match &decided {
        Ok((Some(Phase::Opening), _)) => {
            return stop(
                "the opening is decided, and the old side stays fenced; unless another run is in progress, run --cut-over again",
            );
        }
        Ok((Some(Phase::Open), _) | (None, true)) => {
            if let Err(other) = hold.end(false).await {
                report.warn(other);
            }
            return stop(
                "another run has opened the new side, and the old side stays fenced; if any stream is not active there, run --cut-over again",
            );
        }
        Ok((Some(_), _)) => {
            return stop("a later run owns the cut-over, and will complete or undo it");
        }
        Err(other) if !is_alone => {
            report.warn(other);
            return stop("the old side may be fenced; run --cut-over again, or --abort");
        }
        Ok((None, false)) | Err(_) => {}
    }
    let originals = streams.iter().map(|it| Original {
        old: &it.own.sides.old,
        name: it.copy.name(),
        turn: it.turn,
        may_be_gone: it.is_deleted,
        report: &it.own.report,
    });
    let put_back = old_side::put_back(originals.collect(), hold.epoch).await;
    let republishes = |it: &Closing<'_>| it.copy.original.config.known.republish.is_some();
    if hold.is_lost() && put_back.streams > 0 && streams.iter().any(republishes) {
        // The old side has no compare-and-set update, so a run that stalls just before an update
        // can still apply it after another run's abort.
        let text = "This run's fences or pauses were still in place after the abort. A stream \
                    lacks the messages that were republished into it while it was fenced";
        report.tell("note", text, json!({}));
    }
    if put_back.left > 0 {
        let left = counted(put_back.left, "stream");
        return stop(&format!(
            "the cut-over is undone except for {left}; run --abort, or --cut-over again"
        ));
    }
    let void = streams
        .iter()
        .filter(|it| it.copy.is_void.is_some() || it.is_deleted);
    let cleared = async {
        all(void.map(|it| it.own.sides.delete_copy(it.copy.name()))).await?;
        hold.end(false).await
    };
    if decided.is_ok()
        && let Err(other) = cleared.await
    {
        report.warn(other);
    }
    match put_back.gone {
        0 => failure.at(undone),
        gone => stop(&format!(
            "the cut-over is undone, but the old side lacks {} named above",
            counted(gone, "stream")
        )),
    }
}

fn report_moved_stream(stream: &Closing<'_>) {
    let report = &stream.own.report;
    let name = stream.copy.name();
    let state = &stream.copy.state;
    let text = format!(
        "{name}: moved with {} up to sequence {}, and {}",
        counted(state.messages, "message"),
        count(state.last_seq),
        counted(stream.moved.len(), "consumer"),
    );
    let fields = json!({
        "stream": name, "messages": state.messages, "last_seq": state.last_seq,
        "consumers": stream.moved.len(),
    });
    report.tell("moved", text, fields);
    if let reserved @ 1.. = stream.copy.reserve(stream.takes_from_outside()) {
        let text = format!(
            "leaves out the next {}, which the old side may still use",
            counted(reserved, "sequence")
        );
        report.emit_for_stream("note", name, text);
    }
    for consumer in &stream.moved {
        let differences = consumer.differences;
        for (count, what) in [
            (
                differences.unmatched,
                "had pending, which its stream or its filter no longer has",
            ),
            (
                differences.superseded,
                "gets too, although their subjects have later ones",
            ),
            (
                differences.fewer,
                "counted as undelivered, which its stream does not have",
            ),
        ] {
            if count > 0 {
                let messages = counted(count, "message");
                let consumer = &consumer.name;
                report.emit_for_stream(
                    "note",
                    name,
                    format!("there are {messages} that the consumer {consumer} {what}"),
                );
            }
        }
    }
}
