//! One Raft member's in-memory state in the WAL, and the records that it writes. *Hot path.*
//!
//! Updates change the in-memory state immediately. A batch (one write of the WAL) takes the entries
//! that are not in the files yet, followed by a state record. The entries only take effect with
//! that state record. So pending updates are coalesced, and an update that spans several batches is
//! atomic.

use crate::early_log::EarlyLog;
use crate::format::{Batch, ENTRY_BYTES_MAX, RECORD_BYTES_MAX};
use crate::raft_update::{Entry, Member, MemberState};
use bytes::Bytes;
use std::collections::VecDeque;
use trunkline_base::clock::MonoTime;

#[derive(Debug, Default)]
pub(crate) struct MemberLog {
    state: MemberState,
    entries: VecDeque<LoggedEntry>,
    /// Total size of the entries' data.
    pub(crate) entry_bytes: u64,
    /// The number of leading entries that are in the files.
    written_count: usize,
    /// Orders this member's records across all WALs. A rewritten record keeps its stamp.
    pub(crate) stamp: u64,
    /// Whether the member has been removed, so that only an `End` record remains of it.
    pub(crate) is_ended: bool,
    /// The oldest batch that the member's entries, or its newest state in the files, depend on.
    pub(crate) oldest_needed: u64,
    /// The entries in batches before this one must be rewritten. 0 if there are none.
    rewrite_before: u64,
}

#[derive(Debug)]
struct LoggedEntry {
    entry: Entry,
    batch: u64,
}

impl MemberLog {
    pub(crate) fn with_oldest_needed(oldest_needed: u64) -> MemberLog {
        MemberLog {
            oldest_needed,
            ..MemberLog::default()
        }
    }

    /// An upper bound on the bytes needed to rewrite the member.
    pub(crate) fn live_bytes(&self) -> u64 {
        let overhead = self.entries.len() * ENTRY_BYTES_MAX + self.state.head.len();
        self.entry_bytes + (overhead + RECORD_BYTES_MAX) as u64
    }

    /// The index and term of the entry before `entries[position]`. For position 0, that is the
    /// base.
    fn entry_before(&self, position: usize) -> (u64, u64) {
        let (index, term) = self.state.base;
        let entry = position
            .checked_sub(1)
            .map(|position| &self.entries[position].entry);
        (
            index + position as u64,
            entry.map_or(term, |entry| entry.term),
        )
    }

    /// Replaces the member. `None` ends it.
    pub(crate) fn replace(&mut self, member: Option<Member>) {
        self.is_ended = member.is_none();
        let Member { state, entries } = member.unwrap_or_default();
        self.entries = VecDeque::new();
        self.entry_bytes = 0;
        self.written_count = 0;
        self.state = state;
        self.extend(entries);
    }

