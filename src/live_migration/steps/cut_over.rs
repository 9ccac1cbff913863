//! Stops the old streams, finishes their copies, and opens those.
//!
//! Invariants
//! - No copy opens before all are proven equal to their fenced originals.
//! - A failure before that is undone, so that the old side serves again. The fence of a stream
//!   whose copy may be open is never removed.
//! - Consumers are read before messages. A job that is finished in between is then gone from the
//!   copy, and not left in it for ever.

use super::follow::Follower;
use super::migration::{Interruption, Migration};
use super::origins::{self, Finished};
use super::survey::{Survey, tell_of_clocks};
use super::{old_side, watch};
use crate::client::{ConsumerInfo, StreamInfo};
use crate::copy::{MovedConsumer, Proof, StreamAcks, StreamCopy, configs, is_feed};
use crate::failure::{Failure, Result};
use crate::report::{Report, count, counted};
use crate::tasks::{all, persist, persist_aloud, wall_nanos};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The state of one stream's consumers and sources during the cut-over.
#[derive(Default)]
struct Closing {
    /// As last read.
    consumers: Vec<ConsumerInfo>,
    moved: Vec<MovedConsumer>,
    /// The origins of sources whose positions are not certain.
    uncertain: Vec<String>,
}

/// The streams of a cut-over. Both maps have the same keys.
struct Streams<'a> {
    copies: &'a mut BTreeMap<String, StreamCopy>,
    closings: BTreeMap<String, Closing>,
    report: &'a Report,
    interruption: &'a Interruption,
}

/// A round that copies all within this time shows that the lag is small.
const SHORT_ROUND: Duration = Duration::from_millis(200);
const ROUNDS_MAX: u32 = 4;
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// How long the fenced side may take to come to rest: its consumers, and its sources. These hear of
/// their origins once a second.
const REST_MAX: Duration = Duration::from_millis(500);
const DRAIN_MAX: Duration = Duration::from_secs(3);

pub(super) async fn run(own: &Migration, interruption: &Interruption) -> Result<bool> {
    own.choices
        .switch
        .as_deref()
        .map(watch::check_switch)
        .transpose()?;
    let prepared = interruption.unless(prepare(own)).await;
    interruption.check()?;
    let Some(mut follower) = prepared.transpose()?.flatten() else {
        return Ok(false);
    };
    follower.listener.is_cutting_over.set(true);
    own.sides.rate.set(None);
    let groups = origins::in_order(&follower.copies);
    let is_fresh = follower
        .copies
        .values()
        .all(|it| configs::fence_of(&it.original).is_none());
    let (closings, fenced_at) = match close(&mut follower, &groups, interruption).await {
        Ok(closed) => closed,
        Err(failure) => return Err(undo(&follower, is_fresh, failure).await),
    };
    for group in &groups {
        let each = group.iter().map(async |name| {
            let open = async || follower.copies[name].open(&own.sides).await;
            let opened = persist_aloud(&own.report, "the opening waits", open).await;
            opened.map_err(|it| {
                it.at(name)
                    .at("the old side stays fenced; run --cut-over again")
            })
        });
        all(each).await?;
    }
    let pause = fenced_at.elapsed();
    let mut watched: Vec<_> = follower
        .moved
        .drain(..)
        .map(watch::Watched::of_earlier_run)
        .collect();
    for (name, closing) in closings {
        let copy = follower
            .copies
            .remove(&name)
            .expect("each closing has its copy");
        tell_of_stream(own, &copy, &closing);
        watched.push(watch::Watched::new(
            copy.original,
            copy.state.last_seq,
            closing.moved,
        ));
    }
    drop(follower);
    let text = format!(
        "The new side is open, {:.3} s after the fence",
        pause.as_secs_f64()
    );
    own.report
        .tell("opened", text, json!({ "seconds": pause.as_secs_f64() }));
    watch::run(own, watched, interruption).await
}

