//! Compaction: copies the live records of a closed segment to a smaller file, which then replaces
//! it. *Control path.*
//!
//! The old file is read, verified and copied one slice at a time, at a lower priority than other
//! streams' I/O. The copy has its own file number until it is complete and synced, and is then
//! atomically renamed over the old file. A crash therefore leaves the old file or the new one, and
//! possibly an unused copy, which the next start removes.
//!
//! ```text
//!        last slice       changes durable         rename         directory fsync
//! Copying ───────► Complete ───────────► Replacing ─────► Replaced ────────────► done
//! ```
//!
//! What is copied:
//!
//! - live messages
//! - records that remove messages in older segments, if those segments still contain the messages
//! - states (named values) that have no newer value in a later file
//!
//! When a segment is compacted:
//!
//! - More than half of its bytes belong to removed messages. Each byte copied thus frees at least
//!   one, and the files take at most twice their live size.
//! - The gain is at least one 1,024th of a full segment ([`MIN_GAIN_DIVISOR`]), or 64 KiB. A
//!   segment at least halves each time, so it is copied at most ten times.
//! - The newest closed segment is skipped, because a work queue will soon remove its messages.
//! - The oldest segment is also skipped until little of it is live, because limits and work queues
//!   remove messages there.
//! - When the disk is nearly full, a much smaller gain suffices, and the stream leaves space for
//!   the copy.
//!
//! Invariants:
//!
//! - The new file replaces the old one only when every change that made records obsolete is
//!   durable.
//! - A damaged record aborts the compaction, leaving the file untouched for an operator.
//! - Messages that clients have deleted are overwritten either before or after the compaction.
//!   Freed disk blocks may still hold them.

use super::leftovers::Leftovers;
use super::names::FileNames;
use super::requests::{FileOpQueue, Purpose};
use super::states::StateLocations;
use super::views::FilesInViews;
use crate::Sequence;
use crate::format::file_op::{FileNumber, FileOpKind};
use crate::format::head::{HEAD_BYTES, SegmentHeader};
use crate::format::ranges;
use crate::format::record::{self, Commit, Record, Salt, length};
use crate::messages::Messages;
use crate::messages::index_requests::IndexPart;
use crate::messages::segment::{OffsetMap, Segment};
use crate::messages::segments::Segments;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;

/// Schedules compactions, one segment at a time.
#[derive(Debug, Default)]
pub(crate) struct Compactor {
    /// Closed segments of which more than half has been removed.
    sparse: BTreeSet<FileNumber>,
    current: Option<Box<Compaction>>,
    /// The segment being compressed. No compaction runs meanwhile.
    pub(crate) compressing: Option<FileNumber>,
    /// Number of consecutive failed compactions.
    failures: u32,
    /// Number of `Log::retry` calls to wait for after a failure.
    backoff_ticks: u32,
    /// The free disk space, if it is scarce.
    scarce_free_bytes: Option<u64>,
    /// The space that new messages must leave free, so that compactions can reclaim more.
    reserved_bytes: u64,
}

/// A compaction in progress.
#[derive(Debug)]
struct Compaction {
    old_file: FileNumber,
    new_file: FileNumber,
    salt: Salt,
    /// The offset of the next slice in the old file. `end` is where the last slice ends.
    read_offset: u32,
    end: u32,
    /// The length of the new file.
    write_offset: u32,
    copied: OffsetMap,
    /// Bytes of state values and state changes copied so far.
    state_bytes: u32,
    /// The fields for the copy's commit records, taken from the records read so far.
    commit: Commit,
    /// The sequence ranges of older segments whose removals are recorded in the old file.
    older_ranges: Vec<RangeInclusive<Sequence>>,
    /// The open segment when the compaction started. Later removals are recorded there or after it.
    open_file: FileNumber,
    /// The number of changes that must be durable before the new file replaces the old one.
    required_changes: u64,
    slice_bytes: u32,
    stage: Stage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Copying,
    Complete,
    /// Reads of the old file wait until the rename is done.
    Replacing,
    /// The rename is done but not durable, so a crash may still bring the old file back.
    Replaced,
}

/// The compaction operation in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CompactionOp {
    /// Writes one slice, and reads the next.
    Slice,
    Replace,
    SyncDirectory,
}

/// The next step after copying a slice.
#[derive(Debug)]
pub(crate) enum AfterSlice {
    Submit(Vec<(FileNumber, FileOpKind)>),
    /// The copy is complete.
    Wait,
    Abort,
}

