//! Reconstructs the Raft members from their records in all WALs.
//!
//! A member's newest state record identifies the last entry, and each entry gives the term of the
//! previous one. In Raft, an index and a term identify an entry uniquely, so the order of the entry
//! records hardly matters.
//!
//! A member that has moved between shards has records in several WALs. Batch numbers only order the
//! records of one WAL, so each state record also has a *stamp*, which rises with each update of the
//! member within a run, on whichever shard.
//!
//! | what is missing | outcome for the member |
//! |---|---|
//! | batches before its newest state, without any of its live entries | intact |
//! | some of its entries | lost, with holes in their place |
//! | durable batches that may have had a newer state | lost, with a hole at the end of its log |
//! | a last batch that may never have been durable | suspect |

use super::{Replay, WalKey};
use crate::format::{EntryRun, Key, Record};
use crate::raft_update::{Entry, EntryId, Member, MemberState, Suspicion};
use bytes::Bytes;
use std::collections::BTreeMap;
use trunkline_base::cold::SortCold;

/// A member with more missing entries than this is treated as entirely lost. No WAL has ever held
/// that many.
const HOLES_MAX: usize = 1 << 20;

/// Raft logs in an earlier format are treated as a WAL that precedes the first run.
const LEGACY_WAL: WalKey = WalKey { run: 0, id: 0 };

/// Orders a member's state and end records across all WALs. Fields compare from top to bottom.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RecordOrder {
    run: u64,
    stamp: u64,
    /// Orders the rewrites of a record, which keep its stamp and are all in the same WAL.
    batch: u64,
}

#[derive(Debug, Default)]
pub(super) struct MemberHistories<'a> {
    by_stream: BTreeMap<u64, MemberHistory<'a>>,
    /// Damage that may have affected any member.
    gaps: Vec<MissingBatches>,
}

/// A range of missing batches.
#[derive(Clone, Copy, Debug)]
pub(super) struct MissingBatches {
    pub(super) wal: WalKey,
    /// The next batch that is present, or `u64::MAX` if there is none.
    pub(super) next_present: u64,
    /// An upper bound on the stamps of the missing records.
    pub(super) stamp_max: u64,
    /// Set if the missing batch is the last one, and may never have been durable. It then makes
    /// its members suspect instead of lost.
    pub(super) incomplete: Option<Suspicion>,
}

/// All records of one stream's member.
#[derive(Debug, Default)]
struct MemberHistory<'a> {
    /// The order of the newest state or end record.
    newest_order: Option<RecordOrder>,
    /// The contents of that record. `None` for a member that has ended.
    newest_state: Option<StateRecord>,
    /// Entries that have taken effect, each with the order of the state that followed them.
    entries: Vec<(RecordOrder, EntryRun<'a>)>,
    /// Entries that are still waiting for a state record, and the id of their WAL.
    pending: Vec<EntryRun<'a>>,
    pending_wal: u64,
    /// For each WAL id, the last batch with a state or an end record.
    last_batches: BTreeMap<u64, u64>,
    /// Damage that is known to have affected this member.
    gaps: Vec<MissingBatches>,
}

#[derive(Debug)]
struct StateRecord {
    state: MemberState,
    last: EntryId,
}

/// An entry that was found in a WAL, and the link to its predecessor.
#[derive(Debug)]
struct FoundEntry<'a> {
    previous: EntryId,
    data: &'a [u8],
}

impl MissingBatches {
    /// Any number of durable batches at the end of `wal`, about which nothing is known.
    pub(super) fn at_end(wal: WalKey) -> MissingBatches {
        MissingBatches {
            wal,
            next_present: u64::MAX,
            stamp_max: u64::MAX,
            incomplete: None,
        }
    }
}

impl<'a> MemberHistories<'a> {
    /// Adds a Raft log in an earlier format, or `None` for a damaged one.
    pub(super) fn add_legacy(&mut self, stream: u64, member: Option<&'a Member>) {
        let Some(member) = member else {
            let history = self.by_stream.entry(stream).or_default();
            history.gaps.push(MissingBatches::at_end(LEGACY_WAL));
            return;
        };

        let entries = member.entries.iter();
        let run = EntryRun {
            member: member.state.member,
            after: member.state.base_id(),
            entries: entries.map(|entry| (entry.term, &entry.data[..])).collect(),
        };
        self.add(stream, LEGACY_WAL, 0, Record::Entries(run));

        let state = Record::State {
            stamp: 0,
            state: member.state.clone(),
            last: member.last(),
        };
        self.add(stream, LEGACY_WAL, 0, state);
    }

