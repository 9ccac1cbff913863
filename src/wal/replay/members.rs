//! Reconstructs the Raft members from their records in all WALs.
//!
//! A member's newest state record identifies the last entry, and each entry gives the term of the
//! previous one. In Raft, an index and a term identify an entry uniquely, so the order of the entry
//! records hardly matters.

use super::Replay;
use crate::format::{Key, Record};
use crate::raft_update::{Entry, Member, State, Suspicion};
use std::collections::BTreeMap;
use trunkline_base::cold::SortCold;

/// A record's server run, stamp (which orders a member's records across WALs) and batch number.
/// Records with equal stamps are in the same WAL.
type Order = (u64, u64, u64);

#[derive(Debug, Default)]
pub(super) struct Histories<'a> {
    all: BTreeMap<u64, History<'a>>,
    /// Damage that may have affected any member.
    hits: Vec<MissingBatches>,
}

/// A range of missing batches.
#[derive(Clone, Copy, Debug)]
pub(super) struct MissingBatches {
    pub(super) wal: u64,
    /// The next batch that is present.
    pub(super) before: u64,
    /// An upper bound on the run and stamp of the missing records.
    pub(super) run_and_stamp: (u64, u64),
    /// The missing batch is the last one, and may never have been durable.
    pub(super) is_torn: bool,
}

#[derive(Debug, Default)]
struct History<'a> {
    newest: Option<Newest>,
    /// Entries that have taken effect, each with the order of the state that followed them.
    entries: Vec<(Order, Entries<'a>)>,
    /// The id of the current WAL, and the entries in it that are still waiting for a state record.
    open: (u64, Vec<Entries<'a>>),
    /// For each WAL, the last batch with a state or an end record.
    last_batches: BTreeMap<u64, u64>,
    hits: Vec<MissingBatches>,
}

#[derive(Debug)]
struct Newest {
    order: Order,
    /// The state, with the index and term of the last entry. `None` for a member that has ended.
    state: Option<(State, (u64, u64))>,
}

#[derive(Debug)]
struct Entries<'a> {
    member: u64,
    after: (u64, u64),
    entries: Vec<(u64, &'a [u8])>,
}

impl<'a> Histories<'a> {
    /// Adds a Raft log in an earlier format, which is treated as a WAL of run 0.
    pub(super) fn add_old(&mut self, stream: u64, member: Option<&'a Member>) {
        let Some(member @ Member { state, entries }) = member else {
            let hit = MissingBatches {
                wal: 0,
                before: u64::MAX,
                run_and_stamp: (0, u64::MAX),
                is_torn: false,
            };
            return self.all.entry(stream).or_default().hits.push(hit);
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
    pub(super) fn add(&mut self, stream: u64, (run, wal, batch): Order, record: Record<'a>) {
        let history = self.all.entry(stream).or_default();
        if history.open.0 != wal {
            history.open = (wal, Vec::new());
        }
        let (stamp, state) = match record {
            Record::Entries {
                member,
                after,
                entries,
            } => {
                return history.open.1.push(Entries {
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
        let counted = history.open.1.drain(..).map(|entries| (order, entries));
        history.entries.extend(counted);
        history.last_batches.insert(wal, batch);
        if history.newest.as_ref().is_none_or(|it| it.order <= order) {
            history.newest = Some(Newest { order, state });
        }
    }

    /// Records missing batches. `keys` lists the streams and members that had records in them, if
    /// that is known.
    pub(super) fn hit(&mut self, hit: MissingBatches, keys: Option<&[Key]>) {
        let Some(keys) = keys else {
            return self.hits.push(hit);
        };
        for key in keys.iter().filter(|key| key.is_member) {
            self.all.entry(key.stream).or_default().hits.push(hit);
        }
    }

    /// Adds the members to `replay`. Returns those whose newest state may be missing.
    pub(super) fn finish(self, replay: &mut Replay) -> Vec<u64> {
        replay.has_members = !self.all.is_empty();
        let mut open_ended = Vec::new();
        for (stream, mut history) in self.all {
            let hits = history.hits.iter().chain(&self.hits);
            let hits: Vec<_> = hits.filter(|hit| !history.has_later(hit)).collect();
            let is_torn = hits.iter().any(|hit| hit.is_torn);
            let is_open_ended = hits.iter().any(|hit| !hit.is_torn);
            replay.lost.extend(is_open_ended.then_some(stream));
            let Some((mut state, last)) = history.newest.take().and_then(|it| it.state) else {
                continue;
            };
            if is_torn {
                state.suspicion = state.suspicion.max(Suspicion::Torn);
            }
            let entries = history.entries_of(&state, last);
            let has_holes = |all: &Vec<Entry>| all.iter().any(|it| it.data == Entry::HOLE);
            replay
                .lost
                .extend(entries.as_ref().is_none_or(has_holes).then_some(stream));
            if let Some(entries) = entries {
                replay.members.insert(stream, Member { state, entries });
                open_ended.extend(is_open_ended.then_some(stream));
            }
        }
        open_ended
    }
}

/// A member with more missing entries than this is treated as entirely lost. No WAL has ever held
/// that many.
const HOLES_MAX: usize = 1 << 20;

impl History<'_> {
    /// Whether the member has a state that is newer than any that may be missing.
    fn has_later(&self, hit: &MissingBatches) -> bool {
        let is_later = |newest: &Newest| (newest.order.0, newest.order.1) > hit.run_and_stamp;
        let last_batch = self.last_batches.get(&hit.wal);
        last_batch.is_some_and(|batch| *batch >= hit.before)
            || self.newest.as_ref().is_some_and(is_later)
    }

    /// Walks from the last entry back to the base. Returns `None` if the entries do not lead there.
    fn entries_of(&mut self, state: &State, last: (u64, u64)) -> Option<Vec<Entry>> {
        self.entries.sort_cold_by_key(|(order, _)| *order);
        let mut known = BTreeMap::new();
        for (_, run) in self.entries.iter().filter(|it| it.1.member == state.member) {
            let (mut index, mut before) = run.after;
            for &(term, data) in &run.entries {
                index += 1;
                if index > state.base.0 {
                    known.insert((index, term), (before, data));
                }
                before = term;
            }
        }
        let mut at = last;
        let mut entries = Vec::new();
        let mut holes = 0;
        while at.0 > state.base.0 {
            let (index, term) = at;
            if let Some((before, data)) = known.get(&at) {
                let data = bytes::Bytes::copy_from_slice(data);
                entries.push(Entry { term, data });
                at = (index - 1, *before);
                continue;
            }
            holes += 1;
            if holes > HOLES_MAX {
                return None;
            }
            entries.push(Entry::hole(term));
            // For the entry before a hole, choose the newest one that is possible there.
            let before = known.range((index - 1, 0)..=(index - 1, term)).next_back();
            at = match before {
                _ if index - 1 == state.base.0 => state.base,
                Some((before, _)) => *before,
                None => (index - 1, term),
            };
        }
        entries.reverse();
        (at == state.base).then_some(entries)
    }
}
