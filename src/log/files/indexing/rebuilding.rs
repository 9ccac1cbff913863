//! Rebuilds an evicted segment's entries (per-message index records) from the segment file, when
//! its index file is unusable. *Control path.*
//!
//! Invariant: a failed read proves nothing about a message, and is retried. A message counts as
//! damaged only if the bytes were read and its record is not among them.

use crate::format::file_op::FileOpKind;
use crate::format::head;
use crate::format::record::{self, Record, length};
use crate::messages::segment::{Entry, Segment};
use crate::messages::subjects::Subjects;
use std::ops::Range;

/// A sequential scan of a segment file, with the entries that it has collected.
#[derive(Debug)]
pub(super) struct Rebuild {
    /// The offset and length of the next read.
    offset: u32,
    read_len: u32,
    pub(super) entries: Vec<Entry>,
    /// Number of failed reads since the last `Log::retry`.
    pub(super) failures: u32,
}

const SLICE_BYTES: u32 = 256 << 10;

impl Default for Rebuild {
    fn default() -> Rebuild {
        Rebuild {
            offset: head::HEAD_BYTES,
            read_len: SLICE_BYTES,
            entries: Vec::new(),
            failures: 0,
        }
    }
}

impl Rebuild {
    pub(super) fn next_read(&self, segment: &Segment) -> FileOpKind {
        let offset = self.offset;
        let bytes = self.next_read_len(segment);
        FileOpKind::Read { offset, bytes }
    }

    fn next_read_len(&self, segment: &Segment) -> u32 {
        let remaining = segment.content.end().saturating_sub(self.offset);
        self.read_len.min(remaining)
    }

    /// Collects the entries in the bytes just read. Returns whether the end of the file was
    /// reached.
    pub(super) fn collect_entries(
        &mut self,
        bytes: &[u8],
        segment: &Segment,
        subjects: &Subjects,
    ) -> bool {
        let mut entries = std::mem::take(&mut self.entries);
        let reached_end = self.scan(bytes, segment, |record, location| {
            if let Record::Message(message) = record
                && let Some(id) = subjects.find(message.subject)
            {
                segment.collect_entry(&mut entries, &message, id, location);
            }
        });
        self.entries = entries;
        reached_end
    }

    /// Like [`Rebuild::collect_entries`], but calls `on_record` with every intact record and its
    /// byte range.
    pub(super) fn scan(
        &mut self,
        mut rest: &[u8],
        segment: &Segment,
        mut on_record: impl FnMut(Record<'_>, Range<u32>),
    ) -> bool {
        let file = segment.file.as_ref().expect("a scanned segment has a file");
        // A short read means that damage has truncated the file, so the scan ends there.
        let end = if length(rest.len()) < self.next_read_len(segment) {
            self.offset + length(rest.len())
        } else {
            segment.content.end().max(self.offset)
        };

        self.read_len = SLICE_BYTES;
        while rest.len() >= record::HEAD_BYTES {
            let record_len = record::u32_at(rest, 0).unwrap_or(0);
            let is_plausible = record::has_known_kind(rest) && record_len <= end - self.offset;
            if is_plausible && record_len as usize > rest.len() {
                self.read_len = SLICE_BYTES.max(record_len);
                return false;
            }

            let verified = if is_plausible {
                record::verified(rest, file.salt, self.offset)
            } else {
                None
            };
            if let Some(record) = verified.and_then(record::parse) {
                on_record(record, self.offset..self.offset + record_len);
            }

            // After damage, the next record may start at any byte.
            let step = verified.map_or(1, <[u8]>::len);
            rest = &rest[step..];
            self.offset += length(step);
        }
        ((end - self.offset) as usize) < record::HEAD_BYTES
    }
}
