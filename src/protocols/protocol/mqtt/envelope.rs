//! The metadata of an MQTT message, encoded as NATS headers. *Hot path.*
//!
//! | header | value |
//! |---|---|
//! | `Nmqtt-Pub` | the publisher's QoS, as in nats-server |
//! | `Nmqtt-Retain` | `1` if the publisher set the retain flag |
//! | `Nmqtt-Stored` | the store that holds the message for persistent sessions; 0 for none |
//! | `Nmqtt-For` | a hash of the subject under which that store holds it |
//! | `Nmqtt-Copy` | whether other stores get a copy ([`super::copies`]) |
//! | `Nmqtt-From` | a hash of a persistent publisher's ID, for No Local |
//! | `Nmqtt-Expiry` | seconds |
//! | `Nmqtt-Properties` | all forwarded properties as received, in base64 |
//!
//! For NATS subscribers, the content type is repeated in `Nmqtt-Content-Type`, and each user
//! property that is a valid header also becomes one.
//!
//! Headers outlive the original publish: services forward them, and streams store them.
//! `Nmqtt-Stored` is therefore only valid under the subject that `Nmqtt-For` identifies, and never
//! when it comes from a NATS client ([`clear_ids`]).
//!
//! A message that a NATS client republishes with `Nmqtt-Stored` is neither queued nor retained. To
//! have it queued or retained, the client must remove that header.
//!
//! `Nmqtt-Pub` and `Nmqtt-Retain` work only if the NATS client's server has an `mqtt` block, and
//! not on replies to `_INBOX.>`, or on JetStream and `$SYS` subjects. Without them, a message has
//! QoS 0. It keeps its reply subject either way, so streams and services that receive it reply too.
//!
//! The reply subject of a request with correlation data is an inbox of the device's connection, so
//! the NATS service needs permission to publish to `_INBOX.>`.

use super::properties::{self, FORWARDED, Properties, Value, as_text};
use crate::protocol::headers;
use crate::protocol::sender::is_sender;
use data_encoding::BASE64;
use trunkline_base::bytes::write_decimal;
use trunkline_base::fnv::fnv_1a_32;

/// The header block of a plain QoS 0 message, the most common case.
pub const QOS_0_HEADERS: &[u8] = b"NATS/1.0\r\nNmqtt-Pub:0\r\n\r\n";
/// The header blocks of QoS 1 and 2 messages from an MQTT client of nats-server, whose stream holds
/// the message.
const NATS_SERVER_HEADERS: [&[u8]; 2] = [
    b"NATS/1.0\r\nNmqtt-Pub:1\r\n\r\n",
    b"NATS/1.0\r\nNmqtt-Pub:2\r\n\r\n",
];
pub const QOS: &str = "Nmqtt-Pub";
pub const STORED: &str = "Nmqtt-Stored";
const SUBJECT_HASH: &str = "Nmqtt-For";
/// Prefixes of the header lines that can withhold a message from a session.
const ID_HEADERS: [&[u8]; 2] = [b"Nmqtt-Stored:", b"Nmqtt-From:"];
const PREFIX: &[u8] = b"Nmqtt-";
const CONTENT_TYPE: &[u8] = b"Nmqtt-Content-Type";

const REPUBLISH_HEADER: &[u8] = b"Nats-Last-Sequence";
/// A service import adds this header.
pub(super) const REQUEST_INFO_HEADER: &[u8] = b"Nats-Request-Info";
/// Prefixes of headers that the server acts on. A user property may not become such a header.
const RESERVED: [&[u8]; 4] = [PREFIX, REPUBLISH_HEADER, b"Nats-Trace", REQUEST_INFO_HEADER];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Envelope<'a> {
    pub qos: u8,
    pub is_retained: bool,
    /// The ID of the session store that holds the message. This and the next two fields are 0 if
    /// absent.
    pub store_id: u64,
    /// The [`subject_hash`] of the subject under which the session store holds the message.
    pub subject_hash: u32,
    pub publisher_hash: u64,
    pub expiry: Option<u32>,
    /// The value of `Nmqtt-Properties`. [`Envelope::write`] does not read it.
    pub properties: Option<&'a [u8]>,
}

