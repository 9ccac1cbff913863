//! Recovers a consumer after a restart: restores the progress in the log, and infers the deliveries
//! that a crash left unrecorded. *Control path.*

use super::cursor::PeekResult;
use super::{Consumer, DeliveryMetadata, Interest, Moment, Output, RunState};
use std::collections::VecDeque;
use trunkline_api::progress::state::ConsumerState;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_log::{Filter, Log, Sequence};

/// Maximum number of deliveries that one ack can recover. A client that gets no confirmation
/// repeats its ack.
const MAX_RECOVERED_PER_ACK: usize = 8192;

/// Maximum total size of buffered early acks. Further acks are dropped, and their messages are
/// redelivered.
const MAX_EARLY_ACK_BYTES: usize = 1 << 20;

/// An ack as received from a client.
#[derive(Clone, Copy, Debug)]
pub struct ClientAck<'a> {
    pub numbers: DeliveryMetadata,
    pub body: &'a [u8],
    /// Empty unless the client wants a confirmation.
    pub reply: &'a [u8],
}

/// Acks that wait until the consumer can examine their messages: after a restart, or while the
/// index is read.
#[derive(Debug, Default)]
pub(super) struct EarlyAcks {
    acks: VecDeque<EarlyAck>,
    pub(super) bytes: usize,
}

#[derive(Debug)]
struct EarlyAck {
    numbers: DeliveryMetadata,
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
        if self.bytes < MAX_EARLY_ACK_BYTES {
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
        let ack = self
            .acks
            .pop_front()
            .expect("the queue of early acks is not empty");
        self.bytes -= ack.bytes();
        if self.acks.is_empty() {
            self.acks = VecDeque::new();
        }
        ack
    }
}

impl Consumer {
    /// Restores a saved state, omitting messages that no longer exist.
    pub(super) fn restore(&mut self, state: &ConsumerState, log: &Log, now: MonoTime) {
        let filter = self.cursor.filter();
        let mut subject_buffer = Vec::new();
        let is_stored = |sequence| {
            let is_stored = log.contains(sequence);
            if is_stored
                && !filter.is_all()
                && !matches_filter(filter, sequence, log, &mut subject_buffer)
            {
                self.filtered_since = self.filtered_since.max(sequence + 1);
            }
            is_stored
        };
        self.progress.restore(state, is_stored, now);

        // With per-key ordering, no delivery is sent before its record is durable, so a crash
        // leaves none unrecorded.
        if !self.orders_keys() {
            self.unrecorded_before = log.state().last + 1;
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
        if !self.early_acks.is_empty() {
            return self.early_acks.push(ack);
        }

        match is_for_stored_message(&ack.numbers, log) {
            Some(false) => {}
            Some(true) if self.recover_deliveries(&ack.numbers, log, time) == RunState::Idle => {
                self.ack(&ack.numbers, ack.body, ack.reply, time, interest, outputs);
            }
            Some(true) | None => self.early_acks.push(ack),
        }
    }

    /// Processes one slice (a bounded amount) of the queued early acks.
    pub(super) fn process_early_acks(
        &mut self,
        log: &Log,
        time: Moment,
        interest: &mut dyn Interest,
        outputs: &mut Vec<Output>,
    ) -> RunState {
        let slice_end = log.slice_end();
        while let Some(numbers) = self.early_acks.acks.front().map(|ack| ack.numbers) {
            if log.meter.has_reached(slice_end) {
                return RunState::MoreWork;
            }

            match is_for_stored_message(&numbers, log) {
                None => return RunState::Reading,
                Some(true) => {}
                Some(false) => {
                    self.early_acks.pop();
                    log.meter.count(cost::LOOKUP);
                    continue;
                }
            }

            match self.recover_deliveries(&numbers, log, time) {
                RunState::Idle => {}
                state => return state,
            }

            let EarlyAck { body, reply, .. } = self.early_acks.pop();
            log.meter.count(cost::LOOKUP + body.len() * cost::JSON_BYTE);
            self.ack(&numbers, &body, &reply, time, interest, outputs);
        }
        RunState::Idle
    }

    /// Recovers the deliveries that an ack implies. An ack for a seemingly undelivered message
    /// proves that it, and all messages before it, were delivered just before a crash. They become
    /// pending again, so that their acks count. An ack from before a reset proves nothing. Returns
    /// [`RunState::Idle`] when finished.
    #[inline]
    fn recover_deliveries(
        &mut self,
        numbers: &DeliveryMetadata,
        log: &Log,
        time: Moment,
    ) -> RunState {
        let acked_seq = numbers.stream_sequence;
        if acked_seq < self.cursor.next().max(self.progress.reset_from())
            || acked_seq >= self.unrecorded_before
        {
            return RunState::Idle;
        }

        let state = self.prepare(log);
        if state != RunState::Idle {
            return state;
        }
        if !log.is_indexed(acked_seq) {
            return RunState::Reading;
        }

        // If the ack's timestamp is not that of the stored message, the ack proves nothing.
        let stored_at = log.time_of(acked_seq);
        if stored_at.is_some_and(|stored_at| stored_at != numbers.time) {
            return RunState::Idle;
        }
        self.recover_through(acked_seq, log, time)
    }

    /// Makes the undelivered messages up to `acked_seq` pending, as if they had been delivered.
    fn recover_through(&mut self, acked_seq: Sequence, log: &Log, time: Moment) -> RunState {
        let slice_end = log.slice_end();
        for _ in 0..MAX_RECOVERED_PER_ACK {
            match self.cursor.peek(log) {
                PeekResult::Message(sequence) if sequence <= acked_seq => {
                    self.cursor.advance(sequence);
                    self.progress.recover_delivery(sequence, time.now);
                }
                PeekResult::Searching if log.awaits_index() || log.meter.has_reached(slice_end) => {
                    return if self.cursor.next() > acked_seq {
                        RunState::Idle
                    } else {
                        RunState::after_search(log)
                    };
                }
                PeekResult::Searching => {}
                PeekResult::Message(_) | PeekResult::End => break,
            }
        }
        RunState::Idle
    }
}

/// Whether an ack answers a delivery of this stream's message. The default ack subject names no
/// account and no domain, so a stream also gets the acks for other streams of its name, and for its
/// deleted predecessor. Their messages have other timestamps. A tool that does not know the
/// timestamp writes 0. Returns `None` if the message's index entry must be read first.
fn is_for_stored_message(numbers: &DeliveryMetadata, log: &Log) -> Option<bool> {
    if numbers.time == 0 {
        return Some(true);
    }
    log.may_have_time(numbers.stream_sequence, numbers.time)
}

/// Whether a stored message is known to match the filter, without reading from disk.
/// `subject_buffer` is scratch space.
fn matches_filter(
    filter: &Filter,
    sequence: Sequence,
    log: &Log,
    subject_buffer: &mut Vec<u8>,
) -> bool {
    if log.is_indexed(sequence)
        && let Some(subject) = log.subject_of(sequence)
    {
        log.subject_name(subject, subject_buffer);
        return filter.matches(subject_buffer);
    }
    false
}
