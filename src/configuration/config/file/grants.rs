//! Parses the grants in permissions: `streams`, `buckets` and `object_stores`. *Control path.* No
//! I/O.

use super::values::wrong_type;
use super::{Field, Positioned, Reader};
use crate::config::language::{MapEntry, Value};
use crate::model::{AssetGrant, AssetKind, Right};
use std::collections::BTreeMap;

/// Reads one of the three maps, and records the location of each entry in `locations`.
pub(super) fn read<'a>(
    reader: &mut Reader<'a>,
    field: &Field<'a>,
    locations: &mut BTreeMap<String, String>,
) -> Vec<AssetGrant> {
    let kind = match field.name() {
        "streams" => AssetKind::Stream,
        "buckets" => AssetKind::Bucket,
        _ => AssetKind::ObjectStore,
    };

    let mut grants = Vec::new();
    for (name, entry) in field.map().in_order() {
        let rule = format!("{}.{name}", field.name());
        locations.insert(rule.clone(), reader.document.location(entry.position));
        if let (name_kind, asset_name) = AssetKind::from_stream_name(name)
            && name_kind == kind
            && asset_name != name
        {
            let noun = kind.noun();
            reader.warn(
                entry.position,
                format!(
                    "{name:?} is the stream of a {noun}: to grant that {noun}, write {asset_name}"
                ),
            );
        }

        for (right, patterns) in rights(reader, name, entry) {
            let grant = Right::from_name(right).and_then(|right| {
                let grant = AssetGrant {
                    kind,
                    name: name.to_owned(),
                    ignores_case: false,
                    right,
                    patterns,
                    rule: rule.clone(),
                };
                grant.check().map(|()| grant)
            });
            match grant {
                Ok(grant) => grants.push(grant),
                Err(reason) => reader.error(entry.position, reason),
            }
        }
    }
    grants
}

/// Reads the rights of one entry, each with the patterns that restrict it.
fn rights<'a>(
    reader: &mut Reader<'a>,
    name: &str,
    entry: &'a MapEntry,
) -> Vec<(&'a str, Vec<String>)> {
    let mut rights = Vec::new();
    let mut invalid_value = None;
    match &entry.value {
        Value::Text(right) => rights.push((&**right, Vec::new())),
        Value::List(list) => {
            for (_, element) in &list.elements {
                match element {
                    Value::Text(right) => rights.push((&**right, Vec::new())),
                    other => invalid_value = Some(other),
                }
            }
        }
        Value::Map(map) => {
            for child in reader.fields("grant", map) {
                rights.extend(patterns(reader, &child).map(|subjects| (child.name(), subjects)));
            }
        }
        other => invalid_value = Some(other),
    }

    if let Some(value) = invalid_value {
        let expected = "rights such as [read, write], or a map of rights to subjects";
        reader.error(entry.position, wrong_type(name, expected, value));
    }
    rights
}

/// Reads the patterns that restrict a right. Returns `None` if the right is not granted.
fn patterns<'a>(reader: &mut Reader<'a>, child: &Field<'a>) -> Option<Vec<String>> {
    if let Value::Boolean(is_granted) = child.value() {
        return is_granted.then(Vec::new);
    }
    let owned = |Positioned { value, .. }: Positioned<&str>| value.to_owned();
    let patterns: Vec<String> = reader.texts(child).into_iter().map(owned).collect();
    if patterns.is_empty() {
        let reason = format!(
            "{} is empty: name subjects, or write true or false",
            child.key
        );
        reader.error(child.position(), reason);
    }
    Some(patterns).filter(|patterns| !patterns.is_empty())
}
