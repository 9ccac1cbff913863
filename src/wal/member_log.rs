//! One Raft member's in-memory state in the WAL, and the records that it writes. *Hot path.*
//!
//! Updates change the in-memory state immediately. A batch (one write of the WAL) takes the entries
//! that are not in the files yet, followed by a state record. The entries only take effect with
//! that state record. So pending updates are coalesced, and an update that spans several batches is
//! atomic.

use crate::early_log::EarlyLog;
use crate::format::{Batch, ENTRY_BYTES_MAX, RECORD_BYTES_MAX};
use crate::raft_update::{Entry, Member, State};
use bytes::Bytes;
use std::collections::VecDeque;
use trunkline_base::clock::Now;

#[derive(Debug, Default)]
pub(crate) struct MemberLog {
    state: State,
    entries: VecDeque<LoggedEntry>,
    /// Total size of the entries' data.
    pub(crate) bytes: u64,
    /// The number of leading entries that are in the files.
    written: usize,
    /// Orders this member's records across all WALs. A rewritten record keeps its stamp.
    pub(crate) stamp: u64,
    /// Whether the member has been removed, so that only an `End` record remains of it.
    pub(crate) is_ended: bool,
    /// The oldest batch that the member's entries, or its newest state in the files, depend on.
    pub(crate) floor: u64,
    /// The entries in batches before this one must be rewritten. 0 if there are none.
    again_before: u64,
}

#[derive(Debug)]
struct LoggedEntry {
    entry: Entry,
    batch: u64,
}

impl MemberLog {
    pub(crate) fn with_floor(floor: u64) -> MemberLog {
        MemberLog {
            floor,
            ..MemberLog::default()
        }
    }

    /// An upper bound on the bytes needed to rewrite the member.
    pub(crate) fn live_bytes(&self) -> u64 {
        let beside = self.entries.len() * ENTRY_BYTES_MAX + self.state.head.len();
        self.bytes + (beside + RECORD_BYTES_MAX) as u64
    }

    /// The index and term of the entry before `entries[position]`. For position 0, that is the
    /// base.
    fn before(&self, place: usize) -> (u64, u64) {
        let (index, term) = self.state.base;
        let entry = place.checked_sub(1).map(|place| &self.entries[place].entry);
        (index + place as u64, entry.map_or(term, |entry| entry.term))
    }

    /// Replaces the member. `None` ends it.
    pub(crate) fn replace(&mut self, member: Option<Member>) {
        self.is_ended = member.is_none();
        let Member { state, entries } = member.unwrap_or_default();
        self.entries = VecDeque::new();
        self.bytes = 0;
        self.written = 0;
        self.state = state;
        self.extend(entries);
    }

    fn extend(&mut self, entries: impl IntoIterator<Item = Entry>) {
        self.entries.extend(entries.into_iter().map(|entry| {
            self.bytes += entry.data.len() as u64;
            LoggedEntry { entry, batch: 0 }
        }));
    }

    /// Copies an update's entries to the early log (an unsynced copy of new records), but only if a
    /// replay would append them to the member in its current state. Returns the number of their
    /// early log batch.
    pub(crate) fn write_early(
        &self,
        stream: u64,
        after: u64,
        entries: &[Entry],
        early: &mut EarlyLog,
        now: Now,
    ) -> Option<u64> {
        let last = self.before(self.entries.len());
        (after == last.0 && entries.last()?.term == self.state.term).then_some(())?;
        let bytes = entries.iter().map(|it| ENTRY_BYTES_MAX + it.data.len());
        let batch = early.batch_for(stream, bytes.sum(), now)?;
        let entries = entries.iter().map(|it| (it.term, &it.data[..]));
        batch.entries(stream, self.state.member, last, entries);
        Some(batch.number)
    }

    pub(crate) fn has_term_and_vote_of(&self, state: &State) -> bool {
        (self.state.term, self.state.vote) == (state.term, state.vote)
    }

    pub(crate) fn append(&mut self, state: State, after: u64, entries: Vec<Entry>) {
        let base = self.state.base.0;
        let last = self.before(self.entries.len()).0;
        assert!(!self.is_ended && state.member == self.state.member);
        assert!((base..=last).contains(&after), "entries leave no gap");
        for _ in after..last {
            let gone = self.entries.pop_back().expect("`after` is not before the base");
            self.bytes -= gone.entry.data.len() as u64;
        }
        self.written = self.written.min(self.entries.len());
        self.extend(entries);
        let own = &mut self.state;
        own.term = state.term;
        own.vote = state.vote;
        own.commit = state.commit;
        own.suspicion = state.suspicion;
        self.move_base(state.base.0, state.head);
    }

