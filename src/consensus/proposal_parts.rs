//! A proposal that is split across several entries. *Hot path.*
//!
//! A proposal is a list of changes to a stream. A leader splits it between two changes where
//! possible, so that parts can be read in place. The reader only has to join parts for a change
//! that is larger than a part, or in entries that an earlier release wrote.

use super::entry_cache::{LAST_PART, PART};
use bytes::Bytes;
use raft::eraftpb::Entry;
use trunkline_log::EntryParts;

#[derive(Debug, Default)]
pub struct Proposal {
    /// The part to read next.
    pub(super) part: Bytes,
    /// The remaining parts, in reverse order.
    pub(super) remaining: Vec<Bytes>,
}

impl Proposal {
    /// Moves to the next part. Returns `false` if there is none.
    pub(super) fn advance(&mut self) -> bool {
        let Some(next) = self.remaining.pop() else {
            return false;
        };
        self.part = next;
        true
    }

    /// Concatenates all remaining parts. Returns whether there was more than one.
    pub(super) fn join(&mut self) -> bool {
        if self.remaining.is_empty() {
            return false;
        }

        self.remaining.push(std::mem::take(&mut self.part));
        self.remaining.reverse();
        self.part = std::mem::take(&mut self.remaining).concat().into();
        true
    }

    pub fn into_bytes(mut self) -> Bytes {
        self.join();
        self.part
    }
}

/// Converts buffers to entries. Each buffer starts with a spare byte for the entry's kind.
pub(super) fn parts_to_entries(parts: impl Iterator<Item = Vec<u8>>) -> Vec<Entry> {
    let mut entries = Vec::with_capacity(1);
    let mut parts = parts.peekable();
    let mut add = |mut data: Vec<u8>, is_last: bool| {
        data[0] = if is_last { LAST_PART } else { PART };
        entries.push(Entry {
            data: data.into(),
            ..Entry::default()
        });
    };

    while let Some(part) = parts.next() {
        let is_last = parts.peek().is_none();
        if part.len() <= 1 + EntryParts::PART_BYTES {
            add(part, is_last);
            continue;
        }

        // An oversize part is copied into several entries.
        let mut chunks = part[1..].chunks(EntryParts::PART_BYTES);
        while let Some(chunk) = chunks.next() {
            add([&[0], chunk].concat(), is_last && chunks.len() == 0);
        }
    }
    entries
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Next;
    use crate::entry_cache::EntryCache;

    #[test]
    fn only_a_part_that_is_too_long_is_copied() {
        let long = 2 * EntryParts::PART_BYTES + 5;
        let parts = [(1, 10), (2, long), (3, 7)].map(|(byte, bytes)| vec![byte; 1 + bytes]);
        let whole = parts.each_ref().map(|part| &part[1..]).concat();
        let first = parts[0][1..].as_ptr();
        let mut entries = parts_to_entries(parts.into_iter());
        for (index, entry) in (1..).zip(&mut entries) {
            assert!(entry.data.len() <= 1 + EntryParts::PART_BYTES);
            entry.index = index;
            entry.term = 1;
        }
        let mut cache = EntryCache::default();
        cache.append(entries);
        assert!(matches!(cache.next_after(0, 4), Next::None));
        let Next::Entry(5, mut proposal) = cache.next_after(0, 5) else {
            panic!("the proposal has five entries");
        };
        assert_eq!(proposal.part.as_ptr(), first);
        assert!(proposal.advance());
        assert_eq!(proposal.into_bytes(), whole[10..]);
    }
}
