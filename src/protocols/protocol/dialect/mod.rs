//! Encodes deliveries in the format that a connection supports. *Hot path.*
//!
//! A delivery consists of a head and a tail. The head is the same for all messages from one subject
//! to one subscription, so [`client`] writes it once for many messages. The tail (reply subject,
//! lengths, headers and payload) is usually the bytes that the publisher sent, and the router
//! copies head and tail. If a dialect needs a different tail ([`Dialect::keeps_tail`]),
//! [`Dialect::write`] writes the whole delivery.
//!
//! Each outbox stores its connection's dialect. To add a dialect, add a file to this folder and a
//! variant to [`Dialect`].

pub mod client;

use super::message::Message;
use client::Line;

/// The format of deliveries on a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Dialect {
    /// MQTT's `PUBLISH`, which the connection's send window encodes (`mqtt::window`). The functions
    /// here produce the NATS form instead, for logging.
    Mqtt,
    /// `MSG` only, for clients without header support.
    #[default]
    Msg,
    /// `HMSG` for messages with headers, and `MSG` for others.
    Hmsg,
    /// Like `Hmsg`, for internal sessions, but always with the subject by which the message was
    /// routed. Internal sessions act on the subject, and only the routed one has passed the
    /// permission and export checks.
    Internal,
}

impl Dialect {
    /// Whether the delivery can reuse the publisher's tail unchanged.
    #[inline(always)]
    pub fn keeps_tail(self, message: &Message<'_>) -> bool {
        // The variant order makes this one comparison: `Mqtt` (0) never keeps the tail, `Msg` (1)
        // only without headers, and the others always.
        self as u8 > u8::from(message.header_len.is_some())
    }

    /// Writes a whole delivery, and returns the size of the message in it.
    pub fn write(self, head: &[u8], message: &Message<'_>, out: &mut Vec<u8>) -> usize {
        match self {
            Dialect::Msg => client::write_without_headers(head, message, out),
            Dialect::Hmsg | Dialect::Internal | Dialect::Mqtt => client::write(head, message, out),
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
