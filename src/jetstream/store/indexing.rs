//! Which entries of a log are in memory: writes index files, reads them, and evicts. *Hot path.*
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

use super::content::Need;
use super::files::{Files, Purpose};
use super::orders::{FileNumber, FileResult, Work};
use super::reading::READ_ATTEMPTS;
use super::rebuilding::Rebuild;
use super::segment::{InFiles, IndexFile, Segment};
use super::{Log, Sequence, Shortage};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

/// Which entries stay in memory, used or not.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Pinned {
    Nothing,
    /// Those of the oldest messages: a limit removes one with each publish.
    Oldest,
    /// For a log with few messages for each subject, which removes them in any order. Each log
    /// begins so.
    #[default]
    All,
}

#[derive(Debug, Default)]
pub(super) struct Index {
    pinned: Pinned,
    is_eager: bool,
    pub(super) is_disk_full: bool,
    /// Closed segments that are to get an index file.
    unwritten: BTreeSet<FileNumber>,
    /// The segment whose index file is being written.
    pub(super) writing: Option<FileNumber>,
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
    pub(super) in_files: InFiles,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Part {
    Whole,
    Block(usize),
}

/// What an order about an index is for.
#[derive(Clone, Debug)]
pub(super) enum Indexing {
    /// With the length of the segment that it describes.
    Write(IndexFile, u32),
    /// With the stamp of the index file.
    Read(Part, u32),
    Rebuild,
}

/// The entries of fewer messages take hardly more memory than a summary.
const MESSAGES_MIN: usize = 256;

/// Reads of whole indexes that are out at once.
const WHOLE_READS_MAX: usize = 4;

/// Summaries that one lap makes. Each takes some 100 µs.
const SUMMARIES_A_LAP: usize = 2;

/// When a segment is closed or loaded, so many before it come nearer to their eviction. So writers
/// and readers that go through the log leave no entries behind.
const SEGMENTS_AGED: usize = 3;

/// The rest after a failure is doubled with each further one, so many times at most.
const REST_DOUBLINGS_MAX: u32 = 8;

/// When removals leave so many messages in a segment, the entries of the next one are fetched.
const FETCH_AHEAD_AT: usize = 16_384;

impl Index {
    /// Notes that all entries of a segment are needed, or a block.
    pub(super) fn want(&self, file: FileNumber, part: Part) {
        let mut wanted = self.wanted.borrow_mut();
        if !wanted.contains_key(&(file, Part::Whole)) {
            wanted.entry((file, part)).or_insert(false);
        }
    }

    /// A segment was closed or copied, or its index file is of no use.
    pub(super) fn write_later(&mut self, file: FileNumber) {
        self.uncache(file);
        if self.pinned != Pinned::All {
            self.unwritten.insert(file);
        }
    }

