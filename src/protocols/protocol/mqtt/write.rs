//! Encodes server packets, except `PUBLISH`.

use super::properties::{put_varint, varint_len};
use super::{Ack, Reason, Version};

pub const PINGRESP: &[u8] = b"\xd0\x00";
pub const SUBACK: u8 = 0x90;
pub const UNSUBACK: u8 = 0xb0;
pub const DISCONNECT: u8 = 0xe0;
pub const AUTH: u8 = 0xf0;

/// Writes a packet from its parts. `properties` is `None` in 3.1.1.
fn write_packet(
    first_byte: u8,
    prefix: &[u8],
    properties: Option<&[u8]>,
    suffix: &[u8],
    out: &mut Vec<u8>,
) {
    let properties_len = properties.map_or(0, |encoded| varint_len(encoded.len()) + encoded.len());
    out.push(first_byte);
    put_varint(prefix.len() + properties_len + suffix.len(), out);
    out.extend_from_slice(prefix);
    if let Some(properties) = properties {
        put_varint(properties.len(), out);
        out.extend_from_slice(properties);
    }
    out.extend_from_slice(suffix);
}

/// Writes `CONNACK`, or nothing for a failure that 3.1.1 has no code for.
pub fn connack(
    version: Version,
    has_session: bool,
    reason: Reason,
    properties: &[u8],
    out: &mut Vec<u8>,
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
    write_packet(0x20, &[has_session.into(), code], properties, b"", out);
}

#[inline]
pub fn ack(version: Version, ack: Ack, id: u16, reason: Reason, out: &mut Vec<u8>) {
    let [high, low] = id.to_be_bytes();
    if version == Version::V5 && reason != Reason::SUCCESS {
        out.extend_from_slice(&[ack as u8, 3, high, low, reason.0])
    } else {
        out.extend_from_slice(&[ack as u8, 2, high, low])
    }
}

/// Writes [`SUBACK`] or [`UNSUBACK`], depending on `first_byte`. `codes` are MQTT 5 reason codes.
pub fn filters_ack(version: Version, first_byte: u8, id: u16, codes: &[u8], out: &mut Vec<u8>) {
    let id = id.to_be_bytes();
    match (version, first_byte) {
        (Version::V5, _) => write_packet(first_byte, &id, Some(b""), codes, out),
        (Version::V311, SUBACK) => {
            // In 3.1.1, the only failure code is 0x80.
            let codes: Vec<u8> = codes.iter().map(|code| *code.min(&0x80)).collect();
            write_packet(first_byte, &id, None, &codes, out);
        }
        (Version::V311, _) => write_packet(first_byte, &id, None, b"", out),
    }
}

/// Writes [`DISCONNECT`] or [`AUTH`], depending on `first_byte`. MQTT 5 only.
pub fn with_reason(first_byte: u8, reason: Reason, properties: &[u8], out: &mut Vec<u8>) {
    write_packet(first_byte, &[reason.0], Some(properties), b"", out);
}
