//! The fields in which two configurations of a stream or consumer differ.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;
use trunkline_base::failures::truncate_text;

/// Maximum number of changes in one event. Settings come before metadata keys.
const CHANGES_MAX: usize = 24;
/// Maximum size of a value as JSON. A larger one is replaced by the start of its text.
const VALUE_BYTES_MAX: usize = 512;

/// A changed setting. `Value::Null` means that it is not set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FieldChange {
    pub field: String,
    pub old: Value,
    pub new: Value,
}

/// A list of [`FieldChange`]s. It is kept as JSON text, because a tree of values takes ten times
/// the memory of its text.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes(Box<str>);

impl Changes {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn text(&self) -> &str {
        &self.0
    }

    pub fn to_vec(&self) -> Vec<FieldChange> {
        if self.is_empty() {
            return Vec::new();
        }
        serde_json::from_str(&self.0).expect("the text was serialized from this type")
    }
}

impl FromIterator<FieldChange> for Changes {
    fn from_iter<I: IntoIterator<Item = FieldChange>>(changes: I) -> Changes {
        let changes = Vec::from_iter(changes);
        if changes.is_empty() {
            return Changes::default();
        }
        Changes(json!(changes).to_string().into())
    }
}

impl Serialize for Changes {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.to_vec().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Changes {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Changes, D::Error> {
        Vec::deserialize(deserializer).map(Changes::from_iter)
    }
}

/// Compares two configurations by their JSON. Each metadata key is a field of its own, except for
/// the keys that the server maintains.
pub fn changed_fields<T: Serialize>(old: &T, new: &T) -> Changes {
    let mut old = into_object(serde_json::to_value(old).ok());
    let mut new = into_object(serde_json::to_value(new).ok());
    let mut old_metadata = into_object(old.remove("metadata"));
    let mut new_metadata = into_object(new.remove("metadata"));
    old_metadata.retain(|key, _| !key.starts_with("_nats."));
    new_metadata.retain(|key, _| !key.starts_with("_nats."));

    differences("", &old, &new)
        .chain(differences("metadata.", &old_metadata, &new_metadata))
        .take(CHANGES_MAX)
        .collect()
}

/// The settings of a new stream or consumer, except for its name and the settings that are off or
/// unlimited.
pub fn initial_fields<T: Serialize>(config: &T) -> Changes {
    let mut fields = into_object(serde_json::to_value(config).ok());
    let unset = [json!(false), json!(0), json!(-1), json!(""), json!({})];
    fields.retain(|name, value| !name.ends_with("name") && !unset.contains(value));
    changed_fields(&Map::new(), &fields)
}

fn into_object(value: Option<Value>) -> Map<String, Value> {
    match value {
        Some(Value::Object(fields)) => fields,
        _ => Map::new(),
    }
}

fn differences<'a>(
    prefix: &'a str,
    old: &'a Map<String, Value>,
    new: &'a Map<String, Value>,
) -> impl Iterator<Item = FieldChange> + 'a {
    let names: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    names.into_iter().filter_map(move |name| {
        let old = old.get(name).unwrap_or(&Value::Null);
        let new = new.get(name).unwrap_or(&Value::Null);
        (old != new).then(|| FieldChange {
            field: truncate_text(format!("{prefix}{name}")),
            old: shorten(old, new),
            new: shorten(new, old),
        })
    })
}

/// Limits the size of `value`. `other` is the same field in the other configuration. If either is a
/// long list, only the elements that `other` lacks are kept, followed by `"…"`, so that one removed
/// subject among hundreds still shows.
fn shorten(value: &Value, other: &Value) -> Value {
    let is_long = |value: &Value| value.to_string().len() > VALUE_BYTES_MAX;
    let value = match (value, other) {
        (Value::Array(elements), Value::Array(others)) if is_long(value) || is_long(other) => {
            let others: BTreeSet<String> = others.iter().map(Value::to_string).collect();
            let distinct = elements
                .iter()
                .filter(|element| !others.contains(&element.to_string()));
            distinct.cloned().chain(["…".into()]).collect()
        }
        _ => value.clone(),
    };
    if is_long(&value) {
        format!("{}…", truncate_text(value.to_string())).into()
    } else {
        value
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_and_metadata_keys_are_listed_with_both_values() {
        let old = json!({"max_msgs": -1, "name": "S", "metadata": {"_nats.level": "1", "a": "x"}});
        let new = json!({"max_msgs": 5, "name": "S", "metadata": {"_nats.level": "2"}});
        assert_eq!(
            json!(changed_fields(&old, &new)),
            json!([
                {"field": "max_msgs", "old": -1, "new": 5},
                {"field": "metadata.a", "old": "x", "new": null},
            ])
        );
    }

    #[test]
    fn a_long_list_shows_only_the_elements_that_differ() {
        let subjects = |count| Vec::from_iter((0..count).map(|it| format!("orders.{it}")));
        let old = json!({"subjects": subjects(500), "description": "é".repeat(4000)});
        let changes = changed_fields(&old, &json!({"subjects": subjects(499)})).to_vec();
        assert!(changes[0].old.to_string().len() <= VALUE_BYTES_MAX);
        assert_eq!(changes[1].old, json!(["orders.499", "…"]));
        assert_eq!(changes[1].new, json!(["…"]));
    }
}
