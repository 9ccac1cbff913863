//! The publish path of a stream: admission checks the message, the log stores it, timers and
//! consumers are notified, and the client gets its ack. *Hot path.*
//!
//! Most publishes are stored by `fast_path`. All others go through [`Intake::publish_checked`],
//! `publish_now`, `accept` and `store` to `Core::append`, and end in `acknowledge`. The special
//! cases are in `batches`, `traced`, `scheduled`, `markers`, `successors` and `dead_letters`.
//!
//! Invariant: messages are stored in arrival order. While one waits for a disk read, later ones
//! queue behind it in the backlog.

mod batches;
mod dead_letters;
mod fast_path;
mod markers;
mod scheduled;
mod successors;
mod traced;

use super::admission::{
    Admission, AdmissionContext, CheckedMessage, MessageOrigin, NotAccepted, PublishOutcome, Quota,
    Rollup, STORED_TOKENS_MAX, Verdict, fast_batch_reply, has_too_many_tokens,
};
use super::core::{AtomicJob, Core, Ledger, Purge};
use super::headers::{HeaderName, PublishHeaders};
use super::request::TOO_MANY_REQUESTS;
use super::{Publication, SliceStatus};
use crate::errors::{self, ApiError};
use crate::failures;
use std::fmt::Debug;
use trunkline_api::ledger::Cause;
use trunkline_base::failures::Failure;
use trunkline_base::subject::Subject;
use trunkline_log::{Filter, Log, NewMessage, RemovalMode, Sequence};

/// Maximum number of backlog messages published in one slice (a bounded amount of work).
const PUBLISHES_PER_SLICE: usize = 256;

/// Ingests messages into a stream, from clients, origins (the upstreams of mirrors and sources),
/// schedules and delete markers.
#[derive(Debug)]
pub struct Intake<'a> {
    pub(super) core: &'a mut Core,
    pub(super) admission: &'a mut Admission,
    /// The number of the stream's queued jobs that `Core` does not hold.
    other_jobs: usize,
}

