//! Admission: whether a stream takes a message, and what it remembers in order to decide. *Hot
//! path.*
//!
//! The checks are in nats-server's order. A client learns of the first mistake only, so the order
//! is a part of the protocol. They read the stream through a [`Target`], and change nothing.
//!
//! | one message | |
//! |---|---|
//! | `checks` | the checks that look at its headers and at the stored messages |
//! | `ids` | the message ids in the window for duplicates |
//! | `quota` | whether the account and the server have room for it |
//! | `counters` | message counters, which add to the last value of a subject |
//! | `rewrites` | the changed subjects under which it is stored and published again |
//! | `checked` | a message that has passed all checks, as it is stored |
//! | `acks` | the acknowledgement of a publish, as its client reads it |
//!
//! | several messages | |
//! |---|---|
//! | `headroom` | how many plain messages surely fit, so that a run needs no other checks |
//! | `batches` | atomic batches, which are stored together or not at all |
//! | `view` | the stream as a message of a batch sees it, with the messages before it |
//! | `fast` | fast batches, whose client does not wait for each answer |
//! | `backlog` | messages that wait in order for a read from a file |

mod acks;
mod backlog;
mod batches;
mod checked;
mod checks;
mod counters;
mod fast;
mod headroom;
mod ids;
mod quota;
mod rewrites;
mod view;

use super::Publication;
use super::consumers::Consumers;
use super::core::Limits;
use super::headers::{self, Name, PublishHeaders};
use super::saved::Damage;
use super::scan::Unread;
use super::timers::Schedules;
use crate::api::Server;
use crate::capacity::Shortages;
use crate::config::{self, Retention, StreamConfig};
use crate::consumer::Moment;
use crate::errors::{self, ApiError};
use crate::json::Nanos;
use acks::PublishAcks;
use batches::AtomicBatches;
use checks::{PublishChecks, SEARCH_STEPS};
use counters::Counters;
use fast::FastBatches;
use quota::Arrival;
use rewrites::Rewrites;
use std::fmt::Debug;
use trunkline_api::ledger::Cause;
use trunkline_log::buffers::KEPT_BYTES;
use trunkline_log::{Log, MESSAGE_BYTES_MAX, NewMessage, Sequence, Storage};
use view::View;

pub(super) use acks::Accepted;
pub(crate) use acks::publish_refusal;
pub(super) use backlog::Backlog;
pub(super) use batches::{Batch, BatchPosition, End};
pub(super) use checked::Checked;
pub(super) use checks::{Origin, Rollup};
pub(super) use fast::{Next, Notifier, reply_of};
pub(super) use headroom::{Headroom, Plain};
pub(super) use ids::MessageIds;
pub use quota::{BATCHES_BYTES_MAX, Quota};
pub(super) use rewrites::below;

/// What a stream keeps to check the messages that come.
#[derive(Debug)]
pub(super) struct Admission {
    pub(super) ids: MessageIds,
    /// Those of the leader, while a copy brings them.
    pub(super) copied_ids: Option<Box<MessageIds>>,
    /// The id of the last message; empty if it had none.
    pub(super) last_id: Vec<u8>,
    pub(super) rewrites: Rewrites,
    pub(super) atomic: AtomicBatches,
    pub(super) fast: FastBatches,
    pub(super) counters: Counters,
    pub(super) backlog: Backlog,
    pub(super) acks: PublishAcks,
    /// Messages refused as too busy, of which the host has not heard.
    pub(super) busy_refusals: u64,
    /// While a delete marker is being stored: why the message ends that it replaces.
    pub(super) marker_cause: Option<Cause>,
}

/// The stream that a message is for, as the checks see it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Target<'a> {
    pub(super) server: &'a Server,
    pub(super) config: &'a StreamConfig,
    pub(super) damage: &'a Damage,
    pub(super) log: &'a Log,
    pub(super) schedules: &'a Schedules,
    pub(super) consumers: &'a Consumers,
    pub(super) shortages: &'a Shortages,
    pub(super) quota: &'a Quota,
    /// Nanoseconds since the Unix epoch.
    pub(super) now: u64,
}

