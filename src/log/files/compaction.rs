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
use super::orders::{FileOpQueue, Purpose};
use super::states::StateLocations;
use super::views::FilesInViews;
use crate::Sequence;
use crate::format::file_op::{FileNumber, Work};
use crate::format::head::{HEAD_BYTES, Head};
use crate::format::ranges;
use crate::format::record::{self, Commit, Record, Salt, length};
use crate::messages::Messages;
use crate::messages::segment::{Copied, Segment};
use crate::messages::segments::Segments;
use crate::messages::wanted::Part;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;

/// Schedules compactions, one segment at a time.
#[derive(Debug, Default)]
pub(crate) struct Compactor {
    /// Closed segments of which more than half has been removed.
    sparse: BTreeSet<FileNumber>,
    present: Option<Box<Compaction>>,
    /// The segment being compressed. No compaction runs meanwhile.
    pub(crate) packed: Option<FileNumber>,
    /// Number of consecutive failed compactions.
    failures: u32,
    /// Number of `Log::retry` calls to wait for after a failure.
    rests: u32,
    /// The free disk space, if it is scarce.
    scarce_room: Option<u64>,
    /// The space that new messages must leave free, so that compactions can reclaim more.
    space_wanted: u64,
}

/// A compaction in progress.
#[derive(Debug)]
struct Compaction {
    old: FileNumber,
    new: FileNumber,
    salt: Salt,
    /// The offset of the next slice in the old file. `end` is where the last slice ends.
    from: u32,
    end: u32,
    /// The length of the new file.
    to: u32,
    copied: Copied,
    /// Bytes of state values and state changes copied so far.
    state_bytes: u32,
    /// The fields for the copy's commit records, taken from the records read so far.
    commit: Commit,
    /// The sequence ranges of older segments whose removals are recorded in the old file.
    older: Vec<RangeInclusive<Sequence>>,
    /// The open segment when the compaction started. Later removals are recorded there or after it.
    open: FileNumber,
    /// The number of changes that must be durable before the new file replaces the old one.
    due: u64,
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
pub(crate) enum Copying {
    /// Writes one slice, and reads the next.
    Slice,
    Replace,
    SyncNames,
}

/// The next step after copying a slice.
#[derive(Debug)]
pub(crate) enum AfterSlice {
    Order(Vec<(FileNumber, Work)>),
    /// The copy is complete.
    Wait,
    GiveUp,
}

/// Divisors of the full segment size. In order, they give the minimum gain of a compaction, the
/// size of a slice, and the length at which a mostly removed segment is closed early.
const GAIN_PART: usize = 1024;
const SLICE_PART: usize = 64;
const EARLY_PART: usize = 8;

/// Factor by which removed bytes must exceed live bytes before the oldest segment is compacted.
const OLDEST_FACTOR: u64 = 16;

/// Disk space is scarce when the free space is below the log's size divided by this. A compaction
/// is then worthwhile if the bytes freed exceed the bytes written divided by
/// [`SCARCE_GAIN_DIVISOR`].
const SCARCE_PART: u64 = 3;
const SCARCE_GAIN_PART: u64 = 8;

/// The space that is still free on a disk that counts as full.
const FULL_DISK_ROOM: u64 = 1 << 20;

/// Maximum number of times that the backoff doubles on consecutive failures.
const REST_DOUBLINGS_MAX: u32 = 6;

impl Segment {
    /// Whether compaction would free enough. The removed bytes must exceed the live ones by
    /// `factor`.
    fn is_sparse(&self, bytes_max: usize, factor: u64) -> bool {
        let removed = u64::from(self.removed_bytes());
        let gain_min = (bytes_max / GAIN_PART) as u64;
        removed > gain_min && removed > factor * u64::from(self.alive_bytes())
    }

