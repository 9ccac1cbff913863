//! The migration of one stream, from its *original* on the old side to its *copy* on the new side.
//!
//! | file | what it does |
//! |---|---|
//! | `configs` | derives the copy's configuration, and fences the original |
//! | `reader`, `session` | reads the original's messages; writes to the copy |
//! | `content`, `provenance` | compares the messages of both; records where messages came from |
//! | `proof` | finds the messages that the original has removed, and proves both equal |
//! | `acks`, `consumers` | tracks observed acks; derives the pending messages from them |
//! | `start` | finds where a consumer started, if its info does not show that |
//!
//! Invariant: up to its last sequence, the copy has every message that the original has. It removes
//! only messages that the original is known to have removed.

mod acks;
pub(crate) mod configs;
mod consumers;
mod content;
mod proof;
mod provenance;
mod reader;
mod session;
mod start;

use crate::client::{Side, StreamInfo};
use crate::failure::{Failure, Result};
use content::DigestRange;
use reader::Reader;
use serde_json::json;
use std::cell::Cell;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until};
use trunkline_api::config::StreamConfig;
use trunkline_api::config::filling::{FILLED, FILLING_KEY};
use trunkline_api::errors::{MIRROR_NOT_UPDATABLE, STREAM_INVALID_CONFIG};
use trunkline_api::requests::{FillOrder, FillRecord, FillShown};
use trunkline_log::Change;

pub(crate) use acks::{Acks, StreamAcks};
pub(crate) use consumers::{MovedConsumer, feeds_mirror_or_source, repeats_without_acks};
pub(crate) use content::{Difference, Verified};
pub(crate) use proof::Proof;
pub(crate) use provenance::Provenance;
pub(crate) use reader::{measure_throughput, uses_consumer};
pub(crate) use session::{PROBE_NAME, Session, internal_config, probe};

/// The two sides of one account.
pub(crate) struct Sides {
    pub(crate) old: Side,
    pub(crate) new: Side,
    pub(crate) drops_placement: bool,
    pub(crate) throttle: Rc<Throttle>,
    /// Totals for this run.
    pub(crate) copied: Cell<Copied>,
}

#[derive(Clone, Copy, Default)]
pub(crate) struct Copied {
    pub(crate) messages: u64,
    pub(crate) bytes: u64,
}

/// Rate and memory limits shared by the copies of all accounts.
pub(crate) struct Throttle {
    /// Bytes per second.
    pub(crate) rate: Cell<Option<u64>>,
    /// The time until which the bytes read so far have used up the rate limit.
    next_read_at: Cell<Instant>,
    /// `bulk` limits the concurrent bulk reads, and `gets` the message gets in flight. Both bound
    /// memory use.
    bulk: Semaphore,
    gets: Semaphore,
    gets_max: u32,
}

pub(crate) struct StreamCopy {
    /// The original's info, as last seen.
    pub(crate) original: StreamInfo,
    /// The copy's state, as last confirmed by the new side.
    pub(crate) state: FillShown,
    /// The copy's configuration. `None` if it is unknown or the copy does not exist.
    applied_config: Option<StreamConfig>,
    session: Option<Session>,
    reader: Reader,
    pub(crate) verified: Verified,
    /// The consumers are paused, so a leader election no longer restarts verification.
    pub(crate) is_cutting_over: bool,
    /// A proof (a comparison with the original, see `proof`) has failed, so the original is read
    /// only with gets and no removals are inferred.
    is_conservative: bool,
    /// An earlier copy already failed verification against the same leader.
    had_mismatch: bool,
    /// Since when the original's responses have contradicted the copy.
    contradicted_since: Option<Instant>,
    /// If set, the reason why the copy must be deleted and recreated.
    pub(crate) invalid_reason: Option<&'static str>,
    /// The copy is invalid because the old side now has a different stream of the same name.
    pub(crate) is_replaced: bool,
    proved_at: Instant,
}

/// How long contradictions are tolerated. A newly elected leader may briefly return stale
/// responses.
const CONTRADICTION_TIMEOUT: Duration = Duration::from_secs(5);
/// Time slice for copying one stream, so that all streams make progress.
const TIME_SLICE: Duration = Duration::from_secs(1);
/// Minimum time slice in round trips, because a time slice spends several of them before it reads
/// anything.
const TIME_SLICE_ROUND_TRIPS: u32 = 50;
/// Maximum number of message digests awaiting comparison.
const PENDING_DIGESTS_MAX: usize = 1 << 19;
/// Sequences reserved for messages that the old side generates itself after the cut-over, so that
/// no sequence is used on both sides.
const RESERVED_SEQUENCES: u64 = 100_000;
/// Interval between proofs while a copy has more messages than its original.
const PROOF_INTERVAL: Duration = Duration::from_secs(10);
/// Bounds on the rate limiter's burst, expressed as time. On a slow link, the upper bound is raised
/// to a few round trips.
const BURST: RangeInclusive<Duration> = Duration::from_millis(1)..=Duration::from_millis(100);