/// What the checks say to a message that they do not refuse.
#[derive(Debug)]
pub(super) enum Verdict<'a> {
    Store(Checked<'a>),
    /// A message with the same id was stored before.
    Duplicate(Sequence),
}

/// Why a message is not taken.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Declined {
    Refused(ApiError),
    /// Nothing has happened yet: what the checks need is on its way into memory.
    Unread,
}

/// Tokens of a stored subject. Each may take a node of 64 bytes. nats-server has no limit.
pub(super) const STORED_TOKENS_MAX: usize = 256;

/// Bytes of a message in a file: nats-server's limit.
const FILE_RECORD_BYTES_MAX: usize = 32 << 20;

/// nats-server's limit of headers.
const HEADERS_BYTES_MAX: usize = u16::MAX as usize;

impl From<ApiError> for Declined {
    fn from(error: ApiError) -> Declined {
        Declined::Refused(error)
    }
}

impl From<Unread> for Declined {
    fn from(_: Unread) -> Declined {
        Declined::Unread
    }
}

impl Declined {
    /// The refusal for a message that cannot wait.
    pub(super) fn into_error(self) -> ApiError {
        match self {
            Declined::Refused(error) => error,
            Declined::Unread => errors::STREAM_STORE_FAILED.with("the files cannot be read now"),
        }
    }
}

impl Admission {
    /// `seed` is a secret.
    pub(super) fn new(config: &StreamConfig, server: &Server, seed: u64) -> Admission {
        Admission {
            ids: MessageIds::new(seed),
            copied_ids: None,
            last_id: Vec::new(),
            rewrites: Rewrites::new(config),
            atomic: AtomicBatches::default(),
            fast: FastBatches::default(),
            counters: Counters::default(),
            backlog: Backlog::default(),
            acks: PublishAcks::new(&config.name, &server.domain),
            busy_refusals: 0,
            marker_cause: None,
        }
    }

    /// Drops the batches and the messages that wait.
    pub(super) fn forget_clients(&mut self) {
        (self.atomic, self.fast, self.backlog) = Default::default();
    }

    /// Follows a configuration that has replaced `old`.
    pub(super) fn update(&mut self, old: &StreamConfig, new: &StreamConfig) {
        self.rewrites = Rewrites::new(new);
        if old.allow_atomic && !new.allow_atomic {
            self.atomic = AtomicBatches::default();
        }
        if old.allow_batched && !new.allow_batched {
            self.fast.close_all();
        }
    }

    /// Forgets ids that have left the window, and batches without new messages.
    pub(super) fn forget_old(&mut self, config: &StreamConfig, time: Moment) {
        self.ids.forget_old(config.duplicate_window, time.wall);
        self.atomic.forget_old(time.now.nanos());
        self.fast.forget_old(time.now.nanos());
    }

    /// The date at which [`Admission::forget_old`] has work. Batches time out on the monotonic
    /// clock.
    pub(super) fn next_time(&self, config: &StreamConfig, time: Moment) -> Option<u64> {
        let date = |end: u64| {
            time.wall
                .saturating_add(end.saturating_sub(time.now.nanos()))
        };
        let id = self.ids.next_time(config.duplicate_window);
        let times = [
            id,
            self.atomic.next_time().map(date),
            self.fast.next_time().map(date),
        ];
        times.into_iter().flatten().min()
    }

    /// About the memory for ids.
    pub(super) fn ids_bytes(&self) -> usize {
        let copied = self.copied_ids.as_deref().map_or(0, MessageIds::bytes);
        self.ids.bytes() + copied + self.last_id.len()
    }

    pub(super) fn shrink(&mut self) {
        self.backlog.shrink();
        self.last_id.shrink_to(KEPT_BYTES);
    }

