//! Finds the intact records in files that startup gave up on, because no header records their salt
//! (the seed of their checksums). *In `trunkline store repair`.*
//!
//! Any bytes are valid under some salt, but two consecutive records are valid under the same one
//! only if it is the real salt. The search uses the last such pair that ends in a commit record. A
//! payload may contain bytes that look like such a pair, but a real commit record always follows
//! the payload, and is found first.

use crate::format::ranges::{self, Ranges};
use crate::format::record::{self, COMMIT_BYTES, Record, Salt, length};
use crate::states::apply_to_saved;
use crate::{NewMessage, SavedState, Sequence};
use bytes::Bytes;
use memchr::memmem;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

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

        let mut removed = Ranges::default();
        for (first, last) in &self.removed {
            removed.add(*first, *last);
        }

        let mut offset = 0;
        let mut budget = WORK_FACTOR * file.len();
        while offset < file.len() && budget > 0 {
            let candidate = candidate_record(file, offset).unwrap_or_default();
            budget = budget.saturating_sub(candidate.len());
            let Some(record) =
                record::verified(candidate, salt, length(offset)).and_then(record::parse)
            else {
                offset += 1;
                continue;
            };

            offset += candidate.len();
            match record {
                Record::Message(message) => {
                    self.messages
                        .insert(message.sequence, file.slice_ref(candidate));
                    self.last = self.last.max((message.sequence, message.time));
                }
                Record::Removed(encoded) => {
                    for range in ranges::read(encoded).filter(|range| *range.end() < Sequence::MAX)
                    {
                        removed.add(*range.start(), *range.end());
                    }
                }
                Record::Commit(commit) => {
                    removed.add(0, commit.first.saturating_sub(1));
                    let last = (commit.next.saturating_sub(1), commit.last_time);
                    self.last = self.last.max(last);
                }
                _ => apply_to_saved(&mut self.states, &record),
            }
        }

        let merged = removed.take(0).into_iter();
        self.removed = merged.map(RangeInclusive::into_inner).collect();
    }

    /// Whether the salvaged files record this whole range as removed, wherever its messages are
    /// stored.
    pub fn is_range_removed(&self, first: Sequence, last: Sequence) -> bool {
        let previous = self.removed.range(..=first).next_back();
        previous.is_some_and(|(_, end)| last <= *end)
    }

    /// The messages that are not removed, in order.
    pub fn messages(&self) -> impl Iterator<Item = (Sequence, NewMessage<'_>)> {
        self.messages
            .iter()
            .filter(|(sequence, _)| !self.is_range_removed(**sequence, **sequence))
            .filter_map(|(sequence, bytes)| {
                Some((*sequence, record::parse_message(bytes)?.to_message()?))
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
        record::parse_commit(commit)?;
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
