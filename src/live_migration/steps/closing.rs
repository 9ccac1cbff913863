//! Brings the old streams to rest, and makes their copies equal to them.
//!
//! Invariants
//! - It succeeds only if each copy is proven equal to its fenced original, with its consumers.
//! - Consumers are read before messages. A job that is finished in between is then gone from the
//!   copy, and not left in it for ever.
//! - A stream that a client deletes meanwhile is left out. A lost one is a failure.
//! - It takes the fence of another cut-over only while the record is its own.

use super::flows::Flows;
use super::migration::{Interruption, Migration};
use super::old_side;
use super::origins::{self, Ends, OriginId};
use super::record::Hold;
use super::survey::is_gone;
use crate::client::{ConsumerInfo, REQUESTS_MAX, StreamInfo};
use crate::copy::{MovedConsumer, Proof, StreamAcks, StreamCopy, configs, is_feed};
use crate::failure::{Failure, Result};
use crate::report::Report;
use crate::tasks::{persist_aloud, side_by_side, wall_nanos};
use serde_json::{Value, json};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// One stream during the cut-over.
pub(super) struct Closing<'a> {
    pub(super) own: &'a Migration,
    pub(super) copy: StreamCopy,
    /// The places of its origins among the streams of the cut-over.
    pub(super) origins: BTreeMap<OriginId, usize>,
    /// The number of its group in [`Flows::opening`].
    pub(super) turn: usize,
    /// For its other origins whose end it needs: the last sequence, and since when that is known.
    outside: BTreeMap<OriginId, (u64, Instant)>,
    /// As last read.
    consumers: Vec<ConsumerInfo>,
    pub(super) moved: Vec<MovedConsumer>,
    /// The [`StreamAcks::finished`] of the acks with which the consumers have moved.
    pub(super) finished: u64,
    /// A client has deleted the original during the cut-over.
    pub(super) is_deleted: bool,
    /// The [identity](crate::client::Side::identity) of the old side before the cut-over.
    old_side: Option<String>,
}

/// All streams of a cut-over.
pub(super) struct Closer<'a, 's> {
    pub(super) streams: &'s mut [Closing<'a>],
    pub(super) hold: &'s Hold<'a>,
    pub(super) report: &'s Report,
    pub(super) interruption: &'s Interruption,
}

/// What the streams of one group know of those before them.
struct Round<'a> {
    hold: &'a Hold<'a>,
    /// By their places: the last sequence of each stream that is finished.
    finished: &'a BTreeMap<usize, u64>,
    began: Instant,
}

const LOOK_EVERY: Duration = Duration::from_millis(20);
/// How long the fenced side may take to come to rest: its consumers, and its sources. These hear of
/// their origins once a second.
const REST_MAX: Duration = Duration::from_millis(500);
const DRAIN_MAX: Duration = Duration::from_secs(3);
/// The position of a source counts as unknown after this time.
const POSITION_MAX: Duration = Duration::from_secs(8);
/// The time for a republished message to reach the queue of the next stream.
const REPUBLISHED_WITHIN: Duration = Duration::from_millis(250);

