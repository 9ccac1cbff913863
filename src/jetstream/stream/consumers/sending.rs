//! Turns the outputs of consumers into messages. A delivery holds only sequences, and its messages
//! are read from the log as they are sent. *Hot path.*

use crate::consumer::{AckTemplate, Action, Delivery, ReplySubject};
use crate::stream::{Outgoing, Outlet};
use trunkline_base::bytes::write_decimal;
use trunkline_log::buffers::KEPT_BYTES;
use trunkline_log::{Log, Lookup, Sequence, Stored};
use trunkline_protocols::protocol::headers;
use trunkline_protocols::protocol::route::delivery::tracked;

/// Why sending a delivery stopped.
#[derive(Debug)]
pub(super) enum Halt {
    /// The next message is being read from a file.
    Reading,
    /// This message reached no subscriber on this subject. The delivery resumes after it.
    Unheard(ReplySubject, Sequence),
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
pub(super) struct Sender<'a> {
    delivery: &'a Delivery,
    subjects: AckTemplate<'a>,
    headers: &'a mut HeaderBuffers,
    /// How many of the delivery's messages were sent or no longer exist.
    pub(super) done: u64,
}

impl Buffers {
    /// Prepares to send a delivery whose first `sent_count` messages were already sent.
    #[inline]
    pub(super) fn sender<'a>(
        &'a mut self,
        delivery: &'a Delivery,
        stream: &'a str,
        consumer: &'a str,
        done: u64,
    ) -> Sender<'a> {
        Sender {
            delivery,
            subjects: AckTemplate::new(stream, consumer, &mut self.reply),
            headers: &mut self.headers,
            done,
        }
    }

    pub(super) fn shrink(&mut self) {
        self.headers.block.clear();
        self.headers.block.shrink_to(KEPT_BYTES);
    }
}

impl Sender<'_> {
    /// Sends the remaining messages.
    #[inline]
    pub(super) fn send_all(&mut self, log: &mut Log, outlet: &mut impl Outlet) -> Result<(), Halt> {
        let delivery = self.delivery;
        if let Some(copy) = &delivery.copy {
            let sequence = delivery.numbers.stream_sequence;
            let time = delivery.numbers.time;
            return match self.done {
                0 => self.send(sequence, time, copy.parts(), outlet),
                _ => Ok(()),
            };
        }
        let mut skipped = self.done;
        let mut left = delivery.sequences.ranges().flat_map(|range| {
            let here = skipped.min(range.end - range.start);
            skipped -= here;
            range.start + here..range.end
        });
        let mut next = left.next();
        while let Some(first) = next {
            let mut stored = log.read_again(first);
            while let Some(sequence) = next {
                if stored.next_sequence() != sequence {
                    stored.seek(sequence);
                }
                match stored.next() {
                    Some(message) if message.sequence == sequence => {
                        self.send_stored(&message, outlet)?;
                    }
                    _ => break,
                }
                next = left.next();
            }
            if let Some(sequence) = next {
                self.send_missed(sequence, log, outlet)?;
                next = left.next();
            }
        }
        Ok(())
    }

    /// Sends a message that the log cursor did not yield, or starts reading it.
    #[cold]
    fn send_missed(
        &mut self,
        sequence: Sequence,
        log: &mut Log,
        outlet: &mut impl Outlet,
    ) -> Result<(), Halt> {
        let delivery = self.delivery;
        if let Some((_, copy)) = delivery.removed.iter().find(|(at, _)| *at == sequence) {
            return self.send(sequence, copy.time(), copy.parts(), outlet);
        }
        match log.get_again(sequence) {
            Lookup::Ready(message) => return self.send_stored(&message, outlet),
            Lookup::Reading => return Err(Halt::Reading),
            // The message no longer exists, so skip it. The consumer was already notified of the
            // removal.
            Lookup::Gone | Lookup::Damaged => self.done += 1,
        }
        Ok(())
    }

    #[inline]
    fn send_stored(&mut self, message: &Stored<'_>, outlet: &mut impl Outlet) -> Result<(), Halt> {
        let parts = [message.subject, message.headers(), message.payload()];
        self.send(message.sequence, message.time, parts, outlet)
    }

    #[inline]
    fn send(
        &mut self,
        sequence: Sequence,
        time: u64,
        [subject, mut headers, mut payload]: [&[u8]; 3],
        outlet: &mut impl Outlet,
    ) -> Result<(), Halt> {
        let delivery = self.delivery;
        let index = self.done;
        self.done += 1;
        let to = delivery.to.at(index);
        let numbers = delivery.numbers.in_batch(index, sequence, time);
        if delivery.headers_only || delivery.is_tracked || delivery.pin.is_some() {
            headers = self.headers.changed(delivery, headers, payload.len());
            if delivery.headers_only {
                payload = b"";
            }
        }
        let message = Outgoing {
            to,
            shown: Some(subject),
            reply: self.subjects.subject(&numbers),
            headers,
            payload,
            is_of_service: false,
        };
        if outlet.send(&message) {
            Ok(())
        } else {
            Err(Halt::Unheard(ReplySubject::clone(to), sequence))
        }
    }
}

impl HeaderBuffers {
    /// Returns the stored headers plus those that the delivery adds.
    fn changed(&mut self, delivery: &Delivery, stored: &[u8], payload_bytes: usize) -> &[u8] {
        const PIN: &str = "Nats-Pin-Id";
        if delivery.headers_only {
            self.size.clear();
            write_decimal(payload_bytes as u64, &mut self.size);
            headers::write_with(stored, "Nats-Msg-Size", &self.size, &mut self.block);
        }
        match &delivery.pin {
            Some(pin) if delivery.headers_only => {
                self.block = headers::with(&self.block, PIN, pin.as_bytes());
            }
            Some(pin) => headers::write_with(stored, PIN, pin.as_bytes(), &mut self.block),
            None => {}
        }
        if delivery.is_tracked {
            let is_changed = delivery.headers_only || delivery.pin.is_some();
            self.block = tracked(if is_changed { &self.block } else { stored });
        }
        &self.block
    }
}

/// Sends an output other than a delivery. Whether it reaches a client does not matter.
pub(super) fn send_other(action: &Action, outlet: &mut impl Outlet) {
    let text;
    let [to, reply, headers, payload]: [&[u8]; 4] = match action {
        Action::Status { to, reply, status } => {
            text = status.to_string();
            [to, reply, text.as_bytes(), b""]
        }
        Action::AnswerAck { to } => [to, b"", b"", b""],
        Action::DeadLetter(letter) => [
            &letter.to,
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
        to,
        shown: None,
        reply,
        headers,
        payload,
        is_of_service: false,
    });
}
