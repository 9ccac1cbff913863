//! Finds the intact records in files that startup gave up on, because no header records their salt
//! (the seed of their checksums). *In `trunkline store repair`.*
//!
//! Any bytes are valid under some salt, but two consecutive records are valid under the same one
//! only if it is the real salt. The search uses the last such pair that ends in a commit record. A
//! payload may contain bytes that look like such a pair, but a real commit record always follows
//! the payload, and is found first.

use crate::format::changes::Change;
use crate::format::ranges::{self, Ranges};
use crate::format::record::{self, COMMIT_BYTES, Record, Salt, length};
use crate::{NewMessage, SavedState, Sequence};
use bytes::Bytes;
use memchr::memmem;
use std::collections::BTreeMap;

/// The records salvaged from such files.
#[derive(Debug, Default)]
pub struct Salvage {
    messages: BTreeMap<Sequence, Bytes>,
    /// The removed ranges, as a map from first to last sequence.
    removed: BTreeMap<Sequence, Sequence>,
    pub states: BTreeMap<Box<[u8]>, SavedState>,
    /// The last sequence used, and its time.
    pub last: (Sequence, u64),
}

/// Limits the bytes checksummed to this multiple of the file size, since any byte may look like the
/// start of a long record.
const WORK_FACTOR: usize = 16;

impl Salvage {
    /// Scans a file. Files must be added in the order in which they were written.
    pub fn add_file(&mut self, file: &Bytes) {
        let Some(salt) = find_salt(file) else {
            return;
        };
        let mut offset = 0;
        let mut budget = WORK_FACTOR * file.len();
        let mut removed = Ranges::default();
        while offset < file.len() && budget > 0 {
            let found = candidate_record(file, offset).and_then(|bytes| {
                budget = budget.saturating_sub(bytes.len());
                record::parse(record::verified(bytes, salt, length(offset))?).zip(Some(bytes))
            });
            offset += found.map_or(1, |(_, bytes)| bytes.len());
            match found {
                Some((Record::Message(message), bytes)) => {
                    self.messages
                        .insert(message.sequence, file.slice_ref(bytes));
                    self.last = self.last.max((message.sequence, message.time));
                }
                Some((Record::Removed(encoded), _)) => {
                    ranges::read(encoded)
                        .filter(|range| *range.end() < Sequence::MAX)
                        .for_each(|range| removed.add(*range.start(), *range.end()));
                }
                Some((Record::Commit(commit), _)) => {
                    removed.add(0, commit.first.saturating_sub(1));
                    self.last = self
                        .last
                        .max((commit.next.saturating_sub(1), commit.last_time));
                }
                Some((state_record, _)) => self.apply_state_record(&state_record),
                None => {}
            }
        }
        self.removed
            .iter()
            .for_each(|(first, last)| removed.add(*first, *last));
        self.removed = removed
            .take(0)
            .into_iter()
            .map(|range| range.into_inner())
            .collect();
    }

    fn apply_state_record(&mut self, record: &Record<'_>) {
        match *record {
            Record::PutState { name, value } => {
                let value = value.to_vec();
                let changes = Vec::new();
                self.states
                    .insert(name.into(), SavedState { value, changes });
            }
            Record::ChangeState { name, change } => {
                if let Some(state) = self.states.get_mut(name) {
                    state.changes.push(change.to_vec());
                }
            }
            Record::RemoveState { name } => drop(self.states.remove(name)),
            _ => {}
        }
    }

    /// Whether the salvaged files record this whole range as removed, wherever its messages are
    /// stored.
    pub fn is_range_removed(&self, first: Sequence, last: Sequence) -> bool {
        let previous = self.removed.range(..=first).next_back();
        previous.is_some_and(|(_, end)| last <= *end)
    }

    /// The messages that are not removed, in order.
    pub fn messages(&self) -> impl Iterator<Item = (Sequence, NewMessage<'_>)> {
        let live = self
            .messages
            .iter()
            .filter(|(sequence, _)| !self.is_range_removed(**sequence, **sequence));
        live.filter_map(|(_, bytes)| {
            let Record::Message(stored) = record::parse(bytes)? else {
                return None;
            };
            match Change::from_stored(&stored)? {
                Change::Append(sequence, message) => Some((sequence, message)),
                _ => None,
            }
        })
    }
}

fn candidate_record(file: &[u8], offset: usize) -> Option<&[u8]> {
    record::first(&file[offset..]).filter(|record| record::has_known_kind(record))
}

fn find_salt(file: &[u8]) -> Option<Salt> {
    let pattern = length(COMMIT_BYTES).to_le_bytes();
    let mut budget = WORK_FACTOR * file.len();
    let mut offsets = memmem::rfind_iter(file, &pattern);
    offsets.find_map(|offset| {
        let commit = candidate_record(file, offset)?;
        let Record::Commit(_) = record::parse(commit)? else {
            return None;
        };
        let salt = record::recover_salt(commit, length(offset))?;
        // Find the preceding record: one whose length makes it end exactly where the commit record
        // starts.
        let mut starts = (0..offset).rev().take_while(|_| {
            budget = budget.saturating_sub(1);
            budget > 0
        });
        let start = starts.find(|start| {
            candidate_record(file, *start).is_some_and(|bytes| start + bytes.len() == offset)
        })?;
        record::verified(&file[start..], salt, length(start)).map(|_| salt)
    })
}
