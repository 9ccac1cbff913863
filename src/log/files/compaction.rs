//! Copies what is left of a closed segment to a smaller file, which then takes its place. *Control
//! path.*
//!
//! One slice of the old file is read, checked and copied at a time, and other streams' work on
//! files goes first. The copy has a number of its own until it is complete and synced. Then it gets
//! the name of the old file, in one step. So a crash leaves the old file or the new one, and
//! perhaps a copy without a use, which the next start removes.
//!
//! What is copied
//! - messages that are left
//! - removals of messages in older segments, as far as those still need them
//! - states of which no later file has a newer value
//!
//! When it is worth it
//! - More than half of the bytes are of removed messages. So each byte that is copied frees one at
//!   least, and the files take twice what is in them.
//! - The gain is [`GAIN_PART`] of a full segment: 64 KiB. A segment shrinks to half each time, so
//!   it is copied ten times at most.
//! - The newest closed segment stays as it is. In a work queue, its messages will go soon.
//! - So does the oldest one until little is left: limits and work queues take messages from there.
//! - When the disk gets full, much less is worth it, and the stream leaves room for the copy.
//!
//! Invariants
//! - The new file takes the old one's place when everything is durable that made records needless.
//! - A damaged record ends the copying: the file stays as it is, for an operator.
//! - Messages that clients have deleted are overwritten before the copying or after it. Blocks of
//!   the disk that no file has any more may still hold them.

use crate::files::indexing::Part;
use crate::files::states::States;
use crate::files::views::Views;
use crate::files::{Files, Purpose};
use crate::format::file_op::{FileNumber, FileResult, Work};
use crate::format::head::{HEAD_BYTES, Head};
use crate::format::ranges;
use crate::format::record::{self, Commit, Record, Salt, length};
use crate::messages::segment::{Copied, Segment};
use crate::messages::segments::Segments;
use crate::{Log, Sequence};
use bytes::Bytes;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;

/// Decides what is copied, one segment at a time.
#[derive(Debug, Default)]
pub(crate) struct Compactor {
    /// Closed segments of which more than half was removed.
    sparse: BTreeSet<FileNumber>,
    present: Option<Box<Compaction>>,
    /// The segment that is being compressed. No other is copied meanwhile.
    pub(crate) packed: Option<FileNumber>,
    /// Copies that have failed, one after the other.
    failures: u32,
    /// After a failure, the work goes on after so many calls of [`crate::Log::retry`].
    rests: u32,
    /// The room on the disk, if that is little.
    scarce_room: Option<u64>,
    /// What new messages must leave of it, while copies make more.
    room_wanted: u64,
}

/// A segment that is being copied.
#[derive(Debug)]
struct Compaction {
    old: FileNumber,
    new: FileNumber,
    salt: Salt,
    /// Where the next slice of the old file begins, and where the last one ends.
    from: u32,
    end: u32,
    /// The length of the new file.
    to: u32,
    copied: Copied,
    /// Bytes of the values of states and their changes that were copied.
    state_bytes: u32,
    /// What the commit records say that were read.
    commit: Commit,
    /// Sequences of older segments of which the old file says what is removed.
    older: Vec<RangeInclusive<Sequence>>,
    /// The last segment at the beginning. Later removals are there, or in a later one.
    open: FileNumber,
    /// The changes that must be durable before the new file takes the old one's place.
    due: u64,
    slice_bytes: u32,
    stage: Stage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Copying,
    Complete,
    /// Reads of the old file wait until the new one has its place.
    Replacing,
    /// The new file has its place, and a crash may still bring the old one back.
    Replaced,
}

/// What has become of a part of the work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Copying {
    /// A slice is copied, and the next one is read.
    Slice,
    Replace,
    SyncNames,
}

/// Parts of a full segment: what a copy must free at least, what is read at once, and the length
/// at which a segment is closed early if most of it was removed.
const GAIN_PART: usize = 1024;
const SLICE_PART: usize = 64;
const EARLY_PART: usize = 8;

/// How much less than the removed messages must be left of the oldest segment.
const OLDEST_FACTOR: u64 = 16;

/// Room on the disk is scarce below this part of what the log holds. Then a copy is worth it if it
/// frees [`SCARCE_GAIN_PART`] of what it writes.
const SCARCE_PART: u64 = 3;
const SCARCE_GAIN_PART: u64 = 8;

