//! In-memory cache of a group's newest entries. It implements the `Storage` trait of raft-rs. *Hot
//! path.*
//!
//! The first byte of an entry is its kind. An empty entry marks the start of a term.

use super::{Members, Next, Proposal};
use bytes::Bytes;
use raft::eraftpb::{Entry, EntryType, HardState, Snapshot};
use raft::{Error, GetEntriesContext, RaftState, Storage, StorageError};
use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};
use trunkline_base::codec::{Decode, Encode};

/// Entry kind: the only or last part of a proposal.
pub(super) const LAST_PART: u8 = 1;
/// Entry kind: a part that further parts follow. If a new term starts first, all parts are
/// discarded.
pub(super) const PART: u8 = 2;
/// Entry kind: a membership change, which contains the new list of members.
pub(super) const MEMBERS: u8 = 3;

/// Upper bound for terms and indexes. No group lives long enough to reach it.
pub(super) const NUMBER_MAX: u64 = 1 << 62;

/// Number of term starts that are remembered for dropped entries. A member can miss this many
/// elections and still have its last term checked.
const TERM_STARTS_MAX: usize = 8;

/// Identifies an entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct EntryId {
    pub(super) index: u64,
    pub(super) term: u64,
}

impl EntryId {
    pub(super) const fn new(index: u64, term: u64) -> EntryId {
        EntryId { index, term }
    }

    pub(super) fn of(entry: &Entry) -> EntryId {
        EntryId::new(entry.index, entry.term)
    }
}

/// A running digest of the log up to some index: the sum of the checksums of the entries after
/// `since`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Digest {
    pub(super) since: u64,
    /// Wraps around at [`NUMBER_MAX`].
    pub(super) sum: u64,
}

#[derive(Debug, Default)]
pub(super) struct EntryCache {
    pub(super) hard_state: HardState,
    /// Whether, and why, this member may have lost the tail of its log (see `suspects`). Persisted
    /// together with the vote.
    pub(super) suspicion: trunkline_wal::Suspicion,
    /// The *base*: the entry before the first cached one. `members` is the membership there.
    pub(super) base: EntryId,
    pub(super) members: Members,
    entries: VecDeque<CachedEntry>,
    /// The total [`size_of_entry`] of `entries`.
    bytes: usize,
    /// The digest at the base.
    digest: Digest,
    /// The first entry of each recent term, among the dropped entries. `replica/fork_check` uses
    /// them to check a member that is too far behind for the cached entries.
    term_starts: Vec<EntryId>,
    /// The members that need entries from before the base.
    pub(super) needs_snapshot: RefCell<BTreeSet<u64>>,
}

/// An entry, with the running totals that spare a scan of the cache.
#[derive(Debug)]
struct CachedEntry {
    entry: Entry,
    /// The cumulative size of all earlier entries. The sum wraps around.
    offset: usize,
    /// The digest's sum, including this entry.
    digest_sum: u64,
}

/// The memory that an entry counts as, in the cache and in a frame.
#[inline]
fn size_of_entry(entry: &Entry) -> usize {
    size_of::<Entry>() + entry.data.len()
}

/// An entry's checksum. It includes the index, so that the digest depends on the order of the
/// entries.
fn checksum(entry: &Entry) -> u64 {
    let content = entry.term << 32 | u64::from(crc32c::crc32c(&entry.data));
    // An odd multiplier loses no bits.
    content.wrapping_mul(entry.index << 1 | 1)
}

/// Returns the new membership, if `entry` is a membership change.
pub(super) fn parse_members(entry: &Entry) -> Option<Members> {
    Members::read(&mut entry.data.strip_prefix(&[MEMBERS])?).filter(|new| !new.0.is_empty())
}

/// Encodes consecutive entries, without their indexes.
pub(super) fn write_entries<'a>(entries: impl Iterator<Item = &'a Entry>, out: &mut Vec<u8>) {
    for entry in entries {
        out.put_varint(entry.term);
        out.put_string(&entry.data);
    }
}

