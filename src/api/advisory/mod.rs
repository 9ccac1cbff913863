//! Advisories: the event messages that the server publishes about streams and consumers. *Control
//! path.*
//!
//! Most advisories have no subscriber, so the caller builds the subject first, and builds the
//! payload only if there is interest. Subjects, field names and field order match nats-server's
//! (`jetstream_events.go`).

mod cluster;
mod consumer;

pub use cluster::ClusterEvent;
pub use consumer::{Event, REMOVED_UNACKED};

use super::json::{self, Time, is_default};
use crate::ledger::Cause;
use crate::requests::StreamState;
use serde::{Deserialize, Serialize};
use trunkline_protocols::events::client_info::ClientInfo;

/// The subject of API audit advisories.
pub const AUDIT_SUBJECT: &str = "$JS.EVENT.ADVISORY.API";

/// An event that is published as an advisory.
#[derive(Clone, Copy, Debug)]
pub enum Advisory<'a> {
    Stream {
        name: &'a str,
        action: Action,
    },
    /// A consumer event.
    Consumer {
        stream: &'a str,
        name: &'a str,
        event: &'a Event,
        /// The end of the consumer's pause, or the zero time if it has none.
        pause_until: Time,
    },
    /// An atomic batch was abandoned.
    BatchAbandoned {
        stream: &'a str,
        batch: &'a str,
        reason: AbandonReason,
    },
    /// A backup or restore started or finished.
    Transfer {
        stream: &'a str,
        event: &'a Transfer,
    },
    /// Acknowledged messages may have been lost in a power cut. nats-server has no such advisory.
    MessagesLost {
        stream: &'a str,
        loss: &'a Loss,
    },
    /// An API request and its response, for auditing.
    Request {
        server: &'a str,
        client: &'a ClientInfo,
        subject: &'a str,
        request: &'a str,
        response: &'a str,
    },
}

/// A lifecycle change of a stream or consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    Create,
    #[serde(rename = "modify")]
    Update,
    Delete,
}

/// The start or end of a backup or restore.
#[derive(Clone, Debug, Serialize)]
#[serde(untagged)]
pub enum Transfer {
    BackupBegins {
        state: Box<StreamState>,
    },
    BackupEnds {
        start: Time,
        end: Time,
        #[serde(skip_serializing_if = "is_default")]
        error: String,
    },
    RestoreBegins {},
    RestoreEnds {
        start: Time,
        end: Time,
        bytes: u64,
    },
}

impl Transfer {
    /// Returns the advisory's subject token and its `type` field.
    fn subject_and_type(&self) -> (&'static str, &'static str) {
        match self {
            Transfer::BackupBegins { .. } => (
                "SNAPSHOT_CREATE",
                "io.nats.jetstream.advisory.v1.snapshot_create",
            ),
            Transfer::BackupEnds { .. } => (
                "SNAPSHOT_COMPLETE",
                "io.nats.jetstream.advisory.v1.snapshot_complete",
            ),
            Transfer::RestoreBegins {} => (
                "RESTORE_CREATE",
                "io.nats.jetstream.advisory.v1.restore_create",
            ),
            Transfer::RestoreEnds { .. } => (
                "RESTORE_COMPLETE",
                "io.nats.jetstream.advisory.v1.restore_complete",
            ),
        }
    }
}

/// A gap between `last_seq` and `next_seq` in which acknowledged messages are, or may be, lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Loss {
    pub last_seq: u64,
    pub last_ts: Time,
    pub next_seq: u64,
    pub found_at: Time,
    #[serde(skip_deserializing)]
    pub cause: &'static str,
}

impl Loss {
    /// Converts a loss that release 0.5 stored in this format. Its cause was always a power cut.
    pub fn to_log_loss(self) -> Option<trunkline_log::Loss> {
        let nanos = |time: Time| time.nanos().try_into().unwrap_or(0);
        let sequences = self.last_seq.checked_add(1)?..=self.next_seq.checked_sub(1)?;
        (!sequences.is_empty()).then(|| trunkline_log::Loss {
            cause: trunkline_log::LossCause::PowerCut,
            sequences,
            found_at: nanos(self.found_at),
            last_time: nanos(self.last_ts),
        })
    }
}

impl From<&trunkline_log::Loss> for Loss {
    fn from(loss: &trunkline_log::Loss) -> Loss {
        Loss {
            last_seq: loss.sequences.start().saturating_sub(1),
            last_ts: Time::since_epoch(loss.last_time),
            next_seq: loss.sequences.end() + 1,
            found_at: Time::since_epoch(loss.found_at),
            cause: loss.cause.name(),
        }
    }
}

