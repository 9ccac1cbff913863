//! A driver for the subset of the NATS client protocol that a load needs. *Hot path* in `publish`
//! and `parse`.
//!
//! - The server sends first (INFO), so a different protocol is detected immediately.
//! - `parse` compares each frame's control line with the previous one. In a typical load they are
//!   all equal, and the line is not parsed again.
//! - Headers are not parsed, only checked for "no responders".
//! - With [`Credentials::is_leaf`], the driver uses the leaf node protocol.

use super::{
    Credentials, Event, Greeting, Handshake, Message, Parsed, Protocol, Wire, decimal, leaf,
};
use crate::short_bytes;
use serde::Deserialize;
use serde_json::Value;
use std::ops::Range;

/// A NATS connection.
#[derive(Debug)]
pub struct Nats {
    credentials: Credentials,
    name: String,
    greeting: Option<Greeting>,
    is_secure: bool,
    last_line: ControlLine,
}

/// The parsed control line of a message. Offsets are relative to the start of the frame.
#[derive(Debug, Default)]
struct ControlLine {
    /// The raw line, including CRLF. Empty if no line has been cached yet.
    text: Vec<u8>,
    fields: Fields,
}

#[derive(Debug, Clone, Default)]
struct Fields {
    /// `None` for messages received as a leaf node.
    subscription: Option<u64>,
    subject: Range<usize>,
    reply: Option<Range<usize>>,
    header_length: usize,
    /// The length of header and payload.
    length: usize,
}

impl Wire for Nats {
    const PROTOCOL: Protocol = Protocol::Nats;
    const HAS_QUEUE_GROUPS: bool = true;
    const HAS_REQUESTS: bool = true;
    const HAS_HEADERS: bool = true;
    const HAS_SIGNATURES: bool = true;

    fn new(credentials: &Credentials, name: &str) -> Nats {
        Nats {
            credentials: credentials.clone(),
            name: name.to_owned(),
            greeting: None,
            is_secure: false,
            last_line: ControlLine::default(),
        }
    }

    fn open(&mut self, _out: &mut Vec<u8>) {}

    fn handshake(&mut self, received: &[u8], out: &mut Vec<u8>) -> (usize, Handshake) {
        let mut consumed = 0;
        loop {
            let rest = &received[consumed..];
            let state = match first_line(rest) {
                Some(line) => match self.handle_handshake_line(line, out) {
                    Handshake::WrongProtocol => Handshake::WrongProtocol,
                    state => {
                        consumed += line.len() + 2;
                        state
                    }
                },
                None if self.is_line_prefix(rest) => return (consumed, Handshake::Incomplete),
                None => Handshake::WrongProtocol,
            };
            if state != Handshake::Incomplete {
                return (consumed, state);
            }
        }
    }

    fn subscribe(&mut self, out: &mut Vec<u8>, id: u64, pattern: &str, group: Option<&str>) {
        if self.credentials.is_leaf {
            assert!(group.is_none(), "a fake leaf node has no queue groups");
            return out.extend_from_slice(format!("LS+ {pattern}\r\n").as_bytes());
        }
        out.extend_from_slice(b"SUB ");
        out.extend_from_slice(pattern.as_bytes());
        if let Some(group) = group {
            out.push(b' ');
            out.extend_from_slice(group.as_bytes());
        }
        out.push(b' ');
        decimal::write(out, id);
        out.extend_from_slice(b"\r\n");
    }

    fn unsubscribe(&mut self, out: &mut Vec<u8>, id: u64, pattern: &str) {
        if self.credentials.is_leaf {
            return out.extend_from_slice(format!("LS- {pattern}\r\n").as_bytes());
        }
        out.extend_from_slice(b"UNSUB ");
        decimal::write(out, id);
        out.extend_from_slice(b"\r\n");
    }

    fn publish(
        &self,
        out: &mut Vec<u8>,
        subject: &[u8],
        reply: Option<&[u8]>,
        payload: &[u8],
    ) -> usize {
        if self.credentials.is_leaf {
            out.extend_from_slice(b"LMSG ")
        } else {
            out.extend_from_slice(b"PUB ")
        }
        write_subjects(out, subject, reply);
        decimal::write(out, payload.len() as u64);
        out.extend_from_slice(b"\r\n");
        let offset = out.len();
        out.extend_from_slice(payload);
        out.extend_from_slice(b"\r\n");
        offset
    }

