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
use crate::consumer::{AckPrefix, ClientAck, Interest, parse_ack, parse_flow_control};
use crate::stream::{MessageBatch, Publication};
use trunkline_base::budget::cost;
use trunkline_protocols::protocol::headers;

/// The header in a flow control response that says how far the client has processed.
const LAST_STREAM_HEADER: &[u8] = b"Nats-Last-Stream";

impl StreamView<'_> {
    /// Passes an ack to its consumer. If it is a plain ack (one that only reports a message as
    /// done), the following plain acks for the same consumer are batched with it.
    #[inline]
    pub(super) fn handle_ack_batch<'a>(
        &mut self,
        first: &Publication<'a>,
        rest: &mut impl MessageBatch<'a>,
        is_v2: bool,
        clients: &mut dyn Interest,
    ) {
        let time = self.context.responder.time;
        let parse = |prefix: AckPrefix<'_>, message: &Publication<'a>| {
            prefix.parse(message.subject.as_bytes(), message.payload, message.reply)
        };
        if let Some((prefix, address)) = AckPrefix::from_subject(first.subject.as_bytes())
            && address.account_hash.is_some() == is_v2
            && (is_v2 || !self.ignores_short_acks())
            && let Some(ack) = parse(prefix, first)
            && let Ok(name) = std::str::from_utf8(address.consumer)
            && let Some(open) = self.slot.as_open_mut()
        {
            let mut first_ack = Some(ack);
            let acks = std::iter::from_fn(|| {
                if first_ack.is_some() {
                    return first_ack.take();
                }
                let ack = parse(prefix, &rest.next()?);
                if ack.is_none() {
                    rest.put_back();
                }
                ack
            });

            let is_accepted =
                (open.stream.dispatcher()).handle_plain_acks(name, acks, time, clients);
            self.touch();
            if !is_accepted {
                self.send_no_responders(first);
            }
        } else {
            self.handle_ack(first, is_v2, clients);
        }
    }

    /// Whether acks in the older form are for this mirror's origin (`AckFormat::stream_tokens`).
    #[inline]
    fn ignores_short_acks(&self) -> bool {
        self.slot
            .config()
            .is_some_and(|config| config.has_name_of_origin())
    }

    /// Passes an ack to its consumer. If no consumer accepts it, the client gets a no-responders
    /// status.
    pub(super) fn handle_ack(
        &mut self,
        message: &Publication<'_>,
        is_v2: bool,
        clients: &mut dyn Interest,
    ) {
        let time = self.context.responder.time;
        let payload_len = message.payload.len();
        let ack = parse_ack(message.subject.as_bytes());

        // The subscription for the other format handles this ack.
        if ack.is_some_and(|(address, _)| address.account_hash.is_some() != is_v2) {
            return;
        }
        if !is_v2 && self.ignores_short_acks() && ack.is_some_and(|(_, numbers)| numbers.time != 0)
        {
            return;
        }

        let mut is_accepted = false;
        if payload_len <= REQUEST_BYTES_MAX
            && let Some((address, numbers)) = ack
            && let Ok(name) = std::str::from_utf8(address.consumer)
            && let Some(open) = self.slot.as_open_mut()
        {
            // Anything other than a plain ack may contain JSON, or be a pull request.
            if payload_len > b"+ACK".len() {
                let cost = cost::STREAM_REQUEST + payload_len * cost::JSON_BYTE;
                self.context.charge(cost);
            }
            let ack = ClientAck {
                numbers,
                body: message.payload,
                reply: message.reply,
            };
            is_accepted = open
                .stream
                .dispatcher()
                .handle_ack(name, &ack, time, clients);
            self.touch();
        }
        if !is_accepted {
            self.send_no_responders(message);
        }
    }

    pub(super) fn handle_flow_control_response(&mut self, message: &Publication<'_>, is_v2: bool) {
        let time = self.context.responder.time;
        let processed_seq = headers::iter(message.headers)
            .find(|(name, _)| *name == LAST_STREAM_HEADER)
            .and_then(|(_, value)| std::str::from_utf8(value).ok()?.parse().ok());
        if let Some((address, request_id)) = parse_flow_control(message.subject.as_bytes())
            && address.account_hash.is_some() == is_v2
            && let Ok(name) = std::str::from_utf8(address.consumer)
            && let Some(open) = self.slot.as_open_mut()
        {
            (open.stream).with_consumer(name, time, |consumer, _, outputs| {
                consumer.handle_flow_control_response(request_id, processed_seq, time, outputs);
            });
            self.touch();
        }
    }
}

impl StreamHost {
    /// Handles changed subscriptions for the patterns with these hashes. Push consumers that are
    /// waiting for one of them recheck whether they have a subscriber.
    pub(super) fn recheck_push_interest(&mut self, pattern_hashes: &[u64]) {
        let scheduler = &mut self.context.scheduler;
        for &pattern_hash in pattern_hashes {
            for key in scheduler.awaiting_subscriber.waiters_for(pattern_hash) {
                if let Some(open) = self.streams[key].as_open_mut() {
                    open.stream
                        .dispatcher()
                        .recheck_push_interest(pattern_hash..=pattern_hash);
                    scheduler.busy.push(key);
                }
            }
        }
    }
}
