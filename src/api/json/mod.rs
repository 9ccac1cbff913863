//! JSON by the rules of Go's `encoding/json`: what clients of nats-server send, and what they
//! expect. *Control path.*
//!
//! The field lists of the types are serde's derived ones. `read` adds the rules of Go's decoder to
//! them, [`write()`] those of its encoder.

mod base64_bytes;
mod read;
mod stamp;
mod values;

use serde::Serialize;
use serde_json::Value;
use trunkline_base::go_text::escape_html;
use trunkline_base::json_errors;

pub use base64_bytes::Base64Bytes;
pub use read::{UnknownFields, read};
pub use stamp::write_time;
pub use values::{Nanos, Time, WrittenTime, base64, is_default, read_time};

/// The JSON of an answer.
pub fn write(value: &impl Serialize) -> Vec<u8> {
    // Plain data can always be serialized.
    escape_html(serde_json::to_vec(value).unwrap_or_default())
}

/// Whether a request has options. nats-server ignores any other body of a request whose options may
/// all be left out.
pub fn has_options(body: &[u8]) -> bool {
    matches!(body.trim_ascii_start(), [b'{' | b'[', ..])
}

/// Whether a request that may not have options has none.
pub fn is_empty(body: &[u8]) -> bool {
    let is_empty_object = |value: Value| value.as_object().is_some_and(serde_json::Map::is_empty);
    body.is_empty() || json_errors::parse(body).is_ok_and(is_empty_object)
}

#[cfg(test)]
mod tests;
