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
//! | `removed_ids` | saves the IDs of removed messages in the log |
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
mod removed_ids;
mod rewrites;
mod view;

use super::Publication;
use super::consumers::Consumers;
use super::core::Limits;
use super::headers::{self, HeaderName, PublishHeaders};
use super::saved::Damage;
use super::scan::NeedsRead;
use super::timers::Schedules;
use crate::api::Server;
use crate::capacity::Shortages;
use crate::config::{self, Retention, StreamConfig};
use crate::consumer::Moment;
use crate::errors::{self, ApiError};
use crate::json::Nanos;
use acks::PublishAcks;
use batches::AtomicBatches;
use checks::{MAX_SEARCH_STEPS, PublishChecks};
use counters::Counters;
use fast::FastBatches;
use quota::Arrival;
use removed_ids::RemovedIds;
use rewrites::Rewrites;
use std::fmt::Debug;
use trunkline_base::subject::Subject;
use trunkline_log::buffers::IDLE_CAPACITY_BYTES;
use trunkline_log::{Log, MESSAGE_BYTES_MAX, NewMessage, Sequence, Storage};
use view::BatchView;

pub(super) use acks::PublishOutcome;
pub(crate) use acks::publish_error_ack;
pub(super) use backlog::Backlog;
pub(super) use batches::{Batch, BatchPosition, CommitKind};
pub(super) use checked::CheckedMessage;
pub(super) use checks::{MessageOrigin, Rollup};
pub(super) use fast::{BatchStatus, Notifier, fast_batch_reply};
pub(super) use headroom::{Headroom, PlainMessage};
pub(super) use ids::MessageIds;
pub use quota::{BATCHES_BYTES_MAX, Quota};
pub(super) use removed_ids::{IdExport, IdImport};
pub(super) use rewrites::random_below;

/// The state that a stream needs to check incoming messages.
#[derive(Debug)]
pub(super) struct Admission {
    pub(super) ids: MessageIds,
    pub(super) removed_ids: RemovedIds,
    /// The leader's IDs, while they are being received in a Raft snapshot.
    pub(super) snapshot_ids: Option<Box<MessageIds>>,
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
    pub(super) busy_rejections: u64,
}

/// A read-only view of the stream, for the checks.
#[derive(Clone, Copy, Debug)]
pub(super) struct AdmissionContext<'a> {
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
    Store(CheckedMessage<'a>),
    /// A message with the same ID was already stored.
    Duplicate(Sequence),
}

/// Why a message was not accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum NotAccepted {
    Rejected(ApiError),
    /// The checks need data that is still being read. Nothing has changed yet.
    NeedsRead,
}

/// Selects between the two orders in which nats-server checks a message outside a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CheckOrder {
    Standard,
    /// For a client's publish to a replicated stream. It differs from the standard order as
    /// follows:
    /// - A duplicate is detected first. A publish that is retried after a failover then learns that
    ///   it was stored, even though its expected sequence is stale.
    /// - A counter's missing increment is detected next.
    /// - The size is not checked again after adding headers, except for a counter.
    /// - The expected last ID is checked last.
    Replicated,
}

/// Maximum number of tokens in a stored subject. Each token may need a 64-byte node in the subject
/// index. nats-server has no limit.
pub(super) const STORED_TOKENS_MAX: usize = 256;

/// Maximum size of a message in file storage, as in nats-server.
const FILE_RECORD_BYTES_MAX: usize = 32 << 20;

/// Maximum size of a message's headers, as in nats-server.
const HEADERS_BYTES_MAX: usize = u16::MAX as usize;

/// Whether a subject exceeds [`STORED_TOKENS_MAX`].
#[inline]
pub(super) fn has_too_many_tokens(subject: Subject<'_>) -> bool {
    // Counting is only necessary if the subject has more bytes than the token limit.
    let is_long = subject.as_bytes().len() > STORED_TOKENS_MAX;
    is_long && subject.tokens().nth(STORED_TOKENS_MAX).is_some()
}

impl From<ApiError> for NotAccepted {
    fn from(error: ApiError) -> NotAccepted {
        NotAccepted::Rejected(error)
    }
}

impl From<NeedsRead> for NotAccepted {
    fn from(_: NeedsRead) -> NotAccepted {
        NotAccepted::NeedsRead
    }
}

impl NotAccepted {
    /// Converts to an error, for a message that cannot wait for a read.
    pub(super) fn into_error(self) -> ApiError {
        match self {
            NotAccepted::Rejected(error) => error,
            NotAccepted::NeedsRead => {
                errors::STREAM_STORE_FAILED.with("the files cannot be read now")
            }
        }
    }
}

