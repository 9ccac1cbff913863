//! The encoding of a log record. *Hot path.*
//!
//! A record has a 32-byte little-endian header, followed by its content:
//!
//! ```text
//! length u32 | crc u32 | kind u8 | 0 | name length u16 | headers length u32 |
//! sequence u64 | time u64 | name, content
//! ```
//!
//! A message's name is its subject. Its headers, payload and CR LF are stored contiguously as on
//! the wire, so a delivery copies them in one go.
//!
//! The checksum is a CRC-32C seeded with the segment's salt and the record's offset. A record is
//! thus valid only where it was written: not in another segment, and not in a reused disk block.
//!
//! Invariant: a length from a file is checked against the remaining bytes before it is used.

use crate::{NewMessage, SEQUENCE_MAX, Sequence, Stored};

pub(crate) const HEAD_BYTES: usize = 32;
const LINE_END: &[u8] = b"\r\n";

/// The overhead of a message record beyond its subject, headers and payload.
pub(crate) const MESSAGE_OVERHEAD_BYTES: usize = HEAD_BYTES + LINE_END.len();

/// The length of a commit record.
pub(crate) const COMMIT_BYTES: usize = HEAD_BYTES + 12;

const MESSAGE: u8 = 1;
const REMOVED: u8 = 2;
const PUT_STATE: u8 = 3;
const CHANGE_STATE: u8 = 4;
const REMOVE_STATE: u8 = 5;
const COMMIT: u8 = 6;
const ERASED: u8 = 7;

/// The name in a record of removed messages that must be overwritten. Earlier versions ignore the
/// name, and treat the record as an ordinary removal.
const TO_ERASE: &[u8] = b"erase";

/// A decoded log record.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Record<'a> {
    Message(Stored<'a>),
    /// Removed messages, encoded by [`crate::format::ranges`].
    Removed(&'a [u8]),
    /// Like `Removed`, for messages whose bytes must be overwritten. The `Removed` record that
    /// follows lists them too.
    ToErase(&'a [u8]),
    PutState {
        name: &'a [u8],
        value: &'a [u8],
    },
    ChangeState {
        name: &'a [u8],
        change: &'a [u8],
    },
    RemoveState {
        name: &'a [u8],
    },
    Commit(Commit),
    /// Takes the place of an erased message.
    Erased,
}

impl<'a> Record<'a> {
    /// The name of the state that the record concerns.
    pub(crate) fn state_name(&self) -> Option<&'a [u8]> {
        match *self {
            Record::PutState { name, .. }
            | Record::ChangeState { name, .. }
            | Record::RemoveState { name } => Some(name),
            _ => None,
        }
    }
}

/// The record that ends a batch. A batch without one is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Commit {
    /// Everything before this offset is durable. The batch starts here, unless it follows one that
    /// was not yet synced.
    pub(crate) start: u32,
    /// All messages before this sequence are removed.
    pub(crate) first: Sequence,
    /// The next sequence to be assigned.
    pub(crate) next: Sequence,
    /// The time of the last message.
    pub(crate) last_time: u64,
}

/// The seed of a segment's checksums.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Salt(pub(crate) u32);

/// The length of the record for `message`.
#[inline]
pub(crate) fn message_bytes(message: &NewMessage<'_>) -> usize {
    let subject = message.subject.as_bytes().len();
    MESSAGE_OVERHEAD_BYTES + subject + message.headers.len() + message.payload.len()
}

/// Appends a message, without its checksum.
#[inline]
pub(crate) fn write_message(out: &mut Vec<u8>, message: &NewMessage<'_>, sequence: Sequence) {
    let subject = message.subject.as_bytes();
    let mut head = head(MESSAGE, subject, message_bytes(message));
    head[12..16].copy_from_slice(&length(message.headers.len()).to_le_bytes());
    head[16..24].copy_from_slice(&sequence.to_le_bytes());
    head[24..].copy_from_slice(&message.time.to_le_bytes());

    out.extend_from_slice(&head);
    out.extend_from_slice(subject);
    if !message.headers.is_empty() {
        out.extend_from_slice(message.headers);
    }
    out.extend_from_slice(message.payload);
    out.extend_from_slice(LINE_END);
}

