//! What must hold before a cut-over begins, and `--verify`, which also compares the contents.
//!
//! Invariant: it takes no stream from a run that follows, so a refusal loses none of the acks which
//! that has seen.

use super::flows::republishes_into;
use super::for_accounts;
use super::migration::Migration;
use super::origins::{self, drained_origin};
use super::runs;
use super::survey::{Movable, Survey, tell_of_clocks};
use crate::client::{ConsumerInfo, StreamInfo};
use crate::copy::{StreamCopy, configs, repeats_without_acks};
use crate::failure::{Failure, Result};
use crate::report::{Report, count, counted};
use crate::tasks::{WIDTH, all, persist, side_by_side, wall_nanos};
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A run that follows has copied a message within this time.
const FOLLOWED_WITHIN: Duration = Duration::from_secs(5);
/// Each of these streams may hold a whole read in memory.
const COMPARED_AT_ONCE: usize = 4;

/// Surveys all accounts, and names all that stands in the way. `None` if anything does.
pub(super) async fn pass(accounts: &[Migration], report: &Report) -> Result<Option<Vec<Survey>>> {
    let surveys = for_accounts(accounts, Survey::take).await?;
    let is_clear = check(accounts, &surveys, report, false).await?;
    Ok(is_clear.then_some(surveys))
}

pub(super) async fn verify(accounts: &[Migration], report: &Report) -> Result<bool> {
    let surveys = for_accounts(accounts, Survey::take).await?;
    let mut is_clear = check(accounts, &surveys, report, true).await?;
    let streams = accounts.iter().zip(&surveys);
    let streams = streams.flat_map(|(own, it)| it.movable.iter().map(move |it| (own, it)));
    let each = streams.map(async |(own, stream)| {
        let compared = persist(async || compare(own, &stream.original).await).await;
        compared.map_err(|it| own.report.placed(it.at(stream.original.name())))
    });
    let equal: Vec<bool> = side_by_side(COMPARED_AT_ONCE, each)
        .await
        .into_iter()
        .collect::<Result<_>>()?;
    is_clear &= !equal.contains(&false);
    let text = match is_clear {
        true => format!(
            "Nothing stands in the way. Copies with each message of their originals: {}",
            counted(equal.len(), "stream")
        ),
        false => "The cut-over cannot begin yet".to_owned(),
    };
    report.tell(
        "done",
        text,
        json!({ "ready": is_clear, "streams": equal.len() }),
    );
    Ok(is_clear)
}

async fn check(
    accounts: &[Migration],
    surveys: &[Survey],
    report: &Report,
    counts: bool,
) -> Result<bool> {
    let limit = accounts[0].choices.max_repeats;
    let each = accounts.iter().zip(surveys).map(async |(own, survey)| {
        let names: Vec<&str> = survey.movable.iter().map(|it| it.original.name()).collect();
        runs::load(own, &names)
            .await
            .map_err(|it| own.report.placed(it))?;
        let is_clear = tell_of_obstacles(own, survey, true)
            .await
            .map_err(|it| own.report.placed(it))?;
        let streams = survey.movable.iter().filter(|_| counts || limit.is_some());
        let repeats =
            all(streams.map(|it| persist(async move || announce_repeats(own, it).await))).await;
        Ok((
            is_clear,
            repeats
                .map_err(|it| own.report.placed(it))?
                .into_iter()
                .sum::<u64>(),
        ))
    });
    let (are_clear, repeats): (Vec<bool>, Vec<u64>) = all(each).await?.into_iter().unzip();
    Ok(allows_repeats(limit, repeats.into_iter().sum(), report) & !are_clear.contains(&false))
}