impl Admission {
    /// Creates the admission state of a stream. `seed` keys the hashes of message IDs, and must be
    /// secret.
    pub(super) fn new(config: &StreamConfig, server: &Server, seed: u64) -> Admission {
        Admission {
            ids: MessageIds::new(seed),
            removed_ids: RemovedIds::default(),
            snapshot_ids: None,
            last_id: Vec::new(),
            rewrites: Rewrites::new(config),
            atomic: AtomicBatches::default(),
            fast: FastBatches::default(),
            counters: Counters::default(),
            backlog: Backlog::default(),
            acks: PublishAcks::new(&config.name, &server.domain),
            busy_rejections: 0,
        }
    }

    /// Drops all open batches and queued messages.
    pub(super) fn clear_client_state(&mut self) {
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
    pub(super) fn next_deadline(&self, config: &StreamConfig, time: Moment) -> Option<u64> {
        let to_wall_time = |end: u64| {
            time.wall
                .saturating_add(end.saturating_sub(time.now.nanos()))
        };
        let deadlines = [
            self.ids.next_deadline(config.duplicate_window),
            self.removed_ids.next_deadline(config.duplicate_window),
            self.atomic.next_deadline().map(to_wall_time),
            self.fast.next_deadline().map(to_wall_time),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Returns the approximate memory used by IDs.
    pub(super) fn ids_bytes(&self) -> usize {
        let snapshot_bytes = self.snapshot_ids.as_deref().map_or(0, MessageIds::bytes);
        self.ids.bytes() + snapshot_bytes + self.last_id.len()
    }

    pub(super) fn shrink(&mut self) {
        self.backlog.shrink();
        self.last_id.shrink_to(IDLE_CAPACITY_BYTES);
    }

    /// Records the ID of a message that was assigned a sequence. For plain publishes,
    /// `Intake::store_until_ceiling` does the same together with the search for a duplicate.
    #[inline]
    pub(super) fn record_id(
        &mut self,
        id: Option<&[u8]>,
        sequence: Sequence,
        time: u64,
        window: Nanos,
    ) {
        self.last_id.clear();
        if let Some(id) = id {
            self.last_id.extend_from_slice(id);
            if window != Nanos::ZERO {
                self.ids.insert(id, sequence, time);
            }
        }
    }

    /// Returns the sequence of the message in the duplicate window that has the same ID.
    #[inline]
    pub(super) fn find_duplicate(
        &self,
        context: &AdmissionContext<'_>,
        publish_headers: &PublishHeaders<'_>,
    ) -> Option<Sequence> {
        let id = publish_headers.get(HeaderName::Id)?;
        self.ids
            .find(id, context.config.duplicate_window, context.now)
    }

    /// Checks a message that is not part of a batch.
    #[inline]
    pub(super) fn check<'a>(
        &self,
        context: &AdmissionContext<'_>,
        message: &Publication<'a>,
        publish_headers: &'a PublishHeaders<'a>,
        origin: MessageOrigin,
    ) -> Result<Verdict<'a>, NotAccepted> {
        if message.headers.len() + message.payload.len() > context.content_bytes_max() {
            return Err(errors::STREAM_STORE_FAILED.with("message too large").into());
        }
        if context.config.sealed {
            return Err(errors::STREAM_SEALED.into());
        }

        // Headers that the server added for an import do not count towards the size.
        let headers_len = match publish_headers.requester {
            Some(_) => headers::for_storage(message.headers, publish_headers).len(),
            None => message.headers.len(),
        };
        context.check_size(headers_len + message.payload.len())?;

        let order = if origin.is_client() && context.config.num_replicas > 1 {
            CheckOrder::Replicated
        } else {
            CheckOrder::Standard
        };

        // Check the headers. Only clients' messages need the full checks, and a mirror also stores
        // duplicates.
        let mut has_schedule = false;
        let mut rollup = None;
        if !message.headers.is_empty() {
            let checks = context.checks(message, publish_headers);
            let original = self.find_duplicate(context, publish_headers);
            if order == CheckOrder::Replicated {
                if let Some(original_seq) = original {
                    checks.check_features()?;
                    return Ok(Verdict::Duplicate(original_seq));
                }
                if context.config.allow_msg_counter && !publish_headers.has(HeaderName::Increment) {
                    checks.check_features()?;
                    return Err(errors::MESSAGE_INCR_MISSING.into());
                }
            }

            has_schedule = origin.is_client() && checks.check()?;
            if !matches!(origin, MessageOrigin::Mirror(_))
                && let Some(original_seq) = original
            {
                return Ok(Verdict::Duplicate(original_seq));
            }
            if order == CheckOrder::Standard {
                self.check_last_id(context, publish_headers)?;
            }
            rollup = checks.check_rollup(origin)?;
        }

        // Build the message as it will be stored, and check its size again.
        let subject = message.subject.as_bytes();
        let value = self
            .counters
            .next_value(context, subject, publish_headers, None)?;
        let mut checked =
            CheckedMessage::new(context, message, publish_headers, rollup, has_schedule);
        if let MessageOrigin::Marker(cause) = origin {
            checked.rollup_cause = cause;
        }
        if let Some(value) = value {
            checked.set_counter_value(value.to_decimal(), &context.log.meter);
            if origin != MessageOrigin::Source {
                checked.keep_counter_sources(self.counters.sources(context.log, subject));
            }
        }

        let new_message = checked.message();
        if order == CheckOrder::Standard || context.config.allow_msg_counter {
            context.check_stored_size(&new_message)?;
        }
        if new_message.headers.len() > HEADERS_BYTES_MAX {
            return Err(errors::STREAM_HEADER_EXCEEDS_MAXIMUM.into());
        }

        context.check_capacity(&checked, rollup)?;
        if order == CheckOrder::Replicated {
            self.check_last_id(context, publish_headers)?;
        }
        Ok(Verdict::Store(checked))
    }

    /// Checks the next message of a fast batch.
    pub(super) fn check_fast<'a>(
        &self,
        context: &AdmissionContext<'_>,
        message: &Publication<'a>,
        publish_headers: &'a PublishHeaders<'a>,
    ) -> Result<CheckedMessage<'a>, NotAccepted> {
        let checked =
            self.check_in_batch(context, message, publish_headers, &mut BatchView::default())?;
        context.admit(checked.arrival(context.storage()).as_slice())?;
        self.check_last_id(context, publish_headers)?;
        Ok(checked)
    }

    /// Checks all messages of an atomic batch. `publish_headers` comes from [`Batch::headers`].
    pub(super) fn check_atomic<'a>(
        &self,
        context: &AdmissionContext<'_>,
        batch: &'a Batch,
        publish_headers: &'a [PublishHeaders<'a>],
    ) -> Result<Vec<CheckedMessage<'a>>, NotAccepted> {
        let mut view = BatchView::default();
        let mut checked_messages = Vec::new();
        for (message, publish_headers) in batch.messages().zip(publish_headers) {
            if publish_headers.has(HeaderName::ExpectedLastId) {
                let error = errors::ATOMIC_PUBLISH_UNSUPPORTED_HEADER;
                return Err(error.with("Nats-Expected-Last-Msg-Id").into());
            }

            let checked = self.check_in_batch(context, &message, publish_headers, &mut view)?;
            checked_messages.push(checked);
            if view.bytes > (batch.bytes() + counters::MAX_BATCH_COUNTER_BYTES) as u64 {
                return Err(errors::STREAM_MESSAGE_EXCEEDS_MAXIMUM.into());
            }
        }

        let arrivals = checked_messages
            .iter()
            .filter_map(|checked| checked.arrival(context.storage()));
        context.admit(&arrivals.collect::<Vec<_>>())?;
        Ok(checked_messages)
    }

    /// Checks a message as if those in `view` were already stored, and adds it to `view`.
    fn check_in_batch<'a>(
        &self,
        context: &AdmissionContext<'_>,
        message: &Publication<'a>,
        publish_headers: &'a PublishHeaders<'a>,
        view: &mut BatchView,
    ) -> Result<CheckedMessage<'a>, ApiError> {
        let mut checks = context.checks(message, publish_headers);
        checks.search_limit = *view.search_limit.get_or_insert(checks.search_limit);
        let is_duplicate = self.find_duplicate(context, publish_headers).is_some();
        let (rollup, has_schedule) = view.check(&checks, is_duplicate)?;

        let subject = message.subject.as_bytes();
        let batch_value = view.counter_value(subject);
        let value = self
            .counters
            .next_value(context, subject, publish_headers, batch_value)?;
        let mut checked =
            CheckedMessage::new(context, message, publish_headers, rollup, has_schedule);
        if let Some(value) = &value {
            checked.set_counter_value(value.to_decimal(), &context.log.meter);
            checked.keep_counter_sources(self.counters.sources(context.log, subject));
            context.check_stored_size(&checked.message())?;
        }

        view.add(&checked.message(), context.storage(), has_schedule, value);
        view.check_limits(&checks, rollup.is_some())?;
        Ok(checked)
    }

    fn check_last_id(
        &self,
        context: &AdmissionContext<'_>,
        publish_headers: &PublishHeaders<'_>,
    ) -> Result<(), ApiError> {
        let Some(expected) = publish_headers.get(HeaderName::ExpectedLastId) else {
            return Ok(());
        };
        if expected == self.last_id {
            return Ok(());
        }

        // After a rollback, only the duplicate window knows the ID of a last message that was
        // removed.
        let window = context.config.duplicate_window;
        let found = self.ids.find(expected, window, context.now);
        if context.log.is_replicated() && found == Some(context.log.state().last) {
            return Ok(());
        }
        Err(errors::STREAM_WRONG_LAST_MSG_ID.with(String::from_utf8_lossy(&self.last_id)))
    }

    pub(super) fn check_invariants(&self, config: &StreamConfig) {
        let Admission {
            ids,
            snapshot_ids,
            rewrites,
            // Their limits are checked where they grow.
            atomic: _,
            fast: _,
            counters: _,
            backlog: _,
            // Any value is valid for these.
            removed_ids: _,
            last_id: _,
            acks: _,
            busy_rejections: _,
        } = self;

        ids.check_invariants();
        if let Some(snapshot_ids) = snapshot_ids {
            snapshot_ids.check_invariants();
        }
        let has_rewrites = config.subject_transform.is_some() || config.republish.is_some();
        assert!(
            has_rewrites || rewrites.is_empty(),
            "only the configuration rewrites subjects"
        );
    }
}

