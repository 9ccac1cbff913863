//! Handles the messages that clients send to consumers: acks and flow control responses. *Hot
//! path.*
//!
//! A stream has one subscription for each of the two formats of these subjects, and `is_v2` says
//! which subscription received a message. If the stream has the same name as a domain, the
//! subscription for the older format also matches subjects in the newer (v2) format, and ignores
//! them.

use super::requests::REQUEST_BYTES_MAX;
use super::stream_host::StreamHost;
use super::view::StreamView;
use crate::consumer::{AckPrefix, ClientAck, Interest, read_ack, read_flow_control};
use crate::stream::{MessageBatch, Publication};
use trunkline_base::budget::price;
use trunkline_protocols::protocol::headers;

/// The header in a flow control response that says how far the client has processed.
const LAST_STREAM: &[u8] = b"Nats-Last-Stream";

impl StreamView<'_> {
    /// Passes an ack to its consumer. If it is a plain ack (one that only reports a message as
    /// done), the following plain acks for the same consumer are batched with it.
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

    /// Passes an ack to its consumer. If no consumer accepts it, the client gets a no-responders
    /// status.
    pub(super) fn ack(
        &mut self,
        message: &Publication<'_>,
        is_newer: bool,
        clients: &mut dyn Interest,
    ) {
        let time = self.context.responder.time;
        let len = message.payload.len();
        let ack = read_ack(message.subject.as_bytes());
        // The subscription for the other format handles this ack.
        if ack.is_some_and(|(address, _)| address.account_hash.is_some() != is_newer) {
            return;
        }
        let mut is_taken = false;
        if let Some((address, numbers)) = ack.filter(|_| len <= REQUEST_BYTES_MAX)
            && let Ok(name) = std::str::from_utf8(address.consumer)
            && let Some(open) = self.slot.as_open_mut()
        {
            // Anything other than a plain ack may contain JSON, or be a pull request.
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
            (open.stream).with_consumer(name, time, |consumer, _, outputs| {
                consumer.flow_control_answered(question, handled, time, outputs);
            });
            self.touch();
        }
    }
}

impl StreamHost {
    /// Handles changed subscriptions for the patterns with these hashes. Push consumers that are
    /// waiting for one of them recheck whether they have a subscriber.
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
