//! A message block of nats-server: a series of checksummed records. Integers are little-endian.
//!
//! ```text
//! length u32 (bit 31: has headers) | sequence u64 | time i64 | subject length u16 | subject |
//! [headers length u32 | headers] | payload | checksum [8]
//! ```
//!
//! A compressed block consists of `cmp`, the byte 1, the uncompressed length, an S2 stream of all
//! but the block's last 8 bytes, and those 8 bytes. The length is ignored, because nats-server 2.11
//! writes the compressed length there.

use super::{CHECKSUM_BYTES, Checksum, take_array, unsigned_time};
use trunkline_base::codec::Decode;
use trunkline_base::subject::{Subject, has_white_space};
use trunkline_log::{NewMessage, Sequence};
use trunkline_protocols::wire::s2;

/// Maximum size of a block, compressed or not. nats-server closes a block at 8 MiB, or after one
/// message.
pub const BYTES_MAX: usize = 128 << 20;

/// nats-server treats a longer record as corrupt.
const RECORD_BYTES_MAX: usize = 32 << 20;
const HEADER_BYTES: usize = 22;
const HAS_HEADERS: u32 = 1 << 31;
/// Flag bits in a record's sequence field.
const IS_ERASED: u64 = 1 << 63;
const IS_TOMBSTONE: u64 = 1 << 62;
const COMPRESSED_MAGIC: &[u8] = b"cmp\x01";

/// Maximum number of bytes to checksum while searching for intact records after a corrupt one.
const RESYNC_BYTES_MAX: usize = 256 << 20;

#[derive(Clone, Copy, Debug)]
pub struct Record<'a> {
    pub sequence: Sequence,
    pub time: u64,
    pub content: Content<'a>,
}

#[derive(Clone, Copy, Debug)]
pub enum Content<'a> {
    Message(NewMessage<'a>),
    /// A message with an invalid subject.
    InvalidSubject,
    /// The sequence was skipped, or its message was erased.
    Erased,
    /// Deletes the message with this sequence, which may be in any block.
    Tombstone,
}

/// Iterates over the records of an uncompressed block, stopping at the first corrupt one.
#[derive(Debug)]
pub struct Records<'a> {
    rest: &'a [u8],
    checksum: Checksum,
    /// The number of bytes that [`Records::skip_corruption`] has checksummed so far.
    searched_bytes: usize,
}

/// Returns the hasher for the records of block `number`.
pub fn checksum(stream: &str, number: u32) -> Checksum {
    Checksum::from_name(&format!("{stream}-{number}"))
}

/// Decompresses a block. An uncompressed block is returned unchanged.
///
/// # Errors
/// Returns a description of the corruption.
pub fn decompress(block: Vec<u8>) -> Result<Vec<u8>, &'static str> {
    let Some(mut rest) = block.strip_prefix(COMPRESSED_MAGIC) else {
        return Ok(block);
    };
    // The length field of an uncompressed record can look like the magic.
    if rest.take_varint().is_none() || !s2::is_stream_start(rest) {
        return Ok(block);
    }
    let (compressed, trailer) = rest
        .split_last_chunk::<CHECKSUM_BYTES>()
        .ok_or("it is cut")?;
    let mut plain = s2::decode_stream(compressed, BYTES_MAX)?;
    plain.extend_from_slice(trailer);
    Ok(plain)
}

impl<'a> Records<'a> {
    pub fn new(plain: &'a [u8], checksum: Checksum) -> Records<'a> {
        Records {
            rest: plain,
            checksum,
            searched_bytes: 0,
        }
    }

    /// Returns the number of unread bytes. Any that remain once iteration has ended are corrupt.
    pub fn bytes_left(&self) -> usize {
        self.rest.len()
    }

    /// Whether the unread bytes look like a torn write: a partial record or zeros, with no intact
    /// record after them.
    pub fn is_torn(&self) -> bool {
        let written = self.rest.iter().rposition(|byte| *byte != 0);
        let written = &self.rest[..written.map_or(0, |last| last + 1)];
        if first_record(written).is_some() {
            return false;
        }
        let mut searched_bytes = 0;
        let mut candidates = (1..self.rest.len()).filter_map(|at| first_record(&self.rest[at..]));
        !candidates.any(|record| {
            searched_bytes += record.len();
            searched_bytes > RESYNC_BYTES_MAX || read(record, &self.checksum).is_some()
        })
    }

    /// Skips from a corrupt record to the next intact one. Returns the number of bytes skipped, or
    /// `None` if there is no such record.
    ///
    /// A payload may itself look like records, so the chain of length fields is tried first. It is
    /// trusted if it leads to an intact record or to the end of the block. Otherwise every byte
    /// offset is tried.
    pub fn skip_corruption(&mut self) -> Option<usize> {
        let rest = self.rest;
        let next_offset = |at: &usize| first_record(&rest[*at..]).map(|record| at + record.len());
        let mut offsets = std::iter::successors(next_offset(&0), next_offset).chain(1..rest.len());
        let at = offsets.find(|at| {
            let record = first_record(&rest[*at..]);
            self.searched_bytes += record.map_or(0, <[u8]>::len) + 1;
            *at == rest.len()
                || self.searched_bytes > RESYNC_BYTES_MAX
                || record.is_some_and(|record| read(record, &self.checksum).is_some())
        })?;
        (at < rest.len() && self.searched_bytes <= RESYNC_BYTES_MAX).then(|| {
            self.rest = &rest[at..];
            at
        })
    }

    /// Iterates over all intact records, skipping corrupt ones.
    pub fn intact(mut self) -> impl Iterator<Item = Record<'a>> {
        std::iter::from_fn(move || {
            self.next()
                .or_else(|| self.skip_corruption().and_then(|_| self.next()))
        })
    }
}

