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

use super::properties::{self, FORWARDED, Properties, Value, as_text};
use crate::protocol::headers;
use crate::protocol::sender::is_sender;
use data_encoding::BASE64;
use trunkline_base::bytes::write_decimal;
use trunkline_base::fnv::fnv_1a_32;

/// The header block of a plain QoS 0 message, the most common case.
pub const OF_QOS_0: &[u8] = b"NATS/1.0\r\nNmqtt-Pub:0\r\n\r\n";
/// The header blocks of QoS 1 and 2 messages from an MQTT client of nats-server, whose stream holds
/// the message.
const OF_NATS_SERVER: [&[u8]; 2] = [
    b"NATS/1.0\r\nNmqtt-Pub:1\r\n\r\n",
    b"NATS/1.0\r\nNmqtt-Pub:2\r\n\r\n",
];
pub const QOS: &str = "Nmqtt-Pub";
pub const STORED: &str = "Nmqtt-Stored";
const FOR: &str = "Nmqtt-For";
/// Prefixes of the header lines that can withhold a message from a session.
const CLAIMS: [&[u8]; 2] = [b"Nmqtt-Stored:", b"Nmqtt-From:"];
const PREFIX: &[u8] = b"Nmqtt-";
const CONTENT_TYPE: &[u8] = b"Nmqtt-Content-Type";

const OF_REPUBLISHED: &[u8] = b"Nats-Last-Sequence";
/// A service import adds this header.
pub(super) const OF_REQUEST: &[u8] = b"Nats-Request-Info";
/// Prefixes of headers that the server acts on. A user property may not become such a header.
const RESERVED: [&[u8]; 4] = [PREFIX, OF_REPUBLISHED, b"Nats-Trace", OF_REQUEST];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Envelope<'a> {
    pub qos: u8,
    pub is_retained: bool,
    /// The ID of the session store that holds the message. This and the next two fields are 0 if
    /// absent.
    pub store_id: u64,
    /// The [`subject_hash`] of the subject under which the session store holds the message.
    pub subject: u32,
    pub from: u64,
    pub expiry: Option<u32>,
    /// The value of `Nmqtt-Properties`. [`Envelope::write`] does not read it.
    pub properties: Option<&'a [u8]>,
}

