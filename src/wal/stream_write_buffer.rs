//! The tail of a stream's last segment, including the *pending* bytes, which are not in the segment
//! file yet. The *anchor* is the few bytes that precede a record's data. A replay compares their
//! checksum to verify that it writes to the right file. *Hot path.*

use crate::early_log::EarlyLog;
use crate::format::{Batch, RECORD_BYTES_MAX};
use crate::replay::ANCHOR_BYTES;
use bytes::Bytes;
use trunkline_base::clock::Now;
use trunkline_base::codec::Put;
use trunkline_log::{FileNumber, FileOp, StreamDirectory, Work};

const BEFORE: usize = ANCHOR_BYTES as usize;

/// The end of a commit batch, and the bytes just before it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct End {
    file: FileNumber,
    offset: u32,
    before: [u8; BEFORE],
}

#[derive(Debug, Default)]
pub(crate) struct StreamWriteBuffer {
    pub(crate) file: FileNumber,
    /// The segment is durable up to this offset.
    pub(crate) offset: u32,
    /// Whether the next commit batch may be added.
    pub(crate) is_open: bool,
    identity: u32,
    label: Vec<u8>,
    /// The anchor's bytes, which precede `offset`, followed by the pending bytes.
    data: Vec<u8>,
    /// The number of pending bytes that are in WAL batches.
    pub(crate) logged: usize,
}

pub(crate) fn narrow(bytes: usize) -> u32 {
    u32::try_from(bytes).expect("a segment is smaller than 4 GiB")
}

/// The file, offset and data of a commit batch's write.
pub(crate) fn write_in(chain: &[FileOp]) -> Option<(FileNumber, u32, &[Bytes])> {
    let [.., write, sync] = chain else {
        return None;
    };
    match (&write.work, &sync.work) {
        (Work::Write { offset, pieces }, Work::Sync) if write.is_append => {
            Some((write.file, *offset, pieces))
        }
        _ => None,
    }
}

pub(crate) fn bytes_of(pieces: &[Bytes]) -> usize {
    pieces.iter().map(Bytes::len).sum()
}

impl End {
    pub(crate) fn of(chain: &[FileOp]) -> Option<End> {
        let (file, offset, pieces) = write_in(chain)?;
        let mut backwards = pieces.iter().rev().flat_map(|piece| piece.iter().rev());
        let mut before = [0; BEFORE];
        for byte in before.iter_mut().rev() {
            *byte = *backwards.next()?;
        }
        let offset = offset + narrow(bytes_of(pieces));
        Some(End {
            file,
            offset,
            before,
        })
    }
}

impl StreamWriteBuffer {
    /// The number of bytes that are not in the segment yet.
    pub(crate) fn waiting(&self) -> usize {
        self.data.len().saturating_sub(BEFORE)
    }

    pub(crate) fn ends_at(&self, file: FileNumber, offset: u32) -> bool {
        (file, offset) == (self.file, self.offset + narrow(self.waiting()))
    }

    /// Starts buffering after a commit batch that is durable in its segment.
    pub(crate) fn open(&mut self, directory: &StreamDirectory, end: End, identity: u32) {
        assert_eq!(self.waiting(), 0, "the segment has all");
        if self.label.is_empty() || self.file != end.file {
            self.label.clear();
            for name in [&directory.account, &directory.stream, &end.file.name()] {
                self.label.string(name.as_bytes());
            }
        }
        self.file = end.file;
        self.offset = end.offset;
        self.identity = identity;
        self.data.clear();
        self.data.extend(end.before);
        self.is_open = true;
    }

    /// Appends pending bytes. They are copied, because a small slice may keep a large buffer of the
    /// log alive.
    pub(crate) fn add(&mut self, pieces: &[Bytes]) {
        for piece in pieces {
            self.data.extend_from_slice(piece);
        }
    }

    pub(crate) fn copy(&self) -> Bytes {
        Bytes::copy_from_slice(&self.data[BEFORE..])
    }

    /// Records that `bytes` more bytes have reached the segment.
    pub(crate) fn settle(&mut self, bytes: usize) {
        self.data = self.data[bytes..].to_vec();
        self.offset += narrow(bytes);
        self.logged = self.logged.saturating_sub(bytes);
    }

    /// Truncates the pending bytes to `bytes`.
    pub(crate) fn cut(&mut self, bytes: usize) {
        self.data.truncate(BEFORE + bytes);
        self.logged = self.logged.min(bytes);
        self.is_open = false;
    }

    /// Adds the pending bytes that are not in a WAL batch yet to `batch`, as far as they fit.
    /// Returns whether any were added.
    pub(crate) fn write(&mut self, stream: u64, batch: &mut Batch) -> bool {
        let rest = self.waiting() - self.logged;
        // Do not split off a fragment of less than 1 KiB.
        if !batch.takes(self.label.len() + rest.min(1024)) {
            return false;
        }
        let bytes = rest.min(batch.room() - RECORD_BYTES_MAX - self.label.len());
        self.add_record(stream, self.logged, bytes, batch);
        self.logged += bytes;
        true
    }

    /// Copies the last `bytes` bytes to the early log. Returns the number of their early log batch.
    pub(crate) fn write_early(
        &self,
        stream: u64,
        bytes: usize,
        early: &mut EarlyLog,
        now: Now,
    ) -> Option<u64> {
        let batch = early.batch_for(stream, self.label.len() + bytes, now)?;
        self.add_record(stream, self.waiting() - bytes, bytes, batch);
        Some(batch.number)
    }

    fn add_record(&self, stream: u64, from: usize, bytes: usize, batch: &mut Batch) {
        let (before, rest) = self.data[from..].split_at(BEFORE);
        let numbers = [
            self.offset + narrow(from),
            self.identity,
            crc32c::crc32c(before),
        ];
        batch.commits(stream, &self.label, numbers, &rest[..bytes]);
    }
}
