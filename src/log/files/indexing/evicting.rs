//! Evicts the unused entries (per-message index records) of segments that have an index file. A
//! small summary stays in memory in their place. *Control path.*

use super::{Indexer, Pinned};
use crate::format::file_op::FileNumber;
use crate::messages::content::EvictionReason;

/// Maximum number of summaries built per sweep. Each takes about 100 µs.
const SUMMARIES_PER_SWEEP: usize = 2;

/// Number of preceding segments that are aged towards eviction when a segment is closed or loaded.
/// Sequential writers and readers thus leave no entries cached behind them.
const SEGMENTS_AGED: usize = 3;

impl Indexer<'_> {
    /// Runs one sweep, evicting the entries that were not used since the previous one.
    pub(crate) fn sweep(&mut self, reason: EvictionReason) {
        let cached: Vec<FileNumber> = self.index.cached.keys().copied().collect();
        let mut summaries_built = 0;
        for number in cached {
            let index = self
                .messages
                .segments
                .index_of_file(number)
                .expect("a segment leaves the cache with its last message");
            if self.is_pinned(index) {
                // This keeps the entries, and only stops counting them as cache.
                self.evict(index);
                continue;
            }

            let segment = &self.messages.segments[index];
            if let Some(aged) = segment.usage.get().aged(reason) {
                segment.usage.set(aged);
            } else if segment.has_summary() {
                self.evict(index);
            } else if summaries_built < SUMMARIES_PER_SWEEP {
                summaries_built += 1;
                self.evict(index);
            }
        }
    }

    /// Ages the segments just before `file`: used ones become unused, and unused ones are evicted.
    pub(super) fn age_before(&mut self, file: FileNumber) {
        let end = self
            .messages
            .segments
            .index_of_file(file)
            .expect("the segment has messages, so it is still in the log");
        for index in end.saturating_sub(SEGMENTS_AGED)..end {
            let segment = &self.messages.segments[index];
            // A segment with recent removals will soon need its entries again.
            if segment.has_new_removals || !self.index.cached.contains_key(&segment.number()) {
                continue;
            }

            // This is not a periodic sweep, so entries that a reader awaits stay as they are.
            match segment.usage.get().aged(EvictionReason::NeedBytes(1)) {
                Some(aged) => segment.usage.set(aged),
                None => self.evict(index),
            }
        }
    }

    fn is_pinned(&self, index: usize) -> bool {
        let segment = &self.messages.segments[index];
        if segment.is_evicted() {
            return false;
        }

        match self.index.pinned {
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
            return self.index.update_totals(segment);
        }

        let builds_summary = !segment.has_summary();
        segment.evict();
        self.index.update_totals(segment);
        if builds_summary && let Some(summary) = segment.evicted_summary() {
            self.messages.meter.count(segment.alive());
            let subjects = summary.subjects.iter().map(|(id, _)| id);
            self.messages.subjects.drop_lists(subjects);
        }
    }

    /// Whether in-flight work needs a segment's entries.
    fn needs_entries(&self, file: FileNumber) -> bool {
        self.compactor.is_working_on(file) || self.requests.has_read_of(file)
    }
}
