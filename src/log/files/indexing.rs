//! Which entries of a log are in memory, and which are on their way there. *Hot path.*
//!
//! A closed segment gets an index file. Then its entries are a part of the cache, and a summary
//! stands for them while they are out. To read a message takes one block of the file. A search in
//! the segment, a removal and a copy take all of it.
//!
//! Invariants
//! - Nothing rests on an index file, so it is never synced. If it is missing, damaged or stale, the
//!   entries come from the segment.
//! - Entries that were read stay until they are used, or until a lap for [`Shortage::None`].
//! - Entries stay while their segment is read or copied.

mod evicting;
mod loading;
mod rebuilding;
mod writing;

use crate::files::reading::READ_ATTEMPTS;
use crate::files::{Files, Purpose};
use crate::format::file_op::{FileNumber, FileResult, Work};
use crate::messages::content::Need;
use crate::messages::segment::{InFiles, IndexFile, Segment};
use crate::{Log, Sequence, Shortage};
use rebuilding::Rebuild;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

/// Which entries stay in memory, used or not.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Pinned {
    Nothing,
    /// Those of the oldest messages: a limit removes one with each publish.
    Oldest,
    /// Those of the segments that have lost a message. For a log with one or two messages for each
    /// subject, which removes them in any order.
    Changed,
    /// For one with some more: its subjects keep their lists of messages. Each log begins so.
    #[default]
    All,
}

#[derive(Debug, Default)]
pub(crate) struct Index {
    pinned: Pinned,
    is_eager: bool,
    pub(crate) is_disk_full: bool,
    /// Closed segments that are to get an index file.
    unwritten: BTreeSet<FileNumber>,
    /// The segment whose index file is being written.
    pub(crate) writing: Option<FileNumber>,
    /// Writes that have failed one after the other, and calls of [`Log::retry`] before the next.
    failures: u32,
    rests: u32,
    /// What is to be read, and whether the read is out.
    wanted: RefCell<BTreeMap<(FileNumber, Part), bool>>,
    /// The segment at which the last search has stopped.
    awaited: Cell<Option<FileNumber>>,
    rebuilds: BTreeMap<FileNumber, Rebuild>,
    /// Segments with entries that can go, and their memory.
    cached: BTreeMap<FileNumber, u64>,
    cached_bytes: u64,
    /// The sum of all segments.
    pub(crate) in_files: InFiles,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Part {
    Whole,
    Block(usize),
}

/// What an order about an index is for.
#[derive(Clone, Debug)]
pub(crate) enum Indexing {
    /// With the length of the segment that it describes.
    Write(IndexFile, u32),
    /// With the stamp of the index file.
    Read(Part, u32),
    Rebuild,
}

/// When removals leave so many messages in a segment, the entries of the next one are fetched.
const FETCH_AHEAD_AT: usize = 16_384;

impl Index {
    /// Notes that all entries of a segment are needed, or a block.
    pub(crate) fn want(&self, file: FileNumber, part: Part) {
        let mut wanted = self.wanted.borrow_mut();
        if !wanted.contains_key(&(file, Part::Whole)) {
            wanted.entry((file, part)).or_insert(false);
        }
    }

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
    pub(crate) fn pin_all(&mut self) {
        self.pinned = Pinned::All;
    }

    /// Whether a summary stands for the entries of a segment, or may do so at any time.
    pub(crate) fn is_in_files(&self, segment: &Segment) -> bool {
        segment.is_evicted() || segment.index_file.is_some() && self.pinned != Pinned::All
    }

    /// A segment has changed.
    pub(crate) fn recount(&mut self, segment: &mut Segment) {
        let new = match self.is_in_files(segment) {
            true => InFiles {
                messages: segment.alive() as u64,
                bytes: match self.cached.contains_key(&segment.number()) {
                    true => segment.summary_bytes(),
                    false => segment.summary_bytes() + segment.entries_bytes(),
                },
            },
            false => InFiles::default(),
        };
        let (old, sum) = (
            std::mem::replace(&mut segment.in_files, new),
            &mut self.in_files,
        );
        sum.messages = sum.messages + new.messages - old.messages;
        sum.bytes = sum.bytes + new.bytes - old.bytes;
    }

    /// Whether the entries of this segment cannot be read before the next [`Log::retry`].
    pub(crate) fn is_unreadable(&self, file: FileNumber) -> bool {
        let rebuild = self.rebuilds.get(&file);
        rebuild.is_some_and(|rebuild| rebuild.failures >= READ_ATTEMPTS)
    }

    pub(crate) fn has_failed_reads(&self) -> bool {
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
}

impl Files {
    fn order_index(&mut self, file: FileNumber, purpose: Indexing, work: Work) {
        let purpose = Purpose::Index(file, purpose);
        self.orders.add(purpose, vec![(file, work)]);
    }
}

/// What callers ask.
impl Log {
    /// Whether there is a message with this sequence. It never waits.
    pub fn contains(&self, sequence: Sequence) -> bool {
        let index = self.segments.index_of(sequence);
        index.is_some_and(|index| self.segments[index].contains(sequence))
    }