/// Why an atomic batch was abandoned.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum AbandonReason {
    Timeout,
    Large,
    Incomplete,
    /// The batch requires a higher API level.
    Unsupported,
}

/// The fields common to all advisories.
#[derive(Clone, Copy, Debug)]
pub struct Origin<'a> {
    /// Unique for each advisory.
    pub id: &'a str,
    pub time: Time,
    /// The server's JetStream domain, or empty if it has none.
    pub domain: &'a str,
    /// The account in which the event happened.
    pub account: &'a str,
}

/// The union of the fields of all advisories, ordered so that each advisory gets nats-server's
/// field order.
#[derive(Default, Serialize)]
struct Payload<'a> {
    #[serde(rename = "type")]
    kind: &'static str,
    id: &'a str,
    timestamp: Time,
    #[serde(skip_serializing_if = "is_default")]
    account: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    server: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    client: Option<&'a ClientInfo>,
    #[serde(skip_serializing_if = "Option::is_none")]
    subject: Option<&'a str>,
    #[serde(skip_serializing_if = "is_default")]
    request: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    response: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    stream: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    consumer: Option<&'a str>,
    #[serde(flatten)]
    details: Details<'a>,
    #[serde(skip_serializing_if = "is_default")]
    domain: &'a str,
}

#[derive(Default, Serialize)]
#[serde(untagged)]
enum Details<'a> {
    #[default]
    None,
    Action {
        action: Action,
    },
    Delivery {
        #[serde(skip_serializing_if = "Option::is_none")]
        consumer_seq: Option<u64>,
        stream_seq: u64,
        #[serde(skip_serializing_if = "Option::is_none")]
        ack_time: Option<u64>,
        deliveries: u64,
        #[serde(skip_serializing_if = "is_default")]
        reason: &'a str,
    },
    Batch {
        batch: &'a str,
        reason: AbandonReason,
    },
    Transfer(&'a Transfer),
    Loss(&'a Loss),
    LostWork {
        cause: Cause,
        messages: u64,
    },
    Pause {
        paused: bool,
        pause_until: Time,
    },
    Pin {
        group: &'a str,
        #[serde(skip_serializing_if = "Option::is_none")]
        pinned_id: Option<&'a str>,
        #[serde(skip_serializing_if = "Option::is_none")]
        reason: Option<&'a str>,
    },
}

impl Advisory<'_> {
    /// Returns the subject to publish the advisory on.
    pub fn subject(&self) -> String {
        let suffix = |action: Action| match action {
            Action::Create => "CREATED",
            Action::Update => "UPDATED",
            Action::Delete => "DELETED",
        };

        match self {
            Advisory::Stream { name, action } => {
                format!("$JS.EVENT.ADVISORY.STREAM.{}.{name}", suffix(*action))
            }
            Advisory::Consumer {
                stream,
                name,
                event,
                ..
            } => {
                let kind = match event {
                    Event::Created => "ADVISORY.CONSUMER.CREATED",
                    Event::Deleted => "ADVISORY.CONSUMER.DELETED",
                    Event::MaxDeliveries { .. } => "ADVISORY.CONSUMER.MAX_DELIVERIES",
                    Event::Naked { .. } => "ADVISORY.CONSUMER.MSG_NAKED",
                    Event::Terminated { .. } => "ADVISORY.CONSUMER.MSG_TERMINATED",
                    Event::Acked { .. } => "METRIC.CONSUMER.ACK",
                    Event::Lost { .. } => "ADVISORY.CONSUMER.MESSAGES_LOST",
                    Event::Paused | Event::Resumed => "ADVISORY.CONSUMER.PAUSE",
                    Event::Pinned { .. } => "ADVISORY.CONSUMER.PINNED",
                    Event::Unpinned { .. } => "ADVISORY.CONSUMER.UNPINNED",
                };
                format!("$JS.EVENT.{kind}.{stream}.{name}")
            }
            Advisory::BatchAbandoned { stream, .. } => {
                format!("$JS.EVENT.ADVISORY.STREAM.BATCH_ABANDONED.{stream}")
            }
            Advisory::Transfer { stream, event } => {
                format!(
                    "$JS.EVENT.ADVISORY.STREAM.{}.{stream}",
                    event.subject_and_type().0
                )
            }
            Advisory::MessagesLost { stream, .. } => {
                format!("$JS.EVENT.ADVISORY.STREAM.MESSAGES_LOST.{stream}")
            }
            Advisory::Request { .. } => AUDIT_SUBJECT.to_owned(),
        }
    }

    /// Serializes the advisory. If it would exceed `bytes_max`, client-supplied text is truncated,
    /// because a larger message could not cross a leaf node link.
    pub fn payload(&self, origin: &Origin<'_>, bytes_max: usize) -> Vec<u8> {
        let mut payload = self.full_payload(origin);
        let mut text_max = bytes_max;
        loop {
            let bytes = json::write(&payload);
            if bytes.len() <= bytes_max || text_max == 0 {
                return bytes;
            }
            text_max /= 2;
            payload.truncate_texts(text_max);
        }
    }

    fn full_payload<'a>(&'a self, origin: &Origin<'a>) -> Payload<'a> {
        let mut payload = Payload {
            id: origin.id,
            timestamp: origin.time,
            domain: origin.domain,
            ..Payload::default()
        };

        match *self {
            Advisory::MessagesLost { stream, loss } => {
                payload.kind = "io.trunkline.jetstream.advisory.v1.messages_lost";
                payload.stream = Some(stream);
                payload.details = Details::Loss(loss);
            }
            Advisory::Stream { name, action } => {
                payload.kind = "io.nats.jetstream.advisory.v1.stream_action";
                payload.stream = Some(name);
                payload.details = Details::Action { action };
            }
            Advisory::Consumer {
                stream,
                name,
                event,
                pause_until,
            } => {
                payload.stream = Some(stream);
                payload.consumer = Some(name);
                if matches!(event, Event::Pinned { .. } | Event::Unpinned { .. }) {
                    payload.account = origin.account;
                }
                (payload.kind, payload.details) = details(event, pause_until);
            }
            Advisory::BatchAbandoned {
                stream,
                batch,
                reason,
            } => {
                payload.kind = "io.nats.jetstream.advisory.v1.stream_batch_abandoned";
                payload.stream = Some(stream);
                payload.details = Details::Batch { batch, reason };
            }
            Advisory::Transfer { stream, event } => {
                payload.kind = event.subject_and_type().1;
                payload.stream = Some(stream);
                payload.details = Details::Transfer(event);
            }
            Advisory::Request {
                server,
                client,
                subject,
                request,
                response,
            } => {
                payload.kind = "io.nats.jetstream.advisory.v1.api_audit";
                payload.server = Some(server);
                payload.client = Some(client);
                payload.subject = Some(subject);
                payload.request = request;
                payload.response = Some(response);
            }
        }

        payload
    }
}