impl<'a> AdmissionContext<'a> {
    /// Whether the stream should keep a message on this subject. With interest retention, it only
    /// does so if a consumer wants it.
    #[inline]
    pub(super) fn has_interest(&self, subject: &[u8]) -> bool {
        self.config.retention != Retention::Interest
            || self.consumers.has_interest(subject, &self.log.meter)
            || self.damage.needs_operator()
    }

    /// Returns the subject of the schedule that a message cancels. On a stream without schedules,
    /// such as a mirror, cancelling amounts to a rollup, so it only applies if rollups are allowed.
    #[inline]
    fn schedule_removed_by<'b>(&self, publish_headers: &PublishHeaders<'b>) -> Option<&'b [u8]> {
        let subject = publish_headers.cancelled_schedule()?;
        (self.config.allow_msg_schedules || self.config.rollup_is_allowed()).then_some(subject)
    }

    /// Runs the checks that precede the batch-specific ones. `is_stored` is `false` for a message
    /// that only controls its batch.
    fn check_batched(
        &self,
        message: &Publication<'_>,
        publish_headers: &PublishHeaders<'_>,
        is_stored: bool,
    ) -> Result<(), NotAccepted> {
        if self.config.sealed {
            return Err(errors::STREAM_SEALED.into());
        }
        if message.headers.len() > HEADERS_BYTES_MAX {
            return Err(errors::STREAM_HEADER_EXCEEDS_MAXIMUM.into());
        }

        // The later checks reject an invalid rollup.
        let rollup = match publish_headers.get(HeaderName::Rollup) {
            Some(value) if value.eq_ignore_ascii_case(b"all") => Some(Rollup::All),
            Some(_) => Some(Rollup::Subject),
            None if publish_headers.has(HeaderName::Schedule) => Some(Rollup::Subject),
            None => None,
        };
        let arrival = is_stored.then(|| Arrival {
            subject: message.subject.as_bytes(),
            bytes: message.payload.len() as u64,
            rollup,
            cancels_schedule: self.schedule_removed_by(publish_headers),
        });

        self.admit(arrival.as_slice())?;
        Ok(self.check_size(message.headers.len() + message.payload.len())?)
    }

    /// Checks that the server, the account and the stream have capacity for a message. An invalid
    /// TTL is rejected between the last two. `header_rollup` differs from `checked.rollup` in that
    /// it omits the rollup that a schedule implies.
    #[inline]
    fn check_capacity(
        &self,
        checked: &CheckedMessage<'_>,
        header_rollup: Option<Rollup>,
    ) -> Result<(), NotAccepted> {
        let arrival = checked.arrival(self.storage());
        self.admit(arrival.as_slice())?;
        let Some(Arrival { subject, bytes, .. }) = arrival else {
            return Ok(());
        };
        if checked.lifetime.is_none() {
            return Err(errors::MESSAGE_TTL_INVALID.into());
        }

        let limits = Limits::new(self.config, self.damage);
        match limits.rejection_reason(self.log, subject, bytes, header_rollup.is_some())? {
            Some(text) => Err(errors::STREAM_STORE_FAILED.with(text).into()),
            None => Ok(()),
        }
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
            search_limit: self.log.meter.limit_after(MAX_SEARCH_STEPS),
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
    fn check_stored_size(&self, new_message: &NewMessage<'_>) -> Result<(), ApiError> {
        let bytes = new_message.headers.len() + new_message.payload.len();
        if self.config.allow_msg_counter && bytes > self.server.max_payload {
            return Err(errors::STREAM_MESSAGE_EXCEEDS_MAXIMUM);
        }
        self.check_size(bytes)
    }
}
