//! The preconditions of a cut-over, and `--verify`, which also compares the streams' contents.
//!
//! Invariants
//! - The dry run, `--verify` and the cut-over all get their verdict from [`check`].
//! - The check never takes a stream over from a *following* run: another invocation of the command,
//!   which is keeping the copies up to date.

use super::flows::republishes_into;
use super::migration::Migration;
use super::origins::{self, drained_origin};
use super::survey::{Survey, is_gone, movable_streams, report_clock_skew};
use super::{for_accounts, new_side, repeats, runs};
use crate::client::StreamInfo;
use crate::copy::{Difference, StreamCopy, configs};
use crate::failure::{Failure, Result};
use crate::report::{Report, format_count, pluralize};
use crate::tasks::{DEFAULT_CONCURRENCY, retry, run_concurrently};
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Time allowed for a following run to copy a message.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of streams compared concurrently. Each may hold a whole read in memory.
const COMPARE_CONCURRENCY: usize = 4;

pub(super) async fn verify(accounts: &[Migration], report: &Report) -> Result<bool> {
    let (surveys, mut is_clear) = check(accounts, report).await?;

    let futures = movable_streams(accounts, &surveys).map(async |(migration, stream)| {
        let report = &migration.report;
        let name = stream.original.name();
        let result = retry(async || compare(migration, &stream.original).await).await;
        let Some(mismatch) = result.transpose() else {
            return Ok(true);
        };
        if is_gone(migration, &stream.original).await {
            report.emit_for_stream("note", name, "was deleted during the comparison");
            return Ok(true);
        }

        let difference = mismatch.map_err(|failure| report.with_account(failure.context(name)))?;
        report.emit_for_stream("blocked", name, difference);
        Ok(false)
    });

    let are_equal: Vec<bool> = run_concurrently(COMPARE_CONCURRENCY, futures)
        .await
        .into_iter()
        .collect::<Result<_>>()?;
    is_clear &= !are_equal.contains(&false);

    let text = if is_clear {
        format!(
            "No blockers found. All messages of {} have been copied",
            pluralize(are_equal.len(), "stream")
        )
    } else {
        "The cut-over cannot begin yet".to_owned()
    };
    let fields = json!({ "ready": is_clear, "streams": are_equal.len() });
    report.emit("done", text, fields);
    Ok(is_clear)
}

/// Surveys all accounts and reports each obstacle. The flag is `true` if there are none.
pub(super) async fn check(accounts: &[Migration], report: &Report) -> Result<(Vec<Survey>, bool)> {
    let results = for_accounts(accounts, async |migration| {
        let mut survey = Survey::collect(migration).await?;
        let has_capacity = new_side::check(migration, &mut survey).await?;
        let names: Vec<&str> = survey
            .movable
            .iter()
            .map(|stream| stream.original.name())
            .collect();
        runs::load(migration, &names).await?;
        // `&` does not short-circuit, so that every obstacle is reported.
        let is_clear = has_capacity & report_obstacles(migration, &survey).await?;
        let repeats = repeats::report_repeats(migration, &survey.movable).await?;
        Ok((survey, is_clear, repeats))
    });

    let mut surveys = Vec::new();
    let mut is_clear = true;
    let mut repeats = 0;
    for (survey, is_account_clear, account_repeats) in results.await? {
        surveys.push(survey);
        is_clear &= is_account_clear;
        repeats += account_repeats;
    }
    is_clear &= repeats::are_allowed(accounts[0].options.max_repeats, repeats, report);
    Ok((surveys, is_clear))
}

/// Reports the obstacles that can appear at any time, through changes on the old side. Returns
/// `true` if there are none.
pub(super) async fn report_obstacles(migration: &Migration, survey: &Survey) -> Result<bool> {
    let info_pairs = survey
        .movable
        .iter()
        .filter_map(|stream| Some((stream.copy.as_ref()?, &stream.original)));
    let is_clear = survey.report(migration) & report_clock_skew(migration, info_pairs);

    let mut unselected = if migration.selection.selects_all() {
        Vec::new()
    } else {
        retry(async || migration.sides.old.streams().await).await?
    };
    unselected.retain(|stream| !migration.selection.selects(stream.name()));

    let futures = survey
        .movable
        .iter()
        .map(|stream| report_stream_obstacles(migration, &stream.original, &unselected));
    let are_clear = run_concurrently(DEFAULT_CONCURRENCY, futures).await;
    Ok(is_clear && !are_clear.contains(&false))
}

