//! Changes and reads a log's states: named values that are stored alongside the messages. *Both
//! paths.*

use super::Log;
use crate::format::changes::Change;
use crate::format::checkpoint::SavedState;
use crate::format::record::Record;
use std::collections::BTreeMap;

impl Log {
    /// Stores `value` under `name`, such as a consumer's state or the stream's configuration. After
    /// a restart, the log returns it along with its later changes.
    pub fn put_state(&mut self, name: &[u8], value: &[u8]) {
        self.record_change(&Change::PutState(name, value));
        self.tap_state_change(name);
        self.write_state(&Record::PutState { name, value });
    }

    /// Appends a delta to a state. The log does not interpret it.
    pub fn change_state(&mut self, name: &[u8], change: &[u8]) {
        self.record_change(&Change::ChangeState(name, change));
        self.tap_state_change(name);
        self.write_state(&Record::ChangeState { name, change });
    }

    pub fn remove_state(&mut self, name: &[u8]) {
        self.record_change(&Change::RemoveState(name));
        self.tap_state_change(name);
        self.write_state(&Record::RemoveState { name });
        if let Some(files) = &mut self.files {
            files.states.record_removal_change(name, self.changes);
        }
    }

    pub(super) fn write_state(&mut self, record: &Record<'_>) {
        self.changes += 1;
        if self.files.is_none() {
            if let Some(replication) = &mut self.replication {
                replication.states.apply(record);
            }
            return;
        }

        let segment = self.segment_for_append(0);
        let number = segment.number();
        let closed_chunk = segment.append_record(record);
        self.cache_closed_chunk(number, closed_chunk);

        if let Some(files) = &mut self.files {
            files.states.track_record(record, number);
            files.checkpoints.apply_state_record(record);
            if let Some(report) = &mut files.damage_report
                && let Record::PutState { name, .. } | Record::RemoveState { name } = record
            {
                report.suspect_states.remove(*name);
            }
        }
    }

    /// A memory log keeps states only if it is a replica.
    pub fn keeps_states(&self) -> bool {
        self.files.is_some() || self.replication.is_some()
    }

    /// The states after all changes so far, if the log [keeps](Log::keeps_states) them.
    pub fn states(&self) -> &BTreeMap<Box<[u8]>, SavedState> {
        static NONE: BTreeMap<Box<[u8]>, SavedState> = BTreeMap::new();
        match (&self.files, &self.replication) {
            (Some(files), _) => files.checkpoints.state_values.all(),
            (None, Some(replication)) => replication.states.all(),
            (None, None) => &NONE,
        }
    }

    /// Writes a state again, unchanged, so that older files no longer need to keep it. This is not
    /// replicated.
    pub fn rewrite_state(&mut self, name: &[u8]) {
        let Some(SavedState { value, changes }) = self.states().get(name).cloned() else {
            return self.write_state(&Record::RemoveState { name });
        };

        self.write_state(&Record::PutState {
            name,
            value: &value,
        });
        for change in &changes {
            self.write_state(&Record::ChangeState { name, change });
        }
    }

    /// Returns the name of a state that has accumulated too many deltas, all of which the log keeps
    /// in memory. Its owner should write a new full value.
    pub fn take_overgrown_state(&mut self) -> Option<Box<[u8]>> {
        match &mut self.files {
            Some(files) => files.checkpoints.state_values.take_overgrown(),
            None => self.replication.as_mut()?.states.take_overgrown(),
        }
    }
}