/// Appends a record other than a message, without its checksum.
pub(crate) fn write(out: &mut Vec<u8>, record: &Record<'_>) {
    let mut commit_content = [0; 12];
    let (kind, name, content): (u8, &[u8], &[u8]) = match record {
        Record::Message(_) | Record::Erased => return,
        Record::Removed(ranges) => (REMOVED, b"", ranges),
        Record::ToErase(ranges) => (REMOVED, TO_ERASE, ranges),
        Record::PutState { name, value } => (PUT_STATE, name, value),
        Record::ChangeState { name, change } => (CHANGE_STATE, name, change),
        Record::RemoveState { name } => (REMOVE_STATE, name, b""),
        Record::Commit(commit) => {
            commit_content[..4].copy_from_slice(&commit.start.to_le_bytes());
            commit_content[4..].copy_from_slice(&commit.first.to_le_bytes());
            (COMMIT, b"", &commit_content)
        }
    };

    let mut head = head(kind, name, HEAD_BYTES + name.len() + content.len());
    if let Record::Commit(commit) = record {
        head[16..24].copy_from_slice(&commit.next.to_le_bytes());
        head[24..].copy_from_slice(&commit.last_time.to_le_bytes());
    }
    for part in [&head, name, content] {
        out.extend_from_slice(part);
    }
}

/// Builds a sealed `Erased` record to replace one of length `bytes`.
pub(crate) fn erased(bytes: usize, salt: Salt, offset: u32) -> Vec<u8> {
    let mut record = empty(bytes);
    seal(&mut record, salt, offset);
    record
}

/// Builds an `Erased` record without its checksum.
pub(crate) fn empty(bytes: usize) -> Vec<u8> {
    let mut record = head(ERASED, b"", bytes).to_vec();
    record.resize(bytes, 0);
    record
}

/// Builds the header of a message of length `bytes` with no checksum, so that it counts as damaged.
pub(crate) fn damaged_message(bytes: usize) -> Vec<u8> {
    head(MESSAGE, b"", bytes).to_vec()
}

/// If `bytes` is a single `Erased` record for `offset`, calls `fill` to replace its zero padding,
/// and updates the checksum. An encrypted store needs this: known bytes encrypted with the
/// keystream of the erased message would reveal that message.
pub fn overwrite_erased_padding(bytes: &mut [u8], offset: u32, fill: impl FnOnce(&mut [u8])) {
    let is_single_record = first(bytes).is_some_and(|record| record.len() == bytes.len());
    if is_single_record && bytes[8] == ERASED {
        let old_crc = checksum(bytes, Salt(0), offset);
        fill(&mut bytes[HEAD_BYTES..]);
        // CRC is linear, so the checksum changes by the same bits regardless of the salt.
        let crc = u32_at(bytes, 4).unwrap_or(0) ^ old_crc ^ checksum(bytes, Salt(0), offset);
        bytes[4..8].copy_from_slice(&crc.to_le_bytes());
    }
}

fn head(kind: u8, name: &[u8], bytes: usize) -> [u8; HEAD_BYTES] {
    let mut head = [0; HEAD_BYTES];
    head[..4].copy_from_slice(&length(bytes).to_le_bytes());
    head[8] = kind;
    let name_length = u16::try_from(name.len()).unwrap_or(u16::MAX);
    head[10..12].copy_from_slice(&name_length.to_le_bytes());
    head
}

/// Sets the checksum of a record located at `offset` in its segment.
pub(crate) fn seal(record: &mut [u8], salt: Salt, offset: u32) {
    let crc = checksum(record, salt, offset);
    if let Some(crc_field) = record.get_mut(4..8) {
        crc_field.copy_from_slice(&crc.to_le_bytes());
    }
}

/// Sets the checksums of consecutive records starting at `offset`.
pub(crate) fn seal_all(mut records: &mut [u8], salt: Salt, mut offset: u32) {
    while !records.is_empty() {
        let bytes = first(records).expect("records are whole").len();
        let (record, tail) = records.split_at_mut(bytes);
        seal(record, salt, offset);
        records = tail;
        offset += length(bytes);
    }
}

/// Returns the first record in `bytes`, located at `offset` in its segment. `None` if there is none
/// or it is corrupt.
pub(crate) fn verified(bytes: &[u8], salt: Salt, offset: u32) -> Option<&[u8]> {
    let record = first(bytes)?;
    let crc = u32_at(record, 4)?;
    (crc == checksum(record, salt, offset)).then_some(record)
}

