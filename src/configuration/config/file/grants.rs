//! Parses the grants in permissions: `streams`, `buckets` and `object_stores`. *Control path.* No
//! I/O.

use super::values::wrong_type;
use super::{Field, Positioned, Reader};
use crate::config::language::{MapEntry, Value};
use crate::model::{AssetGrant, AssetKind, Right};
use std::collections::BTreeMap;

/// Reads one of the three maps, and records the location of each entry in `places`.
pub(super) fn read<'a>(
    reader: &mut Reader<'a>,
    field: &Field<'a>,
    places: &mut BTreeMap<String, String>,
) -> Vec<AssetGrant> {
    let kind = match field.name() {
        "streams" => AssetKind::Stream,
        "buckets" => AssetKind::Bucket,
        _ => AssetKind::ObjectStore,
    };
    let mut grants = Vec::new();
    for (name, entry) in field.map().in_order() {
        let rule = format!("{}.{name}", field.name());
        places.insert(rule.clone(), reader.document.place(entry.position));
        if let (named, own) = AssetKind::of(name)
            && named == kind
            && own != name
        {
            let noun = kind.noun();
            reader.warn(
                entry.position,
                format!("{name:?} is the stream of a {noun}: to grant that {noun}, write {own}"),
            );
        }
        for (right, only) in rights(reader, name, entry) {
            let grant = Right::named(right).and_then(|right| {
                let grant = AssetGrant {
                    kind,
                    name: name.to_owned(),
                    ignores_case: false,
                    right,
                    only,
                    rule: rule.clone(),
                };
                grant.check().map(|()| grant)
            });
            match grant {
                Ok(grant) => grants.push(grant),
                Err(reason) => reader.fault(entry.position, reason),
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
    let mut misfit = None;
    match &entry.value {
        Value::Text(right) => rights.push((&**right, Vec::new())),
        Value::List(list) => {
            for (_, element) in &list.elements {
                match element {
                    Value::Text(right) => rights.push((&**right, Vec::new())),
                    other => misfit = Some(other),
                }
            }
        }
        Value::Map(map) => {
            for part in reader.parts("grant", map) {
                rights.extend(patterns(reader, &part).map(|only| (part.name(), only)));
            }
        }
        other => misfit = Some(other),
    }
    if let Some(value) = misfit {
        let expected = "rights such as [read, write], or a map of rights to subjects";
        reader.fault(entry.position, wrong_type(name, expected, value));
    }
    rights
}

/// Reads the patterns that restrict a right. Returns `None` if the right is not granted.
fn patterns<'a>(reader: &mut Reader<'a>, part: &Field<'a>) -> Option<Vec<String>> {
    if let Value::Boolean(is_given) = part.value() {
        return is_given.then(Vec::new);
    }
    let owned = |Positioned { value, .. }: Positioned<&str>| value.to_owned();
    let patterns: Vec<String> = reader.texts(part).into_iter().map(owned).collect();
    if patterns.is_empty() {
        let reason = format!(
            "{} is empty: name subjects, or write true or false",
            part.key
        );
        reader.fault(part.position(), reason);
    }
    Some(patterns).filter(|patterns| !patterns.is_empty())
}
