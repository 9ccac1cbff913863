//! Batches first deliveries, so that limits are checked once and the result is recorded once. A
//! single message is a batch of one. *Hot path.*
//!
//! A batch has the same effect as delivering its messages one by one. It stops before anything
//! unusual, which `deliver` handles: a redelivery, the copy of a message that a newer one
//! displaced, a pause, a disk read, or a request that ends without a message.
//!
//! Gain: without batches, the `stream-consume` benchmark uses 2.8 times the CPU time.

use super::ack_subject::AckLength;
use super::cursor::Lookahead;
use super::deliver::{BatchSize, DeliveryFormat};
use super::delivery::{BatchOutcome, MessageSource, Recipients, Sequences};
use super::{Action, Consumer, DeliveryMetadata, DeliveryMode, Interest, Output, push_output};
use trunkline_base::clock::MonoTime;
use trunkline_log::{Log, Position, Sequence, Stored};

/// Whether a recipient accepts a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Acceptance {
    Rejected,
    Accepted,
    /// Accepted, as the last message of the batch.
    AcceptedLast,
}

/// A `MessageSource` that yields the messages ahead of the cursor in order.
struct CursorSource<'a> {
    lookahead: Lookahead<'a>,
    /// Where the search stopped, if it ran out of messages.
    searched_to: Option<Sequence>,
}

impl<'a> MessageSource<'a> for CursorSource<'a> {
    #[inline]
    fn peek(&mut self) -> Option<Stored<'a>> {
        let message = self.lookahead.next();
        if message.is_none() {
            self.searched_to = self.lookahead.searched_to();
        }
        message
    }

    #[inline]
    fn consume(&mut self, _: Sequence) {}
}

/// Selects the messages of a batch.
struct BatchBuilder<'a> {
    log: &'a Log,
    /// See [`Consumer::deliverable_end`].
    deliverable_end: Position,
    format: DeliveryFormat,
    /// The delivery metadata of the first message, except for its sequence and timestamp.
    first_metadata: DeliveryMetadata,
    ack_length: AckLength,
    /// The batch ends with the message that reaches either limit.
    limit: BatchSize,
    /// The batch also ends before this sequence.
    end: Sequence,
}

/// The messages selected for a batch.
struct DeliveryBatch {
    first_metadata: DeliveryMetadata,
    sequences: Sequences,
    size: BatchSize,
}

impl<'a> BatchBuilder<'a> {
    /// Gathers a batch, and returns it together with its recipients. If the batch completes a pull
    /// request that gets a final status, that status is added to `statuses`.
    #[inline]
    fn build(
        &mut self,
        source: &mut impl MessageSource<'a>,
        mode: &mut DeliveryMode,
        now: MonoTime,
        interest: &mut dyn Interest,
        statuses: &mut Vec<Output>,
    ) -> Option<(DeliveryBatch, Recipients)> {
        match mode {
            DeliveryMode::Push(receiver) => {
                let batch = self.gather(source, |_| Acceptance::Accepted)?;
                Some((batch, Recipients::single(&receiver.subject)))
            }
            DeliveryMode::Pull(requests) => {
                let mut round = requests.start_round(now)?;
                let batch = self.gather(source, |size| round.offer(size, interest));
                batch.zip(round.finish(statuses))
            }
        }
    }

    /// Calls `try_accept` with the size of each message until a limit is reached. Returns `None` if
    /// no message is accepted.
    #[inline]
    fn gather(
        &mut self,
        source: &mut impl MessageSource<'a>,
        mut try_accept: impl FnMut(u64) -> Acceptance,
    ) -> Option<DeliveryBatch> {
        let mut batch = None::<DeliveryBatch>;
        let mut amount = BatchSize::default();
        while !amount.reaches(self.limit) {
            let Some(message) = source.peek() else {
                break;
            };
            let sequence = message.sequence;
            if sequence >= self.end || self.log.position_of(sequence) > self.deliverable_end {
                break;
            }

            let metadata = self
                .first_metadata
                .in_batch(amount.messages, sequence, message.time);
            let parts = [message.subject, message.headers(), message.payload()];
            let ack_subject_len = self.ack_length.length_of(&metadata);
            let size = (self.format.delivered_size(parts) + ack_subject_len) as u64;
            let acceptance = try_accept(size);
            if acceptance == Acceptance::Rejected {
                break;
            }

            source.consume(sequence);
            amount += BatchSize::one(size);
            match &mut batch {
                Some(batch) => {
                    let max_remaining = self.limit.messages - amount.messages;
                    batch.sequences.push(sequence, max_remaining);
                }
                None => {
                    batch = Some(DeliveryBatch {
                        first_metadata: metadata,
                        sequences: Sequences::single(sequence),
                        size: amount,
                    });
                }
            }
            if acceptance == Acceptance::AcceptedLast {
                break;
            }
        }

        batch.map(|batch| DeliveryBatch {
            size: amount,
            ..batch
        })
    }
}

