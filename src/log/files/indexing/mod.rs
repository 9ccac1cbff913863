//! Tracks which of a log's entries are in memory, and which are being loaded. *Hot path.*
//!
//! An *entry* is the in-memory index record of one message. A closed segment gets an index file.
//! Its entries then become part of the cache, and a summary stands in for them while they are
//! evicted. Reading a message needs one block of the file. Searching the segment, removing a
//! message and compacting need the whole file. In a cold segment, whose summary has no rows
//! (per-subject counts), removals and searches for a few subjects also need only single blocks.
//!
//! Invariants:
//!
//! - Nothing depends on an index file, so it is never fsynced. If it is missing, damaged or stale,
//!   the entries are rebuilt from the segment.
//! - Loaded entries stay until they are used, or until a sweep for [`EvictionReason::Periodic`].
//! - Entries stay while their segment is being read or compacted.

mod evicting;
mod loading;
mod rebuilding;
mod removal_scan;
mod writing;

use super::Files;
use super::checkpointing::Checkpoints;
use super::compaction::Compactor;
use super::reading::READ_ATTEMPTS;
use super::requests::FileOpQueue;
use super::states::StateLocations;
use crate::format::file_op::{FileNumber, FileResult};
use crate::messages::Messages;
use crate::messages::content::{EvictionReason, Usage};
use crate::messages::index_requests::IndexPart;
use crate::messages::segment::{EvictableTotals, IndexFile, Segment};
use crate::messages::segments::Segments;
use rebuilding::Rebuild;
use removal_scan::RemovalScan;
use std::collections::{BTreeMap, BTreeSet};

/// Which entries stay in memory even if unused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Pinned {
    Nothing,
    /// The entries of the oldest messages, because a limit removes one with each publish.
    Oldest,
    /// Like `Oldest`, for a per-subject limit. A subject's oldest message may be in any segment, so
    /// all segments are made cold.
    OldestOfSubjects,
    /// The entries of segments that have lost a message. For a log with one or two messages per
    /// subject, whose removals follow no order.
    Changed,
    /// All entries. For a log with a small per-subject limit above two, where each subject keeps a
    /// list of its messages. Every log starts this way.
    #[default]
    All,
}

#[derive(Debug, Default)]
pub(crate) struct IndexFiles {
    pub(super) pinned: Pinned,
    /// For tests: index every segment, and evict entries as early as possible.
    pub(crate) is_eager: bool,
    /// For tests: two in three segments become cold, regardless of their subjects.
    pub(crate) is_often_cold: bool,
    pub(crate) is_disk_full: bool,
    /// Closed segments that still need an index file.
    unwritten: BTreeSet<FileNumber>,
    /// The segment whose index file is being written.
    pub(crate) writing: Option<FileNumber>,
    /// Number of consecutive failed index writes. `backoff_ticks` is the number of `Log::retry`
    /// calls before the next attempt.
    failures: u32,
    backoff_ticks: u32,
    /// Whether some segment may still have per-subject rows although it should be cold.
    may_need_cold_conversion: bool,
    rebuilds: BTreeMap<FileNumber, Rebuild>,
    removal_scan: Option<Box<RemovalScan>>,
    /// The segments whose entries can be evicted, with their memory use.
    cached: BTreeMap<FileNumber, u64>,
    pub(super) cached_bytes: u64,
    /// The totals over all segments.
    pub(crate) totals: EvictableTotals,
}

/// The purpose of an index operation.
#[derive(Clone, Debug)]
pub(crate) enum IndexOp {
    /// `end` is the length of the segment that the index describes.
    Write {
        index_file: IndexFile,
        end: u32,
    },
    /// A read of part of an index file. `stamp` identifies the file's version.
    Read {
        part: IndexPart,
        stamp: u32,
    },
    Rebuild,
    ScanRemovals,
}

impl IndexFiles {
    /// Queues an index write for a segment that was closed or compacted, or whose index file is
    /// unusable.
    pub(crate) fn queue_write(&mut self, file: FileNumber) {
        self.uncache(file);
        if self.pinned != Pinned::All {
            self.unwritten.insert(file);
        }
    }

    /// Drops the index of a segment that has lost its last message.
    pub(crate) fn remove_index(&mut self, segment: &mut Segment) {
        self.uncache(segment.number());
        segment.index_file = None;
        self.update_totals(segment);
    }

    /// Whether a segment's entries are evicted, or may be at any time.
    pub(crate) fn is_evictable(&self, segment: &Segment) -> bool {
        segment.is_evicted() || segment.index_file.is_some() && self.pinned != Pinned::All
    }

    /// Updates the totals after a segment has changed.
    pub(crate) fn update_totals(&mut self, segment: &mut Segment) {
        let mut new_totals = EvictableTotals::default();
        if self.is_evictable(segment) {
            new_totals.messages = segment.alive() as u64;
            new_totals.bytes = segment.summary_bytes();
            // Cached entries are counted in `cached_bytes`.
            if !self.cached.contains_key(&segment.number()) {
                new_totals.bytes += segment.entries_bytes();
            }
        }

        let old_totals = std::mem::replace(&mut segment.evictable, new_totals);
        let totals = &mut self.totals;
        totals.messages = totals.messages + new_totals.messages - old_totals.messages;
        totals.bytes = totals.bytes + new_totals.bytes - old_totals.bytes;
    }

