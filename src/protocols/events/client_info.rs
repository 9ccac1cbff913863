//! The description of a client in events, and in the `Nats-Request-Info` header of cross-account
//! requests. *Control path.*
//!
//! Field names, order and omissions match nats-server (`events.go`).

use crate::protocol::headers;
use serde::{Deserialize, Serialize};

/// The header that identifies the requesting client to a service.
pub const REQUEST_INFO: &str = "Nats-Request-Info";

/// The suffix of the reply subject of a message in a fast batch.
pub const FAST_BATCH_SUFFIX: &[u8] = b".$FI";

/// The client details that are disclosed to the receiver.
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
    /// The last account that the request crossed, if it crossed several.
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
    #[serde(rename = "rtt", skip_serializing_if = "is_zero")]
    pub round_trip_nanos: u64,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub server: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cluster: String,
    /// Alternate clusters. nats-server places a stream in one of them if this cluster lacks
    /// capacity.
    #[serde(rename = "alts", skip_serializing_if = "Vec::is_empty")]
    pub alternates: Vec<String>,
    /// When the client disconnected; RFC 3339.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub stop: String,
    /// The user JWT. Omitted for bearer tokens.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub jwt: String,
    /// The issuing account, for a client that signed a nonce.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub issuer_key: String,
    /// In events, the account's name. In requests, the name in the user JWT.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name_tag: String,
    /// The tags of the user JWT.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub kind: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub client_type: String,
    /// The MQTT client ID.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub client_id: String,
    /// The original reply subject of a message in a fast batch, by which the stream identifies the
    /// message.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reply: String,
}

impl ClientInfo {
    /// Finds and parses [`REQUEST_INFO`] in a header block. `None` if the block does not have it.
    pub fn from_headers(block: &[u8]) -> Option<serde_json::Result<ClientInfo>> {
        let (_, value) = headers::iter(block).find(|(name, _)| *name == REQUEST_INFO.as_bytes())?;
        Some(serde_json::from_slice(value))
    }

    /// The name of the last account that the request crossed.
    pub fn last_account(&mut self) -> &mut String {
        if self.service.is_empty() {
            &mut self.account
        } else {
            &mut self.service
        }
    }
}

/// A callback that describes the publishing client.
pub type Describe<'a> = &'a dyn Fn(Detail) -> ClientInfo;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detail {
    /// All fields. A service gets them if its import has `share` set.
    Full,
    /// Only the account and the round-trip time.
    Minimal,
}

#[allow(
    clippy::trivially_copy_pass_by_ref,
    reason = "serde passes a reference"
)]
fn is_zero(value: &u64) -> bool {
    *value == 0
}
