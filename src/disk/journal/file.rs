//! The journal's file. It is written once in advance, so a later write changes no metadata, and is
//! durable after one request to the disk. *On threads that may wait.*

use super::format::{BLOCK, HALF_BYTES, Head};
use rustix::rand::{GetRandomFlags, getrandom};
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::time::UNIX_EPOCH;

/// Zeros that are written at once. Each piece takes a flush, and batches may wait for it.
const ZEROS_BYTES: usize = 1 << 20;

/// Writes one half of the file.
#[derive(Debug)]
pub(super) struct HalfWriter {
    start: usize,
    head: Head,
    /// Where the next batch goes. Only zeros follow.
    end: usize,
    /// What the last block has before `end`.
    tail: Vec<u8>,
    buffer: Vec<u8>,
}

/// Opens the file so that each write is durable.
pub(super) fn create(path: &Path) -> io::Result<File> {
    let open = |flags| {
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(true).mode(0o600);
        options.custom_flags(libc::O_DSYNC | flags).open(path)
    };
    match open(libc::O_DIRECT) {
        Err(error) if error.kind() == ErrorKind::InvalidInput => open(0),
        file => file,
    }
}

/// Tells a file from its copies, by its inode and the time of its birth. It is never 0.
pub(super) fn identity(metadata: &fs::Metadata) -> u32 {
    let birth = metadata.created().ok();
    let birth = birth.and_then(|birth| birth.duration_since(UNIX_EPOCH).ok());
    let of_inode = crc32c::crc32c(&metadata.ino().to_le_bytes());
    crc32c::crc32c_append(
        of_inode,
        &birth.unwrap_or_default().as_nanos().to_le_bytes(),
    )
    .max(1)
}

/// Removes the file, if it is there, so that no power cut brings it back.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => sync_directory(path.parent().expect("the file is in the store")),
    }
}

pub(super) fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

impl HalfWriter {
    /// It can be used after [`HalfWriter::renew`].
    pub(super) fn new(half: usize) -> HalfWriter {
        HalfWriter {
            start: half * HALF_BYTES,
            head: Head::default(),
            end: HALF_BYTES,
            tail: Vec::new(),
            buffer: Vec::new(),
        }
    }

    pub(super) fn room(&self) -> usize {
        HALF_BYTES - self.end
    }

    /// After an error, the batch may be in the file or not, and the half has no room.
    pub(super) fn append(&mut self, file: &File, entries: &[u8]) -> io::Result<()> {
        let mut bytes = std::mem::take(&mut self.tail);
        let at = self.end - bytes.len();
        bytes.extend(self.head.of_batch(self.end, entries));
        bytes.extend_from_slice(entries);
        self.end = HALF_BYTES;
        self.write(file, at, &bytes, bytes.len())?;
        self.end = at + bytes.len();
        bytes.drain(..bytes.len() / BLOCK * BLOCK);
        self.tail = bytes;
        Ok(())
    }

    /// Makes all batches invalid in one step, and then overwrites them: a message may be erased.
    pub(super) fn renew(&mut self, file: &File, epoch: u64) -> io::Result<()> {
        let mut salt = [0; 8];
        getrandom(&mut salt, GetRandomFlags::empty())?;
        let salt = u64::from_le_bytes(salt);
        self.head = Head {
            epoch,
            salt,
            identity: identity(&file.metadata()?),
        };
        self.write(file, 0, &self.head.to_bytes(), BLOCK)?;
        for at in (BLOCK..self.end).step_by(ZEROS_BYTES) {
            self.write(file, at, &[], ZEROS_BYTES.min(self.end - at))?;
        }
        (self.end, self.tail, self.buffer) = (BLOCK, Vec::new(), Vec::new());
        Ok(())
    }

    /// Writes the bytes, and zeros up to `length` and to the end of the last block.
    fn write(&mut self, file: &File, at: usize, bytes: &[u8], length: usize) -> io::Result<()> {
        let length = length.next_multiple_of(BLOCK);
        assert!(at.is_multiple_of(BLOCK) && at + length <= HALF_BYTES);
        self.buffer.clear();
        self.buffer.resize(length + BLOCK, 0);
        let address = self.buffer.as_ptr().addr();
        let aligned = &mut self.buffer[address.next_multiple_of(BLOCK) - address..][..length];
        aligned[..bytes.len()].copy_from_slice(bytes);
        file.write_all_at(aligned, (self.start + at) as u64)
    }
}
