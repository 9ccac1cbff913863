//! Records the dead letters whose messages the stream has stored again, until their deletion is
//! confirmed. *Control path.*
//!
//! Invariant: a record follows its message in the log, in the same commit batch. So no recovery has
//! a record without its message, for which a retry would delete the only copy.

use super::Core;
use crate::stream::saved::work;
use serde::{Deserialize, Serialize};
use trunkline_log::Sequence;

/// Maximum number of records. Beyond it, the oldest is evicted. Nothing else removes the record of
/// a letter that an operator deletes after a failed move.
const RECORDS_MAX: usize = 256;

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(in crate::stream) struct LetterId {
    /// The stream that has the letter.
    pub(in crate::stream) holder: String,
    pub(in crate::stream) sequence: Sequence,
    /// The letter's timestamp, because a recreated holder reuses its sequences.
    pub(in crate::stream) time: String,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Republished {
    letter: LetterId,
    stored_as: Sequence,
}

impl Core {
    /// Returns the sequence of the letter's new message, if the stream has stored one.
    pub(in crate::stream) fn republished_as(&self, letter: &LetterId) -> Option<Sequence> {
        let records = self.load_republished();
        let record = records.iter().find(|record| record.letter == *letter)?;
        Some(record.stored_as)
    }

    pub(in crate::stream) fn record_republished(&mut self, letter: LetterId, stored_as: Sequence) {
        let mut records = self.load_republished();
        if records.len() >= RECORDS_MAX {
            records.remove(0);
        }
        records.push(Republished { letter, stored_as });
        self.save_republished(records);
    }

    pub(in crate::stream) fn forget_republished(&mut self, letter: &LetterId) {
        let mut records = self.load_republished();
        records.retain(|record| record.letter != *letter);
        self.save_republished(records);
    }

    fn load_republished(&self) -> Vec<Republished> {
        if !self.log.keeps_states() {
            return self.republished.to_vec();
        }
        work::get(&self.log, work::REPUBLISHED).unwrap_or_default()
    }

    fn save_republished(&mut self, records: Vec<Republished>) {
        if !self.log.keeps_states() {
            self.republished = records.into();
        } else if records.is_empty() {
            work::remove(&mut self.log, work::REPUBLISHED);
        } else {
            work::put(&mut self.log, work::REPUBLISHED, &records);
        }
    }
}