/// Divisors of the full segment size. In order, they give the minimum gain of a compaction, the
/// size of a slice, and the length at which a mostly removed segment is closed early.
const MIN_GAIN_DIVISOR: usize = 1024;
const SLICE_DIVISOR: usize = 64;
const EARLY_CLOSE_DIVISOR: usize = 8;

/// Factor by which removed bytes must exceed live bytes before the oldest segment is compacted.
const OLDEST_FACTOR: u64 = 16;

/// Disk space is scarce when the free space is below the log's size divided by this. A compaction
/// is then worthwhile if the bytes freed exceed the bytes written divided by
/// [`SCARCE_GAIN_DIVISOR`].
const SCARCE_DIVISOR: u64 = 3;
const SCARCE_GAIN_DIVISOR: u64 = 8;

/// The space that is still free on a disk that counts as full.
const FULL_DISK_FREE_BYTES: u64 = 1 << 20;

/// Maximum number of times that the backoff doubles on consecutive failures.
const BACKOFF_DOUBLINGS_MAX: u32 = 6;

impl Segment {
    /// Whether compaction would free enough. The removed bytes must exceed the live ones by
    /// `factor`.
    fn is_sparse(&self, bytes_max: usize, factor: u64) -> bool {
        let removed = u64::from(self.removed_bytes());
        let gain_min = (bytes_max / MIN_GAIN_DIVISOR) as u64;
        removed > gain_min && removed > factor * u64::from(self.alive_bytes())
    }

    /// Whether to close the segment early, so that its space is reclaimed sooner.
    pub(crate) fn should_close_early(&self, bytes_max: usize) -> bool {
        self.content.end() as usize > bytes_max / EARLY_CLOSE_DIVISOR
            && self.is_sparse(bytes_max, 1)
    }
}

impl Compactor {
    /// Queues a segment for compaction if it has become sparse.
    #[inline]
    pub(crate) fn queue_if_sparse(&mut self, segment: &Segment, bytes_max: usize) {
        if segment.is_sparse(bytes_max, 1) {
            self.sparse.insert(segment.number());
        }
    }

    /// Whether `file` is being compacted or compressed, or was just replaced.
    pub(crate) fn is_working_on(&self, file: FileNumber) -> bool {
        self.compressing == Some(file) || self.current_file() == Some(file)
    }

    /// Whether a compressed file of up to `bytes` may be written next to its segment now.
    pub(super) fn can_compress(&self, bytes: u32) -> bool {
        let has_space = self
            .scarce_free_bytes
            .is_none_or(|free_bytes| free_bytes > u64::from(bytes));
        self.compressing.is_none() && self.current.is_none() && !self.is_backing_off() && has_space
    }

    /// Whether `file` is being replaced, and so cannot be read right now.
    pub(super) fn is_replacing(&self, file: FileNumber) -> bool {
        self.current.as_ref().is_some_and(|compaction| {
            compaction.old_file == file && compaction.stage == Stage::Replacing
        })
    }

    /// The file being compacted.
    pub(super) fn current_file(&self) -> Option<FileNumber> {
        self.current.as_ref().map(|compaction| compaction.old_file)
    }

    /// Sets the free disk space, for a log that holds `bytes`.
    pub(super) fn set_free_space(&mut self, free_bytes: u64, bytes: u64) {
        self.scarce_free_bytes = (free_bytes < bytes / SCARCE_DIVISOR).then_some(free_bytes);
    }

    /// The disk space that new messages must leave free, so that compactions can reclaim more.
    #[inline]
    pub(super) fn reserved_bytes(&self) -> u64 {
        self.scarce_free_bytes.map_or(0, |_| self.reserved_bytes)
    }

    /// Advances the current compaction. Returns `true` if there is none, and one may be worth
    /// starting.
    pub(crate) fn advance(
        &mut self,
        durable_changes: u64,
        files_in_views: &FilesInViews,
        leftovers: &mut Leftovers,
        requests: &mut FileOpQueue,
    ) -> bool {
        if self.sparse.is_empty() && self.current.is_none() && self.scarce_free_bytes.is_none() {
            return false;
        }
        if requests.has_any(|purpose| matches!(purpose, Purpose::Compact(_))) {
            return false;
        }
        let Some(compaction) = &mut self.current else {
            return true;
        };

        let old = compaction.old_file;
        match compaction.stage {
            Stage::Complete if files_in_views.contains(old) => {
                // The copy may lack a message that a view (a point-in-time reader) still needs.
                self.sparse.insert(old);
                self.abort(leftovers);
            }
            Stage::Complete | Stage::Replacing
                if durable_changes >= compaction.required_changes =>
            {
                // This stage blocks new reads. The rename waits for those in flight.
                compaction.stage = Stage::Replacing;
                if !requests.has_read_of(old) {
                    let source = compaction.new_file;
                    let ops = vec![(old, FileOpKind::Replace { source })];
                    requests.add(Purpose::Compact(CompactionOp::Replace), ops);
                }
            }
            Stage::Replaced if self.backoff_ticks == 0 => {
                let ops = vec![(old, FileOpKind::SyncDirectory)];
                requests.add(Purpose::Compact(CompactionOp::SyncDirectory), ops);
            }
            Stage::Copying | Stage::Complete | Stage::Replacing | Stage::Replaced => {}
        }
        false
    }

