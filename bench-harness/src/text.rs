//! Makes text from a server safe to show.

use std::fmt::Write;

/// Escapes the characters that a terminal would interpret, other than line feeds and tabs. The
/// escapes are those of JSON, so that a JSON document stays valid.
pub(crate) fn printable(text: &str) -> String {
    let mut output = String::with_capacity(text.len());
    for character in text.chars() {
        let is_control = character.is_control() && !matches!(character, '\n' | '\t');
        if is_control || reorders_text(character) {
            let _ = write!(output, "\\u{:04x}", u32::from(character));
        } else {
            output.push(character);
        }
    }
    output
}

/// Whether a character changes the direction in which the following text is displayed.
pub(crate) fn reorders_text(character: char) -> bool {
    matches!(character, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_json_document_keeps_its_value() {
        let text = "a\u{1b}b\u{7f}c\u{9b}d\u{202e}e";
        let shown = printable(&serde_json::to_string(text).unwrap());

        assert!(shown.is_ascii() && !shown.contains(char::is_control));
        assert_eq!(serde_json::from_str::<String>(&shown).unwrap(), text);
    }
}