impl Intake<'_> {
    #[inline]
    pub(super) fn new<'a>(
        core: &'a mut Core,
        admission: &'a mut Admission,
        other_jobs: usize,
    ) -> Intake<'a> {
        Intake {
            core,
            admission,
            other_jobs,
        }
    }

    /// Like [`Intake::publish`], but always with the full checks.
    pub(super) fn publish_checked(&mut self, message: &Publication<'_>, quota: &Quota) {
        if self.is_overloaded(quota) {
            return self.reject_busy(message);
        }
        if self.must_queue() || !self.publish_now(message, quota) {
            self.enqueue(message, quota);
        }
    }

    /// Rejects a message because too many are queued for the stream. Clients read either the status
    /// or the payload, so the response has both.
    pub fn reject_busy(&mut self, message: &Publication<'_>) {
        self.admission.busy_rejections += 1;
        let error = errors::STREAM_TOO_MANY_REQUESTS;
        self.count_rejection(message, &error);
        if !message.reply.is_empty() {
            let payload = self.admission.acks.error_ack(&error);
            self.core
                .respond_informational(message.reply, TOO_MANY_REQUESTS, &payload);
        }
    }

    #[cold]
    fn count_rejection(&mut self, message: &Publication<'_>, error: &ApiError) {
        let failure = failures::from_publish_error(error, &self.core.config);
        self.count_failure(message, failure);
    }

    #[cold]
    pub(super) fn count_duplicate(&mut self, message: &Publication<'_>) {
        self.core.ledger.record_duplicate();
        self.count_failure(message, failures::duplicate());
    }

    #[cold]
    fn count_failure(&mut self, message: &Publication<'_>, failure: Failure) {
        let failure = failure.with_message(message.subject.as_bytes(), message.reply);
        self.core.replies.failures.add(failure);
    }

    /// Returns how many messages were rejected as too busy since the last call.
    pub fn take_busy_rejections(&mut self) -> u64 {
        std::mem::take(&mut self.admission.busy_rejections)
    }

    /// Whether the disk is too far behind to accept any message.
    #[inline]
    pub(super) fn is_overloaded(&self, quota: &Quota) -> bool {
        self.core.is_disk_behind(quota.is_paced)
            || self.core.atomic.awaits_read() && self.core.is_too_busy_for(self.other_jobs, 0)
    }

    /// Whether a new message must queue behind others, or wait for the removals that earlier
    /// messages caused.
    #[inline]
    pub(super) fn must_queue(&self) -> bool {
        !self.admission.backlog.is_empty() || self.core.awaits_removals()
    }

    /// Adds a message to the backlog.
    fn enqueue(&mut self, message: &Publication<'_>, quota: &Quota) {
        self.admission.backlog.quota = *quota;
        if self.admission.backlog.is_full() {
            self.reject_busy(message)
        } else {
            self.admission.backlog.push(message)
        }
    }

    /// Publishes one slice of the backlog.
    pub(super) fn publish_backlog(&mut self, quota: &Quota) -> SliceStatus {
        let bytes_before = self.core.log.bytes();
        for _ in 0..PUBLISHES_PER_SLICE {
            if self.admission.backlog.is_empty() {
                return SliceStatus::Idle;
            }
            if self.core.awaits_removals() {
                return SliceStatus::Reading;
            }

            let backlog = &mut self.admission.backlog;
            let queued = backlog.pop().expect("the backlog is not empty");
            let quota = quota.after_growth(bytes_before, self.core.log.bytes());
            backlog.quota = quota;
            if !self.publish_now(&queued.publication(), &quota) {
                self.admission.backlog.push_front(queued);
                return SliceStatus::Reading;
            }
        }
        SliceStatus::More
    }

    /// Publishes a message. Returns `false` if it must wait for a read.
    #[inline]
    fn publish_now(&mut self, message: &Publication<'_>, quota: &Quota) -> bool {
        let result = match self.accept(message, quota, MessageOrigin::Client) {
            // Once an index read has failed, a message is rejected instead of waiting. A counter
            // stream is the exception, because it needs the current value.
            Err(NotAccepted::NeedsRead)
                if self.core.config.allow_msg_counter
                    || !self.core.log.files().has_unreadable_index() =>
            {
                return false;
            }
            result => result.map_err(NotAccepted::into_error),
        };
        self.acknowledge(message, &result);
        true
    }

    /// Completes a publish, and queues the ack or error for the client.
    #[inline]
    pub(super) fn acknowledge(
        &mut self,
        message: &Publication<'_>,
        result: &Result<PublishOutcome, ApiError>,
    ) {
        self.admission.counters.clear();
        match result {
            Err(error) => self.count_rejection(message, error),
            Ok(PublishOutcome::Duplicate(_)) => self.count_duplicate(message),
            Ok(_) => {}
        }

        let reply = message.reply;
        if reply.is_empty() || self.core.config.no_ack {
            return;
        }

        let acks = &self.admission.acks;
        let core = &mut *self.core;
        match result {
            Ok(PublishOutcome::AlreadyResponded) => {}
            Ok(PublishOutcome::BatchPending) => core.replies.write_unordered(reply, b"", |_| ()),
            Ok(accepted) => {
                let write = |bytes: &mut Vec<u8>| acks.write(accepted, bytes);
                core.replies.write(core.log.end(), reply, b"", write);
            }
            Err(error) => {
                // Confirm leadership before responding, because a deposed leader would have checked
                // the message against stale state.
                core.log.confirm_leadership();
                core.respond_informational(reply, b"", &acks.error_ack(error));
            }
        }
    }

    /// Checks a message, and stores it.
    #[inline]
    fn accept(
        &mut self,
        message: &Publication<'_>,
        quota: &Quota,
        origin: MessageOrigin,
    ) -> Result<PublishOutcome, NotAccepted> {
        let stored_subject = match origin {
            MessageOrigin::Marker(_) => None,
            _ => self.transformed_subject(message.subject),
        };
        let stored = message.with_subject(stored_subject.as_deref());
        self.accept_transformed(&stored, quota, origin)
    }

    /// Returns the transformed subject under which to store a message, if a transform applies.
    #[inline]
    pub(super) fn transformed_subject(&mut self, subject: Subject<'_>) -> Option<Vec<u8>> {
        let rewrites = &self.admission.rewrites;
        rewrites.stored_subject(subject, &mut self.core.random, &self.core.log.meter)
    }

    /// Like [`Intake::accept`], for a message whose subject is already transformed.
    pub(super) fn accept_transformed(
        &mut self,
        message: &Publication<'_>,
        quota: &Quota,
        origin: MessageOrigin,
    ) -> Result<PublishOutcome, NotAccepted> {
        let subject = message.subject.as_bytes();
        if has_too_many_tokens(message.subject) {
            let text = format_args!("subject has more than {STORED_TOKENS_MAX} tokens");
            return Err(errors::STREAM_STORE_FAILED.with(text).into());
        }

        if self.core.config.allow_msg_counter {
            self.admission.counters.load(&mut self.core.log, subject)?;
        }
        if self.core.renews_ttl
            && origin.is_client()
            && let Some(headers) = &self.with_renewed_ttl(message)?
        {
            let renewed = Publication {
                headers,
                ..*message
            };
            return self.accept_transformed(&renewed, quota, origin);
        }

        let publish_headers = match message.headers {
            [] => &PublishHeaders::NONE,
            block => &PublishHeaders::parse(block),
        };

        // Only a client's message can belong to a batch.
        if origin.is_client() {
            if let Some(reply) = fast_batch_reply(message, publish_headers) {
                return self.accept_fast(message, &reply, publish_headers, quota, origin);
            }
            if let Some(id) = publish_headers.get(HeaderName::BatchId) {
                let context = self.context(quota);
                let position = context.position_in_batch(message, publish_headers)?;
                return match origin {
                    MessageOrigin::Trace => Ok(PublishOutcome::AlreadyResponded),
                    _ => self.accept_atomic(message, id, &position, quota),
                };
            }
        }

        let mut context = self.context(quota);
        if let MessageOrigin::Mirror(origin_time) = origin {
            context.now = origin_time.min(i64::MAX as u64);
        }
        let verdict = self
            .admission
            .check(&context, message, publish_headers, origin);
        Ok(match verdict? {
            Verdict::Duplicate(original_seq) => PublishOutcome::Duplicate(original_seq),
            Verdict::Store(_) if origin == MessageOrigin::Trace => PublishOutcome::AlreadyResponded,
            Verdict::Store(checked) => {
                let sequence = self.store(&checked);
                match checked.counter_value {
                    Some(value) => PublishOutcome::Counted(sequence, value),
                    None => PublishOutcome::Stored(sequence),
                }
            }
        })
    }

    /// Returns the view of the stream that the checks use.
    #[inline]
    fn context<'a>(&'a self, quota: &'a Quota) -> AdmissionContext<'a> {
        AdmissionContext {
            server: &self.core.server,
            config: &self.core.config,
            damage: &self.core.damage,
            log: &self.core.log,
            schedules: &self.core.timers.schedules,
            consumers: &self.core.consumers,
            shortages: &self.core.shortages,
            quota,
            now: self.core.time.wall,
        }
    }

    /// Stores a message, and applies its side effects: limits, rollups, schedules and republishing.
    fn store(&mut self, checked: &CheckedMessage<'_>) -> Sequence {
        let message = checked.message();
        let subject = message.subject.as_bytes();
        let publish_headers = checked.publish_headers;
        let id = publish_headers.get(HeaderName::Id);

        let (republish, sequence) = if checked.has_interest {
            if self.core.spared_before > 0 {
                self.expire_spared(subject);
            }
            let rewrites = &self.admission.rewrites;
            let republish =
                rewrites.republish_target(message.subject, &mut self.core.random, &self.core.log);
            (republish, self.core.append(&message, checked.lifetime))
        } else {
            let failure = failures::no_interest().with_message(subject, b"");
            self.core.replies.failures.add(failure);
            let Core { log, ledger, .. } = self.core;
            (None, skip_unwanted(log, ledger, &message, id.is_some()))
        };

        let window = self.core.config.duplicate_window;
        self.admission.record_id(id, sequence, checked.time, window);
        if checked.has_interest {
            self.core.enforce_limits(sequence);
        }
        self.start_rollups(checked, sequence);

        if checked.has_interest {
            let schedules = &mut self.core.timers.schedules;
            if checked.has_schedule {
                schedules.start(&self.core.log, sequence, &message, self.core.time.wall)
            } else {
                schedules.supersede(&mut self.core.log, subject, publish_headers)
            }
        }
        if let Some(republish) = republish {
            republish.send(self.core, &message, sequence);
        }
        sequence
    }

    /// Removes the messages that the new message `sequence` replaces, and the schedule that it
    /// cancels.
    #[inline]
    fn start_rollups(&mut self, checked: &CheckedMessage<'_>, sequence: Sequence) {
        if let Some(rollup) = checked.rollup {
            let filter = match rollup {
                Rollup::Subject => rollup_filter(checked),
                Rollup::All => Filter::all(),
            };
            let purge = Purge::up_to(sequence, filter, checked.rollup_cause);
            self.core.start_job(AtomicJob::Rollup(Box::new(purge)));
        }

        if let Some(scheduler) = checked.cancels_schedule {
            // The schedule has published its last message, or a client has cancelled it.
            let purge = Purge::up_to(sequence + 1, Filter::exact(scheduler), Cause::Released);
            self.core.start_job(AtomicJob::Rollup(Box::new(purge)));
        }
    }
}