/// Follows until the lag is small and each copy was compared. `None` if a stream stands in the way.
async fn prepare(own: &Migration) -> Result<Option<Follower<'_>>> {
    let Some(mut follower) = Follower::begin(own).await? else {
        return Ok(None);
    };
    loop {
        catch_up(&mut follower).await?;
        let each = follower
            .copies
            .iter_mut()
            .map(async |(name, copy)| copy.prove(&own.sides).await.map_err(|it| it.at(name)));
        match all(each).await {
            Err(failure) if failure.is_passing => own.report.warn(failure),
            Err(failure) => return Err(failure),
            Ok(_) => {
                // Streams and consumers may have come or gone while it was copying.
                let survey = Survey::take(own).await?;
                if !survey.blocked.is_empty() {
                    survey.tell(own);
                    return Ok(None);
                }
                let taken = follower.listener.taken.borrow().clone();
                if let Some(name) = taken.first() {
                    return Err(Failure::lasting("another run has taken over").at(name));
                }
                let movable = || survey.movable.iter();
                let answers = movable().filter_map(|it| Some((it.copy.as_ref()?, &it.original)));
                if !tell_of_clocks(own, answers)
                    || !origins::tell_of_drained(own, &survey.movable).await
                {
                    return Ok(None);
                }
                let is_followed = |name: &str| follower.copies.contains_key(name);
                if movable().all(|it| is_followed(it.original.name()))
                    && !survey.orphans.iter().any(|name| is_followed(name))
                {
                    return Ok(Some(follower));
                }
            }
        }
        sleep(Duration::from_millis(500)).await;
    }
}

async fn catch_up(follower: &mut Follower<'_>) -> Result<()> {
    let mut rounds = 0;
    while rounds < ROUNDS_MAX {
        let began = Instant::now();
        rounds = match follower.round_with_progress().await? {
            true if began.elapsed() < SHORT_ROUND => ROUNDS_MAX,
            true => rounds + 1,
            false => 0,
        };
    }
    Ok(())
}

/// Pauses, fences and finishes. Returns the time of the first fence too.
async fn close(
    follower: &mut Follower<'_>,
    groups: &[Vec<String>],
    interruption: &Interruption,
) -> Result<(BTreeMap<String, Closing>, Instant)> {
    let (own, copies) = (follower.own, &mut follower.copies);
    let closings = copies.keys().map(|it| (it.clone(), Closing::default()));
    let mut streams = Streams {
        closings: closings.collect(),
        copies,
        report: &own.report,
        interruption,
    };
    let text = "Pausing the consumers of the old side";
    own.report.tell("pausing", text, json!({}));
    let until = Instant::now() + own.choices.ack_wait;
    // First all are paused. Then they wait for their acks together.
    for waits in [false, old_side::can_pause(&own.sides.old)] {
        let pause = async |copy: &mut StreamCopy, closing: &mut Closing| {
            let until = if waits { until } else { Instant::now() };
            let acks = read_consumers(own, copy.name(), closing, until, true).await;
            acks.map(drop)
        };
        streams.for_each(None, pause).await?;
    }
    let catch_up = async |copy: &mut StreamCopy, _: &mut Closing| {
        copy.observe(own.sides.old.stream_with(copy.name(), &Value::Null).await?);
        let last = copy.original.state.last_seq;
        copy.copy_to(&own.sides, last, None).await
    };
    streams.for_each(None, catch_up).await?;
    own.report
        .tell("fencing", "Fencing the old streams", json!({}));
    let fenced_at = Instant::now();
    let fenced = streams.for_each(None, async |copy, _| fence(own, copy).await);
    fenced.await?;
    let mut finished = Finished::new();
    for group in groups {
        let since = Instant::now();
        let ended = streams.for_each(Some(group), async |copy, closing| {
            finish(own, copy, closing, &finished, since).await
        });
        ended.await?;
        let end = |name: &String| (name.clone(), streams.copies[name].state.last_seq);
        finished.extend(group.iter().map(end));
    }
    check_origins(own, streams.copies, &finished).await?;
    interruption.check().map(|()| (streams.closings, fenced_at))
}

