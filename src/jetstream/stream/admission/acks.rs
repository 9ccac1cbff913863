//! Formats publish acks. *Hot path.*

use crate::errors::ApiError;
use crate::json;
use serde::Serialize;
use trunkline_base::bytes::write_decimal;
use trunkline_log::Sequence;

/// The outcome of a publish that was not rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::stream) enum PublishOutcome {
    Stored(Sequence),
    /// A message with the same ID was already stored.
    Duplicate(Sequence),
    /// Stored, with the new value of its counter.
    Counted(Sequence, String),
    /// The message is waiting for the rest of its batch.
    BatchPending,
    /// The client has already received its responses, or gets none.
    AlreadyResponded,
    /// The message completed a batch, which is now stored.
    Batch {
        sequence: Sequence,
        id: String,
        count: u64,
        /// Whether the batch's only message was a duplicate.
        is_duplicate: bool,
    },
}

/// Formats the publish acks of one stream.
#[derive(Debug)]
pub(in crate::stream) struct PublishAcks {
    stream: Box<str>,
    /// The common prefix of all acks, up to the sequence.
    prefix: Box<[u8]>,
}

/// The ack for a rejected message.
#[derive(Serialize)]
struct Rejection<'a> {
    error: &'a ApiError,
    stream: &'a str,
    seq: u64,
}

const DUPLICATE_FIELD: &[u8] = b",\"duplicate\": true";

impl PublishAcks {
    pub(super) fn new(stream: &str, domain: &str) -> PublishAcks {
        let mut prefix = [b"{\"stream\":", &json::write(&stream)[..]].concat();
        if !domain.is_empty() {
            prefix.extend_from_slice(b",\"domain\":");
            prefix.extend_from_slice(&json::write(&domain));
        }
        prefix.extend_from_slice(b",\"seq\":");
        PublishAcks {
            stream: stream.into(),
            prefix: prefix.into(),
        }
    }

    /// Returns the payload of an ack up to its sequence.
    #[inline]
    pub(in crate::stream) fn prefix(&self) -> &[u8] {
        &self.prefix
    }

    /// Appends the payload of an ack to `bytes`. Appends nothing for an outcome without a sequence,
    /// such as a message whose batch is still open.
    #[inline]
    pub(in crate::stream) fn write(&self, outcome: &PublishOutcome, bytes: &mut Vec<u8>) {
        let (PublishOutcome::Stored(sequence)
        | PublishOutcome::Duplicate(sequence)
        | PublishOutcome::Counted(sequence, _)
        | PublishOutcome::Batch { sequence, .. }) = outcome
        else {
            return;
        };

        bytes.extend_from_slice(&self.prefix);
        write_decimal(*sequence, bytes);
        match outcome {
            PublishOutcome::Duplicate(_) => bytes.extend_from_slice(DUPLICATE_FIELD),
            PublishOutcome::Counted(_, value) => {
                bytes.extend_from_slice(format!(",\"val\":\"{value}\"").as_bytes());
            }
            PublishOutcome::Batch {
                id,
                count,
                is_duplicate,
                ..
            } => {
                if *is_duplicate {
                    bytes.extend_from_slice(DUPLICATE_FIELD);
                }
                bytes.extend_from_slice(b",\"batch\":");
                bytes.extend_from_slice(&json::write(id));
                bytes.extend_from_slice(b",\"count\":");
                write_decimal(*count, bytes);
            }
            PublishOutcome::Stored(_)
            | PublishOutcome::BatchPending
            | PublishOutcome::AlreadyResponded => {}
        }
        bytes.push(b'}');
    }

    /// Returns the payload of an error ack.
    pub(in crate::stream) fn error_ack(&self, error: &ApiError) -> Vec<u8> {
        publish_error_ack(&self.stream, error)
    }
}

/// Returns the payload of an error ack from the named stream.
pub(crate) fn publish_error_ack(stream: &str, error: &ApiError) -> Vec<u8> {
    json::write(&Rejection {
        error,
        stream,
        seq: 0,
    })
}