impl Throttle {
    pub(crate) fn new(rate: Option<u64>, round_trip: Duration) -> Throttle {
        let gets_max = reader::gets_max(round_trip);
        Throttle {
            rate: Cell::new(rate),
            next_read_at: Cell::new(Instant::now()),
            bulk: Semaphore::new(3),
            gets: Semaphore::new(gets_max as usize),
            gets_max,
        }
    }
}

impl Sides {
    /// Accounts for a read, and sleeps as long as the rate limit requires.
    async fn record_and_throttle(&self, messages: u64, bytes: u64) {
        let throttle = &self.throttle;
        self.copied.update(|copied| Copied {
            messages: copied.messages + messages,
            bytes: copied.bytes + bytes,
        });

        if let Some(rate) = throttle.rate.get() {
            let earliest = Instant::now() - self.max_burst();
            let cost = Duration::from_secs_f64(bytes as f64 / rate as f64);
            throttle
                .next_read_at
                .set(throttle.next_read_at.get().max(earliest) + cost);
            sleep_until(throttle.next_read_at.get()).await;
        }
    }

    /// The number of bytes that the next read may fetch. Small reads disturb the old side's clients
    /// least, and accumulated credit makes reads large enough for a slow link.
    fn allowance(&self) -> u64 {
        let credit = self.throttle.next_read_at.get().elapsed();
        let micros = credit.clamp(*BURST.start(), self.max_burst()).as_micros();
        let bytes = |rate: u64| u64::try_from(u128::from(rate) * micros / 1_000_000).ok();
        self.throttle.rate.get().and_then(bytes).unwrap_or(u64::MAX)
    }

    fn max_burst(&self) -> Duration {
        (*BURST.end()).max(4 * self.old.round_trip)
    }

    fn time_slice(&self) -> Duration {
        TIME_SLICE.max(TIME_SLICE_ROUND_TRIPS * self.old.round_trip.max(self.new.round_trip))
    }

    pub(crate) async fn delete_copy(&self, name: &str) -> Result<()> {
        // Another run may have opened the copy.
        if (self.new.stream(name).await?).is_some_and(|copy| copy.config.parsed.is_filling()) {
            self.new.delete_stream(name).await?;
        }
        Ok(())
    }
}

impl StreamCopy {
    pub(crate) fn new(original: StreamInfo) -> StreamCopy {
        StreamCopy {
            verified: Verified::new(&original),
            is_cutting_over: false,
            had_mismatch: false,
            original,
            state: FillShown::default(),
            applied_config: None,
            session: None,
            reader: Reader::default(),
            is_conservative: false,
            contradicted_since: None,
            invalid_reason: None,
            is_replaced: false,
            proved_at: Instant::now(),
        }
    }

    pub(crate) fn name(&self) -> &str {
        self.original.name()
    }

    /// Estimates the number of messages still to be copied or verified.
    pub(crate) fn lag(&self) -> u64 {
        let original = &self.original.state;
        let sequences = original.last_seq.saturating_sub(self.state.last_seq);
        let unverified = self.state.last_seq.saturating_sub(self.verified.last);
        (sequences + unverified).min(original.messages)
    }

    /// Updates the cached info of the original.
    pub(crate) fn observe(&mut self, original: StreamInfo) {
        if configs::created(&original) != configs::created(&self.original) {
            self.mark_replaced();
        }
        if !self.verified.applies_to(&original) && !self.is_cutting_over {
            self.verified = Verified::new(&original);
            self.had_mismatch = false;
        }
        self.original = original;
    }

    pub(crate) fn mark_replaced(&mut self) {
        self.invalid_reason = Some("the stream was recreated");
        self.is_replaced = true;
    }

