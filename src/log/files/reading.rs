//! Reads records from the files. *Hot path.*
//!
//! Invariant: a failed read proves nothing about a message. Only bytes that were read and have a
//! wrong checksum count as damage.

use super::Files;
use super::cache::Cache;
use super::compaction::Compactor;
use super::holes::{Hole, HoleContent, Holes};
use super::requests::{FileOpQueue, Purpose};
use crate::format::file_op::{FileNumber, FileOpKind, FilePosition, FileResult};
use crate::format::record;
use crate::messages::Messages;
use crate::messages::content::{CHUNK_BYTES, ReadOrigin, Usage};
use crate::messages::segment::{Entry, Segment};
use crate::messages::segments::Segments;
use crate::report::DamageReport;
use crate::{Lookup, Sequence};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeInclusive};

/// What is known from earlier reads.
#[derive(Debug, Default)]
pub(crate) struct ReadState {
    /// Where the last read ended.
    last_end: Option<FilePosition>,
    /// Number of failed reads per position since the last `Log::retry`.
    failed: BTreeMap<FilePosition, u32>,
    damaged: BTreeSet<Sequence>,
    /// The range of damaged messages not yet reported to the owner.
    unreported: Option<RangeInclusive<Sequence>>,
}

/// Maximum number of attempts to read a message. After that many failures, further reads wait for
/// `Log::retry`.
pub(crate) const READ_ATTEMPTS: u32 = 3;

impl ReadState {
    pub(super) fn has_failures(&self) -> bool {
        !self.failed.is_empty()
    }

    pub(crate) fn is_damaged(&self, sequence: Sequence) -> bool {
        self.damaged.contains(&sequence)
    }

    pub(crate) fn retry(&mut self) {
        self.failed.clear();
    }

    fn failures(&self, file: FileNumber, offset: u32) -> u32 {
        let position = FilePosition { file, offset };
        self.failed.get(&position).copied().unwrap_or(0)
    }

    /// Whether the next read at this offset must wait for `Log::retry`.
    pub(super) fn attempts_exhausted(&self, file: FileNumber, offset: u32) -> bool {
        self.failures(file, offset) >= READ_ATTEMPTS
    }

    pub(super) fn take_unreported(&mut self) -> Option<RangeInclusive<Sequence>> {
        self.unreported.take()
    }
}

/// Read size for random access, such as the value of a key. It is small because every byte read is
/// verified, and takes up space in the cache.
const RANDOM_READ_BYTES: usize = 4 << 10;

/// Returns a message, or submits the read that it needs. With `count_hit`, a message found in
/// memory counts as a cache hit.
#[inline]
pub(crate) fn lookup<'a>(
    messages: &'a Messages,
    mut files: Option<&mut Files>,
    sequence: Sequence,
    count_hit: bool,
) -> Lookup<'a> {
    let Some(segment) = messages.segments.by_sequence(sequence) else {
        return Lookup::NotFound;
    };

    let entry = match (segment.entry(sequence), &mut files) {
        (Some(entry), Some(files)) if entry.is_lost() => {
            return files.reader().read_lost(segment.number(), sequence, entry);
        }
        (Some(entry), _) => entry,
        (None, Some(_)) if segment.contains(sequence) => {
            // The entry is evicted.
            let part = segment.index_part_for(sequence);
            messages.index_requests.add(segment.number(), part);
            return Lookup::Reading;
        }
        (None, _) => return Lookup::NotFound,
    };

    segment.usage.set(Usage::Used);
    match (segment.read(entry), files) {
        (Some(message), Some(files)) if count_hit => {
            files.cache.record_hit();
            Lookup::Ready(message)
        }
        (Some(message), _) => Lookup::Ready(message),
        (None, Some(files)) => files.reader().read(segment, sequence, entry.offset),
        (None, None) => unreachable!("a log in memory has all its records"),
    }
}

/// Pads a short read with zeros. A complete read is not converted to a `Vec`, which would copy a
/// pooled buffer.
pub(super) fn zero_padded(read: Bytes, expected_len: usize) -> Bytes {
    if read.len() == expected_len {
        return read;
    }
    let mut bytes = Vec::from(read);
    bytes.resize(expected_len, 0);
    bytes.into()
}

