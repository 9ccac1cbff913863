//! Explains which keys of a configuration the server's parser rejects or ignores, and why.
//!
//! The parser's own errors imitate those of Go's JSON decoder, because clients expect them, but
//! some do not name the offending key. This module needs no list of keys or types to do better. It
//! feeds each part of the configuration to the parser in isolation, and probes which other values
//! the parser accepts there.
//!
//! Keys are case-insensitive, but values are not. Of duplicate keys, only one is used, and a hint
//! says which. An unknown key is an error, or only a hint with `strict: false` in the `jetstream`
//! block.

use serde::Serialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use trunkline_base::json_errors;
use trunkline_jetstream::config_readers::ReadConfig;
use trunkline_jetstream::json::UnknownFields;

/// Maximum number of messages per definition. Users would not read more.
const MESSAGES_MAX: usize = 5;

/// One segment of the path to a value in a configuration.
#[derive(Clone, Copy, Debug)]
enum PathSegment<'a> {
    Key(&'a str),
    Item(usize),
}

/// Parses a configuration as the API does. Also returns hints about keys that have no effect.
///
/// # Errors
/// A description of the rejected keys.
pub(super) fn read<T: ReadConfig + Serialize>(
    text: &str,
    unknown: UnknownFields,
) -> Result<(T, Vec<String>), String> {
    let input = json_errors::parse_like_decoder(text.as_bytes())?;
    let mut messages = Vec::new();
    let config = T::read(text.as_bytes(), unknown).map_err(|go_error| {
        find_rejected::<T>(&input, &[], unknown, &mut messages);
        if messages.is_empty() {
            go_error
        } else {
            messages.join(" ")
        }
    })?;

    // The server ignores unknown keys. Parse again strictly, to warn about them.
    if unknown == UnknownFields::Ignore {
        find_rejected::<T>(&input, &[], UnknownFields::Reject, &mut messages);
    }

    let parsed = serde_json::to_value(&config).unwrap_or_default();
    find_duplicate_keys(&input, &parsed, &[], &mut messages);
    messages.truncate(MESSAGES_MAX);
    Ok((config, messages))
}