    /// Whether to close the segment early, so that its space is reclaimed sooner.
    pub(crate) fn is_worn(&self, bytes_max: usize) -> bool {
        self.content.end() as usize > bytes_max / EARLY_PART && self.is_sparse(bytes_max, 1)
    }
}

impl Compactor {
    /// Queues a segment for compaction if it has become sparse.
    #[inline]
    pub(crate) fn review_segment(&mut self, segment: &Segment, bytes_max: usize) {
        if segment.is_sparse(bytes_max, 1) {
            self.sparse.insert(segment.number());
        }
    }

    /// Whether `file` is being compacted or compressed, or was just replaced.
    pub(crate) fn has(&self, file: FileNumber) -> bool {
        self.packed == Some(file)
            || self
                .present
                .as_ref()
                .is_some_and(|present| present.old == file)
    }

    /// Whether a compressed file of up to `bytes` may be written next to its segment now.
    pub(super) fn can_pack(&self, bytes: u32) -> bool {
        let has_room = self.scarce_room.is_none_or(|room| room > u64::from(bytes));
        self.packed.is_none() && self.present.is_none() && !self.is_resting() && has_room
    }

    /// Whether `file` is being replaced, and so cannot be read right now.
    pub(super) fn is_replacing(&self, file: FileNumber) -> bool {
        let present = self.present.as_ref().filter(|present| present.old == file);
        present.is_some_and(|present| present.stage == Stage::Replacing)
    }

    /// The file being compacted.
    pub(super) fn copied_file(&self) -> Option<FileNumber> {
        self.present.as_ref().map(|present| present.old)
    }

    /// Sets the free disk space, for a log that holds `bytes`.
    pub(super) fn set_disk_room(&mut self, room: u64, bytes: u64) {
        self.scarce_room = (room < bytes / SCARCE_PART).then_some(room);
    }

    /// The disk space that new messages must leave free, so that compactions can reclaim more.
    #[inline]
    pub(super) fn space_wanted(&self) -> u64 {
        self.scarce_room.map_or(0, |_| self.space_wanted)
    }