    fn publish_with_header(
        out: &mut Vec<u8>,
        subject: &[u8],
        reply: Option<&[u8]>,
        header: &[u8],
        payload: &[u8],
    ) -> usize {
        out.extend_from_slice(b"HPUB ");
        write_subjects(out, subject, reply);
        decimal::write(out, header.len() as u64);
        out.push(b' ');
        decimal::write(out, (header.len() + payload.len()) as u64);
        out.extend_from_slice(b"\r\n");
        out.extend_from_slice(header);
        let offset = out.len();
        out.extend_from_slice(payload);
        out.extend_from_slice(b"\r\n");
        offset
    }

    fn on_tls_established(&mut self) {
        self.is_secure = true;
    }

    fn flush(&mut self, out: &mut Vec<u8>) {
        out.extend_from_slice(b"PING\r\n");
    }

    // Inlined, so that the compiler removes what the caller does not use.
    #[inline(always)]
    fn parse<'a>(&mut self, received: &'a [u8]) -> Parsed<'a> {
        let ControlLine { text, fields } = &self.last_line;
        if !text.is_empty() && short_bytes::starts_with(received, text) {
            return message(received, text.len(), fields);
        }
        self.parse_line(received)
    }
}

impl Nats {
    /// Publishes a message with a `Nats-Msg-Id` header, for deduplication.
    pub(crate) fn publish_with_id(
        out: &mut Vec<u8>,
        subject: &[u8],
        reply: &[u8],
        id: &str,
        payload: &[u8],
    ) {
        let header = format!("NATS/1.0\r\nNats-Msg-Id: {id}\r\n\r\n");
        Nats::publish_with_header(out, subject, Some(reply), header.as_bytes(), payload);
    }

    fn is_line_prefix(&self, received: &[u8]) -> bool {
        is_line_prefix(received) || self.credentials.is_leaf && leaf::is_line_prefix(received)
    }

    fn handle_handshake_line(&mut self, line: &[u8], out: &mut Vec<u8>) -> Handshake {
        if self.credentials.is_leaf && leaf::is_interest(line) {
            return Handshake::Incomplete;
        }
        if let Some(info) = line.strip_prefix(b"INFO ") {
            return self.handle_info(info, out);
        }
        if let Some(error) = line.strip_prefix(b"-ERR") {
            return Handshake::Rejected(unquoted(error));
        }
        match (line, self.greeting.take()) {
            (b"PONG", Some(greeting)) => Handshake::Ready(greeting),
            (b"+OK" | b"PING", greeting) => {
                self.greeting = greeting;
                Handshake::Incomplete
            }
            _ => Handshake::WrongProtocol,
        }
    }

    fn handle_info(&mut self, info: &[u8], out: &mut Vec<u8>) -> Handshake {
        let Ok(info) = serde_json::from_slice::<Value>(info) else {
            return Handshake::WrongProtocol;
        };
        if info["tls_required"].as_bool() == Some(true) && !self.is_secure {
            let reason = "requires TLS. Use --tls, and --tlsca if this machine does not trust the certificate";
            return Handshake::Unsupported(reason.to_owned());
        }
        if self.credentials.is_leaf {
            match self.greeting.take() {
                Some(greeting) => return Handshake::Ready(greeting),
                None => out.extend_from_slice(leaf::connect(false).as_bytes()),
            }
        } else if self.greeting.is_none() {
            let nonce = info["nonce"].as_str();
            if self.credentials.signer.is_some() && nonce.is_none() {
                let reason = "sent no nonce to sign: it has no users with nkeys or credentials files. Omit --nkey and --creds";
                return Handshake::Unsupported(reason.to_owned());
            }
            self.connect(nonce.unwrap_or_default(), out);
        }
        self.greeting = Some(Greeting {
            version: version(&info),
            name: String::deserialize(&info["server_name"]).unwrap_or_default(),
            payload_bytes_max: info["max_payload"].as_u64(),
            connect_urls: Vec::deserialize(&info["connect_urls"]).unwrap_or_default(),
        });
        Handshake::Incomplete
    }

