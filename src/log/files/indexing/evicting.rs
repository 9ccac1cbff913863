//! Evicts the unused entries (per-message index records) of segments that have an index file. A
//! small summary stays in memory in their place. *Control path.*

use super::{Indexer, Pinned};
use crate::files::orders::Purpose;
use crate::format::file_op::FileNumber;
use crate::messages::content::{Shortage, Usage};

/// Maximum number of summaries built per sweep. Each takes about 100 µs.
const SUMMARIES_PER_SWEEP: usize = 2;

/// Number of preceding segments that are aged towards eviction when a segment is closed or loaded.
/// Sequential writers and readers thus leave no entries cached behind them.
const SEGMENTS_AGED: usize = 3;

impl Indexer<'_> {
    /// Runs one sweep, evicting the entries that were not used since the previous one.
    pub(crate) fn free(&mut self, shortage: Shortage) {
        let cached = self.index.cached.keys();
        let mut summaries = 0;
        for number in cached.copied().collect::<Vec<_>>() {
            let index = self.messages.segments.with_file(number);
            let index = index.expect("a segment leaves the cache with its last message");
            let segment = &self.messages.segments[index];
            match (segment.need.get(), shortage) {
                _ if self.is_pinned(index) => self.evict(index),
                (Usage::Awaited, Shortage::Bytes(_)) => {}
                (Usage::Awaited, Shortage::None) => segment.need.set(Usage::Used),
                (Usage::Used, _) => segment.need.set(Usage::Unused),
                (Usage::Unused, _) if segment.has_summary() => self.evict(index),
                (Usage::Unused, _) if summaries < SUMMARIES_PER_SWEEP => {
                    summaries += 1;
                    self.evict(index);
                }
                (Usage::Unused, _) => {}
            }
        }
    }

    /// Ages the segments just before `file`: used ones become unused, and unused ones are evicted.
    pub(super) fn age_before(&mut self, file: FileNumber) {
        let end = self
            .messages
            .segments
            .with_file(file)
            .expect("the segment has messages, so it is still in the log");
        for index in end.saturating_sub(SEGMENTS_AGED)..end {
            let segment = &self.messages.segments[index];
            // A segment with recent removals will soon need its entries again.
            let is_unchanged = !segment.has_new_removals;
            let is_cached = || self.index.cached.contains_key(&segment.number());
            match segment.need.get() {
                _ if !is_unchanged || !is_cached() => {}
                Usage::Awaited => {}
                Usage::Used => segment.need.set(Usage::Unused),
                Usage::Unused => self.evict(index),
            }
        }
    }

    fn is_pinned(&self, index: usize) -> bool {
        let segment = &self.messages.segments[index];
        match self.index.pinned {
            _ if segment.is_evicted() => false,
            Pinned::Nothing => false,
            Pinned::Oldest | Pinned::OldestOfSubjects => {
                self.messages.leading_index() == Some(index)
            }
            Pinned::Changed => segment.has_new_removals,
            Pinned::All => true,
        }
    }

    /// Evicts a segment's entries unless they are needed. Pinned entries stay, but no longer count
    /// as cache.
    pub(super) fn evict(&mut self, index: usize) {
        let is_pinned = self.is_pinned(index);
        if self.needs_entries(self.messages.segments[index].number()) {
            return;
        }
        let segment = &mut self.messages.segments[index];
        self.index.uncache(segment.number());
        if is_pinned {
            return self.index.recount(segment);
        }
        let is_new = !segment.has_summary();
        segment.evict();
        self.index.recount(segment);
        if let Some(summary) = segment.evicted().filter(|_| is_new) {
            self.messages.meter.count(segment.alive());
            self.messages
                .subjects
                .drop_lists(summary.subjects.iter().map(|(id, _)| id));
        }
    }

    /// Whether in-flight work needs a segment's entries.
    fn needs_entries(&self, file: FileNumber) -> bool {
        let is_read = |purpose: &Purpose| matches!(purpose, Purpose::Read(of, _) if *of == file);
        self.compactor.has(file) || self.orders.purposes().any(is_read)
    }
}
