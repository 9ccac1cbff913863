//! Distinguishes an erasure torn by a power cut from real damage. *Control path.*
//!
//! An erasure overwrites a deleted message's record with an empty record of the same length. If
//! only some sectors reach the disk, the record has a wrong checksum, and still contains part of
//! the message.
//!
//! Invariant: bytes count as a torn erasure only if they are whole message records, a later batch
//! requests the erasure of one of them, and all of them are removed.

use crate::Sequence;
use crate::format::file_op::{FilePosition, FileRange};
use crate::format::record::{self, length};
use crate::report::DamageReport;
use std::ops::{Range, RangeInclusive};

/// The damaged message records found so far while opening the log, in sequence order.
#[derive(Debug, Default)]
pub(crate) struct TornErasures(Vec<Candidate>);

#[derive(Debug)]
struct Candidate {
    location: FileRange,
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
    pub(crate) fn record_damage(&mut self, bytes: &[u8], start: FilePosition, next: Sequence) {
        let mut rest = bytes;
        while let Some(found) = record::first(rest)
            && record::is_message_or_erased(found)
        {
            rest = &rest[found.len()..];
        }

        if rest.is_empty() && !bytes.is_empty() {
            let file = start.file;
            let range = start.offset..start.offset + length(bytes.len());
            self.0.push(Candidate {
                location: FileRange { file, range },
                sequences: next..OPEN_END,
                is_erase_requested: false,
            });
        }
    }

    /// Closes the open candidates, given the sequence of the first intact record after the damage.
    pub(crate) fn end_damage(&mut self, next: Sequence) {
        let open = self.0.iter_mut().rev();
        for candidate in open.take_while(|candidate| candidate.sequences.end == OPEN_END) {
            candidate.sequences.end = next;
        }
    }

    /// Registers a batch's request to erase these messages.
    pub(crate) fn record_erase_request(&mut self, range: &RangeInclusive<Sequence>) {
        let first = self
            .0
            .partition_point(|candidate| candidate.sequences.end <= *range.start());
        let candidates = self.0[first..].iter_mut();
        for candidate in candidates.take_while(|candidate| candidate.overlaps(range)) {
            candidate.is_erase_requested = true;
        }
    }

    /// Removes the torn erasures from the report, and returns their locations.
    pub(crate) fn finish(self, report: &mut DamageReport) -> Vec<FileRange> {
        let mut locations = Vec::new();
        for candidate in self.0 {
            let FileRange { file, range } = &candidate.location;
            if candidate.is_erase_requested
                && !report.lost.iter().any(|lost| candidate.overlaps(lost))
                && report.damaged.iter().any(|(number, _)| number == file)
            {
                report.remove_damaged(*file, range.len() as u64);
                locations.push(candidate.location);
            }
        }
        locations
    }
}
