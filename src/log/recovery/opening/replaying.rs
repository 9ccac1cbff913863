//! Replays the records of each segment into the log. *Control path.*

use super::{LogOpener, OpenStep, PendingSegment, Phase, READ_BYTES};
use crate::Sequence;
use crate::format::file_op::{FileError, FileNumber, FileOpKind, FileResult};
use crate::format::head::{HEAD_BYTES, SegmentHeader};
use crate::format::manifest::{self, Manifest};
use crate::format::ranges;
use crate::format::record::{Record, Salt, length, parse};
use crate::format::scan::{SegmentScan, salt_at_end};
use crate::log::Log;
use crate::log::dropping::RemovalProgress;
use crate::messages::segment::{Segment, SegmentFile};
use crate::report::FileOffset;
use bytes::Bytes;
use std::collections::VecDeque;
use std::ops::{Range, RangeInclusive};

/// The records of one segment that remain to be replayed.
#[derive(Debug)]
pub(super) struct SegmentReplay {
    pub(super) scan: SegmentScan,
    /// Valid records that were found.
    valid_ranges: VecDeque<Range<usize>>,
    /// Messages to overwrite.
    to_erase: VecDeque<RangeInclusive<Sequence>>,
    /// Messages to remove.
    removed: VecDeque<RangeInclusive<Sequence>>,
    /// Everything before this offset has been replayed.
    replayed_up_to: usize,
}

/// Records replayed per call, which takes about 100 µs.
const RECORDS_PER_SLICE: usize = 512;

impl LogOpener {
    pub(super) fn start_replay(&mut self, results: Vec<FileResult>, requested: u32) -> OpenStep {
        let Some(file) = self.pending_segments.pop_front() else {
            return self.read_next();
        };
        let mut data = Bytes::new();
        // The first results may belong to removals or quarantines, which carry no bytes.
        for result in results {
            match result {
                Ok(bytes) => data = bytes,
                Err(error) => return OpenStep::Failed(error),
            }
        }
        // An unfinished compaction copy has the same salt as its segment.
        let is_unique = |salt: &Salt| {
            let segments = self.log.iter().flat_map(|log| log.messages.segments.iter());
            let mut files = segments.filter_map(|segment| segment.file.as_ref());
            files.all(|file| file.salt != *salt)
        };
        let recovered_salt =
            || salt_at_end(&data).filter(|salt| file.is_headerless_end && is_unique(salt));
        let Some(salt) = file.salt.or_else(recovered_salt) else {
            // The salt is unknown: a crash came before the file's first batch was durable, its
            // header is lost, or the file does not belong to the log.
            if data.iter().all(|byte| *byte == 0) {
                self.submit(file.number, FileOpKind::Remove, false);
            } else if self.checkpoint_bytes.is_some() {
                return self.restart_without_checkpoint();
            } else {
                self.submit(file.number, FileOpKind::Quarantine, false);
                self.report.quarantined.push(file.number);
            }
            return self.read_next();
        };
        if file.is_headerless_end && self.log.is_some() && file.number > self.headerless_end {
            return self.start_over_before(file.number);
        }
        let start = file.checkpoint_end.unwrap_or(HEAD_BYTES);
        let mut scan =
            SegmentScan::new(file.read_from(), start, file.bytes, salt, file.known_length)
                .with_successor(file.has_successor)
                .durable_up_to(file.min_length);
        scan.feed(&data, requested);
        if file.checkpoint_end.is_none() {
            self.begin_segment(&file, salt);
        } else {
            let end = self
                .log
                .as_ref()
                .map(|log| (log.messages.next, log.messages.last_time));
            let commit = scan.commit_before();
            if commit.map(|commit| (commit.next, commit.last_time)) != end {
                return self.restart_without_checkpoint();
            }
        }
        self.phase = Phase::Records(SegmentReplay {
            scan,
            valid_ranges: VecDeque::new(),
            to_erase: VecDeque::new(),
            removed: VecDeque::new(),
            replayed_up_to: start as usize,
        });
        OpenStep::More
    }

