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

/// So many elections may pass while a member is away, and its last term can still be checked.
const TERM_STARTS_MAX: usize = 8;
/// The memory of an entry beside its bytes.
const ENTRY_BYTES: usize = size_of::<Entry>();

/// Stands for the entries up to some index: the sum of the checksums of those behind `since`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Digest {
    pub(super) since: u64,
    /// It wraps around at [`NUMBER_MAX`].
    pub(super) sum: u64,
}

#[derive(Debug, Default)]
pub(super) struct EntryCache {
    pub(super) hard: HardState,
    /// See `suspects`. It is stored with the vote.
    pub(super) suspicion: trunkline_wal::Suspicion,
    /// The index and the term of the entry before the first one, and the members then.
    pub(super) base: (u64, u64),
    pub(super) members: Members,
    entries: VecDeque<Entry>,
    bytes: usize,
    /// For each entry, the bytes of all that have come before it. The sum wraps around.
    starts: VecDeque<usize>,
    /// That at the base, and its sum at each entry.
    digest: Digest,
    sums: VecDeque<u64>,
    /// The index and the term of the first entry of the last terms that it has dropped.
    term_starts: Vec<(u64, u64)>,
    /// The members that need entries from before the base.
    pub(super) behind: RefCell<BTreeSet<u64>>,
}

/// The index is part of it, so that the order of entries counts.
fn checksum(entry: &Entry) -> u64 {
    let content = entry.term << 32 | u64::from(crc32c::crc32c(&entry.data));
    content.wrapping_mul(entry.index << 1 | 1)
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

/// Whether damage to the write-ahead log has destroyed this entry.
#[inline]
pub(super) fn is_hole(entry: &Entry) -> bool {
    entry.data == trunkline_wal::Entry::HOLE
}

impl EntryCache {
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
            if is_hole(entry) {
                break;
            }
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

    /// The index of the first hole behind `index`, which is not before the base.
    pub(super) fn hole_after(&self, index: u64) -> Option<u64> {
        self.after(index).find(|it| is_hole(it)).map(|it| it.index)
    }

    /// The term and the index of the last entry before the first hole behind `applied`. If a log is
    /// ahead of all entries, that is the last term with its own index.
    pub(super) fn reach(&self, applied: u64) -> (u64, u64) {
        let last = self.last().0;
        let index = self
            .hole_after(applied.min(last))
            .map_or(last, |hole| hole - 1);
        (self.at(index).0, index.max(applied))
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

    /// `None` if the index is before the base, or behind the last entry.
    pub(super) fn digest_at(&self, index: u64) -> Option<Digest> {
        let sum = match usize::try_from(index.checked_sub(self.base.0)?).ok()? {
            0 => self.digest.sum,
            count => *self.sums.get(count - 1)?,
        };
        Some(Digest { sum, ..self.digest })
    }

    /// The last of the dropped entries up to `index` that is known to begin a term.
    pub(super) fn term_start(&self, index: u64) -> Option<(u64, u64)> {
        self.term_starts.iter().copied().rfind(|it| it.0 <= index)
    }

    /// Makes this the digest at an index that has one. All others change alike.
    pub(super) fn set_digest(&mut self, index: u64, new: Digest) {
        let old = self.digest_at(index).expect("the index is in the window");
        for sum in self.sums.iter_mut().chain([&mut self.digest.sum]) {
            *sum = sum.wrapping_sub(old.sum).wrapping_add(new.sum) % NUMBER_MAX;
        }
        self.digest.since = new.since;
    }

    /// Adds entries, in the place of those with the same or later indexes.
    pub(super) fn append(&mut self, entries: Vec<Entry>) {
        for entry in entries {
            assert!(entry.index > self.base.0, "committed entries stay");
            while self.last().0 >= entry.index {
                let gone = self.entries.pop_back().expect("it is behind the base");
                self.bytes -= ENTRY_BYTES + gone.data.len();
                self.starts.pop_back();
                self.sums.pop_back();
            }
            assert_eq!(entry.index, self.last().0 + 1, "entries leave no gap");
            let first = self.starts.front().copied().unwrap_or(0);
            self.starts.push_back(first.wrapping_add(self.bytes));
            self.bytes += ENTRY_BYTES + entry.data.len();
            let before = self.sums.back().unwrap_or(&self.digest.sum);
            self.sums
                .push_back(before.wrapping_add(checksum(&entry)) % NUMBER_MAX);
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
            if entry.term > self.base.1 {
                if self.term_starts.len() == TERM_STARTS_MAX {
                    self.term_starts.remove(0);
                }
                self.term_starts.push((entry.index, entry.term));
            }
            self.base = (entry.index, entry.term);
            self.starts.pop_front();
            self.digest.sum = self.sums.pop_front().expect("each entry has a sum");
            self.bytes -= ENTRY_BYTES + entry.data.len();
            if let Some(members) = members_in(&entry) {
                self.members = members;
            }
        }
        if self.entries.is_empty() {
            (self.entries, self.starts, self.sums) = Default::default();
        }
    }

    /// Gives back the memory that its entries do not need.
    pub(super) fn shrink(&mut self) {
        self.entries.shrink_to_fit();
        self.starts.shrink_to_fit();
        self.sums.shrink_to_fit();
    }

    /// Begins anew behind an entry.
    pub(super) fn reset(&mut self, base: (u64, u64), members: Members) {
        self.base = base;
        self.members = members;
        (self.entries, self.starts, self.sums, self.bytes) = Default::default();
        self.digest = Digest {
            since: base.0,
            sum: 0,
        };
    }

    pub(super) fn check_invariants(&self) {
        let Self {
            hard,
            base,
            entries,
            bytes: own_bytes,
            starts,
            sums,
            // These have no rule here.
            suspicion: _,
            members: _,
            digest: _,
            term_starts: _,
            behind: _,
        } = self;
        assert_eq!((starts.len(), sums.len()), (entries.len(), entries.len()));
        let mut before = *base;
        let mut bytes = 0;
        for (entry, start) in entries.iter().zip(starts) {
            assert_eq!(entry.index, before.0 + 1, "entries leave no gap");
            assert!(entry.term >= before.1, "terms do not fall");
            assert_eq!(start.wrapping_sub(starts[0]), bytes);
            before = (entry.index, entry.term);
            bytes = bytes + ENTRY_BYTES + entry.data.len();
        }
        assert_eq!(*own_bytes, bytes);
        assert!(
            (base.0..=before.0).contains(&hard.commit),
            "only committed entries are dropped"
        );
    }
}

impl Storage for EntryCache {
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
        let max = max_size.into().unwrap_or(u64::MAX);
        let mut bytes = 0;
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

    /// The owner sends the snapshot itself, and the member then tells its own library of it.
    fn snapshot(&self, _: u64, to: u64) -> raft::Result<Snapshot> {
        self.behind.borrow_mut().insert(to);
        Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable))
    }
}