impl Streams<'_> {
    /// Persists in a step for each stream of a group, or for all.
    async fn for_each(
        &mut self,
        group: Option<&[String]>,
        step: impl AsyncFn(&mut StreamCopy, &mut Closing) -> Result<()>,
    ) -> Result<()> {
        let (report, interruption) = (self.report, self.interruption);
        let (step, has_failed) = (&step, &std::cell::Cell::new(false));
        let streams = self.copies.iter_mut().zip(self.closings.values_mut());
        let streams =
            streams.filter(|((name, _), _)| group.is_none_or(|it| it.binary_search(name).is_ok()));
        let each = streams.map(async |((name, copy), closing)| {
            let result = persist_aloud(
                report,
                "the cut-over waits, and Ctrl-C undoes it",
                async || {
                    interruption.check()?;
                    match copy.is_void {
                        _ if has_failed.get() => Ok(()),
                        Some(why) => Err(Failure::lasting(why)),
                        None => step(copy, closing).await,
                    }
                },
            );
            let result = result.await.inspect_err(|_| has_failed.set(true));
            result.map_err(|it| it.at(name))
        });
        all(each).await.map(drop)
    }
}

/// Pauses a stream's consumers, and reads them until they are as at the last reading. With
/// `awaits_acks` they must have nothing pending, too. Returns the acks from before that reading.
async fn read_consumers(
    own: &Migration,
    stream: &str,
    closing: &mut Closing,
    until: Instant,
    awaits_acks: bool,
) -> Result<StreamAcks> {
    let progress = |it: &ConsumerInfo| (it.created, it.delivered, it.ack_floor, it.num_ack_pending);
    let is_idle = |it: &ConsumerInfo| it.num_ack_pending == 0 || is_feed(&it.config.known);
    loop {
        if !closing.consumers.iter().all(is_idle) {
            own.hear_acks().await;
            (own.acks.borrow_mut()).prune(stream, &closing.consumers, wall_nanos());
        }
        let acks = own.acks.borrow().of(stream).cloned().unwrap_or_default();
        let now = old_side::pause(&own.sides.old, stream).await?;
        let before = std::mem::replace(&mut closing.consumers, now);
        let is_still = before
            .iter()
            .map(progress)
            .eq(closing.consumers.iter().map(progress));
        if is_still && (!awaits_acks || closing.consumers.iter().all(is_idle)) {
            return Ok(acks);
        } else if Instant::now() >= until {
            let mut known = own.acks.borrow_mut();
            known.prune(stream, &closing.consumers, wall_nanos());
            return Ok(known.of(stream).cloned().unwrap_or_default());
        }
        sleep(LOOK_EVERY).await;
    }
}

/// Leaves the original with no message that a client could still add.
async fn fence(own: &Migration, copy: &mut StreamCopy) -> Result<()> {
    let old = &own.sides.old;
    if configs::takes_publishes(&copy.original) {
        copy.observe(old_side::fence(old, &copy.original, None).await?);
    }
    if configs::fence_of(&copy.original).is_none() {
        return Ok(());
    }
    let last = old_side::await_publishes(old, &copy.original).await;
    copy.observe(old.stream_with(copy.name(), &Value::Null).await?);
    match copy.original.state.last_seq >= last? && !configs::takes_publishes(&copy.original) {
        true => Ok(()),
        false => Err(Failure::passing("the stream still takes messages")),
    }
}

/// Makes a copy equal to its original, with its consumers. `since` is when its origins had ended.
async fn finish(
    own: &Migration,
    copy: &mut StreamCopy,
    closing: &mut Closing,
    finished: &Finished,
    since: Instant,
) -> Result<()> {
    let (sides, name) = (&own.sides, copy.name().to_owned());
    if configs::takes_publishes(&copy.original) {
        // An application has declared the stream again.
        fence(own, copy).await?;
    }
    let acks = read_consumers(own, &name, closing, Instant::now() + REST_MAX, false).await?;
    let (earlier, waited) = loop {
        let (waited, original) = (
            since.elapsed(),
            sides.old.stream_with(&name, &Value::Null).await?,
        );
        if origins::has_drained(&original, finished, waited) || waited > DRAIN_MAX {
            break (original, waited);
        }
        sleep(LOOK_EVERY).await;
    };
    copy.observe(earlier.clone());
    let is_mirror = earlier.config.known.mirror.is_some();
    let origin = origins::local_origins(&earlier).find(|_| is_mirror);
    match origin.and_then(|it| finished.get(it)) {
        // An origin with sources of its own may have gone on, and a mirror must not be ahead.
        Some(end) => {
            copy.copy_exactly_to(sides, earlier.state.last_seq.min(*end))
                .await?
        }
        None => copy.copy_to(sides, earlier.state.last_seq, None).await?,
    }
    let proof = copy.prove(sides).await?;
    let later: &StreamInfo = &copy.original;
    // What a mirror or a source has taken meanwhile, its copy will take too.
    let is_whole = later.state.last_seq == copy.state.last_seq || later.config.known.has_origins();
    if proof != Proof::Equal || !is_whole || configs::takes_publishes(later) {
        return Err(Failure::passing("the stream keeps changing"));
    }
    let (positions, uncertain) = origins::positions(&earlier, later, finished, waited);
    closing.uncertain = uncertain;
    copy.set_sources(sides, positions).await?;
    closing.moved = copy.add_consumers(sides, &closing.consumers, &acks).await?;
    Ok(())
}