    /// Starts over because a headerless file turned out to be a segment. Its predecessor was read
    /// as the last segment, in which a damaged batch looks torn.
    fn start_over_before(&mut self, headerless_end: FileNumber) -> OpenStep {
        let quarantined = std::mem::take(&mut self.report.quarantined);
        let step = self.restart_without_checkpoint();
        self.headerless_end = headerless_end;
        self.report.quarantined = quarantined;
        step
    }

    fn begin_segment(&mut self, file: &PendingSegment, salt: Salt) {
        let next = self
            .log
            .as_ref()
            .map_or(self.first_seq, |log| log.messages.next);
        self.segment_starts.push((file.number, next));
        // The header's base may count skipped sequences that never became durable, so it is
        // normally ignored. But if earlier files are missing or damaged, the header is the only
        // source of the sequence.
        let previous_file = self
            .log
            .as_ref()
            .and_then(|log| log.messages.segments.back())
            .map(Segment::number);
        let names_previous = |header: &SegmentHeader| {
            header.previous.map(|previous| previous.number) == previous_file
        };
        let follows_previous = self.damage_start.is_none()
            && previous_file.is_some()
            && file.header.is_some_and(|header| names_previous(&header));
        let base = file
            .header
            .filter(|_| !follows_previous)
            .map_or(next, |header| header.base.max(next));
        if base > next {
            self.next_before_header.get_or_insert(next);
        }
        let mut segment_file = SegmentFile::new(file.number, salt);
        segment_file.has_leftovers = file
            .known_length
            .is_some_and(|known_length| known_length < file.bytes);
        segment_file.former_length = (file.min_length > file.bytes).then_some(file.min_length);
        match &mut self.log {
            Some(log) => {
                log.messages
                    .segments
                    .push_back(Segment::new(base, Some(segment_file)));
                log.messages.next = base;
            }
            None => self.log = Some(self.new_log(base, Some(segment_file))),
        }
        if let (Some(log), Some(header)) = (&mut self.log, file.header) {
            log.messages.last_time = header.last_time;
        }
        self.is_compacted = file.header.is_some_and(|header| header.is_compacted);
        self.is_damaged = file.header.is_none();
        self.headerless
            .extend(self.is_damaged.then_some((file.number, None)));
    }

