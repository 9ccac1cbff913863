//! Quotes configuration values in error messages. *Control path.*

use trunkline_base::go_text::go_quote;

/// Quotes `text`, truncating it if it is long.
pub fn quote_value(text: &str) -> String {
    let mut chars = text.chars();
    let mut truncated: String = chars.by_ref().take(QUOTED_CHARS_MAX).collect();
    if chars.next().is_some() {
        truncated.push('…');
    }
    go_quote(&truncated)
}

const QUOTED_CHARS_MAX: usize = 60;
