//! A driver for MQTT 3.1.1 and 5. The default [`Options`] are 3.1.1, a clean session, and quality
//! of service (QoS) 0. *Hot path* in `publish` and `parse`.
//!
//! - The client sends first (CONNECT). A client without an id then briefly subscribes to the
//!   broker's version topic, which most brokers publish as a retained message. The response to a
//!   ping ends its handshake.
//! - In topics, `/` replaces the dot of subjects, `+` replaces `*`, and `#` replaces `>`.
//!   Deliveries keep their topics ([`Wire::native_subject`]), because translating each back would
//!   cost more than the rest of `parse`.
//! - With QoS 0, nothing is acknowledged, and a server may drop messages. Only verification detects
//!   that. With QoS 2, the driver does not suppress repeated deliveries.
//! - The default keep-alive time is longer than any run, so idle connections need no pings.
//!   With MQTT 5, the server may set a shorter one.
//! - A server may respond to a ping before an earlier SUBSCRIBE. A flush waits for both.
//! - Deliveries have no subscription id.

use super::{Credentials, Event, Greeting, Handshake, Message, ParseError, Parsed, Protocol, Wire};
use std::mem;
use std::time::Duration;

/// How a connection uses MQTT.
#[derive(Debug, Clone)]
pub struct Options {
    /// If empty, the server generates an id. Two clients with the same id would disconnect each
    /// other.
    pub client_id: String,
    pub is_version_5: bool,
    /// The QoS of both publishes and subscriptions.
    pub qos: u8,
    /// The session outlives the connection.
    pub is_persistent: bool,
    /// Publishes have the retain flag.
    pub retain: bool,
    pub keep_alive_s: u16,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            client_id: String::new(),
            is_version_5: false,
            qos: 0,
            is_persistent: false,
            retain: false,
            keep_alive_s: KEEP_ALIVE_S,
        }
    }
}

/// An MQTT connection.
#[derive(Debug)]
pub struct Mqtt {
    credentials: Credentials,
    options: Options,
    is_accepted: bool,
    server_version: Option<String>,
    server_keep_alive_s: Option<u16>,
    /// Number of keep-alive pings awaiting a PINGRESP.
    pending_pings: u64,
    /// The id of the last SUBSCRIBE or UNSUBSCRIBE. Never 0 after the first.
    packet_id: u16,
    /// Number of subscriptions awaiting a SUBACK.
    pending_subacks: u64,
    /// Set if a PINGRESP arrived before the last SUBACK.
    is_flush_deferred: bool,
    /// The bytes that the next [`flush_acks`](Wire::flush_acks) sends, and the count that it
    /// returns.
    pending_acks: Vec<u8>,
    acknowledged: u64,
}

impl Wire for Mqtt {
    const PROTOCOL: Protocol = Protocol::Mqtt;
    const HAS_QUEUE_GROUPS: bool = false;
    const HAS_REQUESTS: bool = false;
    const HAS_SIGNATURES: bool = false;

    fn new(credentials: &Credentials, _name: &str) -> Mqtt {
        Mqtt {
            credentials: credentials.clone(),
            options: Options::default(),
            is_accepted: false,
            server_version: None,
            server_keep_alive_s: None,
            pending_pings: 0,
            packet_id: 0,
            pending_subacks: 0,
            is_flush_deferred: false,
            pending_acks: Vec::new(),
            acknowledged: 0,
        }
    }

