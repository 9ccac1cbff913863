//! Turns the outputs of consumers into messages. A delivery holds only sequences, and its messages
//! are read from the log as they are sent. *Hot path.*

use crate::consumer::{AckTemplate, Action, Delivery, ReplySubject};
use crate::stream::{Outgoing, Outlet};
use bytes::Bytes;
use trunkline_base::bytes::write_decimal;
use trunkline_base::limits::SHARED_TAIL_BYTES;
use trunkline_log::buffers::IDLE_CAPACITY_BYTES;
use trunkline_log::{Log, Lookup, Sequence, Stored};
use trunkline_protocols::protocol::headers;
use trunkline_protocols::protocol::route::delivery::with_tracking;

/// Why sending a delivery stopped.
#[derive(Debug)]
pub(super) enum SendError {
    /// The next message is being read from a file.
    Reading,
    /// This message reached no subscriber on this subject. The delivery resumes after it.
    NoSubscriber(ReplySubject, Sequence),
}

/// Scratch buffers for the outgoing message.
#[derive(Debug, Default)]
pub(super) struct Buffers {
    reply: Vec<u8>,
    headers: HeaderBuffers,
}

#[derive(Debug, Default)]
struct HeaderBuffers {
    block: Vec<u8>,
    size: Vec<u8>,
}

/// Sends the messages of one delivery.
pub(super) struct DeliverySender<'a> {
    delivery: &'a Delivery,
    ack_template: AckTemplate<'a>,
    headers: &'a mut HeaderBuffers,
    /// How many of the delivery's messages were sent or no longer exist.
    pub(super) sent_count: u64,
}

impl Buffers {
    /// Prepares to send a delivery whose first `sent_count` messages were already sent.
    #[inline]
    pub(super) fn sender<'a>(
        &'a mut self,
        delivery: &'a Delivery,
        stream: &'a str,
        consumer: &'a str,
        sent_count: u64,
    ) -> DeliverySender<'a> {
        DeliverySender {
            delivery,
            ack_template: AckTemplate::new(stream, consumer, &mut self.reply),
            headers: &mut self.headers,
            sent_count,
        }
    }

    pub(super) fn shrink(&mut self) {
        self.headers.block.clear();
        self.headers.block.shrink_to(IDLE_CAPACITY_BYTES);
    }
}

