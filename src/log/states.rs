//! The values of the *states*: named byte strings that a log stores alongside its messages. *Both
//! paths.*
//!
//! A state has a full value, followed by changes (opaque deltas). Invariant: the byte count covers
//! all values and their changes.

use crate::format::checkpoint::SavedState;
use crate::format::record::Record;
use std::collections::BTreeMap;

/// The name of the state that holds the configuration of the log's owner.
pub const CONFIG_STATE: &[u8] = b".";

/// The prefix of the states that hold the IDs of removed messages. They are counted separately,
/// because they grow with the messages, and not with the consumers.
pub const REMOVED_IDS_PREFIX: &[u8] = b".work.ids.";

/// The states after all records so far.
#[derive(Debug, Default)]
pub(crate) struct StateValues {
    values: BTreeMap<Box<[u8]>, SavedState>,
    values_bytes: usize,
    /// How many of the states have [`REMOVED_IDS_PREFIX`], and their share of `values_bytes`.
    ids_count: usize,
    ids_bytes: usize,
    /// The names of states whose changes are larger than their value, so that a new value would
    /// probably be smaller.
    overgrown: Vec<Box<[u8]>>,
}

/// Number of changes between checks of whether a state's changes outweigh its value.
const CHANGES_CHECK_INTERVAL: usize = 128;

/// Memory overhead per value or change.
const VALUE_OVERHEAD_BYTES: usize = 40;

fn state_memory_bytes(state: &SavedState) -> usize {
    let values = std::iter::once(&state.value).chain(&state.changes);
    values.map(|value| value.len() + VALUE_OVERHEAD_BYTES).sum()
}

/// Applies a state record to the states that were read so far. Other records are ignored. An open
/// log uses [`StateValues::apply`], which must have the same effect, and also counts memory.
pub(crate) fn apply_to_saved(states: &mut BTreeMap<Box<[u8]>, SavedState>, record: &Record<'_>) {
    match *record {
        Record::PutState { name, value } => {
            let state = states.entry(name.into()).or_default();
            state.value = value.to_vec();
            state.changes.clear();
        }
        Record::ChangeState { name, change } => {
            // Ignore a change without a value. The changes of a removed state may outlive the files
            // that held its value and its removal.
            if let Some(state) = states.get_mut(name) {
                state.changes.push(change.to_vec());
            }
        }
        Record::RemoveState { name } => drop(states.remove(name)),
        _ => {}
    }
}

impl StateValues {
    pub(crate) fn all(&self) -> &BTreeMap<Box<[u8]>, SavedState> {
        &self.values
    }

    pub(crate) fn into_all(self) -> BTreeMap<Box<[u8]>, SavedState> {
        self.values
    }

    /// The memory used by all values and changes.
    pub(crate) fn bytes(&self) -> u64 {
        self.values_bytes as u64
    }

    /// The number of states with the IDs of removed messages, and their share of `bytes`.
    pub(crate) fn removed_ids(&self) -> (usize, u64) {
        (self.ids_count, self.ids_bytes as u64)
    }

    pub(crate) fn take_overgrown(&mut self) -> Option<Box<[u8]>> {
        self.overgrown.pop()
    }

    /// Replaces all states with those found while opening the log.
    pub(crate) fn replace_all(&mut self, values: &BTreeMap<Box<[u8]>, SavedState>) {
        self.values.clone_from(values);
        self.values_bytes = values.values().map(state_memory_bytes).sum();

        let ids = values
            .iter()
            .filter(|(name, _)| name.starts_with(REMOVED_IDS_PREFIX));
        self.ids_count = ids.clone().count();
        self.ids_bytes = ids.map(|(_, state)| state_memory_bytes(state)).sum();
    }

    /// Applies a state record, like [`apply_to_saved`], and updates the counts.
    pub(crate) fn apply(&mut self, record: &Record<'_>) {
        let count_before = self.values.len();
        let bytes_before = self.values_bytes;
        self.apply_record(record);

        if let Some(name) = record.state_name()
            && name.starts_with(REMOVED_IDS_PREFIX)
        {
            self.ids_count = self.ids_count + self.values.len() - count_before;
            self.ids_bytes = self.ids_bytes + self.values_bytes - bytes_before;
        }
    }

    fn apply_record(&mut self, record: &Record<'_>) {
        let replaced = match *record {
            Record::PutState { name, value } => {
                let value = value.to_vec();
                let changes = Vec::new();
                let state = SavedState { value, changes };
                self.values_bytes += state_memory_bytes(&state);
                self.values.insert(name.into(), state)
            }
            Record::ChangeState { name, change } => return self.apply_change(name, change),
            Record::RemoveState { name } => self.values.remove(name),
            _ => None,
        };
        self.values_bytes -= replaced.as_ref().map_or(0, state_memory_bytes);
    }

    fn apply_change(&mut self, name: &[u8], change: &[u8]) {
        let Some(state) = self.values.get_mut(name) else {
            return;
        };

        state.changes.push(change.to_vec());
        self.values_bytes += change.len() + VALUE_OVERHEAD_BYTES;

        // Summing the changes takes linear time, so do it only periodically, or after a large
        // change.
        let should_check = change.len() > 1024 || state.changes.len() % CHANGES_CHECK_INTERVAL == 0;
        if should_check
            && state.changes.iter().map(Vec::len).sum::<usize>() > state.value.len()
            && self.overgrown.last().is_none_or(|last| **last != *name)
        {
            self.overgrown.push(name.into());
        }
    }
}
