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
use trunkline_base::budget::price;

/// A rollback in progress, which builds a new log from the old one.
#[derive(Debug)]
pub struct Rollback {
    log: Log,
    committed: Boundary,
    removed: BTreeMap<Sequence, Vec<u8>>,
    states: BTreeMap<Box<[u8]>, SavedState>,
}

impl Log {
    /// Returns the data needed to undo `change`. Appends and skips need none, because a rollback
    /// simply stops copying before them.
    pub(super) fn undo_of(&mut self, change: &Change<'_>) -> Option<Undo> {
        match *change {
            Change::Append(..) | Change::SkipTo(..) => None,
            Change::Remove(sequence, _) | Change::Erase(sequence) => {
                let Lookup::Ready(stored) = self.get_again(sequence) else {
                    return None;
                };
                let mut bytes = Vec::new();
                Change::of(&stored)?.write(&mut bytes);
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
        let mut own = old.replication.take().expect("the log is replicated");
        let lead = own.lead.take().expect("the log is the leader");
        let mut states = own.states.into_all();
        let mut removed = BTreeMap::new();
        for (_, undo) in lead.undo.into_iter().rev() {
            match undo {
                Undo::Message(sequence, bytes) => drop(removed.insert(sequence, bytes)),
                Undo::State(name, Some(state)) => drop(states.insert(name, state)),
                Undo::State(name, None) => drop(states.remove(&name)),
                Undo::Change(name) => drop(states.get_mut(&name).map(|it| it.changes.pop())),
            }
        }
        let mut log = Log::in_memory(1, seed);
        log.replicate(lead.committed.applied, None);
        Rollback {
            log,
            committed: lead.committed,
            removed,
            states,
        }
    }

    /// Copies one slice (a bounded amount) of the committed messages to the new log. Returns `true`
    /// when done.
    pub fn step(&mut self, old: &mut Log) -> bool {
        let slice = old.slice();
        while !old.meter.has_reached(slice) {
            let kept = old.first_in(self.log.next, Sequence::MAX);
            let next = kept
                .into_iter()
                .chain(self.removed.keys().next().copied())
                .min();
            let Some(sequence) = next.filter(|next| *next < self.committed.next) else {
                return true;
            };
            let removed = self.removed.remove(&sequence);
            let change = match (&removed, old.get_again(sequence)) {
                (Some(bytes), _) => Change::read(&mut &bytes[..]),
                (None, Lookup::Ready(stored)) => Change::of(&stored),
                (None, _) => None,
            };
            let before = self.log.bytes();
            self.log
                .apply(&change.expect("a log in memory has all its records"));
            let bytes = usize::try_from(self.log.bytes() - before).unwrap_or(0);
            old.meter.count(price::STORED + bytes / price::COPIED);
        }
        false
    }

    /// Returns the log with only the committed changes, as a follower.
    pub fn finish(mut self) -> Log {
        let Boundary {
            next, last_time, ..
        } = self.committed;
        self.log.apply(&Change::SkipTo(next, last_time));
        for (name, SavedState { value, changes }) in &self.states {
            self.log.write_state(&Record::PutState { name, value });
            for change in changes {
                self.log.write_state(&Record::ChangeState { name, change });
            }
        }
        self.log
    }
}
