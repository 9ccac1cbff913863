//! `STREAM.FILL`, the Trunkline-specific request with which a live migration writes into a stream
//! that is not open yet. *Hot path* of a migration.
//!
//! The request starts a session and ends the previous one. Its response names the subject for
//! chunks. Each chunk is itself a request, whose response is sent once the chunk is durable.
//!
//! ```text
//! chunk:   number u64, from 0 | the next bytes of the records
//! record:  length of the body u32 | kind u8 | body
//! ```
//!
//! A record may span chunks, so even a message of `max_payload` bytes fits.
//!
//! With a [`DigestRequest`] as its body, the request is read-only. It then ends no session, and
//! also works on an open stream.

use crate::consumer_config::ConsumerConfig;
use crate::json::{Time, is_default};
use crate::progress::BackupProgress;
use highway::{HighwayHash, HighwayHasher, Key};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use trunkline_log::{Change, LogState, NewMessage, Sequence};

pub const FILL_RESPONSE_TYPE: &str = "io.nats.jetstream.api.v1.stream_fill_response";
/// The size of a record's header.
const HEADER_BYTES: usize = 5;
const CHANGE: u8 = 1;
const REPLACEMENT: u8 = 2;
const CONTROL: u8 = 3;

#[derive(Debug)]
pub enum FillRecord<'a> {
    /// An append, a skip or a removal.
    Change(Change<'a>),
    /// An append that removes the oldest messages of its subject, as the stream's limit would.
    Replacement(Sequence, NewMessage<'a>),
    Control(Box<FillOrder>),
}

/// The infrequent control records, which are encoded as JSON.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FillOrder {
    /// Removes all consumers except the named ones.
    KeepConsumers(BTreeSet<String>),
    /// Adds or replaces a consumer. If a message record follows, all consumers are removed, because
    /// the message makes their state stale.
    Consumer {
        config: Box<ConsumerConfig>,
        created: Time,
        progress: BackupProgress,
    },
    /// Sets how far the source with this key has copied its origin.
    Source { key: String, position: Sequence },
    /// Prevents the stream from assigning sequences up to `last`. Consumers are kept.
    Reserve { last: Sequence },
    /// Queries which messages in a range match the filters. Must be the last record of its chunk.
    Find {
        first: Sequence,
        last: Sequence,
        filters: Vec<String>,
    },
}

/// The response to the request and to each chunk.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct FillShown {
    #[serde(skip_serializing_if = "is_default")]
    pub deliver_subject: String,
    pub messages: u64,
    pub bytes: u64,
    pub first_seq: Sequence,
    pub last_seq: Sequence,
    /// The timestamp of the last message, in nanoseconds since the Unix epoch.
    pub last_time: u64,
    /// In the response to a chunk: how many more bytes the account and the servers can store.
    pub room: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub found: Option<FoundMessages>,
}

/// The result of a `Find` command, which may cover only the start of the range.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundMessages {
    /// The first and the last sequence of each range.
    pub ranges: Vec<(Sequence, Sequence)>,
    /// The sequence at which to continue the search.
    pub next: Sequence,
}

/// Requests a digest of the messages from `first` to `last`.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DigestRequest {
    pub first: Sequence,
    pub last: Sequence,
    /// Also list the digest of each message. The response may then end before `last`.
    pub details: bool,
}

/// The response to a [`DigestRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DigestShown {
    /// The first sequence that the digest does not cover.
    pub next: Sequence,
    pub messages: u64,
    pub sum: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub details: Vec<MessageDigest>,
}

/// A message's sequence, its timestamp, and a hash of its sequence, subject, headers and payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MessageDigest(pub Sequence, pub u64, pub u64);

impl MessageDigest {
    /// `parts` are the subject, the headers and the payload.
    pub fn compute(sequence: Sequence, time: u64, parts: [&[u8]; 3]) -> MessageDigest {
        let [subject, headers, payload] = parts.map(|part| part.len() as u64);
        let mut hasher = HighwayHasher::new(Key([sequence, subject, headers, payload]));
        parts.iter().for_each(|part| hasher.append(part));
        MessageDigest(sequence, time, hasher.finalize64())
    }
}

impl DigestShown {
    pub fn add(&mut self, MessageDigest(_, time, hash): MessageDigest) {
        self.messages += 1;
        self.sum = self.sum.wrapping_add(hash ^ time);
    }
}

impl FillShown {
    pub fn from_state(state: &LogState) -> FillShown {
        FillShown {
            messages: state.messages,
            bytes: state.bytes,
            first_seq: state.first,
            last_seq: state.last,
            last_time: state.last_time,
            ..FillShown::default()
        }
    }
}

impl<'a> FillRecord<'a> {
    #[inline]
    pub fn write(&self, out: &mut Vec<u8>) {
        let start = out.len();
        out.extend_from_slice(&[0; HEADER_BYTES]);
        out[start + 4] = match self {
            FillRecord::Change(change) => {
                change.write(out);
                CHANGE
            }
            FillRecord::Replacement(sequence, message) => {
                Change::Append(*sequence, *message).write(out);
                REPLACEMENT
            }
            FillRecord::Control(control) => {
                out.extend(crate::json::write(control));
                CONTROL
            }
        };
        let length = u32::try_from(out.len() - start - HEADER_BYTES).unwrap_or(u32::MAX);
        out[start..start + 4].copy_from_slice(&length.to_le_bytes());
    }

    /// Returns the total length of the first record, which may be incomplete. Returns `None` until
    /// its length field has arrived.
    #[inline]
    pub fn length(bytes: &[u8]) -> Option<usize> {
        Some(HEADER_BYTES + u32::from_le_bytes(*bytes.first_chunk()?) as usize)
    }

    /// Decodes one complete record. Returns `None` if it is malformed.
    #[inline]
    pub fn read(record: &'a [u8]) -> Option<FillRecord<'a>> {
        let (&[.., kind], mut body) = record.split_first_chunk::<HEADER_BYTES>()?;
        if kind == CONTROL {
            return serde_json::from_slice(body).ok().map(FillRecord::Control);
        }

        let change = Change::read(&mut body)?;
        if !body.is_empty() {
            return None;
        }
        match (kind, change) {
            (CHANGE, change) => Some(FillRecord::Change(change)),
            (REPLACEMENT, Change::Append(sequence, message)) => {
                Some(FillRecord::Replacement(sequence, message))
            }
            _ => None,
        }
    }
}
