//! Deserializes JSON into types that derive `Deserialize`, following the rules of Go's
//! `json.Decoder`:
//!
//! - Field names are case-insensitive, and the last duplicate wins.
//! - `null` leaves a field at its zero value. So does a missing field, if the type is
//!   `#[serde(default)]`.
//! - A struct is an object, and an enum is a string.
//! - Errors use Go's wording and include the field's path, because tools show them to users. The Go
//!   type names come from `#[serde(rename)]`. Go's `int` is reported as `int64`.

use serde::de::value::StrDeserializer;
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, Error, IntoDeserializer, MapAccess, SeqAccess,
    Visitor,
};
use serde_json::{Map, Value};
use std::fmt;
use trunkline_base::go_text::go_quote;
use trunkline_base::json_errors;

/// How to handle fields that the target type does not have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnknownFields {
    /// Reject the request. This applies unless `jetstream { strict: false }` is set.
    Reject,
    Ignore,
}

/// Parses a request body. An empty body is treated as an empty object.
///
/// # Errors
/// Returns Go's error text for the first mistake.
#[inline(never)]
pub fn read<T: DeserializeOwned>(body: &[u8], unknown_fields: UnknownFields) -> Result<T, String> {
    let value = json_errors::parse_like_decoder(body)?;
    let reader = Reader {
        value: &value,
        path: JsonPath::Root(""),
        type_name: None,
        unknown_fields,
    };
    T::deserialize(reader).map_err(|DecodeError(text)| text)
}

/// A deserialization error, in Go's wording.
#[derive(Debug)]
struct DecodeError(String);

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for DecodeError {}

impl Error for DecodeError {
    fn custom<T: fmt::Display>(text: T) -> DecodeError {
        DecodeError(text.to_string())
    }
}

/// The path from the root of the document to a value.
#[derive(Clone, Copy)]
enum JsonPath<'a> {
    /// Holds the root type's name, which is known once `deserialize_struct` is called.
    Root(&'static str),
    Field(&'a JsonPath<'a>, &'a str),
    Item(&'a JsonPath<'a>, usize),
}

impl fmt::Display for JsonPath<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            JsonPath::Root(type_name) => f.write_str(type_name),
            JsonPath::Field(parent, name) => write!(f, "{parent}.{name}"),
            JsonPath::Item(parent, index) => write!(f, "{parent}.{index}"),
        }
    }
}

/// A deserializer for one value, which tracks its path for error messages.
#[derive(Clone, Copy)]
struct Reader<'de, 'p> {
    value: &'de Value,
    path: JsonPath<'p>,
    /// The Go name of the type, if it differs from that of the underlying primitive.
    type_name: Option<&'static str>,
    unknown_fields: UnknownFields,
}

impl<'de, 'p> Reader<'de, 'p> {
    fn child<'q>(self, value: &'de Value, path: JsonPath<'q>) -> Reader<'de, 'q> {
        Reader {
            value,
            path,
            type_name: None,
            unknown_fields: self.unknown_fields,
        }
    }

    /// Builds the error for a value that is not of type `type_name`.
    fn type_mismatch_error(self, type_name: &str) -> DecodeError {
        let found = match self.value {
            Value::Null => "null".to_owned(),
            Value::Bool(_) => "bool".to_owned(),
            Value::Number(number) if type_name.contains("int") => {
                format!("number {number}")
            }
            Value::Number(_) => "number".to_owned(),
            Value::String(_) => "string".to_owned(),
            Value::Array(_) => "array".to_owned(),
            Value::Object(_) => "object".to_owned(),
        };
        let target = match self.path {
            JsonPath::Root(_) => "Go value".to_owned(),
            JsonPath::Field(..) => format!("Go struct field {}", self.path),
            JsonPath::Item(..) => self.path.to_string(),
        };
        let type_name = self.type_name.unwrap_or(type_name);
        DecodeError(format!(
            "json: cannot unmarshal {found} into {target} of type {type_name}"
        ))
    }

    fn integer<T: TryFrom<i64> + TryFrom<u64> + Default>(
        self,
        type_name: &str,
    ) -> Result<T, DecodeError> {
        let number = match self.value {
            Value::Null => return Ok(T::default()),
            value => value
                .as_i64()
                .and_then(|number| T::try_from(number).ok())
                .or_else(|| value.as_u64().and_then(|number| T::try_from(number).ok())),
        };
        number.ok_or_else(|| self.type_mismatch_error(type_name))
    }

    fn text(self) -> Result<&'de str, DecodeError> {
        match self.value {
            Value::Null => Ok(""),
            Value::String(text) => Ok(text),
            _ => Err(self.type_mismatch_error("string")),
        }
    }

    /// Matches the fields of an object against `names`, and returns them under their canonical
    /// names.
    fn match_fields(
        self,
        object: &'de Map<String, Value>,
        names: &'static [&'static str],
    ) -> Result<Vec<(&'static str, &'de Value)>, DecodeError> {
        let mut fields: Vec<(&'static str, &Value)> = Vec::with_capacity(object.len());
        for (key, value) in object {
            let mut candidates = names.iter().copied();
            match candidates.find(|name| name.eq_ignore_ascii_case(key)) {
                // serde rejects duplicate fields, so only the last value is kept.
                Some(name) => match fields.iter_mut().find(|(existing, _)| *existing == name) {
                    Some(existing) => existing.1 = value,
                    None => fields.push((name, value)),
                },
                None if self.unknown_fields == UnknownFields::Reject => {
                    return Err(DecodeError(format!(
                        "json: unknown field {}",
                        go_quote(key)
                    )));
                }
                None => {}
            }
        }
        Ok(fields)
    }
}

