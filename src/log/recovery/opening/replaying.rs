//! Replays the records of each segment into the log. *Control path.*

use super::{File, Opening, Phase, READ_BYTES, Step};
use crate::Sequence;
use crate::format::file_op::{FileError, FileNumber, FileResult, Work};
use crate::format::head::{HEAD_BYTES, Head};
use crate::format::manifest::{self, Manifest};
use crate::format::ranges;
use crate::format::record::{Record, Salt, length, parse};
use crate::format::scan::{Scan, salt_at_end};
use crate::log::Log;
use crate::log::dropping::Forgotten;
use crate::messages::segment::{Segment, SegmentFile};
use crate::report::FileOffset;
use bytes::Bytes;
use std::collections::VecDeque;
use std::ops::{Range, RangeInclusive};

/// The records of one segment that remain to be replayed.
#[derive(Debug)]
pub(super) struct Records {
    pub(super) scan: Scan,
    /// Valid records that were found.
    found: VecDeque<Range<usize>>,
    /// Messages to overwrite.
    to_erase: VecDeque<RangeInclusive<Sequence>>,
    /// Messages to remove.
    removed: VecDeque<RangeInclusive<Sequence>>,
    /// Everything before this offset has been replayed.
    done: usize,
}

/// Records replayed per call, which takes about 100 µs.
const SLICE: usize = 512;

impl Opening {
    pub(super) fn begin_records(&mut self, results: Vec<FileResult>, asked: u32) -> Step {
        let Some(file) = self.files.pop_front() else {
            return self.read_next();
        };
        let mut data = Bytes::new();
        // The first results may belong to removals or quarantines, which carry no bytes.
        for result in results {
            match result {
                Ok(bytes) => data = bytes,
                Err(error) => return Step::Failed(error),
            }
        }
        // An unfinished compaction copy has the same salt as its segment.
        let is_new = |salt: &Salt| {
            let segments = self.log.iter().flat_map(|log| log.messages.segments.iter());
            let mut files = segments.filter_map(|segment| segment.file.as_ref());
            files.all(|file| file.salt != *salt)
        };
        let found = || salt_at_end(&data).filter(|salt| file.is_headless_end && is_new(salt));
        let Some(salt) = file.salt.or_else(found) else {
            // The salt is unknown: a crash came before the file's first batch was durable, its
            // header is lost, or the file does not belong to the log.
            if data.iter().all(|byte| *byte == 0) {
                self.order(file.number, Work::Remove, false);
            } else if self.resumed_bytes.is_some() {
                return self.start_over();
            } else {
                self.order(file.number, Work::Quarantine, false);
                self.report.quarantined.push(file.number);
            }
            return self.read_next();
        };
        if file.is_headless_end && self.log.is_some() && file.number > self.headless_end {
            return self.start_over_before(file.number);
        }
        let start = file.resumed.unwrap_or(HEAD_BYTES);
        let mut scan = Scan::new(file.read_from(), start, file.bytes, salt, file.known)
            .followed(file.is_followed)
            .durable_up_to(file.least);
        scan.feed(&data, asked);
        if file.resumed.is_none() {
            self.begin_segment(&file, salt);
        } else {
            let end = self
                .log
                .as_ref()
                .map(|log| (log.messages.next, log.messages.last_time));
            let commit = scan.commit_before();
            if commit.map(|commit| (commit.next, commit.last_time)) != end {
                return self.start_over();
            }
        }
        self.phase = Phase::Records(Records {
            scan,
            found: VecDeque::new(),
            to_erase: VecDeque::new(),
            removed: VecDeque::new(),
            done: start as usize,
        });
        Step::More
    }

    /// Starts over because a headerless file turned out to be a segment. Its predecessor was read
    /// as the last segment, in which a damaged batch looks torn.
    fn start_over_before(&mut self, headless_end: FileNumber) -> Step {
        let quarantined = std::mem::take(&mut self.report.quarantined);
        let step = self.start_over();
        self.headless_end = headless_end;
        self.report.quarantined = quarantined;
        step
    }

    fn begin_segment(&mut self, file: &File, salt: Salt) {
        let next = self
            .log
            .as_ref()
            .map_or(self.first, |log| log.messages.next);
        self.starts.push((file.number, next));
        // The header's base may count skipped sequences that never became durable, so it is
        // normally ignored. But if earlier files are missing or damaged, the header is the only
        // source of the sequence.
        let before = self
            .log
            .as_ref()
            .and_then(|log| log.messages.segments.back())
            .map(Segment::number);
        let follows = |head: &Head| head.previous.map(|previous| previous.number) == before;
        let is_next = self.damage.is_none()
            && before.is_some()
            && file.head.is_some_and(|head| follows(&head));
        let base = file
            .head
            .filter(|_| !is_next)
            .map_or(next, |head| head.base.max(next));
        if base > next {
            self.next_before_head.get_or_insert(next);
        }
        let mut segment_file = SegmentFile::new(file.number, salt);
        segment_file.has_leftovers = file.known.is_some_and(|known| known < file.bytes);
        segment_file.former_length = (file.least > file.bytes).then_some(file.least);
        match &mut self.log {
            Some(log) => {
                log.messages
                    .segments
                    .push_back(Segment::new(base, Some(segment_file)));
                log.messages.next = base;
            }
            None => self.log = Some(self.new_log(base, Some(segment_file))),
        }
        if let (Some(log), Some(head)) = (&mut self.log, file.head) {
            log.messages.last_time = head.last_time;
        }
        self.is_copy = file.head.is_some_and(|head| head.is_copy);
        self.is_damaged = file.head.is_none();
        self.headless
            .extend(self.is_damaged.then_some((file.number, None)));
    }

