//! A connection's cache of subjects (*passes*) that it may publish to without a new authorization
//! check. *Hot path* for users with grants.
//!
//! A pass is a subject or pattern that a check has already allowed. Invariant: no pass is older
//! than a second when input is handled, so the connection keeps up with changes to its shard's
//! cached metadata about streams and consumers.

use std::time::Duration;
use trunkline_base::bytes::{behind, count_dots, same};
use trunkline_base::clock::Now;
use trunkline_base::subject::{Pattern, covers, intersection};
use trunkline_routing::auth::AckPrefix;

const PASSES_MAX: usize = 8;
const VALID_FOR: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Pass {
    Exactly(Box<[u8]>),
    /// The subjects with this prefix, which ends in a dot.
    Below(Box<[u8]>),
    /// The subjects with this prefix and exactly one more token.
    JustBelow(Box<[u8]>),
    Matching(Box<[u8]>),
    Acks(AckPrefix),
}

#[derive(Debug, Default)]
pub struct Passes {
    /// Newest first.
    all: Vec<Pass>,
    /// When the oldest pass was issued.
    since: Option<Now>,
}

impl Pass {
    pub(super) fn of_pattern(pattern: &[u8]) -> Pass {
        let is_literal = |stem: &[u8]| Pattern::new(stem).is_some_and(Pattern::is_literal);
        match pattern {
            [stem @ .., b'.', b'>'] if is_literal(stem) => {
                Pass::Below(pattern[..=stem.len()].into())
            }
            [stem @ .., b'.', b'*'] if is_literal(stem) => {
                Pass::JustBelow(pattern[..=stem.len()].into())
            }
            _ if is_literal(pattern) => Pass::Exactly(pattern.into()),
            _ => Pass::Matching(pattern.into()),
        }
    }

    #[inline(always)]
    fn admits(&self, subject: &[u8]) -> bool {
        match self {
            Pass::Exactly(own) => same(own, subject),
            Pass::Below(stem) => behind(stem, subject).is_some(),
            Pass::JustBelow(stem) => {
                matches!(behind(stem, subject), Some(rest) if rest != b">" && count_dots(rest) == 0)
            }
            Pass::Matching(pattern) => covers(pattern, subject),
            Pass::Acks(stem) => stem.begins(subject),
        }
    }

    /// Whether the pass may admit a subject that matches `patterns`, apart from the exact subject
    /// for which the pass was issued.
    pub(super) fn overlaps_any(&self, patterns: &[String]) -> bool {
        let own = || match self {
            Pass::Exactly(_) => None,
            Pass::Below(stem) => Some([stem, &b">"[..]].concat()),
            Pass::JustBelow(stem) => Some([stem, &b"*"[..]].concat()),
            Pass::Matching(pattern) => Some(pattern.to_vec()),
            Pass::Acks(stem) => Some([stem.as_bytes(), b">"].concat()),
        };
        let overlaps = |own: Vec<u8>| {
            patterns
                .iter()
                .any(|it| intersection(it.as_bytes(), &own).is_some())
        };
        !patterns.is_empty() && own().is_some_and(overlaps)
    }
}

impl Passes {
    #[inline(always)]
    pub fn admit(&self, subject: &[u8]) -> bool {
        for pass in &self.all {
            if pass.admits(subject) {
                return true;
            }
        }
        false
    }

    pub fn add(&mut self, pass: Pass, now: Now) {
        self.since.get_or_insert(now);
        if !self.all.contains(&pass) {
            self.all.truncate(PASSES_MAX - 1);
            self.all.insert(0, pass);
        }
    }

    /// Clears all passes once the oldest has expired.
    #[inline]
    pub fn expire(&mut self, now: Now) {
        if self
            .since
            .is_some_and(|since| now.since(since) >= VALID_FOR)
        {
            *self = Passes::default();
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
            prop_assert_eq!(Pass::of_pattern(pattern).admits(subject), covers(pattern, subject));
        }
    }
}
