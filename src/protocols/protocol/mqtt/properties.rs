//! Packet fields and MQTT 5 properties. *Hot path.*
//!
//! Invariant: [`Properties`] are validated on construction, so reading them cannot fail.

use super::{MqttError, Reason};

pub const PAYLOAD_FORMAT: u8 = 0x01;
pub const MESSAGE_EXPIRY: u8 = 0x02;
pub const CONTENT_TYPE: u8 = 0x03;
pub const RESPONSE_TOPIC: u8 = 0x08;
pub const CORRELATION_DATA: u8 = 0x09;
pub const SUBSCRIPTION_ID: u8 = 0x0b;
pub const SESSION_EXPIRY: u8 = 0x11;
pub const ASSIGNED_CLIENT_ID: u8 = 0x12;
pub const AUTHENTICATION_METHOD: u8 = 0x15;
pub const AUTHENTICATION_DATA: u8 = 0x16;
pub const REQUEST_PROBLEM_INFORMATION: u8 = 0x17;
pub const WILL_DELAY: u8 = 0x18;
pub const REQUEST_RESPONSE_INFORMATION: u8 = 0x19;
pub const SERVER_REFERENCE: u8 = 0x1c;
pub const REASON_STRING: u8 = 0x1f;
pub const RECEIVE_MAXIMUM: u8 = 0x21;
pub const TOPIC_ALIAS_MAXIMUM: u8 = 0x22;
pub const TOPIC_ALIAS: u8 = 0x23;
pub const MAXIMUM_QOS: u8 = 0x24;
pub const USER_PROPERTY: u8 = 0x26;
pub const MAXIMUM_PACKET_SIZE: u8 = 0x27;

/// The properties that are forwarded unchanged from a publisher to its subscribers.
pub const FORWARDED: PropertySet = PropertySet::from_ids(&[
    PAYLOAD_FORMAT,
    CONTENT_TYPE,
    RESPONSE_TOPIC,
    CORRELATION_DATA,
    USER_PROPERTY,
]);

/// Maximum total size of a packet's properties. The NATS header that carries them must fit in a
/// message.
const BYTES_MAX: usize = 256 << 10;

pub(super) const TRUNCATED: MqttError =
    MqttError(Reason::MALFORMED, "a field is longer than its packet");

/// A set of property identifiers.
#[derive(Clone, Copy, Debug)]
pub struct PropertySet(u64);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Properties<'a>(&'a [u8]);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Value<'a> {
    Number(u32),
    Bytes(&'a [u8]),
    Pair(&'a [u8], &'a [u8]),
}

/// A cursor over the unparsed remainder of a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FieldReader<'a>(pub(super) &'a [u8]);

impl PropertySet {
    pub const fn from_ids(mut kinds: &[u8]) -> PropertySet {
        let mut bits = 0;
        while let [first, rest @ ..] = kinds {
            bits = bits | 1 << *first;
            kinds = rest;
        }
        PropertySet(bits)
    }

    pub const fn with(self, more: &[u8]) -> PropertySet {
        PropertySet(self.0 | PropertySet::from_ids(more).0)
    }

    pub fn contains(self, kind: u8) -> bool {
        kind < 64 && self.0 >> kind & 1 == 1
    }
}

impl<'a> FieldReader<'a> {
    #[inline]
    pub(super) fn take(&mut self, count: usize) -> Result<&'a [u8], MqttError> {
        self.0.split_off(..count).ok_or(TRUNCATED)
    }

    #[inline]
    pub(super) fn byte(&mut self) -> Result<u8, MqttError> {
        Ok(self.take(1)?[0])
    }

    #[inline]
    pub(super) fn read_u16(&mut self) -> Result<u16, MqttError> {
        let bytes = self.take(2)?;
        Ok(u16::from_be_bytes([bytes[0], bytes[1]]))
    }

    #[inline]
    pub(super) fn varint(&mut self) -> Result<u32, MqttError> {
        let mut number = 0;
        for shift in [0, 7, 14, 21] {
            let byte = self.byte()?;
            number |= u32::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(number);
            }
        }
        Err(MqttError(
            Reason::MALFORMED,
            "a length has more than four bytes",
        ))
    }

    #[inline]
    pub(super) fn binary(&mut self) -> Result<&'a [u8], MqttError> {
        let length = self.read_u16()?;
        self.take(length.into())
    }

    pub(super) fn text(&mut self) -> Result<&'a str, MqttError> {
        as_text(self.binary()?).ok_or(MqttError(
            Reason::MALFORMED,
            "a string is not UTF-8, or has a null character",
        ))
    }

    #[inline]
    pub(super) fn properties(&mut self, allowed: PropertySet) -> Result<Properties<'a>, MqttError> {
        match self.varint()? {
            0 => Ok(Properties::default()),
            length => Properties::new(self.take(length as usize)?, allowed),
        }
    }

    fn property(&mut self) -> Result<(u8, Value<'a>), MqttError> {
        let kind = self.byte()?;
        let value = match kind {
            PAYLOAD_FORMAT | REQUEST_PROBLEM_INFORMATION | REQUEST_RESPONSE_INFORMATION => {
                Value::Number(self.byte()?.into())
            }
            RECEIVE_MAXIMUM | TOPIC_ALIAS_MAXIMUM | TOPIC_ALIAS => {
                Value::Number(self.read_u16()?.into())
            }
            MESSAGE_EXPIRY | SESSION_EXPIRY | WILL_DELAY | MAXIMUM_PACKET_SIZE => {
                Value::Number(u32::from(self.read_u16()?) << 16 | u32::from(self.read_u16()?))
            }
            SUBSCRIPTION_ID => Value::Number(self.varint()?),
            CORRELATION_DATA | AUTHENTICATION_DATA => Value::Bytes(self.binary()?),
            CONTENT_TYPE
            | RESPONSE_TOPIC
            | AUTHENTICATION_METHOD
            | SERVER_REFERENCE
            | REASON_STRING => Value::Bytes(self.text()?.as_bytes()),
            USER_PROPERTY => Value::Pair(self.text()?.as_bytes(), self.text()?.as_bytes()),
            _ => return Err(MqttError(Reason::MALFORMED, "a property is unknown")),
        };
        Ok((kind, value))
    }
}

