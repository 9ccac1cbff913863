//! Subjects of messages, and patterns of subscriptions. Used on both the hot path and the control
//! path.
//!
//! The grammar is nats-server's (`sublist.go`). Dots separate tokens. The token `*` matches one
//! token, and a final `>` matches one or more. A token may contain any other byte except
//! whitespace, so `foo*` is a literal. Whitespace cannot occur, because the parser splits control
//! lines on it.
//!
//! `transform` rewrites subjects, and `mappings` chooses the transform. `orphans`, `handovers` and
//! `inquiries` define some system account subjects, `leaders` those that advertise stream leaders,
//! and `relayed` those of API responses in a cluster. Permissions are handled elsewhere.

pub mod handovers;
pub mod inquiries;
pub mod leaders;
mod mappings;
pub mod orphans;
mod pattern_set;
mod relation;
pub mod relayed;
mod transform;
pub mod user_inbox;

use crate::limits::SUBJECT_BYTES_MAX;
use std::fmt;

pub use mappings::{Destination, Mapped, Mapping, MappingError, Mappings};
pub use pattern_set::{PatternSet, SHARE_PREFIX};
pub use relation::{covers, intersection, matches};
pub use transform::{Reason, Transform, TransformError, number_wildcards, unnumber_wildcards};

/// The default prefix of the official clients' reply subjects.
pub const INBOX_PREFIX: &[u8] = b"_INBOX.";

/// The prefix of the reply subject that the server assigns to a request crossing a service import.
pub const IMPORTED_REPLY_PREFIX: &[u8] = b"_R_.";

/// The body of a pull request that withdraws the waiting one with the same reply subject. Servers
/// that do not know it reject it as invalid.
pub const CANCEL_PULL_BODY: &[u8] = br#"{"batch":"cancel"}"#;

/// Whether this is the reply subject of a request that crossed a service import.
#[inline]
pub fn is_imported_reply(subject: &[u8]) -> bool {
    subject.starts_with(IMPORTED_REPLY_PREFIX)
}

/// The prefix of the system account subjects over which the servers of a JetStream cluster
/// communicate.
pub const REPLICATION_PREFIX: &str = "$NRG.TL.";

/// Whether the servers of a JetStream cluster trust messages on `subject`. A server cannot identify
/// the sender of a message that another server forwarded. The server that a client is connected to
/// must therefore reject such a publish.
#[inline]
pub fn is_for_replication(subject: &[u8]) -> bool {
    subject.starts_with(REPLICATION_PREFIX.as_bytes())
}

/// A routable message subject: at least one token, no empty tokens, and at most
/// [`SUBJECT_BYTES_MAX`] bytes.
///
/// Wildcard characters have no special meaning here. A publish to `foo.*` reaches only
/// subscriptions to `foo.*` and `foo.>`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Subject<'a>(&'a [u8]);

impl<'a> Subject<'a> {
    /// `None` if a token is empty or the subject is too long. nats-server accepts such a publish
    /// and delivers it to no subscription.
    #[inline]
    pub fn new(bytes: &'a [u8]) -> Option<Subject<'a>> {
        (has_no_empty_token(bytes) && is_short_enough(bytes)).then_some(Subject(bytes))
    }

    /// Wraps bytes that [`Subject::new`] has already accepted.
    #[inline]
    pub fn already_checked(bytes: &'a [u8]) -> Subject<'a> {
        debug_assert!(Subject::new(bytes).is_some());
        Subject(bytes)
    }

    pub fn as_bytes(self) -> &'a [u8] {
        self.0
    }

    pub fn tokens(self) -> impl Iterator<Item = &'a [u8]> {
        tokens(self.0)
    }
}

/// The subject of a subscription. It may contain wildcards.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Pattern<'a> {
    bytes: &'a [u8],
    token_count: u32,
    is_literal: bool,
}

