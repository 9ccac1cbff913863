//! Parses client packets, which borrow from the input. *Hot path.*
//!
//! Invariant: [`head`] determines a packet's type and length from at most five bytes, so the caller
//! can reject the packet before buffering it.

use super::properties::{self as kind, FORWARDED, FieldReader, Properties, PropertySet, TRUNCATED};
use super::{Ack, MqttError, Reason, SubscriptionOptions, Version};

pub const CONNECT: u8 = 0x10;

const CONNECT_PROPERTIES: PropertySet = PropertySet::from_ids(&[
    kind::SESSION_EXPIRY,
    kind::AUTHENTICATION_METHOD,
    kind::AUTHENTICATION_DATA,
    kind::REQUEST_PROBLEM_INFORMATION,
    kind::REQUEST_RESPONSE_INFORMATION,
    kind::RECEIVE_MAXIMUM,
    kind::TOPIC_ALIAS_MAXIMUM,
    kind::USER_PROPERTY,
    kind::MAXIMUM_PACKET_SIZE,
]);
const WILL_PROPERTIES: PropertySet = FORWARDED.with(&[kind::MESSAGE_EXPIRY, kind::WILL_DELAY]);
const PUBLISH_PROPERTIES: PropertySet = FORWARDED.with(&[kind::MESSAGE_EXPIRY, kind::TOPIC_ALIAS]);
const UNSUBSCRIBE_PROPERTIES: PropertySet = PropertySet::from_ids(&[kind::USER_PROPERTY]);
const SUBSCRIBE_PROPERTIES: PropertySet = UNSUBSCRIBE_PROPERTIES.with(&[kind::SUBSCRIPTION_ID]);
const ACK_PROPERTIES: PropertySet = UNSUBSCRIBE_PROPERTIES.with(&[kind::REASON_STRING]);
const DISCONNECT_PROPERTIES: PropertySet =
    ACK_PROPERTIES.with(&[kind::SESSION_EXPIRY, kind::SERVER_REFERENCE]);
const AUTH_PROPERTIES: PropertySet =
    ACK_PROPERTIES.with(&[kind::AUTHENTICATION_METHOD, kind::AUTHENTICATION_DATA]);

/// The fixed header of a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FixedHeader {
    pub first_byte: u8,
    /// The offsets at which the body starts and ends.
    pub body_offset: usize,
    pub end: usize,
}

/// Any packet but `CONNECT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Packet<'a> {
    Publish(Publish<'a>),
    Ack(Ack, u16, Reason),
    Subscribe(u16, Properties<'a>, Filters<'a>),
    Unsubscribe(u16, Filters<'a>),
    Ping,
    Disconnect(Reason, Properties<'a>),
    Auth(Reason, Properties<'a>),
}

/// A `PUBLISH`, or a will.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Publish<'a> {
    /// The topic, validated by the `topic` module. May be empty if there is a topic alias.
    pub topic: &'a [u8],
    pub qos: u8,
    pub is_retained: bool,
    /// The packet identifier, or 0 for QoS 0.
    pub id: u16,
    pub properties: Properties<'a>,
    pub payload: &'a [u8],
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Connect<'a> {
    pub is_bridge: bool,
    pub is_clean_start: bool,
    /// The keep-alive time in seconds, or 0 for none.
    pub keep_alive: u16,
    pub properties: Properties<'a>,
    pub client_id: &'a str,
    pub will: Option<Publish<'a>>,
    pub user: &'a str,
    pub password: &'a [u8],
}

/// The validated topic filters of a packet. In `UNSUBSCRIBE`, they have no options.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Filters<'a> {
    fields: FieldReader<'a>,
    has_options: bool,
}

impl std::fmt::Debug for Connect<'_> {
    /// Omits the password.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Connect({:?})", self.client_id)
    }
}

const fn malformed<T>(text: &'static str) -> Result<T, MqttError> {
    Err(MqttError(Reason::MALFORMED, text))
}

