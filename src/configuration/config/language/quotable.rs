//! Decides which parts of a file an error may quote, so that no secret reaches a log or terminal.
//!
//! *Control path.* No I/O.
//!
//! - A key is quoted if it is in the option table, or if a value, a map or a list follows it.
//! - A value is quoted if its key is an option, and neither the value nor the option can be a
//!   secret ([`may_be_quoted`]). Values under other keys (variables, misspelled keys) or without a
//!   key are redacted.
//! - If part of a line is redacted, the error message may name only visible keys, names of
//!   environment variables, and public nkeys.
//!
//! This module has its own simple scanner, because the file may be malformed and the parser may
//! have stopped partway. Anything that the scanner does not understand is redacted.

use crate::config::table::may_be_quoted;

/// A source line after redaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RedactedLine<'a> {
    /// The line up to the first redacted part.
    pub(super) visible: &'a [u8],
    /// Whether part of the line is redacted.
    pub(super) is_truncated: bool,
    /// Whether part of the line is redacted, or a redacted value starts or ends on another line.
    pub(super) has_redaction: bool,
    /// All quotable parts of the line, including those after a redacted part.
    pub(super) quotable: String,
}

/// An open bracket, and whether its content may be quoted.
#[derive(Clone, Copy, Debug)]
enum OpenBracket {
    /// With `true`, values under keys that are not options may also be quoted. This is for
    /// mappings, whose keys are subjects.
    Map(bool),
    List(bool),
}

/// Redacts the line with the given zero-based number.
pub(super) fn redact_line(bytes: &[u8], line: usize) -> RedactedLine<'_> {
    let (from, to) = line_range(bytes, line);
    let mut scanner = Scanner {
        bytes,
        offset: 0,
        stack: Vec::new(),
        next_value_is_quotable: None,
        visible_to: None,
        quotable: String::new(),
        line_range: (from, to),
        hidden_from: None,
    };
    while scanner.offset < to {
        scanner.step();
    }
    // The value of a secret may be on the next line.
    let is_inside_secret = match (scanner.next_value_is_quotable, scanner.stack.last()) {
        (Some(is_quotable), _) => !is_quotable,
        (None, Some(OpenBracket::List(is_quotable))) => !is_quotable,
        _ => false,
    };
    RedactedLine {
        visible: &bytes[from..scanner.hidden_from.unwrap_or(to)],
        is_truncated: scanner.hidden_from.is_some(),
        has_redaction: scanner.hidden_from.is_some() || is_inside_secret,
        quotable: scanner.quotable,
    }
}

/// The rest of a line after its first `visible` bytes. Used only for comparisons, never displayed.
pub(super) fn hidden_text(bytes: &[u8], line: usize, visible: usize) -> String {
    let (from, to) = line_range(bytes, line);
    String::from_utf8_lossy(&bytes[from + visible..to]).into_owned()
}

fn line_range(bytes: &[u8], line: usize) -> (usize, usize) {
    let mut from = 0;
    for _ in 0..line {
        match memchr::memchr(b'\n', &bytes[from..]) {
            Some(end) => from += end + 1,
            None => return (bytes.len(), bytes.len()),
        }
    }
    let len = memchr::memchr(b'\n', &bytes[from..]).unwrap_or(bytes.len() - from);
    (from, from + len)
}

struct Scanner<'a> {
    bytes: &'a [u8],
    offset: usize,
    stack: Vec<OpenBracket>,
    /// `Some` if the last key has no value yet, holding whether that value may be quoted.
    next_value_is_quotable: Option<bool>,
    /// The end of the last value that may be quoted.
    visible_to: Option<usize>,
    /// The keys and values of the line that may be quoted.
    quotable: String,
    line_range: (usize, usize),
    hidden_from: Option<usize>,
}