impl<'a> Iterator for Records<'a> {
    type Item = Record<'a>;

    fn next(&mut self) -> Option<Record<'a>> {
        let bytes = first_record(self.rest)?;
        let record = read(bytes, &self.checksum)?;
        self.rest = &self.rest[bytes.len()..];
        Some(record)
    }
}

/// Returns the bytes of the first record, if its length is plausible.
fn first_record(bytes: &[u8]) -> Option<&[u8]> {
    let length = (u32::from_le_bytes(*bytes.first_chunk()?) & !HAS_HEADERS) as usize;
    if length < HEADER_BYTES + CHECKSUM_BYTES {
        return None;
    }
    bytes.get(..length)
}

fn read<'a>(record: &'a [u8], checksum: &Checksum) -> Option<Record<'a>> {
    let (mut rest, expected_checksum) = record.split_last_chunk()?;
    let has_headers = u32::from_le_bytes(take_array(&mut rest)?) & HAS_HEADERS != 0;
    let sequence = take_array(&mut rest)?;
    let time = take_array(&mut rest)?;
    let subject_len = u16::from_le_bytes(take_array(&mut rest)?);
    let subject = rest.split_off(..usize::from(subject_len))?;
    let headers_len = if has_headers {
        u32::from_le_bytes(take_array(&mut rest)?) as usize
    } else {
        0
    };

    // Bytes 4..20 are the sequence and the time. The length fields are not checksummed.
    if checksum.compute(&[&record[4..20], subject, rest]) != *expected_checksum {
        return None;
    }

    let sequence = u64::from_le_bytes(sequence);
    let time = unsigned_time(i64::from_le_bytes(time));
    let content = if sequence & IS_TOMBSTONE != 0 {
        Content::Tombstone
    } else if sequence & IS_ERASED != 0 || sequence == 0 {
        Content::Erased
    } else {
        let (headers, payload) = rest.split_at_checked(headers_len)?;
        match Subject::new(subject) {
            Some(valid) if !has_white_space(subject) => Content::Message(NewMessage {
                subject: valid,
                headers,
                payload,
                time,
            }),
            _ => Content::InvalidSubject,
        }
    };

    Some(Record {
        sequence: sequence & !(IS_ERASED | IS_TOMBSTONE),
        time,
        content,
    })
}

/// Appends a message record.
///
/// # Errors
/// Returns the reason if nats-server could not store the message.
pub fn write_message(
    out: &mut Vec<u8>,
    checksum: &Checksum,
    sequence: Sequence,
    message: &NewMessage<'_>,
) -> Result<(), &'static str> {
    write(
        out,
        checksum,
        check_sequence(sequence)?,
        message.time,
        message.subject.as_bytes(),
        message.headers,
        message.payload,
    )
}

/// Appends a placeholder record that consumes a sequence.
///
/// # Errors
/// Returns the reason if nats-server could not store the record.
pub fn write_erased(
    out: &mut Vec<u8>,
    checksum: &Checksum,
    sequence: Sequence,
    time: u64,
) -> Result<(), &'static str> {
    write(
        out,
        checksum,
        check_sequence(sequence)? | IS_ERASED,
        time,
        &[],
        &[],
        &[],
    )
}

fn check_sequence(sequence: Sequence) -> Result<Sequence, &'static str> {
    let is_usable = sequence < IS_TOMBSTONE;
    is_usable
        .then_some(sequence)
        .ok_or("nats-server has no sequences from 2^62 on")
}

fn write(
    out: &mut Vec<u8>,
    checksum: &Checksum,
    sequence: u64,
    time: u64,
    subject: &[u8],
    headers: &[u8],
    payload: &[u8],
) -> Result<(), &'static str> {
    const TOO_LARGE: &str = "nats-server stores no message of more than 32 MiB";
    let headers_bytes = u32::try_from(headers.len()).map_err(|_| TOO_LARGE)?;
    let headers_bytes = headers_bytes.to_le_bytes();
    let (flag, headers_bytes) = if headers.is_empty() {
        (0, &[][..])
    } else {
        (HAS_HEADERS, &headers_bytes[..])
    };

    let parts = [subject, headers_bytes, headers, payload];
    let content_bytes: usize = parts.iter().map(|part| part.len()).sum();
    let length = HEADER_BYTES + content_bytes + CHECKSUM_BYTES;
    if length > RECORD_BYTES_MAX {
        return Err(TOO_LARGE);
    }
    let length = u32::try_from(length).map_err(|_| TOO_LARGE)?;
    let subject_len = u16::try_from(subject.len()).map_err(|_| "its subject is too long")?;

    let sequence_and_time = [sequence, time].map(u64::to_le_bytes);
    out.extend_from_slice(&(length | flag).to_le_bytes());
    out.extend_from_slice(sequence_and_time.as_flattened());
    out.extend_from_slice(&subject_len.to_le_bytes());
    parts.iter().for_each(|part| out.extend_from_slice(part));
    out.extend_from_slice(&checksum.compute(&[
        sequence_and_time.as_flattened(),
        subject,
        headers,
        payload,
    ]));
    Ok(())
}