    /// Replays one slice of records.
    pub(super) fn replay_records(&mut self, mut replay: SegmentReplay) -> OpenStep {
        for _ in 0..RECORDS_PER_SLICE {
            if let Some(range) = replay.to_erase.front_mut() {
                let log = self
                    .log
                    .as_mut()
                    .expect("the log exists once a segment's replay has started");
                match resume_erasure(log, range) {
                    RemovalProgress::Done => drop(replay.to_erase.pop_front()),
                    RemovalProgress::More => {}
                    RemovalProgress::Waiting => break,
                }
            } else if let Some(range) = replay.removed.front_mut() {
                let Some(log) = &mut self.log else {
                    return OpenStep::Failed(FileError::Failed);
                };
                match log.unindex_some(range) {
                    RemovalProgress::Done => drop(replay.removed.pop_front()),
                    RemovalProgress::More | RemovalProgress::Waiting => break,
                }
            } else if let Some(removal) = self.suspect_states.corrected_removals.pop() {
                if let Some(record) = parse(&removal) {
                    let offset = replay.replayed_up_to;
                    self.replay_record(&record, offset, removal.len(), &mut replay.removed);
                }
            } else if let Some(range) = replay.valid_ranges.front_mut() {
                if range.start == range.end {
                    replay.valid_ranges.pop_front();
                    continue;
                }
                if range.start > replay.replayed_up_to {
                    self.record_damage(&replay.scan, replay.replayed_up_to..range.start);
                }
                let offset = range.start;
                let record = replay.scan.record(range.start);
                let bytes = record.map_or(range.end - range.start, <[u8]>::len);
                range.start += bytes;
                replay.replayed_up_to = range.start;
                if let Some(record) = record.and_then(parse) {
                    if let Record::ToErase(encoded) = record {
                        for range in ranges::read(encoded) {
                            self.torn_erasures.record_erase_request(&range);
                            replay.to_erase.push_back(range);
                        }
                    }
                    self.replay_record(&record, offset, bytes, &mut replay.removed);
                }
            } else if let Some(found) = replay.scan.next_batch() {
                replay.valid_ranges.extend(found);
                self.phase = Phase::Records(replay);
                return OpenStep::More;
            } else if !replay.scan.unread().is_empty() {
                let unread = replay.scan.unread();
                let bytes = READ_BYTES.min(unread.end - unread.start);
                self.read(FileNumber(self.location_of(0).0), unread.start, bytes);
                self.phase = Phase::MoreRecords(replay, bytes);
                return OpenStep::More;
            } else {
                if replay.scan.end() as usize > replay.replayed_up_to || replay.scan.is_truncated {
                    self.record_damage(
                        &replay.scan,
                        replay.replayed_up_to..replay.scan.end() as usize,
                    );
                }
                // Replay the removals in that damage before the segment is finished.
                if !self.suspect_states.corrected_removals.is_empty() {
                    replay.replayed_up_to = replay.scan.end() as usize;
                    continue;
                }
                if replay.scan.is_truncated {
                    self.suspect_states
                        .gaps
                        .push(self.location_of(replay.replayed_up_to));
                }
                let segment = self
                    .log
                    .as_ref()
                    .and_then(|log| log.messages.segments.back());
                self.is_damaged |= replay.scan.damaged_bytes > 0;
                if self.is_damaged && self.checkpoint_bytes.is_some() {
                    return self.restart_without_checkpoint();
                }
                if let Some(segment) = segment.filter(|_| self.is_damaged) {
                    // If no record is damaged, the damage is in the header.
                    let bytes = Some(replay.scan.damaged_bytes as u64).filter(|bytes| *bytes > 0);
                    let bytes = bytes.unwrap_or_else(|| HEAD_BYTES.into());
                    self.report.damaged.push((segment.number(), bytes));
                }
                self.finish_segment(&replay.scan);
                self.evict_older();
                return self.read_next();
            }
        }
        self.phase = Phase::Records(replay);
        OpenStep::More
    }

