//! A driver for the subset of Redis pub/sub (RESP2) that a load needs. *Hot path* in `publish` and
//! `parse`.
//!
//! - The client sends first: AUTH if there is a password, then INFO, which returns the version.
//! - Each PUBLISH gets an integer reply. A publisher must read these, or the server stops reading.
//! - A subscribed connection may only subscribe, unsubscribe and ping, and gets a different reply
//!   to pings.
//! - In Redis, a wildcard also matches dots: `a.*` and `a.>` both become `a.*`, which matches
//!   `a.b.c`. This makes no difference here, because all subjects of a run have the same depth.
//! - Deliveries have no subscription id.
//! - `parse` compares the head of each delivery (the part before the payload) with the previous
//!   one. In a typical load they are equal, and the head is not parsed again.

use super::{
    Credentials, Event, Greeting, Handshake, Message, ParseError, Parsed, Protocol, Wire, decimal,
};
use std::ops::Range;

/// A Redis connection.
#[derive(Debug)]
pub struct Resp {
    credentials: Credentials,
    /// Whether the reply to AUTH is still pending.
    is_auth_pending: bool,
    last_head: DeliveryHead,
}

/// The part of a delivery before its payload.
#[derive(Debug, Default)]
struct DeliveryHead {
    /// Empty before the first delivery.
    text: Vec<u8>,
    subject: Range<usize>,
    payload_length: usize,
}

impl Wire for Resp {
    const PROTOCOL: Protocol = Protocol::Resp;
    const HAS_QUEUE_GROUPS: bool = false;
    const HAS_REQUESTS: bool = false;
    const HAS_SIGNATURES: bool = false;

    fn new(credentials: &Credentials, _name: &str) -> Resp {
        Resp {
            credentials: credentials.clone(),
            is_auth_pending: false,
            last_head: DeliveryHead::default(),
        }
    }

    fn open(&mut self, out: &mut Vec<u8>) {
        let Credentials {
            user,
            password,
            token,
            signer: _,
            is_leaf: _,
            no_echo: _,
        } = &self.credentials;
        let secret = password.as_ref().or(token.as_ref());
        let args: Vec<&[u8]> = [user.as_ref(), secret]
            .into_iter()
            .flatten()
            .map(|word| word.as_bytes())
            .collect();
        match args[..] {
            [] => {}
            // A user without a password, which the server will reject.
            [user] if secret.is_none() => write_command(out, &[b"AUTH", user, b""]),
            [secret] => write_command(out, &[b"AUTH", secret]),
            [user, secret, ..] => write_command(out, &[b"AUTH", user, secret]),
        }
        self.is_auth_pending = !args.is_empty();
        write_command(out, &[b"INFO", b"server"]);
    }

    fn handshake(&mut self, received: &[u8], _out: &mut Vec<u8>) -> (usize, Handshake) {
        let mut consumed = 0;
        loop {
            let mut reader = Reader::new(&received[consumed..]);
            let state = match self.handle_handshake_reply(&mut reader) {
                Ok(state) => {
                    consumed += reader.position;
                    state
                }
                Err(ParseError::Incomplete) => return (consumed, Handshake::Incomplete),
                Err(ParseError::Invalid) => Handshake::WrongProtocol,
            };
            if state != Handshake::Incomplete {
                return (consumed, state);
            }
        }
    }

    fn subscribe(&mut self, out: &mut Vec<u8>, _id: u64, pattern: &str, _group: Option<&str>) {
        if has_wildcard(pattern) {
            write_command(out, &[b"PSUBSCRIBE", &glob(pattern)])
        } else {
            write_command(out, &[b"SUBSCRIBE", pattern.as_bytes()])
        }
    }

    fn unsubscribe(&mut self, out: &mut Vec<u8>, _id: u64, pattern: &str) {
        if has_wildcard(pattern) {
            write_command(out, &[b"PUNSUBSCRIBE", &glob(pattern)])
        } else {
            write_command(out, &[b"UNSUBSCRIBE", pattern.as_bytes()])
        }
    }

    fn publish(
        &self,
        out: &mut Vec<u8>,
        subject: &[u8],
        _reply: Option<&[u8]>,
        payload: &[u8],
    ) -> usize {
        write_command(out, &[b"PUBLISH", subject, payload]);
        out.len() - 2 - payload.len()
    }

    fn flush(&mut self, out: &mut Vec<u8>) {
        write_command(out, &[b"PING"]);
    }

    #[inline]
    fn parse<'a>(&mut self, received: &'a [u8]) -> Parsed<'a> {
        if !self.last_head.text.is_empty() && received.starts_with(&self.last_head.text) {
            return self.last_head.delivery(received);
        }
        self.parse_reply(received).unwrap_or_else(Parsed::from)
    }
}

