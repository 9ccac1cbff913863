//! Walks through the records of one WAL, and finds the batches that are missing from it.

use super::ending::TailStatus;
use super::members::{MemberHistories, MissingBatches};
use super::stream_extents::ExtentCollector;
use super::{Damage, WalFiles, WalKey};
use crate::format::{Key, Record};
use crate::raft_update::Suspicion;
use std::collections::{BTreeMap, BTreeSet};

/// What one WAL contributes to a replay, apart from the records of its members.
#[derive(Debug, Default)]
pub(super) struct Findings<'a> {
    pub(super) extents: ExtentCollector<'a>,
    pub(super) damage: Vec<Damage>,
}

impl WalFiles {
    /// Passes the members' records and the gaps to `histories`, and returns everything else.
    pub(super) fn read_records<'a>(
        &'a self,
        wal: WalKey,
        mut tail_status: TailStatus<'_>,
        histories: &mut MemberHistories<'a>,
    ) -> Findings<'a> {
        let mut findings = Findings::default();
        let Some(newest) = self.newest_header() else {
            // A file only gets its name once it is complete, so a short file is damage.
            if self.is_expected || self.files.iter().any(|file| !file.is_complete) {
                findings.add_gap(MissingBatches::at_end(wal), None, histories);
            }
            return findings;
        };

        // Read the batches that are still needed. One that cannot be parsed counts as missing.
        let mut expected_number = newest.oldest;
        let mut forgotten_in = BTreeMap::new();
        for (&number, batch) in self.batches.range(newest.oldest..) {
            let Some(content) = batch.content() else {
                continue;
            };

            if number > expected_number {
                let gap = MissingBatches {
                    wal,
                    next_present: number,
                    stamp_max: batch.header.stamp,
                    incomplete: None,
                };
                // A batch only lists the keys of its direct predecessor.
                let keys = (number == expected_number + 1).then_some(&content.previous_keys[..]);
                findings.add_gap(gap, keys, histories);
            }
            expected_number = number + 1;

            for (stream, record) in content.records {
                match record {
                    Record::Commits(chunk) => {
                        findings.mark_continued(stream);
                        findings.extents.add(stream, chunk);
                    }
                    Record::Forget => {
                        findings.mark_continued(stream);
                        findings.extents.forget(stream);
                        forgotten_in.insert(stream, number);
                    }
                    _ => histories.add(stream, wal, number, record),
                }
            }
        }

        // An early log record is treated as if it were at the start of the following WAL batch.
        for batch in self.early.valid_batches() {
            let next_wal_batch = batch.header.stamp;
            for (stream, record) in batch.content().unwrap_or_default().records {
                if let Record::Commits(chunk) = record
                    && next_wal_batch >= newest.oldest
                    && forgotten_in.get(&stream) < Some(&next_wal_batch)
                {
                    findings.extents.add(stream, chunk);
                }
            }
        }

        if expected_number <= newest.number || self.early.has_damaged_marks {
            tail_status = TailStatus::Damaged(None);
        }
        findings.add_tail(wal, tail_status, histories);
        findings
    }
}

impl Findings<'_> {
    /// Records that `stream` has a record after all damage found so far.
    fn mark_continued(&mut self, stream: u64) {
        for earlier in &mut self.damage {
            earlier.continued_streams.insert(stream);
        }
    }

    /// Records the batches that may have followed the newest valid one.
    fn add_tail(
        &mut self,
        wal: WalKey,
        status: TailStatus<'_>,
        histories: &mut MemberHistories<'_>,
    ) {
        let (end_block, incomplete) = match status {
            TailStatus::Intact => return,
            TailStatus::Interrupted(end_block) => (end_block, Some(Suspicion::Interrupted)),
            TailStatus::Torn(end_block) => (Some(end_block), Some(Suspicion::Torn)),
            TailStatus::Damaged(end_block) => (end_block, None),
        };

        let gap = MissingBatches {
            stamp_max: end_block.map_or(u64::MAX, |block| block.stamp),
            incomplete,
            ..MissingBatches::at_end(wal)
        };
        self.add_gap(gap, end_block.map(|block| &block.keys[..]), histories);
    }

    /// Records missing batches. `keys` lists the streams and members that had records in them, if
    /// that is known.
    fn add_gap(
        &mut self,
        gap: MissingBatches,
        keys: Option<&[Key]>,
        histories: &mut MemberHistories<'_>,
    ) {
        histories.add_gap(gap, keys);

        // An incomplete last write is not damage, and neither is a missing batch without records.
        if gap.incomplete.is_none() && keys.is_none_or(|keys| !keys.is_empty()) {
            self.damage.push(Damage {
                run: gap.wal.run,
                wal: gap.wal.id,
                streams: keys.map(|keys| keys.iter().map(|key| key.stream).collect()),
                continued_streams: BTreeSet::new(),
            });
        }
    }
}