/// Parses the fixed header at the start of `bytes`. Returns `None` if more bytes are needed.
///
/// # Errors
/// If the header is not valid for a client packet.
#[inline]
pub fn head(bytes: &[u8]) -> Result<Option<FixedHeader>, MqttError> {
    let Some((&first_byte, rest)) = bytes.split_first() else {
        return Ok(None);
    };
    match first_byte {
        // `PUBLISH` with valid flags.
        0x30..=0x35 | 0x3a..=0x3d => {}
        // The others: `PUBACK`, `PUBREC`, `PUBREL`, `PUBCOMP`, `SUBSCRIBE`, `UNSUBSCRIBE`,
        // `PINGREQ`, `DISCONNECT` and `AUTH`.
        CONNECT | 0x40 | 0x50 | 0x62 | 0x70 | 0x82 | 0xa2 | 0xc0 | 0xe0 | 0xf0 => {}
        // Like nats-server, accept DUP with QoS 0.
        0x38 | 0x39 => {}
        0x36 | 0x37 | 0x3e | 0x3f => return malformed("QoS 3 is invalid"),
        _ => return malformed("a packet has an invalid type or invalid flags"),
    }

    let mut fields = FieldReader(rest);
    let length = match fields.varint() {
        Err(TRUNCATED) => return Ok(None),
        length => length? as usize,
    };
    let body_offset = bytes.len() - fields.0.len();
    Ok(Some(FixedHeader {
        first_byte,
        body_offset,
        end: body_offset + length,
    }))
}

/// Reads the protocol version from the body of a `CONNECT`.
///
/// # Errors
/// If it is neither 3.1.1 nor 5.
pub fn version(body: &[u8]) -> Result<Version, MqttError> {
    let mut fields = FieldReader(body);
    // A Mosquitto bridge sets the highest bit of the protocol level.
    match (fields.binary()?, fields.byte()? & 0x7f) {
        (b"MQTT", 4) => Ok(Version::V311),
        (b"MQTT", 5) => Ok(Version::V5),
        (b"MQTT" | b"MQIsdp", _) => Err(MqttError(
            Reason::UNSUPPORTED_VERSION,
            "only the versions 3.1.1 and 5 are supported",
        )),
        _ => malformed("the protocol is not MQTT"),
    }
}

/// Parses the body of a `CONNECT`.
///
/// # Errors
/// If the body is invalid.
pub fn connect(body: &[u8], version: Version) -> Result<Connect<'_>, MqttError> {
    let mut fields = FieldReader(body);
    fields.binary()?;
    let level = fields.byte()?;
    let flags = fields.byte()?;
    let keep_alive = fields.read_u16()?;

    // Flag bits: 0 reserved, 1 clean start, 2 will, 3 and 4 will QoS, 5 will retain, 6 password, 7
    // user name.
    let has_flag = |bit: u8| flags >> bit & 1 == 1;
    let qos = flags >> 3 & 3;
    if has_flag(0) {
        return malformed("the reserved flag of CONNECT is set");
    } else if qos == 3 || !has_flag(2) && (qos > 0 || has_flag(5)) {
        return malformed("the flags of the will are invalid");
    } else if version == Version::V311 && has_flag(6) && !has_flag(7) {
        return malformed("there is a password without a user name");
    }

    let properties = properties(&mut fields, version, CONNECT_PROPERTIES)?;
    let client_id = kind::as_text(fields.binary()?).ok_or(MqttError(
        Reason::INVALID_CLIENT_ID,
        "the client id is not UTF-8, or has a null character",
    ))?;

    let mut will = None;
    if has_flag(2) {
        will = Some(Publish {
            properties: self::properties(&mut fields, version, WILL_PROPERTIES)?,
            topic: fields.binary()?,
            payload: fields.binary()?,
            qos,
            is_retained: has_flag(5),
            id: 0,
        });
    }

    let user = if has_flag(7) { fields.text()? } else { "" };
    let password = if has_flag(6) { fields.binary()? } else { b"" };
    expect_end(fields)?;

    Ok(Connect {
        is_bridge: level >= 0x80,
        is_clean_start: has_flag(1),
        keep_alive,
        properties,
        client_id,
        will,
        user,
        password,
    })
}

/// Parses the body of any packet after `CONNECT`.
///
/// # Errors
/// If the body is invalid.
#[inline]
pub fn parse(first_byte: u8, body: &[u8], version: Version) -> Result<Packet<'_>, MqttError> {
    let mut fields = FieldReader(body);
    // Packet type 3 is `PUBLISH`.
    if first_byte >> 4 != 3 {
        return parse_other(first_byte, fields, version);
    }

    let topic = fields.binary()?;
    let qos = first_byte >> 1 & 3;
    Ok(Packet::Publish(Publish {
        topic,
        qos,
        is_retained: first_byte & 1 == 1,
        id: if qos > 0 { id(&mut fields)? } else { 0 },
        properties: properties(&mut fields, version, PUBLISH_PROPERTIES)?,
        payload: fields.0,
    }))
}