    fn connect(&self, nonce: &str, out: &mut Vec<u8>) {
        let mut options = serde_json::json!({
            "verbose": false,
            "pedantic": false,
            "lang": "trunkline-bench",
            "version": env!("CARGO_PKG_VERSION"),
            "name": self.name,
            "protocol": 1,
            "headers": true,
            "no_responders": true,
        });
        if self.credentials.no_echo {
            options["echo"] = Value::from(false);
        }
        let secrets = [
            ("user", &self.credentials.user),
            ("pass", &self.credentials.password),
            ("auth_token", &self.credentials.token),
        ];
        for (key, secret) in secrets {
            if let Some(secret) = secret {
                options[key] = Value::from(secret.as_str());
            }
        }
        if let Some(signer) = &self.credentials.signer {
            for (key, value) in signer.sign_nonce(nonce) {
                options[key] = Value::from(value);
            }
        }
        out.extend_from_slice(b"CONNECT ");
        out.extend_from_slice(options.to_string().as_bytes());
        out.extend_from_slice(b"\r\nPING\r\n");
    }

    fn parse_line<'a>(&mut self, received: &'a [u8]) -> Parsed<'a> {
        let Some(line) = first_line(received) else {
            return if received.len() < LINE_LENGTH_MAX && self.is_line_prefix(received) {
                Parsed::Incomplete
            } else {
                Parsed::Invalid
            };
        };
        let line_len = line.len() + 2;
        let full_line = &received[..line_len];
        let is_leaf = self.credentials.is_leaf;
        let event = match line {
            [b'M', b'S', b'G', b' ', ..] => {
                return self.parse_message(received, line_len, fields(full_line, false));
            }
            [b'H', b'M', b'S', b'G', b' ', ..] => {
                return self.parse_message(received, line_len, fields(full_line, true));
            }
            [b'L', b'M', b'S', b'G', b' ', ..] if is_leaf => {
                return self.parse_message(received, line_len, leaf_fields(line));
            }
            _ if is_leaf && leaf::is_interest(line) => Event::Other,
            b"PONG" => Event::Flushed,
            b"PING" => Event::Respond(b"PONG\r\n"),
            b"+OK" => Event::Other,
            _ if line.starts_with(b"INFO ") => Event::Other,
            _ if line.starts_with(b"-ERR") => {
                Event::Error(line.strip_prefix(b"-ERR ").unwrap_or(line))
            }
            _ => return Parsed::Invalid,
        };
        Parsed::Event(line_len, event)
    }

    fn parse_message<'a>(
        &mut self,
        received: &'a [u8],
        line_len: usize,
        fields: Option<Fields>,
    ) -> Parsed<'a> {
        let Some(fields) = fields else {
            return Parsed::Invalid;
        };
        // Cache only lines without a reply subject and headers. Reply subjects are unique, so a
        // line with one would never match again.
        if fields.reply.is_none() && fields.header_length == 0 {
            self.last_line.text.clear();
            self.last_line.text.extend_from_slice(&received[..line_len]);
            self.last_line.fields = fields;
            return message(received, line_len, &self.last_line.fields);
        }
        message(received, line_len, &fields)
    }
}

/// Appends the subjects of a publish, each followed by a space.
#[inline]
fn write_subjects(out: &mut Vec<u8>, subject: &[u8], reply: Option<&[u8]>) {
    out.extend_from_slice(subject);
    out.push(b' ');
    if let Some(reply) = reply {
        out.extend_from_slice(reply);
        out.push(b' ');
    }
}

/// Builds the message whose control line has been parsed into `fields`, if its body has arrived.
#[inline(always)]
fn message<'a>(received: &'a [u8], line_len: usize, fields: &Fields) -> Parsed<'a> {
    let end = line_len + fields.length;
    let Some(body) = received.get(line_len..end + 2) else {
        return Parsed::Incomplete;
    };
    if body[fields.length..] != *b"\r\n" {
        return Parsed::Invalid;
    }
    let header = &body[..fields.header_length];
    let message = Message {
        subscription: fields.subscription,
        subject: &received[fields.subject.clone()],
        reply: fields.reply.clone().map(|range| &received[range]),
        header,
        payload: &body[fields.header_length..fields.length],
        is_no_responders: header.starts_with(b"NATS/1.0 503"),
    };
    Parsed::Event(end + 2, Event::Message(message))
}

