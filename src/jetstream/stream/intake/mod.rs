//! The publish path of a stream: admission checks the message, the log stores it, timers and
//! consumers are notified, and the client gets its ack. *Hot path.*
//!
//! Most publishes are stored by `fast_path`. All others go through [`Intake::publish_checked`],
//! `publish_now`, `accept` and `store` to `Core::append`, and end in `acknowledge`. The special
//! cases are in `batches`, `traced`, `scheduled`, `markers` and `successors`.
//!
//! Invariant: messages are stored in arrival order. While one waits for a disk read, later ones
//! queue behind it in the backlog.

mod batches;
mod fast_path;
mod markers;
mod scheduled;
mod successors;
mod traced;

use super::admission::{
    Accepted, Admission, Checked, Declined, Origin, Quota, Rollup, STORED_TOKENS_MAX, Target,
    Verdict, reply_of,
};
use super::core::{AtomicJob, Core, Purge};
use super::headers::{Name, PublishHeaders};
use super::request::TOO_MANY_REQUESTS;
use super::{Publication, Rest};
use crate::errors::{self, ApiError};
use crate::failures;
use crate::stream::core::Ledger;
use std::fmt::Debug;
use trunkline_api::ledger::Cause;
use trunkline_base::failures::Failure;
use trunkline_base::subject::Subject;
use trunkline_log::{Filter, Log, NewMessage, Removal, Sequence};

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
            return self.refuse_busy(message);
        }
        if self.has_queue() || !self.publish_now(message, quota) {
            self.enqueue(message, quota);
        }
    }

    /// Rejects a message because too many are queued for the stream. Clients read either the status
    /// or the payload, so the response has both.
    pub fn refuse_busy(&mut self, message: &Publication<'_>) {
        self.admission.busy_refusals += 1;
        let error = errors::STREAM_TOO_MANY_REQUESTS;
        self.count_refusal(message, &error);
        if !message.reply.is_empty() {
            let payload = self.admission.acks.refusal(&error);
            self.core.inform(message.reply, TOO_MANY_REQUESTS, &payload);
        }
    }

    #[cold]
    fn count_refusal(&mut self, message: &Publication<'_>, error: &ApiError) {
        self.count_failure(message, failures::of_publish(error, &self.core.config));
    }

    #[cold]
    pub(super) fn count_duplicate(&mut self, message: &Publication<'_>) {
        self.core.ledger.duplicate();
        self.count_failure(message, failures::duplicate());
    }

    #[cold]
    fn count_failure(&mut self, message: &Publication<'_>, failure: Failure) {
        let failure = failure.of_message(message.subject.as_bytes(), message.reply);
        self.core.replies.failures.add(failure);
    }

    /// Returns how many messages were rejected as too busy since the last call.
    pub fn take_busy_refusals(&mut self) -> u64 {
        std::mem::take(&mut self.admission.busy_refusals)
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
    pub(super) fn has_queue(&self) -> bool {
        !self.admission.backlog.is_empty() || self.core.awaits_removals()
    }

    /// Adds a message to the backlog.
    fn enqueue(&mut self, message: &Publication<'_>, quota: &Quota) {
        self.admission.backlog.quota = *quota;
        if self.admission.backlog.is_full() {
            self.refuse_busy(message)
        } else {
            self.admission.backlog.push(message)
        }
    }

    /// Publishes one slice of the backlog.
    pub(super) fn publish_backlog(&mut self, quota: &Quota) -> Rest {
        let bytes = self.core.log.bytes();
        for _ in 0..PUBLISHES_PER_SLICE {
            if self.admission.backlog.is_empty() {
                return Rest::Idle;
            }
            if self.core.awaits_removals() {
                return Rest::Reading;
            }
            let queued = self.admission.backlog.pop().expect("the backlog is not empty");
            let quota = quota.after(bytes, self.core.log.bytes());
            self.admission.backlog.quota = quota;
            let message = queued.publication();
            if !self.publish_now(&message, &quota) {
                self.admission.backlog.put_back(queued);
                return Rest::Reading;
            }
        }
        Rest::More
    }

    /// Publishes a message. Returns `false` if it must wait for a read.
    #[inline]
    fn publish_now(&mut self, message: &Publication<'_>, quota: &Quota) -> bool {
        let result = match self.accept(message, quota, Origin::Client) {
            // Once an index read has failed, a message is rejected instead of waiting. A counter
            // stream is the exception, because it needs the current value.
            Err(Declined::Unread)
                if self.core.config.allow_msg_counter
                    || !self.core.log.files().index_has_failed() =>
            {
                return false;
            }
            result => result.map_err(Declined::into_error),
        };
        self.acknowledge(message, &result);
        true
    }

    /// Completes a publish, and queues the ack or error for the client.
    #[inline]
    pub(super) fn acknowledge(
        &mut self,
        message: &Publication<'_>,
        result: &Result<Accepted, ApiError>,
    ) {
        self.admission.counters.forget_values();
        match result {
            Err(error) => self.count_refusal(message, error),
            Ok(Accepted::Duplicate(_)) => self.count_duplicate(message),
            Ok(_) => {}
        }
        let reply = message.reply;
        if reply.is_empty() || self.core.config.no_ack {
            return;
        }
        let acks = &self.admission.acks;
        match result {
            Ok(Accepted::Told) => {}
            Ok(Accepted::Waiting) => self.core.replies.write_early(reply, b"", |_| ()),
            Ok(accepted) => {
                let write = |bytes: &mut Vec<u8>| acks.write(accepted, bytes);
                self.core
                    .replies
                    .write(self.core.log.end(), reply, b"", write);
            }
            Err(error) => {
                // Confirm leadership before responding, because a deposed leader would have checked
                // the message against stale state.
                self.core.log.confirm_lead();
                self.core
                    .replies
                    .inform(&self.core.log, reply, b"", &acks.refusal(error));
            }
        }
    }

    /// Checks a message, and stores it.
    #[inline]
    fn accept(
        &mut self,
        message: &Publication<'_>,
        quota: &Quota,
        origin: Origin,
    ) -> Result<Accepted, Declined> {
        let stored = match origin {
            Origin::Marker => None,
            _ => self.transformed(message.subject),
        };
        self.accept_transformed(&message.stored_as(stored.as_deref()), quota, origin)
    }

    /// Returns the transformed subject under which to store a message, if a transform applies.
    #[inline]
    pub(super) fn transformed(&mut self, subject: Subject<'_>) -> Option<Vec<u8>> {
        let rewrites = &self.admission.rewrites;
        rewrites.stored(subject, &mut self.core.random, &self.core.log.meter)
    }

    /// Like [`Intake::accept`], for a message whose subject is already transformed.
    pub(super) fn accept_transformed(
        &mut self,
        message: &Publication<'_>,
        quota: &Quota,
        origin: Origin,
    ) -> Result<Accepted, Declined> {
        let subject = message.subject.as_bytes();
        // Counting tokens is only necessary if the subject has more bytes than the token limit.
        let is_long = subject.len() > STORED_TOKENS_MAX;
        if is_long && message.subject.tokens().nth(STORED_TOKENS_MAX).is_some() {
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
            return self.accept_transformed(
                &Publication {
                    headers,
                    ..*message
                },
                quota,
                origin,
            );
        }
        let publish_headers = match message.headers {
            [] => &PublishHeaders::NONE,
            block => &PublishHeaders::of(block),
        };
        if origin.is_client() {
            if let Some(reply) = reply_of(message, publish_headers) {
                return self.accept_fast(message, &reply, publish_headers, quota, origin);
            }
            if let Some(id) = publish_headers.get(Name::BatchId) {
                let position = self
                    .target(quota)
                    .position_in_batch(message, publish_headers)?;
                return match origin {
                    Origin::Trace => Ok(Accepted::Told),
                    _ => self.accept_atomic(message, id, &position, quota),
                };
            }
        }
        let target = self.target(quota);
        let verdict = self
            .admission
            .check(&target, message, publish_headers, origin);
        Ok(match verdict? {
            Verdict::Duplicate(first) => Accepted::Duplicate(first),
            Verdict::Store(_) if origin == Origin::Trace => Accepted::Told,
            Verdict::Store(checked) => {
                let sequence = self.store(&checked);
                match checked.value {
                    Some(value) => Accepted::Counted(sequence, value),
                    None => Accepted::Stored(sequence),
                }
            }
        })
    }

    /// Returns the view of the stream that the checks use.
    #[inline]
    fn target<'a>(&'a self, quota: &'a Quota) -> Target<'a> {
        Target {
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
    fn store(&mut self, checked: &Checked<'_>) -> Sequence {
        let new = checked.message();
        let subject = new.subject.as_bytes();
        let publish_headers = checked.publish_headers;
        let (copy, sequence) = if checked.is_wanted {
            if self.core.spared_before > 0 {
                self.end_spared(subject);
            }
            let rewrites = &self.admission.rewrites;
            let copy = rewrites.republished(new.subject, &mut self.core.random, &self.core.log);
            (copy, self.core.append(&new, checked.lifetime))
        } else {
            let failure = failures::unwanted().of_message(subject, b"");
            self.core.replies.failures.add(failure);
            let has_id = publish_headers.has(Name::Id);
            let Core { log, ledger, .. } = self.core;
            (None, pass_over(log, ledger, &new, has_id))
        };
        let window = self.core.config.duplicate_window;
        self.admission.note_stored(checked, sequence, window);
        if checked.is_wanted {
            self.core.make_room(sequence);
        }
        if let Some(rollup) = checked.rollup {
            let filter = match rollup {
                Rollup::Subject => subjects_rolled_up(checked, subject),
                Rollup::All => Filter::all(),
            };
            let cause = self.admission.marker_cause.unwrap_or(Cause::Rollup);
            let purge = Purge::before(sequence, filter, cause);
            self.core.begin(AtomicJob::Rollup(Box::new(purge)));
        }
        if let Some(scheduler) = checked.ends {
            // The schedule has published its last message, or a client has cancelled it.
            let purge = Purge::before(sequence + 1, Filter::only(scheduler), Cause::Released);
            self.core.begin(AtomicJob::Rollup(Box::new(purge)));
        }
        if checked.is_wanted {
            let schedules = &mut self.core.timers.schedules;
            if checked.has_schedule {
                schedules.begin(&self.core.log, sequence, &new, self.core.time.wall)
            } else {
                schedules.supersede(&self.core.log, subject, publish_headers)
            }
        }
        if let Some(copy) = copy {
            let stream = &self.core.config.name;
            copy.send(
                &mut self.core.replies,
                &self.core.log,
                stream,
                &new,
                sequence,
            );
        }
        sequence
    }
}

/// Consumes a sequence for a message that no consumer wants. The client is acked as if the message
/// had been stored and removed immediately.
fn pass_over(log: &mut Log, ledger: &mut Ledger, new: &NewMessage<'_>, has_id: bool) -> Sequence {
    let must_be_appended = has_id && log.is_replicated();
    ledger.unwanted(must_be_appended);
    if !must_be_appended {
        return log.skip_at(new.time);
    }
    // Followers learn message IDs only from appended messages, so append this one and remove it
    // again.
    let sequence = log.append(new);
    log.remove(sequence, Removal::Plain);
    sequence
}

/// Returns the filter for what `Nats-Rollup: sub` removes. As in nats-server, wildcards in the
/// subject match, which clients use to purge many keys at once. The server itself adds that header
/// to schedules and delete markers, and those replace only their literal subject.
fn subjects_rolled_up(checked: &Checked<'_>, subject: &[u8]) -> Filter {
    let mut headers = trunkline_protocols::protocol::headers::iter(checked.message().headers);
    let is_of_server = checked.has_schedule
        || headers.any(|(name, _)| matches!(name, b"Nats-Marker-Reason" | b"Nats-Scheduler"));
    match trunkline_base::subject::Pattern::new(subject) {
        Some(pattern) if !is_of_server => Filter::new([pattern]),
        _ => Filter::only(subject),
    }
}
