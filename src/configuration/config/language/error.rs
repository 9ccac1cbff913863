//! Configuration errors, each with an excerpt of the offending line.
//!
//! *Control path.* No I/O. Errors go to terminals and logs, so they must contain neither control
//! characters nor secrets. [`quotable`](super::quotable) decides what an error may quote.

use super::quotable::{RedactedLine, hidden_text, redact_line, redact_quotations};
use super::value::Position;
use std::fmt;
use trunkline_base::visible::is_hidden;

/// A configuration error. As in nats-server, the message starts with `file:line:column: reason`. It
/// is followed by the source line and a caret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigError {
    pub location: Option<ErrorLocation>,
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
            location: None,
            reason: reason.into(),
        }
    }

    /// The position and the reason, without the source excerpt, for the log.
    pub fn headline(&self) -> String {
        match &self.location {
            Some(location) => format!(
                "{}:{}:{}: {}",
                location.file, location.line, location.column, self.reason
            ),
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
        let RedactedLine {
            visible,
            is_truncated,
            has_redaction,
            quotable,
        } = redact_line(bytes, line);

        // Take only the part that is displayed, because a line may be megabytes long.
        let column = usize::try_from(position.column).unwrap_or(1).max(1) - 1;
        let chars_before = column.min(CONTEXT_BEFORE_MAX);
        let text = String::from_utf8_lossy(visible);
        let chars = text
            .trim_end_matches('\r')
            .chars()
            .skip(column - chars_before);
        let excerpt = chars.take(chars_before + CONTEXT_AFTER_MAX).map(printable);
        let mut excerpt = redact_url_credentials(&excerpt.collect::<String>());
        if is_truncated {
            let trimmed_len = excerpt.trim_end().len();
            excerpt.truncate(trimmed_len);
            excerpt.push_str(if trimmed_len == 0 { "…" } else { " …" });
        }

        let reason = reason.into();
        let reason = if has_redaction {
            let hidden = hidden_text(bytes, line, visible.len());
            redact_quotations(&reason, &quotable, &hidden)
        } else {
            reason
        };

        let indent = excerpt
            .chars()
            .chain(std::iter::repeat(' '))
            .take(chars_before.min(excerpt.chars().count()))
            .map(|c| if c == '\t' { '\t' } else { ' ' })
            .collect();

        ConfigError {
            location: Some(ErrorLocation {
                file: path.to_owned(),
                line: position.line,
                column: position.column,
                excerpt,
                indent,
            }),
            // Truncate the reason, because it may quote long names from the file.
            reason: redact_url_credentials(&reason)
                .chars()
                .take(REASON_CHARS_MAX)
                .map(printable)
                .collect(),
        }
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(location) = &self.location else {
            return f.write_str(&self.reason);
        };
        let ErrorLocation {
            file,
            line,
            column,
            excerpt,
            indent,
        } = location;
        writeln!(f, "{file}:{line}:{column}: {}", self.reason)?;
        writeln!(f, "{line:>5} | {excerpt}")?;
        write!(f, "      | {indent}^")
    }
}

impl std::error::Error for ConfigError {}

fn printable(c: char) -> char {
    if is_hidden(c) && c != '\t' { '?' } else { c }
}

/// Redacts the credentials of URLs in `text`. If a URL is cut off before its host, everything after
/// the scheme is redacted.
fn redact_url_credentials(text: &str) -> String {
    let mut redacted = String::new();
    let mut rest = text;
    while let Some(start) = rest.find(SCHEME_END) {
        let (head, tail) = rest.split_at(start + SCHEME_END.len());
        redacted.push_str(head);
        // A password may contain any character that does not end the URL.
        let is_end = |c: char| c.is_whitespace() || matches!(c, '"' | '\'' | ',' | ']');
        let end = tail.find(is_end);
        let url = &tail[..end.unwrap_or(tail.len())];
        let visible_from = match (url.rfind('@'), end) {
            (Some(at), _) => at,
            (None, None) if url.contains(':') && !url.contains('/') => url.len(),
            (None, _) => 0,
        };
        if visible_from > 0 {
            redacted.push('…');
        }
        redacted.push_str(&url[visible_from..]);
        rest = &tail[url.len()..];
    }
    redacted.push_str(rest);
    redacted
}

const SCHEME_END: &str = "://";
const REASON_CHARS_MAX: usize = 400;
const CONTEXT_BEFORE_MAX: usize = 80;
const CONTEXT_AFTER_MAX: usize = 40;