fn parse_other(
    first_byte: u8,
    mut fields: FieldReader<'_>,
    version: Version,
) -> Result<Packet<'_>, MqttError> {
    let fields = &mut fields;
    let mut ack = |ack| {
        Ok(Packet::Ack(
            ack,
            id(fields)?,
            end(fields, version, ACK_PROPERTIES)?.0,
        ))
    };

    let packet = match first_byte {
        0x40 => ack(Ack::Puback)?,
        0x50 => ack(Ack::Pubrec)?,
        0x62 => ack(Ack::Pubrel)?,
        0x70 => ack(Ack::Pubcomp)?,
        0x82 => {
            let id = id(fields)?;
            let properties = properties(fields, version, SUBSCRIBE_PROPERTIES)?;
            Packet::Subscribe(id, properties, filters(fields, Some(version))?)
        }
        0xa2 => {
            let id = id(fields)?;
            let _ = properties(fields, version, UNSUBSCRIBE_PROPERTIES)?;
            Packet::Unsubscribe(id, filters(fields, None)?)
        }
        0xc0 => Packet::Ping,
        0xe0 => {
            let (reason, properties) = end(fields, version, DISCONNECT_PROPERTIES)?;
            Packet::Disconnect(reason, properties)
        }
        0xf0 if version == Version::V5 => {
            let (reason, properties) = end(fields, version, AUTH_PROPERTIES)?;
            Packet::Auth(reason, properties)
        }
        CONNECT => return Err(MqttError(Reason::PROTOCOL_ERROR, "second connect packet")),
        _ => return malformed("a packet has an invalid type or invalid flags"),
    };

    expect_end(*fields).map(|()| packet)
}

#[inline]
fn id(fields: &mut FieldReader<'_>) -> Result<u16, MqttError> {
    match fields.read_u16()? {
        0 => Err(MqttError(
            Reason::PROTOCOL_ERROR,
            "packet identifier cannot be 0",
        )),
        id => Ok(id),
    }
}

#[inline]
fn properties<'a>(
    fields: &mut FieldReader<'a>,
    version: Version,
    allowed: PropertySet,
) -> Result<Properties<'a>, MqttError> {
    match version {
        Version::V311 => Ok(Properties::default()),
        Version::V5 => fields.properties(allowed),
    }
}

/// Parses the optional reason code and properties at the end of a packet.
fn end<'a>(
    fields: &mut FieldReader<'a>,
    version: Version,
    allowed: PropertySet,
) -> Result<(Reason, Properties<'a>), MqttError> {
    Ok(match (version, fields.0.len()) {
        (Version::V311, _) | (_, 0) => (Reason::SUCCESS, Properties::default()),
        (_, 1) => (Reason(fields.byte()?), Properties::default()),
        _ => (Reason(fields.byte()?), fields.properties(allowed)?),
    })
}

fn expect_end(fields: FieldReader<'_>) -> Result<(), MqttError> {
    if fields.0.is_empty() {
        Ok(())
    } else {
        malformed("a packet has trailing bytes after its last field")
    }
}

/// Validates the topic filters. `options_version` is the protocol version if the filters carry
/// options.
fn filters<'a>(
    fields: &mut FieldReader<'a>,
    options_version: Option<Version>,
) -> Result<Filters<'a>, MqttError> {
    let parsed = Filters {
        fields: *fields,
        has_options: options_version.is_some(),
    };
    if fields.0.is_empty() {
        return Err(MqttError(
            Reason::PROTOCOL_ERROR,
            "a packet has no topic filter",
        ));
    }

    while !fields.0.is_empty() {
        if fields.text()?.is_empty() {
            return malformed("a topic filter is empty");
        }

        let Some(version) = options_version else {
            continue;
        };
        let options = fields.byte()?;
        // From this value on, the byte has reserved bits set, or an invalid Retain Handling.
        let options_limit = if version == Version::V5 { 0x30 } else { 3 };
        if options & 3 == 3 || options >= options_limit {
            return malformed("the options of a subscription are invalid");
        }
    }
    Ok(parsed)
}

impl<'a> Iterator for Filters<'a> {
    type Item = (&'a [u8], SubscriptionOptions);

    fn next(&mut self) -> Option<Self::Item> {
        let filter = self.fields.binary().ok()?;
        let options = self.has_options.then(|| self.fields.byte().ok()).flatten();
        Some((filter, SubscriptionOptions(options.unwrap_or(0))))
    }
}
