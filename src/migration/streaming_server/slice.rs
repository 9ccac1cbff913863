//! A *slice* of a nats-streaming-server channel: the data file `msgs.N.dat`, whose records are
//! messages, and its index `msgs.N.idx`:
//!
//! ```text
//! u32 version (1) | each: u64 sequence, u64 offset, u64 time, u32 size, u32 CRC-32 of these
//! ```
//!
//! The index is authoritative, because a publish is acknowledged only once both files have its
//! message. After a crash, the server may leave unindexed records, and later append new records
//! that reuse their sequences. Once the index ends or is corrupt, records are read sequentially.

use super::records::{
    BUFFER_BYTES, Crc, Framing, HEADER_BYTES, Record, RecordError, Records, VERSION,
};
use std::io::{self, BufReader, ErrorKind, Read, Seek};
use trunkline_jetstream::backup::nats_files::take_array;
use trunkline_log::{CLIENT_SEQUENCE_MAX, Sequence};
use trunkline_stan::protocol::Delivery;

const ENTRY_BYTES: usize = 32;

#[derive(Debug)]
pub struct Slice<'a, R> {
    records: Records<'a, R>,
    crc: &'a Crc,
    /// `None` once the index has no more usable entries.
    index: Option<BufReader<R>>,
    is_index_intact: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Item {
    /// A message, and the size that the server counts against `max_bytes`.
    Message(Delivery, u64),
    /// An indexed message that cannot be read.
    Lost(Sequence, RecordError),
    /// The end of the slice, with the unreadable tail of the file if there is one.
    End(Option<UnreadableTail>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnreadableTail {
    pub offset: u64,
    pub bytes: u64,
    pub flaw: RecordError,
}

impl<'a, R: Read + Seek> Slice<'a, R> {
    /// # Errors
    /// If a file cannot be read.
    pub fn open(messages: R, index: Option<R>, crc: &'a Crc) -> io::Result<Slice<'a, R>> {
        let mut index = index.map(|file| BufReader::with_capacity(BUFFER_BYTES, file));
        if index.as_mut().map(read_array).transpose()?.flatten() != Some(VERSION) {
            index = None;
        }
        Ok(Slice {
            records: Records::open(messages, Framing::Plain, crc)?,
            crc,
            is_index_intact: index.is_some(),
            index,
        })
    }

    /// Whether the index existed and was intact. The result is only final once the slice has been
    /// read to its end. If the index was intact, no publisher received an ack for the
    /// [`UnreadableTail`].
    pub fn is_index_intact(&self) -> bool {
        self.is_index_intact
    }

    /// Whether the last item came from beyond the end of an intact index.
    pub fn is_past_index(&self) -> bool {
        self.index.is_none() && self.is_index_intact
    }

    /// Reads the next item. The last one is an [`Item::End`].
    ///
    /// # Errors
    /// If a file cannot be read.
    pub fn read_next(&mut self) -> io::Result<Item> {
        if let Some((sequence, offset, size)) = self.read_entry()? {
            let read = self.records.read_at(offset, size)?.and_then(parse_message);
            return Ok(match read {
                Ok((message, bytes)) if message.sequence == sequence => {
                    Item::Message(message, bytes)
                }
                Ok(_) => Item::Lost(sequence, RecordError::Content),
                Err(flaw) => Item::Lost(sequence, flaw),
            });
        }

        let offset = self.records.offset();
        let bytes = self.records.bytes_left();
        let record = self.records.read_next()?;
        let read = record.and_then(|record| record.map(parse_message).transpose());
        Ok(match read {
            Ok(Some((message, bytes))) => Item::Message(message, bytes),
            Ok(None) => Item::End(None),
            Err(flaw) => Item::End(Some(UnreadableTail {
                offset,
                bytes,
                flaw,
            })),
        })
    }

    /// Reads the sequence, offset and size of the next index entry. Stops using the index at its
    /// end, or at a corrupt entry.
    fn read_entry(&mut self) -> io::Result<Option<(Sequence, u64, u32)>> {
        let bytes = self.index.as_mut().map(read_array).transpose()?.flatten();
        // An all-zero entry counts as the end of the index, not as corruption.
        let bytes = bytes.filter(|bytes| *bytes != [0; ENTRY_BYTES]);
        let entry = bytes.and_then(|bytes| self.parse_entry(&bytes));
        if entry.is_none() {
            self.is_index_intact &= bytes.is_none();
            self.index = None;
        }
        Ok(entry)
    }

    /// Parses and validates an index entry. Entries must not overlap, so that no byte is read
    /// twice.
    fn parse_entry(&self, bytes: &[u8]) -> Option<(Sequence, u64, u32)> {
        let (mut rest, checksum) = bytes.split_last_chunk()?;
        let is_intact = self.crc.checksum(rest) == u32::from_le_bytes(*checksum);
        let mut next_u64 = || take_array(&mut rest).map(u64::from_le_bytes);
        let sequence = next_u64()?;
        let offset = next_u64()?;
        let _time = next_u64()?;
        let size = u32::from_le_bytes(take_array(&mut rest)?);
        let is_after_previous = offset >= self.records.offset().max(VERSION.len() as u64);
        (is_intact && is_after_previous && is_valid_sequence(sequence))
            .then_some((sequence, offset, size))
    }
}

/// Decodes a message, and returns it with the size that the server counts against `max_bytes`.
fn parse_message(record: Record<'_>) -> Result<(Delivery, u64), RecordError> {
    let message: Delivery = record.decode()?;
    let bytes = HEADER_BYTES + (record.body.len() + ENTRY_BYTES) as u64;
    if is_valid_sequence(message.sequence) {
        Ok((message, bytes))
    } else {
        Err(RecordError::Content)
    }
}

fn is_valid_sequence(sequence: u64) -> bool {
    (1..CLIENT_SEQUENCE_MAX).contains(&sequence)
}

/// Reads exactly `BYTES` bytes, or returns `None` if the file ends first.
fn read_array<const BYTES: usize>(file: &mut impl Read) -> io::Result<Option<[u8; BYTES]>> {
    let mut bytes = [0; BYTES];
    match file.read_exact(&mut bytes) {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(None),
        read => read.map(|()| Some(bytes)),
    }
}
