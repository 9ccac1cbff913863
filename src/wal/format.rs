//! The on-disk format of a batch, which is one write of the write-ahead log (WAL). Its records
//! belong to streams, or to members (replicas in a Raft group). *Hot path.*
//!
//! ```text
//! head:    magic [8] | WAL id u64 | crc u32 of all that follows | body length u32 |
//!          number u64 | oldest needed number u64 | spare slots u64 | stamp u64 | flags u64
//! body:    zeros [8] | count u16 | the keys of the previous batch | records
//! key:     stream u64 | 1 for a member, or 0
//! record:  kind | stream u64 | the fields of `Record`, as `base::codec` writes them
//! ```
//!
//! A batch starts at a block boundary, and is padded with zeros to the end of its last block. It is
//! position-independent. Only the body is encrypted, and its leading zeros reveal a wrong key.
//!
//! A *key* in the layout above identifies the stream or member of some records. It is unrelated to
//! the encryption key. Each write ends with an *end block*, which the next batch overwrites. So a
//! replay that finds the newest batch's end block knows that no later batch was written there. An
//! end block has the format of a batch without records. It has its own id, and the number, stamp
//! and keys of the preceding batch. Its spare slots field holds the page cache id instead.
//!
//! The batches of the early log (an unsynced copy of the newest records) follow each other without
//! padding. They use the inverted WAL id and their own numbering, and their stamp is the number of
//! the WAL's next batch.
//!
//! ```text
//! marks:   crc u32 of all that follows | page cache u64 | streams u64
//! ```

use crate::file_name::{FileName, MARKS_KIB};
use crate::outputs::{BLOCK, BatchWrite};
use crate::raft_update::{EntryId, MemberState, Suspicion};
use crate::settings::{Cipher, WalSettings};
use bytes::Bytes;
use trunkline_base::codec::{Decode, Encode};

const MAGIC: [u8; 8] = *b"TRKLWAL\x01";
/// The first bytes of a file that has no batch yet. Every file starts with them, so a replay can
/// distinguish a new file from one that corruption has overwritten.
pub const BLANK_FILE_HEAD: [u8; 8] = MAGIC;
const HEAD_BYTES: usize = 64;
const CRC_START: usize = 20;
const KEY_CHECK: [u8; 8] = [0; 8];
const KEY_BYTES: usize = 9;

pub(crate) const EMPTY_BATCH_BYTES: usize = HEAD_BYTES + KEY_CHECK.len() + 2;
/// Maximum number of keys, such that a batch without records fits in one block.
const KEYS_MAX: usize = (BLOCK - EMPTY_BATCH_BYTES) / KEY_BYTES;

/// Maximum size of a record, excluding its strings and entries.
pub(crate) const RECORD_BYTES_MAX: usize = 128;
/// Maximum size of an entry, excluding its data.
pub(crate) const ENTRY_BYTES_MAX: usize = 16;

/// The number of segment bytes before an extent that its anchor's checksum covers.
pub const ANCHOR_BYTES: u32 = 40;

// The flags in a batch's head. The upper 32 bits are `BatchHeader::page_cache`.
const ENCRYPTED: u64 = 1;
const SUPERSEDES: u64 = 2;
const HAS_END_BLOCK: u64 = 4;

// The kinds of records.
const ENTRIES: u8 = 1;
const STATE: u8 = 2;
const END: u8 = 3;
const COMMITS: u8 = 4;
const FORGET: u8 = 5;
const SUSPECT_STATE: u8 = 6;
/// A member id that is never used. An entries record with this id marks the following state as
/// [`Suspicion::Torn`].
const TORN_MEMBER: u64 = 0;

pub(crate) fn lower_half(number: u64) -> u32 {
    u32::try_from(number & u64::from(u32::MAX)).expect("the value is masked to 32 bits")
}

/// The id in the batches of a WAL's early log. It gives them their own encryption key.
pub(crate) fn early_id(wal: u64) -> u64 {
    !wal
}

/// The id in a WAL's end blocks. Releases before 0.6 skip such blocks.
fn end_id(wal: u64) -> u64 {
    wal ^ 1
}

/// The streams that use an early log, and the id of the page cache that holds its batches.
#[derive(Debug, Default)]
pub(crate) struct Marks {
    pub(crate) page_cache_id: u64,
    pub(crate) streams: Vec<u64>,
}

