//! Parses the addresses in listener blocks.
//!
//! *Control path.* No I/O.

use super::{Field, Reader};
use crate::config::HostPort;
use crate::config::language::Value;
use crate::config::quote_value;

/// The field's string, or `None` if it is empty.
pub(super) fn non_empty_text(field: &Field<'_>) -> Option<String> {
    Some(field.text().to_owned()).filter(|text| !text.is_empty())
}

/// Reads a `listen` value: a port, or `host:port`.
pub(super) fn read_listen<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> (String, Option<u16>) {
    match super::values::address(field.key, field.value()) {
        Ok((host, number)) => (host.to_owned(), checked_port(reader, field, number)),
        Err(reason) => {
            reader.error(field.position(), reason);
            (String::new(), None)
        }
    }
}

pub(super) fn port<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Option<u16> {
    match field.value() {
        Value::Integer(number) => checked_port(reader, field, *number),
        _ => field.unreachable_type(),
    }
}

/// Validates a port. 0 disables the listener and yields `None`. -1 lets the kernel choose.
fn checked_port<'a>(reader: &mut Reader<'a>, field: &Field<'a>, number: i64) -> Option<u16> {
    let port = match number {
        0 => return None,
        -1 => Some(0),
        number => u16::try_from(number).ok(),
    };
    if port.is_none() {
        let reason = format!("{}: the port must be -1 to 65535, not {number}", field.key);
        reader.error(field.position(), reason);
    }
    port
}

pub(super) fn read_advertise<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Option<HostPort> {
    let raw = non_empty_text(field)?;
    let parsed = HostPort::parse(&raw);
    if parsed.is_none() {
        let reason = format!(
            "invalid value {} for {}: expected host or host:port",
            quote_value(&raw),
            field.key
        );
        reader.error(field.position(), reason);
    }
    parsed
}
