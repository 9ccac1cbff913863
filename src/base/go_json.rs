//! JSON as Go's `encoding/json` reads it: keys are case-insensitive, and an object may repeat a
//! key.
//!
//! Other programs write their JSON for a Go parser. Ignoring a key that Go would read could drop a
//! restriction.

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::Value;
use std::fmt;

/// A JSON value whose objects keep all fields, including duplicates, in source order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Written {
    /// `null`, a boolean, a number or a string.
    Scalar(Value),
    List(Vec<Written>),
    Object(Vec<(String, Written)>),
}

/// Case-folds a key as Go does when matching field names. Two non-ASCII letters, the long s and the
/// Kelvin sign, fold to ASCII ones.
pub fn fold(key: &str) -> String {
    if key.is_ascii() {
        return key.to_ascii_lowercase();
    }
    let fold = |letter: char| match letter {
        '\u{17f}' => 's',
        '\u{212a}' => 'k',
        other => other.to_ascii_lowercase(),
    };
    key.chars().map(fold).collect()
}

impl From<Written> for Value {
    /// Keeps the case of keys. Among duplicate keys, the last wins.
    fn from(written: Written) -> Value {
        match written {
            Written::Scalar(value) => value,
            Written::List(list) => list.into_iter().map(Value::from).collect(),
            Written::Object(fields) => {
                let fields = fields.into_iter();
                Value::Object(fields.map(|(key, value)| (key, value.into())).collect())
            }
        }
    }
}

/// serde_json limits the nesting depth, which also bounds all recursion over an [`OrderedJson`].
impl<'de> Deserialize<'de> for Written {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Written, D::Error> {
        deserializer.deserialize_any(AnyValue)
    }
}

struct AnyValue;

impl<'de> Visitor<'de> for AnyValue {
    type Value = Written;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    fn visit_unit<E>(self) -> Result<Written, E> {
        Ok(Written::Scalar(Value::Null))
    }

    fn visit_bool<E>(self, value: bool) -> Result<Written, E> {
        Ok(Written::Scalar(value.into()))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Written, E> {
        Ok(Written::Scalar(value.into()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Written, E> {
        Ok(Written::Scalar(value.into()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Written, E> {
        Ok(Written::Scalar(value.into()))
    }

    fn visit_str<E>(self, value: &str) -> Result<Written, E> {
        Ok(Written::Scalar(value.into()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<Written, A::Error> {
        let mut list = Vec::new();
        while let Some(element) = elements.next_element()? {
            list.push(element);
        }
        Ok(Written::List(list))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Written, A::Error> {
        let mut fields = Vec::new();
        while let Some(field) = entries.next_entry()? {
            fields.push(field);
        }
        Ok(Written::Object(fields))
    }
}