    /// Advances the current compaction. Returns `true` if there is none, and one may be worth
    /// starting.
    pub(crate) fn advance(
        &mut self,
        durable: u64,
        viewed: &FilesInViews,
        leftovers: &mut Leftovers,
        orders: &mut FileOpQueue,
    ) -> bool {
        if self.sparse.is_empty() && self.present.is_none() && self.scarce_room.is_none() {
            return false;
        }
        let is_working = |purpose: &Purpose| matches!(purpose, Purpose::Copy(_));
        if orders.purposes().any(is_working) {
            return false;
        }
        if let Some(present) = &self.present
            && present.stage == Stage::Complete
            && viewed.has(present.old)
        {
            // The copy may lack a message that a view (a point-in-time reader) still needs.
            self.sparse.insert(present.old);
            // `false`: this is not a failure, so there is no backoff.
            self.give_up(false, leftovers);
            return false;
        }
        let is_resting = self.is_resting();
        let Some(present) = &mut self.present else {
            return true;
        };
        let old = present.old;
        let new = present.new;
        match present.stage {
            Stage::Copying => {}
            Stage::Complete | Stage::Replacing if durable >= present.due => {
                present.stage = Stage::Replacing;
                let is_read =
                    |purpose: &Purpose| matches!(purpose, Purpose::Read(file, _) if *file == old);
                if !orders.purposes().any(is_read) {
                    let works = vec![(old, Work::Replace { by: new })];
                    orders.add(Purpose::Copy(Copying::Replace), works);
                }
            }
            Stage::Complete | Stage::Replacing => {}
            Stage::Replaced if !is_resting => {
                let works = vec![(old, Work::SyncDirectory)];
                orders.add(Purpose::Copy(Copying::SyncNames), works);
            }
            Stage::Replaced => {}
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
        self.space_wanted = 0;
        if self.is_resting() || is_checkpoint_pending || self.packed.is_some() {
            return None;
        }
        // Skip the open segment and the newest closed one.
        let newest = segments.len().checked_sub(2)?;
        let is_followed = segments.iter().skip(newest).all(|segment| {
            let file = segment.file.as_ref();
            file.is_some_and(|file| file.durable > HEAD_BYTES)
        });
        if !is_followed {
            return None;
        }
        let oldest = segments.oldest();
        let mut are_dense = Vec::new();
        let mut sparse = self.sparse.range(..segments[newest].number());
        let index = sparse.find_map(|number| {
            let index = segments.with_file(*number);
            let segment = index.map(|index| &segments[index]);
            let Some((index, segment)) = index.zip(segment) else {
                are_dense.push(*number);
                return None;
            };
            if segment.alive() == 0 || !segment.is_sparse(bytes_max, 1) {
                are_dense.push(*number);
                return None;
            }
            let factor = if Some(index) == oldest {
                OLDEST_FACTOR
            } else {
                1
            };
            let can_begin = is_settled(segment) && segment.is_sparse(bytes_max, factor);
            can_begin.then_some(index)
        });
        for number in are_dense {
            self.sparse.remove(&number);
        }
        index.or_else(|| self.sparsest(segments, newest, bytes_max, is_settled))
    }

    /// While space is scarce, finds the segment before `end` that frees the most per byte written.
    fn sparsest(
        &self,
        segments: &Segments,
        end: usize,
        bytes_max: usize,
        is_settled: impl Fn(&Segment) -> bool,
    ) -> Option<usize> {
        let room = self.scarce_room? + FULL_DISK_ROOM;
        let gains = segments
            .range(..end)
            .enumerate()
            .filter_map(|(index, segment)| {
                let removed = u64::from(segment.removed_bytes());
                let alive = u64::from(segment.alive_bytes());
                // Limits and work queues empty the oldest segment anyway.
                let part = if index == 0 { 1 } else { SCARCE_GAIN_PART };
                let is_worth = removed > (bytes_max / GAIN_PART) as u64 && removed * part > alive;
                let can_begin = (1..=room).contains(&alive) && is_settled(segment);
                // The gain per byte written, as a fixed-point number with 16 fractional bits.
                (is_worth && can_begin).then(|| ((removed << 16) / alive, index))
            });
        gains.max().map(|(_, index)| index)
    }

    /// Starts compacting the segment at `index`, or requests its index entries first if they are
    /// evicted.
    pub(crate) fn begin(
        &mut self,
        messages: &Messages,
        index: usize,
        bytes_max: usize,
        names: &mut FileNames,
        orders: &mut FileOpQueue,
    ) {
        let segments = &messages.segments;
        self.space_wanted = segments[index].content.end().into();
        let Some(file) = &segments[index].file else {
            return;
        };
        let old = file.number;
        let salt = file.salt;
        if segments[index].is_evicted() {
            return messages.wanted.add(old, Part::Whole);
        }
        self.sparse.remove(&old);
        let rests_on_old = |index: &usize| {
            let file = segments[*index].file.as_ref();
            file.is_some_and(|file| file.removed_in.contains(&old))
        };
        let older = (0..index).filter(rests_on_old);
        let older = older.map(|older| segments[older].base..=segments[older + 1].base - 1);
        let head = Head {
            stream: orders.directory.number,
            number: old,
            salt,
            base: segments[index].base,
            // The timestamps are in the commit records.
            last_time: 0,
            previous: segments.previous_of(index),
            is_copy: true,
        };
        let new = names.next_number();
        let compaction = Compaction {
            old,
            new,
            salt,
            from: HEAD_BYTES,
            end: file.durable,
            to: HEAD_BYTES,
            copied: Copied::default(),
            state_bytes: 0,
            commit: Commit {
                start: 0,
                first: 0,
                next: segments[index].base,
                last_time: 0,
            },
            older: older.collect(),
            open: segments[segments.len() - 1].number(),
            due: 0,
            slice_bytes: length((bytes_max / SLICE_PART).max(1)),
            stage: Stage::Copying,
        };
        let pieces = vec![Bytes::from(head.to_bytes())];
        // Write the header first, since recovery identifies the file by it. The name must be
        // durable before the rename, or a crash could leave neither file.
        let works = vec![
            (new, Work::Make),
            (new, Work::SyncDirectory),
            (new, Work::Write { offset: 0, pieces }),
            (new, Work::Sync),
            compaction.read_next(compaction.slice_bytes),
        ];
        orders.add(Purpose::Copy(Copying::Slice), works);
        self.present = Some(Box::new(compaction));
    }

    /// Handles the completion of one slice's write and the next slice's read. `changes` is the
    /// log's change count, and `first_seq` its first sequence. Returns the next step.
    pub(super) fn finish_slice(
        &mut self,
        segment: &mut Segment,
        slice: &[u8],
        states: &StateLocations,
        changes: u64,
        first: Sequence,
    ) -> AfterSlice {
        let present = self.present.as_mut().expect("a compaction is in progress");
        // A checkpoint distinguishes a copy from its original by length, so the copy must be
        // shorter.
        if present.to >= present.end {
            segment.keep_file();
            return AfterSlice::GiveUp;
        }
        if present.from >= present.end {
            present.stage = Stage::Complete;
            return AfterSlice::Wait;
        }
        if present.from == HEAD_BYTES && segment.has_lost() {
            segment.keep_file();
            return AfterSlice::GiveUp;
        }
        if segment.alive() == 0 {
            return AfterSlice::GiveUp;
        }
        present.due = changes;
        match present.copy(slice, segment, states, first) {
            Some(works) => AfterSlice::Order(works),
            None => {
                segment.keep_file();
                AfterSlice::GiveUp
            }
        }
    }

    /// Handles the completed rename. Returns the messages' new offsets.
    pub(super) fn finish_replacing(
        &mut self,
        segment: &mut Segment,
        states: &mut StateLocations,
    ) -> Copied {
        let present = self.present.as_mut().expect("a compaction is in progress");
        present.stage = Stage::Replaced;
        let copied = std::mem::take(&mut present.copied);
        states.take_copied(present.old);
        states.add_copied(present.old, present.state_bytes);
        segment.replace_file(&copied, present.to);
        copied
    }

    /// Completes the compaction, once no crash can bring the old file back.
    pub(crate) fn finish(&mut self, segment: &mut Segment) {
        let open = self.present.take().expect("a compaction is in progress").open;
        if let Some(file) = &mut segment.file {
            file.removed_in.retain(|removed_in| *removed_in >= open);
        }
        self.failures = 0;
    }

    /// Aborts the compaction and removes the copy. After a failure, it is retried later.
    pub(super) fn give_up(&mut self, has_failed: bool, leftovers: &mut Leftovers) {
        let Some(present) = self.present.take() else {
            return;
        };
        if has_failed {
            self.sparse.insert(present.old);
            self.rest();
        }
        leftovers.add_stray(present.new);
    }

    pub(crate) fn rest(&mut self) {
        self.rests = 1 << self.failures.min(REST_DOUBLINGS_MAX);
        self.failures += 1;
    }

    pub(crate) fn is_resting(&self) -> bool {
        self.rests > 0
    }

    pub(crate) fn retry(&mut self) {
        self.rests = self.rests.saturating_sub(1);
    }
}

impl Compaction {
    fn read_next(&self, bytes: u32) -> (FileNumber, Work) {
        let offset = self.from;
        let bytes = bytes.min(self.end - self.from);
        (self.old, Work::Read { offset, bytes })
    }

