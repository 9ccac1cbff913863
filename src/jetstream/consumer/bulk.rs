//! Acks for many messages at once. Only the adapter for NATS Streaming sends them. *Its hot path.*

use super::output::Output;
use super::progress::Ending;
use super::{Consumer, DeliveryNumbers, Side};
use trunkline_base::clock::Now;
use trunkline_log::Sequence;

/// Begins the reply subjects of the client that sends bulk acks.
pub const BULK_CLIENT_PREFIX: &str = "$STAN.";

/// The kind of a bulk ack. Its body has `$STAN`, this byte, and the sequences in 8 bytes each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Bulk {
    Done = b'+',
    /// Their client has left. No advisory tells of that.
    Again = b'-',
    /// The adapter has no pending message, and no pull. It has no sequences.
    AllAgain = b'*',
}

const BEGIN: &[u8] = b"$STAN";

/// Further pending messages come again when their ack wait is over.
const AGAIN_MAX: usize = 1 << 16;

impl Bulk {
    /// Sequences in one body.
    pub const MAX: usize = 512;

    pub fn body(self, sequences: &[Sequence]) -> Vec<u8> {
        let mut body = Vec::with_capacity(BEGIN.len() + 1 + 8 * sequences.len());
        body.extend_from_slice(BEGIN);
        body.push(self as u8);
        body.extend(sequences.iter().flat_map(|it| it.to_le_bytes()));
        body
    }

    pub(super) fn read(body: &[u8]) -> Option<(Bulk, &[[u8; 8]])> {
        let (kind, sequences) = body.strip_prefix(BEGIN)?.split_first()?;
        let mut kinds = [Bulk::Done, Bulk::Again, Bulk::AllAgain].into_iter();
        let kind = kinds.find(|it| *it as u8 == *kind)?;
        let (sequences, rest) = sequences.as_chunks();
        (rest.is_empty() && sequences.len() <= Bulk::MAX).then_some((kind, sequences))
    }
}

impl Consumer {
    pub(super) fn ack_in_bulk(
        &mut self,
        (kind, sequences): (Bulk, &[[u8; 8]]),
        mut numbers: DeliveryNumbers,
        now: Now,
        outputs: &mut Vec<Output>,
    ) {
        let sequences = sequences.iter().map(|it| Sequence::from_le_bytes(*it));
        match kind {
            Bulk::Done => {
                for sequence in sequences {
                    self.activity.acked(now);
                    numbers.stream_sequence = sequence;
                    self.settle(&numbers, Ending::Acknowledged, now, outputs);
                }
            }
            Bulk::Again => sequences.for_each(|it| self.deliver_again(it, now, outputs)),
            Bulk::AllAgain => {
                if let Side::Pull(requests) = &mut self.side {
                    // A server that is lost seems to listen until its routes time out.
                    requests.drop_if(|reply| reply.starts_with(BULK_CLIENT_PREFIX.as_bytes()));
                }
                // JetStream clients may still work on some of the messages.
                if !self.has_other_clients {
                    self.progress.deliver_first_again(AGAIN_MAX);
                }
            }
        }
    }
}