    fn configure(&mut self, options: &Options) {
        self.options = options.clone();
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
        // MQTT forbids a password without a user.
        let user = match (user, secret) {
            (None, Some(_)) => Some(""),
            (user, _) => user.as_deref(),
        };
        let options = &self.options;
        let mut flags = if options.is_persistent {
            0
        } else {
            CLEAN_SESSION
        };
        let mut texts = vec![options.client_id.as_str()];
        if let Some(user) = user {
            flags |= HAS_USER;
            texts.push(user);
        }
        if let Some(secret) = secret {
            flags |= HAS_PASSWORD;
            texts.push(secret);
        }
        let mut body = Vec::new();
        write_string(&mut body, b"MQTT");
        body.extend_from_slice(&[LEVEL_3_1_1 + u8::from(options.is_version_5), flags]);
        body.extend_from_slice(&options.keep_alive_s.to_be_bytes());
        if options.is_version_5 && options.is_persistent {
            // 5 is the length of the properties: one id byte and a 4-byte value.
            body.extend_from_slice(&[5, SESSION_EXPIRY]);
            body.extend_from_slice(&SESSION_EXPIRY_S.to_be_bytes());
        } else {
            body.extend_from_slice(self.empty_properties());
        }
        for text in texts {
            // Truncate an overlong name. The server will reject it.
            let length = text.len().min(TEXT_LENGTH_MAX);
            write_string(&mut body, &text.as_bytes()[..length]);
        }
        write_packet(out, CONNECT, &[&body]);
    }

    fn handshake(&mut self, received: &[u8], out: &mut Vec<u8>) -> (usize, Handshake) {
        let mut consumed = 0;
        loop {
            let rest = &received[consumed..];
            let state = match packet(rest, &self.options) {
                Err(ParseError::Incomplete) if self.could_be_connack(rest) => {
                    return (consumed, Handshake::Incomplete);
                }
                Err(_) => Handshake::WrongProtocol,
                Ok(packet) => {
                    consumed += packet.length;
                    self.handle_handshake_packet(&packet, out)
                }
            };
            if state != Handshake::Incomplete {
                return (consumed, state);
            }
        }
    }

    fn subscribe(&mut self, out: &mut Vec<u8>, _id: u64, pattern: &str, _group: Option<&str>) {
        self.pending_subacks += 1;
        self.write_subscribe(out, &filter(pattern));
    }

    fn unsubscribe(&mut self, out: &mut Vec<u8>, _id: u64, pattern: &str) {
        self.write_unsubscribe(out, &filter(pattern));
    }

    fn publish(
        &self,
        out: &mut Vec<u8>,
        subject: &[u8],
        _reply: Option<&[u8]>,
        payload: &[u8],
    ) -> usize {
        // A placeholder for the packet id, and an empty property list.
        let placeholder_len = 2 * usize::from(self.options.qos > 0) + self.empty_properties().len();
        out.push(PUBLISH | self.options.qos << 1 | u8::from(self.options.retain));
        write_length(out, 2 + subject.len() + placeholder_len + payload.len());
        let topic_offset = out.len() + 2;
        write_string(out, subject);
        dots_to_slashes(&mut out[topic_offset..]);
        let payload_offset = out.len() + placeholder_len;
        out.resize(payload_offset, 0);
        out.extend_from_slice(payload);
        payload_offset
    }

    #[inline]
    fn set_packet_id(&self, head: &mut [u8], count: u64) {
        if self.options.qos > 0 {
            #[expect(clippy::cast_possible_truncation, reason = "below 65,535")]
            let id = (count % u64::from(u16::MAX)) as u16 + 1;
            let end = head.len() - self.empty_properties().len();
            head[end - 2..end].copy_from_slice(&id.to_be_bytes());
        }
    }

    #[inline]
    fn flush_acks(&mut self, out: &mut Vec<u8>) -> u64 {
        out.append(&mut self.pending_acks);
        mem::take(&mut self.acknowledged)
    }

    fn native_subject(mut subject: Vec<u8>) -> Vec<u8> {
        dots_to_slashes(&mut subject);
        subject
    }

    fn flush(&mut self, out: &mut Vec<u8>) {
        write_packet(out, PINGREQ, &[]);
    }

    fn keep_alive(&self) -> Option<Duration> {
        match self.server_keep_alive_s {
            None | Some(0) => None,
            Some(seconds) => Some(Duration::from_secs(seconds.into())),
        }
    }

    fn ping(&mut self, out: &mut Vec<u8>) {
        self.pending_pings += 1;
        write_packet(out, PINGREQ, &[]);
    }

    #[inline]
    fn parse<'a>(&mut self, received: &'a [u8]) -> Parsed<'a> {
        match packet(received, &self.options) {
            Ok(packet) => match self.handle_packet(&packet) {
                Some(event) => Parsed::Event(packet.length, event),
                None => Parsed::Invalid,
            },
            Err(error) => error.into(),
        }
    }
}

