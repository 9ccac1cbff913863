//! Parses the body of an ack. *Hot path.*

use crate::json::{Nanos, UnknownFields, read};
use serde::Deserialize;
use std::time::Duration;
use trunkline_configuration::config::duration::parse_duration;
use trunkline_protocols::protocol::route::delivery::DISCONNECTED;

/// The body of an ack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ack<'a> {
    Done,
    /// `-NAK`: redeliver the message, immediately or after a delay.
    Nak(Option<Duration>),
    /// `+WPI`: the client is still working on the message.
    InProgress,
    /// `+NXT`: an ack, followed by a pull request.
    Next(&'a [u8]),
    /// `+TERM`: never redeliver the message. Holds the reason.
    Terminate(&'a [u8]),
    /// The client that received the message has disconnected. Its server sends this on its behalf.
    Disconnected,
    /// Any other body. nats-server ignores it, but still replies.
    Other,
}

impl<'a> Ack<'a> {
    /// Whether `body` parses as [`Ack::Done`].
    #[inline]
    pub(super) fn is_plain(body: &[u8]) -> bool {
        matches!(body, b"" | b"+ACK" | b"+OK")
    }

    pub(super) fn parse(body: &'a [u8]) -> Ack<'a> {
        if Ack::is_plain(body) {
            Ack::Done
        } else if body == b"+WPI" {
            Ack::InProgress
        } else if body == DISCONNECTED {
            Ack::Disconnected
        } else if let Some(request) = body.strip_prefix(b"+NXT") {
            Ack::Next(request)
        } else if let Some(delay) = body.strip_prefix(b"-NAK") {
            Ack::Nak(parse_delay(delay.trim_ascii()))
        } else if let Some(reason) = body.strip_prefix(b"+TERM") {
            Ack::Terminate(reason.trim_ascii())
        } else {
            Ack::Other
        }
    }
}

/// Parses a nak's delay: a Go duration, or a JSON object with nanoseconds. Anything else means no
/// delay.
fn parse_delay(text: &[u8]) -> Option<Duration> {
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct Options {
        delay: Nanos,
    }

    let delay = if text.starts_with(b"{") {
        let options: Options = read(text, UnknownFields::Ignore).ok()?;
        options.delay.duration()
    } else if matches!(text.last(), Some(b's' | b'm' | b'h')) {
        parse_duration(std::str::from_utf8(text).ok()?)?
    } else {
        // `parse_duration` accepts plain seconds for options, but a delay needs a unit.
        return None;
    };
    (delay > Duration::ZERO).then_some(delay)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bodies_are_read_as_nats_server_reads_them() {
        let delay = |seconds| Ack::Nak(Some(Duration::from_secs(seconds)));
        for (body, ack) in [
            ("", Ack::Done),
            ("+ACK", Ack::Done),
            ("+OK", Ack::Done),
            ("+ACK ", Ack::Other),
            ("+WPI", Ack::InProgress),
            ("+WPIx", Ack::Other),
            ("+NXT", Ack::Next(b"")),
            ("+NXT 5", Ack::Next(b" 5")),
            ("+TERM", Ack::Terminate(b"")),
            ("+TERM bad input ", Ack::Terminate(b"bad input")),
            ("-NAK", Ack::Nak(None)),
            ("-NAK 2s", delay(2)),
            ("-NAK 1m1s", delay(61)),
            (r#"-NAK {"delay": 3000000000}"#, delay(3)),
            (r#"-NAK {"Delay": 3000000000, "x": 1}"#, delay(3)),
            ("-NAK 5", Ack::Nak(None)),
            ("-NAK -2s", Ack::Nak(None)),
            (r#"-NAK {"delay": -5}"#, Ack::Nak(None)),
            ("-NAK {", Ack::Nak(None)),
            ("-NAK \u{e9}s", Ack::Nak(None)),
        ] {
            assert_eq!(Ack::parse(body.as_bytes()), ack, "{body}");
        }
    }
}