    /// Chooses the next segment to compact, and returns its index. No compaction starts while a
    /// checkpoint is pending.
    pub(super) fn choose(
        &mut self,
        segments: &Segments,
        bytes_max: usize,
        is_checkpoint_pending: bool,
        is_settled: impl Fn(&Segment) -> bool,
    ) -> Option<usize> {
        self.reserved_bytes = 0;
        if self.is_backing_off() || is_checkpoint_pending || self.compressing.is_some() {
            return None;
        }

        // Skip the open segment and the newest closed one.
        let newest_closed = segments.len().checked_sub(2)?;
        if segments
            .range(newest_closed..)
            .any(|segment| segment.durable() <= HEAD_BYTES)
        {
            return None;
        }

        let oldest = segments.oldest_index();
        let mut no_longer_sparse = Vec::new();
        let mut sparse = self.sparse.range(..segments[newest_closed].number());
        let index = sparse.find_map(|number| {
            let index = segments.index_of_file(*number).filter(|index| {
                segments[*index].alive() > 0 && segments[*index].is_sparse(bytes_max, 1)
            });
            let Some(index) = index else {
                no_longer_sparse.push(*number);
                return None;
            };

            let segment = &segments[index];
            let is_oldest = Some(index) == oldest;
            let factor = if is_oldest { OLDEST_FACTOR } else { 1 };
            (is_settled(segment) && segment.is_sparse(bytes_max, factor)).then_some(index)
        });
        for number in no_longer_sparse {
            self.sparse.remove(&number);
        }

        index.or_else(|| self.sparsest(segments, newest_closed, bytes_max, is_settled))
    }

    /// While space is scarce, finds the segment before `end` that frees the most per byte written.
    fn sparsest(
        &self,
        segments: &Segments,
        end: usize,
        bytes_max: usize,
        is_settled: impl Fn(&Segment) -> bool,
    ) -> Option<usize> {
        let free_bytes = self.scarce_free_bytes? + FULL_DISK_FREE_BYTES;
        let candidates = segments.range(..end).enumerate();
        let gains = candidates.filter_map(|(index, segment)| {
            let removed = u64::from(segment.removed_bytes());
            let live_bytes = u64::from(segment.alive_bytes());
            // Limits and work queues empty the oldest segment anyway.
            let divisor = if index == 0 { 1 } else { SCARCE_GAIN_DIVISOR };
            let is_worthwhile =
                removed > (bytes_max / MIN_GAIN_DIVISOR) as u64 && removed * divisor > live_bytes;
            let can_start = (1..=free_bytes).contains(&live_bytes) && is_settled(segment);

            // The gain per byte written, as a fixed-point number with 16 fractional bits.
            (is_worthwhile && can_start).then(|| ((removed << 16) / live_bytes, index))
        });
        gains.max().map(|(_, index)| index)
    }

