//! What clients say to consumers: acks and answers to flow control. *Hot path.*
//!
//! A stream has a subscription for each form of their subjects. If it is named as a domain, that
//! for the older form also gets those in the newer form, and ignores them.

use super::requests::REQUEST_BYTES_MAX;
use super::stream_host::StreamHost;
use super::view::StreamView;
use crate::consumer::{AckPrefix, ClientAck, Interest, read_ack, read_flow_control};
use crate::stream::{MessageBatch, Publication};
use trunkline_base::budget::price;
use trunkline_protocols::protocol::headers;

/// The header of an answer to flow control that says what the client has handled.
const LAST_STREAM: &[u8] = b"Nats-Last-Stream";

impl StreamView<'_> {
    /// Gives an ack to its consumer. If it is a plain one, the plain acks for that consumer which
    /// follow it go with it.
    #[inline]
    pub(super) fn ack_batch<'a>(
        &mut self,
        first: &Publication<'a>,
        rest: &mut impl MessageBatch<'a>,
        is_newer: bool,
        clients: &mut dyn Interest,
    ) {
        let time = self.context.responder.time;
        let read = |prefix: AckPrefix<'_>, message: &Publication<'a>| {
            prefix.read(message.subject.as_bytes(), message.payload, message.reply)
        };
        if let Some((prefix, address)) = AckPrefix::of(first.subject.as_bytes())
            && address.account_hash.is_some() == is_newer
            && let Some(ack) = read(prefix, first)
            && let Ok(name) = std::str::from_utf8(address.consumer)
            && let Some(open) = self.slot.as_open_mut()
        {
            let mut unread = Some(ack);
            let acks = std::iter::from_fn(|| {
                if unread.is_some() {
                    return unread.take();
                }
                let ack = read(prefix, &rest.next()?);
                if ack.is_none() {
                    rest.put_back();
                }
                ack
            });
            let is_taken = (open.stream.dispatcher()).plain_acks(name, acks, time, clients);
            self.touch();
            if !is_taken {
                self.no_responders(first);
            }
        } else {
            self.ack(first, is_newer, clients);
        }
    }

    /// Gives an ack to its consumer. If none takes it, it has no responder.
    pub(super) fn ack(
        &mut self,
        message: &Publication<'_>,
        is_newer: bool,
        clients: &mut dyn Interest,
    ) {
        let time = self.context.responder.time;
        let len = message.payload.len();
        let ack = read_ack(message.subject.as_bytes());
        if ack.is_some_and(|(address, _)| address.account_hash.is_some() != is_newer) {
            return;
        }
        let mut is_taken = false;
        if let Some((address, numbers)) = ack.filter(|_| len <= REQUEST_BYTES_MAX)
            && let Ok(name) = std::str::from_utf8(address.consumer)
            && let Some(open) = self.slot.as_open_mut()
        {
            // Anything but a plain ack may have JSON, or be a pull request.
            if len > b"+ACK".len() {
                let steps = price::STREAM_REQUEST + len * price::JSON_BYTE;
                self.context.responder.meter.count(steps);
            }
            let ack = ClientAck {
                numbers,
                body: message.payload,
                reply: message.reply,
            };
            is_taken = open.stream.dispatcher().ack(name, &ack, time, clients);
            self.touch();
        }
        if !is_taken {
            self.no_responders(message);
        }
    }

    pub(super) fn flow_control_answered(&mut self, message: &Publication<'_>, is_newer: bool) {
        let time = self.context.responder.time;
        let handled = headers::iter(message.headers).find(|(name, _)| *name == LAST_STREAM);
        let handled = handled.and_then(|(_, value)| std::str::from_utf8(value).ok()?.parse().ok());
        if let Some((address, question)) = read_flow_control(message.subject.as_bytes())
            && address.account_hash.is_some() == is_newer
            && let Ok(name) = std::str::from_utf8(address.consumer)
            && let Some(open) = self.slot.as_open_mut()
        {
            (open.stream).tell_consumer(name, time, |consumer, _, outputs| {
                consumer.flow_control_answered(question, handled, time, outputs);
            });
            self.touch();
        }
    }
}

impl StreamHost {
    /// The subscriptions of the patterns with these hashes have changed. The push consumers that
    /// wait for one of them look again whether they have a receiver.
    pub(super) fn look_for_receivers(&mut self, patterns: &[u64]) {
        let scheduler = &mut self.context.scheduler;
        for &pattern in patterns {
            for key in scheduler.unheard.waiting_for(pattern) {
                if let Some(open) = self.streams[key].as_open_mut() {
                    open.stream
                        .dispatcher()
                        .look_for_receivers(pattern..=pattern);
                    scheduler.busy.add(key);
                }
            }
        }
    }
}
