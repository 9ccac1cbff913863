//! Wildcard patterns that can be found by hash. *Off the hot path.*
//!
//! Other servers announce millions of patterns such as `_INBOX.abc.*`. A subject can match only a
//! few patterns of this shape, so a lookup tries each candidate and needs no trie.

use super::space::Layer;
use std::hash::BuildHasher;
use trunkline_base::keyed::Keyed;
use trunkline_base::subject::Pattern;

/// Maximum number of literal tokens before a `>`. A lookup tries every prefix length that is in
/// use.
const DEPTH_MAX: usize = 8;

/// Counts a table's patterns that end in `>`, by their number of literal tokens. Index 0 is for
/// those with one literal token.
#[derive(Debug, Default)]
pub(super) struct Depths([usize; DEPTH_MAX]);

/// A literal pattern, or literal tokens before one final wildcard.
#[derive(Clone, Copy, Debug)]
pub(super) struct Prefixed<'a> {
    /// The literal tokens, without the last dot.
    prefix: &'a [u8],
    end: End,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum End {
    Nothing,
    Star,
    Rest,
}

impl<'a> Prefixed<'a> {
    pub(super) fn new(pattern: Pattern<'a>) -> Option<Prefixed<'a>> {
        let (prefix, end) = match pattern.as_bytes() {
            whole if pattern.is_literal() => (whole, End::Nothing),
            [prefix @ .., b'.', b'*'] => (prefix, End::Star),
            [prefix @ .., b'.', b'>'] => (prefix, End::Rest),
            _ => return None,
        };
        let prefixed = Prefixed { prefix, end };
        let is_literal = end == End::Nothing || Pattern::new(prefix)?.is_literal();
        (is_literal && prefixed.dots() < DEPTH_MAX).then_some(prefixed)
    }

    /// The pattern that is equal to a subject.
    pub(super) fn literal(subject: &'a [u8]) -> Prefixed<'a> {
        let prefix = subject;
        let end = End::Nothing;
        Prefixed { prefix, end }
    }

    pub(super) fn hash(self, layer: Layer, hasher: &Keyed) -> u64 {
        hasher.hash_one((hasher.hash_bytes(self.prefix), layer.number(), self.end))
    }

    /// Whether `text` is this pattern.
    pub(super) fn is(self, text: &[u8]) -> bool {
        let end: &[u8] = match self.end {
            End::Nothing => b"",
            End::Star => b".*",
            End::Rest => b".>",
        };
        text.strip_prefix(self.prefix) == Some(end)
    }

    /// The pattern's index in `Depths`: the number of dots in the prefix of a `>` pattern. 0 for
    /// other patterns.
    fn dots(self) -> usize {
        match self.end {
            End::Rest => memchr::memchr_iter(b'.', self.prefix).count(),
            End::Nothing | End::Star => 0,
        }
    }
}

impl Depths {
    pub(super) fn add(&mut self, pattern: Prefixed<'_>) {
        self.0[pattern.dots()] += usize::from(pattern.end == End::Rest);
    }

    pub(super) fn remove(&mut self, pattern: Prefixed<'_>) {
        self.0[pattern.dots()] -= usize::from(pattern.end == End::Rest);
    }

    /// The candidate wildcard patterns that match a subject and may be in the table.
    pub(super) fn wildcards_for<'s>(
        &self,
        subject: &'s [u8],
    ) -> impl Iterator<Item = Prefixed<'s>> {
        let depths = memchr::memchr_iter(b'.', subject).zip(&self.0);
        let rests = depths.filter_map(|(dot, count)| (*count > 0).then_some((dot, End::Rest)));
        let star = memchr::memrchr(b'.', subject).map(|dot| (dot, End::Star));
        rests.chain(star).map(|(len, end)| Prefixed {
            prefix: &subject[..len],
            end,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prefixed(text: &str) -> Option<Prefixed<'_>> {
        Prefixed::new(Pattern::new(text.as_bytes()).unwrap())
    }

    #[test]
    fn it_takes_literal_tokens_with_one_final_wildcard() {
        let deep = |tokens: usize, end: &str| "a.".repeat(tokens) + end;
        for text in [
            "a",
            "a.b*",
            "a.*",
            "a.>",
            &deep(DEPTH_MAX, ">"),
            &deep(50, "*"),
        ] {
            let is_it = |found: Prefixed<'_>| found.is(text.as_bytes());
            assert!(prefixed(text).is_some_and(is_it), "{text}");
        }
        for text in [
            "*",
            ">",
            "*.a",
            "a.*.b",
            "a.*.>",
            "*.*",
            &deep(DEPTH_MAX + 1, ">"),
        ] {
            assert!(prefixed(text).is_none(), "{text}");
        }
    }
}