impl DeliverySender<'_> {
    /// Sends the remaining messages.
    #[inline]
    pub(super) fn send_all(
        &mut self,
        log: &mut Log,
        outlet: &mut impl Outlet,
    ) -> Result<(), SendError> {
        let delivery = self.delivery;
        if let Some(copy) = &delivery.copy {
            let sequence = delivery.numbers.stream_sequence;
            let time = delivery.numbers.time;
            return match self.sent_count {
                0 => self.send(sequence, time, copy.parts(), None, outlet),
                _ => Ok(()),
            };
        }

        // Skip the messages that an earlier call has sent.
        let mut left_to_skip = self.sent_count;
        let mut remaining = delivery.sequences.ranges().flat_map(|range| {
            let skip_count = left_to_skip.min(range.end - range.start);
            left_to_skip -= skip_count;
            range.start + skip_count..range.end
        });

        // A log cursor yields the messages in runs. The message that ends a run is looked up.
        let mut next_sequence = remaining.next();
        while let Some(first) = next_sequence {
            let mut cursor = log.reread_from(first);
            while let Some(sequence) = next_sequence {
                if cursor.next_sequence() != sequence {
                    cursor.seek(sequence);
                }
                match cursor.next() {
                    Some(message) if message.sequence == sequence => {
                        let is_large = message.body().len() >= SHARED_TAIL_BYTES;
                        let shared = is_large.then(|| log.share_payload(sequence)).flatten();
                        self.send_stored(&message, shared.as_ref(), outlet)?;
                    }
                    _ => break,
                }
                next_sequence = remaining.next();
            }
            if let Some(sequence) = next_sequence {
                self.send_by_lookup(sequence, log, outlet)?;
                next_sequence = remaining.next();
            }
        }
        Ok(())
    }

    /// Sends a message that the log cursor did not yield, or starts reading it.
    #[cold]
    fn send_by_lookup(
        &mut self,
        sequence: Sequence,
        log: &mut Log,
        outlet: &mut impl Outlet,
    ) -> Result<(), SendError> {
        let delivery = self.delivery;
        let mut copies = delivery.removed_copies.iter();
        if let Some((_, copy)) = copies.find(|(copy_seq, _)| *copy_seq == sequence) {
            return self.send(sequence, copy.time(), copy.parts(), None, outlet);
        }

        match log.get_uncounted(sequence) {
            Lookup::Ready(message) => return self.send_stored(&message, None, outlet),
            Lookup::Reading => return Err(SendError::Reading),
            // The message no longer exists, so skip it. The consumer was already notified of the
            // removal.
            Lookup::NotFound | Lookup::Damaged => self.sent_count += 1,
        }
        Ok(())
    }

    #[inline]
    fn send_stored(
        &mut self,
        message: &Stored<'_>,
        shared_payload: Option<&Bytes>,
        outlet: &mut impl Outlet,
    ) -> Result<(), SendError> {
        let parts = [message.subject, message.headers(), message.payload()];
        let sequence = message.sequence;
        self.send(sequence, message.time, parts, shared_payload, outlet)
    }

    #[inline]
    fn send(
        &mut self,
        sequence: Sequence,
        time: u64,
        parts: [&[u8]; 3],
        mut shared_payload: Option<&Bytes>,
        outlet: &mut impl Outlet,
    ) -> Result<(), SendError> {
        let [subject, mut headers, mut payload] = parts;
        let delivery = self.delivery;
        let index = self.sent_count;
        self.sent_count += 1;
        let recipient = delivery.recipients.at(index);
        let numbers = delivery.numbers.in_batch(index, sequence, time);

        if delivery.headers_only || delivery.is_tracked || delivery.pin.is_some() {
            headers = (self.headers).with_delivery_headers(delivery, headers, payload.len());
            if delivery.headers_only {
                payload = b"";
                shared_payload = None;
            }
        }

        let message = Outgoing {
            to: recipient,
            display_subject: Some(subject),
            reply: self.ack_template.subject(&numbers),
            headers,
            payload,
            shared_payload,
            is_from_service: false,
        };
        if outlet.send(&message) {
            return Ok(());
        }
        let recipient = ReplySubject::clone(recipient);
        Err(SendError::NoSubscriber(recipient, sequence))
    }
}

impl HeaderBuffers {
    /// Returns the stored headers plus those that the delivery adds.
    fn with_delivery_headers(
        &mut self,
        delivery: &Delivery,
        stored_headers: &[u8],
        payload_bytes: usize,
    ) -> &[u8] {
        const PIN_HEADER: &str = "Nats-Pin-Id";

        if delivery.headers_only {
            self.size.clear();
            write_decimal(payload_bytes as u64, &mut self.size);
            headers::write_with(stored_headers, "Nats-Msg-Size", &self.size, &mut self.block);
        }
        match &delivery.pin {
            Some(pin) if delivery.headers_only => {
                self.block = headers::with(&self.block, PIN_HEADER, pin.as_bytes());
            }
            Some(pin) => {
                headers::write_with(stored_headers, PIN_HEADER, pin.as_bytes(), &mut self.block)
            }
            None => {}
        }

        if delivery.is_tracked {
            let is_changed = delivery.headers_only || delivery.pin.is_some();
            self.block = with_tracking(if is_changed {
                &self.block
            } else {
                stored_headers
            });
        }
        &self.block
    }
}

/// Sends an output other than a delivery. Whether it reaches a client does not matter.
pub(super) fn send_other(action: &Action, outlet: &mut impl Outlet) {
    let text;
    let [recipient, reply, headers, payload]: [&[u8]; 4] = match action {
        Action::Status { to, reply, status } => {
            text = status.to_string();
            [to, reply, text.as_bytes(), b""]
        }
        Action::ConfirmAck { to } => [to, b"", b"", b""],
        Action::DeadLetter(letter) => [
            &letter.subject,
            letter.reply.as_bytes(),
            &letter.headers,
            &letter.payload,
        ],
        Action::Deliver(_)
        | Action::Event(_)
        | Action::RecordLoss(..)
        | Action::Release(..)
        | Action::ReleaseIfMatching(_)
        | Action::DeleteInactive => unreachable!("it is a single message for a client"),
    };

    outlet.send(&Outgoing {
        to: recipient,
        display_subject: None,
        reply,
        headers,
        payload,
        shared_payload: None,
        is_from_service: false,
    });
}