    /// Copies for one time slice. Returns whether the copy has caught up with the original as last
    /// seen.
    pub(crate) async fn follow(&mut self, sides: &Sides) -> Result<bool> {
        if self.invalid_reason.is_some() {
            self.session = None;
            self.applied_config = None;
            sides.delete_copy(self.name()).await?;
            self.invalid_reason = None;
            self.contradicted_since = None;
            self.is_replaced = false;
            self.verified = Verified::new(&self.original);
        }

        let last = self.original.state.last_seq;
        match self.copy_to(sides, last, Some(sides.time_slice())).await {
            // The original may have removed the messages that are using up the space.
            Err(failure) if failure.is_out_of_space() && self.applied_config.is_some() => {
                self.session = Some(self.take_session(sides).await?);
                let previous = self.state.messages;
                self.prove(sides).await?;
                if self.state.messages < previous {
                    return Ok(false);
                }
                return Err(failure);
            }
            copied => copied?,
        }

        let has_surplus = self.state.messages > self.original.state.messages;
        if has_surplus && self.proved_at.elapsed() > PROOF_INTERVAL {
            self.prove(sides).await?;
        }
        Ok(self.state.last_seq >= last && self.is_verified())
    }

    /// Copies messages up to at least `last`, for at most `time_slice` if it is given.
    pub(crate) async fn copy_to(
        &mut self,
        sides: &Sides,
        last: u64,
        time_slice: Option<Duration>,
    ) -> Result<()> {
        self.copy(sides, last, time_slice, !self.is_conservative)
            .await
    }

    pub(crate) async fn copy_exactly_to(&mut self, sides: &Sides, last: u64) -> Result<()> {
        // Bulk reads are not allowed, because they may go beyond `last`.
        self.copy(sides, last, None, false).await
    }

    async fn copy(
        &mut self,
        sides: &Sides,
        last: u64,
        time_slice: Option<Duration>,
        allows_bulk: bool,
    ) -> Result<()> {
        self.apply_config(sides).await?;
        if !self.is_verified() {
            self.verify(sides, time_slice).await?;
            if !self.is_verified() {
                return Ok(());
            }
        }

        let first = self.original.state.first_seq;
        let has_removed_prefix = self.state.messages > 0 && self.state.first_seq < first;
        if self.state.last_seq >= last && !has_removed_prefix {
            return Ok(());
        }

        // After a failure it is unknown which records arrived, so the session is dropped.
        let mut session = self.take_session(sides).await?;
        if !self.is_verified() {
            self.session = Some(session);
            return Err(Failure::transient("another run has written to the copy"));
        }

        let mut position = self.state.last_seq;
        if has_removed_prefix {
            session.write(&FillRecord::Change(Change::Remove(0, first - 1)));
        }
        if position < last {
            self.check_history(sides).await?;
        }

        let is_bulk =
            last.saturating_sub(position.max(first)) > reader::GET_RANGE_MAX && allows_bulk;
        let _permit = if is_bulk {
            sides.throttle.bulk.acquire().await.ok()
        } else {
            None
        };

        let started_at = Instant::now();
        // With a per-subject limit, let each message evict older ones in the copy, as it did in the
        // original.
        let replaces =
            self.original.config.parsed.max_msgs_per_subject > 0 && !self.is_conservative;
        let should_continue = |position: u64| {
            position < last && time_slice.is_none_or(|time_slice| started_at.elapsed() < time_slice)
        };
        loop {
            let first = position + 1;
            let mut digests = Vec::new();
            let mut provenance = Provenance::default();
            while should_continue(position) && digests.len() < PENDING_DIGESTS_MAX {
                let batch = (self.reader).read(
                    sides,
                    &self.original,
                    position + 1,
                    last,
                    is_bulk,
                    replaces,
                );
                let batch = batch.await?;
                session.send(&batch.records).await?;
                sides
                    .record_and_throttle(batch.messages, batch.records.len() as u64)
                    .await;
                digests.extend(batch.digests);
                provenance.merge(batch.provenance);
                position = batch.last;
            }

            self.commit(session).await?;
            let range = DigestRange {
                first,
                last: position,
                digests: &digests,
                may_be_replaced: replaces,
            };
            if range.first_difference(sides, self.name()).await?.is_some() {
                return self.handle_mismatch();
            }
            self.verified.last = position;
            self.verified.sightings.merge(provenance);
            if !should_continue(position) {
                return Ok(());
            }
            session = self.take_session(sides).await?;
        }
    }

    pub(crate) async fn set_sources(
        &mut self,
        sides: &Sides,
        positions: Vec<(String, u64)>,
    ) -> Result<()> {
        if positions.is_empty() {
            return Ok(());
        }
        let mut session = self.take_session(sides).await?;
        for (key, position) in positions {
            session.write_order(FillOrder::Source { key, position });
        }
        self.commit(session).await
    }

    /// The number of messages that the original may still generate itself. A watcher that switches
    /// late resumes after the last sequence it received, so the copy must not reuse those
    /// sequences.
    pub(crate) fn reserved_sequences(&self, has_external_origin: bool) -> u64 {
        let config = &self.original.config.parsed;
        let has_markers = config.subject_delete_marker_ttl.0 > 0;
        if config.mirror.is_some() || config.sealed {
            0
        } else if config.allow_msg_schedules || has_external_origin {
            RESERVED_SEQUENCES + self.state.messages
        } else if has_markers {
            self.state.messages
        } else {
            0
        }
    }

