//! Explains which keys of a configuration the server's parser rejects or ignores, and why.
//!
//! The parser's own errors imitate those of Go's JSON decoder, because clients expect them, but
//! some do not name the offending key. This module needs no list of keys or types to do better. It
//! feeds each part of the configuration to the parser in isolation, and probes which other values
//! the parser accepts there.

use serde::Serialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use trunkline_base::json_errors;
use trunkline_jetstream::config_readers::ReadConfig;
use trunkline_jetstream::json::UnknownFields;

/// Maximum number of messages per definition. Users would not read more.
const SENTENCES_MAX: usize = 5;

/// One segment of the path to a value in a configuration.
#[derive(Clone, Copy, Debug)]
enum Step<'a> {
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
    let given = json_errors::decode(text.as_bytes())?;
    let mut sentences = Vec::new();
    let config = T::read(text.as_bytes(), unknown).map_err(|in_gos_words| {
        find_rejected::<T>(&given, &[], unknown, &mut sentences);
        if sentences.is_empty() {
            in_gos_words
        } else {
            sentences.join(" ")
        }
    })?;
    // The server ignores unknown keys. Parse again strictly, to warn about them.
    if unknown == UnknownFields::Ignore {
        find_rejected::<T>(&given, &[], UnknownFields::Refuse, &mut sentences);
    }
    let taken = serde_json::to_value(&config).unwrap_or_default();
    find_repeated(&given, &taken, &[], &mut sentences);
    sentences.truncate(SENTENCES_MAX);
    Ok((config, sentences))
}

/// Adds a message for each innermost part of `value` that the parser rejects.
fn find_rejected<T: ReadConfig>(
    value: &Value,
    path: &[Step<'_>],
    unknown: UnknownFields,
    sentences: &mut Vec<String>,
) {
    if sentences.len() >= SENTENCES_MAX || refusal::<T>(value, path, unknown).is_none() {
        return;
    }
    let takes = |empty: Value| refusal::<T>(&empty, path, unknown).is_none();
    match value {
        Value::Object(object) if takes(json!({})) => {
            for (key, part) in object {
                find_rejected::<T>(part, &then(path, Step::Key(key)), unknown, sentences);
            }
        }
        Value::Array(items) if takes(json!([])) => {
            for (index, part) in items.iter().enumerate() {
                find_rejected::<T>(part, &then(path, Step::Item(index)), unknown, sentences);
            }
        }
        _ if refusal::<T>(value, path, UnknownFields::Ignore).is_none() => {
            sentences.push(format!("The server has no setting {}.", name_of(path)));
        }
        _ => {
            let name = name_of(path);
            let given = value.to_string();
            let wanted = expected_at::<T>(path);
            sentences.push(format!("{name} must be {wanted}, not {given:.100}."));
        }
    }
}

/// Describes the values that the parser accepts at `path`.
fn expected_at<T: ReadConfig>(path: &[Step<'_>]) -> String {
    let refusal = |sample: Value| refusal::<T>(&sample, path, UnknownFields::Ignore);
    // A duration is recognized by the Go type that the parser's error names.
    if refusal(json!(true)).is_some_and(|text| text.ends_with("time.Duration")) {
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
    let mut samples = samples.into_iter();
    let fitting = samples.find_map(|(sample, words)| refusal(sample).is_none().then_some(words));
    (fitting.map(str::to_owned))
        .or_else(|| choices_at::<T>(path))
        .unwrap_or_else(|| "another value".to_owned())
}

/// The variants of the enum at `path`, extracted from serde's error: ``unknown variant `?`,
/// expected `old` or `new` ``.
fn choices_at<T: ReadConfig>(path: &[Step<'_>]) -> Option<String> {
    // serde's parser only knows the lowercase keys.
    let text = alone(&json!("?"), path).to_lowercase();
    let error = serde_json::from_str::<T>(&text).err()?.to_string();
    let (_, expected) = error.split_once("expected")?;
    let names = expected.split('`').skip(1).step_by(2);
    let names = names.filter(|name| !name.is_empty());
    let quoted: Vec<String> = names.map(|name| format!("\"{name}\"")).collect();
    let (last, others) = quoted.split_last()?;
    Some(format!("{} or {last}", others.join(", ")))
}

/// Adds a message for each key that `given` contains in several spellings. `taken` is the result of
/// parsing `given`.
fn find_repeated(given: &Value, taken: &Value, path: &[Step<'_>], sentences: &mut Vec<String>) {
    for (index, item) in given.as_array().into_iter().flatten().enumerate() {
        let path = then(path, Step::Item(index));
        find_repeated(item, &taken[index], &path, sentences);
    }
    let mut spellings: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for (key, _) in given.as_object().into_iter().flatten() {
        let same = spellings.entry(key.to_ascii_lowercase()).or_default();
        same.push(key);
    }
    for (name, keys) in &spellings {
        let path = then(path, Step::Key(name));
        let value = &taken[name];
        match keys[..] {
            [key] if !value.is_null() => find_repeated(&given[key], value, &path, sentences),
            // Report a duplicate only if the parser merged the spellings. It keeps both for
            // metadata keys, which are case-sensitive.
            [one, other, ..] if taken.get(one).is_none() || taken.get(other).is_none() => {
                let name = name_of(&path);
                let value = value.to_string();
                let value = if value == "null" { "none" } else { &value };
                sentences.push(format!(
                    "{name} is given both as \"{one:.100}\" and as \"{other:.100}\". \
                     The server takes {value:.100}."
                ));
            }
            _ => {}
        }
    }
}

/// The parser's error, if any, for a configuration that contains only this value.
fn refusal<T: ReadConfig>(
    value: &Value,
    path: &[Step<'_>],
    unknown: UnknownFields,
) -> Option<String> {
    T::read(alone(value, path).as_bytes(), unknown).err()
}

/// The JSON of a configuration that contains only `value`, at `path`.
fn alone(value: &Value, path: &[Step<'_>]) -> String {
    let wrap = |inner: String, step: &Step<'_>| match step {
        Step::Key(key) => format!("{{{}:{inner}}}", Value::from(*key)),
        Step::Item(_) => format!("[{inner}]"),
    };
    path.iter().rev().fold(value.to_string(), wrap)
}

fn then<'a>(path: &[Step<'a>], step: Step<'a>) -> Vec<Step<'a>> {
    [path, &[step]].concat()
}

/// Formats a path like `sources[0].name`.
fn name_of(path: &[Step<'_>]) -> String {
    let written = |step: &Step<'_>| match step {
        Step::Key(key) => format!(".{key:.100}"),
        Step::Item(index) => format!("[{index}]"),
    };
    let name: String = path.iter().map(written).collect();
    let name = name.strip_prefix('.');
    name.unwrap_or("The configuration").to_owned()
}
