//! Message requests and their responses.

use crate::errors::{ApiError, BAD_REQUEST};
use crate::json::{Time, base64, is_default};
use serde::{Deserialize, Serialize};
use trunkline_log::Stored;

/// The body of `STREAM.MSG.GET` and `DIRECT.GET`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename = "JSApiMsgGetRequest")]
pub struct MessageRequest {
    #[serde(rename = "seq")]
    pub sequence: u64,
    #[serde(rename = "last_by_subj")]
    pub last: String,
    #[serde(rename = "next_by_subj")]
    pub next: String,
    pub batch: i64,
    pub max_bytes: i64,
    pub start_time: Option<Time>,
    pub multi_last: Vec<String>,
    pub up_to_seq: u64,
    pub up_to_time: Option<Time>,
    #[serde(rename = "no_hdr")]
    pub no_headers: bool,
}

impl MessageRequest {
    /// Whether the request specifies conflicting start positions. `next_by_subj` may be combined
    /// with a sequence or a time.
    pub fn is_contradictory(&self) -> bool {
        let has_sequence = self.sequence > 0;
        let has_last = !self.last.is_empty();
        (has_sequence && (has_last || self.start_time.is_some()))
            || (has_last && (self.start_time.is_some() || !self.next.is_empty()))
    }

    /// Whether the request selects no message.
    pub fn is_empty(&self) -> bool {
        self.sequence == 0
            && self.last.is_empty()
            && self.next.is_empty()
            && self.start_time.is_none()
            && self.multi_last.is_empty()
    }
}

/// The body of `STREAM.MSG.DELETE`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename = "JSApiMsgDeleteRequest")]
pub struct DeletionRequest {
    #[serde(rename = "seq")]
    pub sequence: u64,
    /// Allows the message's bytes to remain on disk.
    pub no_erase: bool,
}

/// The body of `STREAM.REPUBLISH`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename = "RepublishRequest")]
pub struct RepublishRequest {
    #[serde(rename = "seq")]
    pub sequence: u64,
    /// The letter's `Nats-Dead-Letter-Subject`, against which the user's permissions are checked.
    pub subject: String,
}

#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct RepublishResponse {
    /// The sequence of the new message.
    #[serde(rename = "seq", skip_serializing_if = "is_default")]
    pub sequence: u64,
}

/// The body of `STREAM.PURGE`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename = "JSApiStreamPurgeRequest")]
pub struct PurgeRequest {
    /// Purge the messages before this sequence. Zero purges all.
    #[serde(rename = "seq")]
    pub sequence: u64,
    /// Empty matches all subjects.
    pub filter: String,
    /// The number of newest messages to keep.
    pub keep: u64,
}

impl PurgeRequest {
    pub fn check(&self) -> Result<(), ApiError> {
        if self.sequence > 0 && self.keep > 0 {
            return Err(BAD_REQUEST);
        }
        Ok(())
    }
}

#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct PurgeResponse {
    #[serde(skip_serializing_if = "is_default")]
    pub success: bool,
    pub purged: u64,
}

/// The response to `STREAM.MSG.GET`.
#[derive(Clone, Debug, Default, Serialize)]
pub struct MessageGetResponse {
    #[serde(skip_serializing_if = "Option::is_none")]
    message: Option<Message>,
}

#[derive(Clone, Debug, Serialize)]
struct Message {
    subject: String,
    #[serde(rename = "seq")]
    sequence: u64,
    #[serde(
        rename = "hdrs",
        serialize_with = "base64",
        skip_serializing_if = "Vec::is_empty"
    )]
    headers: Vec<u8>,
    #[serde(
        rename = "data",
        serialize_with = "base64",
        skip_serializing_if = "Vec::is_empty"
    )]
    payload: Vec<u8>,
    time: Time,
}

impl MessageGetResponse {
    pub fn new(stored: &Stored<'_>, no_headers: bool) -> MessageGetResponse {
        let headers = if no_headers { &[] } else { stored.headers() };
        MessageGetResponse {
            message: Some(Message {
                subject: String::from_utf8_lossy(stored.subject).into_owned(),
                sequence: stored.sequence,
                headers: headers.to_vec(),
                payload: stored.payload().to_vec(),
                time: Time::since_epoch(stored.time),
            }),
        }
    }
}