/// Consumes a sequence for a message that no consumer wants. The client is acked as if the message
/// had been stored and removed immediately.
fn skip_unwanted(
    log: &mut Log,
    ledger: &mut Ledger,
    message: &NewMessage<'_>,
    has_id: bool,
) -> Sequence {
    let must_be_appended = has_id && log.is_replicated();
    ledger.record_unwanted(must_be_appended);
    if !must_be_appended {
        return log.skip_at(message.time);
    }

    // Followers learn message IDs only from appended messages, so append this one and remove it
    // again.
    let sequence = log.append(message);
    log.remove(sequence, RemovalMode::Plain);
    sequence
}

/// Returns the filter for what `Nats-Rollup: sub` removes. As in nats-server, wildcards in the
/// subject match, which clients use to purge many keys at once. The server itself adds that header
/// to schedules and delete markers, and those replace only their literal subject.
fn rollup_filter(checked: &CheckedMessage<'_>) -> Filter {
    let message = checked.message();
    let subject = message.subject.as_bytes();
    let mut headers = trunkline_protocols::protocol::headers::iter(message.headers);
    let is_server_generated = checked.has_schedule
        || headers.any(|(name, _)| matches!(name, b"Nats-Marker-Reason" | b"Nats-Scheduler"));
    match trunkline_base::subject::Pattern::new(subject) {
        Some(pattern) if !is_server_generated => Filter::new([pattern]),
        _ => Filter::exact(subject),
    }
}
