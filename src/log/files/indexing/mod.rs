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
mod unfolding;
mod writing;

use super::Files;
use super::checkpointing::Checkpoints;
use super::compaction::Compactor;
use super::orders::FileOpQueue;
use super::reading::READ_ATTEMPTS;
use super::states::StateLocations;
use crate::format::file_op::{FileNumber, FileResult};
use crate::messages::Messages;
use crate::messages::content::{Shortage, Usage};
use crate::messages::segment::{InFiles, IndexFile, Segment};
use crate::messages::segments::Segments;
use crate::messages::wanted::Part;
use rebuilding::Rebuild;
use std::collections::{BTreeMap, BTreeSet};
use unfolding::Unfolding;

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
    /// All entries. For a log with a per-subject limit slightly above two, where each subject keeps
    /// a list of its messages. Every log starts this way.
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
    rests: u32,
    /// Whether some segment may still have per-subject rows although it should be cold.
    may_have_rows: bool,
    rebuilds: BTreeMap<FileNumber, Rebuild>,
    unfolding: Option<Box<Unfolding>>,
    /// The segments whose entries can be evicted, with their memory use.
    cached: BTreeMap<FileNumber, u64>,
    pub(super) cached_bytes: u64,
    /// The totals over all segments.
    pub(crate) in_files: InFiles,
}

/// The purpose of an index operation.
#[derive(Clone, Debug)]
pub(crate) enum Indexing {
    /// Holds the length of the segment that the index describes.
    Write(IndexFile, u32),
    /// A read of part of an index file. Holds the stamp that identifies the file's version.
    Read(Part, u32),
    Rebuild,
    Unfold,
}

impl IndexFiles {
    /// Queues an index write for a segment that was closed or compacted, or whose index file is
    /// unusable.
    pub(crate) fn write_later(&mut self, file: FileNumber) {
        self.uncache(file);
        if self.pinned != Pinned::All {
            self.unwritten.insert(file);
        }
    }

    /// Drops the index of a segment that has lost its last message.
    pub(crate) fn forget(&mut self, segment: &mut Segment) {
        let number = segment.number();
        self.uncache(number);
        segment.index_file = None;
        self.recount(segment);
    }

    /// Pins everything after the log has been opened, until its owner chooses what to pin.
    pub(super) fn pin_all(&mut self) {
        self.pinned = Pinned::All;
    }

    /// Whether a segment's entries are evicted, or may be at any time.
    pub(crate) fn is_in_files(&self, segment: &Segment) -> bool {
        segment.is_evicted() || segment.index_file.is_some() && self.pinned != Pinned::All
    }

    /// Updates the totals after a segment has changed.
    pub(crate) fn recount(&mut self, segment: &mut Segment) {
        let new = if self.is_in_files(segment) {
            InFiles {
                messages: segment.alive() as u64,
                bytes: if self.cached.contains_key(&segment.number()) {
                    segment.summary_bytes()
                } else {
                    segment.summary_bytes() + segment.entries_bytes()
                },
            }
        } else {
            InFiles::default()
        };
        let old = std::mem::replace(&mut segment.in_files, new);
        let sum = &mut self.in_files;
        sum.messages = sum.messages + new.messages - old.messages;
        sum.bytes = sum.bytes + new.bytes - old.bytes;
    }

    /// Whether this segment's entries are unreadable until the next `Log::retry`.
    pub(crate) fn is_unreadable(&self, file: FileNumber) -> bool {
        let rebuild = self.rebuilds.get(&file);
        rebuild.is_some_and(|rebuild| rebuild.failures >= READ_ATTEMPTS)
    }

    pub(super) fn has_failed_reads(&self) -> bool {
        self.rebuilds.values().any(|rebuild| rebuild.failures > 0)
    }

    pub(crate) fn wants_retry(&self) -> bool {
        self.rests > 0 || self.has_failed_reads()
    }

    pub(crate) fn retry(&mut self) {
        self.rests = self.rests.saturating_sub(1);
        for rebuild in self.rebuilds.values_mut() {
            rebuild.failures = 0;
        }
    }

    fn cache(&mut self, segment: &Segment) {
        let bytes = segment.entries_bytes();
        let before = self.cached.insert(segment.number(), bytes);
        self.cached_bytes = self.cached_bytes + bytes - before.unwrap_or(0);
    }

