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

const PART_HEADER_BYTES: usize = 8;

/// Maximum size of a checkpoint, since file offsets have 32 bits.
pub(crate) const CHECKPOINT_BYTES_MAX: u64 = 1 << 31;

/// Size of one read, unless a part is longer.
const READ_BYTES: u32 = 1 << 20;

/// Buffers the bytes of a checkpoint until they are submitted for writing.
#[derive(Debug)]
pub(crate) struct BodyWriter {
    buffer: Vec<u8>,
    taken_bytes: u64,
    crc: u32,
}

impl BodyWriter {
    /// Starts a checkpoint with the encoded `head`, which ends with its checksum.
    pub(crate) fn from_head(head: Vec<u8>) -> BodyWriter {
        BodyWriter {
            crc: u32::from_le_bytes(*head.last_chunk().expect("a head has a checksum")),
            buffer: head,
            taken_bytes: 0,
        }
    }

    /// Adds a part that consists of the bytes that `write` appends. Returns their length.
    pub(crate) fn add_part(&mut self, write: impl FnOnce(&mut Vec<u8>)) -> usize {
        let start = self.buffer.len();
        self.buffer.extend([0; PART_HEADER_BYTES]);
        write(&mut self.buffer);

        let (part_header, part) = self.buffer[start..].split_at_mut(PART_HEADER_BYTES);
        part_header[..4].copy_from_slice(&length(part.len()).to_le_bytes());
        self.crc = checksum(self.crc, &part_header[..4], part);
        part_header[4..].copy_from_slice(&self.crc.to_le_bytes());
        part.len()
    }

    pub(crate) fn buffered_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// The length of the file so far.
    pub(crate) fn bytes(&self) -> u64 {
        self.taken_bytes + self.buffer.len() as u64
    }

    /// Takes the buffered bytes, with their file offset. `None` if the file would be too long.
    pub(crate) fn take(&mut self) -> Option<(u32, Bytes)> {
        let offset = u32::try_from(self.taken_bytes).ok()?;
        if self.bytes() > CHECKPOINT_BYTES_MAX {
            return None;
        }

        self.taken_bytes = self.bytes();
        Some((offset, std::mem::take(&mut self.buffer).into()))
    }
}

fn checksum(seed: u32, length: &[u8], part: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c_append(seed, length), part)
}

/// Buffers the bytes of a checkpoint that were read but not yet consumed.
#[derive(Debug)]
pub(crate) struct BodyReader {
    buffer: Bytes,
    read_bytes: u32,
    file_bytes: u32,
    crc: u32,
}

/// Why a reader cannot return the next item.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BodyReadError {
    /// This range of the file must be read first.
    NeedsRead { offset: u32, bytes: u32 },
    /// The file is truncated or corrupt.
    Invalid,
}

impl BodyReader {
    pub(crate) fn new(file_bytes: u32) -> BodyReader {
        BodyReader {
            buffer: Bytes::new(),
            read_bytes: 0,
            file_bytes,
            crc: 0,
        }
    }

    pub(crate) fn file_bytes(&self) -> u32 {
        self.file_bytes
    }

    /// Supplies the result of the read that [`BodyReadError::NeedsRead`] requested. An empty result
    /// means end of file.
    pub(crate) fn feed(&mut self, bytes: Bytes) {
        self.read_bytes = if bytes.is_empty() {
            self.file_bytes
        } else {
            self.read_bytes + length(bytes.len())
        };
        self.buffer = if self.buffer.is_empty() {
            bytes
        } else {
            [&self.buffer[..], &bytes[..]].concat().into()
        };
    }

    /// Reads the head at the start of the file. `stream` is the stream's number.
    pub(crate) fn read_head(&mut self, stream: u64) -> Result<Checkpoint, BodyReadError> {
        let prefix = self.peek(Checkpoint::PREFIX_BYTES)?;
        let head_bytes = Checkpoint::head_bytes(prefix).min(self.file_bytes.into());
        let encoded = self.peek(head_bytes)?;
        let head = Checkpoint::from_bytes(encoded, stream).ok_or(BodyReadError::Invalid)?;

        // The head's checksum seeds that of the first part.
        let crc = u32::from_le_bytes(*encoded.last_chunk().ok_or(BodyReadError::Invalid)?);
        self.buffer.advance(encoded.len());
        self.crc = crc;
        Ok(head)
    }

    /// Whether the whole file has been consumed.
    pub(crate) fn is_at_end(&self) -> bool {
        self.buffer.is_empty() && self.read_bytes == self.file_bytes
    }

    pub(crate) fn next_part(&mut self) -> Result<Bytes, BodyReadError> {
        let part_len = u32_at(self.peek(4)?, 0).ok_or(BodyReadError::Invalid)?;
        let framed = self.peek(PART_HEADER_BYTES as u64 + u64::from(part_len))?;
        let crc = checksum(self.crc, &framed[..4], &framed[PART_HEADER_BYTES..]);
        if u32_at(framed, 4) != Some(crc) {
            return Err(BodyReadError::Invalid);
        }

        self.crc = crc;
        self.buffer.advance(PART_HEADER_BYTES);
        Ok(self.buffer.split_to(part_len as usize))
    }

    /// The next `bytes` of the file, without consuming them.
    fn peek(&self, bytes: u64) -> Result<&[u8], BodyReadError> {
        let remaining = self.file_bytes.saturating_sub(self.read_bytes);
        match u32::try_from(bytes.saturating_sub(self.buffer.len() as u64)) {
            Ok(0) => Ok(&self.buffer[..usize::try_from(bytes).unwrap_or(0)]),
            Ok(missing) if missing <= remaining => Err(BodyReadError::NeedsRead {
                offset: self.read_bytes,
                bytes: missing.max(READ_BYTES).min(remaining),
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
    let (bytes, tail) = rest.split_first_chunk()?;
    let (field, tail) = tail.split_at_checked(u32::from_le_bytes(*bytes) as usize)?;
    *rest = tail;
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
                None => reader.read_head(7).map(|_| parts = Some(Vec::new())),
                Some(parts) => reader.next_part().map(|part| parts.push(part)),
            };
            match result {
                Ok(()) => {}
                Err(BodyReadError::Invalid) => return None,
                Err(BodyReadError::NeedsRead { offset, bytes }) => {
                    let rest = &file[offset as usize..][..bytes.min(3) as usize];
                    reader.feed(Bytes::copy_from_slice(rest));
                }
            }
        }
        parts.filter(|_| reader.is_at_end())
    }

    #[test]
    fn parts_come_back_and_each_byte_counts() {
        let mut head = Checkpoint::new(Vec::new(), LogState::default(), &BTreeMap::new());
        head.is_large = true;
        let mut writer = BodyWriter::from_head(head.to_bytes(7));
        let mut file = Vec::new();
        for part in PARTS {
            assert_eq!(writer.add_part(|out| out.extend(part)), part.len());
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