    /// Copies the records of a slice. Returns the next file operations, or `None` if a record is
    /// damaged.
    fn copy(
        &mut self,
        slice: &[u8],
        segment: &Segment,
        states: &StateLocations,
        first: Sequence,
    ) -> Option<Vec<(FileNumber, Work)>> {
        let start = self.to;
        let mut rest = slice;
        let mut out = Vec::new();
        while let Some(bytes) = record::first(rest) {
            let offset = self.from;
            let bytes = record::verified(bytes, self.salt, offset)?;
            let is_kept = match record::parse(bytes)? {
                Record::Message(message) => {
                    self.commit.next = self.commit.next.max(message.sequence + 1);
                    self.commit.last_time = message.time;
                    let entry = segment.entry(message.sequence);
                    let is_left = entry.is_some_and(|entry| entry.offset == offset);
                    if is_left {
                        let place = start + length(out.len());
                        self.copied.add(offset, place, length(bytes.len()));
                    }
                    is_left
                }
                Record::Removed(removed) => {
                    let removed = self.still_needed(removed, first);
                    if !removed.is_empty() {
                        let mut content = Vec::new();
                        ranges::write(&removed, &mut content);
                        self.append(&mut out, start, |out| {
                            record::write(out, &Record::Removed(&content));
                        });
                    }
                    false
                }
                // Never copy the value of a removed state. The log can forget a removed state
                // between two slices, and the copy would then have the value without its removal,
                // which would resurrect the state.
                Record::PutState { name, .. } | Record::ChangeState { name, .. } => {
                    let latest = states.latest(name).filter(|_| !states.is_removed(name));
                    let is_in_use = latest.is_some_and(|latest| latest <= self.old);
                    self.state_bytes += length(bytes.len()) * u32::from(is_in_use);
                    is_in_use
                }
                Record::RemoveState { name } => states.needs_removal(name, self.old),
                Record::Commit(commit) => {
                    self.commit = commit;
                    false
                }
                Record::ToErase(_) | Record::Erased => false,
            };
            if is_kept {
                self.append(&mut out, start, |out| out.extend_from_slice(bytes));
            }
            rest = rest.get(bytes.len()..)?;
            self.from += length(bytes.len());
        }
        if slice.len() == rest.len() {
            // The next record is longer than a slice.
            let whole = record::u32_at(rest, 0)?;
            let is_possible = whole > length(slice.len()) && whole <= self.end - self.from;
            return is_possible.then(|| vec![self.read_next(whole)]);
        }
        let is_last = self.from == self.end;
        if out.is_empty() && !is_last {
            return Some(vec![self.read_next(self.slice_bytes)]);
        }
        let commit = Commit {
            start,
            ..self.commit
        };
        self.append(&mut out, start, |out| {
            record::write(out, &Record::Commit(commit));
        });
        self.to += length(out.len());
        let offset = start;
        let pieces = vec![Bytes::from(out)];
        let mut works = vec![
            (self.new, Work::Write { offset, pieces }),
            (self.new, Work::Sync),
        ];
        if !is_last {
            works.push(self.read_next(self.slice_bytes));
        }
        Some(works)
    }

    /// Appends a record and its checksum. `out` will be written at offset `start` of the new file.
    fn append(&self, out: &mut Vec<u8>, start: u32, write: impl FnOnce(&mut Vec<u8>)) {
        let place = out.len();
        write(out);
        record::seal(&mut out[place..], self.salt, start + length(place));
    }

    /// Returns the removed sequences, from `first_seq` on, that lie in older segments.
    fn still_needed(&self, removed: &[u8], first: Sequence) -> Vec<RangeInclusive<Sequence>> {
        let mut needed = Vec::new();
        for removed in ranges::read(removed) {
            let begin = self
                .older
                .partition_point(|older| older.end() < removed.start());
            let older = self.older[begin..].iter();
            let older = older.take_while(|older| older.start() <= removed.end());
            needed.extend(older.filter_map(|older| {
                let start = *removed.start().max(older.start()).max(&first);
                let end = *removed.end().min(older.end());
                (start <= end).then_some(start..=end)
            }));
        }
        needed
    }
}