    /// Replays one slice of records.
    pub(super) fn replay_records(&mut self, mut records: Records) -> Step {
        for _ in 0..SLICE {
            if let Some(range) = records.to_erase.front_mut() {
                let log = self.log.as_mut().expect("the log exists once a segment's replay has started");
                match erase_again(log, range) {
                    Forgotten::All => drop(records.to_erase.pop_front()),
                    Forgotten::More => {}
                    Forgotten::Waiting => break,
                }
            } else if let Some(range) = records.removed.front_mut() {
                let Some(log) = &mut self.log else {
                    return Step::Failed(FileError::Failed);
                };
                match log.forget_some(range) {
                    Forgotten::All => drop(records.removed.pop_front()),
                    Forgotten::More | Forgotten::Waiting => break,
                }
            } else if let Some(range) = records.found.front_mut() {
                if range.start == range.end {
                    records.found.pop_front();
                    continue;
                }
                if range.start > records.done {
                    self.note_damage(&records.scan, records.done..range.start);
                }
                let offset = range.start;
                let record = records.scan.record(range.start);
                let bytes = record.map_or(range.end - range.start, <[u8]>::len);
                range.start += bytes;
                records.done = range.start;
                if let Some(record) = record.and_then(parse) {
                    if let Record::ToErase(all) = record {
                        for range in ranges::read(all) {
                            self.torn_erasures.record_erase_request(&range);
                            records.to_erase.push_back(range);
                        }
                    }
                    self.replay_record(&record, offset, bytes, &mut records.removed);
                }
            } else if let Some(found) = records.scan.next_batch() {
                records.found.extend(found);
                self.phase = Phase::Records(records);
                return Step::More;
            } else if !records.scan.unread().is_empty() {
                let unread = records.scan.unread();
                let bytes = READ_BYTES.min(unread.end - unread.start);
                self.read(FileNumber(self.place(0).0), unread.start, bytes);
                self.phase = Phase::MoreRecords(records, bytes);
                return Step::More;
            } else {
                if records.scan.end() as usize > records.done || records.scan.is_cut {
                    self.note_damage(&records.scan, records.done..records.scan.end() as usize);
                }
                if records.scan.is_cut {
                    self.doubts.gaps.push(self.place(records.done));
                }
                let segment = self
                    .log
                    .as_ref()
                    .and_then(|log| log.messages.segments.back());
                self.is_damaged |= records.scan.damaged > 0;
                if self.is_damaged && self.resumed_bytes.is_some() {
                    return self.start_over();
                }
                if let Some(segment) = segment.filter(|_| self.is_damaged) {
                    // If no record is damaged, the damage is in the header.
                    let bytes = Some(records.scan.damaged as u64).filter(|bytes| *bytes > 0);
                    let bytes = bytes.unwrap_or_else(|| HEAD_BYTES.into());
                    self.report.damaged.push((segment.number(), bytes));
                }
                self.end_segment(&records.scan);
                self.evict_older();
                return self.read_next();
            }
        }
        self.phase = Phase::Records(records);
        Step::More
    }