    fn replay_record(
        &mut self,
        record: &Record<'_>,
        offset: usize,
        bytes: usize,
        removed: &mut VecDeque<RangeInclusive<Sequence>>,
    ) {
        match record {
            Record::Message(message) => self.confirm_header(message.sequence),
            Record::Commit(commit) => self.confirm_header(commit.next),
            _ => {}
        }
        let location = self.location_of(offset);
        if let Record::ChangeState { name, change } = *record
            && name == manifest::NAME
        {
            self.suspect_states.clear(name);
            let manifest = Manifest::from_bytes(FileNumber(location.0), change);
            self.manifest = manifest.map(|manifest| (manifest, location));
            return;
        }
        self.suspect_states.track_record(record, location);
        let Some(log) = &mut self.log else {
            return;
        };
        let number = log
            .messages
            .segments
            .back()
            .map_or(FileNumber(0), Segment::number);
        if self.is_compacted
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
            files.states.track_record(record, number);
            if self.is_compacted
                && matches!(record, Record::PutState { .. } | Record::ChangeState { .. })
            {
                files.states.add_compacted_bytes(number, length(bytes));
            }
        }
        match record {
            Record::Message(message) => {
                if let Some(from) = self.damage_start.take() {
                    self.report.add_lost(from, message.sequence);
                    self.holes.resolve_sequences(from..message.sequence);
                    self.torn_erasures.end_damage(message.sequence);
                }
                self.report.duplicate_records += u64::from(message.sequence < log.messages.next);
                log.messages.restore(message, length(offset), bytes);
            }
            Record::Removed(ranges) | Record::ToErase(ranges) => {
                let ranges: Vec<_> = ranges::read(ranges).collect();
                log.messages.segments.record_removal_location(&ranges);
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
                    files.states.handle_removal_durable(name);
                }
            }
            Record::Erased => {}
            Record::Commit(commit) => {
                if let Some(from) = self.damage_start.take() {
                    self.report.add_lost(from, commit.next);
                    self.holes.resolve_sequences(from..commit.next);
                    self.torn_erasures.end_damage(commit.next);
                }
                log.messages.next = log.messages.next.max(commit.next);
                log.messages.last_time = commit.last_time;
                self.first_alive = commit.first;
                self.last_commit = Some(*commit);
                self.last_commit_end = (location.0, length(offset + bytes));
                self.last_written = number;
            }
        }
    }

    /// Lets the first record with a sequence override the segment's header. A header may count
    /// sequences that only a torn first batch skipped, in which case the log continued below them.
    fn confirm_header(&mut self, sequence: Sequence) {
        if self.is_damaged
            && let Some((file, _)) = self.segment_starts.last()
            && let Some(first) = self.headerless.get_mut(file)
        {
            first.get_or_insert(sequence);
        }
        let (Some(min_next), Some(log)) = (self.next_before_header.take(), &mut self.log) else {
            return;
        };
        let next = sequence.max(min_next);
        if next >= log.messages.next {
            return;
        }
        log.messages.next = next;
        let segments = log.messages.segments.iter_mut().rev();
        for segment in segments.take_while(|segment| segment.base > next) {
            segment.base = next;
        }
        if self.damage_start.is_some_and(|from| from > next) {
            self.damage_start = Some(min_next);
        }
    }

    /// Pairs `offset` with the current segment's file number.
    fn location_of(&self, offset: usize) -> FileOffset {
        let file = self.segment_starts.last().map_or(0, |(file, _)| file.0);
        (file, length(offset))
    }

    fn record_damage(&mut self, scan: &SegmentScan, bytes: Range<usize>) {
        let location = self.location_of(bytes.start);
        let bytes = scan.bytes(bytes);
        let kind = self
            .suspect_states
            .record_damage(bytes, scan.salt(), location);
        let range = location.1..location.1 + length(bytes.len());
        self.holes.add(FileNumber(location.0), range, kind);
        let next = self.log.as_ref().map(|log| log.messages.next);
        self.damage_start = self.damage_start.or(next);
        if let Some(next) = self.damage_start {
            self.torn_erasures.record_damage(bytes, location, next);
        }
    }

    fn finish_segment(&mut self, scan: &SegmentScan) {
        if let Some(segment) = self
            .log
            .as_mut()
            .and_then(|log| log.messages.segments.back_mut())
        {
            segment.set_durable_end(scan.end());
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
            start.max(scan.buffer_start())
        } else {
            0
        };
        let batch = scan.valid_from(start as usize);
        self.last_batch = (start, Bytes::copy_from_slice(batch));
    }
}

/// Resumes an interrupted erasure: schedules the first message in `range` that is still readable to
/// be overwritten, and advances the range past it.
fn resume_erasure(log: &mut Log, range: &mut RangeInclusive<Sequence>) -> RemovalProgress {
    let Some(sequence) = log.first_in(*range.start(), *range.end()) else {
        return RemovalProgress::Done;
    };
    if !log.is_indexed(sequence) {
        return RemovalProgress::Waiting;
    }
    let files = log.files.as_mut().expect("the log uses file storage");
    if let Some(location) = log.messages.segments.location_of(sequence) {
        files.eraser.add_recorded(location, 0);
    }
    *range = sequence + 1..=*range.end();
    RemovalProgress::More
}
