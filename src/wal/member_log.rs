//! One Raft member's in-memory state in the WAL, and the records that it writes. *Hot path.*
//!
//! Updates change the in-memory state immediately. A batch (one write of the WAL) takes the entries
//! that are not in the files yet, followed by a state record. The entries only take effect with
//! that state record. So pending updates are coalesced, and an update that spans several batches is
//! atomic.

use crate::early_log::EarlyLog;
use crate::format::{Batch, ENTRY_BYTES_MAX, RECORD_BYTES_MAX};
use crate::raft_update::{Entry, EntryId, Member, MemberState};
use bytes::Bytes;
use std::collections::VecDeque;
use std::ops::Range;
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
    /// The batch that has the newest copy of the entry, or 0 before it is written.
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

    /// The entry before `entries[position]`. For position 0, that is the base.
    fn entry_before(&self, position: usize) -> EntryId {
        let mut id = self.state.base_id();
        if position > 0 {
            id.index += position as u64;
            id.term = self.entries[position - 1].entry.term;
        }
        id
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
        if after != last.index || entries.last()?.term != self.state.term {
            return None;
        }

        let sizes = entries
            .iter()
            .map(|entry| ENTRY_BYTES_MAX + entry.data.len());
        let batch = early.batch_for(stream, sizes.sum(), now)?;
        let entries = entries.iter().map(|entry| (entry.term, &entry.data[..]));
        batch.add_entries(stream, self.state.member, last, entries);
        Some(batch.number)
    }

    pub(crate) fn has_term_and_vote_of(&self, state: &MemberState) -> bool {
        (self.state.term, self.state.vote) == (state.term, state.vote)
    }

    /// Replaces the entries after index `after` with `entries`, and adopts `state`.
    pub(crate) fn append(&mut self, state: MemberState, after: u64, entries: Vec<Entry>) {
        let base = self.state.base_id().index;
        let last = self.entry_before(self.entries.len()).index;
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

        self.state.term = state.term;
        self.state.vote = state.vote;
        self.state.commit = state.commit;
        self.state.suspicion = state.suspicion;
        self.advance_base(state.base_id().index, state.head);
    }

    /// Drops the entries up to `index`. Does nothing if that is before the current base.
    pub(crate) fn advance_base(&mut self, index: u64, head: Bytes) {
        let count = index.checked_sub(self.state.base_id().index);
        let Some(count) = count.and_then(|count| usize::try_from(count).ok()) else {
            return;
        };
        assert!(
            count <= self.entries.len(),
            "the base is not behind the end"
        );

        let base = self.entry_before(count);
        self.state.base = (base.index, base.term);
        self.state.head = head;

        for dropped in self.entries.drain(..count) {
            self.entry_bytes -= dropped.entry.data.len() as u64;
        }
        self.written_count = self.written_count.saturating_sub(count);

        // An idle member keeps no memory for entries.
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
        if self.rewrite_before > 0 && !self.rewrite_old_entries(stream, batch, rewritten) {
            return false;
        }

        // The new entries come first, because the state record makes them take effect.
        self.written_count =
            self.write_entries(stream, self.written_count..self.entries.len(), batch);
        if self.written_count < self.entries.len() || !batch.fits_record(self.state.head.len()) {
            return false;
        }

        if self.is_ended {
            batch.add_end(stream, self.stamp);
        } else {
            let last = self.entry_before(self.written_count);
            batch.add_state(stream, self.stamp, &self.state, last);
        }

        // Recompute `oldest_needed` only when it matters, because that scans all entries.
        if std::mem::take(&mut self.rewrite_before) > 0 || self.oldest_needed == 0 {
            let batches = self.entries.iter().map(|logged| logged.batch);
            self.oldest_needed = batches.fold(batch.number, u64::min);
        }
        true
    }

    /// Rewrites the entries that are in batches before `rewrite_before`, and returns whether all of
    /// them fit. Adds their bytes to `rewritten`.
    fn rewrite_old_entries(&mut self, stream: u64, batch: &mut Batch, rewritten: &mut u64) -> bool {
        let mut start = 0;
        while start < self.written_count {
            let remaining = self.entries.range(start..self.written_count);
            let old = remaining.take_while(|logged| logged.batch < self.rewrite_before);
            let end = start + old.count();

            let reached = self.write_entries(stream, start..end, batch);
            for logged in self.entries.range(start..reached) {
                *rewritten += logged.entry.data.len() as u64;
            }
            if reached < end {
                return false;
            }

            // Also skip the entry that ended the run, which needs no rewrite.
            start = end + 1;
        }
        true
    }

    /// Adds as many of the entries at `positions` as fit. Returns the position after the last one
    /// that was added.
    fn write_entries(&mut self, stream: u64, positions: Range<usize>, batch: &mut Batch) -> usize {
        let start = positions.start;
        let mut end = start;
        let mut bytes = 0;
        for logged in self.entries.range_mut(positions) {
            let entry_bytes = ENTRY_BYTES_MAX + logged.entry.data.len();
            // Unlike `Batch::fits_record`, report only this entry as rejected. It starts a record
            // of its own in the next batch.
            if RECORD_BYTES_MAX + bytes + entry_bytes > batch.remaining_capacity() {
                batch.rejected_bytes = batch.rejected_bytes.max(RECORD_BYTES_MAX + entry_bytes);
                break;
            }
            end += 1;
            bytes += entry_bytes;
            logged.batch = batch.number;
        }

        if end > start {
            let added = self.entries.range(start..end);
            let entries = added.map(|logged| (logged.entry.term, &logged.entry.data[..]));
            batch.add_entries(stream, self.state.member, self.entry_before(start), entries);
        }
        end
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
