//! Parses the values of scalar options.
//!
//! *Control path.* No I/O. Blocks are parsed by the sibling modules.

use super::unused::no_effect_reason;
use super::{Field, Reader};
use crate::config::duration::{GoDuration, parse_duration_with_unit};
use crate::config::finish::UNIX_PREFIX;
use crate::config::language::{MapEntry, Value};
use crate::config::quote_value;
use crate::config::size::{advice_for_fraction, parse_size};
use crate::config::table::{
    BareNumber, IgnoredType, OptionKind, Row, ValueError, format_duration_range, format_range,
};
use std::time::Duration;
use trunkline_base::go_text::go_quote;

impl Reader<'_> {
    /// Reads a value of the option `row`. `key` is the spelling used in the file.
    pub(super) fn read_value(
        &mut self,
        row: &'static Row,
        key: &str,
        entry: &MapEntry,
    ) -> Result<(), String> {
        let builder = &mut self.builder;
        let result = match (&row.kind, &entry.value) {
            (OptionKind::Text(set), Value::Text(text)) => {
                set(builder, text).map_err(ValueError::from)
            }
            (OptionKind::Text(_), other) => return Err(wrong_type(key, "a text", other)),
            (OptionKind::Switch(set), Value::Boolean(enabled)) => {
                set(builder, *enabled).map_err(ValueError::from)
            }
            (OptionKind::Switch(_), other) => return Err(wrong_type(key, "true or false", other)),
            // Clamp an oversized `max_control_line` instead of failing. The clamped limit rejects
            // only lines that no client library writes.
            (OptionKind::Size(range, zero_meaning, set), Value::Integer(number))
                if row.name() == "max_control_line" && number > range.end() =>
            {
                let max = *range.end();
                let result = row.set_number(builder, range, *zero_meaning, *set, max);
                self.warn_no_effect(
                    entry.position,
                    &format!("{key} above {max}"),
                    "no line may be longer",
                );
                result
            }
            (OptionKind::Integer(range, zero_meaning, set), Value::Integer(number))
            | (OptionKind::Size(range, zero_meaning, set), Value::Integer(number)) => {
                row.set_number(builder, range, *zero_meaning, *set, *number)
            }
            (OptionKind::Integer(range, ..), other) => {
                let expected = format!("a whole number, {}", format_range(range));
                return Err(wrong_type(key, &expected, other));
            }
            (OptionKind::Size(range, ..), other) => {
                let expected = format!("a size such as 512k or 8MB, {}", format_range(range));
                return Err(wrong_type(key, &expected, other));
            }
            (OptionKind::Span(range, set), value) => {
                let Some(duration) = self.convert_duration(row, key, entry, value)? else {
                    let expected = format!(
                        "a duration such as \"2m\", {}",
                        format_duration_range(range)
                    );
                    return Err(wrong_type(key, &expected, value));
                };
                row.set_duration(&mut self.builder, range, *set, duration)
            }
            (OptionKind::Address(_, set), Value::Text(text))
                if row.name() == "listen" && text.starts_with(UNIX_PREFIX) =>
            {
                set(builder, text, 0).map_err(ValueError::from)
            }
            (OptionKind::Address(ports, set), value) => {
                let (host, port) = address(key, value)?;
                if !ports.contains(&port) {
                    let range = format_range(ports);
                    return Err(format!("{key}: the port must be {range}, not {port}"));
                }
                set(builder, host, port).map_err(ValueError::from)
            }
            (OptionKind::Unsupported { takes_value: false }, Value::Boolean(false))
            | (OptionKind::Ignored(IgnoredType::Integer), Value::Integer(0)) => Ok(()),
            (OptionKind::Unsupported { .. }, value) => no_effect_reason(row.name(), value)
                .map(|reason| self.warn_no_effect(entry.position, key, reason))
                .ok_or(ValueError::Unsupported),
            (OptionKind::Replaced { .. }, Value::Boolean(false)) => Ok(()),
            (OptionKind::Replaced { .. }, Value::Text(text)) if text.is_empty() => Ok(()),
            (OptionKind::Replaced { .. }, _) => Err(ValueError::Replaced(row.help)),
            (OptionKind::Ignored(expected), value) => {
                let expected_type = match (expected, value) {
                    (IgnoredType::Boolean, Value::Boolean(_))
                    | (IgnoredType::Integer, Value::Integer(_))
                    | (IgnoredType::Size, Value::Integer(_) | Value::Text(_))
                    | (IgnoredType::Map, Value::Map(_))
                    | (IgnoredType::Text, Value::Text(_)) => {
                        self.warn_no_effect(entry.position, key, row.help);
                        return Ok(());
                    }
                    (IgnoredType::Boolean, _) => "true or false",
                    (IgnoredType::Integer, _) => "a whole number",
                    (IgnoredType::Size, _) => "a size such as 512k or 8MB",
                    (IgnoredType::Text, _) => "a text",
                    (IgnoredType::Map, _) => "a map",
                };
                return Err(wrong_type(key, expected_type, value));
            }
            (OptionKind::Request(_), _) => unreachable!("{key}: requests have no keys (tested)"),
            (OptionKind::Password(_) | OptionKind::Block(..) | OptionKind::Part(_), _) => {
                unreachable!("{key}: it has a reader")
            }
        };

        result.map_err(|error| match error {
            ValueError::Unsupported if row.name().contains("ocsp") => format!(
                "{key} is not supported yet: to reject revoked certificates, set crl_file in the tls block"
            ),
            ValueError::Unsupported => format!("{key} is not supported yet"),
            ValueError::Replaced(replacement) => format!("{key} is not supported: {replacement}"),
            ValueError::Invalid(reason) => {
                let value = display_value(&entry.value);
                format!("invalid value {value} for {key}: {reason}")
            }
            ValueError::NotABoolean => wrong_type(key, "true or false", &entry.value),
        })
    }

    /// Reads a duration field of a block. On error, reports it and returns zero.
    pub(super) fn read_duration_field(&mut self, field: &Field<'_>) -> Duration {
        match self.convert_duration(field.row, field.key, field.entry, field.value()) {
            Ok(duration) => duration.unwrap_or_default(),
            Err(reason) => {
                self.error(field.position(), reason);
                Duration::ZERO
            }
        }
    }

    /// Converts a value to a duration. Returns `None` if the value's type cannot express one.
    pub(super) fn convert_duration(
        &mut self,
        row: &Row,
        key: &str,
        entry: &MapEntry,
        value: &Value,
    ) -> Result<Option<Duration>, String> {
        let duration = match (value, row.seconds) {
            (Value::Text(text), _) => parse_duration_with_unit(text).ok_or_else(|| {
                let text = quote_value(text);
                format!(
                    "invalid value {text} for {key}: expected a duration such as 2m, 1h30m or 500ms"
                )
            })?,
            (Value::Integer(number), BareNumber::Warned | BareNumber::Plain { .. }) => {
                if row.seconds == BareNumber::Warned {
                    let reason = format!(
                        "invalid use of field {}: {key} should be converted to a duration{}",
                        go_quote(key),
                        duration_hint(*number)
                    );
                    self.warn(entry.position, reason);
                }
                u64::try_from(*number)
                    .map(Duration::from_secs)
                    .map_err(|_| {
                        format!("invalid value {number} for {key}: must not be negative")
                    })?
            }
            (Value::Float(number), BareNumber::Plain { .. }) => {
                Duration::try_from_secs_f64(*number).map_err(|_| {
                    format!(
                        "invalid value {number} for {key}: the number of seconds is out of range"
                    )
                })?
            }
            _ => return Ok(None),
        };

        match row.seconds {
            BareNumber::Rejected { min } if duration < min => Err(format!(
                "invalid {key} of {}, minimum is {} seconds",
                GoDuration(duration),
                min.as_secs()
            )),
            BareNumber::Plain { warn_above } if duration > warn_above => {
                let reason = format!(
                    "invalid use of field {}: {key} of {} is high, consider keeping it under {} seconds",
                    go_quote(key),
                    GoDuration(duration),
                    warn_above.as_secs()
                );
                self.warn(entry.position, reason);
                Ok(Some(duration))
            }
            _ => Ok(Some(duration)),
        }
    }
}