impl<'a> Closer<'a, '_> {
    /// Pauses, fences and finishes. Returns the time of the first fence.
    pub(super) async fn close(&mut self, flows: &Flows) -> Result<Instant> {
        let hold = self.hold;
        let is_fenced = |it: &Closing<'_>| configs::fence_of(&it.copy.original).is_some();
        if hold.earlier.is_some() || self.streams.iter().any(is_fenced) {
            // The earlier run may only hang, and be about to undo.
            let claim = async |it: &mut Closing<'_>| {
                it.look().await?;
                if is_fenced(it) {
                    it.fence(hold).await
                } else {
                    Ok(())
                }
            };
            self.for_each(None, claim).await?;
            let leases = self
                .streams
                .iter()
                .map(|it| old_side::lease(&it.own.sides.old));
            sleep(2 * leases.max().unwrap_or_default()).await;
        }
        let text = "Pausing the consumers of the old side";
        self.report.tell("pausing", text, json!({}));
        self.pause().await?;
        self.report
            .tell("fencing", "Fencing the old streams", json!({}));
        self.fence_and_finish(flows).await
    }

    /// Closes streams that were created after the others were surveyed.
    pub(super) async fn close_late(&mut self, flows: &Flows) -> Result<()> {
        self.pause().await?;
        self.fence_and_finish(flows).await.map(drop)
    }

    /// Moves the consumers of the streams at these ascending places again.
    pub(super) async fn finish_again(&mut self, places: &[usize]) -> Result<()> {
        let ends = self.streams.iter().map(|it| it.copy.state.last_seq);
        self.finish(places, &mut ends.enumerate().collect()).await
    }

    /// Returns the time of the first fence.
    async fn fence_and_finish(&mut self, flows: &Flows) -> Result<Instant> {
        let hold = self.hold;
        let fenced_at = Instant::now();
        let mut finished = BTreeMap::new();
        for group in &flows.upstream {
            self.for_each(Some(group), async |it| it.fence(hold).await)
                .await?;
            let fenced_at = Instant::now();
            self.finish(group, &mut finished).await?;
            let has_origins =
                |it: &usize| self.streams[*it].copy.original.config.known.has_origins();
            let since = if group.iter().any(has_origins) {
                Instant::now()
            } else {
                fenced_at
            };
            tokio::time::sleep_until(since + REPUBLISHED_WITHIN).await;
            // After an abort this group serves again, and must be able to republish.
            let confirm = async || {
                self.interruption.check()?;
                hold.confirm().await
            };
            persist_aloud(self.report, "the cut-over waits", confirm).await?;
        }
        let mut others = flows.others.concat();
        others.sort_unstable();
        self.for_each(Some(&others), async |it| it.fence(hold).await)
            .await?;
        for group in &flows.others {
            self.finish(group, &mut finished).await?;
        }
        self.check_origins(&finished).await?;
        Ok(fenced_at)
    }

    /// Pauses the consumers, and copies what has come meanwhile.
    async fn pause(&mut self) -> Result<()> {
        for stream in &mut *self.streams {
            stream.copy.is_closing = true;
            stream.own.acks.borrow_mut().keeps_answers = true;
        }
        let began = Instant::now();
        // First all are paused. Then they wait for their acks together.
        for waits in [false, true] {
            let pause = async |it: &mut Closing<'_>| {
                let until = match waits && old_side::can_pause(&it.own.sides.old) {
                    _ if waits && it.consumers.is_empty() => return Ok(()),
                    true => began + it.own.choices.ack_wait,
                    false => Instant::now(),
                };
                it.read_consumers(until, true).await.map(drop)
            };
            self.for_each(None, pause).await?;
        }
        let catch_up = async |it: &mut Closing<'_>| {
            it.look().await?;
            let last = it.copy.original.state.last_seq;
            it.copy.copy_to(&it.own.sides, last, None).await
        };
        self.for_each(None, catch_up).await
    }

    async fn finish(&mut self, group: &[usize], finished: &mut BTreeMap<usize, u64>) -> Result<()> {
        let round = Round {
            hold: self.hold,
            finished,
            began: Instant::now(),
        };
        self.for_each(Some(group), async |it| it.finish(&round).await)
            .await?;
        finished.extend(
            group
                .iter()
                .map(|it| (*it, self.streams[*it].copy.state.last_seq)),
        );
        Ok(())
    }

    /// Fails if a source may be ahead of its origin's copy, in which it would skip messages.
    async fn check_origins(&mut self, finished: &BTreeMap<usize, u64>) -> Result<()> {
        // A mirror has the same sequences on both sides.
        let has_sources = |it: &Closing<'_>| !it.copy.original.config.known.sources.is_empty();
        let origins = self.streams.iter().filter(|it| has_sources(it));
        let origins = origins.flat_map(|it| it.origins.values().copied());
        let mut origins: Vec<usize> = origins
            .filter(|it| has_sources(&self.streams[*it]))
            .collect();
        origins.sort_unstable();
        self.for_each(Some(&origins), async |it| it.look().await)
            .await?;
        let has_gone_on =
            |it: &&usize| self.streams[**it].copy.original.state.last_seq > finished[*it];
        let Some(stream) = origins
            .iter()
            .find(has_gone_on)
            .map(|it| &self.streams[*it])
        else {
            return Ok(());
        };
        let text = "another stream sources it, and it still takes messages from its own sources. \
                    Stop those for the cut-over";
        Err(stream.placed(Failure::lasting(text)))
    }

    /// Persists in a step for each stream at these ascending places, or for all.
    pub(super) async fn for_each(
        &mut self,
        places: Option<&[usize]>,
        step: impl AsyncFn(&mut Closing<'a>) -> Result<()>,
    ) -> Result<()> {
        let interruption = self.interruption;
        let step = &step;
        let has_failed = &Cell::new(false);
        let is_chosen = |place: &usize| places.is_none_or(|it| it.binary_search(place).is_ok());
        let streams = self
            .streams
            .iter_mut()
            .enumerate()
            .filter(|it| is_chosen(&it.0));
        let each = streams.map(async |(_, stream)| {
            let state = "the cut-over waits, and Ctrl-C undoes it";
            let result = persist_aloud(&stream.own.report, state, async || {
                interruption.check()?;
                let result = match stream.copy.is_void {
                    _ if has_failed.get() || stream.is_deleted => Ok(()),
                    Some(why) => Err(Failure::lasting(why)),
                    None => step(stream).await,
                };
                if result.is_err() && stream.check_deletion().await {
                    return Ok(());
                }
                result
            });
            let result = result.await.inspect_err(|_| has_failed.set(true));
            result.map_err(|it| stream.placed(it))
        });
        side_by_side(REQUESTS_MAX, each).await.into_iter().collect()
    }
}

