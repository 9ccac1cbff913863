//! Diagnoses the typographic characters that word processors, chats and web pages insert into a
//! copied configuration.
//!
//! *Control path.* No I/O. nats-server treats such characters as part of a word, so a password in
//! curly quotes silently gains two characters. Inside straight quotes and in environment variables,
//! any character is taken literally.

use super::{LexResult, Lexer, Position, SyntaxError, syntax_error_at};
use trunkline_base::visible::is_hidden;

impl Lexer<'_> {
    /// Rejects curly quotes and invisible characters in a bare key or value.
    pub(super) fn check_word(&self, start: Position, word: &str) -> LexResult<()> {
        if !self.is_in_file() {
            return Ok(());
        }
        if word.starts_with(CURLY_QUOTES) {
            return Err(syntax_error_at(start, USE_STRAIGHT_QUOTES));
        }
        let Some(hidden) = word.chars().find(|c| !c.is_ascii() && is_hidden(*c)) else {
            return Ok(());
        };
        let code = u32::from(hidden);
        let reason = format!(
            "this word has the invisible character U+{code:04X}: remove it, or put the word in quotes"
        );
        Err(syntax_error_at(start, reason))
    }
}

/// Appends a likely cause to an error in `file`: a string that opens with a straight quote and
/// closes with a curly one. Such a string does not end, so the error may appear on a later line.
pub(in crate::config::language) fn add_quote_hint(
    mut error: SyntaxError,
    file: &[u8],
) -> SyntaxError {
    let has_mixed_quotes = |line: &[u8]| {
        let line = String::from_utf8_lossy(line);
        let is_comment = line.trim_start().starts_with(['#', '/']);
        let is_unbalanced = |quote: char| line.matches(quote).count() % 2 == 1;
        !is_comment && line.contains(CURLY_QUOTES) && (is_unbalanced('"') || is_unbalanced('\''))
    };
    let mut lines = (1..=error.position.line).zip(file.split(|byte| *byte == b'\n'));
    if error.reason != USE_STRAIGHT_QUOTES
        && let Some((number, _)) = lines.find(|(_, line)| has_mixed_quotes(line))
    {
        error.reason += &format!("; see line {number}: {USE_STRAIGHT_QUOTES}");
    }
    error
}

const CURLY_QUOTES: [char; 9] = ['“', '”', '„', '‘', '’', '‚', '«', '»', '＂'];
const USE_STRAIGHT_QUOTES: &str =
    "typographic (curly) quotes do not delimit a string: use straight quotes";