/// Decodes the output of `write_entries`, which follows the entry `previous`. `to_bytes` decides
/// whether an entry's data is copied or shared.
pub(super) fn read_entries(
    mut rest: &[u8],
    mut previous: EntryId,
    to_bytes: impl Fn(&[u8]) -> Bytes,
) -> Option<Vec<Entry>> {
    let mut entries = Vec::new();
    while !rest.is_empty() {
        let term = rest.take_varint()?;
        let entry = validate_entry(previous, term, to_bytes(rest.take_string()?))?;
        // Holes only arise in this server's own write-ahead log.
        if is_hole(&entry) {
            return None;
        }
        previous = EntryId::of(&entry);
        entries.push(entry);
    }
    Some(entries)
}

/// Builds the entry after `previous`. Returns `None` if its term or its data is invalid there.
#[inline]
pub(super) fn validate_entry(previous: EntryId, term: u64, data: Bytes) -> Option<Entry> {
    if !(previous.term.max(1)..NUMBER_MAX).contains(&term) {
        return None;
    }

    let mut entry = Entry {
        term,
        index: previous.index + 1,
        data,
        ..Entry::default()
    };
    if !matches!(entry.data.first(), None | Some(&(LAST_PART | PART))) && !is_hole(&entry) {
        parse_members(&entry)?;
        entry.entry_type = EntryType::EntryConfChangeV2;
    }
    Some(entry)
}

/// Whether this entry is a *hole*: one that was lost to corruption in the write-ahead log.
#[inline]
pub(super) fn is_hole(entry: &Entry) -> bool {
    entry.data == trunkline_wal::Entry::HOLE
}

/// Whether this entry is a part of a proposal that continues in the next entry.
#[inline]
pub(super) fn is_continued(entry: &Entry) -> bool {
    entry.data.first() == Some(&PART)
}