impl Marks {
    /// The marks file holds 128 ids per KiB, less space for the checksum and the page cache id.
    pub(crate) const STREAMS_MAX: usize = MARKS_KIB as usize * 128 - 2;

    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let numbers = std::iter::once(&self.page_cache_id).chain(&self.streams);
        let body: Vec<u8> = numbers.flat_map(|number| number.to_le_bytes()).collect();
        [&crc32c::crc32c(&body).to_le_bytes()[..], &body].concat()
    }

    pub(crate) fn from_bytes(mut rest: &[u8]) -> Option<Marks> {
        let crc = u32::from_le_bytes(take_array(&mut rest)?);
        if crc != crc32c::crc32c(rest) {
            return None;
        }

        let mut numbers = std::iter::from_fn(|| take_array(&mut rest).map(u64::from_le_bytes));
        Some(Marks {
            page_cache_id: numbers.next()?,
            streams: numbers.collect(),
        })
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct BatchHeader {
    pub(crate) number: u64,
    /// A replay needs the batches from this one on, and ignores earlier ones.
    pub(crate) oldest: u64,
    /// A bit mask of the slots of the other files that may contain later batches.
    pub(crate) spares: u64,
    /// An upper bound on the stamps in this and all earlier batches. Stamps order a member's
    /// records across all WALs.
    pub(crate) stamp: u64,
    /// Whether this batch supersedes the member records of all earlier server runs.
    pub(crate) supersedes: bool,
    /// Whether an end block follows the batch. `false` for releases before 0.6, and in the early
    /// log.
    pub(crate) has_end_block: bool,
    /// The lower 32 bits of the id of the page cache through which the batch was written.
    pub(crate) page_cache: u32,
}

/// The block that follows the last batch of a write.
#[derive(Debug)]
pub(crate) struct EndBlock {
    /// The number, stamp and keys of that batch.
    pub(crate) number: u64,
    pub(crate) stamp: u64,
    pub(crate) keys: Vec<Key>,
    /// The [page cache](crate::WalSettings::page_cache) of the run that wrote it.
    pub(crate) page_cache: u64,
}

/// Identifies a stream or a member that has records in a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Key {
    pub(crate) stream: u64,
    pub(crate) is_member: bool,
}

#[derive(Debug)]
pub(crate) enum Record<'a> {
    Entries(EntryRun<'a>),
    State {
        stamp: u64,
        state: MemberState,
        last: EntryId,
    },
    End {
        stamp: u64,
    },
    Commits(Chunk<'a>),
    /// Invalidates the stream's earlier `Commits`.
    Forget,
}

/// Consecutive entries of a member. They take effect only once a state follows.
#[derive(Debug)]
pub(crate) struct EntryRun<'a> {
    pub(crate) member: u64,
    /// The entry before the first one.
    pub(crate) after: EntryId,
    /// The term and data of each entry.
    pub(crate) entries: Vec<(u64, &'a [u8])>,
}

/// Bytes of a segment.
#[derive(Debug)]
pub(crate) struct Chunk<'a> {
    /// The names of the account, the stream and the file.
    pub(crate) label: &'a [u8],
    pub(crate) offset: u32,
    pub(crate) anchor: Anchor,
    pub(crate) data: &'a [u8],
}

/// Distinguishes an extent's segment from a file with which an operator has replaced it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Anchor {
    /// The number that was passed to `eligible_sync_result`.
    pub identity: u32,
    /// The CRC-32C of the [`ANCHOR_BYTES`] before the extent, as `FileOpKind::Read` returns them.
    pub checksum: u32,
}

impl Anchor {
    /// Whether `before` equals the bytes that preceded the extent when it was written.
    pub fn matches(self, before: &[u8]) -> bool {
        before.len() == ANCHOR_BYTES as usize && crc32c::crc32c(before) == self.checksum
    }
}

/// A batch is encrypted, and the cipher is missing or has the wrong key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WrongKey;

/// A batch that is being built.
#[derive(Debug)]
pub(crate) struct Batch {
    pub(crate) number: u64,
    pub(crate) keys: Vec<Key>,
    /// The size of the largest record that did not fit.
    pub(crate) rejected_bytes: usize,
    buffer: Vec<u8>,
    /// The offsets in `buffer` at which the batch starts, and at which its records must end.
    start: usize,
    limit: usize,
}

/// A batch that was read with a valid checksum.
#[derive(Debug)]
pub(crate) struct ParsedBatch {
    pub(crate) header: BatchHeader,
    body: Vec<u8>,
    is_encrypted: bool,
}