/// The components of `Files` that reading a record involves.
#[derive(Debug)]
pub(crate) struct Reader<'a> {
    reads: &'a mut ReadState,
    cache: &'a mut Cache,
    requests: &'a mut FileOpQueue,
    compactor: &'a Compactor,
    report: &'a mut Option<Box<DamageReport>>,
    holes: &'a mut Holes,
}

impl Files {
    pub(crate) fn reader(&mut self) -> Reader<'_> {
        Reader {
            reads: &mut self.reads,
            cache: &mut self.cache,
            requests: &mut self.requests,
            compactor: &self.compactor,
            report: &mut self.damage_report,
            holes: &mut self.holes,
        }
    }

    /// Clears the damage of a message whose record was repaired.
    pub(crate) fn clear_damage(&mut self, hole: &Hole, segments: &mut Segments) {
        self.reads.damaged.remove(&hole.sequences.start);
        if let Some(segment) = segments.by_file_mut(hole.file)
            && let Some(chunk) = segment.content.drop_chunk(hole.ranges[0].start)
        {
            self.cache.remove_chunk(hole.file, chunk);
        }
    }
}

impl Reader<'_> {
    /// Whether the reader of the record at `offset` counts as sequential: little was skipped since
    /// the last read, or the preceding chunk is cached.
    fn is_sequential(&self, segment: &Segment, offset: u32) -> bool {
        if let Some(last_end) = self.reads.last_end
            && last_end.file == segment.number()
            && let Some(skipped) = offset.checked_sub(last_end.offset)
            && (skipped as usize) < CHUNK_BYTES / 4
        {
            return true;
        }
        segment.content.has_chunk_before(offset)
    }

    /// Handles a lookup of a message whose record is missing from the segment.
    pub(super) fn read_lost(
        &mut self,
        file: FileNumber,
        sequence: Sequence,
        entry: &Entry,
    ) -> Lookup<'static> {
        self.record_damage(file, sequence, entry);
        self.damaged_lookup()
    }

    /// Returns the result for a damaged message. If another replica can repair it, the reader waits
    /// as for a read.
    fn damaged_lookup(&self) -> Lookup<'static> {
        if self.holes.has_repairer {
            Lookup::Reading
        } else {
            Lookup::Damaged
        }
    }

    /// Submits the read needed for a message.
    pub(crate) fn read(
        &mut self,
        segment: &Segment,
        sequence: Sequence,
        offset: u32,
    ) -> Lookup<'static> {
        if self.reads.is_damaged(sequence) {
            return self.damaged_lookup();
        }

        let (bytes_max, origin) = if self.reads.failures(segment.number(), offset) > 0 {
            // A bad block may follow the message, so read only the message.
            (0, ReadOrigin::Random)
        } else if self.is_sequential(segment, offset) {
            let budget = self.cache.read_ahead_budget;
            let bytes_max = budget.clamp(RANDOM_READ_BYTES, CHUNK_BYTES);
            (bytes_max, ReadOrigin::Sequential)
        } else {
            (RANDOM_READ_BYTES, ReadOrigin::Random)
        };
        self.submit_read(segment, segment.read_range(offset, bytes_max), origin);
        Lookup::Reading
    }

    /// Submits a read of `range` or a prefix of it, unless an in-flight read covers its first
    /// record. Returns the range of that read, or `None` if no read is possible now.
    pub(super) fn submit_read(
        &mut self,
        segment: &Segment,
        mut range: Range<u32>,
        origin: ReadOrigin,
    ) -> Option<Range<u32>> {
        let file = segment.number();
        let offset = range.start;
        let has_failed = match origin {
            ReadOrigin::ReadAhead => self.reads.failures(file, offset) > 0,
            ReadOrigin::Random | ReadOrigin::Sequential => {
                self.reads.attempts_exhausted(file, offset)
            }
        };
        if has_failed || self.compactor.is_replacing(file) {
            return None;
        }

        // Join a read in flight, or stop before it. Chunks must not overlap.
        let at = |offset| FilePosition { file, offset };
        for purpose in self.requests.purposes() {
            if let Purpose::Read(number, in_flight) = purpose
                && *number == file
            {
                if in_flight.contains(&offset) {
                    if origin != ReadOrigin::ReadAhead
                        && let Some(sequential_reads) = &mut self.cache.sequential_reads
                    {
                        sequential_reads.record_awaited(at(in_flight.start));
                    }
                    return Some(in_flight.clone());
                }
                if in_flight.start > offset {
                    range.end = range.end.min(in_flight.start);
                }
            }
        }

        self.cache.read_ahead_budget = self.cache.read_ahead_budget.saturating_sub(range.len());
        self.reads.last_end = Some(at(range.end));
        if origin != ReadOrigin::Random {
            let sequential_reads = self.cache.sequential_reads.get_or_insert_default();
            sequential_reads.record_read(at(offset), origin);
        }

        let bytes = range.end - offset;
        let ops = vec![(file, FileOpKind::Read { offset, bytes })];
        self.requests.add(Purpose::Read(file, range.clone()), ops);
        Some(range)
    }

    pub(super) fn finish_read(
        &mut self,
        segments: &mut Segments,
        file: FileNumber,
        range: Range<u32>,
        result: FileResult,
    ) {
        let offset = range.start;
        let start = FilePosition { file, offset };
        let sequential_reads = self.cache.sequential_reads.as_mut();
        let origin = sequential_reads
            .and_then(|reads| reads.finish_read(start))
            .unwrap_or(ReadOrigin::Random);

        let Some(segment) = segments.by_file_mut(file) else {
            return;
        };
        let Ok(bytes) = result else {
            // The caller will retry.
            if origin != ReadOrigin::ReadAhead {
                *self.reads.failed.entry(start).or_default() += 1;
            }
            return;
        };
        self.reads.failed.remove(&start);

        let bytes = self.verify_messages(segment, offset, zero_padded(bytes, range.len()));
        segment.content.insert(offset, bytes, origin);
        self.cache.add_read(file, range);
        if origin != ReadOrigin::ReadAhead {
            segment.usage.set(Usage::Awaited);
            self.cache.record_miss();
        }
    }

    /// Records the damaged messages in `bytes`, which were read at `offset`. Returns the bytes with
    /// the headers of those messages zeroed, so that they are never parsed as records.
    fn verify_messages(&mut self, segment: &Segment, offset: u32, bytes: Bytes) -> Bytes {
        let mut patched = None;
        for (sequence, entry) in segment.messages_in(offset, bytes.len()) {
            let start = (entry.offset - offset) as usize;
            if let Some(rest) = bytes.get(start..)
                && !segment.is_intact(entry, rest)
            {
                let header = start..start + rest.len().min(record::HEAD_BYTES);
                patched.get_or_insert_with(|| bytes.to_vec())[header].fill(0);
                self.record_damage(segment.number(), sequence, entry);
            }
        }
        patched.map_or(bytes, Bytes::from)
    }

    fn record_damage(&mut self, file: FileNumber, sequence: Sequence, entry: &Entry) {
        if !self.reads.damaged.insert(sequence) {
            return;
        }

        let bytes = entry.record_bytes();
        self.holes.losses_are_listed = false;
        if entry.is_lost() {
            // Only reopening the log can find where a lost entry's record was.
            self.holes.needs_reopening = true;
        } else {
            // A hole is a damaged byte range that a replica can repair.
            let range = entry.offset..entry.offset + record::length(bytes);
            self.holes.queue.push_back(Hole {
                file,
                ranges: vec![range],
                sequences: sequence..sequence + 1,
                content: HoleContent::Indexed { time: entry.time },
            });
        }

        let unreported = self.reads.unreported.take().unwrap_or(sequence..=sequence);
        self.reads.unreported =
            Some(sequence.min(*unreported.start())..=sequence.max(*unreported.end()));

        let report = self.report.get_or_insert_default();
        report.lost.push(sequence..=sequence);
        match report.damaged.last_mut() {
            Some((last, total)) if *last == file => *total += bytes as u64,
            _ => report.damaged.push((file, bytes as u64)),
        }
    }
}