/// Returns the first record in `bytes`, without verifying its checksum.
pub(crate) fn first(bytes: &[u8]) -> Option<&[u8]> {
    let length = u32_at(bytes, 0)? as usize;
    if length < HEAD_BYTES {
        return None;
    }
    bytes.get(..length)
}

/// The fields of a record's header that [`peek`] returns.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Peeked {
    pub(crate) bytes: u32,
    /// `None` unless the record is a message.
    pub(crate) sequence: Option<Sequence>,
}

/// Reads the first record's header, without verifying the checksum. `None` if it is incomplete.
pub(crate) fn peek(bytes: &[u8]) -> Option<Peeked> {
    let head = bytes.first_chunk::<HEAD_BYTES>()?;
    Some(Peeked {
        bytes: u32_at(head, 0)?,
        sequence: (head[8] == MESSAGE).then_some(u64_at(head, 16)?),
    })
}

/// Whether a possibly damaged record has a known kind byte, followed by the reserved zero.
pub(crate) fn has_known_kind(record: &[u8]) -> bool {
    matches!(record.get(8..10), Some([MESSAGE..=ERASED, 0]))
}

/// Whether a possibly damaged record is of a kind that does not concern a state.
pub(crate) fn is_stateless(record: &[u8]) -> bool {
    matches!(record.get(8), Some(&(MESSAGE | REMOVED | COMMIT | ERASED)))
}

/// Whether a possibly damaged record removes messages.
pub(crate) fn is_removal(record: &[u8]) -> bool {
    record.get(8) == Some(&REMOVED)
}

/// Whether a possibly damaged record is a message or has replaced one.
pub(crate) fn is_message_or_erased(record: &[u8]) -> bool {
    matches!(record.get(8), Some(&(MESSAGE | ERASED)))
}

fn checksum(record: &[u8], salt: Salt, offset: u32) -> u32 {
    let start = salt.0 ^ position_seed(record, offset);
    super::checksum::append(start, record.get(8..).unwrap_or_default())
}

fn position_seed(record: &[u8], offset: u32) -> u32 {
    // An odd multiplier keeps distinct offsets distinct.
    offset.wrapping_mul(0x9e37_79b1) ^ length(record.len()).rotate_left(16)
}

/// The CRC-32C polynomial, in reflected form.
const POLYNOMIAL: u32 = 0x82f6_3b78;

/// Maximum record length for single-bit correction, which then takes about 1 ms.
const CORRECTED_BYTES_MAX: usize = 64 << 10;

/// Reconstructs the first record in `bytes`, if only its length field or a single bit is wrong. A
/// wrong length field is only tolerated if the record spans all of `bytes`.
pub(crate) fn correct_single_error(bytes: &[u8], salt: Salt, offset: u32) -> Option<Vec<u8>> {
    let difference = |record: &[u8]| Some(u32_at(record, 4)? ^ checksum(record, salt, offset));
    let is_correctable =
        |record: &&[u8]| (HEAD_BYTES..=CORRECTED_BYTES_MAX).contains(&record.len());
    if is_correctable(&bytes) && difference(bytes)? == 0 {
        return Some(bytes.to_vec());
    }

    let mut record = first(bytes).filter(is_correctable)?.to_vec();
    let difference = difference(&record)?;

    // The flipped bit is in the checksum field itself, so the content is intact.
    if difference.is_power_of_two() {
        return Some(record);
    }

    // A flipped bit's effect on the checksum depends only on its distance from the end. Try each
    // bit, except in the first 8 bytes (length and checksum).
    let mut crc_effect = 1;
    for bit in (8 * 8..8 * record.len()).rev() {
        crc_effect = (crc_effect >> 1) ^ (POLYNOMIAL * (crc_effect & 1));
        if crc_effect == difference {
            record[bit / 8] ^= 1 << (bit % 8);
            return Some(record);
        }
    }
    None
}

/// Computes the salt that makes a short record at `offset` valid. Such a salt exists for any bytes,
/// so only a second record can confirm it.
pub(crate) fn recover_salt(record: &[u8], offset: u32) -> Option<Salt> {
    // Run the CRC backwards over the record, from its checksum to the seed.
    let mut register = !u32_at(record, 4)?;
    for byte in record.get(8..)?.iter().rev() {
        for _ in 0..8 {
            let lowest = register >> 31;
            register = ((register ^ (POLYNOMIAL * lowest)) << 1) | lowest;
        }
        register ^= u32::from(*byte);
    }
    Some(Salt(!register ^ position_seed(record, offset)))
}

