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
pub(super) struct Shown<'a> {
    /// The line up to the first redacted part.
    pub(super) visible: &'a [u8],
    /// Whether part of the line is redacted.
    pub(super) is_cut: bool,
    /// Whether part of the line is redacted, or a redacted value starts or ends on another line.
    pub(super) hides: bool,
    /// All quotable parts of the line, including those after a redacted part.
    pub(super) seen: String,
}

/// An open bracket, and whether its content may be quoted.
#[derive(Clone, Copy, Debug)]
enum Open {
    /// With `true`, values under keys that are not options may also be quoted. This is for
    /// mappings, whose keys are subjects.
    Map(bool),
    List(bool),
}

/// Redacts the line with the given zero-based number.
pub(super) fn shown_line(bytes: &[u8], line: usize) -> Shown<'_> {
    let (from, to) = span(bytes, line);
    let mut scan = Scan {
        bytes,
        at: 0,
        open: Vec::new(),
        pending: None,
        shown_to: None,
        seen: String::new(),
        line: (from, to),
        hidden_from: None,
    };
    while scan.at < to {
        scan.step();
    }
    // The value of a secret may be on the next line.
    let is_within = match (scan.pending, scan.open.last()) {
        (Some(is_quotable), _) => !is_quotable,
        (None, Some(Open::List(is_quotable))) => !is_quotable,
        _ => false,
    };
    Shown {
        visible: &bytes[from..scan.hidden_from.unwrap_or(to)],
        is_cut: scan.hidden_from.is_some(),
        hides: scan.hidden_from.is_some() || is_within,
        seen: scan.seen,
    }
}

/// The rest of a line after its first `visible` bytes. Used only for comparisons, never displayed.
pub(super) fn hidden_at(bytes: &[u8], line: usize, visible: usize) -> String {
    let (from, to) = span(bytes, line);
    String::from_utf8_lossy(&bytes[from + visible..to]).into_owned()
}

fn span(bytes: &[u8], line: usize) -> (usize, usize) {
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

struct Scan<'a> {
    bytes: &'a [u8],
    at: usize,
    open: Vec<Open>,
    /// `Some` if the last key has no value yet, holding whether that value may be quoted.
    pending: Option<bool>,
    /// The end of the last value that may be quoted.
    shown_to: Option<usize>,
    /// The keys and values of the line that may be quoted.
    seen: String,
    line: (usize, usize),
    hidden_from: Option<usize>,
}