/// Adds a message for each innermost part of `value` that the parser rejects.
fn find_rejected<T: ReadConfig>(
    value: &Value,
    path: &[PathSegment<'_>],
    unknown: UnknownFields,
    messages: &mut Vec<String>,
) {
    if messages.len() >= MESSAGES_MAX || parse_error::<T>(value, path, unknown).is_none() {
        return;
    }

    let accepts_empty = |empty: Value| parse_error::<T>(&empty, path, unknown).is_none();
    match value {
        Value::Object(object) if accepts_empty(json!({})) => {
            for (key, part) in object {
                let path = extend_path(path, PathSegment::Key(key));
                find_rejected::<T>(part, &path, unknown, messages);
            }
        }
        Value::Array(items) if accepts_empty(json!([])) => {
            for (index, part) in items.iter().enumerate() {
                let path = extend_path(path, PathSegment::Item(index));
                find_rejected::<T>(part, &path, unknown, messages);
            }
        }
        _ => messages.push(describe_rejected::<T>(value, path)),
    }
}

/// Explains why the parser rejects `value` at `path`.
fn describe_rejected<T: ReadConfig>(value: &Value, path: &[PathSegment<'_>]) -> String {
    let name = format_path(path);
    if parse_error::<T>(value, path, UnknownFields::Ignore).is_none() {
        return format!("The server has no setting {name}.");
    }

    let input = value.to_string();
    let expected = expected_at::<T>(path);
    format!("{name} must be {expected}, not {input:.100}.")
}

/// Describes the values that the parser accepts at `path`.
fn expected_at<T: ReadConfig>(path: &[PathSegment<'_>]) -> String {
    let error_for = |sample: Value| parse_error::<T>(&sample, path, UnknownFields::Ignore);
    // A duration is recognized by the Go type that the parser's error names.
    if error_for(json!(true)).is_some_and(|text| text.ends_with("time.Duration")) {
        return "a whole number of nanoseconds, such as 30000000000 for 30 s".to_owned();
    }

    let samples = [
        (json!(true), "true or false"),
        (json!(i64::MIN), "a whole number"),
        (json!(-1), "a whole number up to 2147483647"),
        (json!(0), "a whole number from 0 on"),
        (json!([]), "a list in [ ]"),
        (json!({}), "an object in { }"),
        (json!("?"), "a text in quotes"),
        (
            json!("2030-01-31T12:00:00Z"),
            "a time such as \"2030-01-31T12:00:00Z\"",
        ),
    ];
    for (sample, description) in samples {
        if error_for(sample).is_none() {
            return description.to_owned();
        }
    }
    choices_at::<T>(path).unwrap_or_else(|| "another value".to_owned())
}

/// The variants of the enum at `path`, extracted from serde's error: ``unknown variant `?`,
/// expected `old` or `new` ``.
fn choices_at<T: ReadConfig>(path: &[PathSegment<'_>]) -> Option<String> {
    // serde's parser only knows the lowercase keys.
    let text = isolate(&json!("?"), path).to_lowercase();
    let error = serde_json::from_str::<T>(&text).err()?.to_string();
    let (_, expected) = error.split_once("expected")?;
    let names = expected.split('`').skip(1).step_by(2);
    let names = names.filter(|name| !name.is_empty());
    let quoted: Vec<String> = names.map(|name| format!("\"{name}\"")).collect();
    let (last, others) = quoted.split_last()?;
    Some(format!("{} or {last}", others.join(", ")))
}

/// Adds a message for each key that `input` contains in several spellings. `parsed` is the result
/// of parsing `input`.
fn find_duplicate_keys(
    input: &Value,
    parsed: &Value,
    path: &[PathSegment<'_>],
    messages: &mut Vec<String>,
) {
    for (index, item) in input.as_array().into_iter().flatten().enumerate() {
        let path = extend_path(path, PathSegment::Item(index));
        find_duplicate_keys(item, &parsed[index], &path, messages);
    }

    let mut spellings: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for (key, _) in input.as_object().into_iter().flatten() {
        let variants = spellings.entry(key.to_ascii_lowercase()).or_default();
        variants.push(key);
    }

    for (name, keys) in &spellings {
        let path = extend_path(path, PathSegment::Key(name));
        let value = &parsed[name];
        match keys[..] {
            [key] if !value.is_null() => find_duplicate_keys(&input[key], value, &path, messages),
            // Report a duplicate only if the parser merged the spellings. It keeps both for
            // metadata keys, which are case-sensitive.
            [first, second, ..] if parsed.get(first).is_none() || parsed.get(second).is_none() => {
                let name = format_path(&path);
                let value = value.to_string();
                let value = if value == "null" { "none" } else { &value };
                messages.push(format!(
                    "{name} is given both as \"{first:.100}\" and as \"{second:.100}\". \
                     The server takes {value:.100}."
                ));
            }
            _ => {}
        }
    }
}

/// The parser's error, if any, for a configuration that contains only this value.
fn parse_error<T: ReadConfig>(
    value: &Value,
    path: &[PathSegment<'_>],
    unknown: UnknownFields,
) -> Option<String> {
    T::read(isolate(value, path).as_bytes(), unknown).err()
}

/// The JSON of a configuration that contains only `value`, at `path`.
fn isolate(value: &Value, path: &[PathSegment<'_>]) -> String {
    let mut text = value.to_string();
    for segment in path.iter().rev() {
        text = match segment {
            PathSegment::Key(key) => format!("{{{}:{text}}}", Value::from(*key)),
            PathSegment::Item(_) => format!("[{text}]"),
        };
    }
    text
}

fn extend_path<'a>(path: &[PathSegment<'a>], segment: PathSegment<'a>) -> Vec<PathSegment<'a>> {
    [path, &[segment]].concat()
}

/// Formats a path like `sources[0].name`.
fn format_path(path: &[PathSegment<'_>]) -> String {
    let format_segment = |segment: &PathSegment<'_>| match segment {
        PathSegment::Key(key) => format!(".{key:.100}"),
        PathSegment::Item(index) => format!("[{index}]"),
    };
    let name: String = path.iter().map(format_segment).collect();
    let name = name.strip_prefix('.');
    name.unwrap_or("The configuration").to_owned()
}
