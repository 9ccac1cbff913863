//! Admission control: decides whether a stream accepts a message, and keeps the state needed for
//! that. *Hot path.*
//!
//! The checks run in nats-server's order. A client only sees the first error, so the order is part
//! of the protocol. The checks read the stream through an [`AdmissionContext`], and change nothing.
//!
//! | one message | |
//! |---|---|
//! | `checks` | the checks on its headers and against the stored messages |
//! | `ids` | the message IDs in the duplicate window |
//! | `quota` | whether the account and the server have capacity for it |
//! | `counters` | message counters, which add to a subject's previous value |
//! | `rewrites` | the subject transforms for storing and republishing |
//! | `checked` | a message that has passed all checks, ready to be stored |
//! | `acks` | formats publish acks |
//!
//! | several messages | |
//! |---|---|
//! | `headroom` | how many plain messages certainly fit, so that they can skip the other checks |
//! | `batches` | atomic batches, which are stored together or not at all |
//! | `view` | the stream as a message of a batch sees it, including the batch's earlier messages |
//! | `fast` | fast batches, whose client does not wait for each ack |
//! | `backlog` | messages queued behind a file read |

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
pub(crate) use acks::publish_error_ack;
pub(super) use backlog::Backlog;
pub(super) use batches::{Batch, BatchPosition, End};
pub(super) use checked::Checked;
pub(super) use checks::{Origin, Rollup};
pub(super) use fast::{Next, Notifier, reply_of};
pub(super) use headroom::{Headroom, Plain};
pub(super) use ids::MessageIds;
pub use quota::{BATCHES_BYTES_MAX, Quota};
pub(super) use rewrites::below;

/// The state that a stream needs to check incoming messages.
#[derive(Debug)]
pub(super) struct Admission {
    pub(super) ids: MessageIds,
    /// The leader's IDs, while they are being received in a Raft snapshot.
    pub(super) copied_ids: Option<Box<MessageIds>>,
    /// The ID of the last message, or empty if it had none.
    pub(super) last_id: Vec<u8>,
    pub(super) rewrites: Rewrites,
    pub(super) atomic: AtomicBatches,
    pub(super) fast: FastBatches,
    pub(super) counters: Counters,
    pub(super) backlog: Backlog,
    pub(super) acks: PublishAcks,
    /// The number of messages that were rejected because the stream was too busy, and that have not
    /// been counted in the account's stats yet.
    pub(super) busy_refusals: u64,
    /// While a delete marker is being stored: why the message that it replaces is removed.
    pub(super) marker_cause: Option<Cause>,
}

/// A read-only view of the stream, for the checks.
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

/// The result for a message that the checks do not reject.
#[derive(Debug)]
pub(super) enum Verdict<'a> {
    Store(Checked<'a>),
    /// A message with the same ID was already stored.
    Duplicate(Sequence),
}

/// Why a message was not accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Declined {
    Refused(ApiError),
    /// The checks need data that is still being read. Nothing has changed yet.
    Unread,
}

/// Maximum number of tokens in a stored subject. Each token may need a 64-byte node in the subject
/// index. nats-server has no limit.
pub(super) const STORED_TOKENS_MAX: usize = 256;

/// Maximum size of a message in file storage, as in nats-server.
const FILE_RECORD_BYTES_MAX: usize = 32 << 20;

/// Maximum size of a message's headers, as in nats-server.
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
    /// Converts to an error, for a message that cannot wait for a read.
    pub(super) fn into_error(self) -> ApiError {
        match self {
            Declined::Refused(error) => error,
            Declined::Unread => errors::STREAM_STORE_FAILED.with("the files cannot be read now"),
        }
    }
}

impl Admission {
    /// Creates the admission state of a stream. `seed` keys the hashes of message IDs, and must be
    /// secret.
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

    /// Drops all open batches and queued messages.
    pub(super) fn forget_clients(&mut self) {
        (self.atomic, self.fast, self.backlog) = Default::default();
    }

    /// Applies a configuration update.
    pub(super) fn update(&mut self, old: &StreamConfig, new: &StreamConfig) {
        self.rewrites = Rewrites::new(new);
        if old.allow_atomic && !new.allow_atomic {
            self.atomic = AtomicBatches::default();
        }
        if old.allow_batched && !new.allow_batched {
            self.fast.close_all();
        }
    }

    /// Drops the IDs that have left the window, and the batches that have timed out.
    pub(super) fn expire_old(&mut self, config: &StreamConfig, time: Moment) {
        self.ids.expire_old(config.duplicate_window, time.wall);
        self.atomic.expire_old(time.now.nanos());
        self.fast.expire_old(time.now.nanos());
    }

    /// Returns the wall-clock time at which [`Admission::expire_old`] next has work. Batches time
    /// out on the monotonic clock.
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

