//! Rebuilds an evicted segment's entries (per-message index records) from the segment file, when
//! its index file is unusable. *Control path.*
//!
//! Invariant: a failed read proves nothing about a message, and is retried. A message counts as
//! damaged only if the bytes were read and its record is not among them.

use crate::format::file_op::Work;
use crate::format::head;
use crate::format::record::{self, Record, length};
use crate::messages::segment::{Entry, Segment};
use crate::messages::subjects::Subjects;

#[derive(Debug)]
pub(super) struct Rebuild {
    /// The offset and length of the next read.
    offset: u32,
    bytes: u32,
    pub(super) found: Vec<Entry>,
    /// Number of failed reads since the last `Log::retry`.
    pub(super) failures: u32,
}

const SLICE_BYTES: u32 = 256 << 10;

impl Default for Rebuild {
    fn default() -> Rebuild {
        Rebuild {
            offset: head::HEAD_BYTES,
            bytes: SLICE_BYTES,
            found: Vec::new(),
            failures: 0,
        }
    }
}

impl Rebuild {
    pub(super) fn next_read(&self, segment: &Segment) -> Work {
        let offset = self.offset;
        let bytes = self.wanted(segment);
        Work::Read { offset, bytes }
    }

    fn wanted(&self, segment: &Segment) -> u32 {
        let left = segment.content.end().saturating_sub(self.offset);
        self.bytes.min(left)
    }

    /// Collects the entries in the bytes just read. Returns whether the end of the file was
    /// reached.
    pub(super) fn collect_entries(
        &mut self,
        bytes: &[u8],
        segment: &Segment,
        names: &Subjects,
    ) -> bool {
        let mut found = std::mem::take(&mut self.found);
        let has_ended = self.scan(bytes, segment, |record, place| {
            if let Record::Message(message) = record
                && let Some(id) = names.find(message.subject)
            {
                segment.collect(&mut found, &message, id, place);
            }
        });
        self.found = found;
        has_ended
    }

    /// Like [`Rebuild::collect_entries`], but calls `each` with every intact record, its offset and
    /// its length.
    pub(super) fn scan(
        &mut self,
        mut rest: &[u8],
        segment: &Segment,
        mut each: impl FnMut(Record<'_>, (u32, u32)),
    ) -> bool {
        let salt = segment.file.as_ref().expect("an evicted segment has a file").salt;
        // A short read means that damage has truncated the file, so the scan ends there.
        let end = if length(rest.len()) < self.wanted(segment) {
            self.offset + length(rest.len())
        } else {
            segment.content.end().max(self.offset)
        };
        self.bytes = SLICE_BYTES;
        while rest.len() >= record::HEAD_BYTES {
            let bytes = record::u32_at(rest, 0).unwrap_or(0);
            let is_possible = record::has_kind(rest) && bytes <= end - self.offset;
            if is_possible && bytes as usize > rest.len() {
                self.bytes = SLICE_BYTES.max(bytes);
                return false;
            }
            let verified = is_possible.then(|| record::verified(rest, salt, self.offset));
            let verified = verified.flatten();
            if let Some(record) = verified.and_then(record::parse) {
                each(record, (self.offset, bytes));
            }
            // After damage, the next record may start at any byte.
            let step = verified.map_or(1, <[u8]>::len);
            rest = &rest[step..];
            self.offset += length(step);
        }
        ((end - self.offset) as usize) < record::HEAD_BYTES
    }
}
