//! Reads the tags and the metadata of the server.
//!
//! *Control path.* No I/O.

use super::values::wrong_type;
use super::{Field, Reader};
use crate::config::language::Value;

/// Reads `server_tags`.
pub(super) fn tags<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    for tag in reader.texts(field) {
        reader.builder.options.labels.add_tag(tag.value);
    }
}

/// Reads `server_metadata`.
pub(super) fn metadata<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    for (name, entry) in field.map().in_order() {
        if let Value::Text(text) = &entry.value {
            let metadata = &mut reader.builder.options.labels.metadata;
            metadata.insert(name.to_owned(), text.to_string());
        } else {
            let reason = wrong_type(name, "a text", &entry.value);
            reader.error(entry.position, reason);
        }
    }
}