/// Reports the obstacles that come from the streams that feed `original`. Returns `true` if there
/// are none.
async fn report_stream_obstacles(
    migration: &Migration,
    original: &StreamInfo,
    unselected: &[StreamInfo],
) -> bool {
    let report = &migration.report;
    let name = original.name();
    let mut obstacles = Vec::new();
    if let Some(origin) = drained_origin(migration, original).await {
        obstacles.push(format!(
            "it would keep receiving the messages of {origin} on the old side, and the new \
             side would never get them. Move the two together, or disconnect {origin} first"
        ));
    }

    let subjects = configs::real_subjects(original);
    let feeder = unselected.iter().find(|other| {
        configs::fence_of(other).is_none() && republishes_into(&other.config.parsed, &subjects)
    });
    if let Some(feeder) = feeder.map(StreamInfo::name) {
        obstacles.push(format!(
            "{feeder} republishes into it, and those messages would be lost. Move the two together"
        ));
    }

    let verified = migration.verified.borrow().get(name).cloned();
    let provenance = verified.as_ref().map(|verified| verified.provenance());
    for source in origins::sources_without_position(migration, original, provenance) {
        if origins::fetch_origin(migration, source).await.is_none() {
            let text = origins::unknown_position(migration, name, &source.name);
            if provenance.is_some() {
                obstacles.push(text);
            } else {
                report.emit_for_stream("note", name, format!("the cut-over may stop, if {text}"));
            }
        }
    }

    for reason in &obstacles {
        report.emit_for_stream("blocked", name, format!("cannot be cut over yet: {reason}"));
    }
    obstacles.is_empty()
}

/// Describes the difference, or returns `None` if the copy has every message that the original had
/// at the time of the survey.
async fn compare(migration: &Migration, original: &StreamInfo) -> Result<Option<String>> {
    let name = original.name();
    let last = original.state.last_seq;
    let started_at = Instant::now();
    let difference = |reason: String| Ok(Some(reason));

    // Give a following run some time to copy up to `last`.
    let copied_seq = loop {
        let copy = migration.sides.new.stream(name).await?;
        let copied_seq = copy.map(|copy| copy.state.last_seq);
        if let Some(copied_seq) = copied_seq
            && copied_seq >= last
        {
            break copied_seq;
        }
        if is_gone(migration, original).await {
            return difference("is gone".to_owned());
        }
        if started_at.elapsed() >= CATCH_UP_TIMEOUT {
            match copied_seq {
                Some(copied_seq) => break copied_seq,
                None => return difference("has no copy. Let the command follow first".to_owned()),
            }
        }
        sleep(Duration::from_millis(100)).await;
    };

    let current = migration.sides.old.stream_with(name, &Value::Null).await?;
    if configs::created(&current) != configs::created(original) {
        return Err(Failure::permanent("the stream was recreated"));
    } else if copied_seq > current.state.last_seq {
        return difference(
            "the old side has lost its last messages, which its copy has".to_owned(),
        );
    }

    let mut copy = StreamCopy::new(current);
    if let Some(found) = copy.find_difference(&migration.sides, copied_seq).await? {
        return difference(match found {
            Difference::Content(sequence) => {
                format!("its copy differs from it at sequence {sequence}, and must be recreated")
            }
            Difference::Unreadable(sequence) => format!(
                "the old side counts the message with sequence {sequence}, but cannot read it. \
                 Repair its files, or delete that message"
            ),
            Difference::Unserved(count) => format!(
                "the old side counts more messages than it can read, by at least {}. Repair its files",
                format_count(count)
            ),
            Difference::Inconclusive => "its copy has each message that the old side serves, but \
                 damaged messages there cannot be ruled out: the stream has too many deleted \
                 messages to list, and removed more during the check. Repeat it while the stream \
                 is idle. The cut-over also makes this check"
                .to_owned(),
        });
    } else if copied_seq < last {
        return difference(format!(
            "its copy is equal up to sequence {copied_seq}, and it has reached {last}"
        ));
    }

    let text = format!(
        "{name}: its copy has each of its messages up to sequence {}",
        format_count(copied_seq)
    );
    let fields = json!({ "stream": name, "last_seq": copied_seq });
    migration.report.emit("verified", text, fields);
    Ok(None)
}