    /// Adds a record from batch number `batch` of `wal`. WALs must be added one after another, each
    /// with its records in order.
    pub(super) fn add(&mut self, stream: u64, wal: WalKey, batch: u64, record: Record<'a>) {
        // Entries that their own WAL does not follow with a state record never take effect.
        let history = self.by_stream.entry(stream).or_default();
        if history.pending_wal != wal.id {
            history.pending_wal = wal.id;
            history.pending.clear();
        }

        let (stamp, state) = match record {
            Record::Entries(entries) => return history.pending.push(entries),
            Record::State { stamp, state, last } => (stamp, Some(StateRecord { state, last })),
            Record::End { stamp } => (stamp, None),
            Record::Commits(_) | Record::Forget => return,
        };
        let run = wal.run;
        let order = RecordOrder { run, stamp, batch };

        for entries in history.pending.drain(..) {
            history.entries.push((order, entries));
        }
        history.last_batches.insert(wal.id, batch);
        if history.newest_order.is_none_or(|newest| newest <= order) {
            history.newest_order = Some(order);
            history.newest_state = state;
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

        let mut open_ended = Vec::new();
        for (stream, history) in self.by_stream {
            // A gap can only hide a state if no later one has survived.
            let mut suspicion = Suspicion::None;
            let mut may_lack_state = false;
            for gap in history.gaps.iter().chain(&self.gaps) {
                if history.has_later_state(gap) {
                    continue;
                }
                match gap.incomplete {
                    Some(cause) => suspicion = suspicion.max(cause),
                    None => may_lack_state = true,
                }
            }
            if may_lack_state {
                replay.lost.insert(stream);
            }

            let Some(StateRecord { mut state, last }) = history.newest_state else {
                continue;
            };
            state.suspicion = state.suspicion.max(suspicion);

            let found = index_entries(history.entries, &state);
            let Some(entries) = rebuild_log(&found, state.base_id(), last) else {
                replay.lost.insert(stream);
                continue;
            };
            if entries.iter().any(|entry| entry.data == Entry::HOLE) {
                replay.lost.insert(stream);
            }

            replay.members.insert(stream, Member { state, entries });
            if may_lack_state {
                open_ended.push(stream);
            }
        }
        open_ended
    }
}

impl MemberHistory<'_> {
    /// Whether the member has a state that is newer than any that may be missing in `gap`: either
    /// further on in the same WAL, or with a higher run or stamp in any WAL.
    fn has_later_state(&self, gap: &MissingBatches) -> bool {
        let last_batch = self.last_batches.get(&gap.wal.id);
        last_batch.is_some_and(|batch| *batch >= gap.next_present)
            || self
                .newest_order
                .is_some_and(|newest| (newest.run, newest.stamp) > (gap.wal.run, gap.stamp_max))
    }
}

/// Indexes the entries after the base that were written under the member id in `state`. If an entry
/// was written more than once, the newest copy counts.
fn index_entries<'a>(
    mut runs: Vec<(RecordOrder, EntryRun<'a>)>,
    state: &MemberState,
) -> BTreeMap<EntryId, FoundEntry<'a>> {
    runs.sort_cold_by_key(|(order, _)| *order);

    let mut found = BTreeMap::new();
    for (_, run) in runs.iter().filter(|(_, run)| run.member == state.member) {
        let mut previous = run.after;
        for &(term, data) in &run.entries {
            let index = previous.index + 1;
            let id = EntryId { index, term };
            if index > state.base_id().index {
                found.insert(id, FoundEntry { previous, data });
            }
            previous = id;
        }
    }
    found
}

/// Walks from the last entry back to the base, and puts holes in place of missing entries. Returns
/// `None` if the entries do not lead there.
fn rebuild_log(
    found: &BTreeMap<EntryId, FoundEntry<'_>>,
    base: EntryId,
    last: EntryId,
) -> Option<Vec<Entry>> {
    let mut entries = Vec::new();
    let mut holes = 0;
    let mut cursor = last;
    while cursor.index > base.index {
        let term = cursor.term;
        if let Some(entry) = found.get(&cursor) {
            let data = Bytes::copy_from_slice(entry.data);
            entries.push(Entry { term, data });
            cursor = entry.previous;
            continue;
        }

        holes += 1;
        if holes > HOLES_MAX {
            return None;
        }
        entries.push(Entry::hole(term));

        // A hole has no link to its predecessor. Choose the newest entry that is possible there.
        let index = cursor.index - 1;
        let highest = EntryId { index, term };
        cursor = if index == base.index {
            base
        } else {
            let mut candidates = found.range(EntryId { index, term: 0 }..=highest);
            candidates.next_back().map_or(highest, |(id, _)| *id)
        };
    }

    entries.reverse();
    (cursor == base).then_some(entries)
}
