//! Normalizes the JSON of a JWT so that it is interpreted exactly as nats-server interprets it.
//!
//! Go decodes the fields of an object into a struct one at a time, which has these effects:
//! - Field names are case-insensitive. Map keys are data and keep their case.
//! - A repeated object is merged into the earlier one. A repeated string, number or list replaces
//!   it.
//! - `null` clears a list, a map or an optional object, and has no effect on other fields.
//!
//! Invariants
//! - The result has lowercase field names and no `null` fields.
//! - A JWT is rejected wherever our interpretation could differ from Go's.

use serde_json::{Map, Value};
use std::mem::discriminant;
use trunkline_base::go_json::{Written, fold};

/// The expected type of a claims field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Shape {
    Object,
    /// An object whose absence is significant.
    OptionalObject,
    Objects,
    /// An object in which `imports` and `exports` are numbers.
    Limits,
    /// A map: an object whose keys are data.
    Table(Entry),
    /// Any other value. serde checks its type later.
    Other,
}

/// The value type of a map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Entry {
    Number,
    Object,
    Objects,
}

/// The reason for rejecting a JWT. It never quotes the JWT.
type RejectReason = &'static str;

const WRONG_TYPE: RejectReason = "invalid type";

/// Normalizes the top-level fields of a JWT header or payload.
///
/// # Errors
/// If a value has the wrong type, or a repeated field is ambiguous.
pub(super) fn canonical(
    fields: Vec<(String, Written)>,
) -> Result<Map<String, Value>, RejectReason> {
    let mut object = Map::new();
    // At the top level, `sub` is the JWT's subject rather than a permissions object.
    add_fields(&mut object, fields, |_| Shape::Other)?;
    Ok(object)
}

/// The shape of a field within `nats`. Without this check, serde would accept a list in place of
/// any of these objects.
fn shape_of(name: &str) -> Shape {
    match name {
        "limits" => Shape::Limits,
        "pub" | "sub" | "default_permissions" | "authorization" | "template" => Shape::Object,
        "resp" | "trace" | "service_latency" => Shape::OptionalObject,
        "imports" | "exports" | "times" => Shape::Objects,
        "revocations" => Shape::Table(Entry::Number),
        "mappings" => Shape::Table(Entry::Objects),
        _ => Shape::Other,
    }
}

fn shape_in_limits(name: &str) -> Shape {
    match name {
        "tiered_limits" => Shape::Table(Entry::Object),
        _ => Shape::Other,
    }
}

fn add_fields(
    object: &mut Map<String, Value>,
    fields: Vec<(String, Written)>,
    shape_of: fn(&str) -> Shape,
) -> Result<(), RejectReason> {
    for (key, written) in fields {
        let name = fold(&key);
        let shape = shape_of(&name);
        let earlier = object.remove(&name);
        let value = match written {
            // `null` clears a list, a map or an optional object, and keeps any other previous
            // value.
            Written::Scalar(Value::Null) => earlier.filter(|earlier| {
                !earlier.is_array() && matches!(shape, Shape::Object | Shape::Limits | Shape::Other)
            }),
            written => Some(read(written, shape, earlier)?),
        };
        object.extend(value.map(|value| (name, value)));
    }
    Ok(())
}

/// Normalizes a field's value, merging it with the `earlier` value if the field is repeated.
fn read(written: Written, shape: Shape, earlier: Option<Value>) -> Result<Value, RejectReason> {
    let kind_before = earlier.as_ref().map(discriminant);
    let mut object = match earlier {
        Some(Value::Object(object)) => object,
        // For a repeated list of objects, Go would merge the fields of the old and the new
        // elements.
        Some(Value::Array(list)) if shape != Shape::Other || list.iter().any(Value::is_object) => {
            return Err("a list of objects is repeated");
        }
        _ => Map::new(),
    };
    let value = match (written, shape) {
        (Written::Object(entries), Shape::Table(entry)) => {
            for (key, written) in entries {
                object.insert(key, entry.read(written)?);
            }
            Value::Object(object)
        }
        (Written::Object(fields), Shape::Object | Shape::OptionalObject | Shape::Other) => {
            add_fields(&mut object, fields, shape_of)?;
            Value::Object(object)
        }
        (Written::Object(fields), Shape::Limits) => {
            add_fields(&mut object, fields, shape_in_limits)?;
            Value::Object(object)
        }
        (Written::List(list), Shape::Objects | Shape::Other) => {
            let of_elements = match shape {
                Shape::Objects => Shape::Object,
                _ => Shape::Other,
            };
            let elements = list.into_iter().map(|one| read(one, of_elements, None));
            Value::Array(elements.collect::<Result<_, _>>()?)
        }
        (Written::Scalar(value), Shape::Other) => value,
        _ => return Err(WRONG_TYPE),
    };
    if kind_before.is_none_or(|before| before == discriminant(&value)) {
        Ok(value)
    } else {
        Err(WRONG_TYPE)
    }
}

impl Entry {
    /// Normalizes a map value. `null` yields an entry with the zero value.
    fn read(self, written: Written) -> Result<Value, RejectReason> {
        let (shape, zero) = match self {
            Entry::Number => (Shape::Other, Value::from(0)),
            Entry::Object => (Shape::Object, Value::Object(Map::new())),
            Entry::Objects => (Shape::Objects, Value::Array(Vec::new())),
        };
        match written {
            Written::Scalar(Value::Null) => Ok(zero),
            written => read(written, shape, None),
        }
    }
}
