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
//! With `written`, deliveries, gets and double-ack confirmations are sent before the fsync, like
//! publish acks. The following still wait for it:
//!
//! - API changes, such as a purge or a new consumer, and stream info requests. When an info request
//!   is answered, all earlier messages have been fsynced, unless the disk has failed.
//! - The first messages after startup or after 30 idle seconds, while the server creates its files.
//! - Bursts, in the cases that docs/decisions/0063 lists under "Limits". With replicas, its 16 MiB
//!   limit is lower on a server with less than 512 MiB of memory per shard.
//! - In a single-replica stream, any batch that starts a new segment.
//! - A single-replica stream whose disk has less than 128 MiB free.
//!
//! Invariants
//! - A stream has a durable mark while it has an unsynced record, or is listed in
//!   [`UnflushedStreams`].
//! - A half is overwritten only after all of its records are synced.
//! - The early log may reject any record. The record's owner then waits for the fsync.

use crate::file_name::FileName;
use crate::file_ring::RETRY_AFTER;
use crate::format::{
    Batch, BatchHeader, EMPTY_BATCH_BYTES, Key, Marks, RECORD_BYTES_MAX, early_id,
};
use crate::output_queue::{JobPurpose, OutputQueue};
use crate::outputs::{BatchWrite, Output, WalJob};
use crate::settings::WalSettings;
use crate::unflushed::UnflushedStreams;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use trunkline_base::clock::MonoTime;

/// No record is accepted while an earlier one has been waiting this long for its fsync.
pub(crate) const UNFLUSHED_AGE_MAX: Duration = Duration::from_secs(1);
/// While the WAL keeps up, only this much of each half is used. The rest absorbs bursts.
pub const NORMAL_HALF_BYTES: usize = 1 << 20;
/// Limits the size of a batch's buffer. One turn (pass of the shard's event loop) receives less
/// than this.
const BATCH_BYTES_MAX: usize = 4 << 20;
/// The interval between sweeps of the marks. A mark is dropped once its stream has been idle for a
/// whole interval.
const SWEEP_INTERVAL: Duration = Duration::from_secs(30);
/// After a failed write, owners wait for their fsyncs for this long.
const FAILURE_BACKOFF: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct EarlyLog {
    file: FileName,
    page_cache_id: u64,
    marks: BTreeMap<u64, StreamMark>,
    /// The version of the marks, and the latest version that is durable.
    marks_version: u64,
    durable_version: u64,
    files: FilesState,
    has_job_in_flight: bool,
    retry_at: MonoTime,
    sweep_at: MonoTime,
    /// The early log accepts no records until its files are removed.
    is_closing: bool,
    paused_until: MonoTime,
    /// The batch of the current turn.
    open_batch: Option<Batch>,
    /// The streams and members that have records in the batch being written.
    in_flight: Option<Vec<Key>>,
    buffer: Vec<u8>,
    /// The offset of the next batch, and the end of the current half.
    offset: usize,
    half_end: usize,
    /// The last batch in the other half.
    other_half_last: u64,
    /// The last batch that has reached the kernel, and the last batch whose records are synced.
    pub(crate) written_batch: u64,
    flushed_batch: u64,
    /// The creation time of each batch after `flushed_batch`.
    unflushed: VecDeque<MonoTime>,
}

#[derive(Debug)]
struct StreamMark {
    /// The first version that contains this mark.
    version: u64,
    last_batch: u64,
    is_used: bool,
}

/// Which files may exist.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum FilesState {
    #[default]
    None,
    Log,
    LogAndMarks,
    /// The log file was truncated on purpose. This is done after the fsync of a stream in
    /// [`UnflushedStreams`] has failed, because the kernel may then drop that stream's pages. If
    /// startup finds a short log, it treats all marked streams as suspect.
    ShortLogAndMarks,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum EarlyJob {
    Create,
    PutMarks { version: u64 },
    Truncate,
    RemoveMarks,
    Remove,
}

impl EarlyLog {
    pub(crate) fn new(settings: &WalSettings) -> EarlyLog {
        let file = FileName::early_log(settings.run, settings.id, settings.early_log_kib);
        EarlyLog {
            file,
            page_cache_id: settings.page_cache,
            retry_at: MonoTime::NEVER,
            sweep_at: MonoTime::NEVER,
            half_end: file.half_bytes(),
            ..EarlyLog::default()
        }
    }

