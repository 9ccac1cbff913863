//! Finds the records that may exist only in a WAL's early log (an unsynced copy of its newest
//! records), and the streams that may have lost records with the page cache.
//!
//! Invariant: the early log batches that a replay uses continue the WAL without a gap, whatever a
//! power loss has left behind.

use super::WrongKey;
use crate::file_name::FileName;
use crate::format::{Marks, ParsedBatch, Record, early_id};
use crate::raft_update::{Entry, Member};
use crate::settings::Cipher;
use bytes::Bytes;
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub(super) struct EarlyFiles {
    batches: BTreeMap<u64, ParsedBatch>,
    has_complete_log: bool,
    marks: Marks,
    pub(super) has_damaged_marks: bool,
}

impl EarlyFiles {
    pub(super) fn add_marks(&mut self, bytes: &[u8]) {
        match Marks::from_bytes(bytes) {
            Some(marks) => self.marks = marks,
            None => self.has_damaged_marks = true,
        }
    }

    pub(super) fn add_log(
        &mut self,
        name: FileName,
        bytes: &[u8],
        cipher: Option<&dyn Cipher>,
    ) -> Result<(), WrongKey> {
        self.has_complete_log = bytes.len() as u64 >= name.bytes();
        let id = early_id(name.wal_id);
        for mut rest in bytes.chunks(name.half_bytes().max(1)) {
            while let Some(mut batch) = ParsedBatch::parse(rest, id) {
                batch.decrypt(id, cipher).then_some(()).ok_or(WrongKey)?;
                rest = &rest[batch.bytes()..];
                self.batches.insert(batch.header.number, batch);
            }
        }
        Ok(())
    }

    /// The streams that may have lost records, given the id of the current page cache. There are
    /// none if the early log has its full length and was written through the same page cache.
    pub(super) fn suspect_streams(&self, page_cache: u64) -> &[u64] {
        if self.has_complete_log && page_cache != 0 && page_cache == self.marks.page_cache_id {
            &[]
        } else {
            &self.marks.streams
        }
    }

    /// The valid records, in order. Each comes with the number of the WAL's next batch at the time
    /// of writing, and with its stream.
    pub(super) fn records(&self) -> impl Iterator<Item = (u64, u64, Record<'_>)> {
        let mut consecutive = 0..0;
        let mut valid = 0..0;
        for (&number, batch) in &self.batches {
            consecutive = if number == consecutive.end {
                consecutive.start
            } else {
                number
            }..number + 1;
            // A batch is usable only if all batches from its oldest needed one on are present.
            if consecutive.contains(&batch.header.oldest) {
                valid = batch.header.oldest..number + 1;
            }
        }
        self.batches.range(valid).flat_map(|(_, batch)| {
            let records = batch.content().unwrap_or_default().records.into_iter();
            records.map(|(stream, record)| (batch.header.stamp, stream, record))
        })
    }

    /// Appends to each member the entries of its own term that directly follow its last entry. To
    /// Raft, this is the same as a delayed append from the leader, so a stale record is harmless.
    pub(super) fn extend_members(&self, members: &mut BTreeMap<u64, Member>) {
        for (_, stream, record) in self.records() {
            if let Record::Entries {
                member: id,
                after,
                entries,
            } = record
                && let Some(member) = members.get_mut(&stream)
                && (member.state.member, member.last()) == (id, after)
                && entries
                    .last()
                    .is_some_and(|(term, _)| *term == member.state.term)
            {
                member
                    .entries
                    .extend(entries.into_iter().map(|(term, data)| Entry {
                        term,
                        data: Bytes::copy_from_slice(data),
                    }));
            }
        }
    }
}
