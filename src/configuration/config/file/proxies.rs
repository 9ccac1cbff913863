//! Reads the trusted proxies.
//!
//! *Control path.* No I/O.

use super::{Field, Positioned, Reader};
use crate::config::language::Map;

pub(super) fn read<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    for part in reader.parts("proxies", field.map()) {
        match part.name() {
            "trusted" => reader.draft.options.trusted_proxies = trusted(reader, &part),
            _ => part.unreachable_type(),
        }
    }
}

fn trusted<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Vec<String> {
    let mut keys = Vec::new();
    for Positioned { position, value } in reader.maps(field.list(), "a trusted proxy") {
        match key(reader, value) {
            Some(key) => keys.push(key),
            // nats-server has this error too, but only at startup.
            None => reader.fault(position, "a trusted proxy needs a key"),
        }
    }
    keys
}

fn key<'a>(reader: &mut Reader<'a>, map: &'a Map) -> Option<String> {
    let mut key = None;
    for part in reader.parts("proxy", map) {
        match part.name() {
            "key" => {
                let text = part.text();
                if nkeys::from_public_key(text).is_err() {
                    let reason = format!("invalid proxy key {}", crate::config::shown(text));
                    reader.fault(part.position(), reason);
                }
                key = Some(text.to_owned());
            }
            _ => part.unreachable_type(),
        }
    }
    key
}
