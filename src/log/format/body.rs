//! The body of a checkpoint, which follows its head: a sequence of parts that are written and read
//! one at a time. *Control path.*
//!
//! ```text
//! length u32 | crc u32 | bytes
//! ```
//!
//! Each checksum is seeded with the previous one, and the first with the head's checksum. A part is
//! therefore valid only at its position in its own checkpoint.

use crate::format::checkpoint::Checkpoint;
use crate::format::record::{length, u32_at};
use bytes::{Buf, Bytes};

const FRAME_BYTES: usize = 8;

/// Maximum size of a checkpoint, since file offsets have 32 bits.
pub(crate) const CHECKPOINT_BYTES_MAX: u64 = 1 << 31;

/// Size of one read, unless a part is longer.
const READ_BYTES: u32 = 1 << 20;

/// Buffers the bytes of a checkpoint until they are submitted for writing.
#[derive(Debug)]
pub(crate) struct BodyWriter {
    waiting: Vec<u8>,
    taken_bytes: u64,
    crc: u32,
}

impl BodyWriter {
    /// Starts a checkpoint with the encoded `head`, which ends with its checksum.
    pub(crate) fn after(head: Vec<u8>) -> BodyWriter {
        BodyWriter {
            crc: u32::from_le_bytes(*head.last_chunk().expect("a head has a checksum")),
            waiting: head,
            taken_bytes: 0,
        }
    }

    /// Adds a part that consists of the bytes that `write` appends. Returns their length.
    pub(crate) fn add(&mut self, write: impl FnOnce(&mut Vec<u8>)) -> usize {
        let start = self.waiting.len();
        self.waiting.extend([0; FRAME_BYTES]);
        write(&mut self.waiting);
        let (frame, part) = self.waiting[start..].split_at_mut(FRAME_BYTES);
        frame[..4].copy_from_slice(&length(part.len()).to_le_bytes());
        self.crc = checksum(self.crc, &frame[..4], part);
        frame[4..].copy_from_slice(&self.crc.to_le_bytes());
        part.len()
    }

    pub(crate) fn waiting_bytes(&self) -> usize {
        self.waiting.len()
    }

    /// The length of the file so far.
    pub(crate) fn bytes(&self) -> u64 {
        self.taken_bytes + self.waiting.len() as u64
    }

    /// Takes the buffered bytes, with their file offset. `None` if the file would be too long.
    pub(crate) fn take(&mut self) -> Option<(u32, Bytes)> {
        let offset = u32::try_from(self.taken_bytes).ok()?;
        self.taken_bytes = Some(self.bytes()).filter(|bytes| *bytes <= CHECKPOINT_BYTES_MAX)?;
        Some((offset, std::mem::take(&mut self.waiting).into()))
    }
}

fn checksum(before: u32, length: &[u8], part: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c_append(before, length), part)
}

/// Buffers the bytes of a checkpoint that were read but not yet consumed.
#[derive(Debug)]
pub(crate) struct BodyReader {
    unused: Bytes,
    read_bytes: u32,
    file_bytes: u32,
    crc: u32,
}

/// Why a reader cannot return the next item.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BodyReadError {
    /// This range of the file must be read first.
    Unread { offset: u32, bytes: u32 },
    /// The file is truncated or corrupt.
    Invalid,
}

impl BodyReader {
    pub(crate) fn new(file_bytes: u32) -> BodyReader {
        BodyReader {
            unused: Bytes::new(),
            read_bytes: 0,
            file_bytes,
            crc: 0,
        }
    }

    pub(crate) fn file_bytes(&self) -> u32 {
        self.file_bytes
    }

    /// Supplies the result of the read that [`BodyReadError::Unread`] requested. An empty result
    /// means end of file.
    pub(crate) fn feed(&mut self, bytes: Bytes) {
        self.read_bytes = if bytes.is_empty() {
            self.file_bytes
        } else {
            self.read_bytes + length(bytes.len())
        };
        self.unused = if self.unused.is_empty() {
            bytes
        } else {
            [&self.unused[..], &bytes[..]].concat().into()
        };
    }

