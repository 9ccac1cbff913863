//! Quiesces the old streams (the *originals*), and makes their *copies* on the new side identical
//! to them. A *fence* takes away an original's subjects, so that it accepts no publishes. An
//! *origin* is a stream that another one mirrors or sources.
//!
//! Invariants
//! - Closing succeeds only if each copy, including its consumers, is proven equal to its fenced
//!   original.
//! - Consumers are read before messages. A work queue message that is acked in between is then
//!   removed from the copy, rather than left in it forever.
//! - A stream that a client deletes in the meantime is skipped. A lost stream is a failure.
//! - A run takes over another cut-over's fence only while it owns the record, which is the
//!   migration's shared state on the new side.

use super::flows::Flows;
use super::migration::{Interruption, Migration};
use super::old_side;
use super::origins::{self, Ends, OriginId};
use super::record::CutOverLock;
use super::survey::is_gone;
use crate::client::{ConsumerInfo, REQUESTS_MAX, StreamInfo};
use crate::copy::{MovedConsumer, Proof, StreamAcks, StreamCopy, configs, is_feed};
use crate::failure::{Failure, Result};
use crate::report::Report;
use crate::tasks::{retry_with_warning, run_concurrently, wall_nanos};
use serde_json::{Value, json};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// One stream during the cut-over.
pub(super) struct Closing<'a> {
    pub(super) own: &'a Migration,
    pub(super) copy: StreamCopy,
    /// The indexes of this stream's origins among the streams of the cut-over.
    pub(super) origins: BTreeMap<OriginId, usize>,
    /// The index of this stream's group in [`Flows::opening`].
    pub(super) turn: usize,
    /// For origins outside the cut-over whose end is needed: the last sequence, and when it was
    /// first seen.
    outside: BTreeMap<OriginId, (u64, Instant)>,
    /// The original's consumers, as last read.
    consumers: Vec<ConsumerInfo>,
    pub(super) moved: Vec<MovedConsumer>,
    /// The value of [`StreamAcks::finished`] when the consumers were migrated.
    pub(super) finished: u64,
    /// A client has deleted the original during the cut-over.
    pub(super) is_deleted: bool,
    /// The [identity](crate::client::Side::identity) of the old side before the cut-over.
    old_side: Option<String>,
}

/// Closes all streams of a cut-over.
pub(super) struct Closer<'a, 's> {
    pub(super) streams: &'s mut [Closing<'a>],
    pub(super) hold: &'s CutOverLock<'a>,
    pub(super) report: &'s Report,
    pub(super) interruption: &'s Interruption,
}

/// The context for finishing one group of streams, with the results of the earlier groups.
struct Round<'a> {
    hold: &'a CutOverLock<'a>,
    /// The last sequence of each finished stream, keyed by stream index.
    finished: &'a BTreeMap<usize, u64>,
    began: Instant,
}

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long the fenced side may take to settle: `SETTLE_TIMEOUT` for consumers, and `DRAIN_TIMEOUT`
/// for sources, which contact their origins once per second.
const REST_MAX: Duration = Duration::from_millis(500);
const DRAIN_MAX: Duration = Duration::from_secs(3);
/// After this time, a source's position is declared unknown.
const POSITION_MAX: Duration = Duration::from_secs(8);
/// Time allowed for a republished message to reach the queue of the next stream.
const REPUBLISHED_WITHIN: Duration = Duration::from_millis(250);