impl Consumer {
    /// Delivers new messages within `limit`, and returns the amount delivered. The cursor may move
    /// even if nothing is delivered, because it skips messages that do not match.
    pub(super) fn deliver_batch(
        &mut self,
        limit: BatchSize,
        now: MonoTime,
        log: &Log,
        interest: &mut dyn Interest,
        outputs: &mut Vec<Output>,
    ) -> BatchSize {
        let Some((limit, end)) = self.batch_limits(limit, log) else {
            return BatchSize::default();
        };

        let format = self.delivery_format();
        let mut builder = BatchBuilder {
            log,
            deliverable_end: self.deliverable_end(log),
            format,
            first_metadata: DeliveryMetadata {
                deliveries: 1,
                stream_sequence: 0,
                consumer_sequence: self.progress.delivered().consumer_sequence + 1,
                time: 0,
                pending: self.remaining() + self.displaced.len() - 1,
            },
            ack_length: AckLength::new(&self.ack_tokens, &self.name),
            limit,
            end,
        };
        let pin = match &self.mode {
            DeliveryMode::Pull(requests) => requests.pin_id(),
            DeliveryMode::Push(_) => None,
        };

        // Select the messages. Without per-key ordering, `in_order_source` hands the lookahead back
        // as `Err`.
        let mode = &mut self.mode;
        let mut statuses = Vec::new();
        let lookahead = self.cursor.lookahead(log);
        let (built, outcome) = match self.progress.in_order_source(lookahead, log, now) {
            Ok(mut source) => {
                let built = builder.build(&mut source, mode, now, interest, &mut statuses);
                (built, source.outcome)
            }
            Err(lookahead) => {
                let mut source = CursorSource {
                    lookahead,
                    searched_to: None,
                };
                let built = builder.build(&mut source, mode, now, interest, &mut statuses);
                let batch = built.as_ref().map(|(batch, _)| batch);
                let outcome = BatchOutcome {
                    deferred_count: 0,
                    advanced_count: batch.map_or(0, |batch| batch.size.messages),
                    last: batch.map_or(0, |batch| batch.sequences.last()),
                    searched_to: source.searched_to,
                };
                (built, outcome)
            }
        };

        if outcome.advanced_count > 0 {
            self.cursor
                .advance_batch(outcome.advanced_count, outcome.last);
        }

        let mut amount = BatchSize::default();
        if let Some((batch, recipients)) = built {
            amount = batch.size;
            self.record_batch(&batch, outcome.deferred_count, now, log);

            // A request's final status follows its last message.
            let delivery = format.delivery(recipients, batch.first_metadata, batch.sequences, pin);
            push_output(outputs, Action::Deliver(delivery));
            if !statuses.is_empty() {
                outputs.append(&mut statuses);
            }
            self.request_flow_control_if_half_full(amount.bytes, now, outputs);
        }

        if let Some(sequence) = outcome.searched_to {
            self.cursor.skip_to(sequence);
        }
        amount
    }

    /// Records the deliveries of a batch, which starts with `deferred_count` deferred messages.
    #[inline]
    fn record_batch(
        &mut self,
        batch: &DeliveryBatch,
        deferred_count: u64,
        now: MonoTime,
        log: &Log,
    ) {
        let count = batch.size.messages;
        if self.awaits_acks() {
            self.progress
                .record_batch(&batch.sequences, count, deferred_count, now);
        } else {
            self.progress
                .record_batch_without_acks(count, batch.sequences.last(), now);
        }
        self.activity.record_delivery(now);

        let count = usize::try_from(count).expect("the length of a batch fits in a usize");
        log.meter
            .count(count * self.progress.pending().growth_cost());
    }

    /// Returns the maximum size of a batch within `limit`, and the sequence before which it must
    /// end. Returns `None` if the next delivery cannot be batched.
    #[inline]
    fn batch_limits(&self, limit: BatchSize, log: &Log) -> Option<(BatchSize, Sequence)> {
        let ready_deferred = self.deliverable_deferred_count().min(self.deferred_count());
        let available = self.cursor.remaining() + ready_deferred;
        let messages = limit.messages.min(available).min(self.pending_capacity());
        let next = self.cursor.next();
        if messages == 0 || self.progress.pending().has_redeliveries() || self.replay.is_paced(next)
        {
            return None;
        }

        // The copy of a displaced message must be delivered in stream order, so the batch ends
        // before the first such copy.
        let first_copy = self.displaced.first();
        let end = first_copy.map_or(Sequence::MAX, |(copy_seq, _)| copy_seq);
        if next >= end || ready_deferred == 0 && log.position_of(next) > self.deliverable_end(log) {
            return None;
        }

        let bytes = match &self.mode {
            DeliveryMode::Push(receiver) => limit.bytes.min(receiver.max_batch_bytes()?),
            DeliveryMode::Pull(_) => limit.bytes,
        };
        Some((BatchSize { messages, bytes }, end))
    }
}
