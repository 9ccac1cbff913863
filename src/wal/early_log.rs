//! The early log: a copy of the records that are acknowledged before their flush. *Hot path* of
//! `durability: written`.
//!
//! Its file is written through the page cache and never flushed, so it outlives the process, but
//! not the kernel. The WAL takes the same records with its next batch, and then the copy is free.
//! The two halves of the file take turns. A second file has the *marks*: the streams that use the
//! early log, and so may lose something with the page cache.
//!
//! ```text
//! no files ──► the log is made ──► the marks are put ──► batches ──► all are flushed
//!    ▲                                                                      │
//!    └────────── the log is removed ◄────── the marks are removed ◄─────────┘
//! ```
//!
//! Invariants
//! - A stream has a durable mark while it has a record that is not flushed, or is [`Unflushed`].
//! - A half is written again only when all its records are flushed.
//! - The early log may refuse any record. Its owner then waits for the flush.

use crate::file_name::FileName;
use crate::file_ring::RETRY_AFTER;
use crate::format::{Batch, EMPTY_BATCH_BYTES, Head, Key, Marks, RECORD_BYTES_MAX, early_id};
use crate::output_queue::{OutputQueue, Purpose};
use crate::outputs::{Chore, Output, Write};
use crate::settings::Settings;
use crate::unflushed::Unflushed;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use trunkline_base::clock::Now;

/// No record is taken while an earlier one has waited so long for its flush.
pub(crate) const UNFLUSHED_AGE_MAX: Duration = Duration::from_secs(1);
/// While the WAL keeps up, only this much of each half is used. The rest is for bursts.
pub const USUAL_HALF_BYTES: usize = 1 << 20;
/// Limits the buffer of a batch. One turn receives less than this.
const BATCH_BYTES_MAX: usize = 4 << 20;
/// A mark goes when its stream has been idle for one such period.
const SWEEP_EVERY: Duration = Duration::from_secs(30);
/// After a failed write, owners wait for their flushes for so long.
const PAUSE: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct EarlyLog {
    file: FileName,
    page_cache: u64,
    marks: BTreeMap<u64, Mark>,
    /// Counts the changes of the marks: all, and those that are durable.
    version: u64,
    durable_version: u64,
    files: Files,
    has_chore_out: bool,
    retry_at: Now,
    sweep_at: Now,
    /// It takes nothing until its files are gone.
    is_closing: bool,
    paused_until: Now,
    /// The batch of this turn.
    open: Option<Batch>,
    /// The keys of the batch that is being written.
    in_flight: Option<Vec<Key>>,
    buffer: Vec<u8>,
    /// Where the next batch goes, and where its half ends.
    offset: usize,
    half_end: usize,
    /// The last batch in the other half.
    other_half_last: u64,
    /// The last batch that the kernel has, and the last one whose records are flushed.
    pub(crate) written: u64,
    flushed: u64,
    /// When each batch behind `flushed` was made.
    unflushed: VecDeque<Now>,
}

#[derive(Debug)]
struct Mark {
    /// The first version that has it.
    version: u64,
    last_batch: u64,
    is_used: bool,
}

/// The files that may be there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Files {
    None,
    Log,
    LogAndMarks,
    /// The flush of an [`Unflushed`] stream has failed, so the kernel may drop its pages. A start
    /// that finds a short log takes all marked streams for suspects.
    ShortLogAndMarks,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum EarlyChore {
    Make,
    PutMarks { version: u64 },
    Shorten,
    RemoveMarks,
    Remove,
}

impl EarlyLog {
    pub(crate) fn new(settings: &Settings) -> EarlyLog {
        let file = FileName::of_early_log(settings.run, settings.id, settings.early_log_kib);
        EarlyLog {
            file,
            page_cache: settings.page_cache,
            marks: BTreeMap::new(),
            version: 0,
            durable_version: 0,
            files: Files::None,
            has_chore_out: false,
            retry_at: Now::NEVER,
            sweep_at: Now::NEVER,
            is_closing: false,
            paused_until: Now::ZERO,
            open: None,
            in_flight: None,
            buffer: Vec::new(),
            offset: 0,
            half_end: file.half_bytes(),
            other_half_last: 0,
            written: 0,
            flushed: 0,
            unflushed: VecDeque::new(),
        }
    }

    /// The number of the last batch that has left.
    pub(crate) fn last(&self) -> u64 {
        self.flushed + self.unflushed.len() as u64
    }

    pub(crate) fn has_unflushed(&self) -> bool {
        !self.unflushed.is_empty()
    }

    pub(crate) fn is_writing(&self) -> bool {
        self.in_flight.is_some()
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.is_closing
    }

