//! Streams whose files cannot be opened. *Control path.*
//!
//! Such a stream is *offline*. It keeps its name, so that no new stream takes its place. It also
//! keeps its subjects, if a checkpoint records them. Publishes and all requests except a delete get
//! an error. Opening the files is retried with backoff.
//!
//! For publishes and API requests, that is error 10194. Pull requests and direct gets get
//! status 503. `STREAM.LIST` shows the stream under `offline`.
//!
//! Invariant: an offline stream is never mistaken for a missing or an empty one.

use super::interests::SubscriptionRole;
use super::open_failure::{MIN_BACKOFF, OpenFailure, SMALL_STREAM_BYTES};
use super::responder::Responder;
use super::slot::{ClosedReason, ClosedStream, SlotState};
use super::stream_host::StreamHost;
use super::view::StreamView;
use crate::catalog::Entry;
use crate::config::StreamConfig;
use crate::errors::ApiError;
use crate::failures;
use crate::ids::StreamId;
use crate::restored::Outage;
use crate::stream::{Publication, publish_error_ack};
use trunkline_base::clock::MonoTime;

/// The response to a pull request or a direct get for an offline stream.
pub(super) const OFFLINE_STATUS: &[u8] = b"NATS/1.0 503 Stream Is Offline\r\n\r\n";

impl ClosedStream {
    /// Whether a client's message should wait while the files are being opened.
    pub(super) fn should_queue_messages(&self, now: MonoTime) -> bool {
        match &self.reason {
            ClosedReason::Unloaded(_) | ClosedReason::RolledBack => true,
            ClosedReason::Failed(failure) => {
                // After a failure, messages only wait for a small stream, and only if that failure
                // was not just now.
                self.bytes <= SMALL_STREAM_BYTES && failure.failed_at.after(MIN_BACKOFF) <= now
            }
        }
    }
}

impl StreamView<'_> {
    /// Handles a failed attempt to open the stream's files. `misnamed_entry` is the stream found in
    /// the files, if it has a different name.
    pub(super) fn handle_open_failure(&mut self, outage: Outage, misnamed_entry: Option<Entry>) {
        let slot = &mut *self.slot;
        let (prior_attempts, is_same_outage) = match slot.failure() {
            Some(previous) => (previous.attempts, previous.outage == outage),
            None => (0, false),
        };
        let SlotState::Loading(mut closed, _) = slot.take_state() else {
            unreachable!("only a stream that loads can fail");
        };

        let now = self.context.responder.time.now;
        let failure = OpenFailure::new(outage, prior_attempts, closed.bytes, now);
        closed.reason = ClosedReason::Failed(failure);
        slot.state = SlotState::Failed(closed);

        if !is_same_outage || misnamed_entry.is_some() {
            self.notify_frontend_of_failure(misnamed_entry);
        }
        if !is_same_outage {
            self.report_failure();
        }
        self.sync_subscriptions();
        self.context.scheduler.busy.push(self.key);
        self.finish_startup_load();
    }

    pub(super) fn notify_frontend_of_failure(&mut self, misnamed_entry: Option<Entry>) {
        let slot = &*self.slot;
        let (closed, failure) =
            (slot.closed().zip(slot.failure())).expect("the stream is in the failed state");
        let entry = misnamed_entry.unwrap_or_else(|| closed.entry.clone());
        self.report_status(entry, Some(failure.outage));
    }

    pub(super) fn report_failure(&mut self) {
        let slot = &*self.slot;
        let failure = slot.failure().expect("the stream is in the failed state");
        let reason = failure.outage.text();
        let text = format!("is offline, and will be retried: {reason}");
        self.context.responder.raise_alert(&slot.name, &text);
    }

    /// Starts the next attempt if it is due, or else sets the timer for it.
    pub(super) fn run_failed(&mut self) {
        let slot = &mut *self.slot;
        let retry_at = slot
            .failure()
            .expect("the stream is in the failed state")
            .retry_at;
        if retry_at > self.context.responder.time.now {
            self.set_timer(retry_at);
        } else if !self.context.scheduler.is_stopping {
            self.load();
        }
    }

    /// Rejects a published message because its stream is offline.
    #[cold]
    pub(super) fn reject_offline_message(&mut self, message: &Publication<'_>) {
        let slot = &*self.slot;
        if let Some((closed, failure)) = slot.closed().zip(slot.failure()) {
            let responder = &mut self.context.responder;
            reject_message(responder, &closed.entry.config, message, failure.error());
        }
    }
}

impl StreamHost {
    /// Renames an offline stream, after the catalog has given it the name found in its files.
    pub(super) fn rename(&mut self, id: StreamId, entry: Entry) {
        let key = self
            .streams
            .key_of(id)
            .expect("the frontend only renames streams that this host has");

        // Drop the subscriptions for the old name.
        self.view(key).set_subscriptions(false, false);
        self.streams.rename(key, &entry.config.name);
        let slot = &mut self.streams[key];
        let (SlotState::Failed(closed) | SlotState::Loading(closed, _)) = &mut slot.state else {
            unreachable!("a stream under a wrong name does not open");
        };

        let subjects = entry.config.served_subjects();
        self.context
            .subscribe(key, SubscriptionRole::Messages, subjects);
        closed.entry = entry;
        self.view(key).sync_subscriptions();
        self.view(key).load();
    }
}

/// Responds to a published message with an error, on behalf of its stream.
pub(super) fn reject_message(
    responder: &mut Responder,
    config: &StreamConfig,
    message: &Publication<'_>,
    error: ApiError,
) {
    let failure = failures::from_publish_error(&error, config).with_stream(&config.name, "");
    let failure = failure.with_message(message.subject.as_bytes(), message.reply);
    responder.failures.add(failure);
    if !config.no_ack {
        let payload = publish_error_ack(&config.name, &error);
        responder.respond(message.reply, b"", &payload);
    }
}