impl Mqtt {
    /// Appends a DISCONNECT packet.
    pub(crate) fn disconnect(out: &mut Vec<u8>) {
        write_packet(out, DISCONNECT, &[]);
    }

    /// `None` if the packet is malformed.
    #[inline]
    fn handle_packet<'a>(&mut self, packet: &Packet<'a>) -> Option<Event<'a>> {
        match packet.first_byte {
            first if first & TYPE_MASK == PUBLISH => self.handle_publish(packet),
            PUBACK | PUBREC | PUBREL | PUBCOMP => self.handle_ack(packet),
            // If this is the response to a flush, that to the later ping stands in for it.
            PINGRESP if self.pending_pings > 0 => {
                self.pending_pings -= 1;
                Some(Event::Other)
            }
            PINGRESP if self.pending_subacks > 0 => {
                self.is_flush_deferred = true;
                Some(Event::Other)
            }
            PINGRESP => Some(Event::Flushed),
            UNSUBACK => Some(Event::Other),
            SUBACK => self.handle_suback(packet.body),
            DISCONNECT => {
                let reason = packet.body.first().copied().and_then(reason_of);
                let text = reason.unwrap_or("it closed the connection (DISCONNECT)");
                Some(Event::Error(text.as_bytes()))
            }
            _ => None,
        }
    }

    #[inline]
    fn handle_publish<'a>(&mut self, packet: &Packet<'a>) -> Option<Event<'a>> {
        let (subject, mut rest) = packet.split_publish()?;
        if let qos @ 1.. = qos_of(packet.first_byte) {
            let id;
            (id, rest) = rest.split_first_chunk::<2>()?;
            self.queue_ack(if qos == 1 { PUBACK } else { PUBREC }, *id);
        }
        Some(match subject {
            // A late message on the version topic, which is not part of the load.
            [b'$', ..] => Event::Other,
            _ => Event::Message(Message {
                subscription: None,
                subject,
                reply: None,
                header: &[],
                payload: self.after_properties(rest)?,
                is_no_responders: false,
            }),
        })
    }

    fn handle_ack(&mut self, packet: &Packet<'_>) -> Option<Event<'static>> {
        let (id, rest) = packet.body.split_first_chunk::<2>()?;
        if rest
            .first()
            .is_some_and(|reason| *reason >= FAILURE_CODE_MIN)
        {
            return Some(Event::Error(
                b"it rejected a message (a reason code from 0x80 on)",
            ));
        }
        match packet.first_byte {
            PUBREC => self.queue_ack(PUBREL, *id),
            PUBREL => self.queue_ack(PUBCOMP, *id),
            _ => self.acknowledged += 1,
        }
        Some(Event::Other)
    }

    fn handle_suback(&mut self, body: &[u8]) -> Option<Event<'static>> {
        let codes = self.after_properties(body.get(2..)?)?;
        self.pending_subacks = self.pending_subacks.saturating_sub(1);
        Some(if codes.iter().any(|code| *code >= FAILURE_CODE_MIN) {
            Event::Error(b"it rejected a subscription (SUBACK 0x80)")
        } else if codes.iter().any(|code| *code < self.options.qos) {
            Event::Error(b"it granted a subscription a lower QoS")
        } else if self.pending_subacks == 0 && mem::take(&mut self.is_flush_deferred) {
            Event::Flushed
        } else {
            Event::Other
        })
    }

    #[inline]
    fn queue_ack(&mut self, first: u8, id: [u8; 2]) {
        self.pending_acks
            .extend_from_slice(&[first, 2, id[0], id[1]]);
    }

    #[inline]
    fn empty_properties(&self) -> &'static [u8] {
        if self.options.is_version_5 { &[0] } else { &[] }
    }

    #[inline]
    fn after_properties<'a>(&self, bytes: &'a [u8]) -> Option<&'a [u8]> {
        if !self.options.is_version_5 {
            return Some(bytes);
        }
        let (length, width) = decode_varint(bytes).ok()?;
        bytes.get(width + length..)
    }

    /// Whether `received` could be the start of a CONNACK, or one was already received. If not, the
    /// server uses another protocol.
    fn could_be_connack(&self, received: &[u8]) -> bool {
        // The remaining length is 2 in MQTT 3.1.1. In version 5 it varies, so only the first byte
        // is compared.
        let fixed_len = if self.options.is_version_5 { 1 } else { 2 };
        let prefix = &received[..received.len().min(fixed_len)];
        self.is_accepted || [CONNACK, 2].starts_with(prefix)
    }

    fn handle_handshake_packet(&mut self, packet: &Packet<'_>, out: &mut Vec<u8>) -> Handshake {
        match (packet.first_byte, self.is_accepted) {
            (CONNACK, false) => self.handle_connack(packet.body, out),
            (PINGRESP, true) => Handshake::Ready(Greeting {
                version: self
                    .server_version
                    .take()
                    .unwrap_or_else(|| "MQTT server of unknown version".to_owned()),
                payload_bytes_max: Some((LENGTH_MAX - TEXT_LENGTH_MAX - 2) as u64),
                name: String::new(),
                connect_urls: Vec::new(),
            }),
            // The subscription may be refused, and there may be no version.
            (SUBACK | UNSUBACK, true) => Handshake::Incomplete,
            (PUBLISH | PUBLISH_RETAINED, true) => {
                if let Some((VERSION_TOPIC, text)) = packet.split_publish() {
                    self.server_version = Some(version(text));
                }
                Handshake::Incomplete
            }
            _ => Handshake::WrongProtocol,
        }
    }

    fn handle_connack(&mut self, body: &[u8], out: &mut Vec<u8>) -> Handshake {
        let unsupported = |reason: &str| Handshake::Unsupported(reason.to_owned());
        let rejected = |reason: &str| Handshake::Rejected(reason.to_owned());
        self.server_keep_alive_s = server_keep_alive_s(&body[2..]);

        // The second byte is the return code. Codes from 0x80 up are the MQTT 5 equivalents.
        match &body[..2] {
            [_, 0] if !self.options.client_id.is_empty() => Handshake::Ready(Greeting::default()),
            [_, 0] => {
                self.is_accepted = true;
                self.write_subscribe(out, VERSION_TOPIC);
                self.write_unsubscribe(out, VERSION_TOPIC);
                self.flush(out);
                Handshake::Incomplete
            }
            [_, 1 | 0x84] if self.options.is_version_5 => unsupported("does not support MQTT 5"),
            [_, 1] => unsupported("does not support MQTT 3.1.1, which the load generator uses"),
            [_, 2] => unsupported(
                "rejects clients without a client identifier, or with a keep-alive of 65,535 s, \
                 as Mosquitto does with `max_keepalive`",
            ),
            [_, 3 | 0x88] => {
                unsupported("says that its MQTT service is unavailable. Try again later")
            }
            [_, 4 | 0x86] => rejected("bad user name or password"),
            [_, 5 | 0x87] => rejected("not authorized"),
            [_, code] => Handshake::Rejected(match reason_of(*code) {
                Some(reason) => reason.to_owned(),
                None => format!("CONNACK with the unknown code {code}"),
            }),
            _ => Handshake::WrongProtocol,
        }
    }

    fn write_subscribe(&mut self, out: &mut Vec<u8>, filter: &[u8]) {
        let id = self.next_packet_id();
        let length = text_length(filter).to_be_bytes();
        let properties = self.empty_properties();
        let qos = [self.options.qos];
        write_packet(out, SUBSCRIBE, &[&id, properties, &length, filter, &qos]);
    }

    fn write_unsubscribe(&mut self, out: &mut Vec<u8>, filter: &[u8]) {
        let id = self.next_packet_id();
        let length = text_length(filter).to_be_bytes();
        write_packet(
            out,
            UNSUBSCRIBE,
            &[&id, self.empty_properties(), &length, filter],
        );
    }

    fn next_packet_id(&mut self) -> [u8; 2] {
        self.packet_id = self.packet_id.checked_add(1).unwrap_or(1);
        self.packet_id.to_be_bytes()
    }
}

