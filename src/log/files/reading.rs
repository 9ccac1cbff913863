//! Reads records from the files. *Hot path.*
//!
//! Invariant: a failed read proves nothing about a message. Only bytes that were read and have a
//! wrong checksum count as damage.

use super::Files;
use super::cache::Cache;
use super::compaction::Compactor;
use super::holes::{Hole, HoleContent, Holes};
use super::orders::{FileOpQueue, Purpose};
use crate::format::file_op::{FileNumber, FileResult, Work};
use crate::format::record;
use crate::messages::Messages;
use crate::messages::content::{PIECE_BYTES, ReadOrigin, Usage};
use crate::messages::segment::{Entry, Segment};
use crate::messages::segments::Segments;
use crate::messages::wanted::Part;
use crate::report::Report;
use crate::{Lookup, Sequence};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeInclusive};

/// What is known from earlier reads.
#[derive(Debug, Default)]
pub(crate) struct Reads {
    /// Where the last read ended.
    last: Option<(FileNumber, u32)>,
    /// Number of failed reads per file and offset since the last `Log::retry`.
    failed: BTreeMap<(FileNumber, u32), u32>,
    damaged: BTreeSet<Sequence>,
    /// The range of damaged messages not yet reported to the owner.
    untold: Option<RangeInclusive<Sequence>>,
}

/// Maximum number of attempts to read a message. After that many failures, further reads wait for
/// `Log::retry`.
pub(crate) const READ_ATTEMPTS: u32 = 3;

impl Reads {
    pub(super) fn have_failed(&self) -> bool {
        !self.failed.is_empty()
    }

    pub(crate) fn is_damaged(&self, sequence: Sequence) -> bool {
        self.damaged.contains(&sequence)
    }

    pub(crate) fn retry(&mut self) {
        self.failed.clear();
    }

    fn failures(&self, file: FileNumber, offset: u32) -> u32 {
        self.failed.get(&(file, offset)).copied().unwrap_or(0)
    }

    /// Whether the next read at this offset must wait for `Log::retry`.
    pub(super) fn has_given_up(&self, file: FileNumber, offset: u32) -> bool {
        self.failures(file, offset) >= READ_ATTEMPTS
    }

    pub(super) fn take_unreported(&mut self) -> Option<RangeInclusive<Sequence>> {
        self.untold.take()
    }
}

/// Read size for random access, such as the value of a key. It is small because every byte read is
/// verified, and takes up space in the cache.
const RANDOM_READ_BYTES: usize = 4 << 10;

/// Returns a message, or submits the read that it needs. With `is_counted`, a message found in
/// memory counts as a cache hit.
#[inline]
pub(crate) fn look_up<'a>(
    messages: &'a Messages,
    mut files: Option<&mut Files>,
    sequence: Sequence,
    is_counted: bool,
) -> Lookup<'a> {
    let Some(segment) = messages
        .segments
        .index_of(sequence)
        .map(|index| &messages.segments[index])
    else {
        return Lookup::Gone;
    };
    let entry = match (segment.entry(sequence), &mut files) {
        (Some(entry), Some(files)) if entry.is_lost() => {
            return files.reader().read_lost(segment.number(), sequence, entry);
        }
        (Some(entry), _) => entry,
        (None, Some(_)) if segment.contains(sequence) => {
            let part = segment.block_for(sequence).map_or(Part::Whole, Part::Block);
            messages.wanted.add(segment.number(), part);
            return Lookup::Reading;
        }
        (None, _) => return Lookup::Gone,
    };
    segment.need.set(Usage::Used);
    match (segment.read(entry), files) {
        (Some(message), Some(files)) if is_counted => {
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
pub(super) fn zero_padded(read: Bytes, wanted: usize) -> Bytes {
    if read.len() == wanted {
        return read;
    }
    let mut bytes = Vec::from(read);
    bytes.resize(wanted, 0);
    bytes.into()
}

/// The components of `Files` that reading a record involves.
#[derive(Debug)]
pub(crate) struct Reader<'a> {
    reads: &'a mut Reads,
    cache: &'a mut Cache,
    orders: &'a mut FileOpQueue,
    compactor: &'a Compactor,
    report: &'a mut Option<Box<Report>>,
    holes: &'a mut Holes,
}

impl Files {
    pub(crate) fn reader(&mut self) -> Reader<'_> {
        Reader {
            reads: &mut self.reads,
            cache: &mut self.cache,
            orders: &mut self.orders,
            compactor: &self.compactor,
            report: &mut self.report,
            holes: &mut self.holes,
        }
    }

    /// Clears the damage of a message whose record was repaired.
    pub(crate) fn forget_damaged(&mut self, hole: &Hole, segments: &mut Segments) {
        self.reads.damaged.remove(&hole.sequences.start);
        let Some(index) = segments.with_file(hole.file) else {
            return;
        };
        if let Some(piece) = segments[index].content.drop_piece(hole.places[0].start) {
            self.cache.forget_piece(hole.file, piece);
        }
    }
}