    /// A segment has lost its last message.
    pub(super) fn forget(&mut self, segment: &mut Segment) {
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
    pub(super) fn is_in_files(&self, segment: &Segment) -> bool {
        segment.is_evicted() || segment.index_file.is_some() && self.pinned != Pinned::All
    }

    /// A segment has changed.
    pub(super) fn recount(&mut self, segment: &mut Segment) {
        let new = match self.is_in_files(segment) {
            true => InFiles {
                messages: segment.alive() as u64,
                bytes: segment.summary_bytes(),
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
    pub(super) fn is_unreadable(&self, file: FileNumber) -> bool {
        let rebuild = self.rebuilds.get(&file);
        rebuild.is_some_and(|rebuild| rebuild.failures >= READ_ATTEMPTS)
    }

    pub(super) fn has_failed_reads(&self) -> bool {
        self.rebuilds.values().any(|rebuild| rebuild.failures > 0)
    }

    pub(super) fn wants_retry(&self) -> bool {
        self.rests > 0 || self.has_failed_reads()
    }

    pub(super) fn retry(&mut self) {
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

    /// Whether work that is out needs the entries of a segment.
    fn needs_entries(&self, file: FileNumber) -> bool {
        let is_read = |purpose: &Purpose| matches!(purpose, Purpose::Read(of, _) if *of == file);
        self.compactor.has(file) || self.orders.purposes().any(is_read)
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
            let is_wanted = |file| {
                files
                    .index
                    .wanted
                    .borrow()
                    .contains_key(&(file, Part::Whole))
            };
            files.index.awaited.get().is_some_and(is_wanted)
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
        if let Some(files) = self
            .files
            .as_mut()
            .filter(|files| files.index.pinned != pinned)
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

    pub(super) fn begin_search(&self) {
        if let Some(files) = &self.files {
            files.index.awaited.set(None);
        }
    }

    /// Whether all entries of a segment are in memory. If not, the read is ordered.
    #[inline]
    pub(super) fn has_entries(&self, segment: &Segment) -> bool {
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
    pub(super) fn fetch_ahead(&self, index: usize) {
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
    pub(super) fn review_index(&mut self) {
        let Some(files) = &mut self.files else {
            return;
        };
        files.index.unwritten.clear();
        let closed = self.segments.len() - 1;
        for segment in self.segments.range_mut(..closed) {
            files.index.recount(segment);
            match &segment.index_file {
                Some(_) if segment.entries_bytes() > 0 => files.index.cache(segment),
                None if !segment.is_evicted() => files.index.write_later(segment.number()),
                _ => {}
            }
        }
    }

    /// Lets an opening evict a closed segment, as soon as its index file is written.
    pub(super) fn evict_soon(&mut self, index: usize) {
        let (files, segment) = (self.files.as_mut(), &self.segments[index]);
        let files = files.expect("the log is in files");
        files.index.pinned = Pinned::Nothing;
        if segment.index_file.is_none() && !segment.is_evicted() {
            segment.need.set(Need::Unused);
            files.index.write_later(segment.number());
        }
    }

    /// Orders what is due.
    pub(super) fn order_index_work(&mut self) {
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

    /// Orders the reads of entries that are wanted.
    pub(super) fn order_index_reads(&mut self) {
        let Some(files) = &mut self.files else {
            return;
        };
        let mut wanted = files.index.wanted.take();
        let are_whole = wanted
            .iter()
            .filter(|((_, part), is_out)| *part == Part::Whole && **is_out);
        let mut whole_reads = are_whole.count();
        wanted.retain(|(number, part), is_out| {
            if *is_out {
                return true;
            }
            let segment = self.segments.with_file(*number);
            let segment = segment.map(|index| &self.segments[index]);
            let Some(segment) = segment.filter(|segment| segment.is_evicted()) else {
                files.index.rebuilds.remove(number);
                return false;
            };
            let is_whole = *part == Part::Whole;
            if is_whole && (whole_reads >= WHOLE_READS_MAX || files.index.is_unreadable(*number)) {
                return true;
            }
            let (purpose, work) = match (&segment.index_file, *part) {
                (Some(file), _) => {
                    let place = file.place_of(match *part {
                        Part::Whole => file.all_blocks(),
                        Part::Block(block) => block..block + 1,
                    });
                    let (offset, bytes) = (place.start, place.end - place.start);
                    let purpose = Indexing::Read(*part, file.stamp);
                    (purpose, Work::ReadIndex { offset, bytes })
                }
                (None, Part::Whole) => {
                    let rebuild = files.index.rebuilds.entry(*number).or_default();
                    (Indexing::Rebuild, rebuild.next_read(segment))
                }
                // The whole segment is on its way.
                (None, Part::Block(_)) => return false,
            };
            files.order_index(*number, purpose, work);
            whole_reads += usize::from(is_whole);
            *is_out = true;
            true
        });
        files.index.wanted.replace(wanted);
    }

    /// One at a time: each takes memory, and a part of a turn.
    fn order_index_write(&mut self) {
        let Some(files) = &mut self.files else {
            return;
        };
        let least = if files.index.is_eager {
            1
        } else {
            MESSAGES_MIN
        };
        while let Some(number) = files.index.unwritten.first().copied()
            && files.index.rests == 0
            && !files.index.is_disk_full
        {
            let index = self.segments.with_file(number);
            let segment = index.map(|index| &mut self.segments[index]);
            let segment = segment.filter(|one| one.alive() >= least && one.index_file.is_none());
            let Some(segment) = segment.filter(|segment| !segment.is_evicted()) else {
                files.index.unwritten.remove(&number);
                continue;
            };
            let end = segment.content.end();
            if segment.file.as_ref().is_some_and(|file| file.durable < end) {
                return;
            }
            files.index.unwritten.remove(&number);
            if let Some((file, bytes)) = segment.write_index() {
                self.meter.count(segment.alive());
                files.index.writing = Some(number);
                let bytes = bytes.into();
                let work = Work::WriteIndex { bytes };
                return files.order_index(number, Indexing::Write(file, end), work);
            }
        }
    }

    pub(super) fn finish_indexing(&mut self, file: FileNumber, done: Indexing, result: FileResult) {
        let Some(index) = self.files.as_mut().map(|files| &mut files.index) else {
            return;
        };
        match done {
            Indexing::Write(..) if result.is_err() => {
                index.writing = None;
                index.rests = 1 << index.failures.min(REST_DOUBLINGS_MAX);
                index.failures += 1;
                index.write_later(file);
            }
            Indexing::Write(written, end) => {
                (index.writing, index.failures) = (None, 0);
                self.finish_index_write(file, written, end);
            }
            Indexing::Read(part, stamp) => self.finish_index_read(file, part, stamp, &result),
            Indexing::Rebuild => self.finish_rebuild_read(file, &result),
        }
    }

    fn finish_index_write(&mut self, number: FileNumber, written: IndexFile, end: u32) {
        let (Some(index), Some(files)) = (self.segments.with_file(number), &mut self.files) else {
            return;
        };
        let segment = &mut self.segments[index];
        // A copy may have taken the place of the file meanwhile.
        if segment.alive() == 0 || segment.content.end() != end {
            return;
        }
        segment.index_file = Some(written);
        files.index.cache(segment);
        files.index.recount(segment);
        // Only a checkpoint tells the next start of the file.
        files.checkpoints.last = None;
        if segment.need.get() == Need::Unused {
            self.evict(index);
        }
        self.age_before(number);
    }

    fn finish_index_read(&mut self, file: FileNumber, part: Part, stamp: u32, read: &FileResult) {
        let Some(index) = self.files.as_mut().map(|files| &mut files.index) else {
            return;
        };
        index.wanted.get_mut().remove(&(file, part));
        let segment = self
            .segments
            .with_file(file)
            .map(|at| &mut self.segments[at]);
        let Some(segment) = segment.filter(|segment| segment.is_evicted()) else {
            return;
        };
        if segment
            .index_file
            .as_ref()
            .is_some_and(|known| known.stamp == stamp)
        {
            let loaded = read.as_ref().ok().and_then(|bytes| match part {
                Part::Whole => segment.load(bytes),
                Part::Block(block) => segment.load_block(block, bytes),
            });
            if loaded.is_some() {
                segment.need.set(Need::Awaited);
                index.cache(segment);
                index.recount(segment);
                if part == Part::Whole {
                    self.age_before(file);
                }
                return;
            }
            segment.index_file = None;
        }
        index.want(file, Part::Whole);
    }

    fn finish_rebuild_read(&mut self, file: FileNumber, read: &FileResult) {
        let Some(index) = self.files.as_mut().map(|files| &mut files.index) else {
            return;
        };
        index.wanted.get_mut().remove(&(file, Part::Whole));
        let mut rebuild = index.rebuilds.remove(&file).expect("its read was out");
        let segment = self
            .segments
            .with_file(file)
            .map(|at| &mut self.segments[at]);
        let Some(segment) = segment.filter(|segment| segment.is_evicted()) else {
            return;
        };
        match read {
            Ok(bytes) if rebuild.take_in(bytes, segment, &self.subjects) => {
                segment.load_collected(rebuild.found);
                segment.need.set(Need::Awaited);
                index.write_later(file);
                return index.recount(segment);
            }
            Ok(_) => rebuild.failures = 0,
            Err(_) => rebuild.failures += 1,
        }
        index.rebuilds.insert(file, rebuild);
        index.want(file, Part::Whole);
    }
}

/// The cache.
impl Log {
    /// The memory of the entries that can go.
    pub(super) fn index_cache_bytes(&self) -> u64 {
        let files = self.files.as_ref();
        files.map_or(0, |files| files.index.cached_bytes)
    }

    /// One lap: evicts the entries that were not used since the last one.
    pub(super) fn free_index(&mut self, shortage: Shortage) {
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
    fn age_before(&mut self, file: FileNumber) {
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

    /// Evicts a segment, unless it is needed. Pinned entries are no part of the cache.
    fn evict(&mut self, index: usize) {
        let is_oldest = self.leading_index() == Some(index);
        let Some(files) = &mut self.files else {
            return;
        };
        let segment = &mut self.segments[index];
        if files.needs_entries(segment.number()) {
            return;
        }
        files.index.uncache(segment.number());
        let is_pinned = match files.index.pinned {
            Pinned::Nothing => false,
            Pinned::Oldest => is_oldest,
            Pinned::All => true,
        };
        if is_pinned && !segment.is_evicted() {
            return;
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
