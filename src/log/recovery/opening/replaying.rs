//! Replays the records of each segment into the log. *Control path.*

use super::{LastBatch, LogOpener, OpenStep, PendingSegment, Phase, READ_BYTES, SegmentStart};
use crate::Sequence;
use crate::format::file_op::{FileNumber, FileOpKind, FilePosition, FileResult};
use crate::format::head::HEAD_BYTES;
use crate::format::manifest::{self, Manifest};
use crate::format::ranges;
use crate::format::record::{Record, Salt, length, parse};
use crate::format::scan::{SegmentScan, salt_at_end};
use crate::log::Log;
use crate::log::dropping::RemovalProgress;
use crate::states::apply_to_saved;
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

        let Some(salt) = file.salt.or_else(|| self.recover_salt(&file, &data)) else {
            // The salt is unknown: a crash came before the file's first batch was durable, its
            // header is lost, or the file does not belong to the log.
            if data.iter().all(|byte| *byte == 0) {
                self.submit(file.number, FileOpKind::Remove);
            } else if self.checkpoint_bytes.is_some() {
                return self.restart_without_checkpoint();
            } else {
                self.quarantine(file.number);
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
            // The last batch that the checkpoint covers must have left the log in the restored
            // state.
            let log = self.expect_log();
            let commit = scan.commit_before();
            if !commit
                .is_some_and(|commit| commit.next == log.next && commit.last_time == log.last_time)
            {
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

    /// Recovers the salt of a file after which no header is readable, from its content `data`.
    fn recover_salt(&self, file: &PendingSegment, data: &[u8]) -> Option<Salt> {
        if !file.is_headerless_end {
            return None;
        }

        // An unfinished compaction copy has the same salt as its segment.
        let salt = salt_at_end(data)?;
        let segments = self.log.iter().flat_map(|log| log.segments.iter());
        let mut files = segments.filter_map(|segment| segment.file.as_ref());
        files.all(|file| file.salt != salt).then_some(salt)
    }

    /// Starts over because a headerless file turned out to be a segment. Its predecessor was read
    /// as the last segment, in which a damaged batch looks torn.
    fn start_over_before(&mut self, headerless_end: FileNumber) -> OpenStep {
        let step = self.restart_without_checkpoint();
        self.headerless_end = headerless_end;
        step
    }

    fn begin_segment(&mut self, file: &PendingSegment, salt: Salt) {
        let next = self.log.as_ref().map_or(self.first_seq, |log| log.next);
        self.segment_starts.push(SegmentStart {
            file: file.number,
            next,
        });

        // The header's base may count skipped sequences that never became durable, so it is
        // normally ignored. But if earlier files are missing or damaged, the header is the only
        // source of the sequence.
        let mut base = next;
        if let Some(header) = file.header
            && header.base > next
        {
            let previous_file = self.log.as_ref().map(|log| log.segments.open().number());
            let names_previous = header
                .previous
                .is_some_and(|previous| Some(previous.number) == previous_file);
            if !names_previous || self.damage_start.is_some() {
                base = header.base;
                self.next_before_header.get_or_insert(next);
            }
        }

        let mut segment_file = file.to_segment_file(salt);
        segment_file.former_length = (file.min_length > file.bytes).then_some(file.min_length);
        let log = self.push_segment(base, segment_file);
        log.messages.next = base;
        match file.header {
            Some(header) => log.messages.last_time = header.last_time,
            None => _ = self.headerless.insert(file.number, None),
        }
        self.is_compacted = file.header.is_some_and(|header| header.is_compacted);
        self.is_damaged = file.header.is_none();
    }

    /// Replays one slice of records. A record's erasures and removals are finished before the next
    /// record is replayed.
    pub(super) fn replay_records(&mut self, mut replay: SegmentReplay) -> OpenStep {
        for _ in 0..RECORDS_PER_SLICE {
            if let Some(range) = replay.to_erase.front_mut() {
                match resume_erasure(self.expect_log(), range) {
                    RemovalProgress::Done => drop(replay.to_erase.pop_front()),
                    RemovalProgress::More => {}
                    RemovalProgress::Waiting => break,
                }
            } else if let Some(range) = replay.removed.front_mut() {
                match self.expect_log().unindex_some(range) {
                    RemovalProgress::Done => drop(replay.removed.pop_front()),
                    RemovalProgress::More | RemovalProgress::Waiting => break,
                }
            } else if let Some(removal) = self.suspect_states.corrected_removals.pop() {
                if let Some(record) = parse(&removal) {
                    let offset = replay.replayed_up_to;
                    self.replay_record(&record, offset, removal.len(), &mut replay.removed);
                }
            } else if !replay.valid_ranges.is_empty() {
                self.replay_next_valid(&mut replay);
            } else if let Some(found) = replay.scan.next_batch() {
                replay.valid_ranges.extend(found);
                break;
            } else if !replay.scan.unread().is_empty() {
                let unread = replay.scan.unread();
                let bytes = READ_BYTES.min(unread.end - unread.start);
                self.read_records(self.current_file(), unread.start, bytes);
                self.phase = Phase::MoreRecords(replay, bytes);
                return OpenStep::More;
            } else {
                let end = replay.scan.end() as usize;
                if end > replay.replayed_up_to || replay.scan.is_truncated {
                    self.record_damage(&replay.scan, replay.replayed_up_to..end);
                }

                // Replay the removals in that damage before the segment is finished.
                if self.suspect_states.corrected_removals.is_empty() {
                    return self.finish_segment(&replay);
                }
                replay.replayed_up_to = end;
            }
        }

        self.phase = Phase::Records(replay);
        OpenStep::More
    }

    /// Replays the next record of the first valid range, and records any damage before it. Drops
    /// that range instead if it is used up.
    fn replay_next_valid(&mut self, replay: &mut SegmentReplay) {
        let range = &mut replay.valid_ranges[0];
        if range.start == range.end {
            replay.valid_ranges.pop_front();
            return;
        }
        if range.start > replay.replayed_up_to {
            self.record_damage(&replay.scan, replay.replayed_up_to..range.start);
        }

        let offset = range.start;
        let record = replay.scan.record(offset);
        let bytes = record.map_or(range.end - offset, <[u8]>::len);
        range.start += bytes;
        replay.replayed_up_to = range.start;
        let Some(record) = record.and_then(parse) else {
            return;
        };

        if let Record::ToErase(encoded) = record {
            for range in ranges::read(encoded) {
                self.torn_erasures.record_erase_request(&range);
                replay.to_erase.push_back(range);
            }
        }
        self.replay_record(&record, offset, bytes, &mut replay.removed);
    }

    /// Applies the record of `bytes` bytes at `offset`. The ranges of messages that it removes are
    /// only appended to `removed`.
    fn replay_record(
        &mut self,
        record: &Record<'_>,
        offset: usize,
        bytes: usize,
        removed: &mut VecDeque<RangeInclusive<Sequence>>,
    ) {
        let position = self.position_of(offset);
        if let Record::ChangeState { name, change } = *record
            && name == manifest::NAME
        {
            self.suspect_states.clear(name);
            self.manifest = Manifest::from_bytes(position.file, change);
            self.manifest_position = position;
            return;
        }
        self.track_record(record, position, length(bytes));

        match *record {
            Record::Message(message) => {
                self.reach_sequence(message.sequence);
                let log = self.expect_log();
                let is_duplicate = message.sequence < log.next;
                log.messages.restore(&message, position.offset, bytes);
                self.report.duplicate_records += u64::from(is_duplicate);
            }
            Record::Removed(ranges) | Record::ToErase(ranges) => {
                let ranges: Vec<_> = ranges::read(ranges).collect();
                self.expect_log()
                    .messages
                    .segments
                    .record_removal_location(&ranges);
                for range in &ranges {
                    self.report.remove_lost(range);
                }
                removed.extend(ranges);
            }
            Record::PutState { .. } | Record::ChangeState { .. } | Record::RemoveState { .. } => {
                apply_to_saved(&mut self.states, record);
            }
            Record::Erased => {}
            Record::Commit(commit) => {
                self.reach_sequence(commit.next);
                let messages = &mut self.expect_log().messages;
                messages.next = messages.next.max(commit.next);
                messages.last_time = commit.last_time;

                self.first_alive = commit.first;
                self.last_commit = Some(commit);
                self.last_commit_end = self.position_of(offset + bytes);
                self.last_written = position.file;
            }
        }
    }

    /// Tracks where the state records are, and how many bytes of a compacted file are not messages.
    fn track_record(&mut self, record: &Record<'_>, position: FilePosition, bytes: u32) {
        self.suspect_states.track_record(record, position);

        let is_compacted = self.is_compacted;
        let log = self.expect_log();
        let files = log.files.as_mut().expect("the log uses file storage");
        files.states.track_record(record, position.file);
        match *record {
            Record::RemoveState { name } => files.states.handle_removal_durable(name),
            Record::PutState { .. } | Record::ChangeState { .. } if is_compacted => {
                files.states.add_compacted_bytes(position.file, bytes);
            }
            _ => {}
        }

        if is_compacted
            && !matches!(record, Record::Message(_))
            && let Some(file) = &mut log.messages.segments.open_mut().file
        {
            file.other_bytes += bytes;
        }
    }

    /// Handles an intact record which shows that all earlier records had sequences below `next`.
    /// Any preceding damage thus ends there.
    fn reach_sequence(&mut self, next: Sequence) {
        self.confirm_header(next);

        if let Some(from) = self.damage_start.take() {
            self.report.add_lost(from, next);
            self.holes.resolve_sequences(from..next);
            self.torn_erasures.end_damage(next);
        }
    }

    /// Lets the first record with a sequence override the segment's header. A header may count
    /// sequences that only a torn first batch skipped, in which case the log continued below them.
    fn confirm_header(&mut self, sequence: Sequence) {
        if self.is_damaged
            && let Some(first) = self.headerless.get_mut(&self.current_file())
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

    /// The file of the segment that is being replayed.
    fn current_file(&self) -> FileNumber {
        self.segment_starts
            .last()
            .map_or_default(|start| start.file)
    }

    fn position_of(&self, offset: usize) -> FilePosition {
        FilePosition {
            file: self.current_file(),
            offset: length(offset),
        }
    }

    fn record_damage(&mut self, scan: &SegmentScan, range: Range<usize>) {
        let start = self.position_of(range.start);
        let bytes = scan.bytes(range);
        let kind = self.suspect_states.record_damage(bytes, scan.salt(), start);
        let end = start.offset + length(bytes.len());
        self.holes.add(start.file, start.offset..end, kind);

        let next = self.expect_log().next;
        let first_lost = *self.damage_start.get_or_insert(next);
        self.torn_erasures.record_damage(bytes, start, first_lost);
    }

    /// Reports the segment's damage, sets its end, and continues with the next file.
    fn finish_segment(&mut self, replay: &SegmentReplay) -> OpenStep {
        let scan = &replay.scan;
        if scan.is_truncated {
            let gap = self.position_of(replay.replayed_up_to);
            self.suspect_states.gaps.push(gap);
        }
        self.is_damaged |= scan.damaged_bytes > 0;
        let is_damaged = self.is_damaged;
        if is_damaged {
            if self.checkpoint_bytes.is_some() {
                return self.restart_without_checkpoint();
            }
            let bytes = match scan.damaged_bytes {
                // No record is damaged, so the damage is in the header.
                0 => HEAD_BYTES.into(),
                bytes => bytes as u64,
            };
            self.report.damaged.push((self.current_file(), bytes));
        }

        let segment = self.expect_log().messages.segments.open_mut();
        segment.set_durable_end(scan.end());
        // A crash may have brought back preallocated space, and the header that recorded the
        // segment's length may be gone.
        if !is_damaged && let Some(file) = &mut segment.file {
            file.allocated = file.allocated.max(scan.closed_bytes());
        }

        self.keep_last_batch(scan);
        self.evict_older();
        self.read_next()
    }

    /// Keeps the segment's last batch, which is written again if this is the last segment.
    fn keep_last_batch(&mut self, scan: &SegmentScan) {
        let offset = match self.last_commit.take() {
            // An unsynced batch can name an offset before the checkpoint, up to which everything is
            // durable.
            Some(commit) if commit.start > HEAD_BYTES && commit.start < scan.end() => {
                commit.start.max(scan.buffer_start())
            }
            _ => 0,
        };
        let bytes = Bytes::copy_from_slice(scan.valid_from(offset as usize));
        self.last_batch = LastBatch { offset, bytes };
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
