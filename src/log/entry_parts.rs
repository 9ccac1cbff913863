//! The changes that a leader has recorded for its next Raft entry. *Hot path* of replicated
//! streams.
//!
//! Changes are encoded once, directly into the buffers (the entry's parts) that the Raft group then
//! sends and writes.
//!
//! Invariant: a part starts with one byte reserved for the group, followed by whole changes. Only a
//! part with a single change may exceed [`EntryParts::PART_BYTES`].

use crate::format::changes::Change;

#[derive(Debug, Default)]
pub struct EntryParts {
    full_parts: Vec<Vec<u8>>,
    open_part: Vec<u8>,
    /// The total size of the changes, excluding each part's first byte.
    bytes: usize,
}

impl EntryParts {
    /// Maximum bytes of changes in a part.
    pub const PART_BYTES: usize = 256 << 10;

    pub fn len(&self) -> usize {
        self.bytes
    }

    pub fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// Adds a change. `estimated_bytes` estimates the size of the whole entry.
    #[inline]
    pub(crate) fn push(&mut self, change: &Change<'_>, estimated_bytes: impl FnOnce() -> usize) {
        let needed_bytes = change.bytes_max();
        if self.open_part.is_empty() || self.open_part.len() + needed_bytes > EntryParts::PART_BYTES
        {
            self.start_part(needed_bytes, estimated_bytes());
        }

        let old_len = self.open_part.len();
        change.write(&mut self.open_part);
        self.bytes += self.open_part.len() - old_len;
    }

    fn start_part(&mut self, needed_bytes: usize, estimated_bytes: usize) {
        let remaining = estimated_bytes.saturating_sub(self.bytes);
        let mut part =
            Vec::with_capacity(1 + remaining.min(EntryParts::PART_BYTES).max(needed_bytes));
        // The byte reserved for the Raft group.
        part.push(0);

        let previous = std::mem::replace(&mut self.open_part, part);
        if !previous.is_empty() {
            self.full_parts.push(previous);
        }
    }

    /// Returns the parts in order. Excess capacity is trimmed, because memory accounting only
    /// counts the parts' lengths.
    pub fn into_parts(self) -> impl Iterator<Item = Vec<u8>> {
        let last = (!self.open_part.is_empty()).then_some(self.open_part);
        self.full_parts.into_iter().chain(last).map(|mut part| {
            if part.capacity() > 2 * part.len() + 64 {
                part.shrink_to_fit();
            }
            part
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_have_whole_changes_and_only_a_lone_one_is_too_long() {
        let value = vec![7; 2 * EntryParts::PART_BYTES];
        let sizes = [10, 100_000, 100_000, 100_000, value.len(), 0, 5];
        let mut parts = EntryParts::default();
        let mut whole = Vec::new();
        for size in sizes {
            let change = Change::PutState(b"name", &value[..size]);
            parts.push(&change, || 1 << 20);
            change.write(&mut whole);
        }
        assert_eq!(parts.len(), whole.len());
        let mut joined = Vec::new();
        let mut counts = Vec::new();
        for part in parts.into_parts() {
            let mut rest = &part[1..];
            joined.extend_from_slice(rest);
            let count = std::iter::from_fn(|| Change::read(&mut rest)).count();
            assert!(count == 1 || part.len() <= 1 + EntryParts::PART_BYTES);
            assert!(part.capacity() <= 2 * part.len() + 64);
            counts.push(count);
        }
        assert_eq!((joined, counts), (whole, vec![3, 1, 1, 2]));
    }
}
