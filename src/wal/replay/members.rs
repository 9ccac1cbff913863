//! Reconstructs the Raft members from their records in all WALs.
//!
//! A member's newest state record identifies the last entry, and each entry gives the term of the
//! previous one. In Raft, an index and a term identify an entry uniquely, so the order of the entry
//! records hardly matters.

use super::Replay;
use crate::format::{Key, Record};
use crate::raft_update::{Entry, Member, MemberState, Suspicion};
use std::collections::BTreeMap;
use trunkline_base::cold::SortCold;

/// A record's server run, stamp (which orders a member's records across WALs) and batch number.
/// Records with equal stamps are in the same WAL.
type RecordOrder = (u64, u64, u64);

#[derive(Debug, Default)]
pub(super) struct MemberHistories<'a> {
    by_stream: BTreeMap<u64, MemberHistory<'a>>,
    /// Damage that may have affected any member.
    gaps: Vec<MissingBatches>,
}

/// A range of missing batches.
#[derive(Clone, Copy, Debug)]
pub(super) struct MissingBatches {
    pub(super) wal: u64,
    /// The next batch that is present.
    pub(super) next_present: u64,
    /// An upper bound on the run and stamp of the missing records.
    pub(super) run_and_stamp: (u64, u64),
    /// Set if the missing batch is the last one, and may never have been durable. It then makes
    /// its members suspect instead of lost.
    pub(super) incomplete: Option<Suspicion>,
}

