//! A connection's cache of subjects (*passes*) that it may publish to without a new authorization
//! check. *Hot path* for users with grants.
//!
//! A pass is a subject or pattern that a check has already allowed. Invariant: no pass is older
//! than a second when input is handled, so the connection keeps up with changes to its shard's
//! cached metadata about streams and consumers.

use std::time::Duration;
use trunkline_base::bytes::{bytes_eq, count_dots, strip_stem};
use trunkline_base::clock::MonoTime;
use trunkline_base::subject::{Pattern, covers, intersection};
use trunkline_routing::auth::AckPrefix;

const MAX_PASSES: usize = 8;
const PASS_TTL: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Pass {
    Literal(Box<[u8]>),
    /// The subjects with this prefix, which ends in a dot.
    Prefix(Box<[u8]>),
    /// The subjects with this prefix and exactly one more token.
    PrefixAndToken(Box<[u8]>),
    Pattern(Box<[u8]>),
    Acks(AckPrefix),
}

#[derive(Debug, Default)]
pub struct PassCache {
    /// Newest first.
    entries: Vec<Pass>,
    /// When the oldest pass was issued.
    oldest_issued_at: Option<MonoTime>,
}

impl Pass {
    pub(super) fn from_pattern(pattern: &[u8]) -> Pass {
        let is_literal = |prefix: &[u8]| Pattern::new(prefix).is_some_and(Pattern::is_literal);
        match pattern {
            [prefix @ .., b'.', b'>'] if is_literal(prefix) => {
                Pass::Prefix(pattern[..=prefix.len()].into())
            }
            [prefix @ .., b'.', b'*'] if is_literal(prefix) => {
                Pass::PrefixAndToken(pattern[..=prefix.len()].into())
            }
            _ if is_literal(pattern) => Pass::Literal(pattern.into()),
            _ => Pass::Pattern(pattern.into()),
        }
    }

    #[inline(always)]
    fn allows(&self, subject: &[u8]) -> bool {
        match self {
            Pass::Literal(literal) => bytes_eq(literal, subject),
            Pass::Prefix(prefix) => strip_stem(prefix, subject).is_some(),
            Pass::PrefixAndToken(prefix) => {
                matches!(strip_stem(prefix, subject), Some(rest) if rest != b">" && count_dots(rest) == 0)
            }
            Pass::Pattern(pattern) => covers(pattern, subject),
            Pass::Acks(prefix) => prefix.matches(subject),
        }
    }

    /// Whether the pass may admit a subject that matches `patterns`, apart from the exact subject
    /// for which the pass was issued.
    pub(super) fn overlaps_any(&self, patterns: &[String]) -> bool {
        if patterns.is_empty() {
            return false;
        }

        let admitted = match self {
            Pass::Literal(_) => return false,
            Pass::Prefix(prefix) => [prefix, &b">"[..]].concat(),
            Pass::PrefixAndToken(prefix) => [prefix, &b"*"[..]].concat(),
            Pass::Pattern(pattern) => pattern.to_vec(),
            Pass::Acks(prefix) => [prefix.as_bytes(), b">"].concat(),
        };
        patterns
            .iter()
            .any(|pattern| intersection(pattern.as_bytes(), &admitted).is_some())
    }
}

impl PassCache {
    #[inline(always)]
    pub fn allows(&self, subject: &[u8]) -> bool {
        for pass in &self.entries {
            if pass.allows(subject) {
                return true;
            }
        }
        false
    }

    pub fn add(&mut self, pass: Pass, now: MonoTime) {
        self.oldest_issued_at.get_or_insert(now);
        if !self.entries.contains(&pass) {
            self.entries.truncate(MAX_PASSES - 1);
            self.entries.insert(0, pass);
        }
    }

    /// Clears all passes once the oldest has expired.
    #[inline]
    pub fn expire(&mut self, now: MonoTime) {
        if self
            .oldest_issued_at
            .is_some_and(|since| now.since(since) >= PASS_TTL)
        {
            *self = PassCache::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_pass_admits_what_its_pattern_covers(
            pattern in r"([ab*]\.){0,2}[ab*>]",
            subject in r"([ab]\.){0,3}(a|b|aaaaaaaaa|\*|>)",
        ) {
            let pattern = pattern.as_bytes();
            let subject = subject.as_bytes();
            prop_assert_eq!(Pass::from_pattern(pattern).allows(subject), covers(pattern, subject));
        }
    }
}