/// Defines the `deserialize_*` method for each integer type.
macro_rules! integers {
    ($($method:ident, $visit:ident, $type_name:literal;)*) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
            visitor.$visit(self.integer($type_name)?)
        })*
    };
}

impl<'de> Deserializer<'de> for Reader<'de, '_> {
    type Error = DecodeError;

    integers! {
        deserialize_i8, visit_i8, "int8";
        deserialize_i16, visit_i16, "int16";
        deserialize_i32, visit_i32, "int32";
        deserialize_i64, visit_i64, "int64";
        deserialize_u8, visit_u8, "uint8";
        deserialize_u16, visit_u16, "uint16";
        deserialize_u32, visit_u32, "uint32";
        deserialize_u64, visit_u64, "uint64";
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        self.value.deserialize_any(visitor).map_err(Error::custom)
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        match self.value {
            Value::Null => visitor.visit_bool(false),
            Value::Bool(value) => visitor.visit_bool(*value),
            _ => Err(self.type_mismatch_error("bool")),
        }
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        visitor.visit_str(self.text()?)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        visitor.visit_str(self.text()?)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        match self.value {
            Value::Null => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        visitor.visit_newtype_struct(Reader {
            type_name: Some(name),
            ..self
        })
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        let items = match self.value {
            Value::Null => &[][..],
            Value::Array(items) => items,
            _ => return Err(self.type_mismatch_error("[]string")),
        };
        visitor.visit_seq(Items {
            reader: self,
            rest: items.iter().enumerate(),
        })
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        let fields = match self.value {
            Value::Null => Vec::new(),
            Value::Object(object) => object.iter().map(|(key, value)| (&**key, value)).collect(),
            _ => return Err(self.type_mismatch_error("map[string]string")),
        };
        visitor.visit_map(Fields::new(self, fields))
    }

    // A crate reuses the generic instantiations of its dependencies, unless they are inlinable. A
    // configuration's deserializer is thus compiled only once, for `config_readers`, even where the
    // configuration is a field of another type.
    #[inline(never)]
    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        let reader = match self.path {
            JsonPath::Root(_) => self.child(self.value, JsonPath::Root(name)),
            _ => self,
        };
        let fields = match self.value {
            Value::Null => Vec::new(),
            Value::Object(object) => reader.match_fields(object, names)?,
            _ => return Err(reader.type_mismatch_error(&format!("server.{name}"))),
        };
        visitor.visit_map(Fields::new(reader, fields))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        _variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        let invalid_variant = || match name {
            // The only nats-server enum with a custom error text.
            "StoreCompression" => DecodeError("unknown compression algorithm".to_owned()),
            _ => {
                let json = self.value.to_string();
                DecodeError(format!("can not unmarshal {}", go_quote(&json)))
            }
        };
        let text = self.value.as_str().ok_or_else(invalid_variant)?;
        let variant: StrDeserializer<'_, DecodeError> = text.into_deserializer();
        visitor.visit_enum(variant).map_err(|_| invalid_variant())
    }

    serde::forward_to_deserialize_any! {
        i128 u128 f32 f64 char bytes byte_buf unit unit_struct tuple tuple_struct identifier
        ignored_any
    }
}

/// Gives serde access to the items of an array.
struct Items<'de, 'p> {
    reader: Reader<'de, 'p>,
    rest: std::iter::Enumerate<std::slice::Iter<'de, Value>>,
}

impl<'de> SeqAccess<'de> for Items<'de, '_> {
    type Error = DecodeError;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, DecodeError> {
        let Some((index, value)) = self.rest.next() else {
            return Ok(None);
        };
        let path = JsonPath::Item(&self.reader.path, index);
        seed.deserialize(self.reader.child(value, path)).map(Some)
    }
}

/// Gives serde access to the fields of a struct or the entries of a map.
struct Fields<'de, 'p, 'k> {
    reader: Reader<'de, 'p>,
    rest: std::vec::IntoIter<(&'k str, &'de Value)>,
    current: Option<(&'k str, &'de Value)>,
}

impl<'de, 'p, 'k> Fields<'de, 'p, 'k> {
    fn new(reader: Reader<'de, 'p>, fields: Vec<(&'k str, &'de Value)>) -> Fields<'de, 'p, 'k> {
        Fields {
            reader,
            rest: fields.into_iter(),
            current: None,
        }
    }
}

impl<'de> MapAccess<'de> for Fields<'de, '_, '_> {
    type Error = DecodeError;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, DecodeError> {
        self.current = self.rest.next();
        let Some((name, _)) = self.current else {
            return Ok(None);
        };
        let name: StrDeserializer<'_, DecodeError> = name.into_deserializer();
        seed.deserialize(name).map(Some)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(
        &mut self,
        seed: V,
    ) -> Result<V::Value, DecodeError> {
        // serde always requests a key before its value.
        let (name, value) = self.current.unwrap_or(("", &Value::Null));
        let path = JsonPath::Field(&self.reader.path, name);
        seed.deserialize(self.reader.child(value, path))
    }
}