/// Formats `seconds` as a suggested duration string, to append to a warning.
fn duration_hint(seconds: i64) -> String {
    if seconds <= 0 {
        String::new()
    } else if seconds % 3600 == 0 {
        format!(": \"{}h\"", seconds / 3600)
    } else if seconds % 60 == 0 {
        format!(": \"{}m\"", seconds / 60)
    } else {
        format!(": \"{seconds}s\"")
    }
}

/// Parses `host:port`, as Go's `net.SplitHostPort` does, or a bare port.
pub(super) fn address<'a>(key: &str, value: &'a Value) -> Result<(&'a str, i64), String> {
    let text = match value {
        Value::Integer(port) => return Ok(("", *port)),
        Value::Text(text) => text,
        other => return Err(wrong_type(key, "a port or host:port", other)),
    };
    let split = match text.strip_prefix('[') {
        Some(rest) => rest.split_once("]:"),
        None => text
            .rsplit_once(':')
            .filter(|(host, _)| !host.contains(':')),
    };
    let split = split.filter(|(host, _)| !host.contains(['[', ']']));
    let (host, port) = split.ok_or_else(|| {
        let hint = "expected host:port, an IPv6 host in brackets";
        format!(
            "could not parse address string {}: {hint}",
            quote_value(text)
        )
    })?;
    match port.parse() {
        Ok(port) => Ok((host, port)),
        Err(_) => Err(format!("could not parse port {}", quote_value(port))),
    }
}

pub(super) fn wrong_type(key: &str, expected: &str, value: &Value) -> String {
    let mut text = format!("{key} must be {expected}, not {}", value.kind());
    let is_quotable = |element: &Value| !matches!(element, Value::List(_) | Value::Map(_));
    match value {
        Value::Text(word) if expected.starts_with("a whole") || expected.starts_with("a size") => {
            text.extend(advice_for_number(word).map(|advice| format!("; {advice}")));
        }
        value if expected.starts_with("a text") && is_quotable(value) => {
            text.push_str("; put it in quotes");
        }
        _ => {}
    }
    text
}

/// Advice on how to write a number that was parsed as a string, or `None` if `word` does not
/// resemble a number.
fn advice_for_number(word: &str) -> Option<String> {
    if parse_size(word).is_some() {
        return Some("leave out the quotes".to_owned());
    }
    if let Some((number, "s" | "sec" | "second")) = word.split_once('/') {
        let advice = advice_for_fraction(number);
        return advice
            .or_else(|| parse_size(number).map(|_| format!("write {number}, without /s")));
    }
    advice_for_fraction(word)
}

/// Formats a value for an error message.
fn display_value(value: &Value) -> String {
    match value {
        Value::Text(text) => quote_value(text),
        Value::Integer(number) => number.to_string(),
        Value::Float(number) => number.to_string(),
        other => other.kind().to_owned(),
    }
}
