//! Parses JSON request bodies, and reports errors in the wording of Go's `encoding/json`, because
//! tools such as `nats` show these messages to their users.
//!
//! serde_json detects the error, and this module translates the message. Newer Go versions word
//! some errors differently, so the messages are close to those of a given nats-server, but not
//! always identical.

use serde::de::DeserializeOwned;
use serde_json::{Error, Value};

/// Parses `body`. Invalid UTF-8 is replaced, as in Go.
///
/// # Errors
/// Returns Go's message for the first error.
pub fn parse(body: &[u8]) -> Result<Value, String> {
    parse_as(body)
}

/// Like `parse`, for another type that accepts any JSON value.
///
/// # Errors
/// Returns Go's message for the first error.
pub fn parse_as<T: DeserializeOwned>(body: &[u8]) -> Result<T, String> {
    let body = String::from_utf8_lossy(body);
    serde_json::from_str(&body).map_err(|error| go_message(&error, &body))
}

/// Parses `body` as Go's `json.Decoder` does: an empty body is `null`, and errors include their
/// offset.
///
/// # Errors
/// Returns Go's message for the first error.
pub fn parse_like_decoder(body: &[u8]) -> Result<Value, String> {
    let body = String::from_utf8_lossy(body);
    if body.trim_ascii().is_empty() {
        return Ok(Value::Null);
    }
    serde_json::from_str(&body).map_err(|error| {
        if error.is_eof() {
            return "unexpected EOF".to_owned();
        }
        // Go's decoder treats text after a value as the start of the next value, so it words that
        // error differently.
        let text = go_message(&error, &body)
            .replace("after top-level value", "looking for beginning of value");
        let (before, _) = split_at_error(&error, &body);
        format!("{text} at offset {}", before.len() + 1)
    })
}

fn go_message(error: &Error, body: &str) -> String {
    if error.is_eof() {
        return "unexpected end of JSON input".to_owned();
    }

    let text = error.to_string();
    let (message, _) = text.split_once(" at line ").unwrap_or((&text, ""));
    let (before, bad_char) = split_at_error(error, body);
    let context = match (message, bad_char) {
        ("expected value", _) | ("trailing comma", ']') => "looking for beginning of value",
        ("key must be a string" | "trailing comma", _) => {
            "looking for beginning of object key string"
        }
        ("expected `:`", _) => "after object key",
        ("expected `,` or `}`", _) => "after object key:value pair",
        ("expected `,` or `]`", _) => "after array element",
        ("trailing characters", _) => "after top-level value",
        ("invalid number", _) => "in numeric literal",
        ("invalid escape", _) => "in string escape code",
        ("expected ident", _) => &describe_literal(before),
        ("recursion limit exceeded", _) => return "exceeded max depth".to_owned(),
        (control, _) if control.starts_with("control character") => "in string",
        (other, _) => return other.to_owned(),
    };

    let escaped = match bad_char {
        '"' => bad_char.to_string(),
        '\t' | '\n' | '\r' => bad_char.escape_default().to_string(),
        control if control.is_ascii_control() => format!("\\x{:02x}", u32::from(control)),
        _ => bad_char.escape_debug().to_string(),
    };
    format!("invalid character '{escaped}' {context}")
}

/// Returns the text before the character that caused `error`, and that character.
fn split_at_error<'a>(error: &Error, body: &'a str) -> (&'a str, char) {
    let lines = body
        .split_inclusive('\n')
        .take(error.line().saturating_sub(1));
    // The column includes the offending character. It is zero if that character ends the previous
    // line.
    let end = lines.map(str::len).sum::<usize>() + error.column();
    let (before, rest) = body
        .split_at_checked(end.saturating_sub(1))
        .unwrap_or((body, ""));
    (before, rest.chars().next().unwrap_or_default())
}

/// Describes the literal (`true`, `false` or `null`) that `before` ends in, and its expected next
/// letter.
fn describe_literal(before: &str) -> String {
    let words = ["true", "false", "null"];
    let mut splits = words
        .iter()
        .flat_map(|word| (1..word.len()).map(move |at| word.split_at(at)));
    let found = splits.find(|(prefix, _)| before.ends_with(prefix));
    found.map_or_else(String::new, |(prefix, missing)| {
        format!(
            "in literal {prefix}{missing} (expecting '{}')",
            &missing[..1]
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The translation table matches on serde_json's messages, which a new version may change.
    #[test]
    fn mistakes_are_reported_in_gos_words() {
        let value = "looking for beginning of value";
        let key = "looking for beginning of object key string";
        for (body, character, context) in [
            ("nonsense", "o", "in literal null (expecting 'u')"),
            ("[tru]", "]", "in literal true (expecting 'e')"),
            ("x", "x", value),
            ("'", "\\'", value),
            ("€", "€", value),
            ("\u{7f}", "\\x7f", value),
            ("[1,]", "]", value),
            ("{a:1}", "a", key),
            ("{\"a\":1,}", "}", key),
            ("{\"a\" 1}", "1", "after object key"),
            ("{\"a\":1 \"b\"}", "\"", "after object key:value pair"),
            ("{\n\"a\":1\n\n x}", "x", "after object key:value pair"),
            ("[1 2]", "2", "after array element"),
            ("\"a\nb\"", "\\n", "in string"),
            ("\"\\x\"", "x", "in string escape code"),
            ("-x", "x", "in numeric literal"),
            ("{}x", "x", "after top-level value"),
        ] {
            let text = format!("invalid character '{character}' {context}");
            assert_eq!(parse(body.as_bytes()), Err(text), "{body}");
        }
        for body in ["", "{", "{\"a", "{\"a\":1", "\"\\u00"] {
            let text = "unexpected end of JSON input".to_owned();
            assert_eq!(parse(body.as_bytes()), Err(text), "{body}");
        }
    }

    /// The expected messages are those of nats-server 2.15.1.
    #[test]
    fn a_decoder_reports_offsets() {
        assert_eq!(parse_like_decoder(b" "), Ok(Value::Null));
        for (body, text) in [
            ("nul", "unexpected EOF"),
            ("{\"name\":\"S\",", "unexpected EOF"),
            (
                "x",
                "invalid character 'x' looking for beginning of value at offset 1",
            ),
            (
                "{\"name\":\"S\"}x",
                "invalid character 'x' looking for beginning of value at offset 13",
            ),
        ] {
            assert_eq!(
                parse_like_decoder(body.as_bytes()),
                Err(text.to_owned()),
                "{body}"
            );
        }
    }

    #[test]
    fn any_bytes_are_parsed_or_rejected() {
        for body in [
            &b"\"\\u00\xc3\xa9\""[..],
            b"\"\\\xc3\xa9",
            b"t\xc3",
            b"\n\n",
            b"\"\n",
            b"{\n",
            b"{\"a\":\"\\x\"}",
            b"{\"a\":01}",
        ] {
            let rejection = parse(body).expect_err("it is not JSON");
            assert!(!rejection.is_empty());
        }
        assert_eq!(parse(b"\"\xff\""), Ok(Value::from("\u{fffd}")));
        let nested = "[".repeat(1_000_000);
        assert_eq!(
            parse(nested.as_bytes()),
            Err("exceeded max depth".to_owned())
        );
    }
}