    fn replay_record(
        &mut self,
        record: &Record<'_>,
        offset: usize,
        bytes: usize,
        removed: &mut VecDeque<RangeInclusive<Sequence>>,
    ) {
        match record {
            Record::Message(message) => self.confirm_head(message.sequence),
            Record::Commit(commit) => self.confirm_head(commit.next),
            _ => {}
        }
        let place = self.place(offset);
        if let Record::ChangeState { name, change } = *record
            && name == manifest::NAME
        {
            self.doubts.forget(name);
            let manifest = Manifest::from_bytes(FileNumber(place.0), change);
            self.manifest = manifest.map(|manifest| (manifest, place));
            return;
        }
        self.doubts.note(record, place);
        let Some(log) = &mut self.log else {
            return;
        };
        let number = log
            .messages
            .segments
            .back()
            .map_or(FileNumber(0), Segment::number);
        if self.is_copy
            && !matches!(record, Record::Message(_))
            && let Some(file) = log
                .messages
                .segments
                .back_mut()
                .and_then(|last| last.file.as_mut())
        {
            file.other_bytes += length(bytes);
        }
        if let Some(files) = &mut log.files {
            files.states.note(record, number);
            if self.is_copy
                && matches!(record, Record::PutState { .. } | Record::ChangeState { .. })
            {
                files.states.add_copied(number, length(bytes));
            }
        }
        match record {
            Record::Message(message) => {
                if let Some(from) = self.damage.take() {
                    self.report.add_lost(from, message.sequence);
                    self.holes.close(from..message.sequence);
                    self.torn_erasures.end_damage(message.sequence);
                }
                self.report.misplaced += u64::from(message.sequence < log.messages.next);
                log.messages.restore(message, length(offset), bytes);
            }
            Record::Removed(ranges) | Record::ToErase(ranges) => {
                let ranges: Vec<_> = ranges::read(ranges).collect();
                log.messages.segments.note_removed(&ranges);
                for range in &ranges {
                    self.report.remove_lost(range);
                }
                removed.extend(ranges);
            }
            Record::PutState { name, value } => {
                let state = self.states.entry((*name).into()).or_default();
                state.value = value.to_vec();
                state.changes.clear();
            }
            Record::ChangeState { name, change } => {
                // Ignore a change without a value. The changes of a removed state may outlive the
                // files that held its value and its removal.
                if let Some(state) = self.states.get_mut(*name) {
                    state.changes.push(change.to_vec());
                }
            }
            Record::RemoveState { name } => {
                self.states.remove(*name);
                if let Some(files) = &mut log.files {
                    files.states.removal_is_durable(name);
                }
            }
            Record::Erased => {}
            Record::Commit(commit) => {
                if let Some(from) = self.damage.take() {
                    self.report.add_lost(from, commit.next);
                    self.holes.close(from..commit.next);
                    self.torn_erasures.end_damage(commit.next);
                }
                log.messages.next = log.messages.next.max(commit.next);
                log.messages.last_time = commit.last_time;
                self.first_alive = commit.first;
                self.last_commit = Some(*commit);
                self.last_written = number;
            }
        }
    }

    /// Lets the first record with a sequence override the segment's header. A header may count
    /// sequences that only a torn first batch skipped, in which case the log continued below them.
    fn confirm_head(&mut self, sequence: Sequence) {
        if self.is_damaged
            && let Some((file, _)) = self.starts.last()
            && let Some(first) = self.headless.get_mut(file)
        {
            first.get_or_insert(sequence);
        }
        let (Some(least), Some(log)) = (self.next_before_head.take(), &mut self.log) else {
            return;
        };
        let next = sequence.max(least);
        if next >= log.messages.next {
            return;
        }
        log.messages.next = next;
        let segments = log.messages.segments.iter_mut().rev();
        for segment in segments.take_while(|segment| segment.base > next) {
            segment.base = next;
        }
        if self.damage.is_some_and(|from| from > next) {
            self.damage = Some(least);
        }
    }

    /// Pairs `offset` with the current segment's file number.
    fn place(&self, offset: usize) -> FileOffset {
        let file = self.starts.last().map_or(0, |(file, _)| file.0);
        (file, length(offset))
    }

    fn note_damage(&mut self, scan: &Scan, bytes: Range<usize>) {
        let place = self.place(bytes.start);
        let bytes = scan.bytes(bytes);
        let casualty = self.doubts.note_damage(bytes, scan.salt(), place);
        let range = place.1..place.1 + length(bytes.len());
        self.holes.add(FileNumber(place.0), range, casualty);
        let next = self.log.as_ref().map(|log| log.messages.next);
        self.damage = self.damage.or(next);
        if let Some(next) = self.damage {
            self.torn_erasures.note_damage(bytes, place, next);
        }
    }

    fn end_segment(&mut self, scan: &Scan) {
        if let Some(segment) = self
            .log
            .as_mut()
            .and_then(|log| log.messages.segments.back_mut())
        {
            segment.ends_at(scan.end());
            // A crash may have brought back preallocated space, and the header that recorded the
            // segment's length may be gone.
            if let Some(file) = segment.file.as_mut().filter(|_| !self.is_damaged) {
                file.allocated = file.allocated.max(scan.closed_bytes());
            }
        }
        let start = self.last_commit.take().map_or(0, |commit| commit.start);
        let is_inside = start > HEAD_BYTES && start < scan.end();
        // An unsynced batch can name an offset before the checkpoint, up to which everything is
        // durable.
        let start = if is_inside {
            start.max(scan.first_held())
        } else {
            0
        };
        let batch = scan.from(start as usize);
        self.last_batch = (start, Bytes::copy_from_slice(batch));
    }
}

/// Resumes an interrupted erasure: schedules the first message in `range` that is still readable to
/// be overwritten, and advances the range past it.
fn erase_again(log: &mut Log, range: &mut RangeInclusive<Sequence>) -> Forgotten {
    let Some(sequence) = log.first_in(*range.start(), *range.end()) else {
        return Forgotten::All;
    };
    if !log.is_indexed(sequence) {
        return Forgotten::Waiting;
    }
    let files = log.files.as_mut().expect("the log uses file storage");
    if let Some(place) = log.messages.segments.place_of(sequence) {
        files.eraser.add_recorded(place, 0);
    }
    *range = sequence + 1..=*range.end();
    Forgotten::More
}
