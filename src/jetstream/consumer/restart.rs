//! Recovers a consumer after a restart: restores the progress in the log, and infers the deliveries
//! that a crash left unrecorded. *Control path.*

use super::cursor::Next;
use super::{Consumer, DeliveryNumbers, Interest, Moment, Output, Rest};
use std::collections::VecDeque;
use trunkline_api::progress::state::ConsumerState;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_log::{Filter, Log, Sequence};

/// Maximum number of deliveries that one ack can recover. A client that gets no confirmation
/// repeats its ack.
const RECALLED_AT_ONCE: usize = 8192;

/// Maximum total size of buffered early acks. Further acks are dropped, and their messages are
/// redelivered.
const EARLY_BYTES_MAX: usize = 1 << 20;

/// An ack as received from a client.
#[derive(Clone, Copy, Debug)]
pub struct ClientAck<'a> {
    pub numbers: DeliveryNumbers,
    pub body: &'a [u8],
    /// Empty unless the client wants a confirmation.
    pub reply: &'a [u8],
}

/// Acks that arrived after a restart, before the consumer could examine their messages.
#[derive(Debug, Default)]
pub(super) struct EarlyAcks {
    acks: VecDeque<EarlyAck>,
    pub(super) bytes: usize,
}

#[derive(Debug)]
struct EarlyAck {
    numbers: DeliveryNumbers,
    body: Box<[u8]>,
    reply: Box<[u8]>,
}

impl EarlyAck {
    fn bytes(&self) -> usize {
        size_of::<EarlyAck>() + self.body.len() + self.reply.len()
    }
}

impl EarlyAcks {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.acks.is_empty()
    }

    pub(super) fn check_invariants(&self) {
        let EarlyAcks { acks, bytes } = self;
        assert_eq!(acks.iter().map(EarlyAck::bytes).sum::<usize>(), *bytes);
    }

    fn push(&mut self, ack: &ClientAck<'_>) {
        if self.bytes < EARLY_BYTES_MAX {
            let ack = EarlyAck {
                numbers: ack.numbers,
                body: ack.body.into(),
                reply: ack.reply.into(),
            };
            self.bytes += ack.bytes();
            self.acks.push_back(ack);
        }
    }

    fn pop(&mut self) -> EarlyAck {
        let ack = self.acks.pop_front().expect("the queue of early acks is not empty");
        self.bytes -= ack.bytes();
        if self.acks.is_empty() {
            self.acks = VecDeque::new();
        }
        ack
    }
}

impl Consumer {
    /// Restores a saved state, omitting messages that no longer exist.
    pub(super) fn restore(&mut self, state: &ConsumerState, log: &Log, now: Now) {
        let filter = self.cursor.filter();
        let mut name = Vec::new();
        let is_stored = |sequence| {
            let is_stored = log.contains(sequence);
            if is_stored && !filter.is_all() && !matches(filter, sequence, log, &mut name) {
                self.filtered_since = self.filtered_since.max(sequence + 1);
            }
            is_stored
        };
        self.progress.restore(state, is_stored, now);
        // With per-key ordering, no delivery is sent before its record is durable, so a crash
        // leaves none unrecorded.
        if !self.orders_keys() {
            self.unnoted_before = log.state().last + 1;
        }
    }

    /// Like [`Consumer::ack`], for an ack that may refer to a delivery from before a crash. Such
    /// acks are queued in order until the consumer can tell which deliveries they imply.
    #[inline]
    pub fn handle_ack(
        &mut self,
        ack: &ClientAck<'_>,
        log: &Log,
        time: Moment,
        interest: &mut dyn Interest,
        outputs: &mut Vec<Output>,
    ) {
        let ClientAck {
            numbers,
            body,
            reply,
        } = *ack;
        if self.early_acks.is_empty() && self.recall_delivery(&numbers, log, time) == Rest::Idle {
            self.ack(&numbers, body, reply, time, interest, outputs);
        } else {
            self.early_acks.push(ack);
        }
    }

    /// Processes one slice (a bounded amount) of the queued early acks.
    pub(super) fn take_early_acks(
        &mut self,
        log: &Log,
        time: Moment,
        interest: &mut dyn Interest,
        outputs: &mut Vec<Output>,
    ) -> Rest {
        let slice = log.slice();
        while let Some(numbers) = self.early_acks.acks.front().map(|ack| ack.numbers) {
            if log.meter.has_reached(slice) {
                return Rest::More;
            }
            match self.recall_delivery(&numbers, log, time) {
                Rest::Idle => {}
                rest => return rest,
            }
            let EarlyAck { body, reply, .. } = self.early_acks.pop();
            log.meter
                .count(price::LOOK_UP + body.len() * price::JSON_BYTE);
            self.ack(&numbers, &body, &reply, time, interest, outputs);
        }
        Rest::Idle
    }

    /// Recovers the deliveries that an ack implies. An ack for a seemingly undelivered message
    /// proves that it, and all messages before it, were delivered just before a crash. They become
    /// pending again, so that their acks count. An ack from before a reset proves nothing. Returns
    /// [`Rest::Idle`] when finished.
    #[inline]
    fn recall_delivery(&mut self, numbers: &DeliveryNumbers, log: &Log, time: Moment) -> Rest {
        let acked = numbers.stream_sequence;
        if acked < self.cursor.next().max(self.progress.reset_from())
            || acked >= self.unnoted_before
        {
            return Rest::Idle;
        }
        match self.prepare(log) {
            Rest::Idle if !log.is_indexed(acked) => Rest::Reading,
            // The ack's timestamp is not that of the stored message, so the ack proves nothing.
            Rest::Idle if log.time_of(acked).is_some_and(|at| at != numbers.time) => Rest::Idle,
            Rest::Idle => self.recall_through(acked, log, time),
            rest => rest,
        }
    }

    fn recall_through(&mut self, acked: Sequence, log: &Log, time: Moment) -> Rest {
        let slice = log.slice();
        for _ in 0..RECALLED_AT_ONCE {
            match self.cursor.peek(log) {
                Next::Message(sequence) if sequence <= acked => {
                    self.cursor.pass(sequence);
                    self.progress.recall_delivery(sequence, time.now);
                }
                Next::Searching if log.awaits_index() || log.meter.has_reached(slice) => {
                    return if self.cursor.next() > acked {
                        Rest::Idle
                    } else {
                        Rest::of_search(log)
                    };
                }
                Next::Searching => {}
                Next::Message(_) | Next::End => break,
            }
        }
        Rest::Idle
    }
}

/// Whether a stored message is known to match the filter, without reading from disk.
/// `subject_buffer` is scratch space.
fn matches(filter: &Filter, sequence: Sequence, log: &Log, name: &mut Vec<u8>) -> bool {
    let subject = log.is_indexed(sequence).then(|| log.subject_of(sequence));
    subject.flatten().is_some_and(|subject| {
        log.subject_name(subject, name);
        filter.matches(name)
    })
}
