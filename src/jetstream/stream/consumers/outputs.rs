//! What consumers have for their clients, until it leaves as messages. *Hot path.*
//!
//! A delivery names its message, and reads it when it leaves.

use crate::consumer::{Action, Delivery, Output, ReplySubject, SequenceSet};
use crate::stream::Outgoing;
use std::collections::VecDeque;
use std::fmt::Debug;
use std::sync::Arc;
use trunkline_log::buffers::{KEPT_BYTES, shrink};
use trunkline_log::{Log, Lookup, Position, Sequence};
use trunkline_protocols::protocol::headers;

/// Something that a consumer wants to have done.
#[derive(Debug)]
pub(in crate::stream) struct FromConsumer {
    pub(in crate::stream) consumer: Arc<str>,
    pub(in crate::stream) output: Output,
}

#[derive(Debug, Default)]
pub(in crate::stream) struct Outputs {
    /// What may leave.
    ready: VecDeque<FromConsumer>,
    /// How many messages of the first of these have left. It stays until the next one is wanted.
    left: usize,
    /// Whether the last message that has left the stream was one of these.
    was_last: bool,
    /// The end of the log, if the next message has just been found in memory.
    prepared_at: Option<Position>,
    /// What waits until the log is durable, in order.
    held: VecDeque<FromConsumer>,
    /// Whether `held` has had deliveries since it was empty.
    holds_deliveries: bool,
    /// Whether `ready` has had deliveries since it was empty.
    has_deliveries: bool,
    /// A delivery has had to be read again, because the cache has freed it. The consumers wait
    /// until all deliveries have left. Otherwise they would count further ones that only wait here.
    is_behind: bool,
    /// Messages that are released when their deliveries have left.
    pub(super) leaving: SequenceSet,
    /// Buffers for the message that leaves.
    reply: Vec<u8>,
    headers: Vec<u8>,
}

impl Outputs {
    #[inline]
    pub(in crate::stream) fn push(&mut self, new: FromConsumer, durable: Position) {
        if let Action::Deliver(delivery) = &new.output.action {
            self.has_deliveries = true;
            if delivery.releases {
                for numbers in delivery.all_numbers() {
                    self.leaving.insert(numbers.stream_sequence);
                }
            }
        }
        // Nothing overtakes a delivery that waits for its commit.
        self.holds_deliveries |=
            new.output.waits_for > durable && matches!(new.output.action, Action::Deliver(_));
        match new.output.waits_for <= durable && !self.holds_deliveries {
            true => self.ready.push_back(new),
            false => self.held.push_back(new),
        }
    }

    /// Takes out all that has not left, in order.
    pub(super) fn take_all(&mut self) -> impl Iterator<Item = FromConsumer> + use<> {
        let Outputs {
            ready, held, left, ..
        } = std::mem::take(self);
        let has_left = ready
            .front()
            .is_some_and(|first| match &first.output.action {
                Action::Deliver(delivery) => delivery.numbers_at(left).is_none(),
                _ => left > 0,
            });
        ready.into_iter().skip(usize::from(has_left)).chain(held)
    }

    /// Removes the confirmations of acks that are not durable, and gives `take` their subjects.
    pub(in crate::stream) fn take_out_confirmations(
        &mut self,
        durable: Position,
        mut take: impl FnMut(&[u8]),
    ) {
        self.held.retain(|held| match &held.output.action {
            Action::AnswerAck { to } if held.output.waits_for > durable => {
                take(to);
                false
            }
            _ => true,
        });
    }

    pub(in crate::stream) fn await_log(&self) -> bool {
        !self.held.is_empty()
    }

    pub(in crate::stream) fn is_empty(&self) -> bool {
        self.held.is_empty() && self.ready.is_empty()
    }

    pub(super) fn is_behind(&self) -> bool {
        self.is_behind
    }

    /// Whether there are deliveries that can leave now.
    pub(in crate::stream) fn has_deliveries(&self) -> bool {
        self.has_deliveries && !self.is_behind
    }

