//! The early log: a copy of the records that are acknowledged before their fsync. *Hot path* of
//! `durability: written`.
//!
//! The early log's file is written through the page cache and never synced, so it survives a crash
//! of the process but not of the kernel. The WAL writes the same records with its next batch, after
//! which the copy can be overwritten. The two halves of the file are used alternately. A second
//! file holds the *marks*: the streams that use the early log, and may therefore lose data with the
//! page cache.
//!
//! ```text
//! no files ──► log created ──► marks written ──► batches ──► all records synced
//!    ▲                                                              │
//!    └─────────────── log removed ◄────── marks removed ◄───────────┘
//! ```
//!
//! Invariants
//! - A stream has a durable mark while it has an unsynced record, or is listed in
//!   [`UnflushedStreams`].
//! - A half is overwritten only after all of its records are synced.
//! - The early log may reject any record. The record's owner then waits for the fsync.

use crate::file_name::FileName;
use crate::file_ring::RETRY_AFTER;
use crate::format::{Batch, EMPTY_BATCH_BYTES, Head, Key, Marks, RECORD_BYTES_MAX, early_id};
use crate::output_queue::{ChorePurpose, OutputQueue};
use crate::outputs::{Chore, Output, Write};
use crate::settings::Settings;
use crate::unflushed::Unflushed;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use trunkline_base::clock::Now;

/// No record is accepted while an earlier one has been waiting this long for its fsync.
pub(crate) const UNFLUSHED_AGE_MAX: Duration = Duration::from_secs(1);
/// While the WAL keeps up, only this much of each half is used. The rest absorbs bursts.
pub const USUAL_HALF_BYTES: usize = 1 << 20;
/// Limits the size of a batch's buffer. One turn (pass of the shard's event loop) receives less
/// than this.
const BATCH_BYTES_MAX: usize = 4 << 20;
/// The interval between sweeps of the marks. A mark is dropped once its stream has been idle for a
/// whole interval.
const SWEEP_EVERY: Duration = Duration::from_secs(30);
/// After a failed write, owners wait for their fsyncs for this long.
const PAUSE: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct EarlyLog {
    file: FileName,
    page_cache: u64,
    marks: BTreeMap<u64, Mark>,
    /// The version of the marks, and the latest version that is durable.
    version: u64,
    durable_version: u64,
    files: Files,
    has_chore_out: bool,
    retry_at: Now,
    sweep_at: Now,
    /// The early log accepts no records until its files are removed.
    is_closing: bool,
    paused_until: Now,
    /// The batch of the current turn.
    open: Option<Batch>,
    /// The streams and members that have records in the batch being written.
    in_flight: Option<Vec<Key>>,
    buffer: Vec<u8>,
    /// The offset of the next batch, and the end of the current half.
    offset: usize,
    half_end: usize,
    /// The last batch in the other half.
    other_half_last: u64,
    /// The last batch that has reached the kernel, and the last batch whose records are synced.
    pub(crate) written: u64,
    flushed: u64,
    /// The creation time of each batch after `flushed`.
    unflushed: VecDeque<Now>,
}

#[derive(Debug)]
struct Mark {
    /// The first version that contains this mark.
    version: u64,
    last_batch: u64,
    is_used: bool,
}

/// Which files may exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Files {
    None,
    Log,
    LogAndMarks,
    /// The log file was truncated on purpose. This is done after the fsync of a stream in
    /// [`UnflushedStreams`] has failed, because the kernel may then drop that stream's pages. If
    /// startup finds a short log, it treats all marked streams as suspect.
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

    /// The number of the last submitted batch.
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

    /// Whether a stream may currently be acknowledged before its fsync. If the stream has no mark,
    /// one is created, and the result is `false` until that mark is durable.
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

    /// Returns the batch for a record of `stream` whose strings and entries total `bytes`. Returns
    /// `None` if the stream must wait for the fsync.
    pub(crate) fn batch_for(&mut self, stream: u64, bytes: usize, now: Now) -> Option<&mut Batch> {
        if self.is_writing() || !self.admits(stream, now) {
            return None;
        }
        let number = self.last() + 1;
        if self.open.is_none() {
            let half = self.file.half_bytes();
            let needed = EMPTY_BATCH_BYTES + RECORD_BYTES_MAX + bytes;
            // Switch halves early if possible, so that the rest of the turn has enough space.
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

    /// Submits the write of this turn's batch. `next` is the number of the WAL's next batch.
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

    /// Handles a completed write. Returns the keys whose records have now reached the kernel.
    pub(crate) fn write_has_ended(&mut self, write: Write, is_written: bool, now: Now) -> Vec<Key> {
        let keys = self.in_flight.take().expect("a batch write is in flight");
        self.buffer = write.buffer;
        if !is_written {
            self.pause(now);
            return Vec::new();
        }
        self.written = self.last();
        keys
    }

    /// Records that the WAL or the segments have the records of all batches up to `batch`.
    pub(crate) fn note_flushed(&mut self, batch: u64) {
        while self.flushed < batch && self.unflushed.pop_front().is_some() {
            self.flushed += 1;
        }
    }

    /// Schedules the removal of the files, once all records are synced.
    pub(crate) fn close(&mut self) {
        self.is_closing |=
            self.files != Files::None || self.has_chore_out || !self.marks.is_empty();
    }

    fn pause(&mut self, now: Now) {
        self.paused_until = now.after(PAUSE);
        self.close();
    }

    /// Drops the marks that are no longer needed, and submits the next background job.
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
            outputs.chore(ChorePurpose::Early(purpose), chore);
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
            // No invariants to check.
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
