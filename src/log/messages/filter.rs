//! The subjects that a reader of a log wants. *Both paths.*

use trunkline_base::subject::{self, Pattern};

/// All subjects, or those that match one of some patterns.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Filter {
    /// None: all subjects.
    patterns: Vec<Box<[u8]>>,
    is_literal: bool,
    bytes: usize,
}

impl Filter {
    /// All subjects.
    pub fn all() -> Filter {
        Filter::default()
    }

    /// The subjects that match one of `patterns`. Without a pattern these are all.
    pub fn new<'a>(patterns: impl IntoIterator<Item = Pattern<'a>>) -> Filter {
        let mut filter = Filter::all();
        for pattern in patterns {
            if pattern.as_bytes() == b">" {
                return Filter::all();
            }
            filter.is_literal = filter.is_all() && pattern.is_literal();
            filter.patterns.push(pattern.as_bytes().into());
            filter.bytes += pattern.as_bytes().len();
        }
        filter
    }

    /// This subject alone. A `*` or `>` in it is an ordinary token.
    pub fn only(subject: &[u8]) -> Filter {
        Filter {
            patterns: vec![subject.into()],
            is_literal: true,
            bytes: subject.len(),
        }
    }

    pub fn is_all(&self) -> bool {
        self.patterns.is_empty()
    }

    /// The subject, if only one can match.
    pub fn literal(&self) -> Option<&[u8]> {
        let only = self.patterns.first().filter(|_| self.is_literal);
        only.map(|subject| &**subject)
    }

    /// The length of all patterns together.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn patterns(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        self.patterns.iter().map(|pattern| &**pattern)
    }

    pub fn matches(&self, subject: &[u8]) -> bool {
        let matches = |pattern| subject::matches(pattern, subject);
        match self.literal() {
            Some(only) => only == subject,
            None => self.is_all() || self.patterns().any(matches),
        }
    }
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