#[derive(Debug, Clone, Copy)]
struct Packet<'a> {
    /// Packet type and flags.
    first_byte: u8,
    body: &'a [u8],
    /// The length of the whole packet, including its fixed header.
    length: usize,
}

impl<'a> Packet<'a> {
    /// Splits a PUBLISH body into the topic and the rest.
    #[inline]
    fn split_publish(&self) -> Option<(&'a [u8], &'a [u8])> {
        let (length, rest) = self.body.split_first_chunk::<2>()?;
        rest.split_at_checked(usize::from(u16::from_be_bytes(*length)))
    }
}

/// The first packet of the received bytes.
#[inline]
fn packet<'a>(received: &'a [u8], options: &Options) -> Result<Packet<'a>, ParseError> {
    let Some((first, rest)) = received.split_first() else {
        return Err(ParseError::Incomplete);
    };
    let (length, width) = decode_varint(rest)?;
    // Reject an invalid packet without waiting for its end.
    let is_valid = match *first {
        first if first & TYPE_MASK == PUBLISH => length >= 2 && qos_of(first) <= options.qos,
        PUBACK | PUBREC | PUBREL | PUBCOMP if options.qos == 0 => false,
        SUBACK => length >= 2,
        CONNACK | UNSUBACK | PUBACK | PUBREC | PUBREL | PUBCOMP => {
            length == 2 || length > 2 && options.is_version_5
        }
        DISCONNECT => options.is_version_5,
        PINGRESP => length == 0,
        _ => false,
    };
    if !is_valid {
        return Err(ParseError::Invalid);
    }
    let start = 1 + width;
    let body = received.get(start..start + length);
    Ok(Packet {
        first_byte: *first,
        body: body.ok_or(ParseError::Incomplete)?,
        length: start + length,
    })
}

