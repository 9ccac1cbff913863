//! What clients do beside acknowledging: they ask for messages, come and go. *Once per batch.*

use super::BULK_CLIENT_PREFIX;
use super::config::AckPolicy;
use super::delivery::ReplySubject;
use super::output::Output;
use super::pull_request::PullRequest;
use super::requests::Requests;
use super::{Action, Consumer, Interest, Moment, Side, Status, say, say_status};
use std::sync::Arc;
use trunkline_base::clock::Now;
use trunkline_log::Sequence;

impl Consumer {
    /// A pull request. The messages go to `reply`.
    pub fn request(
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
        let ahead = self.cursor.left() + self.deliverable_deferred();
        let ahead = ahead + self.progress.pending().again_len() as u64;
        let is_prepared = self.is_prepared();
        let Side::Pull(requests) = &mut self.side else {
            return say_status(outputs, reply, Status::PushBased);
        };
        self.activity.pulled(time.now, ahead > 0);
        let request = PullRequest::read(body);
        let checked = request.and_then(|request| request.check(&self.config).map(|()| request));
        let request = match checked {
            Ok(request) => request,
            Err(status) => return say_status(outputs, reply, status),
        };
        if request.no_wait {
            self.activity.seen(time.now);
        }
        if let Some(pins) = requests.pins.as_mut().filter(|pins| pins.is_set())
            && !request.id.is_empty()
            && !pins.renew(&request.id, time.now)
        {
            return say_status(outputs, reply, Status::PinMismatch);
        }
        // Until the messages are counted, a request that does not wait learns its fate in its turn.
        if is_prepared && let Some(status) = refusal(&request, requests, ahead, interest) {
            return say_status(outputs, reply, status);
        }
        if !requests.make_room(time.now, interest)
            || self.terms.is_short_of_memory && !requests.are_few()
        {
            // A client that waits for heartbeats would ask again at once after an error.
            if request.idle_heartbeat.0 <= 0 {
                say_status(outputs, reply, Status::TooManyWaiting);
            }
            return;
        }
        self.activity.seen(time.now);
        requests.add(&request, reply, time.now);
    }

    /// Refuses a pull request that needs a later server.
    pub fn refuse_level(&self, reply: &[u8], outputs: &mut Vec<Output>) {
        let status = match self.side {
            Side::Pull(_) => Status::RequiredApiLevel,
            Side::Push(_) => Status::PushBased,
        };
        if !reply.is_empty() {
            say_status(outputs, reply.into(), status);
        }
    }

    /// Takes the pin from the client that has it.
    pub fn unpin(&mut self, outputs: &mut Vec<Output>) {
        if let Side::Pull(requests) = &mut self.side
            && let Some(unpinned) = requests.pins.as_mut().and_then(|pins| pins.take("admin"))
        {
            say(outputs, Action::Event(unpinned));
        }
    }

    /// The client that has the pin, and since when in nanoseconds since the epoch.
    pub fn pinned(&self) -> Option<(Arc<str>, u64)> {
        match &self.side {
            Side::Pull(requests) => requests
                .pins
                .as_ref()?
                .id()
                .zip(requests.pins.as_ref()?.since()),
            Side::Push(_) => None,
        }
    }

    /// Looks which clients are still there, before an answer shows them or depends on them.
    pub fn look_for_clients(&mut self, time: Moment, interest: &mut dyn Interest) {
        match &mut self.side {
            Side::Pull(requests) => requests.drop_unheard(interest),
            Side::Push(_) => _ = self.look_for_receiver(time, interest),
        }
    }

    /// Looks whether the receiver of a push consumer has a subscriber. Returns that it has none.
    pub fn look_for_receiver(&mut self, time: Moment, interest: &mut dyn Interest) -> bool {
        if !self.config.is_push() {
            return false;
        }
        let subject = self.config.deliver_subject.as_bytes();
        // Without heartbeats, a source asks again, and so learns the reason.
        let is_listening = !self.is_forbidden()
            && interest.has_receiver(subject, self.config.deliver_group.as_bytes());
        self.set_listening(is_listening, time);
        !is_listening
    }

    /// Whether its owner has lost a grant that it needs.
    #[inline]
    pub(super) fn is_forbidden(&self) -> bool {
        matches!(self.owner_verdict, Some(Err(_)))
    }

    /// Whether the receiver of a push consumer has a subscriber, in its queue group if it has one.
    pub fn set_listening(&mut self, is_listening: bool, time: Moment) {
        if let Side::Push(receiver) = &mut self.side
            && std::mem::replace(&mut receiver.is_listening, is_listening) != is_listening
        {
            self.activity.seen(time.now);
            receiver.beat(time.now);
        }
    }

    /// An answer to flow control. `question` is the end of its subject, and `handled` what the
    /// client has handled, if it says so.
    pub fn flow_control_answered(
        &mut self,
        question: &[u8],
        handled: Option<Sequence>,
        time: Moment,
        outputs: &mut Vec<Output>,
    ) {
        let number = std::str::from_utf8(question).ok();
        let number = number.and_then(|text| text.parse().ok());
        let Side::Push(receiver) = &mut self.side else {
            return;
        };
        let answered = number.zip(receiver.window.as_mut());
        let is_answer = answered.is_some_and(|(number, window)| window.answered(number));
        if is_answer && self.config.ack_policy == AckPolicy::FlowControl {
            self.settle_through(handled.unwrap_or(0), 0, time.now, outputs);
        }
    }

    /// A delivery has not reached any client. The message is delivered again at once, or lost if
    /// the consumer wants no acks.
    pub fn undelivered(&mut self, to: &[u8], sequence: Sequence, now: Now) {
        match &mut self.side {
            Side::Pull(requests) => requests.give_up(to),
            Side::Push(receiver) => receiver.is_listening = false,
        }
        self.progress.take_back_delivery(sequence, now);
    }
}

/// Why a request that does not wait ends at once. `ahead` is the number of messages for all
/// requests.
fn refusal(
    request: &PullRequest,
    requests: &mut Requests,
    ahead: u64,
    interest: &mut dyn Interest,
) -> Option<Status> {
    if !request.no_wait {
        return None;
    }
    if ahead == 0 {
        return (request.expires.0 <= 0).then_some(Status::NoMessages);
    }
    if ahead < requests.wanted() {
        // Clients that have gone want nothing.
        requests.drop_unheard(interest);
    }
    (ahead < requests.wanted()).then_some(Status::RequestsPending)
}