/// Returns the bytes as a string, if they are a valid MQTT string.
pub(super) fn as_text(bytes: &[u8]) -> Option<&str> {
    if bytes.len() > usize::from(u16::MAX) || bytes.contains(&0) {
        return None;
    }
    std::str::from_utf8(bytes).ok()
}

impl<'a> Properties<'a> {
    /// Validates encoded properties.
    ///
    /// # Errors
    /// If a property is malformed, duplicated, not `allowed`, or has a forbidden value.
    pub fn new(bytes: &'a [u8], allowed: PropertySet) -> Result<Properties<'a>, MqttError> {
        if bytes.len() > BYTES_MAX {
            return Err(MqttError(
                Reason::TOO_LARGE,
                "properties have more than 256 KiB",
            ));
        }

        let mut fields = FieldReader(bytes);
        let mut seen = PropertySet(0);
        while !fields.0.is_empty() {
            let (kind, value) = fields.property()?;
            let error_text = match (kind, value) {
                _ if !allowed.contains(kind) => "a property does not belong in its packet",
                _ if kind != USER_PROPERTY && seen.contains(kind) => "a property appears twice",
                (
                    PAYLOAD_FORMAT | REQUEST_PROBLEM_INFORMATION | REQUEST_RESPONSE_INFORMATION,
                    Value::Number(2..),
                ) => "a property must be 0 or 1",
                (RECEIVE_MAXIMUM | MAXIMUM_PACKET_SIZE | SUBSCRIPTION_ID, Value::Number(0)) => {
                    "a property must not be 0"
                }
                (RESPONSE_TOPIC, Value::Bytes(topic))
                    if topic.is_empty() || memchr::memchr2(b'+', b'#', topic).is_some() =>
                {
                    "the response topic is empty, or has a wildcard"
                }
                _ => {
                    seen = seen.with(&[kind]);
                    continue;
                }
            };
            return Err(MqttError(Reason::PROTOCOL_ERROR, error_text));
        }
        Ok(Properties(bytes))
    }

    pub fn is_empty(self) -> bool {
        self.0.is_empty()
    }

    /// Iterates over the properties, yielding the identifier, value and encoded bytes of each.
    pub fn iter(self) -> impl Iterator<Item = (u8, Value<'a>, &'a [u8])> {
        let mut fields = FieldReader(self.0);
        std::iter::from_fn(move || {
            let start = fields.0;
            let (kind, value) = fields.property().ok()?;
            Some((kind, value, &start[..start.len() - fields.0.len()]))
        })
    }

    #[inline]
    pub fn number(self, kind: u8) -> Option<u32> {
        match self.get(kind)? {
            Value::Number(number) => Some(number),
            _ => None,
        }
    }

    #[inline]
    pub fn bytes(self, kind: u8) -> Option<&'a [u8]> {
        match self.get(kind)? {
            Value::Bytes(bytes) => Some(bytes),
            _ => None,
        }
    }

    #[inline]
    fn get(self, kind: u8) -> Option<Value<'a>> {
        if self.is_empty() {
            return None;
        }
        self.iter()
            .find(|entry| entry.0 == kind)
            .map(|entry| entry.1)
    }
}

#[inline]
pub(super) fn put_varint(mut number: usize, out: &mut Vec<u8>) {
    while number > 0x7f {
        out.push(number.to_le_bytes()[0] | 0x80);
        number >>= 7;
    }
    out.push(number.to_le_bytes()[0]);
}

#[inline]
pub(super) fn varint_len(number: usize) -> usize {
    number.max(1).ilog2() as usize / 7 + 1
}

/// Appends length-prefixed bytes, truncated to 65,535.
#[inline]
pub(super) fn put_binary(bytes: &[u8], out: &mut Vec<u8>) {
    let length = u16::try_from(bytes.len()).unwrap_or(u16::MAX);
    out.extend_from_slice(&length.to_be_bytes());
    out.extend_from_slice(&bytes[..length.into()]);
}

/// Appends a property.
pub fn put(kind: u8, value: Value<'_>, out: &mut Vec<u8>) {
    out.push(kind);
    match (kind, value) {
        (SUBSCRIPTION_ID, Value::Number(number)) => put_varint(number as usize, out),
        (PAYLOAD_FORMAT | MAXIMUM_QOS, Value::Number(number)) => out.push(number.to_be_bytes()[3]),
        (RECEIVE_MAXIMUM | TOPIC_ALIAS_MAXIMUM | TOPIC_ALIAS, Value::Number(number)) => {
            out.extend_from_slice(&number.to_be_bytes()[2..]);
        }
        (_, Value::Number(number)) => out.extend_from_slice(&number.to_be_bytes()),
        (_, Value::Bytes(bytes)) => put_binary(bytes, out),
        (_, Value::Pair(name, value)) => {
            put_binary(name, out);
            put_binary(value, out);
        }
    }
}
