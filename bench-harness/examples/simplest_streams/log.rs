//! An append-only log shared by all streams, held in memory and optionally backed by a file.
//!
//! The file is written directly from that memory with `O_DIRECT` and `O_DSYNC`, so a flush is one
//! system call and the kernel copies nothing.

use rustix::fs::{FallocateFlags, OFlags, fallocate, fcntl_setfl};
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

/// Alignment of direct writes, both in memory and in the file.
const BLOCK: usize = 4096;
/// The log grows in segments of this size. Records never span segments.
const SEGMENT: usize = 64 << 20;
/// Writing to fresh blocks also has to sync file system metadata. So a write of less than `SMALL`
/// bytes that reaches fresh blocks also zero-fills the next `AHEAD` bytes.
const SMALL: usize = 32 << 10;
const AHEAD: usize = 1 << 20;
/// Size of a record header: the timestamp and three 32-bit lengths. The subject and body follow.
const HEAD: usize = 20;

pub(crate) struct Message<'a> {
    pub(crate) time_ns: u64,
    pub(crate) subject: &'a [u8],
    pub(crate) header_length: usize,
    /// The headers, the payload and the trailing CRLF.
    pub(crate) body: &'a [u8],
}

#[derive(Default)]
pub(crate) struct Log {
    segments: Vec<&'static mut [u8]>,
    end: usize,
    file: Option<File>,
    flushed: usize,
    /// The file's blocks are initialized up to this offset, and preallocated up to `allocated`.
    written: usize,
    allocated: usize,
}

impl Log {
    pub(crate) fn create(path: &Path) -> io::Result<Log> {
        let mut options = OpenOptions::new();
        options.write(true).create_new(true);
        let file = options
            .custom_flags(OFlags::DSYNC.bits().cast_signed())
            .open(path)?;
        // If the file system rejects `O_DIRECT`, writes go through the page cache.
        let _ = fcntl_setfl(&file, OFlags::DIRECT);
        Ok(Log {
            file: Some(file),
            ..Log::default()
        })
    }

    /// Appends a message, and returns its byte offset in the log.
    #[inline]
    #[expect(clippy::cast_possible_truncation, reason = "a message fits a segment")]
    pub(crate) fn append(&mut self, message: &Message<'_>) -> usize {
        let Message {
            time_ns,
            subject,
            header_length,
            body,
        } = *message;
        let length = HEAD + subject.len() + body.len();
        if self.end + length > self.segments.len() * SEGMENT {
            self.add_segment();
        }
        let position = self.end;
        self.end += length;
        let record = &mut self.segments[position / SEGMENT][position % SEGMENT..][..length];
        record[..8].copy_from_slice(&time_ns.to_le_bytes());
        for (at, length) in [(8, subject.len()), (12, header_length), (16, body.len())] {
            record[at..at + 4].copy_from_slice(&(length as u32).to_le_bytes());
        }
        record[HEAD..][..subject.len()].copy_from_slice(subject);
        record[HEAD + subject.len()..].copy_from_slice(body);
        position
    }

    #[cold]
    fn add_segment(&mut self) {
        self.end = self.segments.len() * SEGMENT;
        let bytes = vec![0_u8; SEGMENT + BLOCK].leak();
        let skipped = bytes.as_ptr().align_offset(BLOCK);
        self.segments.push(&mut bytes[skipped..][..SEGMENT]);
    }

    #[inline]
    pub(crate) fn read(&self, position: usize) -> Message<'_> {
        let record = &self.segments[position / SEGMENT][position % SEGMENT..];
        let (head, rest) = record.split_at(HEAD);
        let (words, _) = head.as_chunks::<4>();
        let word = |place: usize| u32::from_le_bytes(words[place]);
        let (subject, rest) = rest.split_at(word(2) as usize);
        Message {
            time_ns: u64::from(word(0)) | u64::from(word(1)) << 32,
            subject,
            header_length: word(3) as usize,
            body: &rest[..word(4) as usize],
        }
    }

    pub(crate) fn unflushed(&self) -> usize {
        self.end - self.flushed
    }

    /// Returns once all messages are on the disk.
    pub(crate) fn flush(&mut self) -> io::Result<()> {
        let Some(file) = &self.file else {
            return Ok(());
        };
        while self.flushed < self.end {
            let begin = self.flushed / BLOCK * BLOCK;
            let limit = (begin / SEGMENT + 1) * SEGMENT;
            if self.allocated < limit {
                // Preallocation is only an optimization.
                let _ = fallocate(file, FallocateFlags::empty(), begin as u64, SEGMENT as u64);
                self.allocated = limit;
            }
            let mut end = self.end.next_multiple_of(BLOCK);
            if end > self.written && end - begin < SMALL {
                end += AHEAD;
            }
            let end = end.min(limit);
            let bytes = &self.segments[begin / SEGMENT][begin % SEGMENT..][..end - begin];
            file.write_all_at(bytes, begin as u64)?;
            self.written = self.written.max(end);
            self.flushed = self.end.min(limit);
        }
        Ok(())
    }
}
