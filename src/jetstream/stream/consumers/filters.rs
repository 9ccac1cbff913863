//! An index from subjects to the consumers that want them. *Hot path.*
//!
//! Most consumers want either all subjects or a single one. Only patterns with wildcards need a
//! trie.

use crate::patterns::{Patterns, Search};
use hashbrown::HashMap;
use std::cell::RefCell;
use trunkline_base::budget::Meter;
use trunkline_base::keyed::Keyed;
use trunkline_base::subject::Pattern;
use trunkline_log::Filter;
use trunkline_log::buffers::is_oversized;

/// Consumer keys, indexed by their filters.
#[derive(Debug, Default)]
pub(super) struct Filters {
    of_all: Vec<u32>,
    of_one: HashMap<Box<[u8]>, Vec<u32>, Keyed>,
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
    pub(super) fn insert(&mut self, reader: u32, filter: &Filter) {
        if filter.is_all() {
            self.of_all.push(reader);
        }
        for pattern in filter.patterns() {
            if Pattern::new(pattern).is_some_and(Pattern::is_literal) {
                self.of_one.entry(pattern.into()).or_default().push(reader)
            } else {
                let own = self.wildcards.get_or_insert_default();
                own.patterns.insert(pattern, reader);
            }
        }
    }

    /// Removes a consumer that was added with this filter.
    pub(super) fn remove(&mut self, reader: u32, filter: &Filter) {
        if filter.is_all() {
            self.of_all.retain(|other| *other != reader);
        }
        for pattern in filter.patterns() {
            let Some(readers) = self.of_one.get_mut(pattern) else {
                if let Some(own) = &mut self.wildcards {
                    own.patterns.remove(pattern, reader);
                    // Free the search buffers, which grow with the number of patterns.
                    own.search.take();
                }
                continue;
            };
            readers.retain(|other| *other != reader);
            if readers.is_empty() {
                self.of_one.remove(pattern);
            }
        }
        self.wildcards.take_if(|own| own.patterns.is_empty());
        if is_oversized(self.of_one.len(), self.of_one.capacity()) {
            self.of_one.shrink_to(self.of_one.len() * 2);
        }
    }

    /// Returns the memory left over from removed filters, which stays allocated while other
    /// wildcard filters remain.
    pub(super) fn unused_bytes(&self) -> usize {
        self.wildcards
            .as_ref()
            .map_or(0, |own| own.patterns.unused_bytes())
    }

    /// Whether any consumer filters by subject.
    #[inline]
    pub(super) fn need_subjects(&self) -> bool {
        !self.of_one.is_empty() || self.wildcards.is_some()
    }

    /// Whether any consumer wants all subjects.
    #[inline]
    pub(super) fn has_unfiltered(&self) -> bool {
        !self.of_all.is_empty()
    }

    /// Calls `visit` for each unfiltered consumer.
    #[inline]
    pub(super) fn visit_unfiltered(&self, meter: &Meter, visit: impl FnMut(u32)) {
        visit_all(&self.of_all, meter, visit);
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
        if let Some(readers) = self.of_one.get(subject) {
            visit_all(readers, meter, &mut visit);
        }
        if let Some(own) = &self.wildcards {
            let mut search = own.search.borrow_mut();
            visit_all(
                own.patterns.search(subject, &mut search, meter),
                meter,
                visit,
            );
        }
    }
}

#[inline]
fn visit_all(readers: &[u32], meter: &Meter, visit: impl FnMut(u32)) {
    meter.count(readers.len() * VISIT_STEPS);
    readers.iter().copied().for_each(visit);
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
        let mut readers = Filters::default();
        let visited = |readers: &Filters| {
            let mut found = Vec::new();
            readers.visit(b"a.b", &Meter::default(), |reader| found.push(reader));
            found
        };
        for (filter, reader) in filters.iter().zip(0..) {
            readers.insert(reader, filter);
        }
        for (filter, reader) in filters.iter().zip(0..) {
            assert_eq!(visited(&readers), (reader..3).collect::<Vec<_>>());
            readers.remove(reader, filter);
        }
        assert!(readers.of_one.is_empty() && readers.wildcards.is_none());
    }

    #[test]
    fn filters_that_are_gone_leave_little_memory() {
        let texts: Vec<String> = (0..1000).map(|number| number.to_string()).collect();
        let many = filter(&texts.iter().map(String::as_str).collect::<Vec<_>>());
        let mut readers = Filters::default();
        readers.insert(0, &filter(&["stays"]));
        readers.insert(1, &many);
        readers.remove(1, &many);
        assert!(readers.of_one.capacity() < 10);
    }
}