    /// Drops the entries up to `index`. Does nothing if that is before the current base.
    pub(crate) fn move_base(&mut self, index: u64, head: Bytes) {
        let count = index.checked_sub(self.state.base.0);
        let Some(count) = count.and_then(|count| usize::try_from(count).ok()) else {
            return;
        };
        assert!(
            count <= self.entries.len(),
            "the base is not behind the end"
        );
        self.state.base = self.before(count);
        self.state.head = head;
        for gone in self.entries.drain(..count) {
            self.bytes -= gone.entry.data.len() as u64;
        }
        self.written = self.written.saturating_sub(count);
        if self.entries.is_empty() {
            self.entries = VecDeque::new();
        }
    }

    pub(crate) fn has_entries_before(&self, batch: u64) -> bool {
        let mut written = self.entries.range(..self.written);
        written.any(|held| held.batch < batch)
    }

    /// Makes the next [`MemberLog::write`] rewrite everything that depends on batches before
    /// `batch`.
    pub(crate) fn leave_before(&mut self, batch: u64) {
        self.again_before = batch;
    }

    /// Adds everything that the files lack to `batch`, and returns whether all of it fit. Adds the
    /// bytes of rewritten entries to `rewritten`.
    pub(crate) fn write(&mut self, stream: u64, batch: &mut Batch, rewritten: &mut u64) -> bool {
        let mut place = if self.again_before > 0 {
            0
        } else {
            self.written
        };
        while place < self.written {
            let run = self.entries.range(place..self.written);
            let count = run.take_while(|it| it.batch < self.again_before).count();
            let (taken, bytes) = self.write_entries(stream, place, count, batch);
            *rewritten += bytes;
            if taken < count {
                return false;
            }
            // Also skip the entry that ended the run, which needs no rewrite.
            place += count + 1;
        }
        let count = self.entries.len() - self.written;
        self.written += self.write_entries(stream, self.written, count, batch).0;
        if self.written < self.entries.len() || !batch.takes(self.state.head.len()) {
            return false;
        }
        if self.is_ended {
            batch.end(stream, self.stamp)
        } else {
            batch.state(stream, self.stamp, &self.state, self.before(self.written))
        }
        // Recompute `oldest_needed` only when it matters, because that scans all entries.
        if std::mem::take(&mut self.again_before) > 0 || self.floor == 0 {
            let batches = self.entries.iter().map(|held| held.batch);
            self.floor = batches.fold(batch.number, u64::min);
        }
        true
    }

    /// Adds as many of `count` entries as fit. Returns their number and their bytes.
    fn write_entries(
        &mut self,
        stream: u64,
        from: usize,
        count: usize,
        batch: &mut Batch,
    ) -> (usize, u64) {
        let mut taken = 0;
        let mut bytes = 0;
        for held in self.entries.range_mut(from..from + count) {
            let own = ENTRY_BYTES_MAX + held.entry.data.len();
            if RECORD_BYTES_MAX + bytes + own > batch.room() {
                batch.unfit = batch.unfit.max(RECORD_BYTES_MAX + own);
                break;
            }
            taken += 1;
            bytes += own;
            held.batch = batch.number;
        }
        if taken > 0 {
            let entries = self.entries.range(from..from + taken);
            let entries = entries.map(|held| (held.entry.term, &held.entry.data[..]));
            batch.entries(stream, self.state.member, self.before(from), entries);
        }
        (taken, (bytes - taken * ENTRY_BYTES_MAX) as u64)
    }

    pub(crate) fn check_invariants(&self, oldest: u64) {
        let Self {
            entries,
            bytes,
            is_ended,
            // No invariants to check.
            state: _,
            written: _,
            stamp: _,
            floor: _,
            again_before: _,
        } = self;
        let sizes = entries.iter().map(|held| held.entry.data.len() as u64);
        assert_eq!(*bytes, sizes.sum::<u64>());
        assert!(!*is_ended || entries.is_empty());
        assert!(
            !self.has_entries_before(oldest),
            "no entry is only in a retired batch"
        );
    }
}
