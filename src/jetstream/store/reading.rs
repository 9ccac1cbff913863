//! Reads records from the files. *Hot path.*

use super::content::PIECE_BYTES;
use super::files::{Files, Purpose};
use super::orders::{FileNumber, FileResult, Work};
use super::record;
use super::segment::Segment;
use super::segments::Segments;
use super::{Lookup, Sequence};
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
            true => self.cache.room.clamp(RANDOM_READ_BYTES, PIECE_BYTES),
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
        self.cache.room = self.cache.room.saturating_sub(range.len());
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
        self.cache.note_miss();
    }
}