impl Scan<'_> {
    fn step(&mut self) {
        let start = self.at;
        self.at += 1;
        match self.bytes[start] {
            b' ' | b'\t' | b'\r' | b'\n' | b',' | b';' | b':' | b'=' => {}
            b'#' => self.hide_comment(start),
            b'/' if self.bytes.get(self.at) == Some(&b'/') => self.hide_comment(start),
            b'{' => {
                let inherited = matches!(self.open.last(), Some(Open::Map(true)));
                let is_quotable = self.pending.take() == Some(true) && inherited;
                self.open.push(Open::Map(is_quotable));
            }
            b'[' => {
                let inherited = matches!(self.open.last(), Some(Open::List(true)));
                let is_quotable = self.pending.take().unwrap_or(inherited);
                self.open.push(Open::List(is_quotable));
            }
            b'}' | b']' => {
                self.open.pop();
                self.pending = None;
            }
            _ => match (self.pending.take(), self.open.last()) {
                (Some(is_quotable), _) | (None, Some(&Open::List(is_quotable))) => {
                    self.at = self.value_end(start);
                    if is_quotable {
                        self.shown_to = Some(self.at);
                        self.see(start, self.at);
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
        let is_followed = matches!(next, Some(b':' | b'=' | b'{' | b'['));
        // `None` if the name is not an option, and otherwise whether the option's value may be
        // quoted.
        let known = may_be_quoted(&name);
        self.at = end;
        if known.is_none() && !is_followed {
            // In a malformed file, this word may belong to the previous value, if only spaces
            // separate them.
            let is_blank = |byte: &u8| matches!(byte, b' ' | b'\t');
            let belongs = |end: usize| self.bytes[end..start].iter().all(is_blank);
            return match self.shown_to {
                Some(end) if belongs(end) => self.shown_to = Some(self.at),
                _ => self.hide(start),
            };
        }
        self.see(start, end);
        let is_mapping = MAPPINGS.contains(&&*name);
        let inherited = matches!(self.open.last(), Some(Open::Map(true)));
        if is_mapping && matches!(next, Some(b':' | b'=' | b'{')) {
            // The keys and values of mappings are subjects.
            if let Some(brace) = self.brace_after(end + blanks) {
                self.open.push(Open::Map(true));
                self.at = brace + 1;
                return;
            }
        }
        self.pending = Some(known.unwrap_or(inherited));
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
        self.at = self.word_end(start, b"\n");
        self.hide(start);
    }

    fn see(&mut self, start: usize, end: usize) {
        if start >= self.line.0 {
            self.seen.push(' ');
            let written = String::from_utf8_lossy(&self.bytes[start..end]);
            self.seen.push_str(&written);
        }
    }

    /// Redacts the line from `start` to the current position.
    fn hide(&mut self, start: usize) {
        let (from, to) = self.line;
        if self.at > from && start < to {
            self.hidden_from.get_or_insert_with(|| start.max(from));
        }
    }
}

/// Redacts the text that `reason` quotes from the file. A long number counts as quoted text too.
/// Three things are kept: text that is in `quotable`, punctuation, and the names of variables that
/// occur in `hidden` (the redacted part of the line).
pub(super) fn redact_quotations(reason: &str, seen: &str, hidden: &str) -> String {
    let mut told = String::with_capacity(reason.len());
    let mut rest = reason;
    while let Some(start) = rest.find(|one: char| is_quote(one) || one.is_ascii_digit()) {
        let (before, from) = rest.split_at(start);
        told.push_str(before);
        // Our own messages mention escape sequences such as `\"`.
        let is_escaped = before.ends_with('\\');
        let (content, len) = if is_escaped { ("", 1) } else { quotation(from) };
        let is_sign = |one: char| one == '…' || one.is_ascii_punctuation() && one != '$';
        let is_shown = content.chars().all(is_sign)
            || shows(seen, content)
            || nkeys::from_public_key(content).is_ok()
            || if from.starts_with(is_quote) {
                may_be_quoted(&content.to_lowercase()).is_some()
                    || is_variable(content, seen)
                        && (hidden.is_empty() || hidden.contains(&format!("${content}")))
            } else {
                let mut words = hidden.split(|one: char| !one.is_alphanumeric());
                content.len() <= OWN_NUMBERS_MAX && words.all(|word| word != content)
            };
        told.push_str(if is_shown { &from[..len] } else { "…" });
        rest = &from[len..];
    }
    told + rest
}

/// Whether `content` is in `quotable`, as a word or between quotes.
fn shows(seen: &str, content: &str) -> bool {
    let is_end = |one: char| one.is_whitespace() || ":={}[],;\"'".contains(one);
    seen.split(is_end).any(|word| word == content)
        || ['"', '\'']
            .iter()
            .any(|quote| seen.contains(&format!("{quote}{content}{quote}")))
}

fn is_quote(one: char) -> bool {
    matches!(one, '"' | '\'')
}

/// The quotation at the beginning of `text`, and its length with the quotes.
fn quotation(text: &str) -> (&str, usize) {
    let quote = text.chars().next().filter(|one| is_quote(*one));
    let Some(quote) = quote else {
        let end = text.find(|one: char| one.is_whitespace() || matches!(one, ',' | ';' | ':'));
        let len = end.unwrap_or(text.len());
        return (&text[..len], len);
    };
    let mut is_escaped = false;
    for (at, one) in text.char_indices().skip(1) {
        match one {
            _ if is_escaped => is_escaped = false,
            '\\' => is_escaped = true,
            // Three quotes in a row are a quoted quote character.
            one if one == quote && (at > 1 || !text[2..].starts_with(quote)) => {
                return (&text[1..at], at + 1);
            }
            _ => {}
        }
    }
    (&text[1..], text.len())
}

/// Whether `name` may be shown as a variable name. An unquoted secret may also start with `$`, so
/// after a key that may hold a secret, only conventional uppercase names qualify.
fn is_variable(name: &str, seen: &str) -> bool {
    let seen = seen.to_lowercase();
    let is_secret = SECRET_KEY_HINTS.iter().any(|word| seen.contains(word));
    let is_usual = |byte: u8| match byte {
        b'_' | b'0'..=b'9' | b'A'..=b'Z' => true,
        b'a'..=b'z' => !is_secret,
        _ => false,
    };
    !name.is_empty() && name.bytes().all(is_usual)
}

const SECRET_KEY_HINTS: &[&str] = &[
    "pas", "psw", "pwd", "pw", "tok", "seed", "secret", "cred", "key",
];
/// Maximum number of digits in a number that is left unredacted. Our own messages contain only
/// short numbers: line numbers and limits.
const OWN_NUMBERS_MAX: usize = 4;
/// Keys of maps that contain only names, subjects and rights: mappings and grants.
const MAPPINGS: &[&str] = &["mappings", "maps", "streams", "buckets", "object_stores"];

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(text: &str, line: usize) -> (String, bool) {
        let Shown { visible, hides, .. } = shown_line(text.as_bytes(), line);
        (String::from_utf8_lossy(visible).into_owned(), hides)
    }

    fn whole(text: &str, line: usize) -> bool {
        let (visible, hides) = shown(text, line);
        !hides && text.lines().nth(line) == Some(&*visible)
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
        let Shown { visible, seen, .. } = shown_line(line, 0);
        let hidden = hidden_at(line, 0, visible.len());
        let told = |reason| redact_quotations(reason, &seen, &hidden);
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
                "12345x is not a 64-bit integer",
                "… is not a 64-bit integer",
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
            assert_eq!(told(reason), expected);
        }
    }
}
