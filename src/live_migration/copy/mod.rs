//! One stream on its way: its original on the old side, and its copy on the new one.
//!
//! | file | what it does |
//! |---|---|
//! | `configs` | the copy's configuration, and the fence in the original's |
//! | `reader`, `session` | reads the original's messages; writes into the copy |
//! | `proof` | finds what the original has removed, and shows that the two are equal |
//! | `acks`, `consumers` | the acks that were seen; the pending messages that follow from them |
//!
//! Invariant: up to its last sequence, the copy has each message that the original has. It removes
//! only what the original is known to have removed.

mod acks;
pub(crate) mod configs;
mod consumers;
mod proof;
mod reader;
mod session;

use crate::client::{Side, StreamInfo};
use crate::failure::{Failure, Result, unless_absent};
use reader::Reader;
use serde_json::{Value, json};
use session::Session;
use std::cell::Cell;
use std::ops::RangeInclusive;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until};
use trunkline_api::config::StreamConfig;
use trunkline_api::config::filling::{FILLED, FILLING_KEY};
use trunkline_api::errors::{MIRROR_NOT_UPDATABLE, STREAM_INVALID_CONFIG, STREAM_NOT_FOUND};
use trunkline_api::requests::{FillOrder, FillRecord, FillShown};
use trunkline_log::Change;

pub(crate) use acks::{Acks, StreamAcks};
pub(crate) use consumers::{MovedConsumer, is_feed, moves};
pub(crate) use proof::Proof;
pub(crate) use reader::{bytes_a_second, uses_consumer};
pub(crate) use session::{PROBE_NAME, probe};

/// The two sides, and the limits on rate and memory that all copies share.
pub(crate) struct Sides {
    pub(crate) old: Side,
    pub(crate) new: Side,
    pub(crate) keeps_placement: bool,
    /// Bytes a second.
    pub(crate) rate: Cell<Option<u64>>,
    /// When the bytes that were read so far are paid for.
    paid_at: Cell<Instant>,
    /// These two bound the memory: the streams that a consumer reads, and the gets on their way.
    bulk: Semaphore,
    gets: Semaphore,
    /// Messages and bytes that this run has copied.
    pub(crate) copied: Cell<(u64, u64)>,
}

pub(crate) struct StreamCopy {
    /// As last seen.
    pub(crate) original: StreamInfo,
    /// As the new side has last confirmed it.
    pub(crate) state: FillShown,
    /// The configuration that the copy has. `None` if that is not known, or there is no copy.
    applied: Option<StreamConfig>,
    session: Option<Session>,
    reader: Reader,
    /// A proof has failed, so it reads only from the original's leader, and infers no removal.
    is_careful: bool,
    /// Since when the original's answers have said that the copy is wrong.
    doubted_since: Option<Instant>,
    /// It must be deleted and made again, for this reason.
    pub(crate) is_void: Option<&'static str>,
    compared_at: Instant,
}

/// A server that has just been elected may give stale answers, but not for so long.
const DOUBT_MAX: Duration = Duration::from_secs(5);
/// A stream's turn ends after this time, so that all streams make progress.
const TURN: Duration = Duration::from_secs(1);
/// While a copy has more messages than its original, they are compared so often.
const COMPARE_EVERY: Duration = Duration::from_secs(10);
/// With a limited rate, one read may spend the bytes of so much time.
const CREDIT: RangeInclusive<Duration> = Duration::from_millis(1)..=Duration::from_millis(100);

impl Sides {
    pub(crate) fn new(old: Side, new: Side, keeps_placement: bool, rate: Option<u64>) -> Sides {
        Sides {
            old,
            new,
            keeps_placement,
            rate: Cell::new(rate),
            paid_at: Cell::new(Instant::now()),
            bulk: Semaphore::new(3),
            gets: Semaphore::new(reader::GETS_MAX as usize),
            copied: Cell::new((0, 0)),
        }
    }

    /// Counts what was read, and waits as long as the rate demands.
    async fn pay(&self, messages: u64, bytes: u64) {
        let before = self.copied.get();
        self.copied.set((before.0 + messages, before.1 + bytes));
        if let Some(rate) = self.rate.get() {
            let earliest = Instant::now() - *CREDIT.end();
            let price = Duration::from_secs_f64(bytes as f64 / rate as f64);
            self.paid_at.set(self.paid_at.get().max(earliest) + price);
            sleep_until(self.paid_at.get()).await;
        }
    }

