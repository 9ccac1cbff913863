//! Finds the records that may exist only in a WAL's early log (an unsynced copy of its newest
//! records), and the streams that may have lost records with the page cache.
//!
//! Invariant: the early log batches that a replay uses continue the WAL without a gap, whatever a
//! power loss has left behind.

use crate::file_name::FileName;
use crate::format::{Marks, ParsedBatch, Record, WrongKey, early_id};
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

        // Each half is filled from its start, with no padding between the batches.
        let id = early_id(name.wal_id);
        for mut rest in bytes.chunks(name.half_bytes().max(1)) {
            while let Some(mut batch) = ParsedBatch::parse(rest, id) {
                batch.decrypt(id, cipher)?;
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

    /// The batches that continue the WAL without a gap, in order. The stamp of each is the number
    /// of the WAL's next batch at the time of writing.
    pub(super) fn valid_batches(&self) -> impl Iterator<Item = &ParsedBatch> {
        let mut consecutive = 0..0;
        let mut valid = 0..0;
        for (&number, batch) in &self.batches {
            if number != consecutive.end {
                consecutive.start = number;
            }
            consecutive.end = number + 1;

            // A batch is usable only if all batches from its oldest needed one on are present.
            if consecutive.contains(&batch.header.oldest) {
                valid = batch.header.oldest..number + 1;
            }
        }

        self.batches.range(valid).map(|(_, batch)| batch)
    }

    /// Appends to each member the entries of its own term that directly follow its last entry. To
    /// Raft, this is the same as a delayed append from the leader, so a stale record is harmless.
    pub(super) fn extend_members(&self, members: &mut BTreeMap<u64, Member>) {
        let contents = self.valid_batches().filter_map(ParsedBatch::content);
        for (stream, record) in contents.flat_map(|content| content.records) {
            if let Record::Entries(run) = record
                && let Some(member) = members.get_mut(&stream)
                && (run.member, run.after) == (member.state.member, member.last())
                && let Some(&(last_term, _)) = run.entries.last()
                && last_term == member.state.term
            {
                for (term, data) in run.entries {
                    let data = Bytes::copy_from_slice(data);
                    member.entries.push(Entry { term, data });
                }
            }
        }
    }
}
