//! What the server tells of a client: in events, and in the header `Nats-Request-Info` of a request
//! to another account. *Control path.*
//!
//! Field names, order and omissions are those of nats-server (`events.go`).

use crate::protocol::headers;
use serde::{Deserialize, Serialize};

/// The header that tells a service which client asks.
pub const REQUEST_INFO: &str = "Nats-Request-Info";

/// How the reply subject of a message of a fast batch ends.
pub const FAST_BATCH_SUFFIX: &[u8] = b".$FI";

/// What the receiver may know of a client.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClientInfo {
    /// RFC 3339.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub start: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub host: String,
    #[serde(skip_serializing_if = "is_zero")]
    pub id: u64,
    #[serde(rename = "acc", skip_serializing_if = "String::is_empty")]
    pub account: String,
    /// The last account that a request has passed, if it has passed several.
    #[serde(rename = "svc", skip_serializing_if = "String::is_empty")]
    pub service: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub user: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub lang: String,
    #[serde(rename = "ver", skip_serializing_if = "String::is_empty")]
    pub version: String,
    /// In nanoseconds.
    #[serde(rename = "rtt", skip_serializing_if = "is_zero")]
    pub round_trip_nanos: u64,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub server: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cluster: String,
    /// Other clusters. nats-server places a stream there if this one has no room.
    #[serde(rename = "alts", skip_serializing_if = "Vec::is_empty")]
    pub alternates: Vec<String>,
    /// When the client disconnected; RFC 3339.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub stop: String,
    /// The user's token, except for that of a bearer.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub jwt: String,
    /// For a client that has signed a nonce: the account, which vouches for it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub issuer_key: String,
    /// In events the name of the account, and in requests that of the user's token.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name_tag: String,
    /// The tags of the user's token.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub kind: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub client_type: String,
    /// Of an MQTT client.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub client_id: String,
    /// For a message of a fast batch: its own reply subject, which tells the stream what it is.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reply: String,
}

impl ClientInfo {
    /// Finds and parses [`REQUEST_INFO`] in a header block. `None` if the block does not have it.
    pub fn in_headers(block: &[u8]) -> Option<serde_json::Result<ClientInfo>> {
        let (_, value) = headers::iter(block).find(|(name, _)| *name == REQUEST_INFO.as_bytes())?;
        Some(serde_json::from_slice(value))
    }

    /// The name of the last account that the request has passed.
    pub fn last_account(&mut self) -> &mut String {
        if self.service.is_empty() {
            &mut self.account
        } else {
            &mut self.service
        }
    }
}

/// Describes the client that publishes.
pub type Describe<'a> = &'a dyn Fn(Detail) -> ClientInfo;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detail {
    /// Everything, for services that the account shares it with.
    Full,
    /// The account and the round-trip time.
    Little,
}

#[allow(
    clippy::trivially_copy_pass_by_ref,
    reason = "serde passes a reference"
)]
fn is_zero(value: &u64) -> bool {
    *value == 0
}
