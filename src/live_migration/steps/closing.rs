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
use super::origins::{self, OriginEnd, OriginEnds, OriginId};
use super::record::CutOverLock;
use super::survey::is_gone;
use crate::client::{ConsumerInfo, REQUESTS_MAX, StreamInfo};
use crate::copy::{MovedConsumer, Proof, StreamAcks, StreamCopy, configs, feeds_mirror_or_source};
use crate::failure::{Failure, Result};
use crate::report::Report;
use crate::tasks::{retry_with_warning, run_concurrently};
use serde_json::{Value, json};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// One stream during the cut-over.
pub(super) struct ClosingStream<'a> {
    pub(super) migration: &'a Migration,
    pub(super) copy: StreamCopy,
    /// The indexes of this stream's origins among the streams of the cut-over.
    pub(super) origins: BTreeMap<OriginId, usize>,
    /// The index of this stream's group in [`Flows::opening`].
    pub(super) unfence_order: usize,
    /// The origins outside the cut-over whose end is needed.
    external_origins: BTreeMap<OriginId, ExternalEnd>,
    /// The original's consumers, as last read.
    consumers: Vec<ConsumerInfo>,
    pub(super) moved_consumers: Vec<MovedConsumer>,
    /// The value of [`StreamAcks::finished_count`] when the consumers were migrated.
    pub(super) finished_acks: u64,
    /// A client has deleted the original during the cut-over.
    pub(super) is_deleted: bool,
    /// The [identity](crate::client::Side::identity) of the old side before the cut-over.
    old_identity: Option<String>,
}

/// The last sequence of an origin that is outside the cut-over.
struct ExternalEnd {
    last_seq: u64,
    first_seen_at: Instant,
}

/// Closes all streams of a cut-over.
pub(super) struct Closer<'a, 's> {
    pub(super) streams: &'s mut [ClosingStream<'a>],
    pub(super) lock: &'s CutOverLock<'a>,
    pub(super) report: &'s Report,
    pub(super) interruption: &'s Interruption,
}

/// The context for finishing one group of streams, with the results of the earlier groups.
struct Round<'a> {
    lock: &'a CutOverLock<'a>,
    /// The last sequence of each finished stream, keyed by stream index.
    finished: &'a BTreeMap<usize, u64>,
    started_at: Instant,
}

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long the fenced side may take to settle: `SETTLE_TIMEOUT` for consumers, and `DRAIN_TIMEOUT`
/// for sources, which contact their origins once per second.
const SETTLE_TIMEOUT: Duration = Duration::from_millis(500);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// After this time, a source's position is declared unknown.
const POSITION_TIMEOUT: Duration = Duration::from_secs(8);
/// Time allowed for a republished message to reach the queue of the next stream.
const REPUBLISH_DELAY: Duration = Duration::from_millis(250);

