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
pub(super) struct Record {
    letter: LetterId,
    stored_as: Sequence,
}

/// The records of one stream, oldest first.
#[derive(Debug)]
pub(in crate::stream) struct Republished(Vec<Record>);

impl Republished {
    /// Returns the sequence of the letter's new message, if the stream has stored one.
    pub(in crate::stream) fn stored_as(&self, letter: &LetterId) -> Option<Sequence> {
        let record = self.0.iter().find(|record| record.letter == *letter)?;
        Some(record.stored_as)
    }

    pub(in crate::stream) fn insert(&mut self, letter: LetterId, stored_as: Sequence) {
        if self.0.len() >= RECORDS_MAX {
            self.0.remove(0);
        }
        self.0.push(Record { letter, stored_as });
    }
}

impl Core {
    pub(in crate::stream) fn forget_republished(&mut self, letter: &LetterId) {
        let mut records = self.load_republished();
        records.0.retain(|record| record.letter != *letter);
        self.save_republished(records);
    }

    /// Returns a copy of the records. Changes take effect with [`Core::save_republished`].
    pub(in crate::stream) fn load_republished(&self) -> Republished {
        if !self.log.keeps_states() {
            return Republished(self.republished.to_vec());
        }
        Republished(work::get(&self.log, work::REPUBLISHED).unwrap_or_default())
    }

    pub(in crate::stream) fn save_republished(&mut self, records: Republished) {
        if !self.log.keeps_states() {
            self.republished = records.0.into();
        } else if records.0.is_empty() {
            work::remove(&mut self.log, work::REPUBLISHED);
        } else {
            work::put(&mut self.log, work::REPUBLISHED, &records.0);
        }
    }
}
