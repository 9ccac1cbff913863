//! JSON that follows the rules of Go's `encoding/json`, which is what clients of nats-server send
//! and expect. *Control path.*
//!
//! Types use serde's derives for their fields. `read` adds the rules of Go's decoder, and
//! [`write()`] those of its encoder.

mod base64_bytes;
mod read;
mod timestamp;
mod values;

use serde::Serialize;
use serde_json::Value;
use trunkline_base::go_text::escape_html;
use trunkline_base::json_errors;

pub use base64_bytes::Base64Bytes;
pub use read::{UnknownFields, read};
pub use timestamp::write_time;
pub use values::{Nanos, OffsetTime, Time, base64, is_default, read_time};

/// Serializes a response, with Go's HTML escaping.
pub fn write(value: &impl Serialize) -> Vec<u8> {
    // Serializing plain data cannot fail.
    escape_html(serde_json::to_vec(value).unwrap_or_default())
}

/// Whether a request body looks like JSON options. If all options of a request are optional,
/// nats-server ignores any other body.
pub fn has_options(body: &[u8]) -> bool {
    matches!(body.trim_ascii_start(), [b'{' | b'[', ..])
}

/// Whether the body is empty or an empty object, as required of requests that take no options.
pub fn is_empty(body: &[u8]) -> bool {
    let is_empty_object = |value: Value| value.as_object().is_some_and(serde_json::Map::is_empty);
    body.is_empty() || json_errors::parse(body).is_ok_and(is_empty_object)
}

#[cfg(test)]
mod tests;
