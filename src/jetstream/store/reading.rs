//! Reads records from the files, and frees the memory of others. *Hot path.*

use super::content::PIECE_BYTES;
use super::files::{Files, Purpose};
use super::orders::{FileNumber, FileResult, Work};
use super::record;
use super::segment::Segment;
use super::segments::Segments;
use super::{Log, Lookup, Sequence};
use std::ops::Range;

/// Reads that fail one after the other before a message counts as damaged.
const READ_ATTEMPTS: u32 = 3;

/// What is read for a message at a random place, such as the value of a key. Each byte that is read
/// is verified, and takes the place of another one in the cache.
const RANDOM_READ_BYTES: usize = 4 << 10;

impl Files {
    /// How much to read from `offset` on: a whole piece if a reader seems to go through the file.
    /// It does if it comes from a piece in memory, or has skipped little since the last read.
    fn read_ahead(&self, segment: &Segment, offset: u32) -> usize {
        let last = self.last_read.filter(|(file, _)| *file == segment.number());
        let skipped = last.and_then(|(_, end)| offset.checked_sub(end));
        let is_near = skipped.is_some_and(|bytes| (bytes as usize) < PIECE_BYTES / 4);
        match is_near || segment.content.has_piece_before(offset) {
            true => PIECE_BYTES,
            false => RANDOM_READ_BYTES,
        }
    }

    /// Orders what is missing to read a message.
    pub(super) fn read(
        &mut self,
        segment: &Segment,
        sequence: Sequence,
        offset: u32,
    ) -> Lookup<'static> {
        if self.damaged.contains_key(&sequence) {
            return Lookup::Damaged;
        }
        let number = segment.number();
        if self.compactor.is_replacing(number) {
            return Lookup::Reading;
        }
        let mut range = segment.to_read(offset, self.read_ahead(segment, offset));
        for purpose in self.orders.purposes() {
            if let Purpose::Read(file, out) = purpose
                && *file == number
            {
                if out.contains(&offset) {
                    return Lookup::Reading;
                }
                if out.start > offset {
                    range.end = range.end.min(out.start);
                }
            }
        }
        let work = Work::Read {
            offset: range.start,
            bytes: range.end - range.start,
        };
        self.last_read = Some((number, range.end));
        let purpose = Purpose::Read(number, range);
        self.orders.add(purpose, vec![(number, work)]);
        Lookup::Reading
    }

    pub(super) fn has_read(
        &mut self,
        segments: &mut Segments,
        number: FileNumber,
        range: Range<u32>,
        result: FileResult,
    ) {
        let index = segments.with_file(number);
        let Some(segment) = index.and_then(|index| segments.get_mut(index)) else {
            return;
        };
        let wanted = (range.end - range.start) as usize;
        let messages = segment.messages_in(range.start, wanted);
        let Ok(bytes) = result else {
            self.failed_reads += 1;
            if self.failed_reads < READ_ATTEMPTS {
                // The caller asks again.
                return;
            }
            let damaged = messages.map(|(sequence, _)| (sequence, true));
            self.damaged.extend(damaged);
            return;
        };
        self.failed_reads = 0;
        let mut bytes = Vec::from(bytes);
        bytes.resize(wanted, 0);
        for (sequence, entry) in messages {
            let start = (entry.offset - range.start) as usize;
            if let Some(rest) = bytes.get_mut(start..)
                && !segment.is_intact(entry, rest)
            {
                // Without a head it is no record, so it is never read as one.
                rest.iter_mut()
                    .take(record::HEAD_BYTES)
                    .for_each(|byte| *byte = 0);
                self.damaged.insert(sequence, false);
            }
        }
        segment.content.insert(range.start, bytes.into());
        self.cache.add(number, range);
    }

    /// Frees durable records, until the cache keeps its limit.
    pub(super) fn free_memory(&mut self, segments: &mut Segments) {
        self.cache.shrink(|number, range| {
            let index = segments.with_file(number);
            let Some(segment) = index.and_then(|index| segments.get_mut(index)) else {
                return true;
            };
            let durable = segment.file.as_ref().map_or(0, |file| file.durable);
            range.end <= durable && segment.content.free(range.start)
        });
    }
}

impl Log {
    /// Limits the bytes of records in memory that are durable.
    pub fn set_cache_bytes_max(&mut self, bytes: u64) {
        if let Some(files) = &mut self.files {
            files.cache.bytes_max = bytes;
        }
    }

    /// Bytes of closed pieces in memory.
    pub fn cache_bytes(&self) -> u64 {
        self.files.as_ref().map_or(0, |files| files.cache.bytes())
    }
}
