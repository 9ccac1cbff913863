//! Parsed values and their positions.
//!
//! *Control path.* No I/O. A variable's value is shared rather than copied. `expanded_bytes` and
//! `depth` let the parser count it towards its limits as if it were copied, which also bounds the
//! cost of any later walk of the tree.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use trunkline_base::cold::SortCold;

/// A position in one of the source files. Line and column are 1-based, and the column counts
/// characters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    pub(super) source: u16,
    pub line: u32,
    pub column: u32,
}

#[derive(Clone, Debug)]
pub enum Value {
    Text(Rc<str>),
    Boolean(bool),
    Integer(i64),
    Float(f64),
    /// A valid date of the form `2006-01-02T15:04:05Z`.
    Date(Rc<str>),
    List(Rc<List>),
    Map(Rc<Map>),
}

#[derive(Debug, Default)]
pub struct List {
    pub elements: Vec<(Position, Value)>,
    pub(super) expanded_bytes: usize,
    pub(super) depth: usize,
}

/// Entries by key. If a key is repeated, the last value wins, as in nats-server.
#[derive(Debug, Default)]
pub struct Map {
    pub(super) entries: BTreeMap<Rc<str>, MapEntry>,
    pub(super) expanded_bytes: usize,
    pub(super) depth: usize,
}

#[derive(Debug)]
pub struct MapEntry {
    /// The position of the key.
    pub position: Position,
    pub value: Value,
    /// Whether this entry replaced an earlier one with the same key.
    pub is_repeated: bool,
    /// Whether the value, or an element of it, is a number or boolean in a non-canonical spelling,
    /// such as `007`, `5k` or `NO`.
    pub is_noncanonical: bool,
    /// The entry's index in source order, across the whole document.
    pub(super) order: usize,
    /// Whether a `$NAME` refers to this entry. Such a key need not be an option.
    pub(super) is_referenced: Cell<bool>,
}

impl Map {
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The entries in the order in which they were written.
    pub fn in_order(&self) -> Vec<(&str, &MapEntry)> {
        let mut entries: Vec<_> = self
            .entries
            .iter()
            .map(|(key, entry)| (&**key, entry))
            .collect();
        entries.sort_cold_by_key(|(_, entry)| entry.order);
        entries
    }
}

impl MapEntry {
    /// Whether a `$NAME` refers to this entry.
    pub fn is_referenced(&self) -> bool {
        self.is_referenced.get()
    }
}

impl Value {
    /// The value's type for error messages, such as "a list".
    pub fn kind(&self) -> &'static str {
        match self {
            Value::Text(_) => "a text",
            Value::Boolean(_) => "a boolean",
            Value::Integer(_) => "a whole number",
            Value::Float(_) => "a number with a fraction",
            Value::Date(_) => "a date",
            Value::List(_) => "a list",
            Value::Map(_) => "a map",
        }
    }

    /// Whether this is a number or boolean whose canonical spelling differs from `source_text`.
    pub(super) fn is_noncanonical_in(&self, source_text: &[u8]) -> bool {
        let canonical = match self {
            Value::Boolean(value) => value.to_string(),
            Value::Integer(number) => number.to_string(),
            _ => return false,
        };
        !canonical.as_bytes().eq_ignore_ascii_case(source_text)
    }

    /// The approximate size in bytes with all variables expanded.
    pub(super) fn expanded_bytes(&self) -> usize {
        VALUE_OVERHEAD_BYTES
            + match self {
                Value::Text(text) | Value::Date(text) => text.len(),
                Value::Boolean(_) | Value::Integer(_) | Value::Float(_) => 0,
                Value::List(list) => list.expanded_bytes,
                Value::Map(map) => map.expanded_bytes,
            }
    }

    /// The nesting depth of maps and lists, counting this value.
    pub(super) fn depth(&self) -> usize {
        match self {
            Value::List(list) => list.depth,
            Value::Map(map) => map.depth,
            _ => 0,
        }
    }
}

/// The approximate overhead of a value in bytes, besides its text: its fields, its position and the
/// allocator's overhead.
pub(super) const VALUE_OVERHEAD_BYTES: usize = 64;