    /// Whether [`Outputs::next_message`] has a message.
    #[inline]
    fn prepare(&mut self, log: &mut Log) -> bool {
        self.was_last = false;
        let durable = log.durable();
        while self
            .held
            .front()
            .is_some_and(|held| held.output.waits_for <= durable)
        {
            self.ready.extend(self.held.pop_front());
        }
        self.holds_deliveries &= !self.held.is_empty();
        while let Some(next) = self.ready.front() {
            let numbers = match &next.output.action {
                Action::Deliver(delivery) if delivery.copy.is_none() => {
                    delivery.numbers_at(self.left)
                }
                _ if self.left == 0 => return true,
                _ => None,
            };
            match numbers.map(|numbers| log.get_again(numbers.stream_sequence)) {
                Some(Lookup::Ready(_)) => {
                    self.prepared_at = Some(log.end());
                    return true;
                }
                Some(Lookup::Reading) => {
                    self.is_behind = true;
                    return false;
                }
                // The consumer has heard of its removal.
                Some(Lookup::Gone | Lookup::Damaged) => self.left += 1,
                None => {
                    self.ready.pop_front();
                    self.left = 0;
                }
            }
        }
        self.has_deliveries = false;
        false
    }

    /// The log may free messages.
    #[inline]
    pub(in crate::stream) fn unprepare(&mut self) {
        self.prepared_at = None;
    }

    /// The next message that may leave.
    #[inline]
    pub(in crate::stream) fn next_message<'a>(
        &'a mut self,
        ack_tokens: &str,
        log: &'a mut Log,
    ) -> Option<Outgoing<'a>> {
        if self.prepared_at != Some(log.end()) && !self.prepare(log) {
            return None;
        }
        let (next, index) = (self.ready.front().expect("one is prepared"), self.left);
        (self.left, self.was_last, self.prepared_at) = (index + 1, true, None);
        let (to, reply, headers): (&[u8], &[u8], &[u8]) = match &next.output.action {
            Action::Deliver(delivery) => {
                let numbers = delivery.numbers_at(index).expect("one is prepared");
                let [subject, headers, payload] = match &delivery.copy {
                    Some(copy) => copy.parts(),
                    None => match log.get_again(numbers.stream_sequence) {
                        Lookup::Ready(stored) => {
                            [stored.subject, stored.headers(), stored.payload()]
                        }
                        _ => unreachable!("a delivery is prepared when its message is in memory"),
                    },
                };
                self.reply.clear();
                numbers.write(ack_tokens, &next.consumer, &mut self.reply);
                let mut message = Outgoing {
                    to: &delivery.to,
                    shown: Some(subject),
                    reply: &self.reply,
                    headers,
                    payload,
                    is_of_service: false,
                };
                if delivery.headers_only || delivery.pin.is_some() {
                    self.headers = changed_headers(delivery, &message);
                    message.headers = &self.headers;
                }
                if delivery.headers_only {
                    message.payload = b"";
                }
                return Some(message);
            }
            Action::Status { to, reply, status } => {
                self.headers = status.to_string().into_bytes();
                (to, reply, &self.headers)
            }
            Action::AnswerAck { to } => (to, b"", b""),
            Action::DeadLetter(letter) => {
                return Some(Outgoing {
                    to: &letter.to,
                    shown: None,
                    reply: letter.reply.as_bytes(),
                    headers: &letter.headers,
                    payload: &letter.payload,
                    is_of_service: false,
                });
            }
            Action::Event(_)
            | Action::Release(..)
            | Action::ReleaseIfMatching(_)
            | Action::DeleteInactive => unreachable!("only messages for clients are queued"),
        };
        Some(Outgoing {
            to,
            shown: None,
            reply,
            headers,
            payload: b"",
            is_of_service: false,
        })
    }

    /// The consumer, the receiver and the sequence of the last message, if that was a delivery.
    pub(in crate::stream) fn take_last(&mut self) -> Option<(Arc<str>, ReplySubject, Sequence)> {
        let last = self
            .ready
            .front()
            .filter(|_| std::mem::take(&mut self.was_last))?;
        let Action::Deliver(delivery) = &last.output.action else {
            return None;
        };
        let sequence = delivery.numbers_at(self.left - 1)?.stream_sequence;
        Some((Arc::clone(&last.consumer), delivery.to.clone(), sequence))
    }

    /// If all deliveries have left: the messages that no ack will release, and whether the
    /// consumers have waited for this.
    pub(in crate::stream) fn catch_up(&mut self) -> Option<(SequenceSet, bool)> {
        (self.ready.is_empty() && !self.holds_deliveries).then(|| {
            let leaving = std::mem::take(&mut self.leaving);
            (leaving, std::mem::take(&mut self.is_behind))
        })
    }

    pub(super) fn shrink(&mut self) {
        shrink(&mut self.ready);
        shrink(&mut self.held);
        self.headers.clear();
        self.headers.shrink_to(KEPT_BYTES);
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