impl EntryCache {
    /// The last entry, or the base if there is none.
    pub(super) fn last(&self) -> EntryId {
        let last = self.entries.back();
        last.map_or(self.base, |last| EntryId::of(&last.entry))
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Total size of the entries after `index`.
    pub(super) fn bytes_after(&self, index: u64) -> usize {
        let offset = usize::try_from(index.saturating_sub(self.base.index)).unwrap_or(usize::MAX);
        let Some(start) = self.entries.get(offset) else {
            return 0;
        };
        self.bytes - start.offset.wrapping_sub(self.entries[0].offset)
    }

    pub(super) fn get(&self, index: u64) -> Option<&Entry> {
        let offset = index.checked_sub(self.base.index + 1)?;
        Some(&self.entries.get(usize::try_from(offset).ok()?)?.entry)
    }

    /// The entries after `index`, which must not be before the base.
    pub(super) fn entries_after(&self, index: u64) -> impl Iterator<Item = &Entry> {
        let offset = usize::try_from(index - self.base.index).unwrap_or(usize::MAX);
        let later = self.entries.range(offset.min(self.entries.len())..);
        later.map(|cached| &cached.entry)
    }

    /// Returns the next complete proposal after `index`, considering entries up to `end`.
    pub(super) fn next_after(&self, index: u64, end: u64) -> Next {
        assert!(
            index >= self.base.index,
            "entries stay until they are stored"
        );

        let mut term = None;
        for entry in self.entries_after(index) {
            if entry.index > end || is_hole(entry) {
                break;
            }
            if *term.get_or_insert(entry.term) != entry.term {
                // A new term started in the middle of a proposal, so skip the parts so far.
                return Next::Entry(entry.index - 1, Proposal::default());
            }

            match entry.data.first() {
                Some(&PART) => {}
                Some(&LAST_PART) => {
                    return Next::Entry(entry.index, self.proposal(index, entry.index));
                }
                _ => return Next::Entry(entry.index, Proposal::default()),
            }
        }
        Next::None
    }

    /// The proposal whose parts are the entries after `index`, up to `last`.
    fn proposal(&self, index: u64, last: u64) -> Proposal {
        let mut parts = self
            .entries_after(index)
            .take_while(|entry| entry.index <= last)
            .map(|entry| entry.data.slice(1..));
        let part = parts.next().unwrap_or_default();
        let mut remaining: Vec<Bytes> = parts.collect();
        remaining.reverse();
        Proposal { part, remaining }
    }

    /// The index of the first hole after `index`, which must not be before the base.
    pub(super) fn hole_after(&self, index: u64) -> Option<u64> {
        let hole = self.entries_after(index).find(|entry| is_hole(entry))?;
        Some(hole.index)
    }

    /// The term and index of the last entry before the first hole after `applied`. If `applied` is
    /// beyond all entries, returns the last term and `applied`.
    pub(super) fn last_intact(&self, applied: u64) -> (u64, u64) {
        let last = self.last().index;
        let first_hole = self.hole_after(applied.min(last));
        let index = first_hole.map_or(last, |hole| hole - 1);
        (self.term_at(index), index.max(applied))
    }

    /// The term at `index`, which must not be before the base.
    pub(super) fn term_at(&self, index: u64) -> u64 {
        self.get(index).map_or(self.base.term, |entry| entry.term)
    }

    /// The membership at `index`, which must not be before the base.
    pub(super) fn members_at(&self, index: u64) -> Members {
        let backwards = self.entries.iter().rev().map(|cached| &cached.entry);
        let mut earlier = backwards.skip_while(|entry| entry.index > index);
        let last_change = earlier.find_map(parse_members);
        last_change.unwrap_or_else(|| self.members.clone())
    }

    /// The digest of the log up to `index`. Returns `None` if `index` is before the base or after
    /// the last entry.
    pub(super) fn digest_at(&self, index: u64) -> Option<Digest> {
        let sum = match usize::try_from(index.checked_sub(self.base.index)?).ok()? {
            0 => self.digest.sum,
            count => self.entries.get(count - 1)?.digest_sum,
        };
        Some(Digest { sum, ..self.digest })
    }

    /// The last dropped entry at or before `index` that is known to start a term.
    pub(super) fn term_start(&self, index: u64) -> Option<EntryId> {
        let mut starts = self.term_starts.iter().copied();
        starts.rfind(|start| start.index <= index)
    }

    /// Sets the digest at `index`, which must have one, and shifts all other digests by the same
    /// amount.
    pub(super) fn set_digest(&mut self, index: u64, new: Digest) {
        let old = self
            .digest_at(index)
            .expect("the index is cached, so it has a digest");
        let sums = self.entries.iter_mut().map(|cached| &mut cached.digest_sum);
        for sum in sums.chain([&mut self.digest.sum]) {
            *sum = sum.wrapping_sub(old.sum).wrapping_add(new.sum) % NUMBER_MAX;
        }
        self.digest.since = new.since;
    }

    /// Appends entries, first truncating any with the same or a higher index.
    pub(super) fn append(&mut self, entries: Vec<Entry>) {
        for entry in entries {
            assert!(entry.index > self.base.index, "committed entries stay");
            while let Some(truncated) = self
                .entries
                .pop_back_if(|last| last.entry.index >= entry.index)
            {
                self.bytes -= size_of_entry(&truncated.entry);
            }

            assert_eq!(entry.index, self.last().index + 1, "entries leave no gap");
            let first_offset = self.entries.front().map_or(0, |first| first.offset);
            let previous = self.entries.back();
            let previous_sum = previous.map_or(self.digest.sum, |previous| previous.digest_sum);
            let cached = CachedEntry {
                offset: first_offset.wrapping_add(self.bytes),
                digest_sum: previous_sum.wrapping_add(checksum(&entry)) % NUMBER_MAX,
                entry,
            };
            self.bytes += size_of_entry(&cached.entry);
            self.entries.push_back(cached);
        }
    }

    /// Drops entries up to `index` while the cache is larger than `bytes_max`. Once the first part
    /// of a proposal is dropped, so are the rest.
    pub(super) fn trim(&mut self, index: u64, bytes_max: usize) {
        let mut is_mid_proposal = false;
        while self.base.index < index
            && (self.bytes > bytes_max || is_mid_proposal)
            && let Some(cached) = self.entries.pop_front()
        {
            let entry = cached.entry;
            is_mid_proposal = is_continued(&entry);
            if entry.term > self.base.term {
                if self.term_starts.len() == TERM_STARTS_MAX {
                    self.term_starts.remove(0);
                }
                self.term_starts.push(EntryId::of(&entry));
            }

            // The entry becomes the base.
            self.base = EntryId::of(&entry);
            self.digest.sum = cached.digest_sum;
            self.bytes -= size_of_entry(&entry);
            if let Some(members) = parse_members(&entry) {
                self.members = members;
            }
        }

        if self.entries.is_empty() {
            self.entries = VecDeque::new();
        }
    }

    /// Releases unused capacity.
    pub(super) fn shrink(&mut self) {
        self.entries.shrink_to_fit();
    }

    /// Drops all entries, and restarts the cache after the entry `base`. `term_starts` stays: it
    /// lists committed entries, which are also part of the history that a snapshot continues.
    pub(super) fn reset(&mut self, base: EntryId, members: Members) {
        self.base = base;
        self.members = members;
        self.entries = VecDeque::new();
        self.bytes = 0;
        self.digest = Digest {
            since: base.index,
            sum: 0,
        };
    }

    pub(super) fn check_invariants(&self) {
        let Self {
            hard_state,
            base,
            entries,
            bytes: tracked_bytes,
            // No invariants to check.
            suspicion: _,
            members: _,
            digest: _,
            term_starts: _,
            needs_snapshot: _,
        } = self;

        let mut previous = *base;
        let mut bytes = 0;
        for CachedEntry { entry, offset, .. } in entries {
            assert_eq!(entry.index, previous.index + 1, "entries leave no gap");
            assert!(entry.term >= previous.term, "terms do not fall");
            assert_eq!(offset.wrapping_sub(entries[0].offset), bytes);
            previous = EntryId::of(entry);
            bytes += size_of_entry(entry);
        }
        assert_eq!(*tracked_bytes, bytes);
        assert!(
            (base.index..=previous.index).contains(&hard_state.commit),
            "only committed entries are dropped"
        );
    }
}

impl Storage for EntryCache {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let conf_state = self.members.conf_state();
        Ok(RaftState::new(self.hard_state.clone(), conf_state))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.base.index {
            return Err(Error::Store(StorageError::Compacted));
        }

        // The first entry is returned even if it exceeds the limit.
        let max = max_size.into().unwrap_or(u64::MAX);
        let mut bytes = 0;
        let fitting = self.entries_after(low - 1).take_while(|entry| {
            bytes += size_of_entry(entry) as u64;
            entry.index < high && (entry.index == low || bytes <= max)
        });
        Ok(fitting.cloned().collect())
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        match self.get(index) {
            Some(entry) => Ok(entry.term),
            None if index == self.base.index => Ok(self.base.term),
            None if index < self.base.index => Err(Error::Store(StorageError::Compacted)),
            None => Err(Error::Store(StorageError::Unavailable)),
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.base.index + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last().index)
    }

    /// Only records that the member needs a snapshot. The group's owner sends the snapshot itself,
    /// and the receiver then informs its own raft-rs node.
    fn snapshot(&self, _: u64, to: u64) -> raft::Result<Snapshot> {
        self.needs_snapshot.borrow_mut().insert(to);
        Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable))
    }
}
