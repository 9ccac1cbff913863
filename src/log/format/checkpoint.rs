//! Checkpoints, which describe a log without reading its segments. *Control path.*
//!
//! A checkpoint's *head* lists the segments with their lengths, and holds the log's statistics and
//! states. It is valid as long as the lengths match. That suffices, because every change extends,
//! adds or removes a file. This holds for erasure and compaction too: messages are overwritten only
//! after their removal is recorded, and a compacted copy is shorter than its original.
//!
//! ```text
//! magic and version [8] | stream u64 | first, first time, last, last time, messages, bytes,
//! subjects: u64 each | files u32, each with number u32, length u64 |
//! states, each with name length u16, name, values u32, each with length u32, value | crc u32
//! ```
//!
//! A large log uses a different layout, which may add a *body* from which the log is opened (see
//! `body.rs`).
//!
//! ```text
//! magic and version [8] | length of the head u32 | head | body
//! ```

use super::body::{add_field, next_field};
use super::file_op::{FileNumber, LISTED_FILE_BYTES};
use super::record::{length, sequence_at, u32_at, u64_at};
use crate::LogState;
use std::collections::BTreeMap;

/// The last byte is the format version.
const MAGIC: [u8; 8] = *b"TRKLCHK\x01";
const LARGE_MAGIC: [u8; 8] = *b"TRKLCHK\x02";

/// A state (a named value, followed by its deltas) as written by `Log::put_state` and
/// `Log::change_state`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SavedState {
    pub value: Vec<u8>,
    pub changes: Vec<Vec<u8>>,
}

/// The head of a checkpoint, which summarises a log's files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    /// The segment files and their lengths, in ascending order.
    pub files: Vec<(FileNumber, u64)>,
    pub state: LogState,
    /// Whether the checkpoint uses the layout for a large log. Such a log replaces its checkpoint
    /// whenever the configuration changes.
    pub is_large: bool,
    /// The states. They are kept encoded, because there can be many and few are needed.
    encoded_states: Box<[u8]>,
}

/// How a log's segments compare with its checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckpointMatch {
    Exact,
    /// The log has advanced, or there is no checkpoint.
    Behind,
    /// The lengths match, but another program modified the segments later.
    ModifiedExternally,
}

impl Checkpoint {
    pub fn new(
        files: Vec<(FileNumber, u64)>,
        state: LogState,
        states: &BTreeMap<Box<[u8]>, SavedState>,
    ) -> Checkpoint {
        let mut bytes = Vec::new();
        for (name, state) in states {
            bytes.extend(u16::try_from(name.len()).unwrap_or(u16::MAX).to_le_bytes());
            bytes.extend_from_slice(name);
            bytes.extend(length(1 + state.changes.len()).to_le_bytes());
            for value in std::iter::once(&state.value).chain(&state.changes) {
                bytes.extend(length(value.len()).to_le_bytes());
                bytes.extend_from_slice(value);
            }
        }

        Checkpoint {
            files,
            state,
            is_large: false,
            encoded_states: bytes.into(),
        }
    }

    /// Encodes the file up to its body. `stream` is the stream's number.
    pub fn to_bytes(&self, stream: u64) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        bytes.extend(stream.to_le_bytes());

        let state = &self.state;
        let numbers = [
            state.first,
            state.first_time,
            state.last,
            state.last_time,
            state.messages,
            state.bytes,
            state.subjects,
        ];
        bytes.extend(numbers.into_iter().flat_map(u64::to_le_bytes));