/// So much is free at least on a disk that counts as full.
const FULL_DISK_ROOM: u64 = 1 << 20;

/// The rest after a failure is doubled with each further one, so many times at most.
const REST_DOUBLINGS_MAX: u32 = 6;

impl Segment {
    /// Whether a copy of what is left would free enough. What is left must be less than the removed
    /// messages by `factor`.
    fn is_sparse(&self, bytes_max: usize, factor: u64) -> bool {
        let removed = u64::from(self.removed_bytes());
        let gain_min = (bytes_max / GAIN_PART) as u64;
        removed > gain_min && removed > factor * u64::from(self.alive_bytes())
    }

    /// Whether to close it early: then its space comes back sooner.
    pub(crate) fn is_worn(&self, bytes_max: usize) -> bool {
        self.content.end() as usize > bytes_max / EARLY_PART && self.is_sparse(bytes_max, 1)
    }
}

impl Compactor {
    /// Looks whether a segment has become sparse.
    #[inline]
    pub(crate) fn look_at(&mut self, segment: &Segment, bytes_max: usize) {
        if segment.is_sparse(bytes_max, 1) {
            self.sparse.insert(segment.number());
        }
    }

    /// Whether this file is being copied, or was replaced just now.
    pub(crate) fn has(&self, file: FileNumber) -> bool {
        self.packed == Some(file)
            || self
                .present
                .as_ref()
                .is_some_and(|present| present.old == file)
    }

    /// Whether a file of so many bytes may be written beside its segment now.
    pub(crate) fn can_pack(&self, bytes: u32) -> bool {
        let has_room = self.scarce_room.is_none_or(|room| room > u64::from(bytes));
        self.packed.is_none() && self.present.is_none() && !self.is_resting() && has_room
    }

    /// Whether messages of this file cannot be read at the moment.
    pub(crate) fn is_replacing(&self, file: FileNumber) -> bool {
        let present = self.present.as_ref().filter(|present| present.old == file);
        present.is_some_and(|present| present.stage == Stage::Replacing)
    }
}

impl Log {
    /// Says how much room the disk has for new messages.
    pub fn set_disk_room(&mut self, room: u64) {
        let is_scarce = room < self.bytes() / SCARCE_PART;
        if let Some(files) = &mut self.files {
            files.compactor.scarce_room = is_scarce.then_some(room);
        }
    }

    /// The room on the disk that new messages must leave, so that the log can free more.
    #[inline]
    pub fn room_for_copies(&self) -> u64 {
        let compactor = self.files.as_ref().map(|files| &files.compactor);
        let pressed = compactor.filter(|compactor| compactor.scarce_room.is_some());
        pressed.map_or(0, |compactor| compactor.room_wanted)
    }
}

impl Files {
    /// Whether nothing else is to be done to the file of a closed segment.
    pub(crate) fn is_settled(&self, segment: &Segment) -> bool {
        segment.file.as_ref().is_some_and(|file| {
            file.durable == segment.content.end()
                && !self.leftovers.has_tail(file.number)
                && !self.has_erasures(file.number)
                && !self.is_viewed(file.number)
        })
    }

    /// While room is scarce: the segment before `end` whose copy frees most for what it writes.
    fn sparsest(&self, segments: &Segments, end: usize, bytes_max: usize) -> Option<usize> {
        let room = self.compactor.scarce_room? + FULL_DISK_ROOM;
        let gains = segments
            .range(..end)
            .enumerate()
            .filter_map(|(index, segment)| {
                let removed = u64::from(segment.removed_bytes());
                let alive = u64::from(segment.alive_bytes());
                // Limits and work queues empty the oldest one by themselves.
                let part = if index == 0 { 1 } else { SCARCE_GAIN_PART };
                let is_worth = removed > (bytes_max / GAIN_PART) as u64 && removed * part > alive;
                let can_begin = (1..=room).contains(&alive) && self.is_settled(segment);
                (is_worth && can_begin).then(|| ((removed << 16) / alive, index))
            });
        gains.max().map(|(_, index)| index)
    }

