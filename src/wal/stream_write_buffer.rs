//! The tail of a stream's last segment, including the *pending* bytes, which are not in the segment
//! file yet. The *anchor* is the few bytes that precede a record's data. A replay compares their
//! checksum to verify that it writes to the right file. *Hot path.*

use crate::early_log::EarlyLog;
use crate::format::{ANCHOR_BYTES, Anchor, Batch, Chunk, RECORD_BYTES_MAX};
use bytes::Bytes;
use trunkline_base::clock::MonoTime;
use trunkline_base::codec::Encode;
use trunkline_log::{FileNumber, FileOp, FileOpKind, StreamDirectory};

const ANCHOR_LEN: usize = ANCHOR_BYTES as usize;

/// The end of a commit batch, and the bytes just before it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CommitEnd {
    file: FileNumber,
    offset: u32,
    anchor_bytes: [u8; ANCHOR_LEN],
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
    pub(crate) logged_bytes: usize,
}

pub(crate) fn to_u32(bytes: usize) -> u32 {
    u32::try_from(bytes).expect("a segment is smaller than 4 GiB")
}

/// The write of a commit batch to its segment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CommitWrite<'a> {
    file: FileNumber,
    offset: u32,
    pub(crate) chunks: &'a [Bytes],
}

/// Returns the write of a chain that ends with an append and its sync.
pub(crate) fn commit_write(chain: &[FileOp]) -> Option<CommitWrite<'_>> {
    let [.., write, sync] = chain else {
        return None;
    };
    match (&write.kind, &sync.kind) {
        (&FileOpKind::Write { offset, ref chunks }, FileOpKind::Sync) if write.is_append => {
            let file = write.file;
            Some(CommitWrite {
                file,
                offset,
                chunks,
            })
        }
        _ => None,
    }
}

pub(crate) fn total_len(chunks: &[Bytes]) -> usize {
    chunks.iter().map(Bytes::len).sum()
}

impl CommitEnd {
    /// Returns `None` unless `chain` is a commit batch that is at least as long as an anchor.
    pub(crate) fn from_chain(chain: &[FileOp]) -> Option<CommitEnd> {
        let write = commit_write(chain)?;
        let mut backwards = write.chunks.iter().flat_map(|chunk| chunk.iter()).rev();
        let mut anchor_bytes = [0; ANCHOR_LEN];
        for byte in anchor_bytes.iter_mut().rev() {
            *byte = *backwards.next()?;
        }

        Some(CommitEnd {
            file: write.file,
            offset: write.offset + to_u32(total_len(write.chunks)),
            anchor_bytes,
        })
    }
}

impl StreamWriteBuffer {
    /// The number of bytes that are not in the segment yet.
    pub(crate) fn pending_bytes(&self) -> usize {
        self.data.len().saturating_sub(ANCHOR_LEN)
    }

    /// Whether `write` starts where the pending bytes end.
    pub(crate) fn is_continued_by(&self, write: CommitWrite<'_>) -> bool {
        (write.file, write.offset) == (self.file, self.offset + to_u32(self.pending_bytes()))
    }

    /// Whether all pending bytes are in WAL batches.
    pub(crate) fn is_logged(&self) -> bool {
        self.logged_bytes == self.pending_bytes()
    }

    /// Starts buffering after a commit batch that is durable in its segment.
    pub(crate) fn open(&mut self, directory: &StreamDirectory, end: CommitEnd, identity: u32) {
        assert_eq!(self.pending_bytes(), 0, "the segment has all");

        if self.label.is_empty() || self.file != end.file {
            self.label.clear();
            for name in [&directory.account, &directory.stream, &end.file.name()] {
                self.label.put_string(name.as_bytes());
            }
        }

        self.file = end.file;
        self.offset = end.offset;
        self.identity = identity;
        self.data.clear();
        self.data.extend(end.anchor_bytes);
        self.is_open = true;
    }

    /// Appends pending bytes. They are copied, because a small slice may keep a large buffer of the
    /// log alive.
    pub(crate) fn add(&mut self, chunks: &[Bytes]) {
        for chunk in chunks {
            self.data.extend_from_slice(chunk);
        }
    }

    pub(crate) fn copy_pending(&self) -> Bytes {
        Bytes::copy_from_slice(&self.data[ANCHOR_LEN..])
    }

    /// Records that `bytes` more bytes have reached the segment.
    pub(crate) fn settle(&mut self, bytes: usize) {
        self.data = self.data[bytes..].to_vec();
        self.offset += to_u32(bytes);
        self.logged_bytes = self.logged_bytes.saturating_sub(bytes);
    }

    /// Truncates the pending bytes to `bytes`.
    pub(crate) fn truncate(&mut self, bytes: usize) {
        self.data.truncate(ANCHOR_LEN + bytes);
        self.logged_bytes = self.logged_bytes.min(bytes);
        self.is_open = false;
    }

    /// Adds the pending bytes that are not in a WAL batch yet to `batch`, as far as they fit.
    /// Returns whether any were added.
    pub(crate) fn write(&mut self, stream: u64, batch: &mut Batch) -> bool {
        let unlogged = self.pending_bytes() - self.logged_bytes;
        // Do not split off a fragment of less than 1 KiB.
        if !batch.fits_record(self.label.len() + unlogged.min(1024)) {
            return false;
        }

        let bytes = unlogged.min(batch.remaining_capacity() - RECORD_BYTES_MAX - self.label.len());
        self.add_record(stream, self.logged_bytes, bytes, batch);
        self.logged_bytes += bytes;
        true
    }

    /// Copies the last `bytes` bytes to the early log. Returns the number of their early log batch.
    pub(crate) fn write_early(
        &self,
        stream: u64,
        bytes: usize,
        early: &mut EarlyLog,
        now: MonoTime,
    ) -> Option<u64> {
        let batch = early.batch_for(stream, self.label.len() + bytes, now)?;
        self.add_record(stream, self.pending_bytes() - bytes, bytes, batch);
        Some(batch.number)
    }

    fn add_record(&self, stream: u64, from: usize, bytes: usize, batch: &mut Batch) {
        let (anchor_bytes, rest) = self.data[from..].split_at(ANCHOR_LEN);
        let chunk = Chunk {
            label: &self.label,
            offset: self.offset + to_u32(from),
            anchor: Anchor {
                identity: self.identity,
                checksum: crc32c::crc32c(anchor_bytes),
            },
            data: &rest[..bytes],
        };
        batch.add_commits(stream, chunk);
    }
}
