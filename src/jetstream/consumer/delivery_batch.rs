//! Batches first deliveries, so that limits are checked once and the result is recorded once. A
//! single message is a batch of one. *Hot path.*
//!
//! A batch has the same effect as delivering its messages one by one. It stops before anything
//! unusual, which `deliver` handles: a redelivery, the copy of a message that a newer one
//! displaced, a pause, a disk read, or a request that ends without a message.
//!
//! With batches of one message, the `stream-consume` benchmark uses 2.8 times the CPU time.

use super::ack_subject::AckLength;
use super::cursor::Ahead;
use super::deliver::{Amount, DeliveryFormat};
use super::delivery::{Delivery, Recipients, Sequences};
use super::delivery::{Outcome, Source};
use super::requests::Ended;
use super::{
    Action, Consumer, DeliveryNumbers, Interest, Output, Side, push_output, send_end_statuses,
};
use trunkline_base::clock::Now;
use trunkline_log::{Log, Sequence, Stored};

/// Whether a recipient accepts a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Taken {
    No,
    Yes,
    /// Accepted, as the last message of the batch.
    AsLast,
}

/// A `Source` that yields the messages ahead of the cursor in order.
struct Plain<'a> {
    ahead: Ahead<'a>,
    /// Where the search stopped, if it ran out of messages.
    searched_to: Option<Sequence>,
}

impl<'a> Source<'a> for Plain<'a> {
    #[inline]
    fn offer(&mut self) -> Option<Stored<'a>> {
        let message = self.ahead.next();
        if message.is_none() {
            self.searched_to = self.ahead.searched_to();
        }
        message
    }

    #[inline]
    fn taken(&mut self, _: Sequence) {}
}

/// Selects the messages of a batch.
struct BatchBuilder<'a> {
    log: &'a Log,
    format: DeliveryFormat,
    /// The delivery metadata of the first message, except for its sequence and timestamp.
    numbers: DeliveryNumbers,
    ack_length: AckLength,
    /// The batch ends with the message that reaches either limit.
    limit: Amount,
    /// The batch also ends before this sequence.
    end: Sequence,
}

/// The messages selected for a batch.
struct DeliveryBatch {
    numbers: DeliveryNumbers,
    sequences: Sequences,
    amount: Amount,
}

impl<'a> BatchBuilder<'a> {
    /// Gathers a batch, and returns it together with its recipients.
    #[inline]
    fn share(
        &mut self,
        source: &mut impl Source<'a>,
        side: &mut Side,
        now: Now,
        interest: &mut dyn Interest,
        ended: &mut Vec<Ended>,
    ) -> Option<(DeliveryBatch, Recipients)> {
        match side {
            Side::Push(receiver) => {
                let batch = self.gather(source, |_| Taken::Yes);
                batch.map(|batch| (batch, Recipients::only(&receiver.subject)))
            }
            Side::Pull(requests) => requests.round(now).and_then(|mut round| {
                let batch = self.gather(source, |size| round.offer(size, interest));
                batch.zip(round.finish(ended))
            }),
        }
    }

    /// Calls `offer` with the size of each message until a limit is reached. Returns `None` if no
    /// message is accepted.
    #[inline]
    fn gather(
        &mut self,
        source: &mut impl Source<'a>,
        mut offer: impl FnMut(u64) -> Taken,
    ) -> Option<DeliveryBatch> {
        let mut batch = None::<DeliveryBatch>;
        let mut amount = Amount::default();
        let durable = self.log.durable();
        while !amount.reaches(self.limit) {
            let Some(message) = source.offer() else {
                break;
            };
            let sequence = message.sequence;
            if sequence >= self.end || self.log.position_of(sequence) > durable {
                break;
            }
            let numbers = self
                .numbers
                .in_batch(amount.messages, sequence, message.time);
            let parts = [message.subject, message.headers(), message.payload()];
            let size = (self.format.delivered_size(parts) + self.ack_length.of(&numbers)) as u64;
            let taken = offer(size);
            if taken == Taken::No {
                break;
            }
            source.taken(sequence);
            amount += Amount::one(size);
            match &mut batch {
                Some(batch) => {
                    (batch.sequences).push(sequence, self.limit.messages - amount.messages)
                }
                None => {
                    batch = Some(DeliveryBatch {
                        numbers,
                        sequences: Sequences::only(sequence),
                        amount,
                    });
                }
            }
            if taken == Taken::AsLast {
                break;
            }
        }
        batch.map(|batch| DeliveryBatch { amount, ..batch })
    }
}

