//! Makes text from a server safe to show.

use std::fmt::Write;

/// Escapes control characters other than line feeds and tabs, which a terminal would interpret. The
/// escapes are those of JSON, so that a JSON document stays valid.
pub(crate) fn printable(text: &str) -> String {
    let mut output = String::with_capacity(text.len());
    for character in text.chars() {
        if character.is_control() && !matches!(character, '\n' | '\t') {
            let _ = write!(output, "\\u{:04x}", u32::from(character));
        } else {
            output.push(character);
        }
    }
    output
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_json_document_keeps_its_value() {
        let text = "a\u{1b}b\u{7f}c\u{9b}d";
        let shown = printable(&serde_json::to_string(text).unwrap());

        assert!(!shown.contains(char::is_control), "{shown:?}");
        assert_eq!(serde_json::from_str::<String>(&shown).unwrap(), text);
    }
}