    /// Goes on with the copy of a segment, or begins one.
    pub(crate) fn compact(&mut self, segments: &Segments, bytes_max: usize) {
        let compactor = &self.compactor;
        if compactor.sparse.is_empty()
            && compactor.present.is_none()
            && compactor.scarce_room.is_none()
        {
            return;
        }
        let is_working = |purpose: &Purpose| matches!(purpose, Purpose::Copy(_));
        if self.orders.purposes().any(is_working) {
            return;
        }
        if let Some(present) = &self.compactor.present
            && present.stage == Stage::Complete
            && self.is_viewed(present.old)
        {
            // The copy may lack a message that a view keeps.
            self.compactor.sparse.insert(present.old);
            return self.give_up(false);
        }
        let (durable, is_resting) = (self.waves.durable(), self.compactor.is_resting());
        let Some(present) = &mut self.compactor.present else {
            return self.begin_compaction(segments, bytes_max);
        };
        let (old, new) = (present.old, present.new);
        match present.stage {
            Stage::Copying => {}
            Stage::Complete | Stage::Replacing if durable >= present.due => {
                present.stage = Stage::Replacing;
                let is_read =
                    |purpose: &Purpose| matches!(purpose, Purpose::Read(file, _) if *file == old);
                if !self.orders.purposes().any(is_read) {
                    let works = vec![(old, Work::Replace { by: new })];
                    self.orders.add(Purpose::Copy(Copying::Replace), works);
                }
            }
            Stage::Complete | Stage::Replacing => {}
            Stage::Replaced if !is_resting => {
                let works = vec![(old, Work::SyncDirectory)];
                self.orders.add(Purpose::Copy(Copying::SyncNames), works);
            }
            Stage::Replaced => {}
        }
    }

    fn begin_compaction(&mut self, segments: &Segments, bytes_max: usize) {
        self.compactor.room_wanted = 0;
        if self.compactor.is_resting()
            || self.checkpoints.is_pending()
            || self.compactor.packed.is_some()
        {
            return;
        }
        // Not the last segment, and not the last closed one.
        let Some(newest) = segments.len().checked_sub(2) else {
            return;
        };
        let is_followed = segments.iter().skip(newest).all(|segment| {
            let file = segment.file.as_ref();
            file.is_some_and(|file| file.durable > HEAD_BYTES)
        });
        if !is_followed {
            return;
        }
        let oldest = segments.oldest();
        let mut are_dense = Vec::new();
        let mut sparse = self.compactor.sparse.range(..segments[newest].number());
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
            let can_begin = self.is_settled(segment) && segment.is_sparse(bytes_max, factor);
            can_begin.then_some(index)
        });
        for number in are_dense {
            self.compactor.sparse.remove(&number);
        }
        let Some(index) = index.or_else(|| self.sparsest(segments, newest, bytes_max)) else {
            return;
        };
        self.compactor.room_wanted = segments[index].content.end().into();
        let Some(file) = &segments[index].file else {
            return;
        };
        let (old, salt) = (file.number, file.salt);
        if segments[index].is_evicted() {
            return self.index.want(old, Part::Whole);
        }
        self.compactor.sparse.remove(&old);
        let rests_on_old = |index: &usize| {
            let file = segments[*index].file.as_ref();
            file.is_some_and(|file| file.removed_in.contains(&old))
        };
        let older = (0..index).filter(rests_on_old);
        let older = older.map(|older| segments[older].base..=segments[older + 1].base - 1);
        let head = Head {
            stream: self.orders.directory.number,
            number: old,
            salt,
            base: segments[index].base,
            // The commit records have the times.
            last_time: 0,
            previous: segments.previous_of(index),
            is_copy: true,
        };
        let new = self.next_number();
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
        // The head first: it tells a recovery what the file is. Its name is durable before it
        // replaces another one, or a crash could leave neither.
        let works = vec![
            (new, Work::Make),
            (new, Work::SyncDirectory),
            (new, Work::Write { offset: 0, pieces }),
            (new, Work::Sync),
            compaction.read_next(compaction.slice_bytes),
        ];
        self.orders.add(Purpose::Copy(Copying::Slice), works);
        self.compactor.present = Some(Box::new(compaction));
    }

    /// A part of the work is done. `changes` and `first` are the log's.
    pub(crate) fn finish_copying(
        &mut self,
        segments: &mut Segments,
        views: &mut Views,
        part: Copying,
        result: FileResult,
        changes: u64,
        first: Sequence,
    ) {
        let present = self.compactor.present.as_mut().expect("its work was out");
        let Some(index) = segments.with_file(present.old) else {
            return self.give_up(false);
        };
        match (part, result) {
            // A checkpoint tells a copy from its file by the length.
            (Copying::Slice, Ok(_)) if present.to >= present.end => {
                segments[index].keep_file();
                self.give_up(false);
            }
            (Copying::Slice, Ok(_)) if present.from >= present.end => {
                present.stage = Stage::Complete;
            }
            (Copying::Slice, Ok(_)) if present.from == HEAD_BYTES && segments[index].has_lost() => {
                segments[index].keep_file();
                self.give_up(false);
            }
            (Copying::Slice, Ok(bytes)) if segments[index].alive() > 0 => {
                present.due = changes;
                match present.copy(&bytes, &segments[index], &self.states, first) {
                    Some(works) => self.orders.add(Purpose::Copy(Copying::Slice), works),
                    None => {
                        segments[index].keep_file();
                        self.give_up(false);
                    }
                }
            }
            (Copying::Slice, Ok(_)) => self.give_up(false),
            (Copying::Slice | Copying::Replace, Err(_)) => self.give_up(true),
            (Copying::Replace, Ok(_)) => {
                present.stage = Stage::Replaced;
                let copied = std::mem::take(&mut present.copied);
                self.states.take_copied(present.old);
                self.states.add_copied(present.old, present.state_bytes);
                self.erasures.file_is_replaced(present.old, &copied);
                views.file_is_replaced(present.old, &copied);
                self.cache.forget(|number| number == present.old);
                segments[index].replace_file(&copied, present.to);
                self.index.write_later(present.old);
                self.packer.look_again(present.old);
                self.index.recount(&mut segments[index]);
            }
            (Copying::SyncNames, Ok(_)) => {
                if let Some(file) = &mut segments[index].file {
                    let open = present.open;
                    file.removed_in.retain(|removed_in| *removed_in >= open);
                }
                self.compactor.present = None;
                self.compactor.failures = 0;
            }
            (Copying::SyncNames, Err(_)) => self.compactor.rest(),
        }
    }

    /// Removes the copy. After a failure, it is tried again later.
    fn give_up(&mut self, has_failed: bool) {
        let Some(present) = self.compactor.present.take() else {
            return;
        };
        if has_failed {
            self.compactor.sparse.insert(present.old);
            self.compactor.rest();
        }
        self.leftovers.add_stray(present.new);
    }
}