impl Consumer {
    /// Delivers new messages within `limit`, and returns the amount delivered. The cursor may move
    /// even if nothing is delivered, because it skips messages that do not match.
    pub(super) fn deliver_batch(
        &mut self,
        limit: Amount,
        now: Now,
        log: &Log,
        interest: &mut dyn Interest,
        outputs: &mut Vec<Output>,
    ) -> Amount {
        let Some((limit, end)) = self.limits_of_batch(limit, log) else {
            return Amount::default();
        };
        let format = self.format();
        let mut gatherer = BatchBuilder {
            log,
            format,
            numbers: DeliveryNumbers {
                deliveries: 1,
                stream_sequence: 0,
                consumer_sequence: self.progress.delivered().consumer_sequence + 1,
                time: 0,
                pending: self.left() + self.displaced.len() - 1,
            },
            ack_length: AckLength::new(&self.ack_tokens, &self.name),
            limit,
            end,
        };
        let pin = match &self.side {
            Side::Pull(requests) => requests.pins.as_ref().and_then(|pins| pins.id()),
            Side::Push(_) => None,
        };
        let side = &mut self.side;
        let mut ended = Vec::new();
        // Without per-key ordering, `in_order_source` hands the lookahead back as `Err`.
        let (gathered, outcome) = match self.progress.in_order(self.cursor.ahead(log), log, now) {
            Ok(mut source) => {
                let gathered = gatherer.share(&mut source, side, now, interest, &mut ended);
                (gathered, source.outcome)
            }
            Err(ahead) => {
                let searched_to = None;
                let mut source = Plain { ahead, searched_to };
                let gathered = gatherer.share(&mut source, side, now, interest, &mut ended);
                let batch = gathered.as_ref().map(|(batch, _)| batch);
                let outcome = Outcome {
                    late: 0,
                    passed: batch.map_or(0, |batch| batch.amount.messages),
                    last: batch.map_or(0, |batch| batch.sequences.last()),
                    searched_to: source.searched_to,
                };
                (gathered, outcome)
            }
        };
        if outcome.passed > 0 {
            self.cursor.pass_batch(outcome.passed, outcome.last);
        }
        let mut amount = Amount::default();
        if let Some((batch, to)) = gathered {
            amount = batch.amount;
            let sequences = &batch.sequences;
            if self.awaits_acks() {
                self.progress
                    .record_batch(sequences, amount.messages, outcome.late, now)
            } else {
                self.progress
                    .record_batch_without_acks(amount.messages, sequences.last(), now)
            }
            self.activity.delivered(now);
            let count = usize::try_from(amount.messages).expect("the length of a batch fits in a usize");
            log.meter
                .count(count * self.progress.pending().price_of_growth());
            let delivery = Delivery {
                to,
                numbers: batch.numbers,
                sequences: batch.sequences,
                headers_only: format.headers_only,
                is_tracked: format.is_tracked,
                pin,
                copy: None,
                removed: Vec::new(),
                releases: format.releases,
            };
            push_output(outputs, Action::Deliver(delivery));
            send_end_statuses(&mut ended, outputs);
            self.request_flow_control_if_half_full(amount.bytes, now, outputs);
        }
        if let Some(sequence) = outcome.searched_to {
            self.cursor.skip_to(sequence);
        }
        amount
    }

    /// Returns the maximum size of a batch within `limit`, and the sequence before which it must
    /// end. Returns `None` if the next delivery cannot be batched.
    #[inline]
    fn limits_of_batch(&self, limit: Amount, log: &Log) -> Option<(Amount, Sequence)> {
        let ready = self.deliverable_deferred().min(self.deferred());
        let messages =
            (limit.messages.min(self.cursor.left() + ready)).min(self.pending_capacity());
        let next = self.cursor.next();
        if messages == 0 || self.progress.pending().has_redeliveries() || self.replay.paces(next) {
            return None;
        }
        // The copy of a displaced message must be delivered in stream order, so the batch ends
        // before the first such copy.
        let end = self.displaced.first().map_or(Sequence::MAX, |(at, _)| at);
        if next >= end || ready == 0 && log.position_of(next) > log.durable() {
            return None;
        }
        let bytes = match &self.side {
            Side::Push(receiver) => limit.bytes.min(receiver.bytes_of_batch()?),
            Side::Pull(_) => limit.bytes,
        };
        Some((Amount { messages, bytes }, end))
    }
}
