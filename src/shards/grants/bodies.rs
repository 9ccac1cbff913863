//! Parses the body of a request that is forwarded unchanged. *Control path.*
//!
//! Invariant: the stream's server interprets the request exactly as the authorization check did.
//! nats-server folds the case of field names by Unicode rules and merges repeated fields, so bodies
//! with non-ASCII or repeated field names are rejected.

use super::{AuthResult, NotAllowed};
use serde::de::{
    Deserialize, DeserializeOwned, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor,
};
use serde_json::{Map, Value};
use std::collections::BTreeSet;
use std::fmt;
use trunkline_jetstream::errors::INVALID_JSON;
use trunkline_jetstream::json::{self, UnknownFields};

pub(super) fn parse_body<T: DeserializeOwned>(body: &[u8]) -> AuthResult<T> {
    let invalid = |reason: String| NotAllowed::Reject(INVALID_JSON.with(reason));
    let request = json::read(body, UnknownFields::Ignore).map_err(invalid)?;
    if !body.trim_ascii().is_empty() {
        serde_json::from_slice::<Unambiguous>(body)
            .map_err(|reason| invalid(reason.to_string()))?;
    }
    Ok(request)
}

/// Parses an optional request body.
pub(super) fn parse_optional_body<T: DeserializeOwned + Default>(body: &[u8]) -> AuthResult<T> {
    if json::has_options(body) {
        parse_body(body)
    } else {
        Ok(T::default())
    }
}

/// Replaces one field in a body that `parse_body` has accepted.
pub(super) fn with_field(body: &[u8], name: &str, value: Value) -> Vec<u8> {
    let mut fields: Map<String, Value> = serde_json::from_slice(body).unwrap_or_default();
    fields.retain(|key, _| !key.eq_ignore_ascii_case(name));
    fields.insert(name.to_owned(), value);
    json::write(&fields)
}

/// Deserializes any JSON whose field names are unambiguous.
struct Unambiguous;

impl<'de> Deserialize<'de> for Unambiguous {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Unambiguous, D::Error> {
        deserializer.deserialize_any(Unambiguous)
    }
}

impl<'de> Visitor<'de> for Unambiguous {
    type Value = Unambiguous;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("JSON")
    }

    fn visit_map<M: MapAccess<'de>>(self, mut map: M) -> Result<Unambiguous, M::Error> {
        let mut names = BTreeSet::new();
        while let Some(name) = map.next_key::<String>()? {
            if !name.is_ascii() || !names.insert(name.to_ascii_lowercase()) {
                let reason = format_args!("the field {name:.64} is repeated, or is not ASCII");
                return Err(Error::custom(reason));
            }
            // Metadata keys are arbitrary user text, and authorization does not read them.
            if name.eq_ignore_ascii_case("metadata") {
                _ = map.next_value::<IgnoredAny>()?;
            } else {
                _ = map.next_value::<Unambiguous>()?;
            }
        }
        Ok(self)
    }

    fn visit_seq<S: SeqAccess<'de>>(self, mut list: S) -> Result<Unambiguous, S::Error> {
        while list.next_element::<Unambiguous>()?.is_some() {}
        Ok(self)
    }

    fn visit_unit<E>(self) -> Result<Unambiguous, E> {
        Ok(self)
    }

    fn visit_bool<E>(self, _: bool) -> Result<Unambiguous, E> {
        Ok(self)
    }

    fn visit_i64<E>(self, _: i64) -> Result<Unambiguous, E> {
        Ok(self)
    }

    fn visit_u64<E>(self, _: u64) -> Result<Unambiguous, E> {
        Ok(self)
    }

    fn visit_f64<E>(self, _: f64) -> Result<Unambiguous, E> {
        Ok(self)
    }

    fn visit_str<E>(self, _: &str) -> Result<Unambiguous, E> {
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trunkline_jetstream::config::StreamConfig;

    #[test]
    fn a_body_with_two_readings_is_rejected() {
        for (body, is_read) in [
            (
                r#"{"Name":"a","metadata":{"é":"","É":""},"x":[null,1.5,-1,true]}"#,
                true,
            ),
            (r#"{"name":"a","NAME":"b"}"#, false),
            (r#"{"mirror":{"external":{}},"mirror":{"name":"a"}}"#, false),
            (r#"{"sources":[{"name":"a","name":null}]}"#, false),
            (r#"{"ſources":[{"name":"a"}]}"#, false),
        ] {
            assert_eq!(
                parse_body::<StreamConfig>(body.as_bytes()).is_ok(),
                is_read,
                "{body}"
            );
        }
    }
}