impl Batch {
    /// `capacity` is a multiple of the block size. If it is 0, the batch accepts no records, and is
    /// one block long.
    pub(crate) fn new(
        number: u64,
        capacity: usize,
        previous: &[Key],
        mut buffer: Vec<u8>,
    ) -> Batch {
        buffer.clear();
        // The buffer never grows afterwards, so the batch stays aligned.
        buffer.reserve_exact(capacity.max(BLOCK) + 2 * BLOCK);

        // The offset of the first block-aligned address in the buffer.
        let start = buffer.as_ptr().addr().wrapping_neg() % BLOCK;
        buffer.resize(start, 0);
        start_body(&mut buffer, previous);

        Batch {
            number,
            keys: Vec::new(),
            rejected_bytes: 0,
            buffer,
            start,
            limit: start + capacity,
        }
    }

    pub(crate) fn remaining_capacity(&self) -> usize {
        self.limit.saturating_sub(self.buffer.len())
    }

    /// Whether the batch is too full to be offered another stream's records.
    pub(crate) fn is_full(&self) -> bool {
        self.keys.len() == KEYS_MAX
            || self.rejected_bytes > 0 && self.remaining_capacity() < 2 * RECORD_BYTES_MAX
    }

    /// Whether a record whose strings and entries total `bytes` fits. If not, records its size in
    /// `rejected_bytes`.
    pub(crate) fn fits_record(&mut self, bytes: usize) -> bool {
        let fits = RECORD_BYTES_MAX + bytes <= self.remaining_capacity();
        if !fits {
            self.rejected_bytes = self.rejected_bytes.max(RECORD_BYTES_MAX + bytes);
        }
        fits
    }

    fn start_record(&mut self, kind: u8, stream: u64) {
        let is_member = !matches!(kind, COMMITS | FORGET);
        if self.keys.last() != Some(&Key { stream, is_member }) {
            self.keys.push(Key { stream, is_member });
        }

        self.buffer.push(kind);
        self.buffer.extend(stream.to_le_bytes());
    }

    pub(crate) fn add_entries<'a>(
        &mut self,
        stream: u64,
        member: u64,
        after: EntryId,
        entries: impl ExactSizeIterator<Item = (u64, &'a [u8])>,
    ) {
        self.start_record(ENTRIES, stream);
        let count = entries.len() as u64;
        self.buffer
            .put_varints(&[member, after.index, after.term, count]);
        for (term, data) in entries {
            self.buffer.put_varint(term);
            self.buffer.put_string(data);
        }
    }

    pub(crate) fn add_state(
        &mut self,
        stream: u64,
        stamp: u64,
        state: &MemberState,
        last: EntryId,
    ) {
        // Release 0.5 skips this record, and treats the member as `Unflushed`.
        if state.suspicion == Suspicion::Torn {
            self.add_entries(stream, TORN_MEMBER, EntryId::default(), std::iter::empty());
        }

        let kind = match state.suspicion {
            // Replay finds an interrupted write again, until this run supersedes its WAL.
            Suspicion::None | Suspicion::Interrupted => STATE,
            Suspicion::Torn | Suspicion::Unflushed => SUSPECT_STATE,
        };

        self.start_record(kind, stream);
        let buffer = &mut self.buffer;
        buffer.put_varints(&[stamp, state.member, state.term, state.vote, state.commit]);
        buffer.put_varints(&[state.base.0, state.base.1, last.index, last.term]);
        buffer.put_string(&state.head);
    }

    pub(crate) fn add_end(&mut self, stream: u64, stamp: u64) {
        self.start_record(END, stream);
        self.buffer.put_varint(stamp);
    }

    pub(crate) fn add_commits(&mut self, stream: u64, chunk: Chunk<'_>) {
        let numbers = [chunk.offset, chunk.anchor.identity, chunk.anchor.checksum];
        self.start_record(COMMITS, stream);
        self.buffer.put_string(chunk.label);
        self.buffer.put_varints(&numbers.map(u64::from));
        self.buffer.put_string(chunk.data);
    }

    pub(crate) fn add_forget(&mut self, stream: u64) {
        self.start_record(FORGET, stream);
    }

    pub(crate) fn into_buffer(self) -> Vec<u8> {
        self.buffer
    }

    /// The current length of the batch, including any padding and end block.
    pub(crate) fn bytes(&self) -> usize {
        self.buffer.len() - self.start
    }

