//! Subject filters for the readers of a log. *Both paths.*

use crate::format::record::length;
use trunkline_base::bytes::bytes_eq;
use trunkline_base::subject::{self, Pattern};

/// Matches either all subjects, or those that match any of a list of patterns.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Filter {
    /// Empty means all subjects.
    patterns: Vec<Box<[u8]>>,
    is_literal: bool,
    /// The length of the text before the first wildcard. 0 unless there is exactly one pattern, and
    /// it has a wildcard.
    prefix_len: u32,
    pattern_bytes: usize,
}

impl Filter {
    /// Matches all subjects.
    pub fn all() -> Filter {
        Filter::default()
    }

    /// Matches the subjects that match any of `patterns`, or all subjects if there are none.
    pub fn new<'a>(patterns: impl IntoIterator<Item = Pattern<'a>>) -> Filter {
        let mut filter = Filter::all();
        for pattern in patterns {
            if pattern.as_bytes() == b">" {
                return Filter::all();
            }

            // `is_all` holds only before the first pattern is added, so both shortcuts apply only
            // to a single pattern.
            filter.is_literal = filter.is_all() && pattern.is_literal();
            filter.prefix_len = if filter.is_all() && !pattern.is_literal() {
                literal_prefix_len(pattern)
            } else {
                0
            };
            filter.patterns.push(pattern.as_bytes().into());
            filter.pattern_bytes += pattern.as_bytes().len();
        }
        filter
    }

    /// Matches exactly `subject`, in which `*` and `>` are ordinary tokens.
    pub fn exact(subject: &[u8]) -> Filter {
        Filter {
            patterns: vec![subject.into()],
            is_literal: true,
            prefix_len: 0,
            pattern_bytes: subject.len(),
        }
    }

    pub fn is_all(&self) -> bool {
        self.patterns.is_empty()
    }

    /// The subject, if only one can match.
    pub fn literal(&self) -> Option<&[u8]> {
        match &self.patterns[..] {
            [subject] if self.is_literal => Some(subject),
            _ => None,
        }
    }

    /// The pattern, if there is only one and it has no `>`.
    pub(crate) fn fixed_length_pattern(&self) -> Option<&[u8]> {
        match &self.patterns[..] {
            [pattern] if !pattern.ends_with(b">") => Some(&**pattern),
            _ => None,
        }
    }

    /// The total length of all patterns.
    pub(crate) fn pattern_bytes(&self) -> usize {
        self.pattern_bytes
    }

    pub fn patterns(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        self.patterns.iter().map(|pattern| &**pattern)
    }

    pub fn matches(&self, subject: &[u8]) -> bool {
        if let Some(literal) = self.literal() {
            return literal == subject;
        }

        // The text before the first wildcard is compared as bytes, which is faster than by token.
        let Some((prefix, rest)) = subject.split_at_checked(self.prefix_len as usize) else {
            return false;
        };
        self.is_all()
            || self.patterns().any(|pattern| {
                let (pattern_prefix, pattern) = pattern.split_at(prefix.len());
                bytes_eq(pattern_prefix, prefix) && subject::matches(pattern, rest)
            })
    }
}

/// The length of the tokens before the first wildcard, including their dots.
fn literal_prefix_len(pattern: Pattern<'_>) -> u32 {
    let tokens = subject::tokens(pattern.as_bytes());
    let literal = tokens.take_while(|token| !matches!(*token, b"*" | b">"));
    literal.map(|token| length(token.len() + 1)).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filter(patterns: &[&str]) -> Filter {
        let bytes = patterns.iter().map(|text| text.as_bytes());
        Filter::new(bytes.map(|bytes| Pattern::new(bytes).expect("a pattern")))
    }

    #[test]
    fn one_pattern_must_match() {
        let both = filter(&["a.*", "b.c"]);
        assert!(both.matches(b"a.x") && both.matches(b"b.c"));
        assert!(!both.matches(b"b.d") && !both.matches(b"a.x.y"));
        assert_eq!(both.literal(), None);
        assert_eq!(filter(&["b.c"]).literal(), Some(&b"b.c"[..]));
    }

    #[test]
    fn everything_is_no_filter() {
        assert!(filter(&[]).is_all() && filter(&["a", ">"]).is_all());
        assert!(Filter::all().matches(b"a.b"));
    }
}
