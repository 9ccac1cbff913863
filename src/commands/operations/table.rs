//! Prints JSON rows as a table. Every cell is sanitized, because clients choose most names.

use crate::output::{sanitize, show_line};
use jiff::Timestamp;
use serde_json::Value;
use unicode_width::UnicodeWidthStr;

/// A column's title, and the cell for a row.
pub(super) type Column = (&'static str, fn(&Value) -> String);

/// A JSON value without its quotes and brackets.
pub(super) fn text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Array(items) => items.iter().map(text).collect::<Vec<_>>().join(", "),
        other => other.to_string(),
    }
}

/// An RFC 3339 time, to the second.
pub(super) fn time(value: &Value) -> String {
    match text(value).parse::<Timestamp>() {
        Ok(time) => format!("{time:.0}"),
        Err(_) => text(value),
    }
}

/// The name of a row's account. In operator mode, `account` is only its key.
pub(super) fn account(row: &Value) -> String {
    match row.get("account_name") {
        Some(name) => text(name),
        None => text(&row["account"]),
    }
}

/// The stream, consumer or server that a row is about.
pub(super) fn resource(row: &Value) -> String {
    let mut names: Vec<String> = ["stream", "consumer", "about"]
        .iter()
        .map(|field| text(&row[field]))
        .collect();
    names.retain(|name| !name.is_empty());
    names.join(" / ")
}

pub(super) fn show_rows(columns: &[Column], rows: &[Value]) {
    let mut lines: Vec<Vec<String>> = Vec::new();
    lines.push(
        columns
            .iter()
            .map(|(title, _)| title.to_uppercase())
            .collect(),
    );
    for row in rows {
        lines.push(
            columns
                .iter()
                .map(|(_, cell)| sanitize(cell(row)))
                .collect(),
        );
    }

    let mut widths = vec![0; columns.len()];
    for cells in &lines {
        for (width, cell) in widths.iter_mut().zip(cells) {
            *width = cell.width().max(*width);
        }
    }

    for cells in lines {
        let mut line = String::new();
        for (width, cell) in widths.iter().zip(cells) {
            line += &cell;
            line += &" ".repeat(width - cell.width() + 2);
        }
        show_line(line.trim_end());
    }
}
