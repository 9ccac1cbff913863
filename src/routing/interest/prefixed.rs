//! Wildcard patterns that can be found by hash. *Off the hot path.*
//!
//! Other servers announce millions of patterns such as `_INBOX.abc.*`. A subject can match only a
//! few patterns of this shape, so a lookup tries each candidate and needs no trie.

use super::space::Layer;
use std::hash::BuildHasher;
use trunkline_base::keyed::KeyedHasher;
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
pub(super) struct PrefixPattern<'a> {
    /// The literal tokens, without the last dot.
    prefix: &'a [u8],
    suffix: Suffix,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Suffix {
    Literal,
    Star,
    FullWildcard,
}

impl<'a> PrefixPattern<'a> {
    pub(super) fn new(pattern: Pattern<'a>) -> Option<PrefixPattern<'a>> {
        let (prefix, suffix) = match pattern.as_bytes() {
            literal if pattern.is_literal() => (literal, Suffix::Literal),
            [prefix @ .., b'.', b'*'] => (prefix, Suffix::Star),
            [prefix @ .., b'.', b'>'] => (prefix, Suffix::FullWildcard),
            _ => return None,
        };

        let prefixed = PrefixPattern { prefix, suffix };
        let has_literal_prefix = suffix == Suffix::Literal || Pattern::new(prefix)?.is_literal();
        (has_literal_prefix && prefixed.depth_index() < DEPTH_MAX).then_some(prefixed)
    }

    /// The pattern that is equal to a subject.
    pub(super) fn literal(subject: &'a [u8]) -> PrefixPattern<'a> {
        PrefixPattern {
            prefix: subject,
            suffix: Suffix::Literal,
        }
    }

    pub(super) fn hash(self, layer: Layer, hasher: &KeyedHasher) -> u64 {
        hasher.hash_one((hasher.hash_bytes(self.prefix), layer.number(), self.suffix))
    }

    /// Whether `text` is this pattern.
    pub(super) fn equals(self, text: &[u8]) -> bool {
        let end: &[u8] = match self.suffix {
            Suffix::Literal => b"",
            Suffix::Star => b".*",
            Suffix::FullWildcard => b".>",
        };
        text.strip_prefix(self.prefix) == Some(end)
    }

    /// The pattern's index in `Depths`: the number of dots in the prefix of a `>` pattern. 0 for
    /// other patterns.
    fn depth_index(self) -> usize {
        match self.suffix {
            Suffix::FullWildcard => memchr::memchr_iter(b'.', self.prefix).count(),
            Suffix::Literal | Suffix::Star => 0,
        }
    }
}

impl Depths {
    pub(super) fn add(&mut self, pattern: PrefixPattern<'_>) {
        self.0[pattern.depth_index()] += usize::from(pattern.suffix == Suffix::FullWildcard);
    }

    pub(super) fn remove(&mut self, pattern: PrefixPattern<'_>) {
        self.0[pattern.depth_index()] -= usize::from(pattern.suffix == Suffix::FullWildcard);
    }

    /// The candidate wildcard patterns that match a subject and may be in the table.
    pub(super) fn wildcards_for<'s>(
        &self,
        subject: &'s [u8],
    ) -> impl Iterator<Item = PrefixPattern<'s>> {
        let full_wildcards = memchr::memchr_iter(b'.', subject)
            .zip(&self.0)
            .filter_map(|(dot, count)| (*count > 0).then_some((dot, Suffix::FullWildcard)));
        let star = memchr::memrchr(b'.', subject).map(|dot| (dot, Suffix::Star));
        full_wildcards
            .chain(star)
            .map(|(len, suffix)| PrefixPattern {
                prefix: &subject[..len],
                suffix,
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prefixed(text: &str) -> Option<PrefixPattern<'_>> {
        PrefixPattern::new(Pattern::new(text.as_bytes()).unwrap())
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
            let is_it = |found: PrefixPattern<'_>| found.equals(text.as_bytes());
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
