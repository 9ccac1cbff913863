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
use trunkline_base::go_json::{OrderedJson, fold};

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
    Map(MapValue),
    /// Any other value. serde checks its type later.
    Other,
}

/// The value type of a map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MapValue {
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
pub(super) fn canonicalize(
    fields: Vec<(String, OrderedJson)>,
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
        "revocations" => Shape::Map(MapValue::Number),
        "mappings" => Shape::Map(MapValue::Objects),
        _ => Shape::Other,
    }
}

fn shape_in_limits(name: &str) -> Shape {
    match name {
        "tiered_limits" => Shape::Map(MapValue::Object),
        _ => Shape::Other,
    }
}

fn add_fields(
    object: &mut Map<String, Value>,
    fields: Vec<(String, OrderedJson)>,
    shape_of: fn(&str) -> Shape,
) -> Result<(), RejectReason> {
    for (key, raw) in fields {
        let name = fold(&key);
        let shape = shape_of(&name);
        let previous = object.remove(&name);
        let value = match raw {
            // `null` clears a list, a map or an optional object, and keeps any other previous
            // value.
            OrderedJson::Scalar(Value::Null) => previous.filter(|previous| {
                !previous.is_array()
                    && matches!(shape, Shape::Object | Shape::Limits | Shape::Other)
            }),
            raw => Some(read(raw, shape, previous)?),
        };
        object.extend(value.map(|value| (name, value)));
    }
    Ok(())
}

/// Normalizes a field's value, merging it with the `previous` value if the field is repeated.
fn read(raw: OrderedJson, shape: Shape, previous: Option<Value>) -> Result<Value, RejectReason> {
    let previous_type = previous.as_ref().map(discriminant);
    let mut object = match previous {
        Some(Value::Object(object)) => object,
        // For a repeated list of objects, Go would merge the fields of the old and the new
        // elements.
        Some(Value::Array(list)) if shape != Shape::Other || list.iter().any(Value::is_object) => {
            return Err("a list of objects is repeated");
        }
        _ => Map::new(),
    };

    let value = match (raw, shape) {
        (OrderedJson::Object(entries), Shape::Map(entry)) => {
            for (key, raw) in entries {
                object.insert(key, entry.read(raw)?);
            }
            Value::Object(object)
        }
        (OrderedJson::Object(fields), Shape::Object | Shape::OptionalObject | Shape::Other) => {
            add_fields(&mut object, fields, shape_of)?;
            Value::Object(object)
        }
        (OrderedJson::Object(fields), Shape::Limits) => {
            add_fields(&mut object, fields, shape_in_limits)?;
            Value::Object(object)
        }
        (OrderedJson::List(list), Shape::Objects | Shape::Other) => {
            let element_shape = match shape {
                Shape::Objects => Shape::Object,
                _ => Shape::Other,
            };
            let elements = list
                .into_iter()
                .map(|element| read(element, element_shape, None));
            Value::Array(elements.collect::<Result<_, _>>()?)
        }
        (OrderedJson::Scalar(value), Shape::Other) => value,
        _ => return Err(WRONG_TYPE),
    };

    // A repeated field must keep its type.
    if previous_type.is_none_or(|kind| kind == discriminant(&value)) {
        Ok(value)
    } else {
        Err(WRONG_TYPE)
    }
}

impl MapValue {
    /// Normalizes a map value. `null` yields an entry with the zero value.
    fn read(self, raw: OrderedJson) -> Result<Value, RejectReason> {
        let (shape, zero) = match self {
            MapValue::Number => (Shape::Other, Value::from(0)),
            MapValue::Object => (Shape::Object, Value::Object(Map::new())),
            MapValue::Objects => (Shape::Objects, Value::Array(Vec::new())),
        };
        match raw {
            OrderedJson::Scalar(Value::Null) => Ok(zero),
            raw => read(raw, shape, None),
        }
    }
}
