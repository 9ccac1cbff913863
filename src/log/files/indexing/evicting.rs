//! Frees the entries of segments that have an index file and are not used. *Control path.*

use super::Pinned;
use crate::files::{Files, Purpose};
use crate::format::file_op::FileNumber;
use crate::messages::content::Need;
use crate::{Log, Shortage};

/// Summaries that one lap makes. Each takes some 100 µs.
const SUMMARIES_A_LAP: usize = 2;

/// When a segment is closed or loaded, so many before it come nearer to their eviction. So writers
/// and readers that go through the log leave no entries behind.
const SEGMENTS_AGED: usize = 3;

impl Files {
    /// Whether work that is out needs the entries of a segment.
    fn needs_entries(&self, file: FileNumber) -> bool {
        let is_read = |purpose: &Purpose| matches!(purpose, Purpose::Read(of, _) if *of == file);
        self.compactor.has(file) || self.orders.purposes().any(is_read)
    }
}

impl Log {
    /// The memory of the entries that can go.
    pub(crate) fn index_cache_bytes(&self) -> u64 {
        let files = self.files.as_ref();
        files.map_or(0, |files| files.index.cached_bytes)
    }

    /// One lap: evicts the entries that were not used since the last one.
    pub(crate) fn free_index(&mut self, shortage: Shortage) {
        let cached = self
            .files
            .iter()
            .flat_map(|files| files.index.cached.keys());
        let mut summaries = 0;
        for number in cached.copied().collect::<Vec<_>>() {
            let index = self.segments.with_file(number);
            let index = index.expect("a segment leaves the cache with its last message");
            let segment = &self.segments[index];
            match (segment.need.get(), shortage) {
                _ if self.is_pinned(index) => self.evict(index),
                (Need::Awaited, Shortage::Bytes(_)) => {}
                (Need::Awaited, Shortage::None) => segment.need.set(Need::Used),
                (Need::Used, _) => segment.need.set(Need::Unused),
                (Need::Unused, _) if segment.has_summary() => self.evict(index),
                (Need::Unused, _) if summaries < SUMMARIES_A_LAP => {
                    summaries += 1;
                    self.evict(index);
                }
                (Need::Unused, _) => {}
            }
        }
    }

    /// A small lap over the segments before this one.
    pub(super) fn age_before(&mut self, file: FileNumber) {
        let end = self.segments.with_file(file).expect("it has messages");
        for index in end.saturating_sub(SEGMENTS_AGED)..end {
            let (files, segment) = (self.files.as_ref(), &self.segments[index]);
            // Where messages are removed, entries are soon needed again.
            let is_unchanged = !segment.has_new_removals;
            let is_cached = |files: &Files| files.index.cached.contains_key(&segment.number());
            match segment.need.get() {
                _ if !is_unchanged || !files.is_some_and(|files| is_cached(files)) => {}
                Need::Awaited => {}
                Need::Used => segment.need.set(Need::Unused),
                Need::Unused => self.evict(index),
            }
        }
    }

    fn is_pinned(&self, index: usize) -> bool {
        let (files, segment) = (self.files.as_ref(), &self.segments[index]);
        match files.expect("the log is in files").index.pinned {
            _ if segment.is_evicted() => false,
            Pinned::Nothing => false,
            Pinned::Oldest => self.leading_index() == Some(index),
            Pinned::Changed => segment.has_new_removals,
            Pinned::All => true,
        }
    }

    /// Evicts a segment, unless it is needed. Pinned entries are no part of the cache.
    pub(super) fn evict(&mut self, index: usize) {
        let is_pinned = self.is_pinned(index);
        let files = self.files.as_mut().expect("the log is in files");
        let segment = &mut self.segments[index];
        if files.needs_entries(segment.number()) {
            return;
        }
        files.index.uncache(segment.number());
        if is_pinned {
            return files.index.recount(segment);
        }
        let is_new = !segment.has_summary();
        segment.evict();
        files.index.recount(segment);
        if let Some(summary) = segment.evicted().filter(|_| is_new) {
            self.meter.count(segment.alive());
            self.subjects
                .drop_lists(summary.subjects.iter().map(|(id, _)| id));
        }
    }
}