impl<'a> Pattern<'a> {
    /// `None` if a token is empty, `>` is not last, or the pattern is too long. nats-server rejects
    /// these with `-ERR 'Invalid Subject'`.
    pub fn new(bytes: &'a [u8]) -> Option<Pattern<'a>> {
        if !is_short_enough(bytes) {
            return None;
        }

        let mut is_literal = true;
        let mut saw_full_wildcard = false;
        let mut token_count = 0;
        for token in tokens(bytes) {
            if token.is_empty() || saw_full_wildcard {
                return None;
            }
            saw_full_wildcard = token == b">";
            is_literal &= !saw_full_wildcard && token != b"*";
            token_count += 1;
        }

        Some(Pattern {
            bytes,
            token_count,
            is_literal,
        })
    }

    pub fn as_bytes(self) -> &'a [u8] {
        self.bytes
    }

    /// Whether the pattern has no wildcards.
    pub fn is_literal(self) -> bool {
        self.is_literal
    }

    pub fn tokens(self) -> impl Iterator<Item = &'a [u8]> {
        tokens(self.bytes)
    }

    /// Whether the pattern ends in `>`.
    pub fn is_open_ended(self) -> bool {
        !self.is_literal && matches!(self.bytes, [b'>'] | [.., b'.', b'>'])
    }

    pub fn token_count(self) -> usize {
        self.token_count as usize
    }

    /// Whether the pattern matches `subject`. Meant for one-off comparisons. Routing uses the
    /// subscription index instead.
    pub fn matches(self, subject: Subject<'_>) -> bool {
        let mut expected = self.tokens();
        let mut actual = subject.tokens();
        loop {
            match (expected.next(), actual.next()) {
                (Some(b">"), Some(_)) | (None, None) => return true,
                (Some(expected), Some(actual)) if expected == b"*" || expected == actual => {}
                _ => return false,
            }
        }
    }
}

impl fmt::Debug for Subject<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", String::from_utf8_lossy(self.0))
    }
}

impl fmt::Debug for Pattern<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", String::from_utf8_lossy(self.bytes))
    }
}

/// Whether a subject or pattern is within [`SUBJECT_BYTES_MAX`].
pub fn is_short_enough(bytes: &[u8]) -> bool {
    bytes.len() <= SUBJECT_BYTES_MAX
}

/// Splits at dots. A string without a dot is one token.
pub fn tokens(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    bytes.split(|byte| *byte == b'.')
}

fn has_no_empty_token(bytes: &[u8]) -> bool {
    if let Some(last_window) = bytes.last_chunk::<17>() {
        // Check windows of 17 bytes, which hold 16 adjacent pairs. The check is branch-free, so
        // that it compiles to a few vector instructions.
        let has_two_dots = |window: &[u8; 17]| {
            let is_pair = |i: usize| u8::from(window[i] == b'.') & u8::from(window[i + 1] == b'.');
            (0..16).fold(0, |any, i| any | is_pair(i)) != 0
        };

        let mut remaining = bytes;
        while let Some(window) = remaining.first_chunk() {
            if has_two_dots(window) {
                return false;
            }
            remaining = &remaining[16..];
        }
        return !has_two_dots(last_window) && bytes[0] != b'.' && last_window[16] != b'.';
    }

    let mut after_dot = true;
    for byte in bytes {
        if *byte == b'.' {
            if after_dot {
                return false;
            }
            after_dot = true;
        } else {
            after_dot = false;
        }
    }
    !after_dot
}

/// Whether pedantic mode allows a publish to this subject: no empty token and no wildcard
/// (nats-server `IsValidLiteralSubject`).
pub fn is_pedantic_publish(bytes: &[u8]) -> bool {
    tokens(bytes).all(|token| !token.is_empty() && token != b"*" && token != b">")
}

/// Whether `bytes` contains whitespace, which in a subject would start another protocol word or
/// line. Subjects from JSON or a header may contain it.
pub fn has_white_space(bytes: &[u8]) -> bool {
    bytes.iter().any(u8::is_ascii_whitespace)
}

