//! Brings the JSON of a token into one form, which says what nats-server reads in it.
//!
//! Go decodes each field of an object into a struct, one after the other. So:
//! - The case of a field's name does not matter. The keys of a table are data, and keep theirs.
//! - A repeated object adds to the earlier one. A repeated text, number or list replaces it.
//! - `null` empties a list, a table or an optional object, and changes nothing else.
//!
//! Invariants
//! - The result has names in lower case, and no field with `null`.
//! - Where this reading could differ from Go's, the token is refused.

use serde_json::{Map, Value};
use std::mem::discriminant;
use trunkline_base::go_json::{Written, fold};

/// What a field of the claims holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Shape {
    Object,
    /// An object whose absence has a meaning.
    OptionalObject,
    Objects,
    /// An object in which `imports` and `exports` are numbers.
    Limits,
    /// An object whose keys are data.
    Table(Entry),
    /// serde checks its type.
    Other,
}

/// What the entries of a table hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Entry {
    Number,
    Object,
    Objects,
}

/// Why a token is refused. The text quotes nothing of it.
type Fault = &'static str;

const WRONG_TYPE: Fault = "invalid type";

/// The fields of a header, or of claims.
///
/// # Errors
/// If a value has the wrong type, or a repeated field has no clear meaning.
pub(super) fn canonical(fields: Vec<(String, Written)>) -> Result<Map<String, Value>, Fault> {
    let mut object = Map::new();
    // At the top, `sub` is the subject of the token.
    add_fields(&mut object, fields, |_| Shape::Other)?;
    Ok(object)
}

/// The shape of a field within `nats`. serde would take a list for any of these objects.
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
) -> Result<(), Fault> {
    for (key, written) in fields {
        let name = fold(&key);
        let shape = shape_of(&name);
        let earlier = object.remove(&name);
        let value = match written {
            Written::Scalar(Value::Null) => earlier.filter(|earlier| {
                !earlier.is_array() && matches!(shape, Shape::Object | Shape::Limits | Shape::Other)
            }),
            written => Some(read(written, shape, earlier)?),
        };
        object.extend(value.map(|value| (name, value)));
    }
    Ok(())
}

/// The value of a field, which may have had an `earlier` one.
fn read(written: Written, shape: Shape, earlier: Option<Value>) -> Result<Value, Fault> {
    let kind_before = earlier.as_ref().map(discriminant);
    let mut object = match earlier {
        Some(Value::Object(object)) => object,
        // Go would mix the fields of the old and the new elements.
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
    /// An entry with `null` exists, and has the value zero.
    fn read(self, written: Written) -> Result<Value, Fault> {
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