    pub(crate) fn next_time(&self) -> Now {
        self.retry_at.min(self.sweep_at)
    }

    /// Whether a stream may be answered before a flush now. If it lacks a mark, one is made.
    pub(crate) fn admits(&mut self, stream: u64, now: Now) -> bool {
        let is_behind = |oldest: &Now| now.since(*oldest) >= UNFLUSHED_AGE_MAX;
        let is_paused = self.is_closing || now < self.paused_until;
        if is_paused || self.unflushed.front().is_some_and(is_behind) {
            return false;
        }
        let Some(mark) = self.marks.get_mut(&stream) else {
            self.add_mark(stream, now);
            return false;
        };
        mark.is_used = true;
        mark.version <= self.durable_version
    }

    /// The batch for a record of a stream with so many bytes in its strings and entries. `None` if
    /// the stream must wait for the flush.
    pub(crate) fn batch_for(&mut self, stream: u64, bytes: usize, now: Now) -> Option<&mut Batch> {
        if self.is_writing() || !self.admits(stream, now) {
            return None;
        }
        let number = self.last() + 1;
        if self.open.is_none() {
            let half = self.file.half_bytes();
            let needed = EMPTY_BATCH_BYTES + RECORD_BYTES_MAX + bytes;
            // It changes early if it can, so that the rest of the turn finds room.
            let left = self.half_end - self.offset;
            let is_due = left < needed || half - left > (half / 2).min(USUAL_HALF_BYTES / 2);
            if is_due && self.other_half_last <= self.flushed {
                self.offset = self.half_end % (2 * half);
                self.half_end = self.offset + half;
                self.other_half_last = number - 1;
            }
            let room = Some(self.half_end - self.offset).filter(|room| *room >= needed)?;
            let room = room.min(BATCH_BYTES_MAX.max(needed));
            self.open = Some(Batch::new(
                number,
                room,
                &[],
                std::mem::take(&mut self.buffer),
            ));
        }
        self.marks.get_mut(&stream)?.last_batch = number;
        let batch = self.open.as_mut()?;
        batch.takes(bytes).then_some(batch)
    }

    fn add_mark(&mut self, stream: u64, now: Now) {
        if self.marks.len() < Marks::STREAMS_MAX {
            self.version += 1;
            let mark = Mark {
                version: self.version,
                last_batch: 0,
                is_used: true,
            };
            self.marks.insert(stream, mark);
            self.sweep_at = self.sweep_at.min(now.after(SWEEP_EVERY));
        }
    }

    /// Orders the write of this turn's batch. `next` is the number of the WAL's next batch.
    pub(crate) fn write<O>(
        &mut self,
        next: u64,
        settings: &Settings,
        now: Now,
        outputs: &mut OutputQueue<O>,
    ) {
        let Some(mut batch) = self.open.take() else {
            return;
        };
        let head = Head {
            number: batch.number,
            oldest: self.flushed + 1,
            stamp: next,
            ..Head::default()
        };
        self.in_flight = Some(std::mem::take(&mut batch.keys));
        self.unflushed.push_back(now);
        let (buffer, start) =
            batch.finish_unpadded(early_id(settings.id), head, settings.cipher.as_deref());
        let file = self.file;
        let offset = self.offset as u64;
        self.offset += buffer.len() - start;
        assert!(
            self.offset <= self.half_end,
            "a batch stays within its half"
        );
        outputs.push(Output::Write(Write {
            file,
            offset,
            buffer,
            start,
        }));
    }

    /// Returns the keys whose records the kernel has now.
    pub(crate) fn write_has_ended(&mut self, write: Write, is_written: bool, now: Now) -> Vec<Key> {
        let keys = self.in_flight.take().expect("a batch is out");
        self.buffer = write.buffer;
        if !is_written {
            self.pause(now);
            return Vec::new();
        }
        self.written = self.last();
        keys
    }

    /// The WAL or the segments have the records of the batches up to this one.
    pub(crate) fn note_flushed(&mut self, batch: u64) {
        while self.flushed < batch && self.unflushed.pop_front().is_some() {
            self.flushed += 1;
        }
    }

    /// Has its files removed, as soon as all records are flushed.
    pub(crate) fn close(&mut self) {
        self.is_closing |=
            self.files != Files::None || self.has_chore_out || !self.marks.is_empty();
    }

    fn pause(&mut self, now: Now) {
        self.paused_until = now.after(PAUSE);
        self.close();
    }

