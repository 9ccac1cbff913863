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
use crate::report::{FileOffset, Report};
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
    is_ordered: bool,
}

const OPEN: Sequence = Sequence::MAX;

impl Candidate {
    fn overlaps(&self, range: &RangeInclusive<Sequence>) -> bool {
        *range.start() < self.sequences.end && self.sequences.start <= *range.end()
    }
}

impl TornErasures {
    /// Registers damaged bytes that start at a record boundary. `next` is the log's next sequence.
    pub(crate) fn note_damage(&mut self, bytes: &[u8], (file, offset): FileOffset, next: Sequence) {
        let mut rest = bytes;
        while let Some(found) = record::first(rest).filter(|it| record::is_message_or_erased(it)) {
            rest = &rest[found.len()..];
        }
        if rest.is_empty() && !bytes.is_empty() {
            self.0.push(Candidate {
                file: FileNumber(file),
                bytes: offset..offset + length(bytes.len()),
                sequences: next..OPEN,
                is_ordered: false,
            });
        }
    }

    /// Closes the open candidates, given the sequence of the first intact record after the damage.
    pub(crate) fn end_damage(&mut self, next: Sequence) {
        let open = self.0.iter_mut().rev();
        for one in open.take_while(|it| it.sequences.end == OPEN) {
            one.sequences.end = next;
        }
    }

    /// Registers a batch's request to erase these messages.
    pub(crate) fn record_erase_request(&mut self, range: &RangeInclusive<Sequence>) {
        let first = self
            .0
            .partition_point(|it| it.sequences.end <= *range.start());
        for one in self.0[first..]
            .iter_mut()
            .take_while(|it| it.overlaps(range))
        {
            one.is_ordered = true;
        }
    }

    /// Removes the torn erasures from the report, and returns their locations.
    pub(crate) fn finish(self, report: &mut Report) -> Vec<(FileNumber, Range<u32>)> {
        let mut places = Vec::new();
        for one in self.0.into_iter().filter(|it| it.is_ordered) {
            let damaged = report.damaged.iter().position(|it| it.0 == one.file);
            if let Some(index) = damaged.filter(|_| !report.lost.iter().any(|it| one.overlaps(it)))
            {
                let count = &mut report.damaged[index].1;
                *count = count.saturating_sub(one.bytes.len() as u64);
                if *count == 0 {
                    report.damaged.remove(index);
                }
                places.push((one.file, one.bytes));
            }
        }
        places
    }
}