        bytes.extend(length(self.files.len()).to_le_bytes());
        bytes.extend_from_slice(&FileNumber::encode_listing(&self.files));
        bytes.extend_from_slice(&self.encoded_states);
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());

        if !self.is_large {
            return bytes;
        }
        let mut large = LARGE_MAGIC.to_vec();
        add_field(&mut large, |out| out.extend(bytes));
        large
    }

    /// Decodes a stream's checkpoint. `None` if it is corrupt or belongs to another stream.
    pub fn from_bytes(bytes: &[u8], stream: u64) -> Option<Checkpoint> {
        let (bytes, is_large) = match bytes.strip_prefix(&LARGE_MAGIC) {
            Some(mut rest) => (next_field(&mut rest)?, true),
            None => (bytes, false),
        };

        let (content, crc) = bytes.split_last_chunk::<4>()?;
        let is_valid = content.starts_with(&MAGIC)
            && u64_at(content, 8)? == stream
            && u32::from_le_bytes(*crc) == crc32c::crc32c(content);
        if !is_valid {
            return None;
        }

        let state = LogState {
            first: sequence_at(content, 16)?,
            first_time: u64_at(content, 24)?,
            last: sequence_at(content, 32)?,
            last_time: u64_at(content, 40)?,
            messages: u64_at(content, 48)?,
            bytes: u64_at(content, 56)?,
            subjects: u64_at(content, 64)?,
        };

        // The file count is at offset 72.
        let (files, states) = content
            .get(76..)?
            .split_at_checked(LISTED_FILE_BYTES * u32_at(content, 72)? as usize)?;
        Some(Checkpoint {
            files: FileNumber::decode_listing(files),
            state,
            is_large,
            encoded_states: states.into(),
        })
    }

    /// Number of leading bytes needed to determine the head's length.
    pub const PREFIX_BYTES: u64 = 12;

    /// Returns how many bytes [`Checkpoint::from_bytes`] needs of a file that begins with `prefix`.
    /// `u64::MAX` means the whole file.
    pub fn head_bytes(prefix: &[u8]) -> u64 {
        prefix
            .strip_prefix(&LARGE_MAGIC)
            .and_then(|rest| u32_at(rest, 0))
            .map_or(u64::MAX, |head| Checkpoint::PREFIX_BYTES + u64::from(head))
    }

    /// Whether the checkpoint describes a log with exactly these files.
    pub fn matches_files(&self, listed: &[(FileNumber, u64)]) -> bool {
        let is_segment = |file: &&(FileNumber, u64)| file.0.is_segment();
        let mut segments = self.files.iter().filter(is_segment).peekable();
        segments.peek().is_some() && segments.eq(listed.iter().filter(is_segment))
    }

    /// Decodes the states.
    pub fn states(&self) -> BTreeMap<Box<[u8]>, SavedState> {
        let mut rest = &self.encoded_states[..];
        std::iter::from_fn(|| next_state(&mut rest)).collect()
    }
}

fn next_state(rest: &mut &[u8]) -> Option<(Box<[u8]>, SavedState)> {
    let (name_length, tail) = rest.split_first_chunk()?;
    let (name, tail) = tail.split_at_checked(u16::from_le_bytes(*name_length).into())?;
    let (count, tail) = tail.split_first_chunk()?;
    *rest = tail;

    let value = next_field(rest)?.to_vec();
    // The count is covered by the checksum, so it can be trusted.
    let changes = (1..u32::from_le_bytes(*count))
        .map(|_| next_field(rest).map(<[u8]>::to_vec))
        .collect::<Option<_>>()?;
    Some((name.into(), SavedState { value, changes }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkpoint_comes_back_and_each_byte_counts() {
        let state = LogState {
            first: 1,
            first_time: 2,
            last: 3,
            last_time: 4,
            messages: 5,
            bytes: 6,
            subjects: 7,
        };
        let saved = |value: &[u8], changes: &[&[u8]]| SavedState {
            value: value.to_vec(),
            changes: changes.iter().map(|change| change.to_vec()).collect(),
        };
        let states = BTreeMap::from([
            ((*b".").into(), saved(b"{}", &[])),
            ((*b"consumer").into(), saved(b"", &[b"a", b""])),
        ]);
        let files = vec![(FileNumber(1), 1 << 40), (FileNumber(3), 64)];
        let checkpoint = Checkpoint::new(files, state, &states);
        assert_eq!(checkpoint.states(), states);
        let bytes = checkpoint.to_bytes(7);
        assert_eq!(Checkpoint::from_bytes(&bytes, 7), Some(checkpoint));
        assert_eq!(Checkpoint::from_bytes(&bytes, 8), None);
        for at in 0..bytes.len() {
            let mut bytes = bytes.clone();
            bytes[at] ^= 1;
            assert_eq!(Checkpoint::from_bytes(&bytes, 7), None, "{at}");
            assert_eq!(Checkpoint::from_bytes(&bytes[..at], 7), None, "{at}");
        }
    }
}