impl Scanner<'_> {
    fn step(&mut self) {
        let start = self.offset;
        self.offset += 1;
        match self.bytes[start] {
            b' ' | b'\t' | b'\r' | b'\n' | b',' | b';' | b':' | b'=' => {}
            b'#' => self.hide_comment(start),
            b'/' if self.bytes.get(self.offset) == Some(&b'/') => self.hide_comment(start),
            b'{' => {
                let inherited = matches!(self.stack.last(), Some(OpenBracket::Map(true)));
                let is_quotable = self.next_value_is_quotable.take() == Some(true) && inherited;
                self.stack.push(OpenBracket::Map(is_quotable));
            }
            b'[' => {
                let inherited = matches!(self.stack.last(), Some(OpenBracket::List(true)));
                let is_quotable = self.next_value_is_quotable.take().unwrap_or(inherited);
                self.stack.push(OpenBracket::List(is_quotable));
            }
            b'}' | b']' => {
                self.stack.pop();
                self.next_value_is_quotable = None;
            }
            _ => match (self.next_value_is_quotable.take(), self.stack.last()) {
                (Some(is_quotable), _) | (None, Some(&OpenBracket::List(is_quotable))) => {
                    self.offset = self.value_end(start);
                    if is_quotable {
                        self.visible_to = Some(self.offset);
                        self.record_quotable(start, self.offset);
                    } else {
                        self.hide(start);
                    }
                }
                _ => self.key(start),
            },
        }
    }

    fn key(&mut self, start: usize) {
        let end = match self.bytes[start] {
            quote @ (b'"' | b'\'') => self.quote_end(start, quote),
            _ => self.word_end(start, b" \t\r\n:={[,;"),
        };
        let name = String::from_utf8_lossy(&self.bytes[start..end]);
        let name = name.trim_matches(['"', '\'']).to_lowercase();

        let blanks = self.bytes[end..].iter();
        let blanks = blanks
            .take_while(|byte| matches!(byte, b' ' | b'\t'))
            .count();
        let next = self.bytes.get(end + blanks);
        let has_value = matches!(next, Some(b':' | b'=' | b'{' | b'['));

        // `None` if the name is not an option, and otherwise whether the option's value may be
        // quoted.
        let key_is_quotable = may_be_quoted(&name);
        self.offset = end;
        if key_is_quotable.is_none() && !has_value {
            // In a malformed file, this word may belong to the previous value, if only spaces
            // separate them.
            let is_blank = |byte: &u8| matches!(byte, b' ' | b'\t');
            let is_adjacent = |end: usize| self.bytes[end..start].iter().all(is_blank);
            return match self.visible_to {
                Some(end) if is_adjacent(end) => self.visible_to = Some(self.offset),
                _ => self.hide(start),
            };
        }

        self.record_quotable(start, end);
        let is_mapping = SUBJECT_MAP_KEYS.contains(&&*name);
        let inherited = matches!(self.stack.last(), Some(OpenBracket::Map(true)));
        if is_mapping && matches!(next, Some(b':' | b'=' | b'{')) {
            // The keys and values of mappings are subjects.
            if let Some(brace) = self.brace_after(end + blanks) {
                self.stack.push(OpenBracket::Map(true));
                self.offset = brace + 1;
                return;
            }
        }
        self.next_value_is_quotable = Some(key_is_quotable.unwrap_or(inherited));
    }

    /// The position of an opening brace at offset `at`, skipping whitespace and separators.
    fn brace_after(&self, at: usize) -> Option<usize> {
        let rest = &self.bytes[at..];
        let skipped = rest.iter().take_while(|byte| b" \t\r\n:=".contains(byte));
        let brace = at + skipped.count();
        (self.bytes.get(brace) == Some(&b'{')).then_some(brace)
    }

    fn value_end(&self, start: usize) -> usize {
        match self.bytes[start] {
            quote @ (b'"' | b'\'') => self.quote_end(start, quote),
            b'(' => {
                let end = memchr::memmem::find(&self.bytes[start..], b"\n)");
                end.map_or(self.bytes.len(), |end| start + end + 2)
            }
            _ => self.word_end(start, b" \t\r\n,;]}"),
        }
    }

    /// The end of a quoted string, or the end of the file if the string is unterminated.
    fn quote_end(&self, start: usize, quote: u8) -> usize {
        let mut at = start + 1;
        while let Some(byte) = self.bytes.get(at) {
            match *byte {
                b'\\' if quote == b'"' => at += 1,
                byte if byte == quote => return at + 1,
                _ => {}
            }
            at += 1;
        }
        self.bytes.len()
    }

    fn word_end(&self, start: usize, ends: &[u8]) -> usize {
        let rest = self.bytes[start..].iter();
        let len = rest.take_while(|byte| !ends.contains(byte)).count();
        start + len.max(1)
    }

    fn hide_comment(&mut self, start: usize) {
        self.offset = self.word_end(start, b"\n");
        self.hide(start);
    }

    fn record_quotable(&mut self, start: usize, end: usize) {
        if start >= self.line_range.0 {
            self.quotable.push(' ');
            let text = String::from_utf8_lossy(&self.bytes[start..end]);
            self.quotable.push_str(&text);
        }
    }

    /// Redacts the line from `start` to the current position.
    fn hide(&mut self, start: usize) {
        let (from, to) = self.line_range;
        if self.offset > from && start < to {
            self.hidden_from.get_or_insert_with(|| start.max(from));
        }
    }
}