    /// Notes the id of a message that has got a sequence.
    #[inline]
    pub(super) fn note_stored(&mut self, checked: &Checked<'_>, sequence: Sequence, window: Nanos) {
        self.last_id.clear();
        if let Some(id) = checked.publish_headers.get(Name::Id) {
            self.last_id.extend_from_slice(id);
            if window != Nanos::ZERO {
                self.ids.insert(id, sequence, checked.time);
            }
        }
    }

    /// The message in the window for duplicates that has the same id.
    #[inline]
    pub(super) fn original(
        &self,
        target: &Target<'_>,
        publish_headers: &PublishHeaders<'_>,
    ) -> Option<Sequence> {
        let id = publish_headers.get(Name::Id)?;
        self.ids
            .find(id, target.config.duplicate_window, target.now)
    }

    /// Checks a message that is in no batch.
    #[inline]
    pub(super) fn check<'a>(
        &self,
        target: &Target<'_>,
        message: &Publication<'a>,
        publish_headers: &'a PublishHeaders<'a>,
        origin: Origin,
    ) -> Result<Verdict<'a>, Declined> {
        if message.headers.len() + message.payload.len() > target.content_bytes_max() {
            return Err(errors::STREAM_STORE_FAILED.with("message too large").into());
        }
        if target.config.sealed {
            return Err(errors::STREAM_SEALED.into());
        }
        // What the server has added to a message through an import does not count.
        let own = publish_headers
            .requester
            .map(|_| headers::stored(message.headers, publish_headers).len());
        target.check_size(own.unwrap_or(message.headers.len()) + message.payload.len())?;
        let mut has_schedule = false;
        let mut rollup = None;
        // With replicas, nats-server checks in another order. A publish that is repeated after a
        // failover then learns that it was stored, although the sequence that it expects is past.
        let has_replicas = origin.is_client() && target.config.num_replicas > 1;
        if !message.headers.is_empty() {
            let checks = target.checks(message, publish_headers);
            let original = self.original(target, publish_headers);
            let lacks_increment =
                target.config.allow_msg_counter && !publish_headers.has(Name::Increment);
            if has_replicas && (original.is_some() || lacks_increment) {
                checks.features()?;
                let first = original.ok_or(errors::MESSAGE_INCR_MISSING)?;
                return Ok(Verdict::Duplicate(first));
            }
            has_schedule = origin.is_client() && checks.check()?;
            if let Some(first) = original.filter(|_| origin != Origin::Mirror) {
                return Ok(Verdict::Duplicate(first));
            }
            if !has_replicas {
                self.check_last_id(target, publish_headers)?;
            }
            rollup = checks.rollup(origin)?;
        }
        let subject = message.subject.as_bytes();
        let value = self.counters.next(target, subject, publish_headers, None)?;
        let mut checked = Checked::new(target, message, publish_headers, rollup, has_schedule);
        if let Some(value) = value {
            checked.set_value(value.text(), &target.log.meter);
            if origin != Origin::Source {
                checked.keep_counter_sources(self.counters.sources(target.log, subject));
            }
        }
        let new = checked.message();
        // With replicas, the header that a schedule is given does not count.
        if !has_replicas || target.config.allow_msg_counter {
            target.check_stored_size(&new)?;
        }
        if new.headers.len() > HEADERS_BYTES_MAX {
            return Err(errors::STREAM_HEADER_EXCEEDS_MAXIMUM.into());
        }
        let arrival = checked.arrival(target.storage());
        target.admit(arrival.as_slice())?;
        if let Some(arrival) = arrival {
            if checked.lifetime.is_none() {
                return Err(errors::MESSAGE_TTL_INVALID.into());
            }
            let limits = Limits::of(target.config, target.damage);
            if let Some(text) =
                limits.refusal(target.log, subject, arrival.bytes, rollup.is_some())?
            {
                return Err(errors::STREAM_STORE_FAILED.with(text).into());
            }
        }
        if has_replicas {
            self.check_last_id(target, publish_headers)?;
        }
        Ok(Verdict::Store(checked))
    }

    /// Checks a message of a fast batch, whose turn it is.
    pub(super) fn check_fast<'a>(
        &self,
        target: &Target<'_>,
        message: &Publication<'a>,
        publish_headers: &'a PublishHeaders<'a>,
    ) -> Result<Checked<'a>, Declined> {
        let checked = self.check_beside(target, message, publish_headers, &mut View::default())?;
        target.admit(checked.arrival(target.storage()).as_slice())?;
        self.check_last_id(target, publish_headers)?;
        Ok(checked)
    }

    /// Checks all messages of an atomic batch. `publish_headers` are from [`Batch::headers`].
    pub(super) fn check_atomic<'a>(
        &self,
        target: &Target<'_>,
        batch: &'a Batch,
        publish_headers: &'a [PublishHeaders<'a>],
    ) -> Result<Vec<Checked<'a>>, Declined> {
        let mut view = View::default();
        let mut all = Vec::new();
        for (message, publish_headers) in batch.messages().zip(publish_headers) {
            if publish_headers.has(Name::ExpectedLastId) {
                let header = "Nats-Expected-Last-Msg-Id";
                return Err(errors::ATOMIC_PUBLISH_UNSUPPORTED_HEADER
                    .with(header)
                    .into());
            }
            all.push(self.check_beside(target, &message, publish_headers, &mut view)?);
            if view.bytes > (batch.bytes() + counters::BATCH_BYTES_MAX) as u64 {
                return Err(errors::STREAM_MESSAGE_EXCEEDS_MAXIMUM.into());
            }
        }
        let arrivals = all.iter().filter_map(|one| one.arrival(target.storage()));
        target.admit(&arrivals.collect::<Vec<_>>())?;
        Ok(all)
    }

    /// Checks a message beside those of `view`, and adds it to them.
    fn check_beside<'a>(
        &self,
        target: &Target<'_>,
        message: &Publication<'a>,
        publish_headers: &'a PublishHeaders<'a>,
        view: &mut View,
    ) -> Result<Checked<'a>, ApiError> {
        let mut checks = target.checks(message, publish_headers);
        checks.search_end = *view.search_end.get_or_insert(checks.search_end);
        let is_duplicate = self.original(target, publish_headers).is_some();
        let (rollup, has_schedule) = view.check(&checks, is_duplicate)?;
        let subject = message.subject.as_bytes();
        let before = view.value(subject);
        let value = self
            .counters
            .next(target, subject, publish_headers, before)?;
        let mut checked = Checked::new(target, message, publish_headers, rollup, has_schedule);
        if let Some(value) = &value {
            checked.set_value(value.text(), &target.log.meter);
            checked.keep_counter_sources(self.counters.sources(target.log, subject));
            target.check_stored_size(&checked.message())?;
        }
        view.add(&checked.message(), target.storage(), has_schedule, value);
        view.check_room(&checks, rollup.is_some())?;
        Ok(checked)
    }

    fn check_last_id(
        &self,
        target: &Target<'_>,
        publish_headers: &PublishHeaders<'_>,
    ) -> Result<(), ApiError> {
        let expected = publish_headers.get(Name::ExpectedLastId);
        // After a rollback, only the window knows the id of a last message that is gone.
        let is_last_in_window = |id: &[u8]| {
            let found = self
                .ids
                .find(id, target.config.duplicate_window, target.now);
            target.log.is_replicated() && found == Some(target.log.state().last)
        };
        if expected.is_some_and(|last| last != self.last_id && !is_last_in_window(last)) {
            let last = String::from_utf8_lossy(&self.last_id);
            return Err(errors::STREAM_WRONG_LAST_MSG_ID.with(last));
        }
        Ok(())
    }

    pub(super) fn check_invariants(&self, config: &StreamConfig) {
        let Admission {
            ids,
            copied_ids,
            rewrites,
            // Their limits are checked where they grow.
            atomic: _,
            fast: _,
            counters: _,
            backlog: _,
            // Any value of these is right.
            last_id: _,
            acks: _,
            busy_refusals: _,
            marker_cause: _,
        } = self;
        ids.check_invariants();
        copied_ids.iter().for_each(|it| it.check_invariants());
        let has_rewrites = config.subject_transform.is_some() || config.republish.is_some();
        assert!(
            has_rewrites || rewrites.is_empty(),
            "only the configuration rewrites subjects"
        );
    }
}