impl Compactor {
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
        let (offset, bytes) = (self.from, bytes.min(self.end - self.from));
        (self.old, Work::Read { offset, bytes })
    }

    /// Copies the records of a slice. Returns what is to be done next; `None` if a record is
    /// damaged.
    fn copy(
        &mut self,
        slice: &[u8],
        segment: &Segment,
        states: &States,
        first: Sequence,
    ) -> Option<Vec<(FileNumber, Work)>> {
        let (start, mut rest) = (self.to, slice);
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
                // The log can forget a removed state between two slices. If its value were copied
                // before that, the copy would lack the removal, and bring the state back.
                Record::PutState { name, .. } | Record::ChangeState { name, .. } => {
                    let latest = states.latest(name).filter(|_| !states.is_removed(name));
                    let is_in_use = latest.is_some_and(|latest| latest <= self.old);
                    self.state_bytes += length(bytes.len()) * u32::from(is_in_use);
                    is_in_use
                }
                Record::RemoveState { name } => {
                    states.latest(name).is_some_and(|latest| latest <= self.old)
                }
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
            // One record is longer than a slice.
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
        let (offset, pieces) = (start, vec![Bytes::from(out)]);
        let mut works = vec![
            (self.new, Work::Write { offset, pieces }),
            (self.new, Work::Sync),
        ];
        if !is_last {
            works.push(self.read_next(self.slice_bytes));
        }
        Some(works)
    }

    /// Adds a record with its checksum. `out` will stand at `start` of the new file.
    fn append(&self, out: &mut Vec<u8>, start: u32, write: impl FnOnce(&mut Vec<u8>)) {
        let place = out.len();
        write(out);
        record::seal(&mut out[place..], self.salt, start + length(place));
    }

    /// The removed sequences that older segments have, from `first` on.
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