/// Whether the server may publish to a subject that did not come from a control line. It must have
/// no wildcards or whitespace, and respect the length limit.
pub fn is_publishable(bytes: &[u8]) -> bool {
    is_short_enough(bytes) && is_pedantic_publish(bytes) && !has_white_space(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_token_is_found_in_any_position() {
        for len in 1..70 {
            for (first, second) in (0..len).flat_map(|i| (i..len).map(move |to| (i, to))) {
                let mut bytes = vec![b'x'; len];
                bytes[first] = b'.';
                bytes[second] = b'.';
                let is_valid = first > 0 && second < len - 1 && second != first + 1;
                assert_eq!(Subject::new(&bytes).is_some(), is_valid, "{bytes:?}");
            }
        }
    }

    #[test]
    fn a_pattern_matches_token_by_token() {
        let matches = |pattern: &str, subject: &str| {
            let pattern = Pattern::new(pattern.as_bytes()).expect("a pattern");
            pattern.matches(Subject::new(subject.as_bytes()).expect("a subject"))
        };
        for (pattern, subject) in [
            ("a", "a"),
            ("a.*", "a.b"),
            ("*.b", "a.b"),
            ("a.>", "a.b"),
            ("a.>", "a.b.c"),
            (">", "a"),
            ("a.*", "a.*"),
        ] {
            assert!(matches(pattern, subject), "{pattern} {subject}");
        }
        for (pattern, subject) in [
            ("a", "b"),
            ("a", "a.b"),
            ("a.b", "a"),
            ("a.*", "a"),
            ("a.*", "a.b.c"),
            ("a.>", "a"),
            ("a*", "ab"),
            ("a.b", "a.*"),
        ] {
            assert!(!matches(pattern, subject), "{pattern} {subject}");
        }
    }

    #[test]
    fn patterns_are_literal_wild_or_invalid() {
        for literal in ["a", "foo.bar", "foo*", "*foo.b>", "foo.>>", "$SYS._x"] {
            assert!(
                Pattern::new(literal.as_bytes()).is_some_and(Pattern::is_literal),
                "{literal}"
            );
        }
        for wild in ["*", ">", "foo.*", "*.bar", "foo.>", "a.*.c.>"] {
            let pattern = Pattern::new(wild.as_bytes());
            assert!(
                pattern.is_some_and(|pattern| !pattern.is_literal()),
                "{wild}"
            );
        }
        for invalid in ["", ".", "foo.", ".foo", "a..b", ">.a", "foo.>.bar"] {
            assert!(Pattern::new(invalid.as_bytes()).is_none(), "{invalid}");
        }
    }

    #[test]
    fn subjects_and_patterns_have_a_maximum_length() {
        let longest = vec![b'x'; SUBJECT_BYTES_MAX];
        assert!(Subject::new(&longest).is_some());
        assert!(Pattern::new(&longest).is_some_and(Pattern::is_literal));
        let longer = vec![b'x'; SUBJECT_BYTES_MAX + 1];
        assert!(Subject::new(&longer).is_none());
        assert!(Pattern::new(&longer).is_none());
        let wild = [&b"*."[..], &longest[..SUBJECT_BYTES_MAX - 2]].concat();
        assert!(Pattern::new(&wild).is_some_and(|pattern| !pattern.is_literal()));
        let wilder = [&b"*."[..], &longest[..SUBJECT_BYTES_MAX - 1]].concat();
        assert!(Pattern::new(&wilder).is_none());
    }

    #[test]
    fn subsets_are_recognised() {
        for (narrow, wide, is) in [
            ("a.b", "a.b", true),
            ("a.b", "a.*", true),
            ("a.*", "a.*", true),
            ("a.b.c", "a.>", true),
            ("a.>", "a.>", true),
            ("a.>", ">", true),
            ("a.*", "a.b", false),
            ("a.>", "a.*", false),
            ("a", "a.>", false),
            ("a.b", "a", false),
            ("a", "b", false),
        ] {
            let found = covers(wide.as_bytes(), narrow.as_bytes());
            assert_eq!(found, is, "{narrow} in {wide}");
        }
    }

    #[test]
    fn a_publish_may_contain_wildcard_characters() {
        assert!(Subject::new(b"foo.*").is_some());
        assert!(Subject::new(b"foo").is_some());
        for unroutable in ["", ".", "a.", ".a", "a..b"] {
            assert!(
                Subject::new(unroutable.as_bytes()).is_none(),
                "{unroutable}"
            );
        }
        assert!(is_pedantic_publish(b"foo.bar"));
        assert!(!is_pedantic_publish(b"foo.*"));
        assert!(!is_pedantic_publish(b"foo..bar"));
    }
}