    /// Starts compacting the segment at `index`, or requests its index entries first if they are
    /// evicted.
    pub(crate) fn start(
        &mut self,
        messages: &Messages,
        index: usize,
        bytes_max: usize,
        names: &mut FileNames,
        requests: &mut FileOpQueue,
    ) {
        let segments = &messages.segments;
        self.reserved_bytes = segments[index].content.end().into();
        let Some(file) = &segments[index].file else {
            return;
        };
        let old_file = file.number;
        let salt = file.salt;
        if segments[index].is_evicted() {
            return messages.index_requests.add(old_file, IndexPart::Whole);
        }
        self.sparse.remove(&old_file);

        let mut older_ranges = Vec::new();
        for (older, segment) in segments.range(..index).enumerate() {
            if let Some(file) = &segment.file
                && file.removed_in.contains(&old_file)
            {
                older_ranges.push(segment.base..=segments[older + 1].base - 1);
            }
        }

        let new_file = names.next_number();
        let compaction = Compaction {
            old_file,
            new_file,
            salt,
            read_offset: HEAD_BYTES,
            end: file.durable,
            write_offset: HEAD_BYTES,
            copied: OffsetMap::default(),
            state_bytes: 0,
            commit: Commit {
                start: 0,
                first: 0,
                next: segments[index].base,
                last_time: 0,
            },
            older_ranges,
            open_file: segments.open().number(),
            required_changes: 0,
            slice_bytes: length((bytes_max / SLICE_DIVISOR).max(1)),
            stage: Stage::Copying,
        };

        let header = SegmentHeader {
            stream: requests.directory.number,
            number: old_file,
            salt,
            base: segments[index].base,
            // The timestamps are in the commit records.
            last_time: 0,
            previous: segments.previous_of(index),
            is_compacted: true,
        };
        let chunks = vec![Bytes::from(header.to_bytes())];
        // Write the header first, since recovery identifies the file by it. The name must be
        // durable before the rename, or a crash could leave neither file.
        let ops = vec![
            (new_file, FileOpKind::Create),
            (new_file, FileOpKind::SyncDirectory),
            (new_file, FileOpKind::Write { offset: 0, chunks }),
            (new_file, FileOpKind::Sync),
            compaction.read_next(compaction.slice_bytes),
        ];
        requests.add(Purpose::Compact(CompactionOp::Slice), ops);
        self.current = Some(Box::new(compaction));
    }

    /// Handles the completion of one slice's write and the next slice's read. `changes` is the
    /// log's change count, and `first_seq` its first sequence. Returns the next step.
    pub(super) fn finish_slice(
        &mut self,
        segment: &mut Segment,
        slice: &[u8],
        states: &StateLocations,
        changes: u64,
        first_seq: Sequence,
    ) -> AfterSlice {
        let compaction = self.current.as_mut().expect("a compaction is in progress");
        // A checkpoint distinguishes a copy from its original by length, so the copy must be
        // shorter.
        if compaction.write_offset >= compaction.end {
            segment.exclude_from_compaction();
            return AfterSlice::Abort;
        }
        if compaction.read_offset >= compaction.end {
            compaction.stage = Stage::Complete;
            return AfterSlice::Wait;
        }
        if compaction.read_offset == HEAD_BYTES && segment.has_lost_records() {
            segment.exclude_from_compaction();
            return AfterSlice::Abort;
        }
        if segment.alive() == 0 {
            return AfterSlice::Abort;
        }

        compaction.required_changes = changes;
        let Some(ops) = compaction.copy(slice, segment, states, first_seq) else {
            segment.exclude_from_compaction();
            return AfterSlice::Abort;
        };
        AfterSlice::Submit(ops)
    }

    /// Handles the completed rename. Returns the messages' new offsets.
    pub(super) fn finish_replacing(
        &mut self,
        segment: &mut Segment,
        states: &mut StateLocations,
    ) -> OffsetMap {
        let compaction = self.current.as_mut().expect("a compaction is in progress");
        compaction.stage = Stage::Replaced;
        let copied = std::mem::take(&mut compaction.copied);
        states.take_compacted_bytes(compaction.old_file);
        states.add_compacted_bytes(compaction.old_file, compaction.state_bytes);
        segment.replace_file(&copied, compaction.write_offset);
        copied
    }

    /// Completes the compaction, once no crash can bring the old file back.
    pub(crate) fn finish(&mut self, segment: &mut Segment) {
        let compaction = self.current.take().expect("a compaction is in progress");
        if let Some(file) = &mut segment.file {
            file.removed_in
                .retain(|removed_in| *removed_in >= compaction.open_file);
        }
        self.failures = 0;
    }

    /// Aborts the compaction and removes the copy.
    pub(super) fn abort(&mut self, leftovers: &mut Leftovers) {
        if let Some(compaction) = self.current.take() {
            leftovers.add_stray(compaction.new_file);
        }
    }

    /// Like [`Compactor::abort`], after a failed operation. The compaction is retried later.
    pub(super) fn abort_and_back_off(&mut self, leftovers: &mut Leftovers) {
        self.sparse.extend(self.current_file());
        self.back_off();
        self.abort(leftovers);
    }

    pub(crate) fn back_off(&mut self) {
        self.backoff_ticks = 1 << self.failures.min(BACKOFF_DOUBLINGS_MAX);
        self.failures += 1;
    }

    pub(crate) fn is_backing_off(&self) -> bool {
        self.backoff_ticks > 0
    }

    pub(crate) fn retry(&mut self) {
        self.backoff_ticks = self.backoff_ticks.saturating_sub(1);
    }
}

impl Compaction {
    fn read_next(&self, bytes: u32) -> (FileNumber, FileOpKind) {
        let offset = self.read_offset;
        let bytes = bytes.min(self.end - self.read_offset);
        (self.old_file, FileOpKind::Read { offset, bytes })
    }

