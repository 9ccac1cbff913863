//! What a stream and its consumers say to clients, as messages. *Hot path.*

use super::{FromConsumer, Stream};
use crate::answers::Answer;
use crate::buffers::{KEPT_BYTES, shrink};
use crate::consumer::{Action, Delivery, Event};
use crate::store::Lookup;
use std::rc::Rc;
use trunkline_protocols::protocol::headers;

/// A message for the clients of an account.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outgoing<'a> {
    /// The subject whose subscribers get it.
    pub to: &'a [u8],
    /// The subject that they see, if it is not `to`.
    pub shown: Option<&'a [u8]>,
    /// Empty: none.
    pub reply: &'a [u8],
    /// Empty: none.
    pub headers: &'a [u8],
    pub payload: &'a [u8],
}

/// The next message, as far as it is not in the log.
#[derive(Debug, Default)]
pub(super) struct Draft {
    next: Option<FromConsumer>,
    /// The last one, which its message borrows.
    last: Option<FromConsumer>,
    /// A delivery has had to be read again, because the cache has freed it. The consumers wait
    /// until all deliveries have left. Otherwise they would count further ones that only wait here.
    pub(super) is_behind: bool,
    reply: Vec<u8>,
    headers: Vec<u8>,
}

impl<'a> From<Answer<'a>> for Outgoing<'a> {
    fn from(answer: Answer<'a>) -> Outgoing<'a> {
        Outgoing {
            to: answer.to,
            shown: None,
            reply: b"",
            headers: answer.headers,
            payload: answer.payload,
        }
    }
}

impl Stream {
    /// Finds the message for [`Stream::next_message`]. Returns whether there is one.
    pub fn prepare_message(&mut self) -> bool {
        let durable = self.log.durable();
        if self.reads.is_ready(durable) || self.answers.is_ready(durable) {
            return true;
        }
        while let Some(next) = self.draft.next.take().or_else(|| self.next_output()) {
            if let Action::Deliver(delivery) = &next.output.action
                && delivery.copy.is_none()
            {
                let is_there = match self.log.get_again(delivery.numbers.stream_sequence) {
                    Lookup::Ready(_) => true,
                    Lookup::Reading => {
                        (self.draft.next, self.draft.is_behind) = (Some(next), true);
                        return false;
                    }
                    // The consumer has heard of its removal.
                    Lookup::Gone | Lookup::Damaged => false,
                };
                if !is_there {
                    continue;
                }
            }
            self.draft.next = Some(next);
            return true;
        }
        false
    }

    /// Does what has waited for deliveries that have left now, and returns whether there was any
    /// such work. To be called when [`Stream::prepare_message`] says no. Then the stream must run.
    pub fn catch_up(&mut self) -> bool {
        if self.draft.next.is_some() {
            return false;
        }
        let has_released = self.release_delivered();
        std::mem::take(&mut self.draft.is_behind) || has_released
    }

    /// Gives back the memory of buffers that are empty. To be called when
    /// [`Stream::prepare_message`] says no.
    pub fn shrink(&mut self) {
        self.answers.shrink();
        self.reads.shrink();
        self.consumers.shrink();
        shrink(&mut self.jobs);
        shrink(&mut self.listings);
        shrink(&mut self.waiting.letters);
        self.last_id.shrink_to(KEPT_BYTES);
        for buffer in [&mut self.draft.headers, &mut self.name] {
            buffer.clear();
            buffer.shrink_to(KEPT_BYTES);
        }
    }

    /// The next message that may leave, if it is an answer for such a reply subject: that subject,
    /// and the payload.
    pub fn next_answer(&mut self, is_wanted: impl Fn(&[u8]) -> bool) -> Option<(Vec<u8>, Vec<u8>)> {
        let durable = self.log.durable();
        let answers = match self.reads.is_ready(durable) {
            true => &mut self.reads,
            false => &mut self.answers,
        };
        is_wanted(answers.next_to(durable)?).then_some(())?;
        let answer = answers.pop(durable)?;
        Some((answer.to.to_vec(), answer.payload.to_vec()))
    }

    /// The next message that may leave. It comes before the next change of the stream.
    pub fn next_message(&mut self) -> Option<Outgoing<'_>> {
        if !self.prepare_message() {
            return None;
        }
        self.draft.last = None;
        let durable = self.log.durable();
        if self.reads.is_ready(durable) {
            return self.reads.pop(durable).map(Outgoing::from);
        }
        if self.answers.is_ready(durable) {
            return self.answers.pop(durable).map(Outgoing::from);
        }
        let next = self.draft.next.take()?;
        let Draft {
            last,
            reply,
            headers,
            ..
        } = &mut self.draft;
        reply.clear();
        let next = last.insert(next);
        match &next.output.action {
            Action::Deliver(delivery) => {
                let [subject, stored_headers, payload] = match &delivery.copy {
                    Some(copy) => copy.parts(),
                    None => match self.log.get_again(delivery.numbers.stream_sequence) {
                        Lookup::Ready(stored) => {
                            [stored.subject, stored.headers(), stored.payload()]
                        }
                        _ => return None,
                    },
                };
                delivery
                    .numbers
                    .write(&self.config.name, &next.consumer, reply);
                let mut message = Outgoing {
                    to: &delivery.to,
                    shown: Some(subject),
                    reply,
                    headers: stored_headers,
                    payload,
                };
                if delivery.headers_only || delivery.pin.is_some() {
                    *headers = changed_headers(delivery, &message);
                    message.headers = headers;
                }
                if delivery.headers_only {
                    message.payload = b"";
                }
                Some(message)
            }
            Action::Status {
                to,
                reply: subject,
                status,
            } => {
                *headers = status.to_string().into_bytes();
                Some(Outgoing {
                    to,
                    shown: None,
                    reply: subject,
                    headers,
                    payload: b"",
                })
            }
            Action::AnswerAck { to } => Some(Outgoing {
                to,
                shown: None,
                reply: b"",
                headers: b"",
                payload: b"",
            }),
            Action::Event(_)
            | Action::Release(..)
            | Action::ReleaseIfMatching(_)
            | Action::DeleteInactive => None,
        }
    }

    /// The last message has not reached any client. Returns whether a consumer has sent it.
    pub fn undelivered(&mut self) -> bool {
        let Some(FromConsumer { consumer, output }) = self.draft.last.take() else {
            return false;
        };
        let Action::Deliver(delivery) = output.action else {
            return false;
        };
        let time = self.time;
        self.tell_consumer(&consumer, time, |consumer, _, _| {
            consumer.undelivered(&delivery);
        })
    }

    /// The next event of a consumer, with its name.
    pub fn next_event(&mut self) -> Option<(Rc<str>, Event)> {
        self.consumers.events.pop_front()
    }
}

/// The headers of a delivery that tell the client something of its own.
fn changed_headers(delivery: &Delivery, message: &Outgoing<'_>) -> Vec<u8> {
    let mut changed = message.headers.to_vec();
    if delivery.headers_only {
        let size = message.payload.len().to_string();
        changed = headers::with(&changed, "Nats-Msg-Size", size.as_bytes());
    }
    if let Some(pin) = &delivery.pin {
        changed = headers::with(&changed, "Nats-Pin-Id", pin.as_bytes());
    }
    changed
}
