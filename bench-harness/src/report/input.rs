//! Reads a JSON file with one run, one comparison or one sweep.
//!
//! A file with a different schema is rejected entirely, because its fields may have a different
//! meaning.

use super::ReportError;
use crate::compare::ratios::ratios;
use crate::record::{Comparison, Record, SCHEMA, Scaling, Sweep};
use serde_json::Value;
use std::fs;
use std::path::{Path, PathBuf};

#[derive(Debug, Clone)]
pub struct Input {
    /// For error texts, and for the labels of several runs on one server.
    pub path: PathBuf,
    pub content: Content,
}

#[derive(Debug, Clone)]
pub enum Content {
    Run(Box<Record>),
    Comparison(Box<Comparison>),
    Sweep(Box<Sweep>),
    Scaling(Box<Scaling>),
}

impl Input {
    pub fn read(path: &Path) -> Result<Input, ReportError> {
        let text = fs::read_to_string(path).map_err(|error| ReportError::Read {
            path: path.to_owned(),
            error,
        })?;
        Input::parse(path, &text)
    }

    pub fn parse(path: &Path, text: &str) -> Result<Input, ReportError> {
        let parse_error = |error| ReportError::Parse {
            path: path.to_owned(),
            error,
        };
        let text = text.trim_start_matches('\u{feff}');
        // This first pass only detects the kind of file and its schema. The typed pass below parses
        // the text again, not `value`, because only errors from text have a line and a column.
        let value: Value = serde_json::from_str(text).map_err(parse_error)?;
        let content = if value.get("cases").is_some() {
            check_schema(path, &value)?;
            for record in nested_records(&value) {
                check_schema(path, record)?;
            }
            let mut comparison: Box<Comparison> =
                serde_json::from_str(text).map_err(parse_error)?;
            add_intervals(&mut comparison);
            Content::Comparison(comparison)
        } else if value.get("sweep").is_some() {
            check_schema(path, &value)?;
            Content::Sweep(serde_json::from_str(text).map_err(parse_error)?)
        } else if value.get("scaling").is_some() {
            check_schema(path, &value)?;
            Content::Scaling(serde_json::from_str(text).map_err(parse_error)?)
        } else if value.get("scenario").is_some() {
            check_schema(path, &value)?;
            Content::Run(serde_json::from_str(text).map_err(parse_error)?)
        } else {
            return Err(ReportError::UnknownFormat {
                path: path.to_owned(),
            });
        };
        Ok(Input {
            path: path.to_owned(),
            content,
        })
    }
}

/// Recomputes the ratios that lack confidence intervals, as in files from before version 0.7.
fn add_intervals(comparison: &mut Comparison) {
    let first = comparison.servers.first().map_or("", String::as_str);
    for case in &mut comparison.cases {
        for (other, recorded) in &mut case.ratios {
            if recorded
                .delivered_per_s
                .is_none_or(|spread| spread.interval.is_none())
                && case.rounds.len() > 1
            {
                *recorded = ratios(&case.rounds, first, other, 1);
            }
        }
    }
}

/// Rejects a schema other than the current one. A missing schema is accepted here, because typed
/// deserialization reports it later as a missing field.
fn check_schema(path: &Path, value: &Value) -> Result<(), ReportError> {
    match value.get("schema") {
        Some(found) if found.as_u64() != Some(u64::from(SCHEMA)) => Err(ReportError::Schema {
            path: path.to_owned(),
            found: found.clone(),
        }),
        _ => Ok(()),
    }
}

/// The records inside a comparison. Missing or malformed fields are skipped here, and reported by
/// typed deserialization.
fn nested_records(comparison: &Value) -> impl Iterator<Item = &Value> {
    array_field(comparison, "cases")
        .iter()
        .flat_map(|case| array_field(case, "rounds"))
        .flat_map(|round| array_field(round, "records"))
}

fn array_field<'a>(value: &'a Value, name: &str) -> &'a [Value] {
    match value.get(name) {
        Some(Value::Array(items)) => items,
        _ => &[],
    }
}
