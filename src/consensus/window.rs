//! The newest entries of a group, in memory. They are the library's storage. *Hot path.*
//!
//! The first byte of an entry says what it is. An entry without bytes begins a term.

use super::{Members, Next, Proposal};
use bytes::Bytes;
use raft::eraftpb::{Entry, EntryType, HardState, Snapshot};
use raft::{Error, GetEntriesContext, RaftState, Storage, StorageError};
use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};
use trunkline_base::codec::{Put, Take};

/// The only or the last part of what the owner has proposed.
pub(super) const LAST_PART: u8 = 1;
/// Further parts follow. If a new term comes first, all parts are void.
pub(super) const PART: u8 = 2;
pub(super) const MEMBERS: u8 = 3;

/// No group lives long enough to count so far.
pub(super) const NUMBER_MAX: u64 = 1 << 62;

/// The memory of an entry beside its bytes.
const ENTRY_BYTES: usize = size_of::<Entry>();

#[derive(Debug, Default)]
pub(super) struct Window {
    pub(super) hard: HardState,
    /// The index and the term of the entry before the first one, and the members then.
    pub(super) base: (u64, u64),
    pub(super) members: Members,
    entries: VecDeque<Entry>,
    bytes: usize,
    /// For each entry, the bytes of all that have come before it. The sum wraps around.
    starts: VecDeque<usize>,
    /// The members that need entries from before the base.
    pub(super) behind: RefCell<BTreeSet<u64>>,
}

/// The members that an entry sets.
pub(super) fn members_in(entry: &Entry) -> Option<Members> {
    Members::read(&mut entry.data.strip_prefix(&[MEMBERS])?).filter(|new| !new.0.is_empty())
}

/// Appends entries that follow each other, without their indexes.
pub(super) fn write_entries<'a>(entries: impl Iterator<Item = &'a Entry>, out: &mut Vec<u8>) {
    for entry in entries {
        out.number(entry.term);
        out.string(&entry.data);
    }
}

/// The reverse. The entries follow the one with this index and term.
pub(super) fn read_entries(rest: &[u8], before: (u64, u64)) -> Option<Vec<Entry>> {
    read_entries_with(rest, before, Bytes::copy_from_slice)
}

/// As [`read_entries`]. `keep` copies or shares the bytes of an entry.
pub(super) fn read_entries_with(
    mut rest: &[u8],
    (mut index, mut term): (u64, u64),
    keep: impl Fn(&[u8]) -> Bytes,
) -> Option<Vec<Entry>> {
    let mut entries = Vec::new();
    while !rest.is_empty() {
        term = rest
            .number()
            .filter(|next| (term.max(1)..NUMBER_MAX).contains(next))?;
        index += 1;
        let data = keep(rest.string()?);
        let mut entry = Entry {
            term,
            index,
            data,
            ..Entry::default()
        };
        match entry.data.first() {
            None | Some(&(LAST_PART | PART)) => {}
            Some(_) => {
                entry.entry_type = members_in(&entry).map(|_| EntryType::EntryConfChangeV2)?
            }
        }
        entries.push(entry);
    }
    Some(entries)
}