    /// Reads the head at the start of the file. `stream` is the stream's number.
    pub(crate) fn head(&mut self, stream: u64) -> Result<Checkpoint, BodyReadError> {
        let start = self.peek(Checkpoint::START_BYTES)?;
        let bytes = Checkpoint::head_bytes(start).min(self.file_bytes.into());
        let bytes = self.peek(bytes)?;
        let head = Checkpoint::from_bytes(bytes, stream).ok_or(BodyReadError::Invalid)?;
        let crc = bytes.last_chunk().ok_or(BodyReadError::Invalid)?;
        let used = bytes.len();
        self.crc = u32::from_le_bytes(*crc);
        self.unused.advance(used);
        Ok(head)
    }

    /// Whether the whole file has been consumed.
    pub(crate) fn is_over(&self) -> bool {
        self.unused.is_empty() && self.read_bytes == self.file_bytes
    }

    pub(crate) fn next_part(&mut self) -> Result<Bytes, BodyReadError> {
        let bytes = u32_at(self.peek(4)?, 0).ok_or(BodyReadError::Invalid)?;
        let whole = self.peek(FRAME_BYTES as u64 + u64::from(bytes))?;
        let crc = checksum(self.crc, &whole[..4], &whole[FRAME_BYTES..]);
        if u32_at(whole, 4) != Some(crc) {
            return Err(BodyReadError::Invalid);
        }
        self.crc = crc;
        self.unused.advance(FRAME_BYTES);
        Ok(self.unused.split_to(bytes as usize))
    }

    fn peek(&self, bytes: u64) -> Result<&[u8], BodyReadError> {
        let left = self.file_bytes.saturating_sub(self.read_bytes);
        match u32::try_from(bytes.saturating_sub(self.unused.len() as u64)) {
            Ok(0) => Ok(&self.unused[..usize::try_from(bytes).unwrap_or(0)]),
            Ok(missing) if missing <= left => Err(BodyReadError::Unread {
                offset: self.read_bytes,
                bytes: missing.max(READ_BYTES).min(left),
            }),
            _ => Err(BodyReadError::Invalid),
        }
    }
}

/// Appends a length-prefixed field with the output of `write`. A part may have several fields.
pub(crate) fn add_field(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.extend([0; 4]);
    write(out);
    let bytes = length(out.len() - start - 4);
    out[start..start + 4].copy_from_slice(&bytes.to_le_bytes());
}

/// Reads a field written by [`add_field`].
pub(crate) fn next_field<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (bytes, after) = rest.split_first_chunk()?;
    let (field, after) = after.split_at_checked(u32::from_le_bytes(*bytes) as usize)?;
    *rest = after;
    Some(field)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::LogState;
    use std::collections::BTreeMap;

    const PARTS: [&[u8]; 3] = [b"first", b"", b"the last one"];

    /// Reads three bytes at a time.
    fn read(file: &[u8]) -> Option<Vec<Bytes>> {
        let mut reader = BodyReader::new(length(file.len()));
        let mut parts = None;
        while parts.as_ref().map_or(0, Vec::len) < PARTS.len() {
            let result = match &mut parts {
                None => reader.head(7).map(|_| parts = Some(Vec::new())),
                Some(parts) => reader.next_part().map(|part| parts.push(part)),
            };
            match result {
                Ok(()) => {}
                Err(BodyReadError::Invalid) => return None,
                Err(BodyReadError::Unread { offset, bytes }) => {
                    let rest = &file[offset as usize..][..bytes.min(3) as usize];
                    reader.feed(Bytes::copy_from_slice(rest));
                }
            }
        }
        parts.filter(|_| reader.is_over())
    }

    #[test]
    fn parts_come_back_and_each_byte_counts() {
        let mut head = Checkpoint::new(Vec::new(), LogState::default(), &BTreeMap::new());
        head.is_large = true;
        let mut writer = BodyWriter::after(head.to_bytes(7));
        let mut file = Vec::new();
        for part in PARTS {
            assert_eq!(writer.add(|out| out.extend(part)), part.len());
            let (offset, bytes) = writer.take().expect("it is short");
            assert_eq!(offset as usize, file.len());
            file.extend(bytes);
        }
        assert_eq!(read(&file).expect("it is whole"), PARTS);
        for at in 0..file.len() {
            let mut file = file.clone();
            assert_eq!(read(&file[..at]), None, "{at}");
            file[at] ^= 1;
            assert_eq!(read(&file), None, "{at}");
        }
    }
}
