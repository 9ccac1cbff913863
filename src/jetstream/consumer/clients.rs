//! Handles client activity other than acks: pull requests, flow control, and subscribers coming and
//! going. *Once per batch.*

use super::BULK_CLIENT_PREFIX;
use super::config::AckPolicy;
use super::delivery::ReplySubject;
use super::output::Output;
use super::pull_request::PullRequest;
use super::requests::Requests;
use super::{Action, Consumer, DeliveryMode, Interest, Moment, Status, push_output, send_status};
use std::sync::Arc;
use trunkline_base::clock::MonoTime;
use trunkline_base::subject::CANCEL_PULL_BODY;
use trunkline_log::Sequence;

impl Consumer {
    /// Handles a pull request. The messages are delivered to `reply`.
    pub fn handle_pull_request(
        &mut self,
        body: &[u8],
        reply: &[u8],
        time: Moment,
        interest: &mut dyn Interest,
        outputs: &mut Vec<Output>,
    ) {
        if reply.is_empty() {
            return;
        }

        self.has_other_clients |= !reply.starts_with(BULK_CLIENT_PREFIX.as_bytes());
        let reply = ReplySubject::from(reply);
        let available = self.cursor.remaining()
            + self.deliverable_deferred_count()
            + self.progress.pending().redeliveries_len() as u64;
        let is_prepared = self.is_prepared();
        let DeliveryMode::Pull(requests) = &mut self.mode else {
            return send_status(outputs, reply, Status::PushBased);
        };
        if body == CANCEL_PULL_BODY {
            return requests.drop_request(&reply);
        }

        self.activity.record_pull(time.now, available > 0);
        let request = match PullRequest::parse(body) {
            Ok(request) => request,
            Err(status) => return send_status(outputs, reply, status),
        };
        if let Err(status) = request.validate(&self.config) {
            return send_status(outputs, reply, status);
        }

        if request.no_wait {
            self.activity.record_use(time.now);
        }
        if let Some(pins) = &mut requests.pins
            && pins.is_set()
            && !request.id.is_empty()
            && !pins.renew(&request.id, time.now)
        {
            return send_status(outputs, reply, Status::PinMismatch);
        }

        // Until the consumer has counted its remaining messages, `available` is unreliable. A
        // no-wait request is then queued, and decided when it is served.
        if is_prepared && let Some(status) = no_wait_status(&request, requests, available, interest)
        {
            return send_status(outputs, reply, status);
        }

        if !requests.ensure_capacity(time.now, interest)
            || self.context.is_short_of_memory && !requests.is_within_low_memory_limit()
        {
            // A client that expects heartbeats would retry immediately after an error.
            if request.idle_heartbeat.0 <= 0 {
                send_status(outputs, reply, Status::TooManyWaiting);
            }
            return;
        }

        self.activity.record_use(time.now);
        requests.add(&request, reply, time.now);
    }

    /// Rejects a pull request that requires a higher API level.
    pub fn reject_api_level(&self, reply: &[u8], outputs: &mut Vec<Output>) {
        let status = match self.mode {
            DeliveryMode::Pull(_) => Status::RequiredApiLevel,
            DeliveryMode::Push(_) => Status::PushBased,
        };
        if !reply.is_empty() {
            send_status(outputs, reply.into(), status);
        }
    }

    /// Unpins the pinned client.
    pub fn unpin(&mut self, outputs: &mut Vec<Output>) {
        if let DeliveryMode::Pull(requests) = &mut self.mode
            && let Some(unpinned) = requests.pins.as_mut().and_then(|pins| pins.revoke("admin"))
        {
            push_output(outputs, Action::Event(unpinned));
        }
    }

    /// Returns the pinned client's ID, and when it was pinned in nanoseconds since the epoch.
    pub fn pinned_client(&self) -> Option<(Arc<str>, u64)> {
        match &self.mode {
            DeliveryMode::Pull(requests) => {
                let pins = requests.pins.as_ref()?;
                pins.id().zip(pins.pinned_at())
            }
            DeliveryMode::Push(_) => None,
        }
    }

    /// Checks which clients are still subscribed. Call this before a response that reports them or
    /// depends on them.
    pub fn check_client_interest(&mut self, time: Moment, interest: &mut dyn Interest) {
        match &mut self.mode {
            DeliveryMode::Pull(requests) => requests.drop_without_interest(interest),
            DeliveryMode::Push(_) => _ = self.check_push_interest(time, interest),
        }
    }

    /// Checks whether a push consumer's deliver subject has a subscriber. Returns `true` if it has
    /// none.
    pub fn check_push_interest(&mut self, time: Moment, interest: &mut dyn Interest) -> bool {
        if !self.config.is_push() {
            return false;
        }
        let subject = self.config.deliver_subject.as_bytes();

        // A forbidden consumer counts as having no subscriber, so its heartbeats stop. A stream
        // that sources from it then repeats its create request, and the response gives the reason.
        let is_listening = !self.is_forbidden()
            && interest.has_receiver(subject, self.config.deliver_group.as_bytes());
        self.set_listening(is_listening, time);
        !is_listening
    }

    /// Whether the consumer's owner has lost a grant (a permission) that the consumer requires.
    #[inline]
    pub(super) fn is_forbidden(&self) -> bool {
        matches!(self.owner_authorization, Some(Err(_)))
    }

    /// Records whether a push consumer's deliver subject has a subscriber, in the deliver group if
    /// there is one.
    pub fn set_listening(&mut self, is_listening: bool, time: Moment) {
        if let DeliveryMode::Push(receiver) = &mut self.mode
            && receiver.is_listening != is_listening
        {
            receiver.is_listening = is_listening;
            self.activity.record_use(time.now);
            receiver.record_heartbeat(time.now);
        }
    }

    /// Handles a flow control response. `request_id` is the last token of its subject, and
    /// `processed_seq` is the last sequence that the client reports as processed, if any.
    pub fn handle_flow_control_response(
        &mut self,
        request_id: &[u8],
        processed_seq: Option<Sequence>,
        time: Moment,
        outputs: &mut Vec<Output>,
    ) {
        let request_id = std::str::from_utf8(request_id).unwrap_or_default();
        if let DeliveryMode::Push(receiver) = &mut self.mode
            && let Some(window) = &mut receiver.window
            && let Ok(request_id) = request_id.parse()
            && window.handle_response(request_id)
            && self.config.ack_policy == AckPolicy::FlowControl
        {
            self.settle_through(processed_seq.unwrap_or(0), 0, time.now, outputs);
        }
    }

    /// Handles a delivery that reached no client. The message is redelivered immediately, or is
    /// lost if the consumer uses no acks.
    pub fn handle_undelivered(&mut self, subject: &[u8], sequence: Sequence, now: MonoTime) {
        match &mut self.mode {
            DeliveryMode::Pull(requests) => requests.drop_request(subject),
            DeliveryMode::Push(receiver) => receiver.is_listening = false,
        }
        self.progress.undo_delivery(sequence, now);
    }
}

/// Returns the status with which a no-wait request ends immediately, if any. `available` is the
/// number of messages available to all requests.
fn no_wait_status(
    request: &PullRequest,
    requests: &mut Requests,
    available: u64,
    interest: &mut dyn Interest,
) -> Option<Status> {
    if !request.no_wait {
        return None;
    }
    if available == 0 {
        // A no-wait request with an expiry waits for messages after all.
        return (request.expires.0 <= 0).then_some(Status::NoMessages);
    }

    if available < requests.demand() {
        // Do not count the demand of clients that have left.
        requests.drop_without_interest(interest);
    }
    (available < requests.demand()).then_some(Status::RequestsPending)
}