impl<'a> Closer<'a, '_> {
    /// Pauses, fences and finishes. Returns the time of the first fence.
    pub(super) async fn close(&mut self, flows: &Flows) -> Result<Instant> {
        let lock = self.lock;
        let is_fenced =
            |stream: &ClosingStream<'_>| configs::fence_of(&stream.copy.original).is_some();
        if lock.previous_phase.is_some() || self.streams.iter().any(is_fenced) {
            // An earlier run may merely be stalled, and about to roll back. Take over its fences,
            // and wait for its leases to expire.
            let claim = async |stream: &mut ClosingStream<'_>| {
                stream.refresh().await?;
                if is_fenced(stream) {
                    stream.fence(lock).await?;
                }
                Ok(())
            };
            self.for_each(None, claim).await?;
            let leases = self
                .streams
                .iter()
                .map(|stream| old_side::fence_lease(&stream.migration.sides.old));
            sleep(2 * leases.max().unwrap_or_default()).await;
        }

        let text = "Pausing the consumers of the old side";
        self.report.emit("pausing", text, json!({}));
        self.pause().await?;

        self.report
            .emit("fencing", "Fencing the old streams", json!({}));
        self.fence_and_finish(flows).await
    }

    /// Closes streams that were created after the survey.
    pub(super) async fn close_late(&mut self, flows: &Flows) -> Result<()> {
        self.pause().await?;
        self.fence_and_finish(flows).await.map(drop)
    }

    /// Migrates the consumers of the streams at `indexes` (ascending) again.
    pub(super) async fn finish_again(&mut self, indexes: &[usize]) -> Result<()> {
        let ends = self.streams.iter().map(|stream| stream.copy.state.last_seq);
        self.finish(indexes, &mut ends.enumerate().collect()).await
    }

    /// Fences and finishes the streams, group by group. Returns the time of the first fence.
    async fn fence_and_finish(&mut self, flows: &Flows) -> Result<Instant> {
        let lock = self.lock;
        let fenced_at = Instant::now();
        let mut finished = BTreeMap::new();
        for group in &flows.upstream {
            self.for_each(Some(group), async |stream| stream.fence(lock).await)
                .await?;
            let fenced_at = Instant::now();
            self.finish(group, &mut finished).await?;

            let has_origins = |index: &usize| {
                let original = &self.streams[*index].copy.original;
                original.config.parsed.has_origins()
            };
            let quiet_since = if group.iter().any(has_origins) {
                Instant::now()
            } else {
                fenced_at
            };
            tokio::time::sleep_until(quiet_since + REPUBLISH_DELAY).await;

            // Check for an abort before fencing the next group. After an abort, this group serves
            // again and must be able to republish into the next.
            let confirm = async || {
                self.interruption.check()?;
                lock.confirm().await
            };
            retry_with_warning(self.report, "the cut-over is waiting", confirm).await?;
        }

        // The remaining streams republish nothing, so they are fenced together.
        let mut others = flows.others.concat();
        others.sort_unstable();
        self.for_each(Some(&others), async |stream| stream.fence(lock).await)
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
            stream.copy.is_cutting_over = true;
            stream.migration.acks.borrow_mut().retains_payloads = true;
        }

        let started_at = Instant::now();
        // Pause all consumers first, then wait for their acks concurrently.
        for await_acks in [false, true] {
            let pause = async |stream: &mut ClosingStream<'_>| {
                if await_acks && stream.consumers.is_empty() {
                    return Ok(());
                }
                let deadline = if await_acks && old_side::can_pause(&stream.migration.sides.old) {
                    started_at + stream.migration.options.ack_wait
                } else {
                    Instant::now()
                };
                stream.read_consumers(deadline, true).await.map(drop)
            };
            self.for_each(None, pause).await?;
        }

        let catch_up = async |stream: &mut ClosingStream<'_>| {
            stream.refresh().await?;
            let last = stream.copy.original.state.last_seq;
            stream
                .copy
                .copy_to(&stream.migration.sides, last, None)
                .await
        };
        self.for_each(None, catch_up).await
    }

    async fn finish(&mut self, group: &[usize], finished: &mut BTreeMap<usize, u64>) -> Result<()> {
        let round = Round {
            lock: self.lock,
            finished,
            started_at: Instant::now(),
        };
        self.for_each(Some(group), async |stream| stream.finish(&round).await)
            .await?;
        for &index in group {
            finished.insert(index, self.streams[index].copy.state.last_seq);
        }
        Ok(())
    }

    /// Fails if a source may be ahead of its origin's copy, because it would then skip messages.
    async fn check_origins(&mut self, finished: &BTreeMap<usize, u64>) -> Result<()> {
        // A mirror has the same sequences on both sides.
        let has_sources =
            |stream: &ClosingStream<'_>| !stream.copy.original.config.parsed.sources.is_empty();
        let mut origins = Vec::new();
        for stream in self.streams.iter().filter(|stream| has_sources(stream)) {
            origins.extend(stream.origins.values().copied());
        }
        origins.retain(|index| has_sources(&self.streams[*index]));
        origins.sort_unstable();
        self.for_each(Some(&origins), async |origin| origin.refresh().await)
            .await?;

        for index in origins {
            let origin = &self.streams[index];
            if origin.copy.original.state.last_seq > finished[&index] {
                let text = "another stream sources it, and it still receives messages from its own \
                            sources. Stop those for the cut-over";
                return Err(origin.with_context(Failure::permanent(text)));
            }
        }
        Ok(())
    }

    /// Runs `step` with retries on the streams at `indexes` (ascending), or on all streams.
    pub(super) async fn for_each(
        &mut self,
        indexes: Option<&[usize]>,
        step: impl AsyncFn(&mut ClosingStream<'a>) -> Result<()>,
    ) -> Result<()> {
        let interruption = self.interruption;
        let step = &step;
        let has_failed = &Cell::new(false);
        let streams = self.streams.iter_mut().enumerate();
        let streams = streams.filter(|(index, _)| {
            indexes.is_none_or(|selected| selected.binary_search(index).is_ok())
        });

        let futures = streams.map(async |(_, stream)| {
            let state = "the cut-over is waiting, and Ctrl-C undoes it";
            let result = retry_with_warning(&stream.migration.report, state, async || {
                interruption.check()?;
                if has_failed.get() || stream.is_deleted {
                    return Ok(());
                }

                let result = match stream.copy.invalid_reason {
                    Some(reason) => Err(Failure::permanent(reason)),
                    None => step(stream).await,
                };
                if result.is_err() && stream.check_deletion().await {
                    return Ok(());
                }
                result
            });
            let result = result.await.inspect_err(|_| has_failed.set(true));
            result.map_err(|failure| stream.with_context(failure))
        });

        run_concurrently(REQUESTS_MAX, futures)
            .await
            .into_iter()
            .collect()
    }
}

