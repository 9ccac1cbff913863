//! Quotes configuration values in error messages. *Control path.*

use trunkline_base::go_text::go_quote;

/// Quotes `text`, truncating it if it is long.
pub fn shown(text: &str) -> String {
    let mut letters = text.chars();
    let mut short: String = letters.by_ref().take(SHOWN_MAX).collect();
    if letters.next().is_some() {
        short.push('…');
    }
    go_quote(&short)
}

const SHOWN_MAX: usize = 60;
