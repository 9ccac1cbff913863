//! The acknowledgement of a publish, as its client reads it. *Hot path.*

use crate::errors::ApiError;
use crate::json;
use serde::Serialize;
use trunkline_base::bytes::write_decimal;
use trunkline_log::Sequence;

/// What has become of a message that was not refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::stream) enum Accepted {
    Stored(Sequence),
    /// A message with the same id was stored before.
    Duplicate(Sequence),
    /// The new value of its counter.
    Counted(Sequence, String),
    /// It waits for the rest of its batch.
    Waiting,
    /// The client has had its answers, or gets none.
    Told,
    /// It was the last one of a batch, which is stored.
    Batch {
        sequence: Sequence,
        id: String,
        count: u64,
        /// Its only message was stored before.
        is_duplicate: bool,
    },
}

/// Writes the acknowledgements of one stream.
#[derive(Debug)]
pub(in crate::stream) struct PublishAcks {
    stream: Box<str>,
    /// What they begin with, up to the sequence.
    start: Box<[u8]>,
}

/// The acknowledgement of a refused message.
#[derive(Serialize)]
struct Refusal<'a> {
    error: &'a ApiError,
    stream: &'a str,
    seq: u64,
}

const DUPLICATE: &[u8] = b",\"duplicate\": true";

impl PublishAcks {
    pub(super) fn new(stream: &str, domain: &str) -> PublishAcks {
        let mut start = [b"{\"stream\":", &json::write(&stream)[..]].concat();
        if !domain.is_empty() {
            start.extend_from_slice(b",\"domain\":");
            start.extend_from_slice(&json::write(&domain));
        }
        start.extend_from_slice(b",\"seq\":");
        PublishAcks {
            stream: stream.into(),
            start: start.into(),
        }
    }

    /// The payload of an acknowledgement, up to its sequence.
    #[inline]
    pub(in crate::stream) fn start(&self) -> &[u8] {
        &self.start
    }

    /// Appends the payload of an acknowledgement. It is empty while a batch is open.
    #[inline]
    pub(in crate::stream) fn write(&self, accepted: &Accepted, bytes: &mut Vec<u8>) {
        let (Accepted::Stored(sequence)
        | Accepted::Duplicate(sequence)
        | Accepted::Counted(sequence, _)
        | Accepted::Batch { sequence, .. }) = accepted
        else {
            return;
        };
        bytes.extend_from_slice(&self.start);
        write_decimal(*sequence, bytes);
        match accepted {
            Accepted::Duplicate(_) => bytes.extend_from_slice(DUPLICATE),
            Accepted::Counted(_, value) => {
                bytes.extend_from_slice(format!(",\"val\":\"{value}\"").as_bytes());
            }
            Accepted::Batch {
                id,
                count,
                is_duplicate,
                ..
            } => {
                if *is_duplicate {
                    bytes.extend_from_slice(DUPLICATE);
                }
                bytes.extend_from_slice(b",\"batch\":");
                bytes.extend_from_slice(&json::write(id));
                bytes.extend_from_slice(b",\"count\":");
                write_decimal(*count, bytes);
            }
            Accepted::Stored(_) | Accepted::Waiting | Accepted::Told => {}
        }
        bytes.push(b'}');
    }

    /// The payload that refuses a message.
    pub(in crate::stream) fn refusal(&self, error: &ApiError) -> Vec<u8> {
        publish_refusal(&self.stream, error)
    }
}

/// The payload with which a stream of this name refuses a message.
pub(crate) fn publish_refusal(stream: &str, error: &ApiError) -> Vec<u8> {
    json::write(&Refusal {
        error,
        stream,
        seq: 0,
    })
}
