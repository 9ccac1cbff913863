//! Stores the acknowledgements of consecutive sequences as a single queue entry. *Hot path.*
//!
//! Such a *batch* holds the length-prefixed reply subjects, followed by the payload of the first
//! acknowledgement. That payload is incremented in place as the acknowledgements are sent.
//!
//! ```text
//! length | subject | length | subject | ... | payload of the first acknowledgement
//! ```
//!
//! Gain: without this, the `stream-publish-window` benchmark uses 6 % more CPU time.
//!
//! Invariant: all sequences in a batch have the same number of digits, so the payload never grows.

use super::{EntryForm, HeldResponse, QueueEntry, Response, ResponseQueue};
use trunkline_base::bytes::write_decimal;
use trunkline_log::{Position, Sequence};

const LENGTH_BYTES: usize = size_of::<u32>();

/// Writes the acknowledgements for a run of messages. The caller must call [`AckWriter::finish`] to
/// queue the last batch.
#[derive(Debug)]
#[must_use]
pub(crate) struct AckWriter<'a> {
    queue: &'a mut ResponseQueue,
    /// The payload's prefix, up to the sequence.
    prefix: &'a [u8],
    /// The sequence range of the open batch. `first` equals `end` if no batch is open.
    first: Sequence,
    end: Sequence,
    /// The offset of the open batch in the queue's buffer.
    batch_offset: usize,
}

impl ResponseQueue {
    /// Starts writing acknowledgements whose payloads consist of `prefix`, a sequence and a closing
    /// brace.
    #[inline]
    pub(crate) fn acks<'a>(&'a mut self, prefix: &'a [u8]) -> AckWriter<'a> {
        AckWriter {
            queue: self,
            prefix,
            first: 0,
            end: 0,
            batch_offset: 0,
        }
    }

    /// Pops the next acknowledgement from the batch at the front of the queue.
    #[inline]
    pub(super) fn pop_from_batch(&mut self) -> Option<HeldResponse<'_>> {
        let batch = self.entries.front_mut()?;
        let entry_bytes = &mut self.bytes[self.sent_len..self.sent_len + batch.len()];
        let (subjects, payload) = entry_bytes.split_at_mut(batch.subject_len);
        let (length, subjects) = subjects
            .split_first_chunk()
            .expect("a queued batch has at least one subject");
        let subject = &subjects[..u32::from_ne_bytes(*length) as usize];

        // The first acknowledgement uses the stored payload as it is. Each later one increments it.
        if batch.form == EntryForm::PartialBatch {
            increment_sequence(payload);
        }
        batch.form = EntryForm::PartialBatch;
        let entry = QueueEntry {
            subject_len: subject.len(),
            form: EntryForm::Single,
            ..*batch
        };

        // Drop the subject from the batch. The payload goes with the last one.
        batch.subject_len -= LENGTH_BYTES + subject.len();
        self.sent_len += LENGTH_BYTES + subject.len();
        if batch.subject_len == 0 {
            self.sent_len += payload.len();
            self.entries.pop_front();
        }

        Some(HeldResponse {
            shared_payload: None,
            response: Response {
                subject,
                headers: b"",
                payload,
            },
            reply: b"",
            entry,
        })
    }
}

/// Increments the decimal number that precedes the payload's closing brace.
#[inline]
fn increment_sequence(payload: &mut [u8]) {
    for digit in payload.iter_mut().rev().skip(1) {
        if *digit != b'9' {
            *digit += 1;
            return;
        }
        *digit = b'0';
    }
}

impl AckWriter<'_> {
    /// Adds an acknowledgement of `sequence`, to be sent to the reply subject `subject`. `log_end`
    /// returns the log's end position.
    #[inline]
    pub(crate) fn add(
        &mut self,
        subject: &[u8],
        sequence: Sequence,
        log_end: impl Fn() -> Position,
    ) {
        let gains_digit = || sequence.is_multiple_of(10) && sequence.ilog10() > self.first.ilog10();
        if self.first == self.end || sequence != self.end || gains_digit() {
            self.close_batch(log_end());
            self.queue.prepare_buffer();
            self.first = sequence;
            self.batch_offset = self.queue.bytes.len();
        }

        self.end = sequence + 1;
        let length = u32::try_from(subject.len()).expect("a reply subject is shorter than 4 GiB");
        self.queue.bytes.extend_from_slice(&length.to_ne_bytes());
        self.queue.bytes.extend_from_slice(subject);
    }

    /// Queues a different response between the acknowledgements. `write` appends its payload.
    pub(crate) fn write_other(
        &mut self,
        durable_at: Position,
        subject: &[u8],
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        self.close_batch(durable_at);
        self.queue.write(durable_at, subject, b"", write);
    }

    /// Closes the last batch, which is held until the log is durable up to `durable_at`.
    #[inline]
    pub(crate) fn finish(mut self, durable_at: Position) {
        self.close_batch(durable_at);
    }

    #[inline]
    fn close_batch(&mut self, durable_at: Position) {
        if self.first == self.end {
            return;
        }

        let bytes = &mut self.queue.bytes;
        let payload_offset = bytes.len();
        bytes.extend_from_slice(self.prefix);
        write_decimal(self.first, bytes);
        bytes.push(b'}');

        self.queue.entries.push_back(QueueEntry {
            subject_len: payload_offset - self.batch_offset,
            payload_len: bytes.len() - payload_offset,
            form: EntryForm::Batch,
            ..QueueEntry::empty(durable_at)
        });
        self.first = self.end;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::VecDeque;
    use trunkline_base::rng::Rng;
    use trunkline_log::Log;

    /// Covers gaps, sequences that gain a digit, and every modification of a queue whose batch is
    /// partly sent.
    #[test]
    fn a_batch_leaves_as_its_single_acknowledgements() {
        for seed in 0..50 {
            let mut rng = Rng::from_seed(seed);
            let mut log = Log::in_memory(1, 1);
            let mut answers = ResponseQueue::default();
            let mut plain = VecDeque::new();
            log.skip_to([1, 90, 9_950, 999_999_900][rng.below(4) as usize]);
            for _ in 0..40 {
                let mut acks = answers.acks(b"{\"seq\":");
                for _ in 0..rng.below(30) {
                    let sequence = log.skip_one();
                    let subject = "r".repeat(1 + rng.below(40) as usize);
                    match rng.below(20) {
                        0 => {}
                        1 => {
                            acks.write_other(log.end(), subject.as_bytes(), |bytes| {
                                bytes.push(b'x')
                            });
                            plain.push_back((subject, "x".to_owned()));
                        }
                        _ => {
                            acks.add(subject.as_bytes(), sequence, || log.end());
                            plain.push_back((subject, format!("{{\"seq\":{sequence}}}")));
                        }
                    }
                }
                acks.finish(log.end());
                assert_eq!(answers.pop(Position::default()), None);
                for (subject, payload) in plain.drain(..plain.len().min(rng.below(35) as usize)) {
                    let answer = answers.pop(log.end()).expect("it may leave");
                    assert_eq!(answer.subject, subject.as_bytes(), "{seed}");
                    assert_eq!(answer.payload, payload.as_bytes(), "{seed}");
                }
                match rng.below(6) {
                    0 => answers.remove_pending_if(Position::default(), |_| false),
                    1 => answers.expire_waits(Position::default(), |_, _| panic!("acks wait")),
                    _ => answers.shrink(),
                }
                assert_eq!(answers.queued_bytes() == 0, plain.is_empty());
            }
        }
    }
}
