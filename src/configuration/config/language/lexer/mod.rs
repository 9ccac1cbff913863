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

pub(super) use typography::add_quote_hint;

/// The lexer for one file or environment variable.
pub(super) struct Lexer<'a> {
    bytes: &'a [u8],
    offset: usize,
    line: u32,
    column: u32,
    source: u16,
    /// When lexing the value of a variable, the position of the reference to it.
    reference_position: Option<Position>,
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

pub(super) type LexResult<T> = Result<T, SyntaxError>;

impl<'a> Lexer<'a> {
    pub(super) fn new(bytes: &'a [u8], source: u16) -> Lexer<'a> {
        Lexer {
            bytes,
            offset: 0,
            line: 1,
            column: 1,
            source,
            reference_position: None,
        }
    }

    /// Creates a lexer for the value of a variable. All its tokens report the position of the
    /// reference.
    pub(super) fn for_variable(text: &'a [u8], reference: Position) -> Lexer<'a> {
        Lexer {
            reference_position: Some(reference),
            ..Lexer::new(text, reference.source)
        }
    }

    pub(super) fn position(&self) -> Position {
        self.reference_position.unwrap_or(Position {
            source: self.source,
            line: self.line,
            column: self.column,
        })
    }

    pub(super) fn error(&self, reason: impl Into<String>) -> SyntaxError {
        syntax_error_at(self.position(), reason)
    }

    /// The remaining input.
    pub(super) fn remaining(&self) -> &'a [u8] {
        self.bytes.get(self.offset..).unwrap_or_default()
    }

    pub(super) fn peek(&self) -> Option<u8> {
        self.bytes.get(self.offset).copied()
    }

    /// Consumes the next byte if it is `expected`.
    pub(super) fn eat(&mut self, expected: u8) -> bool {
        let found = self.peek() == Some(expected);
        if found {
            self.bump();
        }
        found
    }

    /// Describes the next character, for an error message.
    pub(super) fn describe_next(&self) -> String {
        let rest = &self.bytes[self.offset..];
        match rest.first() {
            None => "the end of the file".to_owned(),
            Some(b'\n' | b'\r') => "the end of the line".to_owned(),
            Some(_) => {
                let prefix = String::from_utf8_lossy(&rest[..rest.len().min(4)]).into_owned();
                format!("{:?}", prefix.chars().next().unwrap_or_default())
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
        self.reference_position.is_none()
    }

    /// Whether the value of a key is missing. nats-server treats that as an empty string.
    pub(super) fn is_at_empty_value(&self) -> bool {
        matches!(self.peek(), None | Some(b',' | b';' | b'}'))
    }

    /// Skips a comment up to the end of its line. Returns whether there was one.
    pub(super) fn skip_comment(&mut self) -> bool {
        let rest = &self.bytes[self.offset..];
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
    pub(super) fn key(&mut self) -> LexResult<(Rc<str>, bool)> {
        let start = self.position();
        if let Some(quote @ (b'"' | b'\'')) = self.peek() {
            self.bump();
            let key = self.take_until(start, |byte| byte == quote)?;
            if !self.eat(quote) {
                return Err(syntax_error_at(
                    start,
                    "the quotes of this key are not closed",
                ));
            }
            return Ok((key.into(), false));
        }
        let start_offset = self.offset;
        while !matches!(self.peek(), None | Some(b'=' | b':')) && self.space_length().is_none() {
            // nats-server makes the brace part of the key, and then reports an unknown field.
            if self.peek() == Some(b'{') && self.offset > start_offset {
                return Err(self.error("a space is missing between the key and '{'"));
            }
            self.bump();
        }
        let key = self.text(start, &self.bytes[start_offset..self.offset])?;
        self.check_word(start, &key)?;
        let is_include = self.space_length().is_some() && key.eq_ignore_ascii_case("include");
        Ok((key.into(), is_include))
    }

    /// Reads the path after `include`.
    pub(super) fn include_path(&mut self) -> LexResult<String> {
        self.skip_blanks();
        let start = self.position();
        match self.peek() {
            Some(quote @ (b'"' | b'\'')) => {
                self.bump();
                let path = self.take_until(start, |byte| byte == quote)?;
                if !self.eat(quote) {
                    return Err(syntax_error_at(
                        start,
                        "the quotes of this path are not closed",
                    ));
                }
                Ok(path)
            }
            None | Some(b'[' | b'{' | b'(' | b'-' | b'\\' | b'\n' | b'\r' | b'0'..=b'9') => {
                Err(self.error(format!(
                    "expected the path of a file to include, but found {}",
                    self.describe_next()
                )))
            }
            Some(_) => {
                let is_end = |byte| is_line_end(byte) || b";}' \t".contains(&byte);
                let path = self.take_until(start, is_end)?;
                self.check_word(start, &path)?;
                self.eat(b'\'');
                Ok(path.trim_end().to_owned())
            }
        }
    }

    fn take_until(&mut self, start: Position, is_end: impl Fn(u8) -> bool) -> LexResult<String> {
        let start_offset = self.offset;
        while self.peek().is_some_and(|byte| !is_end(byte)) {
            self.bump();
        }
        self.text(start, &self.bytes[start_offset..self.offset])
    }

    fn text(&self, start: Position, bytes: &[u8]) -> LexResult<String> {
        match std::str::from_utf8(bytes) {
            Ok(text) => Ok(text.to_owned()),
            Err(_) => Err(syntax_error_at(start, "this text is not UTF-8")),
        }
    }

    /// The length in bytes of the next character, if it is whitespace, including a newline.
    fn space_length(&self) -> Option<usize> {
        let rest = &self.bytes[self.offset..];
        let first = *rest.first()?;
        if first.is_ascii() {
            return matches!(first, b'\t'..=b'\r' | b' ').then_some(1);
        }
        // Every non-ASCII whitespace character has two or three bytes in UTF-8.
        let c = (2..=3).find_map(|length| {
            let bytes = rest.get(..length)?;
            std::str::from_utf8(bytes).ok()?.chars().next()
        })?;
        // Concatenated files can have byte order marks in the middle.
        (c.is_whitespace() || c == '\u{feff}').then_some(c.len_utf8())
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
        self.offset += 1;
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
