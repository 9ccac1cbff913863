//! Encodes server packets, except `PUBLISH`.

use super::properties::{put_varint, varint_bytes};
use super::{Ack, Reason, Version};

pub const PINGRESP: &[u8] = b"\xd0\x00";
pub const SUBACK: u8 = 0x90;
pub const UNSUBACK: u8 = 0xb0;
pub const DISCONNECT: u8 = 0xe0;
pub const AUTH: u8 = 0xf0;

/// Writes a packet from its parts. `properties` is `None` in 3.1.1.
fn packet(first: u8, before: &[u8], properties: Option<&[u8]>, after: &[u8], into: &mut Vec<u8>) {
    let between = properties.map_or(0, |all| varint_bytes(all.len()) + all.len());
    into.push(first);
    put_varint(before.len() + between + after.len(), into);
    into.extend_from_slice(before);
    if let Some(properties) = properties {
        put_varint(properties.len(), into);
        into.extend_from_slice(properties);
    }
    into.extend_from_slice(after);
}

/// Writes `CONNACK`, or nothing for a failure that 3.1.1 has no code for.
pub fn connack(
    version: Version,
    has_session: bool,
    reason: Reason,
    properties: &[u8],
    into: &mut Vec<u8>,
) {
    let code = match reason {
        _ if version == Version::V5 => reason.0,
        Reason::SUCCESS => 0,
        Reason::UNSUPPORTED_VERSION => 1,
        Reason::INVALID_CLIENT_ID => 2,
        Reason::UNAVAILABLE
        | Reason::BUSY
        | Reason::QUOTA_EXCEEDED
        | Reason::USE_ANOTHER_SERVER => 3,
        Reason::BAD_CREDENTIALS => 4,
        Reason::NOT_AUTHORIZED => 5,
        // 3.1.1 defines no code for this, so use nats-server's.
        Reason::UNSUPPORTED_QOS => 0x10,
        _ => return,
    };
    let properties = (version == Version::V5).then_some(properties);
    packet(0x20, &[has_session.into(), code], properties, b"", into);
}

#[inline]
pub fn ack(version: Version, ack: Ack, id: u16, reason: Reason, into: &mut Vec<u8>) {
    let [high, low] = id.to_be_bytes();
    if version == Version::V5 && reason != Reason::SUCCESS {
        into.extend_from_slice(&[ack as u8, 3, high, low, reason.0])
    } else {
        into.extend_from_slice(&[ack as u8, 2, high, low])
    }
}

/// Writes [`SUBACK`] or [`UNSUBACK`], depending on `first`. `codes` are MQTT 5 reason codes.
pub fn filters_ack(version: Version, first: u8, id: u16, codes: &[u8], into: &mut Vec<u8>) {
    let id = id.to_be_bytes();
    match (version, first) {
        (Version::V5, _) => packet(first, &id, Some(b""), codes, into),
        (Version::V311, SUBACK) => {
            // In 3.1.1, the only failure code is 0x80.
            let codes: Vec<u8> = codes.iter().map(|code| *code.min(&0x80)).collect();
            packet(first, &id, None, &codes, into);
        }
        (Version::V311, _) => packet(first, &id, None, b"", into),
    }
}

/// Writes [`DISCONNECT`] or [`AUTH`], depending on `first`. MQTT 5 only.
pub fn with_reason(first: u8, reason: Reason, properties: &[u8], into: &mut Vec<u8>) {
    packet(first, &[reason.0], Some(properties), b"", into);
}
