//! The JSON of client events: connect, disconnect and rejected login. *Control path.*
//!
//! Field names, order and omissions match nats-server (`events.go`).

use serde::Serialize;
use trunkline_protocols::events::client_info::ClientInfo;
use trunkline_protocols::events::{EventHeader, EventServer};

pub(super) const CONNECT: &str = "io.nats.server.advisory.v1.client_connect";
pub(super) const DISCONNECT: &str = "io.nats.server.advisory.v1.client_disconnect";

/// A client connected, disconnected or was rejected.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct ClientEvent<'a> {
    #[serde(flatten)]
    pub heading: EventHeader<'a>,
    pub server: EventServer<'a>,
    pub client: &'a ClientInfo,
    /// `None` in a connect event.
    #[serde(flatten)]
    pub details: Option<DisconnectDetails<'a>>,
}

/// The additional fields of a disconnect or rejection event.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct DisconnectDetails<'a> {
    /// Traffic from the client.
    pub sent: TrafficStats,
    /// Traffic to the client.
    pub received: TrafficStats,
    pub reason: &'a str,
    /// For a client that was closed because it was too slow.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub slow_consumer: Option<&'a SlowConsumer>,
}

/// Details of a slow consumer's backlog. nats-server does not report them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct SlowConsumer {
    pub pending_bytes: usize,
    /// The dominant subject among the pending messages, if any.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub subject: String,
    /// The pattern of the subscription that those messages are for.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub subscription: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub sid: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub queue: String,
    /// This subject's share of a sample of the pending messages.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub percent: Option<u8>,
}

/// Messages, and the bytes of their headers and payloads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct TrafficStats {
    #[serde(rename = "msgs")]
    pub messages: u64,
    pub bytes: u64,
}

impl ClientEvent<'_> {
    pub(super) fn to_json(self) -> Vec<u8> {
        serde_json::to_vec(&self).expect("plain data turns into JSON")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn an_event_has_the_fields_of_nats_server() {
        let client = ClientInfo {
            account: "A".to_owned(),
            issuer_key: "K".to_owned(),
            name_tag: "A".to_owned(),
            stop: "2".to_owned(),
            ..ClientInfo::default()
        };
        let mut event = ClientEvent {
            heading: EventHeader {
                kind: CONNECT,
                id: "i",
                timestamp: "t",
            },
            server: EventServer {
                cluster: "",
                name: "n",
                host: "h",
                id: "N",
                domain: "",
                version: "2",
                tags: &[],
                metadata: &BTreeMap::new(),
                jetstream: false,
                flags: 0,
                sequence: 7,
                time: "w",
            },
            client: &client,
            details: None,
        };
        let server = r#"{"name":"n","host":"h","id":"N","ver":"2","jetstream":false,"flags":0,"seq":7,"time":"w"}"#;
        let heading =
            r#""type":"io.nats.server.advisory.v1.client_connect","id":"i","timestamp":"t""#;
        let client = r#"{"acc":"A","stop":"2","issuer_key":"K","name_tag":"A"}"#;
        let text = |event: &ClientEvent<'_>| String::from_utf8(event.to_json()).expect("text");
        assert_eq!(
            text(&event),
            format!(r#"{{{heading},"server":{server},"client":{client}}}"#)
        );
        event.details = Some(DisconnectDetails {
            sent: TrafficStats {
                messages: 1,
                bytes: 2,
            },
            received: TrafficStats::default(),
            reason: "Client Closed",
            slow_consumer: None,
        });
        let details = r#""sent":{"msgs":1,"bytes":2},"received":{"msgs":0,"bytes":0},"reason":"Client Closed""#;
        assert_eq!(
            text(&event),
            format!(r#"{{{heading},"server":{server},"client":{client},{details}}}"#)
        );
    }

    #[test]
    fn a_slow_consumer_is_described_as_far_as_it_is_known() {
        let mut slow = SlowConsumer {
            pending_bytes: 5,
            ..SlowConsumer::default()
        };
        let text = |slow: &SlowConsumer| {
            let details = DisconnectDetails {
                sent: TrafficStats::default(),
                received: TrafficStats::default(),
                reason: "r",
                slow_consumer: Some(slow),
            };
            serde_json::to_value(details).expect("plain data")["slow_consumer"].to_string()
        };
        assert_eq!(text(&slow), r#"{"pending_bytes":5}"#);
        slow.subject = "a.b".to_owned();
        slow.percent = Some(90);
        assert_eq!(
            text(&slow),
            r#"{"pending_bytes":5,"percent":90,"subject":"a.b"}"#
        );
    }
}
