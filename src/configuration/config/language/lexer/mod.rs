//! Splits bytes into keys, scalars and punctuation.
//!
//! *Control path.* No I/O. The parser drives the lexer, because the same bytes mean different
//! things in a key, in a value and after a value. The lexer never panics, and each call consumes at
//! least one byte or fails.

mod scalar;
mod typography;

use super::value::{Position, Value};
use crate::config::size::parse_size;
use std::rc::Rc;

pub(super) use typography::with_cause;

/// The lexer for one file or environment variable.
pub(super) struct Lexer<'a> {
    bytes: &'a [u8],
    at: usize,
    line: u32,
    column: u32,
    source: u16,
    /// When lexing the value of a variable, the position of the reference to it.
    referred_to_at: Option<Position>,
}

/// A syntax error and its position.
#[derive(Debug)]
pub(super) struct SyntaxError {
    pub(super) position: Position,
    pub(super) reason: String,
}

/// A scalar value or a variable reference.
#[derive(Debug)]
pub(super) enum Scalar {
    Value(Value),
    /// `$NAME`, without the dollar sign.
    Variable(String),
}

pub(super) type Lexed<T> = Result<T, SyntaxError>;

impl<'a> Lexer<'a> {
    pub(super) fn new(bytes: &'a [u8], source: u16) -> Lexer<'a> {
        Lexer {
            bytes,
            at: 0,
            line: 1,
            column: 1,
            source,
            referred_to_at: None,
        }
    }

    /// Creates a lexer for the value of a variable. All its tokens report the position of the
    /// reference.
    pub(super) fn of_variable(text: &'a [u8], named_at: Position) -> Lexer<'a> {
        Lexer {
            referred_to_at: Some(named_at),
            ..Lexer::new(text, named_at.source)
        }
    }

    pub(super) fn position(&self) -> Position {
        self.referred_to_at.unwrap_or(Position {
            source: self.source,
            line: self.line,
            column: self.column,
        })
    }

    pub(super) fn mistake(&self, reason: impl Into<String>) -> SyntaxError {
        syntax_error_at(self.position(), reason)
    }

    /// The remaining input.
    pub(super) fn unread(&self) -> &'a [u8] {
        self.bytes.get(self.at..).unwrap_or_default()
    }

    pub(super) fn peek(&self) -> Option<u8> {
        self.bytes.get(self.at).copied()
    }

    /// Consumes the next byte if it is `expected`.
    pub(super) fn take(&mut self, wanted: u8) -> bool {
        let found = self.peek() == Some(wanted);
        if found {
            self.bump();
        }
        found
    }

    /// Describes the next character, for an error message.
    pub(super) fn found(&self) -> String {
        let rest = &self.bytes[self.at..];
        match rest.first() {
            None => "the end of the file".to_owned(),
            Some(b'\n' | b'\r') => "the end of the line".to_owned(),
            Some(_) => {
                let some = String::from_utf8_lossy(&rest[..rest.len().min(4)]).into_owned();
                format!("{:?}", some.chars().next().unwrap_or_default())
            }
        }
    }

    /// Skips whitespace, including newlines.
    pub(super) fn skip_spaces(&mut self) {
        while let Some(length) = self.space_length() {
            self.skip(length);
        }
    }

    /// Skips whitespace within a line.
    pub(super) fn skip_blanks(&mut self) {
        while let Some(length) = self.blank_length() {
            self.skip(length);
        }
    }

    /// The length in bytes of the next character, if it is a blank. In files, Unicode spaces such
    /// as the no-break space also count.
    fn blank_length(&self) -> Option<usize> {
        match self.peek()? {
            b' ' | b'\t' => Some(1),
            0x80.. if self.is_in_file() => self.space_length(),
            _ => None,
        }
    }

    fn is_in_file(&self) -> bool {
        self.referred_to_at.is_none()
    }

    /// Whether the value of a key is missing. nats-server treats that as an empty string.
    pub(super) fn is_at_empty_value(&self) -> bool {
        matches!(self.peek(), None | Some(b',' | b';' | b'}'))
    }

    /// Skips a comment up to the end of its line. Returns whether there was one.
    pub(super) fn skip_comment(&mut self) -> bool {
        let rest = &self.bytes[self.at..];
        let is_comment = rest.starts_with(b"#") || rest.starts_with(b"//");
        if is_comment {
            while self.peek().is_some_and(|byte| !is_line_end(byte)) {
                self.bump();
            }
        }
        is_comment
    }

    /// Reads a quoted or bare key. The returned boolean is `true` for the bare word `include`
    /// followed by whitespace.
    pub(super) fn key(&mut self) -> Lexed<(Rc<str>, bool)> {
        let start = self.position();
        if let Some(quote @ (b'"' | b'\'')) = self.peek() {
            self.bump();
            let key = self.until(start, |byte| byte == quote)?;
            if !self.take(quote) {
                return Err(syntax_error_at(
                    start,
                    "the quotes of this key are not closed",
                ));
            }
            return Ok((key.into(), false));
        }
        let from = self.at;
        while !matches!(self.peek(), None | Some(b'=' | b':')) && self.space_length().is_none() {
            // nats-server makes the brace part of the key, and then reports an unknown field.
            if self.peek() == Some(b'{') && self.at > from {
                return Err(self.mistake("a space is missing between the key and '{'"));
            }
            self.bump();
        }
        let key = self.text(start, &self.bytes[from..self.at])?;
        self.check_word(start, &key)?;
        let is_include = self.space_length().is_some() && key.eq_ignore_ascii_case("include");
        Ok((key.into(), is_include))
    }

    /// Reads the path after `include`.
    pub(super) fn include_path(&mut self) -> Lexed<String> {
        self.skip_blanks();
        let start = self.position();
        match self.peek() {
            Some(quote @ (b'"' | b'\'')) => {
                self.bump();
                let path = self.until(start, |byte| byte == quote)?;
                if !self.take(quote) {
                    return Err(syntax_error_at(
                        start,
                        "the quotes of this path are not closed",
                    ));
                }
                Ok(path)
            }
            None | Some(b'[' | b'{' | b'(' | b'-' | b'\\' | b'\n' | b'\r' | b'0'..=b'9') => {
                Err(self.mistake(format!(
                    "expected the path of a file to include, but found {}",
                    self.found()
                )))
            }
            Some(_) => {
                let ends = |byte| is_line_end(byte) || b";}' \t".contains(&byte);
                let path = self.until(start, ends)?;
                self.check_word(start, &path)?;
                self.take(b'\'');
                Ok(path.trim_end().to_owned())
            }
        }
    }

    fn until(&mut self, start: Position, ends: impl Fn(u8) -> bool) -> Lexed<String> {
        let from = self.at;
        while self.peek().is_some_and(|byte| !ends(byte)) {
            self.bump();
        }
        self.text(start, &self.bytes[from..self.at])
    }

    fn text(&self, start: Position, bytes: &[u8]) -> Lexed<String> {
        match std::str::from_utf8(bytes) {
            Ok(text) => Ok(text.to_owned()),
            Err(_) => Err(syntax_error_at(start, "this text is not UTF-8")),
        }
    }

    /// The length in bytes of the next character, if it is whitespace, including a newline.
    fn space_length(&self) -> Option<usize> {
        let rest = &self.bytes[self.at..];
        let first = *rest.first()?;
        if first.is_ascii() {
            return matches!(first, b'\t'..=b'\r' | b' ').then_some(1);
        }
        // Every non-ASCII whitespace character has two or three bytes in UTF-8.
        let letter = (2..=3).find_map(|length| {
            let bytes = rest.get(..length)?;
            std::str::from_utf8(bytes).ok()?.chars().next()
        })?;
        // Concatenated files can have byte order marks in the middle.
        (letter.is_whitespace() || letter == '\u{feff}').then_some(letter.len_utf8())
    }

    fn skip(&mut self, count: usize) {
        for _ in 0..count {
            self.bump();
        }
    }

    fn bump(&mut self) {
        let Some(byte) = self.peek() else {
            return;
        };
        self.at += 1;
        if byte == b'\n' {
            self.line = self.line.saturating_add(1);
            self.column = 1;
        } else if byte & 0xC0 != 0x80 {
            // UTF-8 continuation bytes do not advance the column.
            self.column = self.column.saturating_add(1);
        }
    }
}

pub(super) fn syntax_error_at(position: Position, reason: impl Into<String>) -> SyntaxError {
    SyntaxError {
        position,
        reason: reason.into(),
    }
}

fn is_line_end(byte: u8) -> bool {
    byte == b'\n' || byte == b'\r'
}
