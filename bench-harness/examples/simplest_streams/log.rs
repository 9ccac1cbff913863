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
const BLOCK_SIZE: usize = 4096;
/// The log grows in segments of this size. Records never span segments.
const SEGMENT_SIZE: usize = 64 << 20;
/// Writing to fresh blocks also has to sync file system metadata. So a write of less than
/// `SMALL_WRITE` bytes that reaches fresh blocks also zero-fills the next `ZERO_FILL_AHEAD` bytes.
const SMALL_WRITE: usize = 32 << 10;
const ZERO_FILL_AHEAD: usize = 1 << 20;
/// Size of a record header: the timestamp and three 32-bit lengths. The subject and body follow.
const HEADER_SIZE: usize = 20;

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
    initialized: usize,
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
        let length = HEADER_SIZE + subject.len() + body.len();
        if self.end + length > self.segments.len() * SEGMENT_SIZE {
            self.add_segment();
        }
        let position = self.end;
        self.end += length;
        let record =
            &mut self.segments[position / SEGMENT_SIZE][position % SEGMENT_SIZE..][..length];
        record[..8].copy_from_slice(&time_ns.to_le_bytes());
        for (at, length) in [(8, subject.len()), (12, header_length), (16, body.len())] {
            record[at..at + 4].copy_from_slice(&(length as u32).to_le_bytes());
        }
        record[HEADER_SIZE..][..subject.len()].copy_from_slice(subject);
        record[HEADER_SIZE + subject.len()..].copy_from_slice(body);
        position
    }

    #[cold]
    fn add_segment(&mut self) {
        self.end = self.segments.len() * SEGMENT_SIZE;
        let bytes = vec![0_u8; SEGMENT_SIZE + BLOCK_SIZE].leak();
        let padding = bytes.as_ptr().align_offset(BLOCK_SIZE);
        self.segments.push(&mut bytes[padding..][..SEGMENT_SIZE]);
    }

    #[inline]
    pub(crate) fn read(&self, position: usize) -> Message<'_> {
        let record = &self.segments[position / SEGMENT_SIZE][position % SEGMENT_SIZE..];
        let (head, rest) = record.split_at(HEADER_SIZE);
        let (words, _) = head.as_chunks::<4>();
        let word = |index: usize| u32::from_le_bytes(words[index]);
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
            let start = self.flushed / BLOCK_SIZE * BLOCK_SIZE;
            let segment_end = (start / SEGMENT_SIZE + 1) * SEGMENT_SIZE;
            if self.allocated < segment_end {
                // Preallocation is only an optimization.
                let _ = fallocate(
                    file,
                    FallocateFlags::empty(),
                    start as u64,
                    SEGMENT_SIZE as u64,
                );
                self.allocated = segment_end;
            }
            let mut end = self.end.next_multiple_of(BLOCK_SIZE);
            if end > self.initialized && end - start < SMALL_WRITE {
                end += ZERO_FILL_AHEAD;
            }
            let end = end.min(segment_end);
            let bytes = &self.segments[start / SEGMENT_SIZE][start % SEGMENT_SIZE..][..end - start];
            file.write_all_at(bytes, start as u64)?;
            self.initialized = self.initialized.max(end);
            self.flushed = self.end.min(segment_end);
        }
        Ok(())
    }
}
