//! Which entries of a log are in memory, and which are on their way there. *Hot path.*
//!
//! A closed segment gets an index file. Then its entries are a part of the cache, and a summary
//! stands for them while they are out. To read a message takes one block of the file. A search in
//! the segment, a removal and a copy take all of it. In a cold segment, a removal and a search for
//! a few subjects take single blocks too.
//!
//! Invariants
//! - Nothing rests on an index file, so it is never synced. If it is missing, damaged or stale, the
//!   entries come from the segment.
//! - Entries that were read stay until they are used, or until a lap for [`Shortage::None`].
//! - Entries stay while their segment is read or copied.

mod evicting;
mod loading;
mod rebuilding;
mod unfolding;
mod writing;

use super::Files;
use super::checkpointing::Checkpoints;
use super::compaction::Compactor;
use super::orders::Orders;
use super::reading::READ_ATTEMPTS;
use super::states::StateLocations;
use crate::format::file_op::{FileNumber, FileResult};
use crate::messages::Messages;
use crate::messages::content::{Need, Shortage};
use crate::messages::segment::{InFiles, IndexFile, Segment};
use crate::messages::segments::Segments;
use crate::messages::wanted::Part;
use rebuilding::Rebuild;
use std::collections::{BTreeMap, BTreeSet};
use unfolding::Unfolding;

/// Which entries stay in memory, used or not.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Pinned {
    Nothing,
    /// Those of the oldest messages: a limit removes one with each publish.
    Oldest,
    /// The same, for a limit on each subject. Its oldest message may be in any segment, so all are
    /// cold.
    OldestOfSubjects,
    /// Those of the segments that have lost a message. For a log with one or two messages for each
    /// subject, which removes them in any order.
    Changed,
    /// For one with some more: its subjects keep their lists of messages. Each log begins so.
    #[default]
    All,
}

#[derive(Debug, Default)]
pub(crate) struct IndexFiles {
    pub(super) pinned: Pinned,
    pub(crate) is_eager: bool,
    /// For tests: two of three segments become cold, whatever subjects they have.
    pub(crate) is_often_cold: bool,
    pub(crate) is_disk_full: bool,
    /// Closed segments that are to get an index file.
    unwritten: BTreeSet<FileNumber>,
    /// The segment whose index file is being written.
    pub(crate) writing: Option<FileNumber>,
    /// Writes that have failed one after the other, and calls of `Log::retry` before the next.
    failures: u32,
    rests: u32,
    /// Some segment may have rows and should be cold.
    may_have_rows: bool,
    rebuilds: BTreeMap<FileNumber, Rebuild>,
    unfolding: Option<Box<Unfolding>>,
    /// Segments with entries that can go, and their memory.
    cached: BTreeMap<FileNumber, u64>,
    pub(super) cached_bytes: u64,
    /// The sum of all segments.
    pub(crate) in_files: InFiles,
}

/// What an order about an index is for.
#[derive(Clone, Debug)]
pub(crate) enum Indexing {
    /// With the length of the segment that it describes.
    Write(IndexFile, u32),
    /// With the stamp of the index file.
    Read(Part, u32),
    Rebuild,
    Unfold,
}

impl IndexFiles {
    /// A segment was closed or copied, or its index file is of no use.
    pub(crate) fn write_later(&mut self, file: FileNumber) {
        self.uncache(file);
        if self.pinned != Pinned::All {
            self.unwritten.insert(file);
        }
    }

    /// A segment has lost its last message.
    pub(crate) fn forget(&mut self, segment: &mut Segment) {
        let number = segment.number();
        self.uncache(number);
        segment.index_file = None;
        self.recount(segment);
    }

    /// An opening has ended. The owner of the log chooses what is pinned.
    pub(super) fn pin_all(&mut self) {
        self.pinned = Pinned::All;
    }

    /// Whether a summary stands for the entries of a segment, or may do so at any time.
    pub(crate) fn is_in_files(&self, segment: &Segment) -> bool {
        segment.is_evicted() || segment.index_file.is_some() && self.pinned != Pinned::All
    }

    /// A segment has changed.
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

    /// Whether the entries of this segment cannot be read before the next `Log::retry`.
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

    /// Whether entries that are needed cannot be read at the moment.
    pub(super) fn has_failed(&self) -> bool {
        self.rebuilds.keys().any(|file| self.is_unreadable(*file))
    }

    /// Looks at all closed segments: which need an index file, and which entries can go.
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

    /// Lets an opening evict a closed segment, as soon as its index file is written.
    pub(crate) fn evict_soon(&mut self, segment: &Segment) {
        self.pinned = Pinned::Nothing;
        if segment.index_file.is_none() && !segment.is_evicted() {
            segment.need.set(Need::Unused);
            self.write_later(segment.number());
        }
    }

    /// Checks that the sum of the segments is right.
    pub(crate) fn check_invariants(&self, segments: &Segments) {
        let Self {
            in_files,
            // These have no rule here.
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

/// The index files with the messages that they describe. It writes them, reads them and evicts.
#[derive(Debug)]
pub(crate) struct Indexer<'a> {
    index: &'a mut IndexFiles,
    messages: &'a mut Messages,
    orders: &'a mut Orders,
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
    /// Orders what is due.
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
            self.order_reads();
        }
        if has_writes {
            self.order_write();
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
