//! Distinguishes characters that a terminal displays from those that control it.
//!
//! Besides control characters, this covers Unicode's format characters. Some reverse the writing
//! direction, so that a line reads as different text. Others are invisible.

/// Whether `c` is a control or format character.
pub fn is_hidden(c: char) -> bool {
    c.is_control()
        || matches!(c,
            '\u{ad}' | '\u{61c}' | '\u{180e}' | '\u{feff}'
            | '\u{200b}'..='\u{200f}'
            | '\u{2028}'..='\u{202e}'
            | '\u{2060}'..='\u{206f}'
            | '\u{fff9}'..='\u{fffb}'
            | '\u{e0000}'..='\u{e007f}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn letters_are_shown_and_what_steers_is_not() {
        assert!("aä€ \u{5d0}漢🦀-".chars().all(|c| !is_hidden(c)));
        let steers = "\0\u{1b}\u{85}\u{200e}\u{202e}\u{2028}\u{2066}\u{2069}\u{feff}\u{e0041}";
        assert!(steers.chars().all(is_hidden));
    }
}