impl Resp {
    /// Reads the reply to AUTH, then the reply to INFO.
    fn handle_handshake_reply(&mut self, reader: &mut Reader<'_>) -> Result<Handshake, ParseError> {
        let line = reader.peek()?;
        if let Some(error) = line.strip_prefix(b"-") {
            reader.line()?;
            return Ok(if is_info_denied(error) && !self.is_auth_pending {
                ready(None)
            } else {
                Handshake::Rejected(String::from_utf8_lossy(error).into_owned())
            });
        }
        if self.is_auth_pending {
            self.is_auth_pending = false;
            return match reader.line()? {
                b"+OK" => Ok(Handshake::Incomplete),
                _ => Err(ParseError::Invalid),
            };
        }
        let info = reader.bulk(INFO_LENGTH_MAX)?.ok_or(ParseError::Invalid)?;
        Ok(ready(version(info)))
    }

    fn parse_reply<'a>(&mut self, received: &'a [u8]) -> Result<Parsed<'a>, ParseError> {
        let mut reader = Reader::new(received);
        let line = reader.line()?;
        let event = match line {
            b"+PONG" => Event::Flushed,
            [b'+', ..] => Event::Other,
            [b'-', error @ ..] => Event::Error(error),
            [b':', number @ ..] if decimal::parse(number).is_some() => Event::Other,
            [b'*', count @ ..] => match decimal::parse(count) {
                Some(count) => return self.parse_push(reader, count),
                None => return Err(ParseError::Invalid),
            },
            _ => return Err(ParseError::Invalid),
        };
        Ok(Parsed::Event(reader.position, event))
    }

    /// Parses a push frame of a subscribed connection: a delivery, a confirmation, or a reply to a
    /// ping.
    fn parse_push<'a>(
        &mut self,
        mut reader: Reader<'a>,
        count: u64,
    ) -> Result<Parsed<'a>, ParseError> {
        let kind = reader.bulk(WORD_LENGTH_MAX)?.ok_or(ParseError::Invalid)?;
        match (kind, count) {
            (b"message", 3) => self.parse_delivery(reader),
            (b"pmessage", 4) => {
                // Skip the pattern that matched.
                reader.bulk(WORD_LENGTH_MAX)?;
                self.parse_delivery(reader)
            }
            (b"subscribe" | b"psubscribe" | b"unsubscribe" | b"punsubscribe", 3) => {
                reader.bulk(WORD_LENGTH_MAX)?;
                match reader.line()? {
                    [b':', ..] => Ok(Parsed::Event(reader.position, Event::Other)),
                    _ => Err(ParseError::Invalid),
                }
            }
            (b"pong", 2) => {
                reader.bulk(WORD_LENGTH_MAX)?;
                Ok(Parsed::Event(reader.position, Event::Flushed))
            }
            _ => Err(ParseError::Invalid),
        }
    }

    fn parse_delivery<'a>(&mut self, mut reader: Reader<'a>) -> Result<Parsed<'a>, ParseError> {
        let received = reader.received;
        let subject = reader.bulk(WORD_LENGTH_MAX)?.ok_or(ParseError::Invalid)?;
        let subject_end = reader.position - 2;
        let payload_length = reader
            .bulk_length(PAYLOAD_LENGTH_MAX)?
            .ok_or(ParseError::Invalid)?;
        self.last_head.text.clear();
        self.last_head
            .text
            .extend_from_slice(&received[..reader.position]);
        self.last_head.subject = subject_end - subject.len()..subject_end;
        self.last_head.payload_length = payload_length;
        Ok(self.last_head.delivery(received))
    }
}

impl DeliveryHead {
    /// The delivery that begins with this head.
    #[inline]
    fn delivery<'a>(&self, received: &'a [u8]) -> Parsed<'a> {
        let start = self.text.len();
        let length = self.payload_length;
        let Some(body) = received.get(start..start + length + 2) else {
            return Parsed::Incomplete;
        };
        if body[length..] != *b"\r\n" {
            return Parsed::Invalid;
        }
        let message = Message {
            subscription: None,
            subject: &received[self.subject.clone()],
            reply: None,
            header: &[],
            payload: &body[..length],
            is_no_responders: false,
        };
        Parsed::Event(start + length + 2, Event::Message(message))
    }
}

/// A cursor over the parts of a reply.
#[derive(Debug)]
pub(super) struct Reader<'a> {
    received: &'a [u8],
    pub(super) position: usize,
}