    /// Opens the copy to clients. New messages get sequences after `last`.
    pub(crate) async fn open(&self, sides: &Sides, last: u64) -> Result<()> {
        if last > self.state.last_seq
            && let Some(copy) = sides.new.stream(self.name()).await?
            && copy.config.parsed.is_filling()
            && copy.state.last_seq >= self.state.last_seq
        {
            let mut session = Session::start(&sides.new, self.name()).await?;
            session.write_order(FillOrder::Reserve { last });
            session.finish().await?;
        }

        let mut config = configs::copy_config(&self.original, sides);
        config
            .metadata
            .insert(FILLING_KEY.to_owned(), FILLED.to_owned());
        config.sealed = self.original.config.parsed.sealed;
        let request = format!("STREAM.UPDATE.{}", self.name());
        let opened: StreamInfo = sides.new.request(&request, &json!(config)).await?;
        if opened.state.last_seq < self.state.last_seq {
            Err(Failure::permanent(
                "the new side has lost the stream's messages in a restart",
            ))
        } else {
            Ok(())
        }
    }

    /// Creates the copy, or updates it to the original's current configuration.
    async fn apply_config(&mut self, sides: &Sides) -> Result<()> {
        let desired = configs::copy_config(&self.original, sides);
        let name = self.name().to_owned();
        if self.applied_config.as_ref() == Some(&desired) && self.session.is_some() {
            return Ok(());
        }
        if let Some(reason) = &self.original.config.strict_error {
            return Err(Failure::permanent(format!(
                "Trunkline lacks a setting: {reason}"
            )));
        }

        let verb = match sides.new.stream(&name).await? {
            None => Some("CREATE"),
            Some(copy) if !copy.config.parsed.is_filling() => {
                return Err(Failure::permanent(
                    "the stream is open on the new side; another run may have cut it over",
                ));
            }
            Some(copy) => {
                let limits =
                    [&copy.config.parsed, &desired].map(|config| config.max_msgs_per_subject);
                let limit_was_raised = limits[0] > 0 && !(1..=limits[0]).contains(&limits[1]);
                if limit_was_raised && !self.is_conservative {
                    return self.invalidate("the stream keeps more messages of a subject now");
                }
                (configs::strip_server_metadata(copy.config.parsed) != desired).then_some("UPDATE")
            }
        };

        if let Some(verb) = verb {
            let request = format!("STREAM.{verb}.{name}");
            match sides.new.execute(&request, &json!(desired)).await {
                Err(failure)
                    if verb == "UPDATE"
                        && (failure.is_api_error(&STREAM_INVALID_CONFIG)
                            || failure.is_api_error(&MIRROR_NOT_UPDATABLE)) =>
                {
                    return self.invalidate(
                        "the stream's new configuration cannot be applied to the copy",
                    );
                }
                result => result?,
            }
        }

        self.applied_config = Some(desired);
        self.session = Some(self.take_session(sides).await?);
        Ok(())
    }

    async fn take_session(&mut self, sides: &Sides) -> Result<Session> {
        if let Some(session) = self.session.take().filter(Session::is_fresh) {
            return Ok(session);
        }
        let session = Session::start(&sides.new, self.name()).await?;
        self.state = session.state.clone();
        if self.state.last_seq < self.verified.last {
            // The new side has lost messages, for example those of a memory stream.
            self.verified = Verified::new(&self.original);
        }
        Ok(session)
    }

    /// Waits until all written records are durable.
    async fn commit(&mut self, mut session: Session) -> Result<()> {
        session.finish().await?;
        self.state = session.state.clone();
        self.session = Some(session);
        Ok(())
    }

    /// Handles a response of the original that contradicts the copy. Invalidates the copy if that
    /// persists.
    fn handle_contradiction<T>(&mut self, reason: &'static str) -> Result<T> {
        let since = self.contradicted_since.get_or_insert_with(Instant::now);
        if since.elapsed() < CONTRADICTION_TIMEOUT {
            Err(Failure::transient(reason))
        } else if self.is_conservative {
            Err(Failure::permanent(format!(
                "{reason}, also in a second copy"
            )))
        } else {
            self.is_conservative = true;
            self.invalidate(reason)
        }
    }

    fn invalidate<T>(&mut self, reason: &'static str) -> Result<T> {
        self.invalid_reason = Some(reason);
        Err(Failure::transient(format!(
            "{reason}, so it is copied again"
        )))
    }
}
