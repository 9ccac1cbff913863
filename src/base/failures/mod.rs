//! Failures: work that the server has refused, dropped or given up, by its reason and by whom it
//! has hit. *Control path*: a message that succeeds never comes here.
//!
//! The place that decides on a failure makes a [`Failure`] of it, and its shard adds that to a
//! [`FailureTable`]. The monitor reads the tables, and makes a trouble of any failure that goes on.
//! So a new reason needs no rule of its own (docs/decisions/0055).

mod table;

use crate::ids::ClientNumber;
use std::borrow::Cow;

pub use table::{FailureTable, Recent, RowKey, WINDOW};

/// The way in which work has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outcome {
    RefusedPublish,
    RefusedRequest,
    RefusedSubscription,
    RefusedConnection,
    /// The server has closed a connection that it had let in.
    Disconnected,
    /// A message is gone, and no client was told.
    Dropped,
    /// The server has stopped trying to deliver a message, or to complete a batch.
    GivenUp,
    /// The server has sent a message again, and no consumer's ledger counts that.
    Repeated,
}

impl Outcome {
    /// Its name in metrics and lists.
    pub fn name(self) -> &'static str {
        match self {
            Outcome::RefusedPublish => "refused_publish",
            Outcome::RefusedRequest => "refused_request",
            Outcome::RefusedSubscription => "refused_subscription",
            Outcome::RefusedConnection => "refused_connection",
            Outcome::Disconnected => "disconnected",
            Outcome::Dropped => "dropped",
            Outcome::GivenUp => "given_up",
            Outcome::Repeated => "repeated",
        }
    }
}

/// A kind of failure. No client chooses any part of it, so reasons can label metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Reason {
    pub outcome: Outcome,
    pub name: &'static str,
    /// A wider reason that includes this one. Users' alerts match it, so the metrics have it as
    /// their `reason`, and the name as their `cause`.
    pub wider: Option<&'static str>,
    /// Healthy applications cause it, as with a lost compare-and-set. It becomes a trouble only
    /// if hardly any such attempt succeeds.
    pub is_expected: bool,
}

impl Reason {
    pub const fn new(outcome: Outcome, name: &'static str) -> Reason {
        Reason {
            outcome,
            name,
            wider: None,
            is_expected: false,
        }
    }

    #[must_use]
    pub fn within(self, wider: &'static str) -> Reason {
        Reason {
            wider: (wider != self.name).then_some(wider),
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

/// Whom a failure has hit. What is not known, or does not apply, is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Whom {
    pub account: String,
    pub stream: String,
    pub consumer: String,
    pub user: String,
    /// The name and library of the client. Before its login, this is its host.
    pub client: String,
}

/// One case of a failure. The console shows it only after a login.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Example {
    pub subject: String,
    /// The reply subject, by which the client can be found on any server of the cluster.
    pub inbox: String,
    /// A text that may name subjects or addresses.
    pub detail: String,
    pub connection: Option<ClientNumber>,
    /// A message of the stream.
    pub sequence: Option<u64>,
}

impl Example {
    /// The first token of the subject.
    pub fn topic(&self) -> &str {
        self.subject.split('.').next().unwrap_or_default()
    }
}

/// Work that has failed `count` times in the same way.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    pub reason: Reason,
    /// The reason in words, for everybody who may see troubles.
    pub text: Cow<'static, str>,
    pub count: u64,
    pub whom: Whom,
    pub example: Example,
}

/// A text of a failure is cut here. Names of streams and consumers are never longer.
const TEXT_BYTES_MAX: usize = 255;

/// The beginning of a client's text, as a failure keeps it.
pub fn kept(text: impl AsRef<[u8]>) -> String {
    let text = text.as_ref();
    String::from_utf8_lossy(&text[..text.len().min(TEXT_BYTES_MAX)]).into_owned()
}

impl Failure {
    pub fn new(reason: Reason, text: impl Into<Cow<'static, str>>) -> Failure {
        let text = text.into();
        Failure {
            reason,
            text: if text.len() > TEXT_BYTES_MAX {
                kept(&*text).into()
            } else {
                text
            },
            count: 1,
            whom: Whom::default(),
            example: Example::default(),
        }
    }

    #[must_use]
    pub fn times(self, count: u64) -> Failure {
        Failure { count, ..self }
    }

    /// It has hit a message with this subject and this reply subject. Either may be empty.
    #[must_use]
    pub fn of_message(mut self, subject: &[u8], reply: &[u8]) -> Failure {
        self.example.subject = kept(subject);
        self.example.inbox = kept(reply);
        self
    }

    /// It has hit a stream, and a consumer unless that name is empty.
    #[must_use]
    pub fn of_stream(mut self, stream: &str, consumer: &str) -> Failure {
        self.whom.stream = kept(stream);
        self.whom.consumer = kept(consumer);
        self
    }

    #[must_use]
    pub fn with_detail(mut self, detail: &str) -> Failure {
        self.example.detail = kept(detail);
        self
    }
}
