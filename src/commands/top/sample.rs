//! One sample of `/varz` and of the pages for the current list, reduced to the fields that are
//! shown. No I/O.
//!
//! - Every field is optional, because older servers report fewer.
//! - Clients choose their own names, languages and versions. Such text is sanitized here, so that a
//!   client cannot inject escape sequences into the operator's terminal.

use super::edges::Edges;
use super::streams::Streams;
use crate::output::sanitize;
use serde::{Deserialize, Deserializer};
use std::time::Duration;

/// The fetched pages and their timestamp. Only one of `connections`, `streams` and `edges` (leaf
/// nodes and gateways) is populated, depending on the current view.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Sample {
    /// The time since `top` started.
    pub(super) at: Duration,
    pub(super) server: Server,
    pub(super) connections: Connections,
    pub(super) streams: Streams,
    pub(super) edges: Edges,
}

/// From `/varz`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct Server {
    #[serde(deserialize_with = "text")]
    pub(super) server_id: String,
    #[serde(deserialize_with = "text")]
    pub(super) server_name: String,
    #[serde(deserialize_with = "text")]
    pub(super) version: String,
    /// Trunkline's version; empty for nats-server.
    #[serde(deserialize_with = "text")]
    pub(super) trunkline: String,
    #[serde(deserialize_with = "text")]
    pub(super) uptime: String,
    /// Percent of one core.
    pub(super) cpu: f64,
    pub(super) mem: u64,
    pub(super) slow_consumers: u64,
    pub(super) subscriptions: u64,
    #[serde(flatten)]
    pub(super) traffic: Traffic,
}

/// From `/connz`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct Connections {
    /// The total number of connections. The list may be truncated.
    pub(super) total: u64,
    #[serde(rename = "connections", deserialize_with = "list")]
    pub(super) list: Vec<Connection>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct Connection {
    pub(super) cid: u64,
    #[serde(deserialize_with = "text")]
    pub(super) ip: String,
    pub(super) port: u32,
    #[serde(deserialize_with = "text")]
    pub(super) name: String,
    #[serde(deserialize_with = "text")]
    account: String,
    #[serde(deserialize_with = "text")]
    name_tag: String,
    pub(super) subscriptions: u64,
    pub(super) pending_bytes: u64,
    #[serde(flatten)]
    pub(super) traffic: Traffic,
    #[serde(deserialize_with = "text")]
    pub(super) rtt: String,
    #[serde(deserialize_with = "text")]
    pub(super) lang: String,
    #[serde(deserialize_with = "text")]
    pub(super) version: String,
    #[serde(deserialize_with = "text")]
    pub(super) uptime: String,
    #[serde(deserialize_with = "text")]
    pub(super) idle: String,
    #[serde(deserialize_with = "texts")]
    pub(super) subscriptions_list: Vec<String>,
}

impl Connection {
    /// Returns the account's name tag if it has one, or else its name.
    pub(super) fn account(&self) -> &str {
        if self.name_tag.is_empty() {
            &self.account
        } else {
            &self.name_tag
        }
    }
}

/// Cumulative counters of a server or a connection. "In" means received by the server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct Traffic {
    pub(super) in_msgs: u64,
    pub(super) out_msgs: u64,
    pub(super) in_bytes: u64,
    pub(super) out_bytes: u64,
}

/// Deserializes an optional string, and sanitizes it.
pub(super) fn text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    let text: Option<String> = Option::deserialize(deserializer)?;
    Ok(sanitize(text.unwrap_or_default()))
}

pub(super) fn texts<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    let texts: Vec<String> = list(deserializer)?;
    Ok(texts.into_iter().map(sanitize).collect())
}

/// Deserializes a list that may be `null`, which is how Go encodes an empty one.
pub(super) fn list<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Vec<T>, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_of_old_and_new_servers_are_read() {
        let server: Server = serde_json::from_str(
            r#"{"server_id":"NA","version":"2.15.1","cpu":1,"mem":15028224,"in_msgs":7,"cluster":{}}"#,
        )
        .unwrap();
        assert_eq!((server.cpu, server.traffic.in_msgs), (1.0, 7));
        assert_eq!(server.trunkline, "");
        let none: Connections = serde_json::from_str(r#"{"connections":null}"#).unwrap();
        assert_eq!(none, Connections::default());
        let page: Connections = serde_json::from_str(
            r#"{"total":9,"connections":[{"cid":5,"out_bytes":3,"account":"ACME","name":null,
               "subscriptions_list":null},{"account":"AKEY","name_tag":"Acme & Sons"}]}"#,
        )
        .unwrap();
        assert_eq!((page.total, page.list[0].traffic.out_bytes), (9, 3));
        assert_eq!(page.list[0].account(), "ACME");
        assert_eq!(page.list[1].account(), "Acme & Sons");
        assert!(serde_json::from_str::<Connections>(r#"{"connections":7}"#).is_err());
    }

    #[test]
    fn a_client_cannot_send_commands_to_the_terminal() {
        let page = "{\"connections\":[{\"name\":\"\\u001b[2J\\u202eann\",\"subscriptions_list\":[\"a\\u0007\"]}]}";
        let page: Connections = serde_json::from_str(page).unwrap();
        assert_eq!(page.list[0].name, "?[2J?ann");
        assert_eq!(page.list[0].subscriptions_list, ["a?"]);
    }
}
