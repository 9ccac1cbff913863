//! Detects secrets that look like a quoted variable, such as `key: "$ARCHIVE_KEY"`. The parser does
//! not expand variables in quotes, so the secret is the variable's name, which is easy to guess.
//!
//! *Control path.* No I/O. The finding is a note (a warning that leaves the file valid) rather than
//! an error, because existing stores and archives are encrypted with such keys. The note never
//! quotes the value, which may be a real password.

use super::Reader;
use crate::config::language::{Map, Position, Value};

const SECRET_KEYS: &[&str] = &[
    "password",
    "pass",
    "token",
    "key",
    "ek",
    "encryption_key",
    "prev_key",
    "prev_ek",
    "prev_encryption_key",
    "seed",
    "nkey",
];

impl Reader<'_> {
    pub(super) fn report_quoted_variables(&mut self, map: &Map) {
        for (key, entry) in map.in_order() {
            self.check_quoted_value(key, entry.position, &entry.value);
        }
    }

    fn check_quoted_value(&mut self, key: &str, position: Position, value: &Value) {
        match value {
            Value::Map(map) => self.report_quoted_variables(map),
            Value::List(list) => {
                for (position, element) in &list.elements {
                    self.check_quoted_value(key, *position, element);
                }
            }
            Value::Text(text)
                if SECRET_KEYS.contains(&&*key.to_lowercase()) && is_variable(text) =>
            {
                let hint = "looks like a variable, but in quotes the literal text is used as the \
                           secret. Remove the quotes to use the variable's value";
                self.note(position, format!("{key} {hint}"));
            }
            Value::Text(text)
                if url_credentials(text).is_some_and(|login| login.split(':').any(is_variable)) =>
            {
                let hint = "has a login that looks like a variable, but no variable is replaced \
                           inside a URL. Put the whole URL into the variable";
                self.note(position, format!("{key} {hint}"));
            }
            _ => {}
        }
    }
}

fn url_credentials(url: &str) -> Option<&str> {
    Some(url.split_once("://")?.1.rsplit_once('@')?.0)
}

/// Whether `text` is `$NAME` or `${NAME}`.
fn is_variable(text: &str) -> bool {
    let Some(rest) = text.trim().strip_prefix('$') else {
        return false;
    };
    let braced = rest
        .strip_prefix('{')
        .and_then(|inner| inner.strip_suffix('}'));
    let name = braced.unwrap_or(rest);
    name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}