/// Finds the Server Keep Alive in the properties of a CONNACK.
fn server_keep_alive_s(properties: &[u8]) -> Option<u16> {
    let u16_at = |bytes: &[u8], offset: usize| {
        let number = bytes.get(offset..)?.first_chunk()?;
        Some(u16::from_be_bytes(*number))
    };
    let string_end = |bytes: &[u8], offset| Some(offset + 2 + usize::from(u16_at(bytes, offset)?));

    let (_, width) = decode_varint(properties).ok()?;
    let mut rest = &properties[width..];
    loop {
        let (id, value) = rest.split_first()?;
        // The types are in section 2.2.2.2 of the specification.
        let length = match *id {
            SERVER_KEEP_ALIVE => return u16_at(value, 0),
            0x24 | 0x25 | 0x28..=0x2a => 1,
            0x21 | 0x22 => 2,
            SESSION_EXPIRY | 0x27 => 4,
            USER_PROPERTY => string_end(value, string_end(value, 0)?)?,
            _ => string_end(value, 0)?,
        };
        rest = value.get(length..)?;
    }
}

/// The QoS in the first byte of a PUBLISH.
#[inline]
fn qos_of(first: u8) -> u8 {
    first >> 1 & 3
}

/// Decodes a variable byte integer: seven bits per byte, least significant first, in at most four
/// bytes. Returns the value and its width.
#[inline]
fn decode_varint(bytes: &[u8]) -> Result<(usize, usize), ParseError> {
    let mut length = 0;
    for (index, byte) in bytes.iter().take(4).enumerate() {
        length |= usize::from(byte & 0x7f) << (7 * index);
        if byte & 0x80 == 0 {
            return Ok((length, index + 1));
        }
    }
    if bytes.len() < 4 {
        Err(ParseError::Incomplete)
    } else {
        Err(ParseError::Invalid)
    }
}

fn write_length(out: &mut Vec<u8>, mut length: usize) {
    assert!(
        length <= LENGTH_MAX,
        "larger payloads are refused before they are published"
    );
    loop {
        #[expect(clippy::cast_possible_truncation, reason = "seven bits")]
        let low = (length & 0x7f) as u8;
        length >>= 7;
        if length == 0 {
            out.push(low);
            return;
        }
        out.push(low | 0x80);
    }
}

fn write_packet(out: &mut Vec<u8>, first: u8, parts: &[&[u8]]) {
    out.push(first);
    write_length(out, parts.iter().map(|part| part.len()).sum());
    for part in parts {
        out.extend_from_slice(part);
    }
}