impl<'a> Reader<'a> {
    pub(super) fn new(received: &'a [u8]) -> Reader<'a> {
        Reader {
            received,
            position: 0,
        }
    }

    /// The next line, without its CRLF, and without consuming it.
    pub(super) fn peek(&self) -> Result<&'a [u8], ParseError> {
        let rest = &self.received[self.position..];
        // The first byte of every line is its type. If it is wrong, there is no need to wait for
        // more bytes.
        if rest.first().is_some_and(|kind| !b"+-:$*".contains(kind)) {
            return Err(ParseError::Invalid);
        }
        match memchr::memchr(b'\n', &rest[..rest.len().min(LINE_LENGTH_MAX)]) {
            Some(end) => rest[..end].strip_suffix(b"\r").ok_or(ParseError::Invalid),
            None if rest.len() < LINE_LENGTH_MAX => Err(ParseError::Incomplete),
            None => Err(ParseError::Invalid),
        }
    }

    pub(super) fn line(&mut self) -> Result<&'a [u8], ParseError> {
        let line = self.peek()?;
        self.position += line.len() + 2;
        Ok(line)
    }

    /// The length of the next string. `None` for the null string.
    fn bulk_length(&mut self, length_max: usize) -> Result<Option<usize>, ParseError> {
        match self.line()? {
            b"$-1" => Ok(None),
            [b'$', digits @ ..] => decimal::parse(digits)
                .and_then(|length| usize::try_from(length).ok())
                .filter(|length| *length <= length_max)
                .map(Some)
                .ok_or(ParseError::Invalid),
            _ => Err(ParseError::Invalid),
        }
    }

    pub(super) fn bulk(&mut self, length_max: usize) -> Result<Option<&'a [u8]>, ParseError> {
        let Some(length) = self.bulk_length(length_max)? else {
            return Ok(None);
        };
        let end = self.position + length;
        let bytes = self.received.get(self.position..end + 2);
        let (text, line_end) = bytes.ok_or(ParseError::Incomplete)?.split_at(length);
        self.position = end + 2;
        match line_end {
            b"\r\n" => Ok(Some(text)),
            _ => Err(ParseError::Invalid),
        }
    }
}

fn ready(version: Option<String>) -> Handshake {
    Handshake::Ready(Greeting {
        version: version.unwrap_or_else(|| "Redis server of unknown version".to_owned()),
        payload_bytes_max: Some(PAYLOAD_LENGTH_MAX as u64),
        name: String::new(),
        connect_urls: Vec::new(),
    })
}

/// Whether INFO is unavailable to this user or on this server. Publishing still works then.
fn is_info_denied(error: &[u8]) -> bool {
    error.starts_with(b"NOPERM") || error.starts_with(b"ERR unknown command")
}

/// Returns the server's name and version. Valkey reports a compatible Redis version, and its own in
/// a separate field.
fn version(info: &[u8]) -> Option<String> {
    let info = String::from_utf8_lossy(info);
    let field = |name: &str| {
        info.lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
    };
    field("valkey_version")
        .map(|version| format!("valkey {version}"))
        .or_else(|| field("redis_version").map(|version| format!("redis {version}")))
}

pub(crate) fn write_command(out: &mut Vec<u8>, args: &[&[u8]]) {
    out.push(b'*');
    decimal::write(out, args.len() as u64);
    out.extend_from_slice(b"\r\n");
    for word in args {
        out.push(b'$');
        decimal::write(out, word.len() as u64);
        out.extend_from_slice(b"\r\n");
        out.extend_from_slice(word);
        out.extend_from_slice(b"\r\n");
    }
}

fn has_wildcard(pattern: &str) -> bool {
    pattern.split('.').any(|token| token == "*" || token == ">")
}

/// The pattern for Redis. Characters that are wildcards only in Redis are escaped.
fn glob(pattern: &str) -> Vec<u8> {
    let mut glob = Vec::with_capacity(pattern.len());
    for (index, token) in pattern.split('.').enumerate() {
        if index > 0 {
            glob.push(b'.');
        }
        if token == "*" || token == ">" {
            glob.push(b'*');
            continue;
        }
        for byte in token.bytes() {
            if b"*?[]\\^".contains(&byte) {
                glob.push(b'\\');
            }
            glob.push(byte);
        }
    }
    glob
}

/// Maximum line length. A longer line is a protocol error.
const LINE_LENGTH_MAX: usize = 64 << 10;
/// Maximum length of a subject, pattern or keyword. Real ones are much shorter.
pub(super) const WORD_LENGTH_MAX: usize = 64 << 10;
const INFO_LENGTH_MAX: usize = 1 << 20;
/// The default of `proto-max-bulk-len`.
pub(super) const PAYLOAD_LENGTH_MAX: usize = 512 << 20;

#[cfg(test)]
#[path = "resp_tests.rs"]
mod tests;