    /// Returns the approximate memory used by IDs.
    pub(super) fn ids_bytes(&self) -> usize {
        let copied = self.copied_ids.as_deref().map_or(0, MessageIds::bytes);
        self.ids.bytes() + copied + self.last_id.len()
    }

    pub(super) fn shrink(&mut self) {
        self.backlog.shrink();
        self.last_id.shrink_to(KEPT_BYTES);
    }

    /// Records the ID of a message that was assigned a sequence.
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

    /// Returns the sequence of the message in the duplicate window that has the same ID.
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

    /// Checks a message that is not part of a batch.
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
        // Headers that the server added for an import do not count towards the size.
        let own = publish_headers
            .requester
            .map(|_| headers::stored(message.headers, publish_headers).len());
        target.check_size(own.unwrap_or(message.headers.len()) + message.payload.len())?;
        let mut has_schedule = false;
        let mut rollup = None;
        // For replicated streams, nats-server checks in a different order. It checks for duplicates
        // first. A publish that is retried after a failover then learns that it was stored, even
        // though its expected sequence is stale.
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
        // For replicated streams, the header added to a scheduled message does not count.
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

    /// Checks the next message of a fast batch.
    pub(super) fn check_fast<'a>(
        &self,
        target: &Target<'_>,
        message: &Publication<'a>,
        publish_headers: &'a PublishHeaders<'a>,
    ) -> Result<Checked<'a>, Declined> {
        let checked =
            self.check_in_batch(target, message, publish_headers, &mut View::default())?;
        target.admit(checked.arrival(target.storage()).as_slice())?;
        self.check_last_id(target, publish_headers)?;
        Ok(checked)
    }

    /// Checks all messages of an atomic batch. `publish_headers` comes from [`Batch::headers`].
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
            all.push(self.check_in_batch(target, &message, publish_headers, &mut view)?);
            if view.bytes > (batch.bytes() + counters::BATCH_BYTES_MAX) as u64 {
                return Err(errors::STREAM_MESSAGE_EXCEEDS_MAXIMUM.into());
            }
        }
        let arrivals = all.iter().filter_map(|one| one.arrival(target.storage()));
        target.admit(&arrivals.collect::<Vec<_>>())?;
        Ok(all)
    }

    /// Checks a message as if those in `view` were already stored, and adds it to `view`.
    fn check_in_batch<'a>(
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
        // After a rollback, only the duplicate window knows the ID of a last message that was
        // removed.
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
            // Any value is valid for these.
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
    /// Whether the stream should keep a message on this subject. With interest retention, it only
    /// does so if a consumer wants it.
    #[inline]
    pub(super) fn has_interest(&self, subject: &[u8]) -> bool {
        self.config.retention != Retention::Interest
            || self.consumers.want(subject, &self.log.meter)
            || self.damage.needs_user()
    }

    /// Returns the subject of the schedule that a message cancels. On a stream without schedules,
    /// such as a mirror, cancelling amounts to a rollup, so it only applies if rollups are allowed.
    #[inline]
    fn schedule_removed_by<'b>(&self, publish_headers: &PublishHeaders<'b>) -> Option<&'b [u8]> {
        let ended = publish_headers.ended_schedule();
        ended.filter(|_| self.config.allow_msg_schedules || self.config.rollup_is_allowed())
    }

    /// Runs the checks that precede the batch-specific ones. `is_stored` is `false` for a message
    /// that only controls its batch.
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
        // The later checks reject an invalid rollup.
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

    /// Returns the maximum size of headers and payload that the storage accepts in one message.
    #[inline]
    fn content_bytes_max(&self) -> usize {
        match self.config.storage {
            config::Storage::File => FILE_RECORD_BYTES_MAX,
            config::Storage::Memory => MESSAGE_BYTES_MAX,
        }
    }

    /// Rejects a message whose headers and payload exceed `max_msg_size`.
    #[inline]
    fn check_size(&self, bytes: usize) -> Result<(), ApiError> {
        match usize::try_from(self.config.max_msg_size) {
            Ok(max) if bytes > max => Err(errors::STREAM_MESSAGE_EXCEEDS_MAXIMUM),
            _ => Ok(()),
        }
    }

    /// Checks the size of a message as it is stored. A counter's value may outgrow what clients can
    /// receive.
    #[inline]
    fn check_stored_size(&self, new: &NewMessage<'_>) -> Result<(), ApiError> {
        let bytes = new.headers.len() + new.payload.len();
        if self.config.allow_msg_counter && bytes > self.server.max_payload {
            return Err(errors::STREAM_MESSAGE_EXCEEDS_MAXIMUM);
        }
        self.check_size(bytes)
    }
}