fn write_string(out: &mut Vec<u8>, text: &[u8]) {
    out.extend_from_slice(&text_length(text).to_be_bytes());
    out.extend_from_slice(text);
}

fn text_length(text: &[u8]) -> u16 {
    u16::try_from(text.len()).expect("a topic or login text fits in 65,535 bytes")
}

/// Replaces a subject's dots with slashes.
fn dots_to_slashes(name: &mut [u8]) {
    for byte in name.iter_mut().filter(|byte| **byte == b'.') {
        *byte = b'/';
    }
}

/// The pattern as a topic filter.
fn filter(pattern: &str) -> Vec<u8> {
    let tokens = pattern.split('.').map(|token| match token {
        "*" => "+",
        ">" => "#",
        name => name,
    });
    tokens.collect::<Vec<_>>().join("/").into_bytes()
}

/// Describes a reason code of MQTT 5 with which a server rejects or closes a connection.
fn reason_of(code: u8) -> Option<&'static str> {
    Some(match code {
        0x85 => "the client identifier is not valid",
        0x87 => "not authorized",
        0x89 => "the server is busy",
        0x8a => "the client is banned",
        0x8b => "the server is shutting down",
        0x8d => "the keep-alive has timed out",
        0x8e => "another connection has taken over the session",
        0x93 => "too many messages are in flight; use a smaller --window",
        0x95 => "a packet is too large",
        0x96 => "the message rate is too high",
        0x97 => "a quota is exceeded",
        0x9b => "the quality of service is not supported",
        0x9f => "the connection rate is too high",
        _ => return None,
    })
}

/// Shortens a version text such as Mosquitto's `mosquitto version 2.0.11`.
fn version(text: &[u8]) -> String {
    let text = String::from_utf8_lossy(&text[..text.len().min(100)]);
    text.trim().replacen(" version ", " ", 1)
}

/// The bits of the first byte that are not flags.
const TYPE_MASK: u8 = 0xf0;
const CONNECT: u8 = 0x10;
const CONNACK: u8 = 0x20;
/// PUBLISH with quality of service 0. The lowest bit is the retain flag.
const PUBLISH: u8 = 0x30;
const PUBLISH_RETAINED: u8 = 0x31;
const PUBACK: u8 = 0x40;
const PUBREC: u8 = 0x50;
const PUBREL: u8 = 0x62;
const PUBCOMP: u8 = 0x70;
const SUBSCRIBE: u8 = 0x82;
const SUBACK: u8 = 0x90;
const UNSUBSCRIBE: u8 = 0xa2;
const UNSUBACK: u8 = 0xb0;
const PINGREQ: u8 = 0xc0;
const PINGRESP: u8 = 0xd0;
const DISCONNECT: u8 = 0xe0;

/// The protocol level of MQTT 3.1.1. MQTT 5 has the next higher one.
const LEVEL_3_1_1: u8 = 4;
const CLEAN_SESSION: u8 = 0x02;
const HAS_PASSWORD: u8 = 0x40;
const HAS_USER: u8 = 0x80;
/// The property that makes a session of version 5 persistent, and its value.
const SESSION_EXPIRY: u8 = 0x11;
const SESSION_EXPIRY_S: u32 = 3600;
const SERVER_KEEP_ALIVE: u8 = 0x13;
const USER_PROPERTY: u8 = 0x26;
/// The largest possible keep-alive. A server times out after 1.5 times this value, which is 27
/// hours, and a run takes at most 25 hours. The value 0 (no timeout) is not used, because some
/// servers reject it.
const KEEP_ALIVE_S: u16 = u16::MAX;
/// The lowest reason code that indicates failure.
const FAILURE_CODE_MIN: u8 = 0x80;

const VERSION_TOPIC: &[u8] = b"$SYS/broker/version";
const TEXT_LENGTH_MAX: usize = 65_535;
/// The maximum of a variable byte integer: four times seven bits.
const LENGTH_MAX: usize = (1 << 28) - 1;

#[cfg(test)]
#[path = "mqtt_tests.rs"]
mod tests;
