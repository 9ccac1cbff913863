//! Distinguishes an erasure torn by a power cut from real damage. *Control path.*
//!
//! An erasure overwrites a deleted message's record with an empty record of the same length. If
//! only some sectors reach the disk, the record has a wrong checksum, and still contains part of
//! the message.
//!
//! Invariant: bytes count as a torn erasure only if they are whole message records, a later batch
//! requests the erasure of one of them, and all of them are removed.

use crate::Sequence;
use crate::format::file_op::FileNumber;
use crate::format::record::{self, length};
use crate::report::{DamageReport, FileOffset};
use std::ops::{Range, RangeInclusive};

/// The damaged message records found so far while opening the log, in sequence order.
#[derive(Debug, Default)]
pub(crate) struct TornErasures(Vec<Candidate>);

#[derive(Debug)]
struct Candidate {
    file: FileNumber,
    bytes: Range<u32>,
    /// The sequences between those of the surrounding intact records. The end is [`OPEN_END`] until
    /// the next intact record is found.
    sequences: Range<Sequence>,
    is_erase_requested: bool,
}

const OPEN_END: Sequence = Sequence::MAX;

impl Candidate {
    fn overlaps(&self, range: &RangeInclusive<Sequence>) -> bool {
        *range.start() < self.sequences.end && self.sequences.start <= *range.end()
    }
}

impl TornErasures {
    /// Registers damaged bytes that start at a record boundary. `next` is the log's next sequence.
    pub(crate) fn record_damage(
        &mut self,
        bytes: &[u8],
        (file, offset): FileOffset,
        next: Sequence,
    ) {
        let mut rest = bytes;
        while let Some(found) = record::first(rest).filter(|it| record::is_message_or_erased(it)) {
            rest = &rest[found.len()..];
        }
        if rest.is_empty() && !bytes.is_empty() {
            self.0.push(Candidate {
                file: FileNumber(file),
                bytes: offset..offset + length(bytes.len()),
                sequences: next..OPEN_END,
                is_erase_requested: false,
            });
        }
    }

    /// Closes the open candidates, given the sequence of the first intact record after the damage.
    pub(crate) fn end_damage(&mut self, next: Sequence) {
        let open = self.0.iter_mut().rev();
        for candidate in open.take_while(|it| it.sequences.end == OPEN_END) {
            candidate.sequences.end = next;
        }
    }

    /// Registers a batch's request to erase these messages.
    pub(crate) fn record_erase_request(&mut self, range: &RangeInclusive<Sequence>) {
        let first = self
            .0
            .partition_point(|it| it.sequences.end <= *range.start());
        for candidate in self.0[first..]
            .iter_mut()
            .take_while(|it| it.overlaps(range))
        {
            candidate.is_erase_requested = true;
        }
    }

    /// Removes the torn erasures from the report, and returns their locations.
    pub(crate) fn finish(self, report: &mut DamageReport) -> Vec<(FileNumber, Range<u32>)> {
        let mut locations = Vec::new();
        for candidate in self.0.into_iter().filter(|it| it.is_erase_requested) {
            let damaged_index = report.damaged.iter().position(|it| it.0 == candidate.file);
            if let Some(index) =
                damaged_index.filter(|_| !report.lost.iter().any(|it| candidate.overlaps(it)))
            {
                let damaged_bytes = &mut report.damaged[index].1;
                *damaged_bytes = damaged_bytes.saturating_sub(candidate.bytes.len() as u64);
                if *damaged_bytes == 0 {
                    report.damaged.remove(index);
                }
                locations.push((candidate.file, candidate.bytes));
            }
        }
        locations
    }
}