/// Redacts the text that `reason` quotes from the file. A long number counts as quoted text too.
/// Three things are kept: text that is in `quotable`, punctuation, and the names of variables that
/// occur in `hidden` (the redacted part of the line).
pub(super) fn redact_quotations(reason: &str, quotable: &str, hidden: &str) -> String {
    let mut redacted = String::with_capacity(reason.len());
    let mut rest = reason;
    while let Some(start) = rest.find(|c: char| is_quote(c) || c.is_ascii_digit()) {
        let (before, from) = rest.split_at(start);
        redacted.push_str(before);
        // Our own messages mention escape sequences such as `\"`.
        let is_escaped = before.ends_with('\\');
        let (content, len) = if is_escaped { ("", 1) } else { quotation(from) };
        let is_punctuation = |c: char| c == '…' || c.is_ascii_punctuation() && c != '$';
        let is_visible = content.chars().all(is_punctuation)
            || contains_word(quotable, content)
            || nkeys::from_public_key(content).is_ok()
            || if from.starts_with(is_quote) {
                may_be_quoted(&content.to_lowercase()).is_some()
                    || is_variable(content, quotable)
                        && (hidden.is_empty() || hidden.contains(&format!("${content}")))
            } else {
                let mut words = hidden.split(|c: char| !c.is_alphanumeric());
                content.len() <= SAFE_DIGITS_MAX && words.all(|word| word != content)
            };
        redacted.push_str(if is_visible { &from[..len] } else { "…" });
        rest = &from[len..];
    }
    redacted + rest
}

/// Whether `content` is in `quotable`, as a word or between quotes.
fn contains_word(quotable: &str, content: &str) -> bool {
    let is_end = |c: char| c.is_whitespace() || ":={}[],;\"'".contains(c);
    quotable.split(is_end).any(|word| word == content)
        || ['"', '\'']
            .iter()
            .any(|quote| quotable.contains(&format!("{quote}{content}{quote}")))
}

fn is_quote(c: char) -> bool {
    matches!(c, '"' | '\'')
}

/// The quotation at the beginning of `text`, and its length with the quotes.
fn quotation(text: &str) -> (&str, usize) {
    let quote = text.chars().next().filter(|c| is_quote(*c));
    let Some(quote) = quote else {
        let end = text.find(|c: char| c.is_whitespace() || matches!(c, ',' | ';' | ':'));
        let len = end.unwrap_or(text.len());
        return (&text[..len], len);
    };
    let mut is_escaped = false;
    for (at, c) in text.char_indices().skip(1) {
        match c {
            _ if is_escaped => is_escaped = false,
            '\\' => is_escaped = true,
            // Three quotes in a row are a quoted quote character.
            c if c == quote && (at > 1 || !text[2..].starts_with(quote)) => {
                return (&text[1..at], at + 1);
            }
            _ => {}
        }
    }
    (&text[1..], text.len())
}

/// Whether `name` may be shown as a variable name. An unquoted secret may also start with `$`, so
/// after a key that may hold a secret, only conventional uppercase names qualify.
fn is_variable(name: &str, quotable: &str) -> bool {
    let quotable = quotable.to_lowercase();
    let is_secret = SECRET_KEY_HINTS.iter().any(|word| quotable.contains(word));
    let is_name_byte = |byte: u8| match byte {
        b'_' | b'0'..=b'9' | b'A'..=b'Z' => true,
        b'a'..=b'z' => !is_secret,
        _ => false,
    };
    !name.is_empty() && name.bytes().all(is_name_byte)
}