impl Window {
    pub(super) fn last(&self) -> (u64, u64) {
        self.entries
            .back()
            .map_or(self.base, |entry| (entry.index, entry.term))
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The bytes of the entries behind `index`.
    pub(super) fn bytes_after(&self, index: u64) -> usize {
        let place = usize::try_from(index.saturating_sub(self.base.0)).unwrap_or(usize::MAX);
        let before = self.starts.get(place).zip(self.starts.front());
        before.map_or(0, |(start, first)| self.bytes - start.wrapping_sub(*first))
    }

    pub(super) fn get(&self, index: u64) -> Option<&Entry> {
        let place = index.checked_sub(self.base.0 + 1)?;
        self.entries.get(usize::try_from(place).ok()?)
    }

    /// The entries behind `index`, which is not before the base.
    pub(super) fn after(&self, index: u64) -> impl Iterator<Item = &Entry> {
        let place = usize::try_from(index - self.base.0).unwrap_or(usize::MAX);
        self.entries.range(place.min(self.entries.len())..)
    }

    /// What follows `index` among the entries up to `end`.
    pub(super) fn next_after(&self, index: u64, end: u64) -> Next {
        assert!(index >= self.base.0, "entries stay until they are stored");
        let mut term = None;
        for entry in self.after(index).take_while(|entry| entry.index <= end) {
            if *term.get_or_insert(entry.term) != entry.term {
                return Next::Entry(entry.index - 1, Proposal::default());
            }
            match entry.data.split_first() {
                Some((&LAST_PART, _)) => {
                    let parts = self.after(index).take_while(|it| it.index <= entry.index);
                    let mut parts = parts.map(|part| part.data.slice(1..));
                    let part = parts.next().unwrap_or_default();
                    let mut later: Vec<Bytes> = parts.collect();
                    later.reverse();
                    return Next::Entry(entry.index, Proposal { part, later });
                }
                Some((&PART, _)) => {}
                _ => return Next::Entry(entry.index, Proposal::default()),
            }
        }
        Next::None
    }

    /// The term and the members at an index that is not before the base.
    pub(super) fn at(&self, index: u64) -> (u64, Members) {
        let before = self
            .entries
            .iter()
            .rev()
            .skip_while(|entry| entry.index > index);
        let members = before.filter_map(members_in).next();
        let term = self.get(index).map_or(self.base.1, |entry| entry.term);
        (term, members.unwrap_or_else(|| self.members.clone()))
    }

    /// Adds entries, in the place of those with the same or later indexes.
    pub(super) fn append(&mut self, entries: Vec<Entry>) {
        for entry in entries {
            assert!(entry.index > self.base.0, "committed entries stay");
            while self.last().0 >= entry.index {
                let gone = self.entries.pop_back().expect("it is behind the base");
                self.bytes -= ENTRY_BYTES + gone.data.len();
                self.starts.pop_back();
            }
            assert_eq!(entry.index, self.last().0 + 1, "entries leave no gap");
            let first = self.starts.front().copied().unwrap_or(0);
            self.starts.push_back(first.wrapping_add(self.bytes));
            self.bytes += ENTRY_BYTES + entry.data.len();
            self.entries.push_back(entry);
        }
    }

    /// Drops entries up to `index`, while it has more than `bytes`. It ends behind a last part.
    pub(super) fn trim(&mut self, index: u64, bytes: usize) {
        let mut is_amid = false;
        while self.base.0 < index
            && (self.bytes > bytes || is_amid)
            && let Some(entry) = self.entries.pop_front()
        {
            is_amid = entry.data.first() == Some(&PART);
            self.base = (entry.index, entry.term);
            self.starts.pop_front();
            self.bytes -= ENTRY_BYTES + entry.data.len();
            if let Some(members) = members_in(&entry) {
                self.members = members;
            }
        }
        if self.entries.is_empty() {
            (self.entries, self.starts) = Default::default();
        }
    }

    /// Gives back the memory that its entries do not need.
    pub(super) fn shrink(&mut self) {
        self.entries.shrink_to_fit();
        self.starts.shrink_to_fit();
    }

    /// Begins anew behind an entry.
    pub(super) fn reset(&mut self, base: (u64, u64), members: Members) {
        (self.base, self.members) = (base, members);
        (self.entries, self.starts, self.bytes) = Default::default();
    }
}

impl Storage for Window {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.hard.clone(), self.members.conf_state()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.base.0 {
            return Err(Error::Store(StorageError::Compacted));
        }
        let (max, mut bytes) = (max_size.into().unwrap_or(u64::MAX), 0);
        let fits = |entry: &&Entry| {
            bytes += (ENTRY_BYTES + entry.data.len()) as u64;
            entry.index < high && (entry.index == low || bytes <= max)
        };
        Ok(self.after(low - 1).take_while(fits).cloned().collect())
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        match self.get(index) {
            Some(entry) => Ok(entry.term),
            None if index == self.base.0 => Ok(self.base.1),
            None if index < self.base.0 => Err(Error::Store(StorageError::Compacted)),
            None => Err(Error::Store(StorageError::Unavailable)),
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.base.0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last().0)
    }

    /// The owner sends a copy, and the member then makes its own snapshot of it.
    fn snapshot(&self, _: u64, to: u64) -> raft::Result<Snapshot> {
        self.behind.borrow_mut().insert(to);
        Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable))
    }
}