    /// The number of the last submitted batch.
    pub(crate) fn last_batch(&self) -> u64 {
        self.flushed_batch + self.unflushed.len() as u64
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

    pub(crate) fn next_time(&self) -> MonoTime {
        self.retry_at.min(self.sweep_at)
    }

    /// Whether a stream may currently be acknowledged before its fsync. If the stream has no mark,
    /// one is created, and the result is `false` until that mark is durable.
    pub(crate) fn admit(&mut self, stream: u64, now: MonoTime) -> bool {
        let oldest = self.unflushed.front();
        let is_behind = oldest.is_some_and(|oldest| now.since(*oldest) >= UNFLUSHED_AGE_MAX);
        if self.is_closing || now < self.paused_until || is_behind {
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
    pub(crate) fn batch_for(
        &mut self,
        stream: u64,
        bytes: usize,
        now: MonoTime,
    ) -> Option<&mut Batch> {
        if self.is_writing() || !self.admit(stream, now) {
            return None;
        }

        let number = self.last_batch() + 1;
        if self.open_batch.is_none() {
            self.open_batch = Some(self.start_batch(number, bytes)?);
        }
        self.marks.get_mut(&stream)?.last_batch = number;

        let batch = self.open_batch.as_mut()?;
        batch.fits_record(bytes).then_some(batch)
    }

    /// Starts this turn's batch, unless there is no space for a first record with `bytes`.
    fn start_batch(&mut self, number: u64, bytes: usize) -> Option<Batch> {
        let half_bytes = self.file.half_bytes();
        let needed = EMPTY_BATCH_BYTES + RECORD_BYTES_MAX + bytes;

        // Switch halves early if possible, so that the rest of the turn has enough space.
        let remaining = self.half_end - self.offset;
        let is_due = remaining < needed
            || half_bytes - remaining > (half_bytes / 2).min(NORMAL_HALF_BYTES / 2);
        if is_due && self.other_half_last <= self.flushed_batch {
            self.offset = self.half_end % (2 * half_bytes);
            self.half_end = self.offset + half_bytes;
            self.other_half_last = number - 1;
        }

        let capacity = (self.half_end - self.offset).min(BATCH_BYTES_MAX.max(needed));
        if capacity < needed {
            return None;
        }
        let buffer = std::mem::take(&mut self.buffer);
        Some(Batch::new(number, capacity, &[], buffer))
    }

    fn add_mark(&mut self, stream: u64, now: MonoTime) {
        if self.marks.len() < Marks::STREAMS_MAX {
            self.marks_version += 1;
            let mark = StreamMark {
                version: self.marks_version,
                last_batch: 0,
                is_used: true,
            };
            self.marks.insert(stream, mark);
            self.sweep_at = self.sweep_at.min(now.after(SWEEP_INTERVAL));
        }
    }

    /// Submits the write of this turn's batch. `next_wal_batch` is the number of the WAL's next
    /// batch.
    pub(crate) fn write<O>(
        &mut self,
        next_wal_batch: u64,
        settings: &WalSettings,
        now: MonoTime,
        outputs: &mut OutputQueue<O>,
    ) {
        let Some(mut batch) = self.open_batch.take() else {
            return;
        };

        let header = BatchHeader {
            number: batch.number,
            oldest: self.flushed_batch + 1,
            stamp: next_wal_batch,
            ..BatchHeader::default()
        };
        batch.finish_unpadded(early_id(settings.id), header, settings.cipher.as_deref());
        self.in_flight = Some(std::mem::take(&mut batch.keys));
        self.unflushed.push_back(now);

        let offset = self.offset as u64;
        self.offset += batch.bytes();
        assert!(
            self.offset <= self.half_end,
            "a batch stays within its half"
        );
        outputs.push(Output::BatchWrite(batch.into_write(self.file, offset)));
    }

    /// Handles a completed write. Returns the keys whose records have now reached the kernel.
    pub(crate) fn handle_write_done(
        &mut self,
        write: BatchWrite,
        is_written: bool,
        now: MonoTime,
    ) -> Vec<Key> {
        let keys = self.in_flight.take().expect("a batch write is in flight");
        self.buffer = write.buffer;
        if !is_written {
            self.pause(now);
            return Vec::new();
        }
        self.written_batch = self.last_batch();
        keys
    }

    /// Records that the WAL or the segments have the records of all batches up to `batch`.
    pub(crate) fn mark_flushed(&mut self, batch: u64) {
        while self.flushed_batch < batch && self.unflushed.pop_front().is_some() {
            self.flushed_batch += 1;
        }
    }

    /// Schedules the removal of the files, once all records are synced.
    pub(crate) fn close(&mut self) {
        self.is_closing |=
            self.files != FilesState::None || self.has_job_in_flight || !self.marks.is_empty();
    }

    fn pause(&mut self, now: MonoTime) {
        self.paused_until = now.after(FAILURE_BACKOFF);
        self.close();
    }

    /// Drops the marks that are no longer needed, and submits the next background job.
    pub(crate) fn maintain<O>(
        &mut self,
        streams: &UnflushedStreams,
        now: MonoTime,
        outputs: &mut OutputQueue<O>,
    ) {
        if self.sweep_at <= now {
            self.sweep_marks(streams, now);
        }

        let has_failed = streams.error().is_some();
        self.is_closing |= has_failed;

        if self.retry_at <= now {
            self.retry_at = MonoTime::NEVER;
        }
        if self.has_job_in_flight || self.retry_at != MonoTime::NEVER {
            return;
        }

        let next = if !self.is_closing {
            self.next_creation()
        } else if has_failed {
            let is_idle = self.open_batch.is_none() && !self.is_writing();
            (is_idle && self.files == FilesState::LogAndMarks).then_some(EarlyJob::Truncate)
        } else if streams.is_empty() {
            self.next_removal()
        } else {
            None
        };
        if let Some(job) = next {
            self.has_job_in_flight = true;
            outputs.push_job(JobPurpose::Early(job), self.disk_work(job));
        }
    }

    /// Drops the marks of streams that were idle since the last sweep, and have nothing unsynced.
    fn sweep_marks(&mut self, streams: &UnflushedStreams, now: MonoTime) {
        let old_len = self.marks.len();
        self.marks.retain(|stream, mark| {
            let is_needed = mark.last_batch > self.flushed_batch || streams.contains(*stream);
            std::mem::take(&mut mark.is_used) || is_needed
        });

        self.marks_version += u64::from(self.marks.len() < old_len);
        self.sweep_at = now.after(SWEEP_INTERVAL);
        self.is_closing |= self.marks.is_empty();
    }

    /// The next step towards making the current marks durable.
    fn next_creation(&mut self) -> Option<EarlyJob> {
        let version = self.marks_version;
        if self.marks.is_empty() || version == self.durable_version {
            return None;
        }
        if self.files == FilesState::None {
            return Some(EarlyJob::Create);
        }

        self.files = FilesState::LogAndMarks;
        Some(EarlyJob::PutMarks { version })
    }

    /// The next step towards removing the files. Resets the early log once all records are synced.
    fn next_removal(&mut self) -> Option<EarlyJob> {
        if self.has_unflushed() || self.is_writing() {
            return None;
        }

        self.marks = BTreeMap::new();
        self.sweep_at = MonoTime::NEVER;
        self.buffer = Vec::new();
        self.unflushed = VecDeque::new();
        self.offset = 0;
        self.half_end = self.file.half_bytes();
        self.is_closing = self.files != FilesState::None;

        match self.files {
            FilesState::LogAndMarks | FilesState::ShortLogAndMarks => Some(EarlyJob::RemoveMarks),
            FilesState::Log => Some(EarlyJob::Remove),
            FilesState::None => None,
        }
    }

    fn disk_work(&self, job: EarlyJob) -> WalJob {
        match job {
            EarlyJob::Create => WalJob::Create {
                file: self.file,
                is_needed: false,
                is_prewritten: true,
            },
            EarlyJob::PutMarks { .. } => {
                let marks = Marks {
                    page_cache_id: self.page_cache_id,
                    streams: self.marks.keys().copied().collect(),
                };
                let file = self.file.marks_file();
                let bytes = marks.to_bytes();
                WalJob::Put { file, bytes }
            }
            EarlyJob::Truncate => WalJob::TruncateEarlyLog(self.file),
            EarlyJob::RemoveMarks => WalJob::Remove(self.file.marks_file()),
            EarlyJob::Remove => WalJob::Remove(self.file),
        }
    }

    pub(crate) fn handle_job_done(&mut self, job: EarlyJob, succeeded: bool, now: MonoTime) {
        self.has_job_in_flight = false;
        match (job, succeeded) {
            (EarlyJob::Create | EarlyJob::RemoveMarks, true) => self.files = FilesState::Log,
            (EarlyJob::PutMarks { version }, true) => self.durable_version = version,
            (EarlyJob::Truncate, true) => self.files = FilesState::ShortLogAndMarks,
            (EarlyJob::Remove, true) => self.files = FilesState::None,
            (EarlyJob::Create | EarlyJob::PutMarks { .. }, false) => self.pause(now),
            (EarlyJob::Truncate | EarlyJob::RemoveMarks | EarlyJob::Remove, false) => {
                self.retry_at = now.after(RETRY_AFTER);
            }
        }
    }

    pub(crate) fn check_invariants(&self, streams: &UnflushedStreams) {
        let Self {
            marks,
            durable_version,
            files,
            written_batch,
            flushed_batch,
            // No invariants to check.
            file: _,
            page_cache_id: _,
            marks_version: _,
            has_job_in_flight: _,
            retry_at: _,
            sweep_at: _,
            is_closing: _,
            paused_until: _,
            open_batch: _,
            in_flight: _,
            buffer: _,
            offset: _,
            half_end: _,
            other_half_last: _,
            unflushed: _,
        } = self;

        assert!(*written_batch <= self.last_batch());
        let has_marks = matches!(
            files,
            FilesState::LogAndMarks | FilesState::ShortLogAndMarks
        );
        assert!(has_marks || !self.has_unflushed() && streams.is_empty());

        let in_log = marks
            .values()
            .filter(|mark| mark.last_batch > *flushed_batch);
        for mark in in_log.chain(streams.streams().map(|stream| &marks[&stream])) {
            assert!(mark.version <= *durable_version, "the mark comes first");
        }
    }
}
