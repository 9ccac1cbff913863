//! Lexes scalars: the four forms of strings, booleans, numbers, sizes, dates and variables.
//!
//! *Control path.* No I/O. Like nats-server's lexer, it dispatches on the first character. A digit
//! or a minus sign starts a number, which may still turn out to be an address, a date or a bare
//! word.

use super::{LexResult, Lexer, Position, Scalar, Value, is_line_end, parse_size, syntax_error_at};
use crate::config::size::advice_for_fraction;

impl Lexer<'_> {
    /// Reads a value that is neither a map nor a list.
    pub(in crate::config::language) fn scalar(&mut self) -> LexResult<Scalar> {
        let start = self.position();
        match self.peek() {
            Some(b'\'') => {
                self.bump();
                let text = self.take_until(start, |byte| byte == b'\'')?;
                if !self.eat(b'\'') {
                    return Err(syntax_error_at(
                        start,
                        "the quotes of this string are not closed",
                    ));
                }
                Ok(text_value(text))
            }
            Some(b'"') => self.quoted_string(start),
            Some(b'(') => self.block_string(start),
            Some(b'-' | b'0'..=b'9') => self.number(start),
            Some(b'.') => Err(self.error(
                "a number must begin with a digit; strings that begin with a dot need quotes",
            )),
            None | Some(b'\n' | b'\r') => Err(self.error(format!(
                "expected a value, but found {}",
                self.describe_next()
            ))),
            Some(_) => self.bare_word(start, self.offset),
        }
    }

    /// Reads a double-quoted string, starting at the opening quote.
    fn quoted_string(&mut self, start: Position) -> LexResult<Scalar> {
        self.bump();
        let mut bytes = Vec::new();
        loop {
            match self.peek() {
                None => {
                    return Err(syntax_error_at(
                        start,
                        "the quotes of this string are not closed",
                    ));
                }
                Some(b'"') => {
                    self.bump();
                    return Ok(text_value(self.text(start, &bytes)?));
                }
                Some(b'\\') => self.escape(&mut bytes)?,
                Some(byte) => {
                    bytes.push(byte);
                    self.bump();
                }
            }
        }
    }

    /// Reads a block string in parentheses. The closing parenthesis is on a line of its own, and
    /// the newline before it is part of the string.
    fn block_string(&mut self, start: Position) -> LexResult<Scalar> {
        self.bump();
        let start_offset = self.offset;
        loop {
            match self.peek() {
                None => {
                    let reason = "this string is not closed: a ')' on a line of its own is missing";
                    return Err(syntax_error_at(start, reason));
                }
                Some(b')') if self.is_alone_on_line() => {
                    let text = self.text(start, &self.bytes[start_offset..self.offset])?;
                    self.bump();
                    return Ok(text_value(text));
                }
                Some(_) => self.bump(),
            }
        }
    }

    fn is_alone_on_line(&self) -> bool {
        let before = self.offset.checked_sub(1).map(|at| self.bytes[at]);
        let after = self.bytes.get(self.offset + 1);
        before == Some(b'\n') && after.is_none_or(|byte| is_line_end(*byte))
    }

    /// Reads a value that begins with a digit or a minus: a number, size, date, address, or a word
    /// such as `5s`.
    fn number(&mut self, start: Position) -> LexResult<Scalar> {
        let start_offset = self.offset;
        let is_negative = self.eat(b'-');
        let digits = self.skip_digits();
        if digits == 0 {
            return Err(self.error(format!(
                "expected a digit after '-', but found {}; strings that begin with '-' need quotes",
                self.describe_next()
            )));
        }

        match self.peek() {
            Some(b'.') => return self.float_or_address(start, start_offset),
            Some(b'-') if !is_negative && digits == 4 => return self.date(start, start_offset),
            Some(b'-') if !is_negative => {
                return Err(syntax_error_at(start, NOT_A_DATE));
            }
            Some(byte) if b"kmgtpe".contains(&byte.to_ascii_lowercase()) => {
                self.bump();
                while matches!(self.peek(), Some(b'b' | b'B' | b'i' | b'I')) {
                    self.bump();
                }
                if !self.is_at_end_of_number() {
                    return self.bare_word(start, start_offset);
                }
            }
            Some(_) if !is_negative && !self.is_at_end_of_number() => {
                self.bump();
                return self.bare_word(start, start_offset);
            }
            _ => {}
        }

        let text = self.text(start, &self.bytes[start_offset..self.offset])?;
        match parse_size(&text) {
            Some(number) => Ok(Scalar::Value(Value::Integer(number))),
            None => Err(syntax_error_at(
                start,
                format!(
                    "{text} is not an integer of 64 bits, with or without a suffix such as k, kb or MiB"
                ),
            )),
        }
    }

    fn float_or_address(&mut self, start: Position, start_offset: usize) -> LexResult<Scalar> {
        self.bump();
        if self.skip_digits() == 0 {
            let found = self.describe_next();
            return Err(self.error(format!("expected a digit after '.', but found {found}")));
        }

        let is_address = self.peek() == Some(b'.');
        if is_address {
            while matches!(self.peek(), Some(b'0'..=b'9' | b'.' | b':' | b'-')) {
                self.bump();
            }
        }
        let text = self.text(start, &self.bytes[start_offset..self.offset])?;
        if is_address {
            return Ok(text_value(text));
        }

        // A unit after a fraction, as in `1.5GB`, gets a hint.
        let unit: String = self.bytes[self.offset..]
            .iter()
            .take(4)
            .take_while(|byte| byte.is_ascii_alphabetic())
            .map(|byte| char::from(*byte))
            .collect();
        let size = format!("{text}{unit}");
        if !unit.is_empty()
            && let Some(advice) = advice_for_fraction(&size)
        {
            return Err(syntax_error_at(
                start,
                format!("{size} is not a valid size: {advice}"),
            ));
        }

        match text.parse() {
            Ok(number) if f64::is_finite(number) => Ok(Scalar::Value(Value::Float(number))),
            _ => Err(syntax_error_at(start, "this number is too big")),
        }
    }

    fn date(&mut self, start: Position, start_offset: usize) -> LexResult<Scalar> {
        let end = (start_offset + DATE_LENGTH).min(self.bytes.len());
        let text = String::from_utf8_lossy(&self.bytes[start_offset..end]).into_owned();
        let is_date = text.ends_with('Z')
            && text.as_bytes().get(10) == Some(&b'T')
            && text.bytes().filter(|byte| *byte == b':').count() == 2
            && text.parse::<jiff::Timestamp>().is_ok();
        if !is_date {
            return Err(syntax_error_at(start, NOT_A_DATE));
        }
        self.skip(end - self.offset);
        Ok(Scalar::Value(Value::Date(text.into())))
    }

    /// Reads the rest of a bare word that starts at `start_offset`.
    fn bare_word(&mut self, start: Position, start_offset: usize) -> LexResult<Scalar> {
        let mut bytes = self.bytes[start_offset..self.offset].to_vec();
        // After an escape or a quote, the text is always a string, never a boolean or a variable.
        let mut may_be_keyword = true;
        loop {
            match self.peek() {
                None | Some(b'\n' | b'\r' | b';' | b',' | b']' | b'}') => break,
                Some(_) if self.blank_length().is_some() => break,
                Some(b'\\') => {
                    self.escape(&mut bytes)?;
                    may_be_keyword = false;
                }
                Some(b'\'') => {
                    self.bump();
                    may_be_keyword = false;
                    break;
                }
                Some(byte) => {
                    bytes.push(byte);
                    self.bump();
                }
            }
        }

        let text = self.text(start, &bytes)?;
        self.check_word(start, &text)?;
        if !may_be_keyword {
            return Ok(text_value(text));
        }
        if text.is_empty() {
            let found = self.describe_next();
            return Err(syntax_error_at(
                start,
                format!("expected a value, but found {found}"),
            ));
        }

        if let Some(name) = text.strip_prefix('$') {
            return Ok(Scalar::Variable(name.to_owned()));
        }
        Ok(match text.to_ascii_lowercase().as_str() {
            "true" | "yes" | "on" => Scalar::Value(Value::Boolean(true)),
            "false" | "no" | "off" => Scalar::Value(Value::Boolean(false)),
            _ => text_value(text),
        })
    }

    /// Reads an escape sequence, starting at the backslash.
    fn escape(&mut self, bytes: &mut Vec<u8>) -> LexResult<()> {
        let start = self.position();
        self.bump();
        let byte = match self.peek() {
            Some(b't') => b'\t',
            Some(b'n') => b'\n',
            Some(b'r') => b'\r',
            Some(letter @ (b'"' | b'\\')) => letter,
            Some(b'x') => {
                let digits = self
                    .bytes
                    .get(self.offset + 1..self.offset + 3)
                    .unwrap_or_default();
                let digits = std::str::from_utf8(digits).unwrap_or_default();
                let is_hexadecimal =
                    digits.len() == 2 && digits.bytes().all(|byte| byte.is_ascii_hexdigit());
                match u8::from_str_radix(digits, 16) {
                    Ok(byte) if is_hexadecimal => {
                        self.skip(2);
                        byte
                    }
                    _ => {
                        let reason = "expected two hexadecimal digits after \\x";
                        return Err(syntax_error_at(start, reason));
                    }
                }
            }
            _ => {
                let reason = "unknown escape: valid escapes are \\xHH, \\t, \\n, \\r, \\\" and \\\\; in '…' none is needed";
                return Err(syntax_error_at(start, reason));
            }
        };

        self.bump();
        bytes.push(byte);
        Ok(())
    }

    fn skip_digits(&mut self) -> usize {
        let start_offset = self.offset;
        while matches!(self.peek(), Some(b'0'..=b'9')) {
            self.bump();
        }
        self.offset - start_offset
    }

    /// Whether the next character ends a number. Here `]` does. In nats-server it does not, so
    /// nats-server rejects `[1]`.
    fn is_at_end_of_number(&self) -> bool {
        let is_end = |byte: u8| is_line_end(byte) || b"};,]".contains(&byte);
        self.peek().is_none_or(is_end) || self.blank_length().is_some()
    }
}

fn text_value(text: String) -> Scalar {
    Scalar::Value(Value::Text(text.into()))
}

const DATE_LENGTH: usize = "2006-01-02T15:04:05Z".len();
const NOT_A_DATE: &str =
    "a bare word of digits and '-' must be a date, 2006-01-02T15:04:05Z; other strings need quotes";
