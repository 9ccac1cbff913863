//! What clients say to consumers: acks and answers to flow control. *Hot path.*

use super::Home;
use super::requests::REQUEST_BYTES_MAX;
use crate::consumer::{Interest, read_ack, read_flow_control};
use crate::stream::{Publication, Stream};
use trunkline_configuration::base::budget::price;
use trunkline_protocols::protocol::headers;
use trunkline_protocols::protocol::reply::no_responders_headers;

/// The header of an answer to flow control that says what the client has handled.
const LAST_STREAM: &[u8] = b"Nats-Last-Stream";

impl Home {
    /// Returns whether a consumer has taken the ack.
    pub(super) fn ack(&mut self, message: &Publication<'_>, clients: &mut dyn Interest) -> bool {
        let (time, len) = (self.time, message.payload.len());
        if len > REQUEST_BYTES_MAX {
            return false;
        }
        // Anything but a plain ack may have JSON, or be a pull request.
        if len > b"+ACK".len() {
            self.meter
                .count(price::STREAM_REQUEST + len * price::JSON_BYTE);
        }
        let mut is_taken = false;
        if let Some((address, numbers)) = read_ack(message.subject.as_bytes()) {
            self.tell_consumer([address.stream, address.consumer], |stream, name| {
                stream.tell_consumer(name, time, |consumer, log, outputs| {
                    is_taken = consumer.takes_acks();
                    if is_taken {
                        let (body, reply) = (message.payload, message.reply);
                        consumer.recall_delivery(&numbers, log, time);
                        consumer.ack(&numbers, body, reply, time, clients, outputs);
                    }
                });
            });
        }
        is_taken
    }

    /// Returns whether the stream is there.
    pub(super) fn flow_control_answered(&mut self, message: &Publication<'_>) -> bool {
        let time = self.time;
        let Some((address, question)) = read_flow_control(message.subject.as_bytes()) else {
            return true;
        };
        let handled = headers::iter(message.headers).find(|(name, _)| *name == LAST_STREAM);
        let handled = handled.and_then(|(_, value)| std::str::from_utf8(value).ok()?.parse().ok());
        self.tell_consumer([address.stream, address.consumer], |stream, name| {
            stream.tell_consumer(name, time, |consumer, _, outputs| {
                consumer.flow_control_answered(question, handled, time, outputs);
            });
        })
    }

    /// Lets `tell` give something to a consumer. Returns whether there is its stream.
    fn tell_consumer(&mut self, names: [&[u8]; 2], tell: impl FnOnce(&mut Stream, &str)) -> bool {
        let [Ok(stream), Ok(consumer)] = names.map(std::str::from_utf8) else {
            return false;
        };
        let Some(key) = self.by_name.get(stream).copied() else {
            return false;
        };
        if let Some(held) = self.streams.get_mut(key) {
            tell(&mut held.stream, consumer);
            self.touch(key);
        }
        true
    }

    /// Answers as if nothing had subscribed to the subject of a message.
    pub(super) fn refuse(&mut self, message: &Publication<'_>) {
        let headers = no_responders_headers(message.subject.as_bytes());
        self.answer(message.reply, &headers, b"");
    }

    /// The account has new subscriptions: push consumers look again whether they have a receiver.
    pub fn look_for_receivers(&mut self) {
        while let Some(key) = self.agenda.unheard.take() {
            if let Some(held) = self.streams.get_mut(key) {
                held.stream.look_for_receivers();
                self.agenda.busy.add(key);
            }
        }
    }
}