    /// Seals the batch, pads it to whole blocks, and appends its end block.
    pub(crate) fn finish(&mut self, head: BatchHeader, settings: &WalSettings) {
        assert!(head.has_end_block);
        self.finish_unpadded(settings.id, head, settings.cipher.as_deref());
        let end = self.start + self.bytes().next_multiple_of(BLOCK);
        self.buffer.resize(end, 0);

        let end_header = BatchHeader {
            spares: settings.page_cache,
            ..head
        };
        let buffer = &mut self.buffer;
        start_body(buffer, &self.keys);
        seal(&mut buffer[end..], end_id(settings.id), end_header, None);
        buffer.resize(end + BLOCK, 0);
    }

    pub(crate) fn finish_unpadded(
        &mut self,
        wal: u64,
        head: BatchHeader,
        cipher: Option<&dyn Cipher>,
    ) {
        let end = self.limit.max(self.start + BLOCK);
        assert!(self.buffer.len() <= end, "a batch stays within its room");
        seal(&mut self.buffer[self.start..], wal, head, cipher);
    }

    /// Turns a finished batch into its write.
    pub(crate) fn into_write(self, file: FileName, offset: u64) -> BatchWrite {
        BatchWrite {
            file,
            offset,
            buffer: self.buffer,
            start: self.start,
        }
    }
}

/// Appends space for a head, and the part of the body that precedes the records.
fn start_body(buffer: &mut Vec<u8>, keys: &[Key]) {
    buffer.resize(buffer.len() + HEAD_BYTES + KEY_CHECK.len(), 0);
    let count = u16::try_from(keys.len()).expect("a batch has few keys");
    buffer.extend(count.to_le_bytes());
    for key in keys {
        buffer.extend(key.stream.to_le_bytes());
        buffer.push(key.is_member.into());
    }
}

/// Encrypts a batch's body, and fills in its head.
fn seal(bytes: &mut [u8], wal: u64, head: BatchHeader, cipher: Option<&dyn Cipher>) {
    let body = &mut bytes[HEAD_BYTES..];
    let length = u32::try_from(body.len()).expect("a batch is far smaller than 4 GiB");

    let mut flags = if head.supersedes { SUPERSEDES } else { 0 };
    flags |= u64::from(head.page_cache) << 32;
    if head.has_end_block {
        flags |= HAS_END_BLOCK;
    }
    if let Some(cipher) = cipher {
        cipher.apply(wal, head.number, body);
        flags |= ENCRYPTED;
    }

    bytes[..8].copy_from_slice(&MAGIC);
    bytes[8..16].copy_from_slice(&wal.to_le_bytes());
    bytes[CRC_START..24].copy_from_slice(&length.to_le_bytes());
    let numbers = [head.number, head.oldest, head.spares, head.stamp, flags];
    let (fields, _) = bytes[24..].as_chunks_mut();
    for (field, number) in fields.iter_mut().zip(numbers) {
        *field = number.to_le_bytes();
    }

    let crc = crc32c::crc32c(&bytes[CRC_START..]);
    bytes[16..CRC_START].copy_from_slice(&crc.to_le_bytes());
}

/// The number in the head of the batch at the start of `bytes`. The batch may be incomplete.
pub(crate) fn number_at(bytes: &[u8], wal: u64) -> Option<u64> {
    let rest = bytes
        .strip_prefix(&MAGIC)?
        .strip_prefix(&wal.to_le_bytes())?;
    take_array(&mut rest.get(8..)?).map(u64::from_le_bytes)
}

impl EndBlock {
    /// Parses an end block of this WAL at the start of `bytes`.
    pub(crate) fn parse(bytes: &[u8], wal: u64) -> Option<EndBlock> {
        let batch = ParsedBatch::parse(bytes, end_id(wal))?;
        Some(EndBlock {
            number: batch.header.number,
            stamp: batch.header.stamp,
            keys: batch.content()?.previous_keys,
            page_cache: batch.header.spares,
        })
    }
}

fn take_array<const BYTES: usize>(rest: &mut &[u8]) -> Option<[u8; BYTES]> {
    let (first, tail) = rest.split_first_chunk()?;
    *rest = tail;
    Some(*first)
}