    fn extend(&mut self, entries: impl IntoIterator<Item = Entry>) {
        self.entries.extend(entries.into_iter().map(|entry| {
            self.entry_bytes += entry.data.len() as u64;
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
        now: MonoTime,
    ) -> Option<u64> {
        let last = self.entry_before(self.entries.len());
        (after == last.0 && entries.last()?.term == self.state.term).then_some(())?;
        let bytes = entries
            .iter()
            .map(|entry| ENTRY_BYTES_MAX + entry.data.len());
        let batch = early.batch_for(stream, bytes.sum(), now)?;
        let entries = entries.iter().map(|entry| (entry.term, &entry.data[..]));
        batch.add_entries(stream, self.state.member, last, entries);
        Some(batch.number)
    }

    pub(crate) fn has_term_and_vote_of(&self, state: &MemberState) -> bool {
        (self.state.term, self.state.vote) == (state.term, state.vote)
    }

    pub(crate) fn append(&mut self, state: MemberState, after: u64, entries: Vec<Entry>) {
        let base = self.state.base.0;
        let last = self.entry_before(self.entries.len()).0;
        assert!(!self.is_ended && state.member == self.state.member);
        assert!((base..=last).contains(&after), "entries leave no gap");
        for _ in after..last {
            let dropped = self
                .entries
                .pop_back()
                .expect("`after` is not before the base");
            self.entry_bytes -= dropped.entry.data.len() as u64;
        }
        self.written_count = self.written_count.min(self.entries.len());
        self.extend(entries);
        let current_state = &mut self.state;
        current_state.term = state.term;
        current_state.vote = state.vote;
        current_state.commit = state.commit;
        current_state.suspicion = state.suspicion;
        self.advance_base(state.base.0, state.head);
    }

    /// Drops the entries up to `index`. Does nothing if that is before the current base.
    pub(crate) fn advance_base(&mut self, index: u64, head: Bytes) {
        let count = index.checked_sub(self.state.base.0);
        let Some(count) = count.and_then(|count| usize::try_from(count).ok()) else {
            return;
        };
        assert!(
            count <= self.entries.len(),
            "the base is not behind the end"
        );
        self.state.base = self.entry_before(count);
        self.state.head = head;
        for dropped in self.entries.drain(..count) {
            self.entry_bytes -= dropped.entry.data.len() as u64;
        }
        self.written_count = self.written_count.saturating_sub(count);
        if self.entries.is_empty() {
            self.entries = VecDeque::new();
        }
    }

    pub(crate) fn has_entries_before(&self, batch: u64) -> bool {
        let mut written = self.entries.range(..self.written_count);
        written.any(|logged| logged.batch < batch)
    }

    /// Makes the next [`MemberLog::write`] rewrite everything that depends on batches before
    /// `batch`.
    pub(crate) fn rewrite_before_batch(&mut self, batch: u64) {
        self.rewrite_before = batch;
    }

    /// Adds everything that the files lack to `batch`, and returns whether all of it fit. Adds the
    /// bytes of rewritten entries to `rewritten`.
    pub(crate) fn write(&mut self, stream: u64, batch: &mut Batch, rewritten: &mut u64) -> bool {
        let mut position = if self.rewrite_before > 0 {
            0
        } else {
            self.written_count
        };
        while position < self.written_count {
            let remaining_written = self.entries.range(position..self.written_count);
            let count = remaining_written
                .take_while(|entry| entry.batch < self.rewrite_before)
                .count();
            let (added, bytes) = self.write_entries(stream, position, count, batch);
            *rewritten += bytes;
            if added < count {
                return false;
            }
            // Also skip the entry that ended the run, which needs no rewrite.
            position += count + 1;
        }
        let count = self.entries.len() - self.written_count;
        self.written_count += self
            .write_entries(stream, self.written_count, count, batch)
            .0;
        if self.written_count < self.entries.len() || !batch.fits_record(self.state.head.len()) {
            return false;
        }
        if self.is_ended {
            batch.add_end(stream, self.stamp)
        } else {
            batch.add_state(
                stream,
                self.stamp,
                &self.state,
                self.entry_before(self.written_count),
            )
        }
        // Recompute `oldest_needed` only when it matters, because that scans all entries.
        if std::mem::take(&mut self.rewrite_before) > 0 || self.oldest_needed == 0 {
            let batches = self.entries.iter().map(|logged| logged.batch);
            self.oldest_needed = batches.fold(batch.number, u64::min);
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
        let mut added = 0;
        let mut bytes = 0;
        for logged in self.entries.range_mut(from..from + count) {
            let entry_bytes = ENTRY_BYTES_MAX + logged.entry.data.len();
            if RECORD_BYTES_MAX + bytes + entry_bytes > batch.remaining_capacity() {
                batch.rejected_bytes = batch.rejected_bytes.max(RECORD_BYTES_MAX + entry_bytes);
                break;
            }
            added += 1;
            bytes += entry_bytes;
            logged.batch = batch.number;
        }
        if added > 0 {
            let entries = self.entries.range(from..from + added);
            let entries = entries.map(|logged| (logged.entry.term, &logged.entry.data[..]));
            batch.add_entries(stream, self.state.member, self.entry_before(from), entries);
        }
        (added, (bytes - added * ENTRY_BYTES_MAX) as u64)
    }

    pub(crate) fn check_invariants(&self, oldest: u64) {
        let Self {
            entries,
            entry_bytes,
            is_ended,
            // No invariants to check.
            state: _,
            written_count: _,
            stamp: _,
            oldest_needed: _,
            rewrite_before: _,
        } = self;
        let sizes = entries.iter().map(|logged| logged.entry.data.len() as u64);
        assert_eq!(*entry_bytes, sizes.sum::<u64>());
        assert!(!*is_ended || entries.is_empty());
        assert!(
            !self.has_entries_before(oldest),
            "no entry is only in a retired batch"
        );
    }
}