impl Payload<'_> {
    fn truncate_texts(&mut self, bytes_max: usize) {
        let reason = match &mut self.details {
            Details::Delivery { reason, .. } => Some(reason),
            _ => None,
        };
        let texts = [Some(&mut self.request), self.response.as_mut(), reason];
        for text in texts.into_iter().flatten() {
            let full_text = *text;
            // Cut at the last character boundary within the limit.
            let mut ends = (0..=bytes_max.min(full_text.len())).rev();
            *text = ends
                .find_map(|end| full_text.get(..end))
                .unwrap_or_default();
        }
    }
}

/// Returns the advisory type and the event-specific fields of a consumer event.
fn details(event: &Event, pause_until: Time) -> (&'static str, Details<'_>) {
    let delivery = |consumer_seq, stream_seq, deliveries| Details::Delivery {
        consumer_seq,
        stream_seq,
        ack_time: None,
        deliveries,
        reason: "",
    };
    let action = |action| {
        let kind = "io.nats.jetstream.advisory.v1.consumer_action";
        (kind, Details::Action { action })
    };

    match event {
        Event::Created => action(Action::Create),
        Event::Deleted => action(Action::Delete),
        Event::MaxDeliveries {
            sequence,
            deliveries,
        } => (
            "io.nats.jetstream.advisory.v1.max_deliver",
            delivery(None, *sequence, *deliveries),
        ),
        Event::Naked {
            sequence,
            consumer_sequence,
            deliveries,
        } => (
            "io.nats.jetstream.advisory.v1.nak",
            delivery(Some(*consumer_sequence), *sequence, *deliveries),
        ),
        Event::Terminated {
            sequence,
            consumer_sequence,
            deliveries,
            reason,
        } => (
            "io.nats.jetstream.advisory.v1.terminated",
            Details::Delivery {
                consumer_seq: Some(*consumer_sequence),
                stream_seq: *sequence,
                ack_time: None,
                deliveries: *deliveries,
                reason,
            },
        ),
        Event::Acked {
            sequence,
            consumer_sequence,
            deliveries,
            latency_nanos,
        } => (
            "io.nats.jetstream.metric.v1.consumer_ack",
            Details::Delivery {
                consumer_seq: Some(*consumer_sequence),
                stream_seq: *sequence,
                ack_time: Some(*latency_nanos),
                deliveries: *deliveries,
                reason: "",
            },
        ),
        &Event::Lost { cause, messages } => (
            "io.trunkline.jetstream.advisory.v1.consumer_messages_lost",
            Details::LostWork { cause, messages },
        ),
        Event::Paused | Event::Resumed => (
            "io.nats.jetstream.advisory.v1.consumer_pause",
            Details::Pause {
                paused: *event == Event::Paused,
                pause_until,
            },
        ),
        Event::Pinned { group, pin } => (
            "io.nats.jetstream.advisory.v1.consumer_group_pinned",
            Details::Pin {
                group,
                pinned_id: Some(pin),
                reason: None,
            },
        ),
        Event::Unpinned { group, reason } => (
            "io.nats.jetstream.advisory.v1.consumer_group_unpinned",
            Details::Pin {
                group,
                pinned_id: None,
                reason: Some(reason),
            },
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of_consumer(event: &Event) -> Advisory<'_> {
        Advisory::Consumer {
            stream: "S",
            name: "c",
            event,
            pause_until: Time::default(),
        }
    }

    /// The expected payloads come from nats-server 2.15.1.
    #[test]
    fn advisories_are_nats_servers() {
        let terminated = Event::Terminated {
            sequence: 2,
            consumer_sequence: 2,
            deliveries: 1,
            reason: "why".to_owned(),
        };
        let acked = Event::Acked {
            sequence: 1,
            consumer_sequence: 1,
            deliveries: 1,
            latency_nanos: 518_893,
        };
        let client = ClientInfo {
            account: "$G".to_owned(),
            ..ClientInfo::default()
        };
        let stream = Advisory::Stream {
            name: "S",
            action: Action::Update,
        };
        let request = Advisory::Request {
            server: "S1",
            client: &client,
            subject: "$JS.API.INFO",
            request: "",
            response: "{}",
        };
        for (advisory, subject, kind, rest) in [
            (
                stream,
                "ADVISORY.STREAM.UPDATED.S",
                "advisory.v1.stream_action",
                r#""stream":"S","action":"modify""#,
            ),
            (
                of_consumer(&Event::Created),
                "ADVISORY.CONSUMER.CREATED.S.c",
                "advisory.v1.consumer_action",
                r#""stream":"S","consumer":"c","action":"create""#,
            ),
            (
                of_consumer(&terminated),
                "ADVISORY.CONSUMER.MSG_TERMINATED.S.c",
                "advisory.v1.terminated",
                r#""stream":"S","consumer":"c","consumer_seq":2,"stream_seq":2,"deliveries":1,"reason":"why""#,
            ),
            (
                of_consumer(&acked),
                "METRIC.CONSUMER.ACK.S.c",
                "metric.v1.consumer_ack",
                r#""stream":"S","consumer":"c","consumer_seq":1,"stream_seq":1,"ack_time":518893,"deliveries":1"#,
            ),
            (
                of_consumer(&Event::Resumed),
                "ADVISORY.CONSUMER.PAUSE.S.c",
                "advisory.v1.consumer_pause",
                r#""stream":"S","consumer":"c","paused":false,"pause_until":"0001-01-01T00:00:00Z""#,
            ),
            (
                request,
                "ADVISORY.API",
                "advisory.v1.api_audit",
                r#""server":"S1","client":{"acc":"$G"},"subject":"$JS.API.INFO","response":"{}""#,
            ),
        ] {
            assert_eq!(advisory.subject(), format!("$JS.EVENT.{subject}"));
            let origin = Origin {
                id: "i",
                time: Time::from_nanos(0),
                domain: "",
                account: "A",
            };
            let payload = String::from_utf8(advisory.payload(&origin, usize::MAX)).expect("text");
            let expected = format!(
                r#"{{"type":"io.nats.jetstream.{kind}","id":"i","timestamp":"1970-01-01T00:00:00Z",{rest}}}"#
            );
            assert_eq!(payload, expected);
        }
    }
}