impl<'a> Envelope<'a> {
    /// Parses a header block. Malformed headers count as missing, since any NATS client can set
    /// them.
    #[inline]
    pub fn read(block: &'a [u8]) -> Envelope<'a> {
        if block.is_empty() || block == OF_QOS_0 {
            Envelope::default()
        } else {
            Envelope::read_all(block)
        }
    }

    fn read_all(block: &'a [u8]) -> Envelope<'a> {
        let mut own = Envelope::default();
        let mut is_republished = false;
        for (name, value) in headers::iter(block) {
            is_republished |= name == OF_REPUBLISHED;
            match (name.strip_prefix(PREFIX).unwrap_or_default(), value) {
                (b"Pub", [digit @ b'0'..=b'2']) => own.qos = digit - b'0',
                (b"Retain", _) => own.is_retained = value == b"1",
                (b"Stored", _) => own.store_id = number(value).unwrap_or(0),
                (b"For", _) => {
                    own.subject = number(value).and_then(|it| it.try_into().ok()).unwrap_or(0);
                }
                (b"From", _) => own.from = number(value).unwrap_or(0),
                (b"Expiry", _) => own.expiry = number(value).and_then(|it| it.try_into().ok()),
                (b"Properties", _) => own.properties = Some(value),
                _ => {}
            }
        }
        if OF_NATS_SERVER.contains(&block) {
            // A placeholder ID for nats-server's stream.
            own.store_id = u64::MAX;
        } else if is_republished && own.subject == 0 {
            // The session store holds the message only under its original subject.
            own.store_id = 0;
        }
        own
    }

    /// Whether [`Envelope::store_id`] applies to this subject. Older servers do not record a
    /// subject.
    #[inline]
    pub fn is_for(&self, subject: &[u8]) -> bool {
        self.subject == 0 || self.subject == hash_of(subject)
    }

    /// Whether a session store queued the message under this subject, and therefore creates a copy
    /// for other session stores.
    #[inline]
    pub fn has_copy(&self, subject: &[u8]) -> bool {
        self.qos > 0 && self.store_id != 0 && self.is_for(subject)
    }

    /// Appends the header block.
    #[inline]
    pub fn write(&self, properties: Properties<'_>, into: &mut Vec<u8>) {
        into.extend_from_slice(b"NATS/1.0\r\nNmqtt-Pub:");
        into.push(b'0' + self.qos);
        let mut put = |name: &[u8], value: u64| {
            into.extend_from_slice(name);
            write_decimal(value, into);
        };
        if self.is_retained {
            put(b"\r\nNmqtt-Retain:", 1);
        }
        // An MQTT client's message gets `Nmqtt-Stored:0` if it has no session store. The header's
        // presence then shows that the message was forwarded, if a NATS client publishes it again.
        if self.store_id != 0 || self.subject != 0 {
            put(b"\r\nNmqtt-Stored:", self.store_id);
        }
        for (name, value) in [
            (&b"\r\nNmqtt-For:"[..], self.subject.into()),
            (b"\r\nNmqtt-From:", self.from),
        ] {
            if value != 0 {
                put(name, value);
            }
        }
        if let Some(seconds) = self.expiry {
            put(b"\r\nNmqtt-Expiry:", seconds.into());
        }
        if !properties.is_empty() {
            write_properties(properties, into);
        }
        into.extend_from_slice(b"\r\n\r\n");
    }

    /// Appends a message's forwarded properties. The headers of a NATS message become user
    /// properties. The response topic is omitted unless `has_response_topic` is set.
    pub(super) fn put_properties(
        &self,
        block: &[u8],
        has_response_topic: bool,
        into: &mut Vec<u8>,
    ) {
        let sent = self.properties.and_then(|it| BASE64.decode(it).ok());
        if let Some(Ok(sent)) = sent.as_ref().map(|it| Properties::new(it, FORWARDED)) {
            // The server may have replaced the sender in the headers, but not in the encoded
            // properties.
            let sender = headers::iter(block)
                .filter(|(name, _)| is_sender(name))
                .last();
            let sender =
                sender.filter(|(name, value)| as_text(name).and_then(|_| as_text(value)).is_some());
            let is_replaced = |value: &Value<'_>| {
                sender.is_some() && matches!(value, Value::Pair(name, _) if is_sender(name))
            };
            for (kind, value, bytes) in sent.iter() {
                if (has_response_topic || kind != properties::RESPONSE_TOPIC)
                    && !is_replaced(&value)
                {
                    into.extend_from_slice(bytes);
                }
            }
            if let Some((name, value)) = sender {
                properties::put(properties::USER_PROPERTY, Value::Pair(name, value), into);
            }
            return;
        }
        let mut has_type = false;
        let texts =
            |(name, value): &(&[u8], &[u8])| as_text(name).and_then(|_| as_text(value)).is_some();
        for (name, value) in headers::iter(block).filter(texts) {
            if !name.starts_with(PREFIX) {
                properties::put(properties::USER_PROPERTY, Value::Pair(name, value), into);
            } else if name == CONTENT_TYPE && !std::mem::replace(&mut has_type, true) {
                properties::put(properties::CONTENT_TYPE, Value::Bytes(value), into);
            }
        }
    }
}

/// The value of `Nmqtt-For` for a subject. It always has ten digits, so a subject mapping does not
/// change the message's size.
#[inline]
pub fn hash_of(subject: &[u8]) -> u32 {
    fnv_1a_32(subject) | 1 << 31
}

/// Returns `block` with the headers that mark the message as held by the store `store_id` under
/// `subject`.
pub fn stored_by(block: &[u8], store_id: u64, subject: &[u8]) -> Vec<u8> {
    let block = headers::with(block, STORED, store_id.to_string().as_bytes());
    headers::with(&block, FOR, hash_of(subject).to_string().as_bytes())
}

/// Whether a NATS client's headers request that its message be queued or retained. Headers that
/// were copied from another message make no such request. They are recognized by the `Nmqtt-Stored`
/// that the server added.
pub fn asks_for_store(block: &[u8]) -> bool {
    let envelope = Envelope::read(block);
    (envelope.qos > 0 || envelope.is_retained) && !headers::has(block, STORED)
}

/// Zeroes the session store and publisher IDs in a NATS client's headers. Returns `None` if nothing
/// changes. The block keeps its length, and still shows that it was forwarded.
pub fn without_claims(block: &[u8]) -> Option<Vec<u8>> {
    let mut changed = block.to_vec();
    for line in changed.split_mut(|byte| *byte == b'\n') {
        if CLAIMS.iter().any(|name| line.starts_with(name)) {
            let digits = line.iter_mut().filter(|byte| byte.is_ascii_digit());
            digits.for_each(|digit| *digit = b'0');
        }
    }
    (changed != block).then_some(changed)
}

/// Combines a session store's ID with its site, which all session stores of one JetStream share.
pub fn store_id_at(site: u32, id: u64) -> u64 {
    u64::from(site) << 32 | id & u64::from(u32::MAX)
}

#[inline]
pub fn site_of(store_id: u64) -> u64 {
    store_id >> 32
}

fn number(digits: &[u8]) -> Option<u64> {
    let add = |sum: u64, digit: &u8| {
        let digit = char::from(*digit).to_digit(10)?;
        sum.checked_mul(10)?.checked_add(digit.into())
    };
    digits
        .iter()
        .try_fold(0, add)
        .filter(|_| !digits.is_empty())
}

fn write_properties(all: Properties<'_>, into: &mut Vec<u8>) {
    let mut forwarded = Vec::new();
    for (kind, value, bytes) in all.iter().filter(|(kind, ..)| FORWARDED.has(*kind)) {
        forwarded.extend_from_slice(bytes);
        let (name, value) = match (kind, value) {
            (properties::CONTENT_TYPE, Value::Bytes(value)) => (CONTENT_TYPE, value),
            (_, Value::Pair(name, value)) if can_be_header(name) => (name, value),
            _ => continue,
        };
        if !value.iter().any(u8::is_ascii_control) {
            into.extend([b"\r\n", name, b": ", value].into_iter().flatten());
        }
    }
    if !forwarded.is_empty() {
        into.extend_from_slice(b"\r\nNmqtt-Properties:");
        into.extend_from_slice(BASE64.encode(&forwarded).as_bytes());
    }
}

fn can_be_header(name: &[u8]) -> bool {
    let is_letter = |byte: &u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(byte);
    let begins = |with: &&[u8]| {
        name.get(..with.len())
            .is_some_and(|it| it.eq_ignore_ascii_case(with))
    };
    !name.is_empty() && name.iter().all(is_letter) && !RESERVED.iter().any(begins)
}
