//! Reads the trusted proxies.
//!
//! *Control path.* No I/O.

use super::{Field, Positioned, Reader};
use crate::config::language::Map;

pub(super) fn read<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    for child in reader.fields("proxies", field.map()) {
        match child.name() {
            "trusted" => reader.builder.options.trusted_proxies = trusted(reader, &child),
            _ => child.unreachable_type(),
        }
    }
}

fn trusted<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Vec<String> {
    let mut keys = Vec::new();
    for Positioned { position, value } in reader.maps(field.list(), "a trusted proxy") {
        match key(reader, value) {
            Some(key) => keys.push(key),
            // nats-server has this error too, but only at startup.
            None => reader.error(position, "a trusted proxy needs a key"),
        }
    }
    keys
}

fn key<'a>(reader: &mut Reader<'a>, map: &'a Map) -> Option<String> {
    let mut key = None;
    for child in reader.fields("proxy", map) {
        match child.name() {
            "key" => {
                let text = child.text();
                if nkeys::from_public_key(text).is_err() {
                    let reason = format!("invalid proxy key {}", crate::config::quote_value(text));
                    reader.error(child.position(), reason);
                }
                key = Some(text.to_owned());
            }
            _ => child.unreachable_type(),
        }
    }
    key
}
