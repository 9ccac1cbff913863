//! Bulk acks, which cover many messages at once. Only the adapter (the part that serves NATS
//! Streaming clients on top of JetStream) sends them. *Hot path* of the adapter.

use super::output::Output;
use super::progress::Disposition;
use super::{Consumer, DeliveryMetadata, DeliveryMode};
use trunkline_base::clock::MonoTime;
use trunkline_log::Sequence;

/// The prefix of the adapter's reply subjects.
pub const BULK_CLIENT_PREFIX: &str = "$STAN.";

/// The kind of a bulk ack. The body consists of `$STAN`, this byte, and 8 bytes for each sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum BulkAck {
    /// Acknowledge the listed messages.
    Done = b'+',
    /// Redeliver the messages, because their client has left. No advisory is published.
    Redeliver = b'-',
    /// Redeliver everything, because the adapter has none of the pending messages, and no
    /// outstanding pull request. The body lists no sequences.
    RedeliverAll = b'*',
}

const BODY_PREFIX: &[u8] = b"$STAN";

/// Maximum number of messages that `RedeliverAll` redelivers. The rest are redelivered when their
/// ack wait expires.
const REDELIVERIES_MAX: usize = 1 << 16;

impl BulkAck {
    /// Maximum number of sequences in one body.
    pub const MAX_SEQUENCES: usize = 512;

    pub fn encode(self, sequences: &[Sequence]) -> Vec<u8> {
        let mut body = Vec::with_capacity(BODY_PREFIX.len() + 1 + 8 * sequences.len());
        body.extend_from_slice(BODY_PREFIX);
        body.push(self as u8);
        body.extend(sequences.iter().flat_map(|sequence| sequence.to_le_bytes()));
        body
    }

    pub(super) fn parse(body: &[u8]) -> Option<(BulkAck, &[[u8; 8]])> {
        let (tag, sequences) = body.strip_prefix(BODY_PREFIX)?.split_first()?;
        let kinds = [BulkAck::Done, BulkAck::Redeliver, BulkAck::RedeliverAll];
        let kind = kinds.into_iter().find(|kind| *kind as u8 == *tag)?;

        let (sequences, rest) = sequences.as_chunks();
        (rest.is_empty() && sequences.len() <= BulkAck::MAX_SEQUENCES).then_some((kind, sequences))
    }
}

impl Consumer {
    pub(super) fn handle_bulk_ack(
        &mut self,
        kind: BulkAck,
        sequences: &[[u8; 8]],
        mut numbers: DeliveryMetadata,
        now: MonoTime,
        outputs: &mut Vec<Output>,
    ) {
        let sequences = sequences.iter().copied().map(Sequence::from_le_bytes);

        match kind {
            BulkAck::Done => {
                for sequence in sequences {
                    self.activity.record_ack(now);
                    numbers.stream_sequence = sequence;
                    self.settle(&numbers, Disposition::Acknowledged, now, outputs);
                }
            }
            BulkAck::Redeliver => {
                for sequence in sequences {
                    self.queue_redelivery(sequence, now, outputs);
                }
            }
            BulkAck::RedeliverAll => {
                if let DeliveryMode::Pull(requests) = &mut self.mode {
                    // Drop the adapter's old pull requests. If its server has failed, they still
                    // appear to have a subscriber until that server's routes time out.
                    requests.drop_if(|reply| reply.starts_with(BULK_CLIENT_PREFIX.as_bytes()));
                }

                // If ordinary JetStream clients also use this consumer, they may still be
                // processing some of the messages.
                if !self.has_other_clients {
                    self.progress.redeliver_first(REDELIVERIES_MAX);
                }
            }
        }
    }
}
