//! What a client says about a delivered message, in the body of its ack. *Hot path.*

use crate::json::{Nanos, UnknownFields, read};
use serde::Deserialize;
use std::time::Duration;
use trunkline_configuration::config::duration::parse_duration;
use trunkline_protocols::protocol::route::delivery::DISCONNECTED;

/// The body of an ack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ack<'a> {
    Done,
    /// Deliver it again: at once, or after a delay.
    Again(Option<Duration>),
    /// The client still works on it.
    Progress,
    /// Done, and the rest is a pull request.
    Next(&'a [u8]),
    /// Never deliver it again, with a reason.
    Terminate(&'a [u8]),
    /// The worker's server says that the connection has ended.
    Disconnected,
    /// nats-server ignores other bodies, but answers them.
    Other,
}

impl<'a> Ack<'a> {
    /// Whether a body is that of [`Ack::Done`].
    #[inline]
    pub(super) fn is_plain(body: &[u8]) -> bool {
        matches!(body, b"" | b"+ACK" | b"+OK")
    }

    pub(super) fn read(body: &'a [u8]) -> Ack<'a> {
        match body {
            _ if Ack::is_plain(body) => Ack::Done,
            b"+WPI" => Ack::Progress,
            DISCONNECTED => Ack::Disconnected,
            _ => {
                if let Some(request) = body.strip_prefix(b"+NXT") {
                    Ack::Next(request)
                } else if let Some(delay) = body.strip_prefix(b"-NAK") {
                    Ack::Again(read_delay(delay.trim_ascii()))
                } else if let Some(reason) = body.strip_prefix(b"+TERM") {
                    Ack::Terminate(reason.trim_ascii())
                } else {
                    Ack::Other
                }
            }
        }
    }
}

/// A Go duration, or an object with nanoseconds. What is neither is no delay.
fn read_delay(text: &[u8]) -> Option<Duration> {
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct Options {
        delay: Nanos,
    }

    let delay = if text.starts_with(b"{") {
        let options: Options = read(text, UnknownFields::Ignore).ok()?;
        options.delay.duration()
    } else {
        let text = std::str::from_utf8(text).ok()?;
        // Options may be plain seconds, delays may not.
        parse_duration(text).filter(|_| text.ends_with(['s', 'm', 'h']))?
    };
    (delay > Duration::ZERO).then_some(delay)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bodies_are_read_as_nats_server_reads_them() {
        let delay = |seconds| Ack::Again(Some(Duration::from_secs(seconds)));
        for (body, ack) in [
            ("", Ack::Done),
            ("+ACK", Ack::Done),
            ("+OK", Ack::Done),
            ("+ACK ", Ack::Other),
            ("+WPI", Ack::Progress),
            ("+WPIx", Ack::Other),
            ("+NXT", Ack::Next(b"")),
            ("+NXT 5", Ack::Next(b" 5")),
            ("+TERM", Ack::Terminate(b"")),
            ("+TERM bad input ", Ack::Terminate(b"bad input")),
            ("-NAK", Ack::Again(None)),
            ("-NAK 2s", delay(2)),
            ("-NAK 1m1s", delay(61)),
            (r#"-NAK {"delay": 3000000000}"#, delay(3)),
            (r#"-NAK {"Delay": 3000000000, "x": 1}"#, delay(3)),
            ("-NAK 5", Ack::Again(None)),
            ("-NAK -2s", Ack::Again(None)),
            (r#"-NAK {"delay": -5}"#, Ack::Again(None)),
            ("-NAK {", Ack::Again(None)),
            ("-NAK \u{e9}s", Ack::Again(None)),
        ] {
            assert_eq!(Ack::read(body.as_bytes()), ack, "{body}");
        }
    }
}
