//! Parses the subject mappings of an account or of the server.
//!
//! *Control path.* No I/O. `subject::transform` defines which destinations are valid.

use super::values::wrong_type;
use super::{Field, Reader};
use crate::config::language::{Map, Position, Value};
use crate::config::quote_value;
use crate::model::{AccountFunctions, Destination, Mapping};
use trunkline_base::ids::AccountId;
use trunkline_base::subject::{self, Mappings};

/// Reads the top-level `mappings`, which belong to `$G`.
pub(super) fn read_top_level<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    let mappings = read(reader, field, "$G");
    reader.pending.accounts[AccountId::GLOBAL.index()].mappings = mappings;
}

/// Reads a map from source subjects to destinations.
pub(super) fn read<'a>(reader: &mut Reader<'a>, field: &Field<'a>, account: &str) -> Vec<Mapping> {
    let mut mappings = Vec::new();
    for (source, entry) in field.map().in_order() {
        let Some(destinations) = destinations(reader, source, entry.position, &entry.value) else {
            continue;
        };
        let mapping = Mapping {
            source: source.to_owned(),
            destinations,
        };
        let resolved = AccountFunctions::of_account(account).resolve_mapping(mapping);
        match resolved.and_then(|mapping| check(&mapping).map(|()| mapping)) {
            Ok(mapping) => mappings.push(mapping),
            Err(reason) => {
                let reason = format!("Error adding mapping for {}: {reason}", quote_value(source));
                reader.error(entry.position, reason);
            }
        }
    }
    mappings
}

/// Reads a subject, a map, or a list of maps. Returns `None` on error.
fn destinations<'a>(
    reader: &mut Reader<'a>,
    source: &str,
    position: Position,
    value: &'a Value,
) -> Option<Vec<Destination>> {
    match value {
        Value::Text(subject) => Some(vec![Destination {
            subject: (**subject).to_owned(),
            weight: 100,
            cluster: None,
        }]),
        Value::Map(map) => Some(vec![destination(reader, position, map)?]),
        Value::List(list) => {
            let maps = reader.maps(list, "a destination");
            let is_complete = maps.len() == list.elements.len();
            let parsed = maps
                .into_iter()
                .map(|map| destination(reader, map.position, map.value));
            // Collect first, so that the errors of all destinations are reported.
            let parsed: Vec<Option<Destination>> = parsed.collect();
            if !is_complete {
                return None;
            }
            parsed.into_iter().collect()
        }
        other => {
            let expected = "a subject, a map or a list of maps";
            reader.error(position, wrong_type(source, expected, other));
            None
        }
    }
}

fn destination<'a>(
    reader: &mut Reader<'a>,
    position: Position,
    map: &'a Map,
) -> Option<Destination> {
    let mut subject = "";
    let mut cluster = "";
    let mut parsed_weight = None;
    for child in reader.fields("destination", map) {
        match child.name() {
            "destination" => subject = child.text(),
            "weight" => parsed_weight = Some(weight(reader, &child)),
            "cluster" => cluster = child.text(),
            _ => child.unreachable_type(),
        }
    }

    // The outer `None` is a missing weight. The inner one is an invalid weight, which was already
    // reported.
    let Some(weight) = parsed_weight else {
        let reason = format!(
            "Missing weight for mapping destination {}",
            quote_value(subject)
        );
        reader.error(position, reason);
        return None;
    };

    Some(Destination {
        subject: subject.to_owned(),
        weight: weight?,
        cluster: (!cluster.is_empty()).then(|| cluster.to_owned()),
    })
}

/// Reads a weight from 0 to 100, as a number or as a string with an optional `%`.
fn weight<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Option<u8> {
    let (number, raw) = match field.value() {
        Value::Integer(number) => (Some(*number), number.to_string()),
        Value::Text(text) => {
            let digits = text.strip_suffix('%').unwrap_or(text);
            (digits.parse().ok(), quote_value(text))
        }
        _ => field.unreachable_type(),
    };
    let weight = number
        .and_then(|number| u8::try_from(number).ok())
        .filter(|weight| *weight <= 100);
    if weight.is_none() {
        let reason = format!("Invalid weight {raw} for mapping destination: it must be 0 to 100");
        reader.error(field.position(), reason);
    }
    weight
}

fn check(mapping: &Mapping) -> Result<(), String> {
    if mapping
        .destinations
        .iter()
        .any(|destination| destination.subject.is_empty())
    {
        return Err("a destination is missing".to_owned());
    }
    let destinations: Vec<subject::Destination<'_>> = mapping
        .destinations
        .iter()
        .map(|destination| subject::Destination {
            subject: &destination.subject,
            weight: destination.weight,
            cluster: destination.cluster.as_deref(),
        })
        .collect();
    Mappings::default()
        .add(&mapping.source, &destinations, None)
        .map_err(|error| error.to_string())
}