impl<'a> Closer<'a, '_> {
    /// Pauses, fences and finishes. Returns the time of the first fence.
    pub(super) async fn close(&mut self, flows: &Flows) -> Result<Instant> {
        let hold = self.hold;
        let is_fenced = |it: &Closing<'_>| configs::fence_of(&it.copy.original).is_some();
        if hold.earlier.is_some() || self.streams.iter().any(is_fenced) {
            // An earlier run may merely be stalled, and about to roll back. Take over its fences,
            // and wait for its leases to expire.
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

    /// Closes streams that were created after the survey.
    pub(super) async fn close_late(&mut self, flows: &Flows) -> Result<()> {
        self.pause().await?;
        self.fence_and_finish(flows).await.map(drop)
    }

    /// Migrates the consumers of the streams at `indexes` (ascending) again.
    pub(super) async fn finish_again(&mut self, places: &[usize]) -> Result<()> {
        let ends = self.streams.iter().map(|it| it.copy.state.last_seq);
        self.finish(places, &mut ends.enumerate().collect()).await
    }

    /// Fences and finishes the streams, group by group. Returns the time of the first fence.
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
            // Check for an abort before fencing the next group. After an abort, this group serves
            // again and must be able to republish into the next.
            let confirm = async || {
                self.interruption.check()?;
                hold.confirm().await
            };
            retry_with_warning(self.report, "the cut-over is waiting", confirm).await?;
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

    /// Pauses the consumers, and copies the messages that arrived in the meantime.
    async fn pause(&mut self) -> Result<()> {
        for stream in &mut *self.streams {
            stream.copy.is_closing = true;
            stream.own.acks.borrow_mut().keeps_answers = true;
        }
        let began = Instant::now();
        // Pause all consumers first, then wait for their acks concurrently.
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

    /// Fails if a source may be ahead of its origin's copy, because it would then skip messages.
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
        let text = "another stream sources it, and it still receives messages from its own \
                    sources. Stop those for the cut-over";
        Err(stream.placed(Failure::permanent(text)))
    }

    /// Runs `step` with retries on the streams at `indexes` (ascending), or on all streams.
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
            let state = "the cut-over is waiting, and Ctrl-C undoes it";
            let result = retry_with_warning(&stream.own.report, state, async || {
                interruption.check()?;
                let result = match stream.copy.is_void {
                    _ if has_failed.get() || stream.is_deleted => Ok(()),
                    Some(why) => Err(Failure::permanent(why)),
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
        run_concurrently(REQUESTS_MAX, each)
            .await
            .into_iter()
            .collect()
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

    /// Checks whether a client has deleted the original, and updates `is_deleted`.
    async fn check_deletion(&mut self) -> bool {
        let identity = self.own.sides.old.identity().await.ok();
        self.is_deleted = identity.is_some()
            && identity == self.old_side
            && (self.copy.is_replaced || is_gone(self.own, &self.copy.original).await);
        self.is_deleted
    }

    /// Stages the cut-over's verification progress for the next save.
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

    /// Whether the original keeps receiving messages from a stream that is not fenced.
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

    /// Pauses the consumers and polls them until two readings agree, or until `deadline`. With
    /// `awaits_acks`, they must also have no pending acks. Returns the acks seen before the last
    /// reading.
    async fn read_consumers(&mut self, until: Instant, awaits_acks: bool) -> Result<StreamAcks> {
        let own = self.own;
        let stream = self.copy.name();
        let progress =
            |it: &ConsumerInfo| (it.created, it.delivered, it.ack_floor, it.num_ack_pending);
        let is_idle = |it: &ConsumerInfo| it.num_ack_pending == 0 || is_feed(&it.config.known);
        loop {
            if !self.consumers.iter().all(is_idle) {
                own.flush_acks().await;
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
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Fences the original and waits for in-flight publishes, so that clients can add no more
    /// messages.
    async fn fence(&mut self, hold: &CutOverLock<'_>) -> Result<()> {
        let old = &self.own.sides.old;
        let copy = &mut self.copy;
        let is_foreign = configs::fence_of(&copy.original).is_some_and(|it| it.epoch != hold.epoch);
        if is_foreign || hold.is_old() {
            hold.confirm().await?;
        }
        if is_foreign || configs::takes_publishes(&copy.original) {
            let note = configs::FenceNote::Turn(self.turn);
            let fenced = old_side::fence(old, &copy.original, hold.epoch, note).await?;
            // The fence holds the creation time of the stream that was last seen under this name.
            if !is_foreign && fenced.created != copy.original.created {
                copy.note_replacement();
                return Err(Failure::transient("the stream was recreated"));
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
            Err(Failure::transient("the stream is still accepting messages"))
        }
    }

    /// Makes the copy equal to its original, including the consumers.
    async fn finish(&mut self, round: &Round<'_>) -> Result<()> {
        let sides = &self.own.sides;
        if configs::takes_publishes(&self.copy.original) {
            // An application has redeclared the stream, which removed the fence.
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
            // An origin with sources of its own may have advanced, and a mirror must not be ahead.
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
        // Messages that a mirror or source has received since will also reach its copy.
        let is_whole =
            later.state.last_seq == self.copy.state.last_seq || later.config.known.has_origins();
        if proof != Proof::Equal || !is_whole || configs::takes_publishes(later) {
            return Err(Failure::transient("the stream keeps changing"));
        }
        let positions = origins::positions(self.own, &earlier, later, sightings, &ends);
        let positions = positions.map_err(|origin| {
            let text = origins::unknown_position(self.own, later.name(), origin);
            if round.began.elapsed() < POSITION_MAX {
                Failure::transient(text)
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

    /// Waits until the original has copied everything from its finished origins. Returns its info
    /// and the origins' last sequences.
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
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Polls the unmigrated origins that are needed to determine a source position. An origin that
    /// has advanced since the last poll is removed from `ends`.
    async fn watch_outside(&mut self, ends: &mut Ends) {
        let sightings = Some(self.copy.verified.sightings());
        for source in origins::sources_without_position(self.own, &self.copy.original, sightings) {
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
