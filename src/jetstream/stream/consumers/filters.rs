//! An index from subjects to the consumers that want them. *Hot path.*
//!
//! Most consumers want either all subjects or a single one. Only patterns with wildcards need a
//! trie.

use crate::patterns::{Patterns, Search};
use hashbrown::HashMap;
use std::cell::RefCell;
use trunkline_base::budget::Meter;
use trunkline_base::keyed::KeyedHasher;
use trunkline_base::subject::Pattern;
use trunkline_log::Filter;
use trunkline_log::buffers::is_oversized;

/// Consumer keys, indexed by their filters.
#[derive(Debug, Default)]
pub(super) struct Filters {
    unfiltered: Vec<u32>,
    by_literal: HashMap<Box<[u8]>, Vec<u32>, KeyedHasher>,
    /// `None` if no filter has wildcards.
    wildcards: Option<Box<Wildcards>>,
}

#[derive(Debug, Default)]
struct Wildcards {
    patterns: Patterns,
    search: RefCell<Search>,
}

impl Filters {
    /// Adds a consumer. None of its patterns may cover another, or the consumer would be visited
    /// twice.
    pub(super) fn insert(&mut self, key: u32, filter: &Filter) {
        if filter.is_all() {
            self.unfiltered.push(key);
        }
        for pattern in filter.patterns() {
            if Pattern::new(pattern).is_some_and(Pattern::is_literal) {
                self.by_literal.entry(pattern.into()).or_default().push(key)
            } else {
                let wildcards = self.wildcards.get_or_insert_default();
                wildcards.patterns.insert(pattern, key);
            }
        }
    }

    /// Removes a consumer that was added with this filter.
    pub(super) fn remove(&mut self, key: u32, filter: &Filter) {
        if filter.is_all() {
            self.unfiltered.retain(|other| *other != key);
        }
        for pattern in filter.patterns() {
            if let Some(keys) = self.by_literal.get_mut(pattern) {
                keys.retain(|other| *other != key);
                if keys.is_empty() {
                    self.by_literal.remove(pattern);
                }
            } else if let Some(wildcards) = &mut self.wildcards {
                wildcards.patterns.remove(pattern, key);
                // Free the search buffers, which grow with the number of patterns.
                wildcards.search.take();
            }
        }

        // Release the memory that the remaining filters do not need.
        self.wildcards
            .take_if(|wildcards| wildcards.patterns.is_empty());
        if is_oversized(self.by_literal.len(), self.by_literal.capacity()) {
            self.by_literal.shrink_to(self.by_literal.len() * 2);
        }
    }

    /// Returns the memory left over from removed filters, which stays allocated while other
    /// wildcard filters remain.
    pub(super) fn unused_bytes(&self) -> usize {
        self.wildcards
            .as_ref()
            .map_or(0, |wildcards| wildcards.patterns.unused_bytes())
    }

    /// Whether any consumer filters by subject.
    #[inline]
    pub(super) fn needs_subjects(&self) -> bool {
        !self.by_literal.is_empty() || self.wildcards.is_some()
    }

    /// Whether any consumer wants all subjects.
    #[inline]
    pub(super) fn has_unfiltered(&self) -> bool {
        !self.unfiltered.is_empty()
    }

    /// Calls `visit` for each unfiltered consumer.
    #[inline]
    pub(super) fn visit_unfiltered(&self, meter: &Meter, visit: impl FnMut(u32)) {
        visit_all(&self.unfiltered, meter, visit);
    }

    /// Calls `visit` once for each consumer that wants `subject`, and charges the work to `meter`.
    #[inline]
    pub(super) fn visit(&self, subject: &[u8], meter: &Meter, mut visit: impl FnMut(u32)) {
        self.visit_unfiltered(meter, &mut visit);
        self.visit_filtered(subject, meter, visit);
    }

    /// Like `visit`, but skips the unfiltered consumers.
    #[inline]
    pub(super) fn visit_filtered(&self, subject: &[u8], meter: &Meter, mut visit: impl FnMut(u32)) {
        if let Some(keys) = self.by_literal.get(subject) {
            visit_all(keys, meter, &mut visit);
        }
        if let Some(wildcards) = &self.wildcards {
            let mut search = wildcards.search.borrow_mut();
            let keys = wildcards.patterns.search(subject, &mut search, meter);
            visit_all(keys, meter, visit);
        }
    }
}

#[inline]
fn visit_all(keys: &[u32], meter: &Meter, visit: impl FnMut(u32)) {
    meter.count(keys.len() * VISIT_STEPS);
    keys.iter().copied().for_each(visit);
}

/// The cost of notifying one consumer of a message, in steps of the shard's work budget.
const VISIT_STEPS: usize = 2;

#[cfg(test)]
mod tests {
    use super::*;

    fn filter(patterns: &[&str]) -> Filter {
        Filter::new(
            patterns
                .iter()
                .filter_map(|one| Pattern::new(one.as_bytes())),
        )
    }

    #[test]
    fn each_consumer_that_wants_a_subject_is_visited_once() {
        let filters = [&[][..], &["a.b", "c"], &["a.*", "*.b"], &["b.>"]].map(filter);
        let mut keys = Filters::default();
        let visited = |keys: &Filters| {
            let mut found = Vec::new();
            keys.visit(b"a.b", &Meter::default(), |key| found.push(key));
            found
        };
        for (filter, key) in filters.iter().zip(0..) {
            keys.insert(key, filter);
        }
        for (filter, key) in filters.iter().zip(0..) {
            assert_eq!(visited(&keys), (key..3).collect::<Vec<_>>());
            keys.remove(key, filter);
        }
        assert!(keys.by_literal.is_empty() && keys.wildcards.is_none());
    }

    #[test]
    fn filters_that_are_gone_leave_little_memory() {
        let texts: Vec<String> = (0..1000).map(|number| number.to_string()).collect();
        let many = filter(&texts.iter().map(String::as_str).collect::<Vec<_>>());
        let mut keys = Filters::default();
        keys.insert(0, &filter(&["stays"]));
        keys.insert(1, &many);
        keys.remove(1, &many);
        assert!(keys.by_literal.capacity() < 10);
    }
}