    /// Copies the records of a slice. Returns the next file operations, or `None` if a record is
    /// damaged.
    fn copy(
        &mut self,
        slice: &[u8],
        segment: &Segment,
        states: &StateLocations,
        first_seq: Sequence,
    ) -> Option<Vec<(FileNumber, FileOpKind)>> {
        let mut rest = slice;
        let mut out = Vec::new();
        while let Some(bytes) = record::first(rest) {
            self.copy_record(bytes, segment, states, first_seq, &mut out)?;
            rest = &rest[bytes.len()..];
            self.read_offset += length(bytes.len());
        }

        if slice.len() == rest.len() {
            // The next record is longer than a slice.
            let record_len = record::u32_at(rest, 0)?;
            let is_plausible =
                record_len > length(slice.len()) && record_len <= self.end - self.read_offset;
            return is_plausible.then(|| vec![self.read_next(record_len)]);
        }

        let is_last = self.read_offset == self.end;
        if out.is_empty() && !is_last {
            return Some(vec![self.read_next(self.slice_bytes)]);
        }

        // Each slice becomes one commit batch of the new file.
        let offset = self.write_offset;
        self.commit.start = offset;
        self.append(&mut out, |out| {
            record::write(out, &Record::Commit(self.commit))
        });
        self.write_offset += length(out.len());

        let chunks = vec![Bytes::from(out)];
        let mut ops = vec![
            (self.new_file, FileOpKind::Write { offset, chunks }),
            (self.new_file, FileOpKind::Sync),
        ];
        if !is_last {
            ops.push(self.read_next(self.slice_bytes));
        }
        Some(ops)
    }

    /// Appends what is still needed of the record `bytes`, which is at the read offset, to `out`.
    /// Returns `None` if the record is damaged.
    fn copy_record(
        &mut self,
        bytes: &[u8],
        segment: &Segment,
        states: &StateLocations,
        first_seq: Sequence,
        out: &mut Vec<u8>,
    ) -> Option<()> {
        let offset = self.read_offset;
        let is_kept = match record::parse(record::verified(bytes, self.salt, offset)?)? {
            Record::Message(message) => {
                self.commit.next = self.commit.next.max(message.sequence + 1);
                self.commit.last_time = message.time;
                let entry = segment.entry(message.sequence);
                let is_live = entry.is_some_and(|entry| entry.offset == offset);
                if is_live {
                    let new_offset = self.write_offset + length(out.len());
                    self.copied.add(offset, new_offset, length(bytes.len()));
                }
                is_live
            }
            Record::Removed(removed) => {
                let removed = self.still_needed(removed, first_seq);
                if !removed.is_empty() {
                    let content = ranges::encode(&removed);
                    self.append(out, |out| record::write(out, &Record::Removed(&content)));
                }
                false
            }
            // Never copy the value of a removed state. The log can forget a removed state between
            // two slices, and the copy would then have the value without its removal, which would
            // resurrect the state.
            Record::PutState { name, .. } | Record::ChangeState { name, .. } => {
                let is_in_use = !states.is_removed(name)
                    && states
                        .latest(name)
                        .is_some_and(|latest| latest <= self.old_file);
                self.state_bytes += length(bytes.len()) * u32::from(is_in_use);
                is_in_use
            }
            Record::RemoveState { name } => states.needs_removal(name, self.old_file),
            Record::Commit(commit) => {
                self.commit = commit;
                false
            }
            Record::ToErase(_) | Record::Erased => false,
        };

        if is_kept {
            self.append(out, |out| out.extend_from_slice(bytes));
        }
        Some(())
    }

    /// Appends a record and its checksum. `out` will be written at the end of the new file.
    fn append(&self, out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
        let position = out.len();
        write(out);
        let offset = self.write_offset + length(position);
        record::seal(&mut out[position..], self.salt, offset);
    }

    /// Returns the removed sequences, from `first_seq` on, that lie in older segments.
    fn still_needed(&self, removed: &[u8], first_seq: Sequence) -> Vec<RangeInclusive<Sequence>> {
        let mut needed = Vec::new();
        for removed in ranges::read(removed) {
            let ranges = &self.older_ranges;
            let first_overlap = ranges.partition_point(|older| older.end() < removed.start());
            for older in &ranges[first_overlap..] {
                if older.start() > removed.end() {
                    break;
                }
                let start = *removed.start().max(older.start()).max(&first_seq);
                let end = *removed.end().min(older.end());
                if start <= end {
                    needed.push(start..=end);
                }
            }
        }
        needed
    }
}