    /// The bytes that the next read may bring. Small reads delay the old side's clients least, and
    /// the credit makes them as large as a slow round trip needs.
    fn allowance(&self) -> u64 {
        let credit = self.paid_at.get().elapsed();
        let micros = credit.clamp(*CREDIT.start(), *CREDIT.end()).subsec_micros();
        let bytes = |rate: u64| rate.saturating_mul(micros.into()) / 1_000_000;
        self.rate.get().map_or(u64::MAX, bytes)
    }

    pub(crate) async fn delete_copy(&self, name: &str) -> Result<()> {
        // Another run may have opened it.
        if (self.new.stream(name).await?).is_some_and(|it| it.config.known.is_filling()) {
            let deleted = self
                .new
                .order(&format!("STREAM.DELETE.{name}"), &Value::Null)
                .await;
            unless_absent(deleted, &STREAM_NOT_FOUND)?;
        }
        Ok(())
    }
}

impl StreamCopy {
    pub(crate) fn new(original: StreamInfo) -> StreamCopy {
        StreamCopy {
            original,
            state: FillShown::default(),
            applied: None,
            session: None,
            reader: Reader::default(),
            is_careful: false,
            doubted_since: None,
            is_void: None,
            compared_at: Instant::now(),
        }
    }

    pub(crate) fn name(&self) -> &str {
        self.original.name()
    }

    /// About the messages that it lacks.
    pub(crate) fn lag(&self) -> u64 {
        let original = &self.original.state;
        let sequences = original.last_seq.saturating_sub(self.state.last_seq);
        sequences.min(original.messages)
    }

    /// Takes newer facts about the original.
    pub(crate) fn observe(&mut self, original: StreamInfo) {
        if configs::created(&original) != configs::created(&self.original) {
            self.is_void = Some("the stream was created anew");
        }
        self.original = original;
    }

    /// Does one turn of following. Returns whether it has all that the original had when last seen.
    pub(crate) async fn follow(&mut self, sides: &Sides) -> Result<bool> {
        if self.is_void.is_some() {
            (self.session, self.applied) = (None, None);
            sides.delete_copy(self.name()).await?;
            (self.is_void, self.doubted_since) = (None, None);
        }
        let last = self.original.state.last_seq;
        self.copy_to(sides, last, Some(TURN)).await?;
        let has_surplus = self.state.messages > self.original.state.messages;
        if self.state.last_seq >= last && has_surplus && self.compared_at.elapsed() > COMPARE_EVERY
        {
            self.prove(sides).await?;
        }
        Ok(self.state.last_seq >= last)
    }

    /// Copies the messages up to `last` and perhaps further, or for the time of `turn`.
    pub(crate) async fn copy_to(
        &mut self,
        sides: &Sides,
        last: u64,
        turn: Option<Duration>,
    ) -> Result<()> {
        self.copy(sides, last, turn, !self.is_careful).await
    }

    pub(crate) async fn copy_exactly_to(&mut self, sides: &Sides, last: u64) -> Result<()> {
        self.copy(sides, last, None, false).await
    }