/// Decodes a record. `None` if the lengths in its header are inconsistent, or its kind is unknown.
pub(crate) fn parse(record: &[u8]) -> Option<Record<'_>> {
    let (header, content) = record.split_first_chunk::<HEAD_BYTES>()?;
    let name_length = u16::from_le_bytes([header[10], header[11]]);
    let (name, content) = content.split_at_checked(usize::from(name_length))?;

    Some(match header[8] {
        MESSAGE => Record::Message(message(header, name, content)?),
        REMOVED if name == TO_ERASE => Record::ToErase(content),
        REMOVED => Record::Removed(content),
        PUT_STATE => Record::PutState {
            name,
            value: content,
        },
        CHANGE_STATE => Record::ChangeState {
            name,
            change: content,
        },
        REMOVE_STATE => Record::RemoveState { name },
        COMMIT => Record::Commit(Commit {
            start: u32_at(content, 0)?,
            first: sequence_at(content, 4)?,
            next: sequence_at(header, 16)?,
            last_time: u64_at(header, 24)?,
        }),
        ERASED => Record::Erased,
        _ => return None,
    })
}

/// Decodes a commit record. `None` for any other kind.
pub(crate) fn parse_commit(record: &[u8]) -> Option<Commit> {
    match parse(record)? {
        Record::Commit(commit) => Some(commit),
        _ => None,
    }
}

/// Decodes a message record. `None` for any other kind. This is the part of [`parse`] that every
/// read needs, and must split the record in the same way.
#[inline]
pub(crate) fn parse_message(record: &[u8]) -> Option<Stored<'_>> {
    let (head, content) = record.split_first_chunk::<HEAD_BYTES>()?;
    if head[8] != MESSAGE {
        return None;
    }

    let name_length = u16::from_le_bytes([head[10], head[11]]);
    let (name, content) = content.split_at_checked(usize::from(name_length))?;
    message(head, name, content)
}

#[inline]
fn message<'a>(head: &[u8; HEAD_BYTES], subject: &'a [u8], body: &'a [u8]) -> Option<Stored<'a>> {
    let headers_length = u32_at(head, 12)? as usize;
    let is_complete = headers_length.checked_add(LINE_END.len())? <= body.len();
    is_complete.then_some(Stored {
        sequence: sequence_at(head, 16)?,
        time: u64_at(head, 24)?,
        subject,
        headers_length,
        body,
    })
}

pub(crate) fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    let bytes = bytes.get(offset..)?.first_chunk()?;
    Some(u32::from_le_bytes(*bytes))
}

pub(crate) fn u64_at(bytes: &[u8], offset: usize) -> Option<u64> {
    let bytes = bytes.get(offset..)?.first_chunk()?;
    Some(u64::from_le_bytes(*bytes))
}

#[inline]
pub(crate) fn sequence_at(bytes: &[u8], offset: usize) -> Option<Sequence> {
    u64_at(bytes, offset).filter(|sequence| *sequence <= SEQUENCE_MAX)
}

/// Narrows a length to its on-disk width. [`crate::MESSAGE_BYTES_MAX`] is far below the limit.
pub(crate) fn length(bytes: usize) -> u32 {
    u32::try_from(bytes).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_erased_record_stays_good_with_other_content() {
        let mut record = erased(100, Salt(77), 64);
        overwrite_erased_padding(&mut record, 64, |content| content.fill(9));
        assert!(verified(&record, Salt(77), 64).is_some() && record.ends_with(&[9; 68]));
    }

    #[test]
    fn a_record_reports_its_salt_and_what_it_was_before_one_bit_changed() {
        let mut record = Vec::new();
        let salt = Salt(0x8765_4321);
        let offset = 4711;
        let name = &b"c."[..];
        let value = &b"a value"[..];
        write(&mut record, &Record::PutState { name, value });
        seal(&mut record, salt, offset);
        assert_eq!(recover_salt(&record, offset), Some(salt));
        for bit in 0..8 * record.len() {
            let mut damaged = record.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            let error_corrected = correct_single_error(&damaged, salt, offset).expect("one bit");
            assert_eq!(error_corrected[8..], record[8..], "{bit}");
        }
        record[33] ^= 3;
        assert_eq!(correct_single_error(&record, salt, offset), None);
    }
}