#[derive(Debug, Default)]
struct MemberHistory<'a> {
    newest: Option<NewestState>,
    /// Entries that have taken effect, each with the order of the state that followed them.
    entries: Vec<(RecordOrder, EntryRun<'a>)>,
    /// The id of the current WAL, and the entries in it that are still waiting for a state record.
    pending: (u64, Vec<EntryRun<'a>>),
    /// For each WAL, the last batch with a state or an end record.
    last_batches: BTreeMap<u64, u64>,
    gaps: Vec<MissingBatches>,
}

#[derive(Debug)]
struct NewestState {
    order: RecordOrder,
    /// The state, with the index and term of the last entry. `None` for a member that has ended.
    state: Option<(MemberState, (u64, u64))>,
}

#[derive(Debug)]
struct EntryRun<'a> {
    member: u64,
    after: (u64, u64),
    entries: Vec<(u64, &'a [u8])>,
}

impl<'a> MemberHistories<'a> {
    /// Adds a Raft log in an earlier format, which is treated as a WAL of run 0.
    pub(super) fn add_legacy(&mut self, stream: u64, member: Option<&'a Member>) {
        let Some(member @ Member { state, entries }) = member else {
            let gap = MissingBatches {
                wal: 0,
                next_present: u64::MAX,
                run_and_stamp: (0, u64::MAX),
                incomplete: None,
            };
            return self.by_stream.entry(stream).or_default().gaps.push(gap);
        };
        let last = member.last();
        let entries = Record::Entries {
            member: state.member,
            after: state.base,
            entries: entries.iter().map(|it| (it.term, &it.data[..])).collect(),
        };
        let stamp = 0;
        let state = state.clone();
        for record in [entries, Record::State { stamp, state, last }] {
            self.add(stream, (0, 0, 0), record);
        }
    }

    /// Adds a record. WALs must be added one after another, each with its records in order.
    pub(super) fn add(&mut self, stream: u64, (run, wal, batch): RecordOrder, record: Record<'a>) {
        let history = self.by_stream.entry(stream).or_default();
        if history.pending.0 != wal {
            history.pending = (wal, Vec::new());
        }
        let (stamp, state) = match record {
            Record::Entries {
                member,
                after,
                entries,
            } => {
                return history.pending.1.push(EntryRun {
                    member,
                    after,
                    entries,
                });
            }
            Record::State { stamp, state, last } => (stamp, Some((state, last))),
            Record::End { stamp } => (stamp, None),
            Record::Commits { .. } | Record::Forget => return,
        };
        let order = (run, stamp, batch);
        let committed = history.pending.1.drain(..).map(|entries| (order, entries));
        history.entries.extend(committed);
        history.last_batches.insert(wal, batch);
        if history.newest.as_ref().is_none_or(|it| it.order <= order) {
            history.newest = Some(NewestState { order, state });
        }
    }

    /// Records missing batches. `keys` lists the streams and members that had records in them, if
    /// that is known.
    pub(super) fn add_gap(&mut self, gap: MissingBatches, keys: Option<&[Key]>) {
        let Some(keys) = keys else {
            return self.gaps.push(gap);
        };
        for key in keys.iter().filter(|key| key.is_member) {
            self.by_stream.entry(key.stream).or_default().gaps.push(gap);
        }
    }

    /// Adds the members to `replay`. Returns those whose newest state may be missing.
    pub(super) fn finish(self, replay: &mut Replay) -> Vec<u64> {
        replay.has_members = !self.by_stream.is_empty();
        let mut may_lack_state = Vec::new();
        for (stream, mut history) in self.by_stream {
            let gaps = history.gaps.iter().chain(&self.gaps);
            let gaps: Vec<_> = gaps.filter(|gap| !history.has_later_state(gap)).collect();
            let suspicion = gaps.iter().filter_map(|gap| gap.incomplete).max();
            let may_lack_newest_state = gaps.iter().any(|gap| gap.incomplete.is_none());
            replay.lost.extend(may_lack_newest_state.then_some(stream));
            let Some((mut state, last)) = history.newest.take().and_then(|it| it.state) else {
                continue;
            };
            if let Some(suspicion) = suspicion {
                state.suspicion = state.suspicion.max(suspicion);
            }
            let entries = history.rebuild_entries(&state, last);
            let has_holes = |list: &Vec<Entry>| list.iter().any(|it| it.data == Entry::HOLE);
            replay
                .lost
                .extend(entries.as_ref().is_none_or(has_holes).then_some(stream));
            if let Some(entries) = entries {
                replay.members.insert(stream, Member { state, entries });
                may_lack_state.extend(may_lack_newest_state.then_some(stream));
            }
        }
        may_lack_state
    }
}

/// A member with more missing entries than this is treated as entirely lost. No WAL has ever held
/// that many.
const HOLES_MAX: usize = 1 << 20;

impl MemberHistory<'_> {
    /// Whether the member has a state that is newer than any that may be missing.
    fn has_later_state(&self, gap: &MissingBatches) -> bool {
        let is_later = |newest: &NewestState| (newest.order.0, newest.order.1) > gap.run_and_stamp;
        let last_batch = self.last_batches.get(&gap.wal);
        last_batch.is_some_and(|batch| *batch >= gap.next_present)
            || self.newest.as_ref().is_some_and(is_later)
    }

    /// Walks from the last entry back to the base. Returns `None` if the entries do not lead there.
    fn rebuild_entries(&mut self, state: &MemberState, last: (u64, u64)) -> Option<Vec<Entry>> {
        self.entries.sort_cold_by_key(|(order, _)| *order);
        let mut by_index_and_term = BTreeMap::new();
        for (_, run) in self.entries.iter().filter(|it| it.1.member == state.member) {
            let (mut index, mut previous_term) = run.after;
            for &(term, data) in &run.entries {
                index += 1;
                if index > state.base.0 {
                    by_index_and_term.insert((index, term), (previous_term, data));
                }
                previous_term = term;
            }
        }
        let mut cursor = last;
        let mut entries = Vec::new();
        let mut holes = 0;
        while cursor.0 > state.base.0 {
            let (index, term) = cursor;
            if let Some((previous_term, data)) = by_index_and_term.get(&cursor) {
                let data = bytes::Bytes::copy_from_slice(data);
                entries.push(Entry { term, data });
                cursor = (index - 1, *previous_term);
                continue;
            }
            holes += 1;
            if holes > HOLES_MAX {
                return None;
            }
            entries.push(Entry::hole(term));
            // For the entry before a hole, choose the newest one that is possible there.
            let previous_term = by_index_and_term
                .range((index - 1, 0)..=(index - 1, term))
                .next_back();
            cursor = match previous_term {
                _ if index - 1 == state.base.0 => state.base,
                Some((previous_term, _)) => *previous_term,
                None => (index - 1, term),
            };
        }
        entries.reverse();
        (cursor == state.base).then_some(entries)
    }
}