/// Fails if a source may be ahead of its origin's copy, in which it would skip messages.
async fn check_origins(
    own: &Migration,
    copies: &BTreeMap<String, StreamCopy>,
    finished: &Finished,
) -> Result<()> {
    let with_sources = copies
        .values()
        .filter(|it| !it.original.config.known.sources.is_empty());
    let origins = with_sources.flat_map(|it| origins::local_origins(&it.original));
    // A mirror has the same sequences on both sides.
    let can_go_on = |name: &&str| {
        copies
            .get(*name)
            .is_some_and(|it| !it.original.config.known.sources.is_empty())
    };
    let each = origins.filter(can_go_on).map(async |name| {
        let original =
            persist(async || own.sides.old.stream_with(name, &Value::Null).await).await?;
        let text = "another stream sources it, and it still takes messages from its own sources. \
                    Stop those for the cut-over";
        match original.state.last_seq > finished[name] {
            true => Err(Failure::lasting(text).at(name)),
            false => Ok(()),
        }
    });
    all(each).await.map(drop)
}

/// Lets the old side serve again. Unless this run `is_fresh`, an earlier one has set fences, and
/// may have asked to open copies.
async fn undo(follower: &Follower<'_>, is_fresh: bool, failure: Failure) -> Failure {
    let sides = &follower.own.sides;
    let undone = async {
        for name in follower.copies.keys().filter(|_| !is_fresh) {
            if (sides.new.stream(name).await?).is_some_and(|it| !it.config.known.is_filling()) {
                return Err(Failure::lasting("the stream is open on the new side").at(name));
            }
        }
        old_side::put_back(&sides.old, follower.copies.keys()).await
    };
    if let Err(other) = undone.await {
        follower.own.report.warn(other);
        return failure.at("the old side may be fenced; run --cut-over again, or --abort");
    }
    for copy in follower.copies.values().filter(|it| it.is_void.is_some()) {
        if let Err(other) = sides.delete_copy(copy.name()).await {
            follower.own.report.warn(other);
        }
    }
    failure.at("the cut-over is undone, and the old side serves again")
}

fn tell_of_stream(own: &Migration, copy: &StreamCopy, closing: &Closing) {
    let (name, state) = (copy.name(), &copy.state);
    let text = format!(
        "{name}: moved with {} up to sequence {}, and {}",
        counted(state.messages, "message"),
        count(state.last_seq),
        counted(closing.moved.len(), "consumer"),
    );
    let fields = json!({
        "stream": name, "messages": state.messages, "last_seq": state.last_seq,
        "consumers": closing.moved.len(),
    });
    own.report.tell("moved", text, fields);
    for consumer in &closing.moved {
        let differences = consumer.differences;
        if differences.repeats > 0 {
            watch::tell_of_repeats(own, name, &consumer.name, differences.repeats);
        }
        for (count, what) in [
            (
                differences.unmatched,
                "had pending, which its stream or its filter no longer has",
            ),
            (
                differences.superseded,
                "gets too, although their subjects have later ones",
            ),
        ] {
            if count > 0 {
                let (messages, consumer) = (counted(count, "message"), &consumer.name);
                own.report.tell_of(
                    "note",
                    name,
                    format!("there are {messages} that the consumer {consumer} {what}"),
                );
            }
        }
    }
    for origin in &closing.uncertain {
        let text = format!("may take messages of {origin} again that it had taken and removed");
        own.report.tell_of("note", name, text);
    }
}