/// Names what stands in the way of an account. Returns whether nothing does. Unless it `knows` what
/// the copies have, it only warns of a position that they may tell.
pub(super) async fn tell_of_obstacles(
    own: &Migration,
    survey: &Survey,
    knows: bool,
) -> Result<bool> {
    let answers = survey
        .movable
        .iter()
        .filter_map(|it| Some((it.copy.as_ref()?, &it.original)));
    let is_clear = survey.tell(own) & tell_of_clocks(own, answers);
    let mut staying = match own.selection.has_all() {
        true => Vec::new(),
        false => persist(async || own.sides.old.streams().await).await?,
    };
    staying.retain(|it| !own.selection.selects(it.name()));
    let each = survey.movable.iter().map(async |Movable { original, .. }| {
        let (name, subjects) = (original.name(), configs::own_subjects(original));
        let mut all = Vec::new();
        if let Some(origin) = drained_origin(own, original).await {
            all.push(format!(
                "it would go on taking the messages of {origin} on the old side, and the new side \
                 would never get them. Move the two together, or disconnect {origin} first"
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
        for source in origins::unshown(own, original, sightings) {
            if origins::look_up(own, source).await.is_none() {
                let text = origins::unknown_position(own, name, &source.name);
                match knows && sightings.is_some() {
                    true => all.push(text),
                    false => own.report.tell_of("note", name, format!("the cut-over may stop, if {text}")),
                }
            }
        }
        for why in &all {
            own.report.tell_of("blocked", name, format!("cannot be cut over yet: {why}"));
        }
        all.is_empty()
    });
    Ok(is_clear & !side_by_side(WIDTH, each).await.contains(&false))
}

/// Says so if more finished messages would come again than the user allows.
pub(super) fn allows_repeats(limit: Option<u64>, repeats: u64, report: &Report) -> bool {
    let Some(limit) = limit.filter(|it| repeats > *it) else {
        return true;
    };
    let text = format!(
        "Up to {} would come again, and --max-repeats allows {}. Let the command follow until the \
         consumers have finished their oldest messages",
        counted(repeats, "finished message"),
        count(limit)
    );
    report.tell("blocked", text, json!({ "messages": repeats }));
    false
}

/// For each consumer that moves, its name and how many finished messages would come to it again.
pub(super) async fn count_repeats(
    own: &Migration,
    copy: &mut StreamCopy,
    consumers: &[ConsumerInfo],
) -> Result<Vec<(String, u64)>> {
    own.hear_acks().await;
    own.acks
        .borrow_mut()
        .prune(copy.name(), consumers, wall_nanos());
    let acks = own
        .acks
        .borrow()
        .of(copy.name())
        .cloned()
        .unwrap_or_default();
    let all = consumers.iter().filter(|it| it.moves()).cloned();
    let (open, exact): (Vec<_>, Vec<_>) =
        all.partition(|it| repeats_without_acks(&copy.original, it) > 0);
    let counts = match open.is_empty() {
        true => Vec::new(),
        false => copy.count_repeats(&own.sides, &open, &acks).await?,
    };
    let names = |all: Vec<ConsumerInfo>| all.into_iter().map(|it| it.name);
    Ok(names(open)
        .zip(counts)
        .chain(names(exact).map(|it| (it, 0)))
        .collect())
}

/// Names the consumers of a stream that would get finished messages again. Returns their sum.
async fn announce_repeats(own: &Migration, stream: &Movable) -> Result<u64> {
    if !own.verified.borrow().contains_key(stream.original.name()) || stream.copy.is_none() {
        return Ok(announce_most_repeats(own, stream));
    }
    let mut copy = StreamCopy::new(stream.original.clone());
    let all = count_repeats(own, &mut copy, &stream.consumers).await?;
    Ok(announce(own, stream, all.iter().map(|it| (&*it.0, it.1))))
}

/// The same without a copy, and without the acks that a run has seen.
pub(super) fn announce_most_repeats(own: &Migration, stream: &Movable) -> u64 {
    let all = stream.consumers.iter().filter(|it| it.moves());
    announce(
        own,
        stream,
        all.map(|it| (&*it.name, repeats_without_acks(&stream.original, it))),
    )
}

fn announce<'a>(
    own: &Migration,
    stream: &Movable,
    all: impl Iterator<Item = (&'a str, u64)>,
) -> u64 {
    let tell = |(consumer, count)| {
        tell_of_repeats_ahead(own, stream.original.name(), consumer, count);
        count
    };
    all.filter(|it| it.1 > 0).map(tell).sum()
}

pub(super) fn tell_of_repeats_ahead(own: &Migration, stream: &str, consumer: &str, count: u64) {
    let messages = counted(count, "finished message");
    let text = format!(
        "{stream}: after a cut-over now, up to {messages} would come again to the consumer {consumer}"
    );
    let fields = json!({ "stream": stream, "consumer": consumer, "messages": count });
    own.report.tell("repeats_ahead", text, fields);
}

/// Returns whether the copy has each message that the original has had at the survey.
async fn compare(own: &Migration, original: &StreamInfo) -> Result<bool> {
    let (name, last, began) = (original.name(), original.state.last_seq, Instant::now());
    let block = |why: String| {
        own.report.tell_of("blocked", name, why);
        Ok(false)
    };
    let copied = loop {
        match own
            .sides
            .new
            .stream(name)
            .await?
            .map(|it| it.state.last_seq)
        {
            Some(copied) if copied >= last => break copied,
            _ if began.elapsed() < FOLLOWED_WITHIN => sleep(Duration::from_millis(100)).await,
            Some(copied) => break copied,
            None => return block("has no copy. Let the command follow first".to_owned()),
        }
    };
    let now = own.sides.old.stream_with(name, &Value::Null).await?;
    if configs::created(&now) != configs::created(original) {
        return Err(Failure::lasting("the stream was created anew"));
    } else if copied > now.state.last_seq {
        return block("the old side has lost its last messages, which its copy has".to_owned());
    }
    let mut copy = StreamCopy::new(now);
    if let Some(sequence) = copy.find_difference(&own.sides, copied).await? {
        return block(format!(
            "its copy differs from it at sequence {sequence}, and must be made again"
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
    Ok(true)
}
