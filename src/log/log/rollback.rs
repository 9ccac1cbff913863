//! Rolls back a deposed leader's uncommitted changes in a memory log. *Off the hot path.*
//!
//! A memory log has no files to reopen. Its leader therefore keeps undo data for uncommitted
//! changes, and a rollback builds a new log from the old one and that data.

use super::Log;
use crate::format::changes::Change;
use crate::format::checkpoint::SavedState;
use crate::format::record::Record;
use crate::replication::{Boundary, Undo};
use crate::{Lookup, Sequence};
use std::collections::BTreeMap;
use trunkline_base::budget::cost;

/// A rollback in progress, which builds a new log from the old one.
#[derive(Debug)]
pub struct Rollback {
    new_log: Log,
    committed: Boundary,
    removed_messages: BTreeMap<Sequence, Vec<u8>>,
    states: BTreeMap<Box<[u8]>, SavedState>,
}

impl Log {
    /// Returns the data needed to undo `change`. Appends and skips need none, because a rollback
    /// simply stops copying before them.
    pub(super) fn build_undo(&mut self, change: &Change<'_>) -> Option<Undo> {
        match *change {
            Change::Append(..) | Change::SkipTo(..) => None,
            Change::Remove(sequence, _) | Change::Erase(sequence) => {
                let Lookup::Ready(stored) = self.get_uncounted(sequence) else {
                    return None;
                };
                let mut bytes = Vec::new();
                Change::from_stored(&stored)?.write(&mut bytes);
                Some(Undo::Message(sequence, bytes))
            }
            Change::PutState(name, _) | Change::RemoveState(name) => {
                Some(Undo::State(name.into(), self.states().get(name).cloned()))
            }
            Change::ChangeState(name, _) => Some(Undo::Change(name.into())),
        }
    }

    /// Whether messages must be removed one by one, so that a rollback can restore them, or a view
    /// (a point-in-time reader) can retain them.
    pub fn needs_single_removals(&self) -> bool {
        self.files.is_none() && self.is_leading() || !self.views.is_empty()
    }
}

impl Rollback {
    /// Starts rolling back a memory log that leads. `old` is unusable for anything else afterwards.
    pub fn new(old: &mut Log, seed: u64) -> Rollback {
        assert!(old.files.is_none(), "files are opened again");
        let mut replication = old.replication.take().expect("the log is replicated");
        let leader = replication.leader.take().expect("the log is the leader");

        // Undo the changes, newest first.
        let mut states = replication.states.into_all();
        let mut removed_messages = BTreeMap::new();
        for entry in leader.undo.into_iter().rev() {
            match entry.undo {
                Undo::Message(sequence, bytes) => drop(removed_messages.insert(sequence, bytes)),
                Undo::State(name, Some(state)) => drop(states.insert(name, state)),
                Undo::State(name, None) => drop(states.remove(&name)),
                Undo::Change(name) => drop(states.get_mut(&name).map(|state| state.changes.pop())),
            }
        }

        let mut new_log = Log::in_memory(1, seed);
        new_log.start_replication(leader.committed.applied, None);
        Rollback {
            new_log,
            committed: leader.committed,
            removed_messages,
            states,
        }
    }

    /// Copies one slice (a bounded amount) of the committed messages to the new log. Returns `true`
    /// when done.
    pub fn step(&mut self, old: &mut Log) -> bool {
        let slice_end = old.slice_end();
        while !old.meter.has_reached(slice_end) {
            // Merge the remaining messages with the removed ones, in sequence order.
            let next_live = old.first_in(self.new_log.next, Sequence::MAX);
            let next_removed = self.removed_messages.keys().next().copied();
            let next = next_live.into_iter().chain(next_removed).min();
            let Some(sequence) = next.filter(|next| *next < self.committed.next) else {
                return true;
            };

            let removed = self.removed_messages.remove(&sequence);
            let change = match (&removed, old.get_uncounted(sequence)) {
                (Some(bytes), _) => Change::read(&mut &bytes[..]),
                (None, Lookup::Ready(stored)) => Change::from_stored(&stored),
                (None, _) => None,
            };

            let old_bytes = self.new_log.bytes();
            self.new_log
                .apply(&change.expect("a log in memory has all its records"));
            let bytes = usize::try_from(self.new_log.bytes() - old_bytes).unwrap_or(0);
            old.meter
                .count(cost::STORE_MESSAGE + bytes / cost::COPIED_BYTES_PER_STEP);
        }
        false
    }

    /// Returns the log with only the committed changes, as a follower.
    pub fn finish(mut self) -> Log {
        let committed = self.committed;
        self.new_log
            .apply(&Change::SkipTo(committed.next, committed.last_time));

        for (name, SavedState { value, changes }) in &self.states {
            self.new_log.write_state(&Record::PutState { name, value });
            for change in changes {
                self.new_log
                    .write_state(&Record::ChangeState { name, change });
            }
        }
        self.new_log
    }
}
