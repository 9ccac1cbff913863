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
use trunkline_base::codec::Take;
use trunkline_base::subject::{Subject, has_white_space};
use trunkline_log::{NewMessage, Sequence};
use trunkline_protocols::wire::s2;

/// Maximum size of a block, compressed or not. nats-server closes a block at 8 MiB, or after one
/// message.
pub const BYTES_MAX: usize = 128 << 20;

/// nats-server treats a longer record as corrupt.
const RECORD_BYTES_MAX: usize = 32 << 20;
const HEAD_BYTES: usize = 22;
const HAS_HEADERS: u32 = 1 << 31;
/// Flag bits in a record's sequence field.
const IS_GONE: u64 = 1 << 63;
const IS_TOMBSTONE: u64 = 1 << 62;
const COMPRESSED: &[u8] = b"cmp\x01";

/// Maximum number of bytes to checksum while searching for intact records after a corrupt one.
const SEARCHED_BYTES_MAX: usize = 256 << 20;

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
    Unusable,
    /// The sequence was skipped, or its message was erased.
    Gone,
    /// Deletes the message with this sequence, which may be in any block.
    Tombstone,
}

/// Iterates over the records of an uncompressed block, stopping at the first corrupt one.
#[derive(Debug)]
pub struct Records<'a> {
    rest: &'a [u8],
    checksum: Checksum,
    /// The number of bytes that [`Records::skip_damage`] has checksummed so far.
    searched: usize,
}

/// Returns the hasher for the records of block `number`.
pub fn checksum(stream: &str, number: u32) -> Checksum {
    Checksum::named(&format!("{stream}-{number}"))
}

/// Decompresses a block. An uncompressed block is returned unchanged.
///
/// # Errors
/// Returns a description of the corruption.
pub fn unpack(block: Vec<u8>) -> Result<Vec<u8>, &'static str> {
    let Some(mut rest) = block.strip_prefix(COMPRESSED) else {
        return Ok(block);
    };
    // The length field of an uncompressed record can look like the magic.
    if rest.number().is_none() || !s2::begins_stream(rest) {
        return Ok(block);
    }
    let (packed, end) = rest
        .split_last_chunk::<CHECKSUM_BYTES>()
        .ok_or("it is cut")?;
    let mut plain = s2::unpack(packed, BYTES_MAX)?;
    plain.extend_from_slice(end);
    Ok(plain)
}

impl<'a> Records<'a> {
    pub fn new(plain: &'a [u8], checksum: Checksum) -> Records<'a> {
        Records {
            rest: plain,
            checksum,
            searched: 0,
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
        if first(written).is_some() {
            return false;
        }
        let mut searched = 0;
        let mut later = (1..self.rest.len()).filter_map(|at| first(&self.rest[at..]));
        !later.any(|record| {
            searched += record.len();
            searched > SEARCHED_BYTES_MAX || read(record, &self.checksum).is_some()
        })
    }

    /// Skips from a corrupt record to the next intact one. Returns the number of bytes skipped, or
    /// `None` if there is no such record.
    ///
    /// A payload may itself look like records, so the chain of length fields is tried first. It is
    /// trusted if it leads to an intact record or to the end of the block. Otherwise every byte
    /// offset is tried.
    pub fn skip_damage(&mut self) -> Option<usize> {
        let rest = self.rest;
        let behind = |at: &usize| first(&rest[*at..]).map(|record| at + record.len());
        let mut places = std::iter::successors(behind(&0), behind).chain(1..rest.len());
        let at = places.find(|at| {
            let record = first(&rest[*at..]);
            self.searched += record.map_or(0, <[u8]>::len) + 1;
            *at == rest.len()
                || self.searched > SEARCHED_BYTES_MAX
                || record.is_some_and(|record| read(record, &self.checksum).is_some())
        })?;
        (at < rest.len() && self.searched <= SEARCHED_BYTES_MAX).then(|| {
            self.rest = &rest[at..];
            at
        })
    }

    /// Iterates over all intact records, skipping corrupt ones.
    pub fn intact(mut self) -> impl Iterator<Item = Record<'a>> {
        std::iter::from_fn(move || {
            self.next()
                .or_else(|| self.skip_damage().and_then(|_| self.next()))
        })
    }
}

impl<'a> Iterator for Records<'a> {
    type Item = Record<'a>;