impl<'a> Envelope<'a> {
    /// Parses a header block. Malformed headers count as missing, since any NATS client can set
    /// them.
    #[inline]
    pub fn read(block: &'a [u8]) -> Envelope<'a> {
        if block.is_empty() || block == QOS_0_HEADERS {
            Envelope::default()
        } else {
            Envelope::read_all(block)
        }
    }

    fn read_all(block: &'a [u8]) -> Envelope<'a> {
        let mut envelope = Envelope::default();
        let mut is_republished = false;
        for (name, value) in headers::iter(block) {
            is_republished |= name == REPUBLISH_HEADER;
            match (name.strip_prefix(PREFIX).unwrap_or_default(), value) {
                (b"Pub", [digit @ b'0'..=b'2']) => envelope.qos = digit - b'0',
                (b"Retain", _) => envelope.is_retained = value == b"1",
                (b"Stored", _) => envelope.store_id = parse_number(value).unwrap_or(0),
                (b"For", _) => {
                    envelope.subject_hash = parse_number(value)
                        .and_then(|raw| raw.try_into().ok())
                        .unwrap_or(0);
                }
                (b"From", _) => envelope.publisher_hash = parse_number(value).unwrap_or(0),
                (b"Expiry", _) => {
                    envelope.expiry = parse_number(value).and_then(|raw| raw.try_into().ok())
                }
                (b"Properties", _) => envelope.properties = Some(value),
                _ => {}
            }
        }

        if NATS_SERVER_HEADERS.contains(&block) {
            // A placeholder ID for nats-server's stream.
            envelope.store_id = u64::MAX;
        } else if is_republished && envelope.subject_hash == 0 {
            // The session store holds the message only under its original subject.
            envelope.store_id = 0;
        }
        envelope
    }

    /// Whether [`Envelope::store_id`] applies to this subject. Older servers do not record a
    /// subject.
    #[inline]
    pub fn is_for(&self, subject: &[u8]) -> bool {
        self.subject_hash == 0 || self.subject_hash == subject_hash(subject)
    }

    /// Whether a session store queued the message under this subject, and therefore creates a copy
    /// for other session stores.
    #[inline]
    pub fn has_copy(&self, subject: &[u8]) -> bool {
        self.qos > 0 && self.store_id != 0 && self.is_for(subject)
    }

    /// Appends the header block.
    #[inline]
    pub fn write(&self, properties: Properties<'_>, out: &mut Vec<u8>) {
        out.extend_from_slice(b"NATS/1.0\r\nNmqtt-Pub:");
        out.push(b'0' + self.qos);

        let mut put = |name: &[u8], value: u64| {
            out.extend_from_slice(name);
            write_decimal(value, out);
        };
        if self.is_retained {
            put(b"\r\nNmqtt-Retain:", 1);
        }
        // An MQTT client's message gets `Nmqtt-Stored:0` if it has no session store. The header's
        // presence then shows that the message was forwarded, if a NATS client publishes it again.
        if self.store_id != 0 || self.subject_hash != 0 {
            put(b"\r\nNmqtt-Stored:", self.store_id);
        }
        for (name, value) in [
            (&b"\r\nNmqtt-For:"[..], self.subject_hash.into()),
            (b"\r\nNmqtt-From:", self.publisher_hash),
        ] {
            if value != 0 {
                put(name, value);
            }
        }
        if let Some(seconds) = self.expiry {
            put(b"\r\nNmqtt-Expiry:", seconds.into());
        }

        if !properties.is_empty() {
            write_properties(properties, out);
        }
        out.extend_from_slice(b"\r\n\r\n");
    }

    /// Appends a message's forwarded properties. The headers of a NATS message become user
    /// properties. The response topic is omitted unless `has_response_topic` is set.
    pub(super) fn put_properties(&self, block: &[u8], has_response_topic: bool, out: &mut Vec<u8>) {
        let is_text =
            |(name, value): &(&[u8], &[u8])| as_text(name).is_some() && as_text(value).is_some();

        let original = self.properties.and_then(|raw| BASE64.decode(raw).ok());
        if let Some(Ok(original)) = original.as_ref().map(|raw| Properties::new(raw, FORWARDED)) {
            // The server may have replaced the sender in the headers, but not in the encoded
            // properties.
            let sender = headers::iter(block)
                .filter(|(name, _)| is_sender(name))
                .last()
                .filter(is_text);

            for (kind, value, bytes) in original.iter() {
                let is_replaced =
                    sender.is_some() && matches!(value, Value::Pair(name, _) if is_sender(name));
                if (has_response_topic || kind != properties::RESPONSE_TOPIC) && !is_replaced {
                    out.extend_from_slice(bytes);
                }
            }
            if let Some((name, value)) = sender {
                properties::put(properties::USER_PROPERTY, Value::Pair(name, value), out);
            }
            return;
        }

        // Without the original properties, convert the headers.
        let mut has_content_type = false;
        for (name, value) in headers::iter(block).filter(is_text) {
            if !name.starts_with(PREFIX) {
                properties::put(properties::USER_PROPERTY, Value::Pair(name, value), out);
            } else if name == CONTENT_TYPE && !std::mem::replace(&mut has_content_type, true) {
                properties::put(properties::CONTENT_TYPE, Value::Bytes(value), out);
            }
        }
    }
}

/// The value of `Nmqtt-For` for a subject. It always has ten digits, so a subject mapping does not
/// change the message's size.
#[inline]
pub fn subject_hash(subject: &[u8]) -> u32 {
    fnv_1a_32(subject) | 1 << 31
}

/// Returns `block` with the headers that mark the message as held by the store `store_id` under
/// `subject`.
pub fn mark_stored(block: &[u8], store_id: u64, subject: &[u8]) -> Vec<u8> {
    let block = headers::with(block, STORED, store_id.to_string().as_bytes());
    headers::with(
        &block,
        SUBJECT_HASH,
        subject_hash(subject).to_string().as_bytes(),
    )
}

/// Whether a NATS client's headers request that its message be queued or retained. Headers that
/// were copied from another message make no such request. They are recognized by the `Nmqtt-Stored`
/// that the server added.
pub fn requests_storage(block: &[u8]) -> bool {
    let envelope = Envelope::read(block);
    (envelope.qos > 0 || envelope.is_retained) && !headers::has(block, STORED)
}

/// Zeroes the session store and publisher IDs in a NATS client's headers. Returns `None` if nothing
/// changes. The block keeps its length, and still shows that it was forwarded.
pub fn clear_ids(block: &[u8]) -> Option<Vec<u8>> {
    let mut cleared = block.to_vec();
    for line in cleared.split_mut(|byte| *byte == b'\n') {
        if ID_HEADERS.iter().any(|name| line.starts_with(name)) {
            let digits = line.iter_mut().filter(|byte| byte.is_ascii_digit());
            digits.for_each(|digit| *digit = b'0');
        }
    }
    (cleared != block).then_some(cleared)
}

/// Combines a session store's ID with its site, which all session stores of one JetStream share.
pub fn store_id_at(site: u32, id: u64) -> u64 {
    u64::from(site) << 32 | id & u64::from(u32::MAX)
}

#[inline]
pub fn site_of(store_id: u64) -> u64 {
    store_id >> 32
}

fn parse_number(digits: &[u8]) -> Option<u64> {
    if digits.is_empty() {
        return None;
    }
    digits.iter().try_fold(0_u64, |sum, digit| {
        let digit = char::from(*digit).to_digit(10)?;
        sum.checked_mul(10)?.checked_add(digit.into())
    })
}

fn write_properties(properties_in: Properties<'_>, out: &mut Vec<u8>) {
    let mut forwarded = Vec::new();
    for (kind, value, bytes) in properties_in
        .iter()
        .filter(|(kind, ..)| FORWARDED.contains(*kind))
    {
        forwarded.extend_from_slice(bytes);
        let (name, value) = match (kind, value) {
            (properties::CONTENT_TYPE, Value::Bytes(value)) => (CONTENT_TYPE, value),
            (_, Value::Pair(name, value)) if can_be_header(name) => (name, value),
            _ => continue,
        };
        if !value.iter().any(u8::is_ascii_control) {
            out.extend([b"\r\n", name, b": ", value].into_iter().flatten());
        }
    }
    if !forwarded.is_empty() {
        out.extend_from_slice(b"\r\nNmqtt-Properties:");
        out.extend_from_slice(BASE64.encode(&forwarded).as_bytes());
    }
}

fn can_be_header(name: &[u8]) -> bool {
    let is_token_char =
        |byte: &u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(byte);
    let has_prefix = |prefix: &&[u8]| {
        name.get(..prefix.len())
            .is_some_and(|raw| raw.eq_ignore_ascii_case(prefix))
    };
    !name.is_empty() && name.iter().all(is_token_char) && !RESERVED.iter().any(has_prefix)
}
