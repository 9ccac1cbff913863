//! Writes deliveries in the form that a connection understands. *Hot path.*
//!
//! A delivery is a head and a tail. The head is the same for all messages of a subject to a
//! subscription, so [`client`] writes it once for many messages. The tail is usually that of the
//! publisher, and the router copies both. If a dialect needs another tail
//! ([`Dialect::keeps_tail`]), [`Dialect::write`] writes the whole delivery.
//!
//! An outbox knows the dialect of its connection. A new dialect is a file in this folder, and a
//! variant of [`Dialect`] with an arm in each of its functions.

pub mod client;

use super::message::Message;
use client::Line;

/// The form of the deliveries on a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Dialect {
    /// `PUBLISH`, which the window of the connection writes (`mqtt::window`). The functions here
    /// give the form for the log.
    Mqtt,
    /// `MSG`, without headers: the client does not understand them.
    #[default]
    Msg,
    /// `HMSG` for messages with headers, and `MSG` for others.
    Hmsg,
    /// The same for the server's own sessions, but always with the subject by which a message was
    /// routed. They act on it, and only that one has passed permissions and exports.
    Internal,
}

impl Dialect {
    /// Whether a delivery ends with the tail that the publisher has sent.
    #[inline(always)]
    pub fn keeps_tail(self, message: &Message<'_>) -> bool {
        // One comparison, by the order of the variants: never, without headers, or always.
        self as u8 > u8::from(message.header_len.is_some())
    }

    /// Writes a whole delivery, and returns the size of the message in it.
    pub fn write(self, head: &[u8], message: &Message<'_>, into: &mut Vec<u8>) -> usize {
        match self {
            Dialect::Msg => client::write_without_headers(head, message, into),
            Dialect::Hmsg | Dialect::Internal | Dialect::Mqtt => client::write(head, message, into),
        }
    }

    /// Parses the control line of a delivery. `None` for any other line.
    pub fn read_line(self, line: &[u8]) -> Option<Line<'_>> {
        match self {
            Dialect::Msg | Dialect::Hmsg | Dialect::Internal => client::read_line(line),
            Dialect::Mqtt => None,
        }
    }
}