    fn next(&mut self) -> Option<Record<'a>> {
        let bytes = first(self.rest)?;
        let record = read(bytes, &self.checksum)?;
        self.rest = &self.rest[bytes.len()..];
        Some(record)
    }
}

/// Returns the bytes of the first record, if its length is plausible.
fn first(bytes: &[u8]) -> Option<&[u8]> {
    let length = (u32::from_le_bytes(*bytes.first_chunk()?) & !HAS_HEADERS) as usize;
    bytes
        .get(..length)
        .filter(|_| length >= HEAD_BYTES + CHECKSUM_BYTES)
}

fn read<'a>(record: &'a [u8], checksum: &Checksum) -> Option<Record<'a>> {
    let (mut rest, expected) = record.split_last_chunk()?;
    let has_headers = u32::from_le_bytes(take_array(&mut rest)?) & HAS_HEADERS != 0;
    let sequence = take_array(&mut rest)?;
    let time = take_array(&mut rest)?;
    let subject_bytes = u16::from_le_bytes(take_array(&mut rest)?);
    let subject = rest.split_off(..usize::from(subject_bytes))?;
    let headers_bytes = if has_headers {
        u32::from_le_bytes(take_array(&mut rest)?) as usize
    } else {
        0
    };
    // Bytes 4..20 are the sequence and the time. The length fields are not checksummed.
    if checksum.of(&[&record[4..20], subject, rest]) != *expected {
        return None;
    }
    let sequence = u64::from_le_bytes(sequence);
    let time = unsigned_time(i64::from_le_bytes(time));
    let content = if sequence & IS_TOMBSTONE != 0 {
        Content::Tombstone
    } else if sequence & IS_GONE != 0 || sequence == 0 {
        Content::Gone
    } else {
        let (headers, payload) = rest.split_at_checked(headers_bytes)?;
        let subject = Subject::new(subject).filter(|_| !has_white_space(subject));
        subject.map_or(Content::Unusable, |subject| {
            Content::Message(NewMessage {
                subject,
                headers,
                payload,
                time,
            })
        })
    };
    Some(Record {
        sequence: sequence & !(IS_GONE | IS_TOMBSTONE),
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
    let parts = [message.subject.as_bytes(), message.headers, message.payload];
    write(out, checksum, usable(sequence)?, message.time, parts)
}

/// Appends a placeholder record that consumes a sequence.
///
/// # Errors
/// Returns the reason if nats-server could not store the record.
pub fn write_gone(
    out: &mut Vec<u8>,
    checksum: &Checksum,
    sequence: Sequence,
    time: u64,
) -> Result<(), &'static str> {
    write(out, checksum, usable(sequence)? | IS_GONE, time, [&[]; 3])
}

fn usable(sequence: Sequence) -> Result<Sequence, &'static str> {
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
    [subject, headers, payload]: [&[u8]; 3],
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
    let content: usize = parts.iter().map(|part| part.len()).sum();
    let length = Some(HEAD_BYTES + content + CHECKSUM_BYTES);
    let length = length.filter(|length| *length <= RECORD_BYTES_MAX);
    let length = length.and_then(|length| u32::try_from(length).ok());
    let length = length.ok_or(TOO_LARGE)?;
    let subject_bytes = u16::try_from(subject.len()).map_err(|_| "its subject is too long")?;
    let numbers = [sequence, time].map(u64::to_le_bytes);
    out.extend_from_slice(&(length | flag).to_le_bytes());
    out.extend_from_slice(numbers.as_flattened());
    out.extend_from_slice(&subject_bytes.to_le_bytes());
    parts.iter().for_each(|part| out.extend_from_slice(part));
    out.extend_from_slice(&checksum.of(&[numbers.as_flattened(), subject, headers, payload]));
    Ok(())
}
