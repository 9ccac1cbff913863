//! The preconditions of a cut-over, and `--verify`, which also compares the streams' contents.
//!
//! Invariants
//! - The dry run, `--verify` and the cut-over all get their verdict from [`check`].
//! - The check never takes a stream over from a *following* run: another invocation of the command,
//!   which is keeping the copies up to date.

use super::flows::republishes_into;
use super::migration::Migration;
use super::origins::{self, drained_origin};
use super::survey::{Movable, Survey, is_gone, report_clock_skew};
use super::{for_accounts, new_side, repeats, runs};
use crate::client::StreamInfo;
use crate::copy::{StreamCopy, configs};
use crate::failure::{Failure, Result};
use crate::report::{Report, count, counted};
use crate::tasks::{WIDTH, persist, run_concurrently};
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Time allowed for a following run to copy a message.
const FOLLOWED_WITHIN: Duration = Duration::from_secs(5);
/// Number of streams compared concurrently. Each may hold a whole read in memory.
const COMPARED_AT_ONCE: usize = 4;

pub(super) async fn verify(accounts: &[Migration], report: &Report) -> Result<bool> {
    let (surveys, mut is_clear) = check(accounts, report).await?;
    let streams = accounts.iter().zip(&surveys);
    let streams = streams.flat_map(|(own, it)| it.movable.iter().map(move |it| (own, it)));
    let each = streams.map(async |(own, stream)| {
        let compared = persist(async || compare(own, &stream.original).await).await;
        let name = stream.original.name();
        match compared {
            Ok(None) => Ok(true),
            _ if is_gone(own, &stream.original).await => {
                own.report
                    .emit_for_stream("note", name, "was deleted during the comparison");
                Ok(true)
            }
            Ok(Some(difference)) => {
                own.report.emit_for_stream("blocked", name, difference);
                Ok(false)
            }
            Err(failure) => Err(own.report.placed(failure.at(name))),
        }
    });
    let equal: Vec<bool> = run_concurrently(COMPARED_AT_ONCE, each)
        .await
        .into_iter()
        .collect::<Result<_>>()?;
    is_clear &= !equal.contains(&false);
    let text = if is_clear {
        format!(
            "No blockers found. Copies that have every message of their originals: {}",
            counted(equal.len(), "stream")
        )
    } else {
        "The cut-over cannot begin yet".to_owned()
    };
    report.tell(
        "done",
        text,
        json!({ "ready": is_clear, "streams": equal.len() }),
    );
    Ok(is_clear)
}

/// Surveys all accounts and reports each obstacle. The flag is `true` if there are none.
pub(super) async fn check(accounts: &[Migration], report: &Report) -> Result<(Vec<Survey>, bool)> {
    let results = for_accounts(accounts, async |own| {
        let mut survey = Survey::take(own).await?;
        let has_room = new_side::check(own, &mut survey).await?;
        let names: Vec<&str> = survey.movable.iter().map(|it| it.original.name()).collect();
        runs::load(own, &names).await?;
        // `&` does not short-circuit, so that every obstacle is reported.
        let is_clear = has_room & report_obstacles(own, &survey).await?;
        let repeats = repeats::announce(own, &survey.movable).await?;
        Ok((survey, is_clear, repeats))
    });
    let results = results.await?;
    let repeats = results.iter().map(|it| it.2).sum();
    let is_clear = repeats::are_allowed(accounts[0].choices.max_repeats, repeats, report)
        & results.iter().all(|it| it.1);
    Ok((results.into_iter().map(|it| it.0).collect(), is_clear))
}

/// Reports the obstacles that can appear at any time, through changes on the old side. Returns
/// `true` if there are none.
pub(super) async fn report_obstacles(own: &Migration, survey: &Survey) -> Result<bool> {
    let answers = survey
        .movable
        .iter()
        .filter_map(|it| Some((it.copy.as_ref()?, &it.original)));
    let is_clear = survey.tell(own) & report_clock_skew(own, answers);
    let mut staying = if own.selection.has_all() {
        Vec::new()
    } else {
        persist(async || own.sides.old.streams().await).await?
    };
    staying.retain(|it| !own.selection.selects(it.name()));
    let each = survey.movable.iter().map(async |Movable { original, .. }| {
        let name = original.name();
        let subjects = configs::own_subjects(original);
        let mut all = Vec::new();
        if let Some(origin) = drained_origin(own, original).await {
            all.push(format!(
                "it would keep receiving the messages of {origin} on the old side, and the new \
                 side would never get them. Move the two together, or disconnect {origin} first"
            ));
        }
        let feeds = |it: &&StreamInfo| configs::fence_of(it).is_none() && republishes_into(&it.config.known, &subjects);
        if let Some(feeder) = staying.iter().find(feeds).map(StreamInfo::name) {
            all.push(format!(
                "{feeder} republishes into it, and those messages would be lost. Move the two together"
            ));
        }
        let verified = own.verified.borrow().get(name).cloned();
        let sightings = verified.as_ref().map(|it| it.sightings());
        for source in origins::sources_without_position(own, original, sightings) {
            if origins::look_up(own, source).await.is_none() {
                let text = origins::unknown_position(own, name, &source.name);
                if sightings.is_some() {
all.push(text)
} else {
own.report.emit_for_stream("note", name, format!("the cut-over may stop, if {text}"))
}
            }
        }
        for why in &all {
            own.report.emit_for_stream("blocked", name, format!("cannot be cut over yet: {why}"));
        }
        all.is_empty()
    });
    Ok(is_clear & !run_concurrently(WIDTH, each).await.contains(&false))
}

/// Describes the difference, or returns `None` if the copy has every message that the original had
/// at the time of the survey.
async fn compare(own: &Migration, original: &StreamInfo) -> Result<Option<String>> {
    let name = original.name();
    let last = original.state.last_seq;
    let began = Instant::now();
    let block = |why: String| Ok(Some(why));
    let copied = loop {
        match own
            .sides
            .new
            .stream(name)
            .await?
            .map(|it| it.state.last_seq)
        {
            Some(copied) if copied >= last => break copied,
            _ if is_gone(own, original).await => return block("is gone".to_owned()),
            _ if began.elapsed() < FOLLOWED_WITHIN => sleep(Duration::from_millis(100)).await,
            Some(copied) => break copied,
            None => return block("has no copy. Let the command follow first".to_owned()),
        }
    };
    let now = own.sides.old.stream_with(name, &Value::Null).await?;
    if configs::created(&now) != configs::created(original) {
        return Err(Failure::permanent("the stream was recreated"));
    } else if copied > now.state.last_seq {
        return block("the old side has lost its last messages, which its copy has".to_owned());
    }
    let mut copy = StreamCopy::new(now);
    if let Some(sequence) = copy.find_difference(&own.sides, copied).await? {
        return block(format!(
            "its copy differs from it at sequence {sequence}, and must be recreated"
        ));
    } else if copied < last {
        return block(format!(
            "its copy is equal up to sequence {copied}, and it has reached {last}"
        ));
    }
    let text = format!(
        "{name}: its copy has each of its messages up to sequence {}",
        count(copied)
    );
    own.report.tell(
        "verified",
        text,
        json!({ "stream": name, "last_seq": copied }),
    );
    Ok(None)
}
