//! Client operations, which borrow from the parsed input. *Hot path.*

use super::message::{Message, NonCanonicalMessage};

/// A complete operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op<'a> {
    /// `PUB` or `HPUB` in canonical form (single spaces and CRLF), whose bytes can be forwarded
    /// verbatim.
    Publish(Message<'a>),
    /// `PUB` or `HPUB` in non-canonical form, for example with tabs or without a carriage return.
    PublishNonCanonical(NonCanonicalMessage<'a>),
    /// `SUB <subject> [queue] <sid>`. `queue` is empty for a subscription without a queue group.
    Subscribe {
        subject: &'a [u8],
        queue: &'a [u8],
        sid: &'a [u8],
    },
    /// `UNSUB <sid> [max]`. Without a `max`, the subscription ends at once. A `max` that is not a
    /// number is ignored.
    Unsubscribe {
        sid: &'a [u8],
        max: Option<u64>,
    },
    /// `CONNECT <json>`. [`super::connect`] parses the JSON.
    Connect(&'a [u8]),
    Ping,
    Pong,
    /// `+OK`. A client has no reason to send it, and the server ignores it.
    Ok,
    /// `-ERR <text>`.
    Err(&'a [u8]),
    /// `INFO <json>`. The JSON must be valid, but the server does not use it.
    Info(&'a [u8]),
}

impl Op<'_> {
    /// The verb for the trace log.
    pub fn verb(&self) -> &'static str {
        match self {
            Op::Publish(message) if message.header_len.is_some() => "HPUB",
            Op::PublishNonCanonical(loose) if loose.header_len.is_some() => "HPUB",
            Op::Publish(_) | Op::PublishNonCanonical(_) => "PUB",
            Op::Subscribe { .. } => "SUB",
            Op::Unsubscribe { .. } => "UNSUB",
            Op::Connect(_) => "CONNECT",
            Op::Ping => "PING",
            Op::Pong => "PONG",
            Op::Ok => "+OK",
            Op::Err(_) => "-ERR",
            Op::Info(_) => "INFO",
        }
    }
}
