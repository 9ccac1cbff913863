//! JSON fields common to all events: the server, the client and the time. *Control path.*
//!
//! An event is a message that the server publishes about itself. Each event's JSON is defined in
//! the module that publishes it: `tracing`, `services`, `session`, `system`. Field names, order and
//! omissions match nats-server (`events.go`).

pub mod client_info;
pub mod trace;

use crate::protocol::info::ServerInfo;
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_configuration::config::Labels;

pub use crate::protocol::route::marks::server_hash;

/// The server that sends an event.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct EventServer<'a> {
    pub name: &'a str,
    pub host: &'a str,
    pub id: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub cluster: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub domain: &'a str,
    #[serde(rename = "ver")]
    pub version: &'a str,
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    pub tags: &'a [String],
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub metadata: &'a BTreeMap<String, String>,
    pub jetstream: bool,
    /// 1 if JetStream is enabled. nats-server's other flags apply to clusters.
    pub flags: u64,
    /// The server's event sequence number.
    #[serde(rename = "seq")]
    pub sequence: u64,
    /// RFC 3339.
    pub time: &'a str,
}

/// The event by which a server with a gateway reports that an account has a leaf node on that
/// server.
#[derive(Debug, Serialize)]
pub struct LeafConnected<'a> {
    pub server: EventServer<'a>,
    #[serde(rename = "acc")]
    pub account: &'a str,
}

impl LeafConnected<'_> {
    pub fn subject(account: &str) -> String {
        format!("$SYS.ACCOUNT.{account}.LEAFNODE.CONNECT")
    }
}

impl<'a> EventServer<'a> {
    /// Describes the server from its client `INFO`. `time` is RFC 3339.
    pub fn new(info: &'a ServerInfo, sequence: u64, time: &'a str) -> EventServer<'a> {
        let labels: &Labels = &info.labels;
        EventServer {
            name: &info.server_name,
            host: &info.host,
            id: &info.server_id,
            cluster: &info.topology.cluster,
            domain: &info.domain,
            version: &info.version,
            tags: labels.tags(),
            metadata: &labels.metadata,
            jetstream: info.jetstream,
            flags: u64::from(info.jetstream),
            sequence,
            time,
        }
    }
}

/// The first fields of an event.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct EventHeader<'a> {
    /// Such as `io.nats.server.advisory.v1.client_connect`.
    #[serde(rename = "type")]
    pub kind: &'static str,
    /// Unique per event.
    pub id: &'a str,
    /// RFC 3339.
    pub timestamp: &'a str,
}

/// Prefix of the subject on which a server receives the responder's part of a service latency
/// measurement from another server. A [`server_hash`] follows it.
pub const LATENCY_PREFIX: &str = "$SYS.LATENCY.M2.";

/// Formats a time since the Unix epoch as RFC 3339.
pub fn rfc3339(since_epoch: Duration) -> String {
    let nanos = i128::try_from(since_epoch.as_nanos()).unwrap_or(i128::MAX);
    jiff::Timestamp::from_nanosecond(nanos).map_or_else(|_| String::new(), |at| at.to_string())
}