impl Reader<'_> {
    /// Chooses how much to read from `offset`. A sequential reader gets a whole chunk. A reader
    /// counts as sequential if the preceding chunk is cached, or if little was skipped since the
    /// last read.
    fn extent(&self, segment: &Segment, offset: u32) -> (usize, ReadOrigin) {
        if self.reads.failures(segment.number(), offset) > 0 {
            // A bad block may follow the message, so read only the message.
            return (0, ReadOrigin::Random);
        }
        let last = self
            .reads
            .last
            .filter(|(file, _)| *file == segment.number());
        let skipped = last.and_then(|(_, end)| offset.checked_sub(end));
        let is_near = skipped.is_some_and(|bytes| (bytes as usize) < PIECE_BYTES / 4);
        if is_near || segment.content.has_piece_before(offset) {
            (
                self.cache.room.clamp(RANDOM_READ_BYTES, PIECE_BYTES),
                ReadOrigin::Replay,
            )
        } else {
            (RANDOM_READ_BYTES, ReadOrigin::Random)
        }
    }

    /// Handles a lookup of a message whose record is missing from the segment.
    pub(super) fn read_lost(
        &mut self,
        file: FileNumber,
        sequence: Sequence,
        entry: &Entry,
    ) -> Lookup<'static> {
        self.note_damage(file, sequence, entry);
        self.damaged()
    }

    /// Returns the result for a damaged message. If another replica can repair it, the reader waits
    /// as for a read.
    fn damaged(&self) -> Lookup<'static> {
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
            return self.damaged();
        }
        let (bytes_max, origin) = self.extent(segment, offset);
        self.order(segment, segment.to_read(offset, bytes_max), origin);
        Lookup::Reading
    }

    /// Submits a read of `range` or a prefix of it, unless an in-flight read covers its first
    /// record. Returns the range of that read, or `None` if no read is possible now.
    pub(super) fn order(
        &mut self,
        segment: &Segment,
        mut range: Range<u32>,
        origin: ReadOrigin,
    ) -> Option<Range<u32>> {
        let number = segment.number();
        let offset = range.start;
        let has_failed = match origin {
            ReadOrigin::Ahead => self.reads.failures(number, offset) > 0,
            ReadOrigin::Random | ReadOrigin::Replay => self.reads.has_given_up(number, offset),
        };
        if has_failed || self.compactor.is_replacing(number) {
            return None;
        }
        for purpose in self.orders.purposes() {
            if let Purpose::Read(file, out) = purpose
                && *file == number
            {
                if out.contains(&offset) {
                    if let (Some(replays), false) =
                        (&mut self.cache.replays, origin == ReadOrigin::Ahead)
                    {
                        replays.note_awaited(number, out.start);
                    }
                    return Some(out.clone());
                }
                if out.start > offset {
                    range.end = range.end.min(out.start);
                }
            }
        }
        let work = Work::Read {
            offset,
            bytes: range.end - offset,
        };
        self.cache.room = self.cache.room.saturating_sub(range.len());
        self.reads.last = Some((number, range.end));
        if origin != ReadOrigin::Random {
            let replays = self.cache.replays.get_or_insert_default();
            replays.note_read(number, offset, origin);
        }
        let purpose = Purpose::Read(number, range.clone());
        self.orders.add(purpose, vec![(number, work)]);
        Some(range)
    }

    pub(super) fn finish_read(
        &mut self,
        segments: &mut Segments,
        number: FileNumber,
        range: Range<u32>,
        result: FileResult,
    ) {
        let replays = self.cache.replays.as_mut();
        let origin = replays.and_then(|replays| replays.finish_read(number, range.start));
        let origin = origin.unwrap_or(ReadOrigin::Random);
        let index = segments.with_file(number);
        let Some(segment) = index.and_then(|index| segments.get_mut(index)) else {
            return;
        };
        let wanted = (range.end - range.start) as usize;
        let messages = segment.messages_in(range.start, wanted);
        let Ok(bytes) = result else {
            // The caller will retry.
            if origin != ReadOrigin::Ahead {
                *self.reads.failed.entry((number, range.start)).or_default() += 1;
            }
            return;
        };
        self.reads.failed.remove(&(number, range.start));
        let bytes = zero_padded(bytes, wanted);
        let mut marked = None;
        for (sequence, entry) in messages {
            let start = (entry.offset - range.start) as usize;
            if let Some(rest) = bytes.get(start..)
                && !segment.is_intact(entry, rest)
            {
                // Zero the header, so that the bytes are never parsed as a record.
                let marked = marked.get_or_insert_with(|| bytes.to_vec());
                marked[start..]
                    .iter_mut()
                    .take(record::HEAD_BYTES)
                    .for_each(|byte| *byte = 0);
                self.note_damage(number, sequence, entry);
            }
        }
        let bytes = marked.map_or(bytes, Bytes::from);
        segment.content.insert(range.start, bytes, origin);
        self.cache.add_read(number, range);
        if origin != ReadOrigin::Ahead {
            segment.need.set(Usage::Awaited);
            self.cache.record_miss();
        }
    }

    fn note_damage(&mut self, file: FileNumber, sequence: Sequence, entry: &Entry) {
        if !self.reads.damaged.insert(sequence) {
            return;
        }
        let bytes = entry.record_bytes();
        self.holes.are_listed = false;
        // Only reopening the log can find where a lost entry's record was.
        // A hole is a damaged byte range that a replica can repair.
        self.holes.needs_reopening |= entry.is_lost();
        self.holes.open.extend((!entry.is_lost()).then(|| Hole {
            file,
            places: std::iter::once(entry.offset..entry.offset + record::length(bytes)).collect(),
            sequences: sequence..sequence + 1,
            content: HoleContent::Indexed { time: entry.time },
        }));
        let untold = self.reads.untold.take().unwrap_or(sequence..=sequence);
        self.reads.untold = Some(sequence.min(*untold.start())..=sequence.max(*untold.end()));
        let report = self.report.get_or_insert_default();
        report.lost.push(sequence..=sequence);
        match report.damaged.last_mut() {
            Some((last, sum)) if *last == file => *sum += bytes as u64,
            _ => report.damaged.push((file, bytes as u64)),
        }
    }
}