    /// Drops the marks that are not needed, and orders the next chore.
    pub(crate) fn maintain<O>(
        &mut self,
        streams: &Unflushed,
        now: Now,
        outputs: &mut OutputQueue<O>,
    ) {
        if self.sweep_at <= now {
            let before = self.marks.len();
            let flushed = self.flushed;
            self.marks.retain(|stream, it| {
                let is_needed = it.last_batch > flushed || streams.contains(*stream);
                std::mem::take(&mut it.is_used) || is_needed
            });
            self.version += u64::from(self.marks.len() < before);
            self.sweep_at = now.after(SWEEP_EVERY);
            self.is_closing |= self.marks.is_empty();
        }
        let has_failed = streams.error().is_some();
        self.is_closing |= has_failed;
        if self.retry_at <= now {
            self.retry_at = Now::NEVER;
        }
        if self.has_chore_out || self.retry_at != Now::NEVER {
            return;
        }
        let next = match self.is_closing {
            true if has_failed => self.next_shortening(),
            true if streams.is_empty() => self.next_removal(),
            true => None,
            false => self.next_creation(),
        };
        if let Some((purpose, chore)) = next {
            self.has_chore_out = true;
            outputs.chore(Purpose::Early(purpose), chore);
        }
    }

    fn next_creation(&mut self) -> Option<(EarlyChore, Chore)> {
        let file = self.file;
        let version = self.version;
        if self.marks.is_empty() || version == self.durable_version {
            return None;
        }
        if self.files == Files::None {
            return Some((
                EarlyChore::Make,
                Chore::Make {
                    file,
                    is_needed: false,
                    is_prewritten: true,
                },
            ));
        }
        self.files = Files::LogAndMarks;
        let marks = Marks {
            page_cache: self.page_cache,
            streams: self.marks.keys().copied().collect(),
        };
        let file = file.of_marks();
        let bytes = marks.to_bytes();
        Some((EarlyChore::PutMarks { version }, Chore::Put { file, bytes }))
    }

    fn next_shortening(&self) -> Option<(EarlyChore, Chore)> {
        let is_due = self.files == Files::LogAndMarks && self.open.is_none() && !self.is_writing();
        is_due.then_some((EarlyChore::Shorten, Chore::Shorten(self.file)))
    }

    fn next_removal(&mut self) -> Option<(EarlyChore, Chore)> {
        if self.has_unflushed() || self.is_writing() {
            return None;
        }
        self.marks = BTreeMap::new();
        self.sweep_at = Now::NEVER;
        (self.buffer, self.unflushed) = Default::default();
        (self.offset, self.half_end) = (0, self.file.half_bytes());
        self.is_closing = self.files != Files::None;
        match self.files {
            Files::LogAndMarks | Files::ShortLogAndMarks => {
                Some((EarlyChore::RemoveMarks, Chore::Remove(self.file.of_marks())))
            }
            Files::Log => Some((EarlyChore::Remove, Chore::Remove(self.file))),
            Files::None => None,
        }
    }

    pub(crate) fn chore_done(&mut self, chore: EarlyChore, is_done: bool, now: Now) {
        self.has_chore_out = false;
        match (chore, is_done) {
            (EarlyChore::Make | EarlyChore::RemoveMarks, true) => self.files = Files::Log,
            (EarlyChore::PutMarks { version }, true) => self.durable_version = version,
            (EarlyChore::Shorten, true) => self.files = Files::ShortLogAndMarks,
            (EarlyChore::Remove, true) => self.files = Files::None,
            (EarlyChore::Make | EarlyChore::PutMarks { .. }, false) => self.pause(now),
            (EarlyChore::Shorten | EarlyChore::RemoveMarks | EarlyChore::Remove, false) => {
                self.retry_at = now.after(RETRY_AFTER);
            }
        }
    }

    pub(crate) fn check_invariants(&self, streams: &Unflushed) {
        let Self {
            marks,
            durable_version,
            files,
            written,
            flushed,
            // These have no rule here.
            file: _,
            page_cache: _,
            version: _,
            has_chore_out: _,
            retry_at: _,
            sweep_at: _,
            is_closing: _,
            paused_until: _,
            open: _,
            in_flight: _,
            buffer: _,
            offset: _,
            half_end: _,
            other_half_last: _,
            unflushed: _,
        } = self;
        assert!(*written <= self.last());
        let has_marks = matches!(files, Files::LogAndMarks | Files::ShortLogAndMarks);
        assert!(has_marks || !self.has_unflushed() && streams.is_empty());
        let in_log = marks.values().filter(|it| it.last_batch > *flushed);
        for mark in in_log.chain(streams.streams().map(|stream| &marks[&stream])) {
            assert!(mark.version <= *durable_version, "the mark comes first");
        }
    }
}
