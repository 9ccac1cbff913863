//! Streams whose files cannot be opened. *Control path.*
//!
//! Such a stream is *offline*. It keeps its name, so that no new stream takes its place. It also
//! keeps its subjects, if a checkpoint records them. Publishes and all requests except a delete get
//! an error. Opening the files is retried with backoff.
//!
//! Invariant: an offline stream is never mistaken for a missing or an empty one.

use super::interests::Role;
use super::messages::{Status, ToFront};
use super::open_failure::{Failure, SMALL_BYTES, WAIT_MIN};
use super::responder::Responder;
use super::slot::{Cause, Closed, State};
use super::stream_host::StreamHost;
use super::view::StreamView;
use crate::catalog::Entry;
use crate::config::StreamConfig;
use crate::errors::ApiError;
use crate::failures;
use crate::ids::StreamId;
use crate::restored::Outage;
use crate::stream::{Publication, publish_error_ack};
use trunkline_base::clock::Now;

/// The response to a pull request or a direct get for an offline stream.
pub(super) const OFFLINE_STATUS: &[u8] = b"NATS/1.0 503 Stream Is Offline\r\n\r\n";

impl Closed {
    /// Whether a client's message should wait while the files are being opened.
    pub(super) fn is_worth_waiting_for(&self, now: Now) -> bool {
        match &self.cause {
            Cause::Unloaded(_) | Cause::RolledBack => true,
            Cause::Failed(failure) => {
                // After a failure, messages only wait for a small stream, and only if that failure
                // was not just now.
                self.bytes <= SMALL_BYTES && failure.failed_at.after(WAIT_MIN) <= now
            }
        }
    }
}

impl StreamView<'_> {
    /// Handles a failed attempt to open the stream's files. `misnamed_entry` is the stream found in
    /// the files, if it has a different name.
    pub(super) fn fail(&mut self, outage: Outage, misnamed: Option<Entry>) {
        let slot = &mut *self.slot;
        let (earlier, is_known) = match slot.failure() {
            Some(before) => (before.attempts, before.outage == outage),
            None => (0, false),
        };
        let State::Loading(mut closed, _) = slot.take_state() else {
            unreachable!("only a stream that loads can fail");
        };
        let failure = Failure::new(
            outage,
            earlier,
            closed.bytes,
            self.context.responder.time.now,
        );
        closed.cause = Cause::Failed(failure);
        slot.state = State::Failed(closed);
        if !is_known || misnamed.is_some() {
            self.announce_failure(misnamed);
        }
        if !is_known {
            self.report_failure();
        }
        self.sync_subscriptions();
        self.context.scheduler.busy.add(self.key);
        self.end_start();
    }

    pub(super) fn announce_failure(&mut self, misnamed: Option<Entry>) {
        let slot = &*self.slot;
        let (closed, failure) = (slot.closed().zip(slot.failure())).expect("the stream is in the failed state");
        self.context.send_to_front(ToFront::Status(Box::new(Status {
            id: slot.id,
            name: slot.name.clone(),
            entry: misnamed.unwrap_or_else(|| closed.entry.clone()),
            outage: Some(failure.outage.text()),
        })));
    }

    pub(super) fn report_failure(&mut self) {
        let slot = &*self.slot;
        let why = slot.failure().expect("the stream is in the failed state").outage.text();
        let what = format!("is offline, and will be retried: {why}");
        self.context.responder.report(&slot.name, &what);
    }

    /// Starts the next attempt if it is due, or else sets the timer for it.
    pub(super) fn run_failed(&mut self) {
        let slot = &mut *self.slot;
        let retry_at = slot.failure().expect("the stream is in the failed state").retry_at;
        if retry_at > self.context.responder.time.now {
            self.context
                .scheduler
                .set_wake(self.key, &mut slot.wake, retry_at);
        } else if !self.context.scheduler.is_stopping {
            self.load();
        }
    }

    /// Rejects a published message because its stream is offline.
    #[cold]
    pub(super) fn refuse_offline_message(&mut self, message: &Publication<'_>) {
        let slot = &*self.slot;
        if let Some((closed, failure)) = slot.closed().zip(slot.failure()) {
            refuse_message(
                &mut self.context.responder,
                &closed.entry.config,
                message,
                failure.error(),
            );
        }
    }
}

impl StreamHost {
    /// Renames an offline stream, after the catalog has given it the name found in its files.
    pub(super) fn rename(&mut self, id: StreamId, entry: Entry) {
        let key = self.streams.key_of(id).expect("the frontend only renames streams that this host has");
        // Drop the subscriptions for the old name.
        self.view(key).serve(false, false);
        self.streams.rename(key, &entry.config.name);
        let slot = &mut self.streams[key];
        let (State::Failed(closed) | State::Loading(closed, _)) = &mut slot.state else {
            unreachable!("a stream under a wrong name does not open");
        };

        let subjects = entry.config.served_subjects();
        self.context.interests.set((key, Role::Messages), subjects);
        closed.entry = entry;
        self.view(key).sync_subscriptions();
        self.view(key).load();
    }
}

/// Responds to a published message with an error, on behalf of its stream.
pub(super) fn refuse_message(
    responder: &mut Responder,
    config: &StreamConfig,
    message: &Publication<'_>,
    error: ApiError,
) {
    let failure = failures::of_publish(&error, config).of_stream(&config.name, "");
    let failure = failure.of_message(message.subject.as_bytes(), message.reply);
    responder.failures.add(failure);
    if !config.no_ack {
        let payload = publish_error_ack(&config.name, &error);
        responder.answer(message.reply, b"", &payload);
    }
}