impl<'a> ClosingStream<'a> {
    pub(super) fn new(migration: &'a Migration, copy: StreamCopy) -> ClosingStream<'a> {
        ClosingStream {
            migration,
            copy,
            origins: BTreeMap::new(),
            unfence_order: 0,
            external_origins: BTreeMap::new(),
            consumers: Vec::new(),
            moved_consumers: Vec::new(),
            finished_acks: 0,
            is_deleted: false,
            old_identity: migration.sides.old.identity_if_connected(),
        }
    }

    /// Checks whether a client has deleted the original, and updates `is_deleted`.
    async fn check_deletion(&mut self) -> bool {
        let identity = self.migration.sides.old.identity().await.ok();
        self.is_deleted = identity.is_some()
            && identity == self.old_identity
            && (self.copy.is_replaced || is_gone(self.migration, &self.copy.original).await);
        self.is_deleted
    }

    /// Stages the cut-over's verification progress for the next save.
    pub(super) fn stage_progress(&self) {
        if self.copy.invalid_reason.is_some() {
            self.migration.acks.borrow_mut().forget(self.copy.name());
        }
        let mut verified = self.migration.verified.borrow_mut();
        verified.insert(self.copy.name().to_owned(), self.copy.verified.clone());
    }

    pub(super) fn with_context(&self, failure: Failure) -> Failure {
        self.migration
            .report
            .with_account(failure.context(self.copy.name()))
    }

    /// Whether the original keeps receiving messages from a stream that is not fenced.
    pub(super) fn has_external_origin(&self) -> bool {
        let mut all_origins = self.copy.original.config.parsed.origins();
        all_origins.any(|origin| {
            let id = origins::origin_id(&origin.name, &origin.external);
            !self.origins.contains_key(&id)
        })
    }

    /// Fetches the original's current info.
    async fn fetch_original(&self) -> Result<StreamInfo> {
        let old = &self.migration.sides.old;
        old.stream_with(self.copy.name(), &Value::Null).await
    }

    async fn refresh(&mut self) -> Result<()> {
        let original = self.fetch_original().await?;
        self.copy.observe(original);
        Ok(())
    }

    /// Pauses the consumers and polls them until two readings agree, or until `deadline`. With
    /// `awaits_acks`, they must also have no pending acks. Returns the acks seen before the last
    /// reading.
    async fn read_consumers(&mut self, deadline: Instant, awaits_acks: bool) -> Result<StreamAcks> {
        let migration = self.migration;
        let stream = self.copy.name();
        let progress = |consumer: &ConsumerInfo| {
            (
                consumer.created,
                consumer.delivered,
                consumer.ack_floor,
                consumer.num_ack_pending,
            )
        };
        let is_idle = |consumer: &ConsumerInfo| {
            consumer.num_ack_pending == 0 || feeds_mirror_or_source(&consumer.config.parsed)
        };
        loop {
            if !self.consumers.iter().all(is_idle) {
                migration.flush_acks().await;
                migration.prune_acks(stream, &self.consumers);
            }

            let acks = migration.acks_of(stream);
            let latest = old_side::pause(&migration.sides.old, stream).await?;
            let previous = std::mem::replace(&mut self.consumers, latest);

            let is_stable = previous
                .iter()
                .map(progress)
                .eq(self.consumers.iter().map(progress));
            if is_stable && (!awaits_acks || self.consumers.iter().all(is_idle)) {
                return Ok(acks);
            } else if Instant::now() >= deadline {
                migration.prune_acks(stream, &self.consumers);
                return Ok(migration.acks_of(stream));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Fences the original and waits for in-flight publishes, so that clients can add no more
    /// messages.
    async fn fence(&mut self, lock: &CutOverLock<'_>) -> Result<()> {
        let old = &self.migration.sides.old;
        let copy = &mut self.copy;
        let has_foreign_fence =
            configs::fence_of(&copy.original).is_some_and(|fence| fence.epoch != lock.epoch);
        if has_foreign_fence || lock.is_stale() {
            lock.confirm().await?;
        }

        if has_foreign_fence || configs::accepts_publishes(&copy.original) {
            let fence_data = configs::FenceData::UnfenceOrder(self.unfence_order);
            let fenced = old_side::fence(old, &copy.original, lock.epoch, fence_data).await?;
            // The fence holds the creation time of the stream that was last seen under this name.
            if !has_foreign_fence && fenced.created != copy.original.created {
                copy.mark_replaced();
                return Err(Failure::transient("the stream was recreated"));
            }
            copy.observe(fenced);
        }

        if configs::fence_of(&copy.original).is_none() {
            return Ok(());
        }
        let last = old_side::await_publishes(old, &copy.original).await;
        self.refresh().await?;
        let original = &self.copy.original;
        if original.state.last_seq >= last? && !configs::accepts_publishes(original) {
            Ok(())
        } else {
            Err(Failure::transient("the stream is still accepting messages"))
        }
    }

    /// Makes the copy equal to its original, including the consumers.
    async fn finish(&mut self, round: &Round<'_>) -> Result<()> {
        let sides = &self.migration.sides;
        if configs::accepts_publishes(&self.copy.original) {
            // An application has redeclared the stream, which removed the fence.
            self.fence(round.lock).await?;
        }

        let acks = self
            .read_consumers(Instant::now() + SETTLE_TIMEOUT, false)
            .await?;
        let (earlier, mut ends) = self.await_drain(round).await?;
        self.copy.observe(earlier.clone());

        // An origin with sources of its own may have advanced, and a mirror must not be ahead.
        let last_seq = earlier.state.last_seq;
        if earlier.config.parsed.mirror.is_some()
            && let Some(origin) = self.origins.values().next()
            && let Some(&end) = round.finished.get(origin)
        {
            self.copy.copy_exactly_to(sides, last_seq.min(end)).await?;
        } else {
            self.copy.copy_to(sides, last_seq, None).await?;
        }

        let proof = self.copy.prove(sides).await?;
        self.poll_external_origins(&mut ends).await;
        let later = &self.copy.original;
        let provenance = self.copy.verified.provenance();
        // Messages that a mirror or source has received since will also reach its copy.
        let is_complete =
            later.state.last_seq == self.copy.state.last_seq || later.config.parsed.has_origins();
        if proof != Proof::Equal || !is_complete || configs::accepts_publishes(later) {
            return Err(Failure::transient("the stream keeps changing"));
        }

        let positions = origins::positions(self.migration, &earlier, later, provenance, &ends);
        let positions = positions.map_err(|origin| {
            let text = origins::unknown_position(self.migration, later.name(), origin);
            if round.started_at.elapsed() < POSITION_TIMEOUT {
                Failure::transient(text)
            } else {
                Failure::blocker(text)
            }
        })?;
        self.copy.set_sources(sides, positions).await?;

        self.finished_acks = acks.finished_count();
        self.moved_consumers = self
            .copy
            .add_consumers(sides, &self.consumers, &acks)
            .await?;
        Ok(())
    }

    /// Waits until the original has copied everything from its finished origins. Returns its info
    /// and the origins' last sequences.
    async fn await_drain(&self, round: &Round<'_>) -> Result<(StreamInfo, OriginEnds)> {
        loop {
            let waited = round.started_at.elapsed();
            let mut internal_ends = OriginEnds::new();
            for (id, index) in &self.origins {
                if let Some(&last_seq) = round.finished.get(index) {
                    let end = OriginEnd {
                        last_seq,
                        known_for: waited,
                    };
                    internal_ends.insert(id.clone(), end);
                }
            }
            let external_ends = self.external_origins.iter().map(|(id, external)| {
                let end = OriginEnd {
                    last_seq: external.last_seq,
                    known_for: external.first_seen_at.elapsed(),
                };
                (id.clone(), end)
            });
            let ends = external_ends.chain(internal_ends.clone()).collect();

            let original = self.fetch_original().await?;
            if origins::has_drained(&original, &internal_ends) || waited > DRAIN_TIMEOUT {
                return Ok((original, ends));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Polls the unmigrated origins that are needed to determine a source position. An origin that
    /// has advanced since the last poll is removed from `ends`.
    async fn poll_external_origins(&mut self, ends: &mut OriginEnds) {
        let provenance = Some(self.copy.verified.provenance());
        for source in
            origins::sources_without_position(self.migration, &self.copy.original, provenance)
        {
            let id = origins::origin_id(&source.name, &source.external);
            if self.origins.contains_key(&id) {
                continue;
            }

            let origin = origins::fetch_origin(self.migration, source).await;
            let last_seq = origin.map(|origin| origin.state.last_seq);
            let known = self.external_origins.get(&id).map(|end| end.last_seq);
            if last_seq.is_some() && last_seq == known {
                continue;
            }

            ends.remove(&id);
            self.external_origins.remove(&id);
            if let Some(last_seq) = last_seq {
                let end = ExternalEnd {
                    last_seq,
                    first_seen_at: Instant::now(),
                };
                self.external_origins.insert(id, end);
            }
        }
    }
}
