//! Accounting of work that the server rejected, dropped or abandoned, by reason and scope (the
//! affected account, stream or client). *Control path*: successful messages never get here.
//!
//! The code that decides on a failure creates a [`Failure`], and its shard adds that to a
//! [`FailureTable`]. The monitor reads the tables, and raises an alert for any failure that
//! persists. A new reason therefore needs no alert rule of its own (docs/decisions/0055).
//!
//! | outcome | examples | alert |
//! |---|---|---|
//! | `refused_publish` | a full or offline stream, a denied subject | `refused` |
//! | `refused_request` | a JetStream, HTTP or `$SYS` error, no responders | `refused` |
//! | `refused_subscription` | a permission or a limit | `refused` |
//! | `refused_connection` | a failed login or handshake, `max_connections` | `refused` |
//! | `disconnected` | `max_payload`, a duplicate MQTT client id, a slow link | `disconnected` |
//! | `dropped` | a removed message with a pending ack, a full link or MQTT session | `dropped` |
//! | `given_up` | `max_deliver`, an abandoned atomic batch | `given_up` |
//! | `repeated` | an MQTT device misses `ack_wait` | `redelivering` |
//!
//! These are not failures: a message with neither a reply subject nor a subscriber, an empty pull,
//! a message that permissions withhold from a subscriber or a link, and a rejection on the
//! monitoring port. While the first shard is overloaded, failures on other threads than the shards
//! are not counted. The counts do not survive a restart. `tests/tidy/failures.rs` checks that no
//! code bypasses them.
//!
//! Healthy applications cause the following *expected* failures, which are counted, but hidden by
//! default:
//!
//! - a failed compare-and-set, a missing key or message, and a duplicate `Nats-Msg-Id`;
//! - a message that interest retention discards, that its client terminates, or that becomes a dead
//!   letter;
//! - a lookup of a missing stream or consumer, or the creation of an existing one;
//! - an unacknowledged message that is removed from a stream with `max_msgs_per_subject`;
//! - a pull whose consumer is deleted, whose pin is wrong, or whose `max_bytes` is too small;
//! - a request that is rejected with `409 Leadership Change`;
//! - an expired MQTT message or session, and a message that a link's permissions deny;
//! - the HTTP statuses 401, 404, 405 and 412, and an idle HTTP connection;
//! - a request to `$SRV.>` or `$SYS.>` without responders;
//! - a client that disappears or whose token expires, and a probe that uses another protocol or
//!   omits required TLS.

mod table;

use crate::ids::ClientNumber;
use std::borrow::Cow;

pub use table::{FailureTable, RecentFailure, RowKey, WINDOW};

/// How the work failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outcome {
    RejectedPublish,
    RejectedRequest,
    RejectedSubscription,
    RejectedConnection,
    /// The server closed a connection that it had admitted.
    Disconnected,
    /// A message was lost without any client being notified.
    Dropped,
    /// The server stopped trying to deliver a message or complete a batch.
    Abandoned,
    /// The server resent a message. Excludes the redeliveries that a JetStream consumer already
    /// counts.
    Resent,
}

impl Outcome {
    /// The name used in metrics and lists.
    pub fn name(self) -> &'static str {
        match self {
            Outcome::RejectedPublish => "refused_publish",
            Outcome::RejectedRequest => "refused_request",
            Outcome::RejectedSubscription => "refused_subscription",
            Outcome::RejectedConnection => "refused_connection",
            Outcome::Disconnected => "disconnected",
            Outcome::Dropped => "dropped",
            Outcome::Abandoned => "given_up",
            Outcome::Resent => "repeated",
        }
    }
}

/// A kind of failure. No part of it is client-controlled, so it is safe as a metric label.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Reason {
    pub outcome: Outcome,
    pub name: &'static str,
    /// A broader reason that includes this one. Users' alert rules match on the broader reason.
    /// Metrics therefore put it in the label `reason`, and put `name` in the label `cause`.
    pub parent: Option<&'static str>,
    /// Whether healthy applications cause this failure, as with a lost compare-and-set. An expected
    /// failure raises an alert only if almost all attempts fail.
    pub is_expected: bool,
}

impl Reason {
    pub const fn new(outcome: Outcome, name: &'static str) -> Reason {
        Reason {
            outcome,
            name,
            parent: None,
            is_expected: false,
        }
    }

    #[must_use]
    pub fn with_parent(self, parent: &'static str) -> Reason {
        Reason {
            parent: (parent != self.name).then_some(parent),
            ..self
        }
    }

    #[must_use]
    pub const fn expected_if(self, is_expected: bool) -> Reason {
        Reason {
            is_expected: self.is_expected || is_expected,
            ..self
        }
    }
}

/// The account, stream, consumer and client that a failure affects. Unknown or inapplicable fields
/// are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct FailureScope {
    pub account: String,
    pub stream: String,
    pub consumer: String,
    pub user: String,
    /// The client's name and library, or its host if it has not logged in yet.
    pub client: String,
}

/// One instance of a failure. The console shows it only to logged-in users.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FailureExample {
    pub subject: String,
    /// The reply subject, which identifies the client on any server of the cluster.
    pub inbox: String,
    /// Free text, which may contain subjects or addresses, but no payload or header value.
    pub detail: String,
    pub connection: Option<ClientNumber>,
    /// The stream sequence of the message.
    pub sequence: Option<u64>,
}

impl FailureExample {
    /// The first token of the subject.
    pub fn topic(&self) -> &str {
        self.subject.split('.').next().unwrap_or_default()
    }
}

/// Work that failed `count` times in the same way.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    pub reason: Reason,
    /// A description of the reason, visible to everyone who may see alerts. It quotes no content.
    pub text: Cow<'static, str>,
    pub count: u64,
    pub scope: FailureScope,
    pub example: FailureExample,
}

/// Length at which a failure's texts are truncated. Stream and consumer names are never longer.
const TEXT_BYTES_MAX: usize = 255;

/// Truncates client-supplied text for storage in a failure.
pub fn truncate_text(text: impl AsRef<[u8]>) -> String {
    let text = text.as_ref();
    String::from_utf8_lossy(&text[..text.len().min(TEXT_BYTES_MAX)]).into_owned()
}

impl Failure {
    pub fn new(reason: Reason, text: impl Into<Cow<'static, str>>) -> Failure {
        let text = text.into();
        Failure {
            reason,
            text: if text.len() > TEXT_BYTES_MAX {
                truncate_text(&*text).into()
            } else {
                text
            },
            count: 1,
            scope: FailureScope::default(),
            example: FailureExample::default(),
        }
    }

    #[must_use]
    pub fn with_count(self, count: u64) -> Failure {
        Failure { count, ..self }
    }

    /// Sets the subject and reply subject of the affected message. Either may be empty.
    #[must_use]
    pub fn with_message(mut self, subject: &[u8], reply: &[u8]) -> Failure {
        self.example.subject = truncate_text(subject);
        self.example.inbox = truncate_text(reply);
        self
    }

    /// Sets the affected stream and consumer. `consumer` may be empty.
    #[must_use]
    pub fn with_stream(mut self, stream: &str, consumer: &str) -> Failure {
        self.scope.stream = truncate_text(stream);
        self.scope.consumer = truncate_text(consumer);
        self
    }

    #[must_use]
    pub fn with_detail(mut self, detail: &str) -> Failure {
        self.example.detail = truncate_text(detail);
        self
    }
}
