//! Serializes a list of subjects as a plain string if it has one element, and reads both forms.

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

#[derive(Deserialize)]
#[serde(untagged, expecting = "write a subject, or a list of subjects")]
enum OneOrMany {
    One(String),
    Many(Vec<String>),
}

pub(super) fn serialize<S: Serializer>(names: &[String], serializer: S) -> Result<S::Ok, S::Error> {
    match names {
        [name] => name.serialize(serializer),
        _ => names.serialize(serializer),
    }
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<String>, D::Error> {
    match OneOrMany::deserialize(deserializer)? {
        OneOrMany::One(name) => Ok(vec![name]),
        OneOrMany::Many(names) if names.is_empty() => {
            Err(de::Error::custom("the list needs at least one subject"))
        }
        OneOrMany::Many(names) => Ok(names),
    }
}