impl<'a> Closing<'a> {
    pub(super) fn new(own: &'a Migration, copy: StreamCopy) -> Closing<'a> {
        Closing {
            own,
            copy,
            origins: BTreeMap::new(),
            turn: 0,
            outside: BTreeMap::new(),
            consumers: Vec::new(),
            moved: Vec::new(),
            finished: 0,
            is_deleted: false,
            old_side: own.sides.old.identity_if_connected(),
        }
    }

    /// Finds out whether a client has deleted the original, and returns that.
    async fn check_deletion(&mut self) -> bool {
        let identity = self.own.sides.old.identity().await.ok();
        self.is_deleted = identity.is_some()
            && identity == self.old_side
            && (self.copy.is_replaced || is_gone(self.own, &self.copy.original).await);
        self.is_deleted
    }

    /// Lets the next save include what the cut-over has verified.
    pub(super) fn note_progress(&self) {
        if self.copy.is_void.is_some() {
            self.own.acks.borrow_mut().forget(self.copy.name());
        }
        let mut all = self.own.verified.borrow_mut();
        all.insert(self.copy.name().to_owned(), self.copy.verified.clone());
    }

    pub(super) fn placed(&self, failure: Failure) -> Failure {
        self.own.report.placed(failure.at(self.copy.name()))
    }

    /// Whether the original goes on taking messages from a stream that is not fenced.
    pub(super) fn takes_from_outside(&self) -> bool {
        let mut all = self.copy.original.config.known.origins();
        all.any(|it| {
            !self
                .origins
                .contains_key(&origins::id_of(&it.name, &it.external))
        })
    }

    async fn look(&mut self) -> Result<()> {
        let original = self
            .own
            .sides
            .old
            .stream_with(self.copy.name(), &Value::Null)
            .await?;
        self.copy.observe(original);
        Ok(())
    }

    /// Pauses its consumers, and reads them until they are as at the last reading. With
    /// `awaits_acks` they must have nothing pending, too. Returns the acks seen before that.
    async fn read_consumers(&mut self, until: Instant, awaits_acks: bool) -> Result<StreamAcks> {
        let own = self.own;
        let stream = self.copy.name();
        let progress =
            |it: &ConsumerInfo| (it.created, it.delivered, it.ack_floor, it.num_ack_pending);
        let is_idle = |it: &ConsumerInfo| it.num_ack_pending == 0 || is_feed(&it.config.known);
        loop {
            if !self.consumers.iter().all(is_idle) {
                own.hear_acks().await;
                (own.acks.borrow_mut()).prune(stream, &self.consumers, wall_nanos());
            }
            let acks = own.acks.borrow().of(stream).cloned().unwrap_or_default();
            let now = old_side::pause(&own.sides.old, stream).await?;
            let before = std::mem::replace(&mut self.consumers, now);
            let is_still = before
                .iter()
                .map(progress)
                .eq(self.consumers.iter().map(progress));
            if is_still && (!awaits_acks || self.consumers.iter().all(is_idle)) {
                return Ok(acks);
            } else if Instant::now() >= until {
                let mut known = own.acks.borrow_mut();
                known.prune(stream, &self.consumers, wall_nanos());
                return Ok(known.of(stream).cloned().unwrap_or_default());
            }
            sleep(LOOK_EVERY).await;
        }
    }

    /// Leaves the original with no message that a client could still add.
    async fn fence(&mut self, hold: &Hold<'_>) -> Result<()> {
        let old = &self.own.sides.old;
        let copy = &mut self.copy;
        let is_foreign = configs::fence_of(&copy.original).is_some_and(|it| it.epoch != hold.epoch);
        if is_foreign || hold.is_old() {
            hold.confirm().await?;
        }
        if is_foreign || configs::takes_publishes(&copy.original) {
            let note = configs::FenceNote::Turn(self.turn);
            let fenced = old_side::fence(old, &copy.original, hold.epoch, note).await?;
            // The fence has the creation time of the stream that was last seen under this name.
            if !is_foreign && fenced.created != copy.original.created {
                copy.note_replacement();
                return Err(Failure::passing("the stream was created again"));
            }
            copy.observe(fenced);
        }
        if configs::fence_of(&copy.original).is_none() {
            return Ok(());
        }
        let last = old_side::await_publishes(old, &copy.original).await;
        self.look().await?;
        let original = &self.copy.original;
        if original.state.last_seq >= last? && !configs::takes_publishes(original) {
            Ok(())
        } else {
            Err(Failure::passing("the stream still takes messages"))
        }
    }

    /// Makes the copy equal to its original, with its consumers.
    async fn finish(&mut self, round: &Round<'_>) -> Result<()> {
        let sides = &self.own.sides;
        if configs::takes_publishes(&self.copy.original) {
            // An application has declared the stream again.
            self.fence(round.hold).await?;
        }
        let acks = self
            .read_consumers(Instant::now() + REST_MAX, false)
            .await?;
        let (earlier, mut ends) = self.await_drain(round).await?;
        self.copy.observe(earlier.clone());
        let origin = self
            .origins
            .values()
            .next()
            .filter(|_| earlier.config.known.mirror.is_some());
        match origin.and_then(|it| round.finished.get(it)) {
            // An origin with sources of its own may have gone on, and a mirror must not be ahead.
            Some(end) => {
                self.copy
                    .copy_exactly_to(sides, earlier.state.last_seq.min(*end))
                    .await?
            }
            None => {
                self.copy
                    .copy_to(sides, earlier.state.last_seq, None)
                    .await?
            }
        }
        let proof = self.copy.prove(sides).await?;
        self.watch_outside(&mut ends).await;
        let later = &self.copy.original;
        let sightings = self.copy.verified.sightings();
        // What a mirror or a source has taken meanwhile, its copy will take too.
        let is_whole =
            later.state.last_seq == self.copy.state.last_seq || later.config.known.has_origins();
        if proof != Proof::Equal || !is_whole || configs::takes_publishes(later) {
            return Err(Failure::passing("the stream keeps changing"));
        }
        let positions = origins::positions(self.own, (&earlier, later), sightings, &ends);
        let positions = positions.map_err(|origin| {
            let text = origins::unknown_position(self.own, later.name(), origin);
            if round.began.elapsed() < POSITION_MAX {
                Failure::passing(text)
            } else {
                Failure::obstacle(text)
            }
        })?;
        self.copy.set_sources(sides, positions).await?;
        self.finished = acks.finished();
        self.moved = self
            .copy
            .add_consumers(sides, &self.consumers, &acks)
            .await?;
        Ok(())
    }

    /// The original once it has taken all from its origins that are finished, and their ends.
    async fn await_drain(&self, round: &Round<'_>) -> Result<(StreamInfo, Ends)> {
        loop {
            let waited = round.began.elapsed();
            let end = |(id, place): (&OriginId, _)| {
                Some((id.clone(), (*round.finished.get(place)?, waited)))
            };
            let inside: Ends = self.origins.iter().filter_map(end).collect();
            let outside = self
                .outside
                .iter()
                .map(|(id, it)| (id.clone(), (it.0, it.1.elapsed())));
            let ends = outside.chain(inside.clone()).collect();
            let original = self
                .own
                .sides
                .old
                .stream_with(self.copy.name(), &Value::Null)
                .await?;
            if origins::has_drained(&original, &inside) || waited > DRAIN_MAX {
                return Ok((original, ends));
            }
            sleep(LOOK_EVERY).await;
        }
    }

    /// Reads the origins that do not move and must tell a position. One that has gone on since the
    /// last reading leaves `ends`.
    async fn watch_outside(&mut self, ends: &mut Ends) {
        let sightings = Some(self.copy.verified.sightings());
        for source in origins::unshown(self.own, &self.copy.original, sightings) {
            let id = origins::id_of(&source.name, &source.external);
            if self.origins.contains_key(&id) {
                continue;
            }
            let last = origins::look_up(self.own, source)
                .await
                .map(|it| it.state.last_seq);
            if last.is_none() || last != self.outside.get(&id).map(|it| it.0) {
                ends.remove(&id);
                self.outside.remove(&id);
                self.outside
                    .extend(last.map(|it| (id, (it, Instant::now()))));
            }
        }
    }
}
