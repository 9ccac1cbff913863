//! The JSON of a trace event, which reports where a traced message went. *Control path.*
//!
//! Field names, order and omissions follow nats-server (`msgtrace.go`, `events.go`). Each shard
//! writes its own steps, and the publisher's shard combines them.

use serde::Serialize;
use std::collections::BTreeMap;
use trunkline_protocols::events::EventServer;

/// One step of a message. `ts` is RFC 3339.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(tag = "type")]
pub(super) enum TraceStep<'a> {
    /// The message was received.
    #[serde(rename = "in")]
    Ingress {
        ts: &'a str,
        kind: ConnectionKind,
        cid: u64,
        #[serde(skip_serializing_if = "str::is_empty")]
        name: &'a str,
        #[serde(rename = "acc")]
        account: &'a str,
        #[serde(rename = "subj")]
        subject: &'a str,
        #[serde(skip_serializing_if = "str::is_empty")]
        error: &'a str,
    },
    /// A mapping changed the message's subject.
    #[serde(rename = "sm")]
    Mapping { ts: &'a str, to: &'a str },
    /// Another account received the message through a stream import.
    #[serde(rename = "se")]
    StreamExport {
        ts: &'a str,
        #[serde(rename = "acc")]
        account: &'a str,
        to: &'a str,
    },
    /// The message went to another account, as a request or a response.
    #[serde(rename = "si")]
    ServiceImport {
        ts: &'a str,
        #[serde(rename = "acc")]
        account: &'a str,
        from: &'a str,
        to: &'a str,
    },
    /// The message went to a stream.
    #[serde(rename = "js")]
    Stream {
        ts: &'a str,
        stream: &'a str,
        #[serde(skip_serializing_if = "str::is_empty")]
        subject: &'a str,
        #[serde(rename = "nointerest", skip_serializing_if = "std::ops::Not::not")]
        has_no_interest: bool,
        #[serde(skip_serializing_if = "str::is_empty")]
        error: &'a str,
    },
    /// The message went to a subscription, or `error` says why it did not.
    #[serde(rename = "eg")]
    Egress {
        ts: &'a str,
        kind: ConnectionKind,
        cid: u64,
        #[serde(skip_serializing_if = "str::is_empty")]
        name: &'a str,
        /// For a link, the value of the `Nats-Trace-Hop` header in the other server's event.
        #[serde(skip_serializing_if = "str::is_empty")]
        hop: &'a str,
        /// Empty for the account in which the message was published.
        #[serde(rename = "acc", skip_serializing_if = "str::is_empty")]
        account: &'a str,
        #[serde(rename = "sub", skip_serializing_if = "str::is_empty")]
        pattern: &'a str,
        #[serde(skip_serializing_if = "str::is_empty")]
        queue: &'a str,
        #[serde(skip_serializing_if = "str::is_empty")]
        error: &'a str,
    },
}

/// The discriminants match nats-server's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConnectionKind {
    Client = 0,
    Route = 1,
    Gateway = 2,
    Leaf = 4,
}

impl Serialize for ConnectionKind {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u8(*self as u8)
    }
}

#[derive(Serialize)]
struct Request<'a> {
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    header: &'a BTreeMap<String, Vec<String>>,
    #[serde(skip_serializing_if = "is_zero")]
    msgsize: usize,
}

impl TraceStep<'_> {
    /// Appends the step to a comma-separated list.
    pub(super) fn write(&self, out: &mut Vec<u8>) {
        if !out.is_empty() {
            out.push(b',');
        }
        serde_json::to_writer(out, self).expect("plain data turns into JSON");
    }
}

/// Renders the event for a message of `size` bytes. `steps` was written by [`TraceStep::write`].
///
/// `hops` is the number of other servers that will send an event because this server forwarded the
/// message to them.
///
/// `omitted` is the number of missing steps. nats-server has no such field, because it does not
/// limit the size of an event. Readers ignore unknown fields.
pub(super) fn render(
    server: &EventServer<'_>,
    header: &BTreeMap<String, Vec<String>>,
    size: usize,
    steps: &[u8],
    hops: u32,
    omitted: usize,
) -> Vec<u8> {
    let request = Request {
        header,
        msgsize: size,
    };

    let mut event = Vec::with_capacity(512 + steps.len());
    event.extend_from_slice(b"{\"server\":");
    serde_json::to_writer(&mut event, server).expect("plain data turns into JSON");
    event.extend_from_slice(b",\"request\":");
    serde_json::to_writer(&mut event, &request).expect("plain data turns into JSON");
    if hops > 0 {
        event.extend_from_slice(format!(",\"hops\":{hops}").as_bytes());
    }

    event.extend_from_slice(b",\"events\":[");
    event.extend_from_slice(steps);
    event.push(b']');
    if omitted > 0 {
        event.extend_from_slice(format!(",\"omitted\":{omitted}").as_bytes());
    }
    event.push(b'}');
    event
}

#[allow(
    clippy::trivially_copy_pass_by_ref,
    reason = "serde passes a reference"
)]
fn is_zero(value: &usize) -> bool {
    *value == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_is_made_of_its_steps() {
        let mut steps = Vec::new();
        let ts = "2026-01-02T03:04:05.6Z";
        let ingress = TraceStep::Ingress {
            ts,
            kind: ConnectionKind::Client,
            cid: 7,
            name: "",
            account: "$G",
            subject: "a\"b",
            error: "",
        };
        let egress = TraceStep::Egress {
            ts,
            kind: ConnectionKind::Client,
            cid: 8,
            name: "n",
            hop: "",
            account: "A",
            pattern: ">",
            queue: "q",
            error: "lost",
        };
        ingress.write(&mut steps);
        egress.write(&mut steps);
        let server = EventServer {
            cluster: "",
            name: "N",
            host: "0.0.0.0",
            id: "ID",
            domain: "",
            version: "2.15.1",
            tags: &["t".to_owned()],
            metadata: &BTreeMap::new(),
            jetstream: false,
            flags: 0,
            sequence: 3,
            time: ts,
        };
        let headers = BTreeMap::from([("K".to_owned(), vec!["1".to_owned(), "2".to_owned()])]);
        let text = |omitted| {
            let event = render(&server, &headers, 12, &steps, 0, omitted);
            String::from_utf8(event).expect("text")
        };
        assert!(text(7).ends_with(r#""error":"lost"}],"omitted":7}"#));
        let event = text(0);
        assert_eq!(
            event,
            concat!(
                r#"{"server":{"name":"N","host":"0.0.0.0","id":"ID","ver":"2.15.1","tags":["t"],"jetstream":false,"#,
                r#""flags":0,"seq":3,"time":"2026-01-02T03:04:05.6Z"},"#,
                r#""request":{"header":{"K":["1","2"]},"msgsize":12},"events":["#,
                r#"{"type":"in","ts":"2026-01-02T03:04:05.6Z","kind":0,"cid":7,"acc":"$G","subj":"a\"b"},"#,
                r#"{"type":"eg","ts":"2026-01-02T03:04:05.6Z","kind":0,"cid":8,"name":"n","acc":"A","sub":">","#,
                r#""queue":"q","error":"lost"}]}"#
            )
        );
    }
}