    fn uncache(&mut self, file: FileNumber) {
        self.cached_bytes -= self.cached.remove(&file).unwrap_or(0);
    }

    /// Whether any needed entries are currently unreadable.
    pub(super) fn has_failed(&self) -> bool {
        self.rebuilds.keys().any(|file| self.is_unreadable(*file))
    }

    /// Rechecks all closed segments for missing index files and evictable entries.
    pub(super) fn review(&mut self, segments: &mut Segments) {
        self.unwritten.clear();
        self.may_have_rows = true;
        let closed = segments.len() - 1;
        for segment in segments.range_mut(..closed) {
            match &segment.index_file {
                Some(_) if segment.entries_bytes() > 0 => self.cache(segment),
                None if !segment.is_evicted() => self.write_later(segment.number()),
                _ => {}
            }
            self.recount(segment);
        }
    }

    /// Evicts a closed segment as soon as its index file is written. Used while opening the log.
    pub(crate) fn evict_soon(&mut self, segment: &Segment) {
        self.pinned = Pinned::Nothing;
        if segment.index_file.is_none() && !segment.is_evicted() {
            segment.need.set(Usage::Unused);
            self.write_later(segment.number());
        }
    }

    /// Checks the totals against the segments.
    pub(crate) fn check_invariants(&self, segments: &Segments) {
        let Self {
            in_files,
            // No invariants are checked for these.
            pinned: _,
            is_eager: _,
            is_often_cold: _,
            is_disk_full: _,
            unwritten: _,
            writing: _,
            failures: _,
            rests: _,
            may_have_rows: _,
            rebuilds: _,
            unfolding: _,
            cached: _,
            cached_bytes: _,
        } = self;
        let counted = segments.iter().filter(|one| self.is_in_files(one));
        let counted = counted.map(Segment::alive).sum::<usize>();
        assert_eq!(counted as u64, in_files.messages);
    }
}

/// Borrows the index files together with the messages that they describe, to write, load and evict
/// entries.
#[derive(Debug)]
pub(crate) struct Indexer<'a> {
    index: &'a mut IndexFiles,
    messages: &'a mut Messages,
    orders: &'a mut FileOpQueue,
    compactor: &'a Compactor,
    checkpoints: &'a mut Checkpoints,
    states: &'a mut StateLocations,
}

impl Files {
    pub(crate) fn indexer<'a>(&'a mut self, messages: &'a mut Messages) -> Indexer<'a> {
        Indexer {
            index: &mut self.index,
            messages,
            orders: &mut self.orders,
            compactor: &self.compactor,
            checkpoints: &mut self.checkpoints,
            states: &mut self.states,
        }
    }
}

impl Indexer<'_> {
    /// Submits the operations that are due.
    pub(crate) fn order_work(&mut self) {
        let index = &*self.index;
        let messages = &*self.messages;
        if matches!(index.pinned, Pinned::Oldest | Pinned::OldestOfSubjects)
            && index.in_files.messages > 0
            && let Some(oldest) = messages.leading_index().map(|at| &messages.segments[at])
            && oldest.is_evicted()
        {
            messages.wanted.add(oldest.number(), Part::Whole);
        }
        if index.may_have_rows
            && index.writing.is_none()
            && index.unwritten.is_empty()
            && !index.is_disk_full
            && messages.wanted.is_empty()
        {
            self.rewrite_next();
        }
        let index = &*self.index;
        let messages = &*self.messages;
        let has_reads = !messages.wanted.is_empty();
        let has_writes = index.writing.is_none() && !index.unwritten.is_empty();
        if index.is_eager {
            self.free(Shortage::Bytes(u64::MAX));
        }
        if has_reads {
            self.submit_index_reads();
        }
        if has_writes {
            self.submit_index_write();
        }
        self.order_unfolding();
    }

    pub(crate) fn finish(&mut self, file: FileNumber, done: Indexing, result: &FileResult) {
        match done {
            Indexing::Write(written, end) => self.finish_write(file, written, end, result),
            Indexing::Read(part, stamp) => self.finish_read(file, part, stamp, result),
            Indexing::Rebuild => self.finish_rebuild_read(file, result),
            Indexing::Unfold => self.finish_unfolding_read(file, result),
        }
    }
}