    /// Whether this segment's entries are unreadable until the next `Log::retry`.
    pub(crate) fn is_unreadable(&self, file: FileNumber) -> bool {
        let rebuild = self.rebuilds.get(&file);
        rebuild.is_some_and(|rebuild| rebuild.failures >= READ_ATTEMPTS)
    }

    pub(super) fn has_failed_reads(&self) -> bool {
        self.rebuilds.values().any(|rebuild| rebuild.failures > 0)
    }

    pub(crate) fn needs_retry(&self) -> bool {
        self.backoff_ticks > 0 || self.has_failed_reads()
    }

    pub(crate) fn retry(&mut self) {
        self.backoff_ticks = self.backoff_ticks.saturating_sub(1);
        for rebuild in self.rebuilds.values_mut() {
            rebuild.failures = 0;
        }
    }

    fn cache(&mut self, segment: &Segment) {
        let bytes = segment.entries_bytes();
        let old_bytes = self.cached.insert(segment.number(), bytes);
        self.cached_bytes = self.cached_bytes + bytes - old_bytes.unwrap_or(0);
    }

    fn uncache(&mut self, file: FileNumber) {
        self.cached_bytes -= self.cached.remove(&file).unwrap_or(0);
    }

    /// Whether any needed entries are currently unreadable.
    pub(super) fn has_unreadable(&self) -> bool {
        self.rebuilds.keys().any(|file| self.is_unreadable(*file))
    }

    /// Rechecks all closed segments for missing index files and evictable entries.
    pub(super) fn recheck(&mut self, segments: &mut Segments) {
        self.unwritten.clear();
        self.may_need_cold_conversion = true;

        let closed = segments.len() - 1;
        for segment in segments.range_mut(..closed) {
            match &segment.index_file {
                Some(_) if segment.entries_bytes() > 0 => self.cache(segment),
                None if !segment.is_evicted() => self.queue_write(segment.number()),
                _ => {}
            }
            self.update_totals(segment);
        }
    }

    /// Evicts a closed segment as soon as its index file is written. Used while opening the log.
    pub(crate) fn evict_soon(&mut self, segment: &Segment) {
        self.pinned = Pinned::Nothing;
        if segment.index_file.is_none() && !segment.is_evicted() {
            segment.usage.set(Usage::Unused);
            self.queue_write(segment.number());
        }
    }

    /// Checks the totals against the segments.
    pub(crate) fn check_invariants(&self, segments: &Segments) {
        let Self {
            totals,
            // No invariants are checked for these.
            pinned: _,
            is_eager: _,
            is_often_cold: _,
            is_disk_full: _,
            unwritten: _,
            writing: _,
            failures: _,
            backoff_ticks: _,
            may_need_cold_conversion: _,
            rebuilds: _,
            removal_scan: _,
            cached: _,
            cached_bytes: _,
        } = self;
        let evictable = segments.iter().filter(|segment| self.is_evictable(segment));
        let messages: usize = evictable.map(Segment::alive).sum();
        assert_eq!(messages as u64, totals.messages);
    }
}

/// Borrows the index files together with the messages that they describe, to write, load and evict
/// entries.
#[derive(Debug)]
pub(crate) struct Indexer<'a> {
    index: &'a mut IndexFiles,
    messages: &'a mut Messages,
    requests: &'a mut FileOpQueue,
    compactor: &'a Compactor,
    checkpoints: &'a mut Checkpoints,
    states: &'a mut StateLocations,
}

impl Files {
    pub(crate) fn indexer<'a>(&'a mut self, messages: &'a mut Messages) -> Indexer<'a> {
        Indexer {
            index: &mut self.index,
            messages,
            requests: &mut self.requests,
            compactor: &self.compactor,
            checkpoints: &mut self.checkpoints,
            states: &mut self.states,
        }
    }
}

impl Indexer<'_> {
    /// Submits the operations that are due.
    pub(crate) fn submit_due(&mut self) {
        let index = &*self.index;
        let messages = &*self.messages;

        // Load the oldest messages' entries if they are pinned.
        if matches!(index.pinned, Pinned::Oldest | Pinned::OldestOfSubjects)
            && index.totals.messages > 0
            && let Some(oldest) = messages.leading_index()
            && messages.segments[oldest].is_evicted()
        {
            let number = messages.segments[oldest].number();
            messages.index_requests.add(number, IndexPart::Whole);
        }

        if index.may_need_cold_conversion
            && index.writing.is_none()
            && index.unwritten.is_empty()
            && !index.is_disk_full
            && messages.index_requests.is_empty()
        {
            self.convert_next_to_cold();
        }

        let has_reads = !self.messages.index_requests.is_empty();
        let has_writes = self.index.writing.is_none() && !self.index.unwritten.is_empty();
        if self.index.is_eager {
            self.sweep(EvictionReason::NeedBytes(u64::MAX));
        }
        if has_reads {
            self.submit_index_reads();
        }
        if has_writes {
            self.submit_index_write();
        }
        self.submit_removal_scan();
    }

    pub(crate) fn handle_completion(&mut self, file: FileNumber, op: IndexOp, result: &FileResult) {
        match op {
            IndexOp::Write { index_file, end } => self.finish_write(file, index_file, end, result),
            IndexOp::Read { part, stamp } => self.finish_read(file, part, stamp, result),
            IndexOp::Rebuild => self.finish_rebuild_read(file, result),
            IndexOp::ScanRemovals => self.finish_removal_scan_read(file, result),
        }
    }
}