    /// Whether the entry of a message is in memory, or there is no such message. If not, the read
    /// is ordered. An entry stays until the log next gives orders, gets results or frees its cache.
    #[inline]
    pub fn is_indexed(&self, sequence: Sequence) -> bool {
        let index = self.segments.index_of(sequence);
        index
            .map(|index| &self.segments[index])
            .is_none_or(|segment| {
                segment.is_evicted() && !segment.contains(sequence) || self.has_entries(segment)
            })
    }

    /// Whether the last search has stopped for an index that is on its way.
    pub fn awaits_index(&self) -> bool {
        self.files.as_ref().is_some_and(|files| {
            let wanted = files.index.wanted.borrow();
            let awaited = files.index.awaited.get();
            awaited.is_some_and(|file| wanted.contains_key(&(file, Part::Whole)))
        })
    }

    /// Whether entries that are needed cannot be read at the moment.
    pub fn index_has_failed(&self) -> bool {
        self.files.as_ref().is_some_and(|files| {
            let mut rebuilt = files.index.rebuilds.keys();
            rebuilt.any(|file| files.index.is_unreadable(*file))
        })
    }

    /// Says which entries must stay in memory. Until this is called, all do.
    pub fn pin_index(&mut self, pinned: Pinned) {
        if let Some(files) = &mut self.files
            && files.index.pinned != pinned
        {
            files.index.pinned = pinned;
            self.review_index();
        }
    }

    /// For tests: segments of any size get an index, and entries go as soon as they may.
    pub fn evict_eagerly(&mut self) {
        if let Some(files) = &mut self.files {
            files.index.is_eager = true;
        }
    }

    pub(crate) fn begin_search(&self) {
        if let Some(files) = &self.files {
            files.index.awaited.set(None);
        }
    }

    /// Whether all entries of a segment are in memory. If not, the read is ordered.
    #[inline]
    pub(crate) fn has_entries(&self, segment: &Segment) -> bool {
        match self.files.as_ref().filter(|_| segment.is_evicted()) {
            Some(files) => {
                files.index.want(segment.number(), Part::Whole);
                files.index.awaited.set(Some(segment.number()));
            }
            None => segment.need.set(Need::Used),
        }
        !segment.is_evicted()
    }

    /// A message of this segment was removed. Limits, expiry and work queues go on with the next.
    #[inline]
    pub(crate) fn fetch_ahead(&self, index: usize) {
        if self.segments[index].alive() == FETCH_AHEAD_AT
            && let (Some(files), Some(next)) = (&self.files, self.segments.get(index + 1))
            && next.is_evicted()
            && self.leading_index() == Some(index)
        {
            files.index.want(next.number(), Part::Whole);
        }
    }
}

/// The files.
impl Log {
    /// Looks at all closed segments: which need an index file, and which entries can go.
    pub(crate) fn review_index(&mut self) {
        let Some(files) = &mut self.files else {
            return;
        };
        files.index.unwritten.clear();
        let closed = self.segments.len() - 1;
        for segment in self.segments.range_mut(..closed) {
            match &segment.index_file {
                Some(_) if segment.entries_bytes() > 0 => files.index.cache(segment),
                None if !segment.is_evicted() => files.index.write_later(segment.number()),
                _ => {}
            }
            files.index.recount(segment);
        }
    }

    /// Lets an opening evict a closed segment, as soon as its index file is written.
    pub(crate) fn evict_soon(&mut self, index: usize) {
        let (files, segment) = (self.files.as_mut(), &self.segments[index]);
        let files = files.expect("the log is in files");
        files.index.pinned = Pinned::Nothing;
        if segment.index_file.is_none() && !segment.is_evicted() {
            segment.need.set(Need::Unused);
            files.index.write_later(segment.number());
        }
    }

    /// Orders what is due.
    pub(crate) fn order_index_work(&mut self) {
        let Some(files) = &self.files else {
            return;
        };
        let index = &files.index;
        if index.pinned == Pinned::Oldest
            && index.in_files.messages > 0
            && let Some(oldest) = self.leading_index().map(|at| &self.segments[at])
            && oldest.is_evicted()
        {
            index.want(oldest.number(), Part::Whole);
        }
        let has_reads = !index.wanted.borrow().is_empty();
        let has_writes = index.writing.is_none() && !index.unwritten.is_empty();
        if index.is_eager {
            self.free_index(Shortage::Bytes(u64::MAX));
        }
        if has_reads {
            self.order_index_reads();
        }
        if has_writes {
            self.order_index_write();
        }
    }

    pub(crate) fn finish_indexing(&mut self, file: FileNumber, done: Indexing, result: FileResult) {
        match done {
            Indexing::Write(written, end) => self.finish_index_write(file, written, end, &result),
            Indexing::Read(part, stamp) => self.finish_index_read(file, part, stamp, &result),
            Indexing::Rebuild => self.finish_rebuild_read(file, &result),
        }
    }
}
