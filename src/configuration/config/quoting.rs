//! Texts of a configuration as error messages show them. *Control path.*

use trunkline_base::go_text::go_quote;

/// A text from the file in quotes, shortened.
pub fn shown(text: &str) -> String {
    let mut letters = text.chars();
    let mut short: String = letters.by_ref().take(SHOWN_MAX).collect();
    if letters.next().is_some() {
        short.push('…');
    }
    go_quote(&short)
}

const SHOWN_MAX: usize = 60;
