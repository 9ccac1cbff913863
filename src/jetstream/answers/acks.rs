//! Stores the acknowledgements of consecutive sequences as a single queue entry. *Hot path.*
//!
//! Such a *batch* holds the length-prefixed reply subjects, followed by the payload of the first
//! acknowledgement. That payload is incremented in place as the acknowledgements are sent.
//!
//! ```text
//! length | subject | length | subject | ... | payload of the first acknowledgement
//! ```
//!
//! Without this optimization, the `stream-publish-window` benchmark uses 6 % more CPU time.
//!
//! Invariant: all sequences in a batch have the same number of digits, so the payload never grows.

use super::{Answer, Answers, Form, Held, Waiting};
use trunkline_base::bytes::write_decimal;
use trunkline_log::{Position, Sequence};

const LENGTH_BYTES: usize = size_of::<u32>();

/// Writes the acknowledgements for a run of messages. The caller must call [`AckWriter::finish`] to
/// queue the last batch.
#[derive(Debug)]
#[must_use]
pub(crate) struct AckWriter<'a> {
    answers: &'a mut Answers,
    /// The payload's prefix, up to the sequence.
    start: &'a [u8],
    /// The sequence range of the open batch. `first` equals `end` if no batch is open.
    first: Sequence,
    end: Sequence,
    /// The offset of the open batch in the queue's buffer.
    at: usize,
}

impl Answers {
    /// Starts writing acknowledgements whose payloads consist of `prefix`, a sequence and a closing
    /// brace.
    #[inline]
    pub(crate) fn acks<'a>(&'a mut self, start: &'a [u8]) -> AckWriter<'a> {
        AckWriter {
            answers: self,
            start,
            first: 0,
            end: 0,
            at: 0,
        }
    }

    /// Pops the next acknowledgement from the batch at the front of the queue.
    #[inline]
    pub(super) fn pop_of_batch(&mut self) -> Option<Held<'_>> {
        let batch = self.waiting.front_mut()?;
        let own = &mut self.bytes[self.left..self.left + batch.to + batch.payload];
        let (subjects, payload) = own.split_at_mut(batch.to);
        let (length, subjects) = subjects.split_first_chunk().expect("a queued batch has at least one subject");
        let to = &subjects[..u32::from_ne_bytes(*length) as usize];
        // The first acknowledgement uses the stored payload as it is. Each later one increments it.
        if std::mem::replace(&mut batch.form, Form::BegunBatch) == Form::BegunBatch {
            count_up(payload);
        }
        let waiting = Waiting {
            to: to.len(),
            form: Form::Single,
            ..*batch
        };
        batch.to -= LENGTH_BYTES + to.len();
        self.left += LENGTH_BYTES + to.len();
        if batch.to == 0 {
            self.left += payload.len();
            self.waiting.pop_front();
        }
        Some(Held {
            answer: Answer {
                to,
                headers: b"",
                payload,
            },
            reply: b"",
            waiting,
        })
    }
}

/// Increments the decimal number that precedes the payload's closing brace.
#[inline]
fn count_up(payload: &mut [u8]) {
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
    pub(crate) fn add(&mut self, to: &[u8], sequence: Sequence, log_end: impl Fn() -> Position) {
        let gains_digit = || sequence.is_multiple_of(10) && sequence.ilog10() > self.first.ilog10();
        if self.first == self.end || sequence != self.end || gains_digit() {
            self.close(log_end());
            self.answers.make_space();
            (self.first, self.at) = (sequence, self.answers.bytes.len());
        }
        self.end = sequence + 1;
        let length = u32::try_from(to.len()).expect("a reply subject is shorter than 4 GiB");
        self.answers.bytes.extend_from_slice(&length.to_ne_bytes());
        self.answers.bytes.extend_from_slice(to);
    }

    /// Queues a different response between the acknowledgements. `write` appends its payload.
    pub(crate) fn write_other(
        &mut self,
        waits_for: Position,
        to: &[u8],
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        self.close(waits_for);
        self.answers.write(waits_for, to, b"", write);
    }

    /// Closes the last batch, which is held until the log is durable up to `waits_for`.
    #[inline]
    pub(crate) fn finish(mut self, waits_for: Position) {
        self.close(waits_for);
    }

    #[inline]
    fn close(&mut self, waits_for: Position) {
        if self.first == self.end {
            return;
        }
        let bytes = &mut self.answers.bytes;
        let payload_at = bytes.len();
        bytes.extend_from_slice(self.start);
        write_decimal(self.first, bytes);
        bytes.push(b'}');
        self.answers.waiting.push_back(Waiting {
            to: payload_at - self.at,
            payload: bytes.len() - payload_at,
            form: Form::Batch,
            ..Waiting::empty(waits_for)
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
            let mut answers = Answers::default();
            let mut plain = VecDeque::new();
            log.skip_to([1, 90, 9_950, 999_999_900][rng.below(4) as usize]);
            for _ in 0..40 {
                let mut acks = answers.acks(b"{\"seq\":");
                for _ in 0..rng.below(30) {
                    let sequence = log.skip();
                    let to = "r".repeat(1 + rng.below(40) as usize);
                    match rng.below(20) {
                        0 => {}
                        1 => {
                            acks.write_other(log.end(), to.as_bytes(), |bytes| bytes.push(b'x'));
                            plain.push_back((to, "x".to_owned()));
                        }
                        _ => {
                            acks.add(to.as_bytes(), sequence, || log.end());
                            plain.push_back((to, format!("{{\"seq\":{sequence}}}")));
                        }
                    }
                }
                acks.finish(log.end());
                assert_eq!(answers.pop(Position::default()), None);
                for (to, payload) in plain.drain(..plain.len().min(rng.below(35) as usize)) {
                    let answer = answers.pop(log.end()).expect("it may leave");
                    assert_eq!(answer.to, to.as_bytes(), "{seed}");
                    assert_eq!(answer.payload, payload.as_bytes(), "{seed}");
                }
                match rng.below(6) {
                    0 => answers.take_out(Position::default(), |_| false),
                    1 => answers.review(Position::default(), |_, _| panic!("acks wait")),
                    _ => answers.shrink(),
                }
                assert_eq!(answers.bytes() == 0, plain.is_empty());
            }
        }
    }
}