impl ParsedBatch {
    /// Parses a batch of this WAL at the start of `bytes`.
    pub(crate) fn parse(bytes: &[u8], wal: u64) -> Option<ParsedBatch> {
        let mut rest = bytes.strip_prefix(&MAGIC)?;
        rest = rest.strip_prefix(&wal.to_le_bytes())?;
        let crc = u32::from_le_bytes(take_array(&mut rest)?);
        let length = u32::from_le_bytes(take_array(&mut rest)?) as usize;
        let mut take_u64 = || take_array(&mut rest).map(u64::from_le_bytes);
        let number = take_u64()?;
        let oldest = take_u64()?;
        let spares = take_u64()?;
        let stamp = take_u64()?;
        let flags = take_u64()?;

        let body = rest.get(..length)?;
        let is_valid = crc == crc32c::crc32c(&bytes[CRC_START..HEAD_BYTES + length]);
        if !is_valid || oldest > number || number == u64::MAX {
            return None;
        }

        Some(ParsedBatch {
            header: BatchHeader {
                number,
                oldest,
                spares,
                stamp,
                supersedes: flags & SUPERSEDES != 0,
                has_end_block: flags & HAS_END_BLOCK != 0,
                page_cache: lower_half(flags >> 32),
            },
            body: body.to_vec(),
            is_encrypted: flags & ENCRYPTED != 0,
        })
    }

    pub(crate) fn bytes(&self) -> usize {
        HEAD_BYTES + self.body.len()
    }

    pub(crate) fn blocks(&self) -> usize {
        self.bytes().div_ceil(BLOCK)
    }

    /// Decrypts the body, if it is encrypted.
    pub(crate) fn decrypt(
        &mut self,
        wal: u64,
        cipher: Option<&dyn Cipher>,
    ) -> Result<(), WrongKey> {
        if !self.is_encrypted {
            return Ok(());
        }

        if let Some(cipher) = cipher {
            cipher.apply(wal, self.header.number, &mut self.body);
        }
        if !self.body.starts_with(&KEY_CHECK) {
            return Err(WrongKey);
        }
        Ok(())
    }

    /// Parses the previous batch's keys, and the records with their streams.
    pub(crate) fn content(&self) -> Option<BatchContent<'_>> {
        let mut rest = self.body.strip_prefix(&KEY_CHECK)?;
        let mut content = BatchContent::default();
        for _ in 0..u16::from_le_bytes(take_array(&mut rest)?) {
            let stream = u64::from_le_bytes(take_array(&mut rest)?);
            let is_member = rest.take_byte()? == 1;
            content.previous_keys.push(Key { stream, is_member });
        }

        while let Some(kind) = rest.take_byte() {
            let stream = u64::from_le_bytes(take_array(&mut rest)?);
            let mut record = Record::read(kind, &mut rest)?;

            // A marker before a state record is not a record of its own.
            if let Record::State { state, .. } = &mut record
                && let Some((_, Record::Entries(previous))) = content.records.last()
                && previous.member == TORN_MEMBER
            {
                content.records.pop();
                state.suspicion = Suspicion::Torn;
            }
            content.records.push((stream, record));
        }
        Some(content)
    }
}

#[derive(Debug, Default)]
pub(crate) struct BatchContent<'a> {
    pub(crate) previous_keys: Vec<Key>,
    pub(crate) records: Vec<(u64, Record<'a>)>,
}

impl<'a> Record<'a> {
    fn read(kind: u8, rest: &mut &'a [u8]) -> Option<Record<'a>> {
        Some(match kind {
            ENTRIES => {
                let [member, index, term, count] = rest.take_varints()?;
                // The index of the last entry must not overflow.
                index.checked_add(count)?;
                let entries = (0..count).map(|_| Some((rest.take_varint()?, rest.take_string()?)));
                Record::Entries(EntryRun {
                    member,
                    after: EntryId { index, term },
                    entries: entries.collect::<Option<_>>()?,
                })
            }
            STATE | SUSPECT_STATE => {
                let [stamp, member, term, vote, commit] = rest.take_varints()?;
                let base = rest.take_varints::<2>()?.into();
                let last = rest
                    .take_varints()
                    .map(|[index, term]| EntryId { index, term })?;
                let head = Bytes::copy_from_slice(rest.take_string()?);
                let state = MemberState {
                    member,
                    term,
                    vote,
                    commit,
                    base,
                    head,
                    suspicion: match kind {
                        SUSPECT_STATE => Suspicion::Unflushed,
                        _ => Suspicion::None,
                    },
                };
                Record::State { stamp, state, last }
            }
            END => Record::End {
                stamp: rest.take_varint()?,
            },
            COMMITS => {
                let label = rest.take_string()?;
                let [offset, identity, checksum] = rest.take_varints()?;
                Record::Commits(Chunk {
                    label,
                    offset: offset.try_into().ok()?,
                    anchor: Anchor {
                        identity: identity.try_into().ok()?,
                        checksum: checksum.try_into().ok()?,
                    },
                    data: rest.take_string()?,
                })
            }
            FORGET => Record::Forget,
            _ => return None,
        })
    }
}
