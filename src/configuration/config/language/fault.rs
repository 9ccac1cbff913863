//! Configuration errors, each with an excerpt of the offending line.
//!
//! *Control path.* No I/O. Errors go to terminals and logs, so they must contain neither control
//! characters nor secrets. [`quotable`](super::quotable) decides what an error may quote.

use super::quotable::{Shown, hidden_at, redact_quotations, shown_line};
use super::value::Position;
use std::fmt;
use trunkline_base::visible::is_hidden;

/// A configuration error. As in nats-server, the message starts with `file:line:column: reason`. It
/// is followed by the source line and a caret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigError {
    pub place: Option<ErrorLocation>,
    pub reason: String,
}

/// The location of an error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ErrorLocation {
    pub file: String,
    pub line: u32,
    pub column: u32,
    /// The redacted source line. `indent` is the whitespace that precedes the caret.
    excerpt: String,
    indent: String,
}

impl ConfigError {
    /// An error without a position.
    pub fn general(reason: impl Into<String>) -> ConfigError {
        ConfigError {
            place: None,
            reason: reason.into(),
        }
    }

    /// The position and the reason, without the source excerpt, for the log.
    pub fn headline(&self) -> String {
        match &self.place {
            Some(at) => format!("{}:{}:{}: {}", at.file, at.line, at.column, self.reason),
            None => self.reason.clone(),
        }
    }

    /// An error at `position` in the file `path`, whose contents are `bytes`.
    pub(super) fn at(
        path: &str,
        bytes: &[u8],
        position: Position,
        reason: impl Into<String>,
    ) -> ConfigError {
        let line = usize::try_from(position.line).unwrap_or(1).max(1) - 1;
        let Shown {
            visible,
            is_cut,
            hides,
            seen,
        } = shown_line(bytes, line);
        // Take only the part that is displayed, because a line may be megabytes long.
        let column = usize::try_from(position.column).unwrap_or(1).max(1) - 1;
        let before = column.min(SHOWN_BEFORE_MAX);
        let text = String::from_utf8_lossy(visible);
        let letters = text.trim_end_matches('\r').chars().skip(column - before);
        let shown = letters.take(before + SHOWN_AFTER_MAX).map(printable);
        let mut shown = redact_url_credentials(&shown.collect::<String>());
        if is_cut {
            let spaces = shown.trim_end().len();
            shown.truncate(spaces);
            shown.push_str(if spaces == 0 { "…" } else { " …" });
        }
        let reason = reason.into();
        let reason = if hides {
            let hidden = hidden_at(bytes, line, visible.len());
            redact_quotations(&reason, &seen, &hidden)
        } else {
            reason
        };
        let indent = shown
            .chars()
            .chain(std::iter::repeat(' '))
            .take(before.min(shown.chars().count()))
            .map(|c| if c == '\t' { '\t' } else { ' ' })
            .collect();
        ConfigError {
            place: Some(ErrorLocation {
                file: path.to_owned(),
                line: position.line,
                column: position.column,
                excerpt: shown,
                indent,
            }),
            // Truncate the reason, because it may quote long names from the file.
            reason: redact_url_credentials(&reason)
                .chars()
                .take(REASON_MAX)
                .map(printable)
                .collect(),
        }
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(place) = &self.place else {
            return f.write_str(&self.reason);
        };
        let ErrorLocation {
            file,
            line,
            column,
            excerpt,
            indent,
        } = place;
        writeln!(f, "{file}:{line}:{column}: {}", self.reason)?;
        writeln!(f, "{line:>5} | {excerpt}")?;
        write!(f, "      | {indent}^")
    }
}

impl std::error::Error for ConfigError {}

fn printable(letter: char) -> char {
    if is_hidden(letter) && letter != '\t' {
        '?'
    } else {
        letter
    }
}

/// Redacts the credentials of URLs in `text`. If a URL is cut off before its host, everything after
/// the scheme is redacted.
fn redact_url_credentials(text: &str) -> String {
    let mut shown = String::new();
    let mut rest = text;
    while let Some(begin) = rest.find(SCHEME_END) {
        let (head, tail) = rest.split_at(begin + SCHEME_END.len());
        shown.push_str(head);
        // A password may contain any character that does not end the URL.
        let is_end = |c: char| c.is_whitespace() || matches!(c, '"' | '\'' | ',' | ']');
        let end = tail.find(is_end);
        let url = &tail[..end.unwrap_or(tail.len())];
        let shown_from = match (url.rfind('@'), end) {
            (Some(at), _) => at,
            (None, None) if url.contains(':') && !url.contains('/') => url.len(),
            (None, _) => 0,
        };
        if shown_from > 0 {
            shown.push('…');
        }
        shown.push_str(&url[shown_from..]);
        rest = &tail[url.len()..];
    }
    shown.push_str(rest);
    shown
}

const SCHEME_END: &str = "://";
const REASON_MAX: usize = 400;
const SHOWN_BEFORE_MAX: usize = 80;
const SHOWN_AFTER_MAX: usize = 40;