impl<'a> Target<'a> {
    /// Whether a consumer wants messages of this subject. Streams with interest retention keep no
    /// others.
    #[inline]
    pub(super) fn has_interest(&self, subject: &[u8]) -> bool {
        self.config.retention != Retention::Interest
            || self.consumers.want(subject, &self.log.meter)
            || self.damage.needs_user()
    }

    /// The subject of the schedule that a message removes. For a mirror or a source that is a
    /// rollup, which it may not allow.
    #[inline]
    fn schedule_removed_by<'b>(&self, publish_headers: &PublishHeaders<'b>) -> Option<&'b [u8]> {
        let ended = publish_headers.ended_schedule();
        ended.filter(|_| self.config.allow_msg_schedules || self.config.rollup_is_allowed())
    }

    /// What is checked of a message before its place in a batch. One that only steers its batch is
    /// not stored.
    fn check_batched(
        &self,
        message: &Publication<'_>,
        publish_headers: &PublishHeaders<'_>,
        is_stored: bool,
    ) -> Result<(), Declined> {
        if self.config.sealed {
            return Err(errors::STREAM_SEALED.into());
        }
        if message.headers.len() > HEADERS_BYTES_MAX {
            return Err(errors::STREAM_HEADER_EXCEEDS_MAXIMUM.into());
        }
        // The later checks refuse a rollup that is not valid.
        let rollup = match publish_headers.get(Name::Rollup) {
            Some(value) if value.eq_ignore_ascii_case(b"all") => Some(Rollup::All),
            Some(_) => Some(Rollup::Subject),
            None => publish_headers
                .has(Name::Schedule)
                .then_some(Rollup::Subject),
        };
        let arrival = is_stored.then(|| Arrival {
            subject: message.subject.as_bytes(),
            bytes: message.payload.len() as u64,
            rollup,
            ends: self.schedule_removed_by(publish_headers),
        });
        self.admit(arrival.as_slice())?;
        Ok(self.check_size(message.headers.len() + message.payload.len())?)
    }

    fn checks(
        &self,
        message: &'a Publication<'a>,
        publish_headers: &'a PublishHeaders<'a>,
    ) -> PublishChecks<'a> {
        PublishChecks {
            message,
            publish_headers,
            config: self.config,
            log: self.log,
            schedules: self.schedules,
            search_end: self.log.meter.after(SEARCH_STEPS),
        }
    }

    fn storage(&self) -> Storage {
        Storage::from(self.config.storage)
    }

    /// The bytes of headers and payload that the storage takes in one message.
    #[inline]
    fn content_bytes_max(&self) -> usize {
        match self.config.storage {
            config::Storage::File => FILE_RECORD_BYTES_MAX,
            config::Storage::Memory => MESSAGE_BYTES_MAX,
        }
    }

    /// Refuses a message with too many bytes of headers and payload.
    #[inline]
    fn check_size(&self, bytes: usize) -> Result<(), ApiError> {
        match usize::try_from(self.config.max_msg_size) {
            Ok(max) if bytes > max => Err(errors::STREAM_MESSAGE_EXCEEDS_MAXIMUM),
            _ => Ok(()),
        }
    }

    /// The same for a message as it is stored. The value of a counter may outgrow what clients
    /// take.
    #[inline]
    fn check_stored_size(&self, new: &NewMessage<'_>) -> Result<(), ApiError> {
        let bytes = new.headers.len() + new.payload.len();
        if self.config.allow_msg_counter && bytes > self.server.max_payload {
            return Err(errors::STREAM_MESSAGE_EXCEEDS_MAXIMUM);
        }
        self.check_size(bytes)
    }
}
