//! The framing of nats-streaming-server's `.dat` files. Integers are little-endian, and bodies are
//! protobuf.
//!
//! ```text
//! u32 version (1) | each: u32 size, u32 CRC-32 of the body, body
//! ```
//!
//! The server writes checksums even when configured not to verify them.

use prost::Message;
use std::fmt;
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use trunkline_log::MESSAGE_BYTES_MAX;

pub use trunkline_disk::streaming_files::VERSION;

pub(super) const HEADER_BYTES: u64 = 8;

/// The largest payload, plus headroom for the message's other fields.
const BODY_BYTES_MAX: u64 = MESSAGE_BYTES_MAX as u64 + (64 << 10);
pub(super) const BUFFER_BYTES: usize = 256 << 10;

/// Reads the records of one file.
#[derive(Debug)]
pub struct Records<'a, R> {
    file: BufReader<R>,
    framing: Framing,
    crc: &'a Crc,
    length: u64,
    /// The current file offset. `next_offset` is the offset of the next record.
    position: u64,
    next_offset: u64,
    body: Vec<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Framing {
    Plain,
    /// The top byte of the size field is the record type.
    WithKinds,
}

#[derive(Clone, Copy, Debug)]
pub struct Record<'a> {
    pub kind: u8,
    pub body: &'a [u8],
}

/// Why a record cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordError {
    /// The file ends inside the record, or has only zeros from here on. A crash can cause either.
    Truncated,
    Version,
    Size,
    Checksum,
    Content,
    /// A message's sequence is not greater than that of the previous message.
    Order,
}

/// CRC-32 with the server's configured polynomial.
#[derive(Clone, Debug)]
pub struct Crc {
    polynomial: u32,
    table: Box<[u32; 256]>,
}

impl<'a, R: Read + Seek> Records<'a, R> {
    /// # Errors
    /// If the file cannot be read.
    pub fn open(mut file: R, framing: Framing, crc: &'a Crc) -> io::Result<Records<'a, R>> {
        let length = file.seek(SeekFrom::End(0))?;
        file.rewind()?;
        Ok(Records {
            file: BufReader::with_capacity(BUFFER_BYTES, file),
            framing,
            crc,
            length,
            position: 0,
            next_offset: 0,
            body: Vec::new(),
        })
    }

    /// The offset of the next record. It does not advance past a record that `read_next` rejects.
    pub fn offset(&self) -> u64 {
        self.next_offset
    }

    pub fn bytes_left(&self) -> u64 {
        self.length.saturating_sub(self.next_offset)
    }

    /// Reads the next record, or `None` at the end of the file.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub fn read_next(&mut self) -> io::Result<Result<Option<Record<'_>>, RecordError>> {
        if let Err(error) = self.check_version()? {
            return Ok(Err(error));
        }
        if self.bytes_left() == 0 {
            return Ok(Ok(None));
        }
        Ok(self.read_record(None)?.map(Some))
    }