/// Parses `MSG subject sid [reply] length`, or `HMSG` with the header's length before the whole
/// length.
fn fields(line: &[u8], has_header: bool) -> Option<Fields> {
    let text = line.strip_suffix(b"\r\n")?;
    let (text, length) = split_number(text)?;
    let (text, header_length) = if has_header {
        split_number(text)?
    } else {
        (text, 0)
    };

    // Only a reply subject can follow the sid, and it has no space.
    let subject_start = "MSG ".len() + usize::from(has_header);
    let subject_end = subject_start + memchr::memchr(b' ', text.get(subject_start..)?)?;
    let rest = &text[subject_end + 1..];
    let sid_length = rest.iter().take_while(|byte| **byte != b' ').count();
    let mut reply = None;
    if sid_length < rest.len() {
        let reply_start = subject_end + sid_length + 2;
        if memchr::memchr(b' ', &text[reply_start..]).is_some() {
            return None;
        }
        reply = Some(reply_start..text.len());
    }

    if header_length > length || length > PAYLOAD_LENGTH_MAX {
        return None;
    }
    Some(Fields {
        subscription: Some(decimal::parse(&rest[..sid_length])?),
        subject: subject_start..subject_end,
        reply,
        header_length,
        length,
    })
}

/// Splits off the number after the last space.
#[inline]
fn split_number(text: &[u8]) -> Option<(&[u8], usize)> {
    let space = text.iter().rposition(|byte| *byte == b' ')?;
    let number = decimal::parse(&text[space + 1..])?;
    Some((&text[..space], usize::try_from(number).ok()?))
}

/// Parses `LMSG subject length`, given without its CRLF.
fn leaf_fields(line: &[u8]) -> Option<Fields> {
    let mut spaces = memchr::memchr_iter(b' ', line);
    let subject = spaces.next()? + 1..spaces.next()?;
    let length = usize::try_from(decimal::parse(&line[subject.end + 1..])?).ok()?;
    (length <= PAYLOAD_LENGTH_MAX).then(|| Fields {
        subject,
        length,
        ..Fields::default()
    })
}

/// The first line, without its CRLF.
fn first_line(received: &[u8]) -> Option<&[u8]> {
    let end = memchr::memchr(b'\n', received)?;
    received[..end].strip_suffix(b"\r")
}

/// Whether `received` is a prefix of a valid line. If not, there is no need to wait for more bytes.
fn is_line_prefix(received: &[u8]) -> bool {
    let operations: [&[u8]; 7] = [
        b"INFO ",
        b"MSG ",
        b"HMSG ",
        b"PING\r\n",
        b"PONG\r\n",
        b"+OK\r\n",
        b"-ERR",
    ];
    operations.iter().any(|operation| {
        let common = operation.len().min(received.len());
        operation[..common] == received[..common]
    }) && memchr::memchr(b'\n', received).is_none()
}

fn unquoted(error: &[u8]) -> String {
    let text = String::from_utf8_lossy(error);
    text.trim().trim_matches('\'').to_owned()
}

/// Returns the server's name and version. Trunkline reports a compatible nats-server version, and
/// its own in `git_commit`. Up to 0.7, which can be a baseline, it uses the field `trunkline`.
fn version(info: &Value) -> String {
    let build = info["git_commit"].as_str().unwrap_or_default();
    let release = build.strip_prefix("trunkline-");
    if let Some(version) = release.or_else(|| info["trunkline"].as_str()) {
        return format!("trunkline {version}");
    }
    match info["version"].as_str() {
        Some(version) => format!("nats-server {version}"),
        None => "NATS server of unknown version".to_owned(),
    }
}

/// Maximum line length. A longer line is a protocol error.
const LINE_LENGTH_MAX: usize = 1 << 20;
/// Maximum payload length. It is more than any server accepts, and small enough that sums of
/// lengths do not overflow.
const PAYLOAD_LENGTH_MAX: usize = 1 << 30;

#[cfg(test)]
#[path = "nats_tests.rs"]
mod tests;