    async fn copy(
        &mut self,
        sides: &Sides,
        last: u64,
        turn: Option<Duration>,
        allows_bulk: bool,
    ) -> Result<()> {
        self.apply_config(sides).await?;
        let first = self.original.state.first_seq;
        let has_removed = self.state.messages > 0 && self.state.first_seq < first;
        if self.state.last_seq >= last && !has_removed {
            return Ok(());
        }
        // After a failure it is not known what has arrived, so the session is dropped.
        let mut session = self.take_session(sides).await?;
        let mut position = self.state.last_seq;
        if has_removed {
            session.write(&FillRecord::Change(Change::Remove(0, first - 1)));
        }
        if position < last {
            self.check_history(sides).await?;
        }
        let is_bulk = last.saturating_sub(position.max(first)) > reader::FEW && allows_bulk;
        let _permit = match is_bulk {
            true => sides.bulk.acquire().await.ok(),
            false => None,
        };
        let began = Instant::now();
        let replaces = self.original.config.known.max_msgs_per_subject == 1 && !self.is_careful;
        while position < last && turn.is_none_or(|turn| began.elapsed() < turn) {
            let range = (position + 1, last);
            let batch = (self.reader).read(sides, &self.original, range, is_bulk, replaces);
            let batch = batch.await?;
            session.send(&batch.records).await?;
            sides.pay(batch.messages, batch.records.len() as u64).await;
            position = batch.last;
        }
        self.commit(session).await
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
            session.write(&FillRecord::Order(Box::new(FillOrder::Source {
                key,
                position,
            })));
        }
        self.commit(session).await
    }

    /// Lets the copy serve.
    pub(crate) async fn open(&self, sides: &Sides) -> Result<()> {
        let mut config = configs::of_copy(&self.original, sides);
        config
            .metadata
            .insert(FILLING_KEY.to_owned(), FILLED.to_owned());
        config.sealed = self.original.config.known.sealed;
        let request = format!("STREAM.UPDATE.{}", self.name());
        let opened: StreamInfo = sides.new.ask(&request, &json!(config)).await?;
        match opened.state.last_seq < self.state.last_seq {
            true => Err(Failure::lasting(
                "the new side has lost the stream's messages in a restart",
            )),
            false => Ok(()),
        }
    }

    /// Creates the copy, or gives it the original's present configuration.
    async fn apply_config(&mut self, sides: &Sides) -> Result<()> {
        let (wanted, name) = (
            configs::of_copy(&self.original, sides),
            self.name().to_owned(),
        );
        if self.applied.as_ref() == Some(&wanted) && self.session.is_some() {
            return Ok(());
        }
        if let Some(why) = &self.original.config.unknown {
            return Err(Failure::lasting(format!(
                "Trunkline lacks a setting: {why}"
            )));
        }
        let verb = match sides.new.stream(&name).await? {
            None => Some("CREATE"),
            Some(copy) if !copy.config.known.is_filling() => {
                return Err(Failure::lasting("the stream is open on the new side"));
            }
            Some(copy) => {
                let limits = [&copy.config.known, &wanted].map(|it| it.max_msgs_per_subject);
                if limits[0] == 1 && limits[1] != 1 && !self.is_careful {
                    return self.void("the stream keeps more messages of a subject now");
                }
                (configs::as_asked_for(copy.config.known) != wanted).then_some("UPDATE")
            }
        };
        if let Some(verb) = verb {
            match sides
                .new
                .order(&format!("STREAM.{verb}.{name}"), &json!(wanted))
                .await
            {
                Err(it)
                    if verb == "UPDATE"
                        && (it.is(&STREAM_INVALID_CONFIG) || it.is(&MIRROR_NOT_UPDATABLE)) =>
                {
                    return self.void("the copy cannot take the stream's new configuration");
                }
                result => result?,
            }
        }
        self.applied = Some(wanted);
        self.session = Some(self.take_session(sides).await?);
        Ok(())
    }

    async fn take_session(&mut self, sides: &Sides) -> Result<Session> {
        if let Some(session) = self.session.take().filter(Session::is_fresh) {
            return Ok(session);
        }
        let session = Session::begin(&sides.new, self.name()).await?;
        self.state = session.state.clone();
        Ok(session)
    }

    /// Waits until all that was written is durable.
    async fn commit(&mut self, mut session: Session) -> Result<()> {
        session.finish().await?;
        (self.state, self.session) = (session.state.clone(), Some(session));
        Ok(())
    }

    /// Notices an original that has lost its last messages, and has used their sequences again.
    async fn check_history(&mut self, sides: &Sides) -> Result<()> {
        let (own, first) = (&self.state, &self.original.state);
        if own.messages == 0 {
            return Ok(());
        }
        let last = sides.old.message(self.name(), own.last_seq, false).await?;
        let first =
            (first.messages > 0 && first.first_seq <= own.last_seq).then_some(first.first_ts);
        let mut times = last.map(|it| it.time).into_iter().chain(first);
        match times.any(|it| u64::try_from(it.nanos()).is_ok_and(|it| it > own.last_time)) {
            true => self.void("the stream has used sequences again"),
            false => Ok(()),
        }
    }

    /// The original's answers contradict the copy. If they go on doing so, the copy is void.
    fn doubt<T>(&mut self, why: &'static str) -> Result<T> {
        match self
            .doubted_since
            .get_or_insert_with(Instant::now)
            .elapsed()
            < DOUBT_MAX
        {
            true => Err(Failure::passing(why)),
            false if self.is_careful => {
                Err(Failure::lasting(format!("{why}, also in a second copy")))
            }
            false => {
                self.is_careful = true;
                self.void(why)
            }
        }
    }

    fn void<T>(&mut self, why: &'static str) -> Result<T> {
        self.is_void = Some(why);
        Err(Failure::passing(format!("{why}, so it is copied again")))
    }
}