    /// Reads the record at an index entry. Advances past the record even if it is corrupt.
    pub(super) fn read_at(
        &mut self,
        offset: u64,
        size: u32,
    ) -> io::Result<Result<Record<'_>, RecordError>> {
        let end = offset.saturating_add(HEADER_BYTES + u64::from(size));
        let error = match self.check_version()? {
            Ok(()) if end > self.length => Some(RecordError::Truncated),
            Ok(()) => {
                self.next_offset = offset;
                self.read_record(Some(size))?.err()
            }
            Err(error) => Some(error),
        };
        self.next_offset = end;
        let body = &self.body;
        Ok(error.map_or(Ok(Record { kind: 0, body }), Err))
    }

    /// At the start of the file, reads and checks the version. Does nothing anywhere else.
    fn check_version(&mut self) -> io::Result<Result<(), RecordError>> {
        if self.next_offset == 0 {
            if self.length < VERSION.len() as u64 {
                return Ok(Err(RecordError::Truncated));
            }
            if self.read_array()? != VERSION {
                return Ok(Err(RecordError::Version));
            }
            self.next_offset = self.position;
        }
        Ok(Ok(()))
    }

    /// Reads the record at `next_offset`. `indexed_size` is its size according to the index, if
    /// known.
    fn read_record(
        &mut self,
        indexed_size: Option<u32>,
    ) -> io::Result<Result<Record<'_>, RecordError>> {
        let Some(remaining) = self.bytes_left().checked_sub(HEADER_BYTES) else {
            return Ok(Err(RecordError::Truncated));
        };

        let [size @ .., top_byte, a, b, c, d]: [u8; 8] = self.read_array()?;
        let (kind, top_byte) = match self.framing {
            Framing::Plain => (0, top_byte),
            Framing::WithKinds => (top_byte, 0),
        };
        let size = u32::from_le_bytes([size[0], size[1], size[2], top_byte]);
        let checksum = u32::from_le_bytes([a, b, c, d]);

        if indexed_size.is_some_and(|expected_size| expected_size != size)
            || u64::from(size) > BODY_BYTES_MAX
        {
            return Ok(Err(RecordError::Size));
        }
        if size == 0 {
            let is_blank =
                indexed_size.is_none() && (kind, checksum) == (0, 0) && self.has_only_zeros()?;
            return Ok(Err(if is_blank {
                RecordError::Truncated
            } else {
                RecordError::Size
            }));
        }

        self.body.clear();
        let mut body = self.file.by_ref().take(remaining.min(size.into()));
        let read = body.read_to_end(&mut self.body)? as u64;
        self.position += read;
        if read < size.into() {
            // If a prefix of the body matches the checksum, the record is complete and its size is
            // corrupt.
            return Ok(Err(if self.crc.matches_any_prefix(&self.body, checksum) {
                RecordError::Size
            } else {
                RecordError::Truncated
            }));
        }
        if self.crc.checksum(&self.body) != checksum {
            return Ok(Err(RecordError::Checksum));
        }

        self.next_offset = self.position;
        let body = &self.body;
        Ok(Ok(Record { kind, body }))
    }

    /// Reads `BYTES` bytes at `next_offset`. The caller has checked that the file is long enough.
    fn read_array<const BYTES: usize>(&mut self) -> io::Result<[u8; BYTES]> {
        if self.position != self.next_offset {
            let distance = self.next_offset.wrapping_sub(self.position).cast_signed();
            self.file.seek_relative(distance)?;
        }
        let mut bytes = [0; BYTES];
        self.file.read_exact(&mut bytes)?;
        self.position = self.next_offset + BYTES as u64;
        Ok(bytes)
    }

    fn has_only_zeros(&mut self) -> io::Result<bool> {
        loop {
            let bytes = self.file.fill_buf()?;
            if bytes.is_empty() || bytes.iter().any(|byte| *byte != 0) {
                return Ok(bytes.is_empty());
            }
            let count = bytes.len();
            self.file.consume(count);
            self.position += count as u64;
        }
    }
}

impl Record<'_> {
    pub(super) fn decode<T: Message + Default>(self) -> Result<T, RecordError> {
        T::decode(self.body).map_err(|_| RecordError::Content)
    }
}

impl fmt::Display for RecordError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            RecordError::Truncated => "the file is truncated",
            RecordError::Version => "the file does not begin with version 1",
            RecordError::Size => "the size of a record is wrong",
            RecordError::Checksum => "the checksum of a record is wrong",
            RecordError::Content => "the content of a record is not valid",
            RecordError::Order => "an earlier message has this sequence, or a higher one",
        })
    }
}

impl Crc {
    /// The polynomials that Go predefines, in reversed bit order: IEEE (the default), Castagnoli
    /// and Koopman.
    pub const KNOWN: [u32; 3] = [0xedb8_8320, 0x82f6_3b78, 0xeb31_d82e];

    pub fn new(polynomial: u32) -> Crc {
        let shift = |sum: u32, _| (sum >> 1) ^ (polynomial * (sum & 1));
        let mut table = Box::new([0; 256]);
        for (byte, entry) in (0..).zip(table.iter_mut()) {
            *entry = (0..8).fold(byte, shift);
        }
        Crc { polynomial, table }
    }

    pub fn checksum(&self, bytes: &[u8]) -> u32 {
        // The IEEE polynomial has a fast implementation.
        if self.polynomial == Crc::KNOWN[0] {
            crc32fast::hash(bytes)
        } else {
            self.prefix_checksums(bytes).last().unwrap_or(0)
        }
    }

    fn matches_any_prefix(&self, bytes: &[u8], checksum: u32) -> bool {
        self.prefix_checksums(bytes)
            .any(|prefix_sum| prefix_sum == checksum)
    }

    fn prefix_checksums(&self, bytes: &[u8]) -> impl Iterator<Item = u32> {
        bytes.iter().scan(u32::MAX, |sum, byte| {
            *sum = self.table[usize::from(sum.to_le_bytes()[0] ^ byte)] ^ (*sum >> 8);
            Some(!*sum)
        })
    }
}