const SECRET_KEY_HINTS: &[&str] = &[
    "pas", "psw", "pwd", "pw", "tok", "seed", "secret", "cred", "key",
];
/// Maximum number of digits in a number that is left unredacted. Our own messages contain only
/// short numbers: line numbers and limits.
const SAFE_DIGITS_MAX: usize = 4;
/// Keys of maps that contain only names, subjects and rights: mappings and grants.
const SUBJECT_MAP_KEYS: &[&str] = &["mappings", "maps", "streams", "buckets", "object_stores"];

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(text: &str, line: usize) -> (String, bool) {
        let RedactedLine {
            visible,
            has_redaction,
            ..
        } = redact_line(text.as_bytes(), line);
        (String::from_utf8_lossy(visible).into_owned(), has_redaction)
    }

    fn whole(text: &str, line: usize) -> bool {
        let (visible, has_redaction) = shown(text, line);
        !has_redaction && text.lines().nth(line) == Some(&*visible)
    }

    #[test]
    fn values_of_options_are_shown_and_others_are_not() {
        for line in [
            "port: 4222",
            "  max_payload = 1kb, debug: true",
            "permissions { publish: [\"a.b\", c], subscribe: { deny: d } }",
            "mappings: { a.b: c.d, e: [{destination: f, weight: 50%}] }",
            "server_name \"x y\"",
            "server_name: x y z",
            "accounts { A { exports: [ { stream: \"a.>\" } ] } }",
            "}, ]",
        ] {
            assert!(whole(line, 0), "{line}: {:?}", shown(line, 0));
        }
        for (line, visible) in [
            ("EDGE_PW = hunter2", "EDGE_PW = "),
            ("tokn: hunter2", "tokn: "),
            ("port: 1, token: hunter2, debug: x", "port: 1, token: "),
            ("users: [\"a:hunter2\"]", "users: ["),
            (
                "authorization { users: [{user: a, pass: \"hunter2\"}] }",
                "authorization { users: [{user: a, pass: ",
            ),
            ("password: abc hunter2", "password: "),
            ("\"password\" \"hunter2", "\"password\" "),
            ("hunter2", ""),
            ("users [ {nkey: SUAhunter2} ]", "users [ {nkey: "),
            ("port: 1 # was hunter2", "port: 1 "),
            ("port: 1 // was hunter2", "port: 1 "),
            ("routes: [nats://a:hunter2@b]", "routes: ["),
            ("a: $2a$11$hunter2", "a: "),
        ] {
            assert_eq!(shown(line, 0), (visible.to_owned(), true));
        }
    }

    #[test]
    fn a_line_belongs_to_what_was_opened_before_it() {
        let text = "users: [\n  \"a:hunter2\"\n]\npublish: [\n  \"a.b\"\n]\npassword: \"one\ntwo\" \nseed: (\nthree\n)\nport: 5";
        assert_eq!(shown(text, 1), ("  ".to_owned(), true));
        assert!(whole(text, 4));
        assert_eq!(shown(text, 6), ("password: ".to_owned(), true));
        assert_eq!(shown(text, 7), (String::new(), true));
        assert_eq!(shown(text, 9), (String::new(), true));
        assert!(whole(text, 11));
        assert_eq!(shown(text, 0), ("users: [".to_owned(), true));
        assert_eq!(shown("", 7), (String::new(), false));
    }

    #[test]
    fn a_reason_names_only_what_its_line_shows() {
        let line = b"EDGE_PW = hunter2, $TOKEN, $tok, \"ot her\": 1";
        let RedactedLine {
            visible, quotable, ..
        } = redact_line(line, 0);
        let hidden = hidden_text(line, 0, visible.len());
        let redacted = |reason| redact_quotations(reason, &quotable, &hidden);
        for (reason, expected) in [
            (
                "unknown field \"EDGE_PW\"; did you mean \"port\"?",
                "unknown field \"EDGE_PW\"; did you mean \"port\"?",
            ),
            ("unknown field \"ot her\"", "unknown field \"ot her\""),
            ("unknown field \"hunter2\"", "unknown field …"),
            ("found 'h'; texts", "found …; texts"),
            ("expected ',' or '''", "expected ',' or '''"),
            (
                "12345x is not an integer of 64 bits",
                "… is not an integer of 64 bits",
            ),
            ("more than 100 deep, not 31415", "more than 100 deep, not …"),
            (
                "there are \\t, \\\" and \\\\; in 'hunter'",
                "there are \\t, \\\" and \\\\; in …",
            ),
            (
                "variable reference for 'TOKEN' on line 7 can",
                "variable reference for 'TOKEN' on line 7 can",
            ),
            (
                "variable reference for 'tok' on line 7 can",
                "variable reference for … on line 7 can",
            ),
            ("\"a\\\"hunter2\" b", "… b"),
            ("\"hunter2", "…"),
        ] {
            assert_eq!(redacted(reason), expected);
        }
    }
}
