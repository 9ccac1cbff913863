//! Postings, which list a cold segment's messages by subject. A cold segment keeps no per-subject
//! data in memory, and the postings are the second part of its index file. *Both paths.*
//!
//! ```text
//! posting: delta of the subject number | distance of the sequence, from the previous posting
//!          if that has the same number, and otherwise from the segment's base. Both varints
//! ```
//!
//! Postings are sorted, so one block suffices to find a subject's next message. They still list
//! messages that were removed after the file was written.

use super::Segment;
use crate::Sequence;
use crate::messages::content::Usage;
use crate::messages::subjects::SubjectState;
use std::ops::Range;
use trunkline_base::codec::{Decode, Encode};

/// One message of a subject.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Posting {
    /// The subject's persistent number (see `cold.rs`).
    pub(super) number: u32,
    /// The message's sequence minus the segment's base.
    pub(super) distance: u32,
}

/// The index of a needed block that is not in memory, or `None` if there is no index file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MissingBlock(pub(crate) Option<usize>);

pub(super) fn write(postings: &[Posting], out: &mut Vec<u8>) {
    let mut previous = Posting::default();
    for &posting in postings {
        if posting.number != previous.number {
            previous.distance = 0;
        }
        out.put_varint((posting.number - previous.number).into());
        out.put_varint((posting.distance - previous.distance).into());
        previous = posting;
    }
}

pub(super) fn read(mut bytes: &[u8], postings: &mut Vec<Posting>) -> Option<()> {
    let mut posting = Posting::default();
    while !bytes.is_empty() {
        let mut next_u32 = || u32::try_from(bytes.take_varint()?).ok();
        let number_delta = next_u32()?;
        if number_delta > 0 {
            posting.number = posting.number.checked_add(number_delta)?;
            posting.distance = 0;
        }
        posting.distance = posting.distance.checked_add(next_u32()?)?;
        postings.push(posting);
    }
    Some(())
}

impl Segment {
    /// Iterates over a subject's messages within `range` in an evicted segment. The iterator yields
    /// an error when it reaches a block that is not loaded.
    pub(crate) fn postings_of(
        &self,
        number: u32,
        range: Range<Sequence>,
    ) -> impl DoubleEndedIterator<Item = Result<Sequence, MissingBlock>> {
        let [start, end] = [range.start, range.end].map(|sequence| Posting {
            number,
            distance: self.distance_to(sequence),
        });
        let summary = self.evicted_summary().expect("the segment is evicted");

        // The first block to search is the last one that starts at or before `start`.
        let blocks = self.index_file.as_ref().map_or(0..0, |file| {
            let after_first = file.postings.partition_point(|block| block.first <= start);
            after_first.saturating_sub(1)..file.postings.partition_point(|block| block.first < end)
        });
        let missing_file = self.index_file.is_none().then_some(Err(MissingBlock(None)));

        let in_blocks = blocks.flat_map(move |block| {
            let loaded = self.postings.get(&block);
            let all = loaded.map_or(&[][..], |postings| postings);
            let before_end = &all[..all.partition_point(|posting| *posting < end)];
            before_end[before_end.partition_point(|posting| *posting < start)..]
                .iter()
                .filter(|posting| summary.contains(posting.distance))
                .map(|posting| Ok(self.sequence_at(posting.distance)))
                .chain(loaded.is_none().then_some(Err(MissingBlock(Some(block)))))
        });
        in_blocks.chain(missing_file)
    }

    /// Loads one block of postings. `None` if it does not match the segment.
    pub(crate) fn load_postings(&mut self, block: usize, bytes: &[u8]) -> Option<()> {
        let file = self.index_file.as_ref()?;
        let postings = file.read_postings(block..block + 1, bytes, self.file.as_ref()?)?;
        self.postings.insert(block, postings.into());
        Some(())
    }

    /// Records that a search has finished with this segment.
    pub(crate) fn mark_used(&self) {
        self.usage.set(Usage::Used);
    }

    /// Computes each subject number's count, first and last message from all postings. `None`
    /// unless they list exactly the segment's messages.
    pub(crate) fn tally_postings(&self, bytes: &[u8]) -> Option<Vec<(u32, SubjectState)>> {
        let file = self.index_file.as_ref()?;
        let summary = self.evicted_summary()?;
        let mut postings =
            file.read_postings(0..file.postings.len(), bytes, self.file.as_ref()?)?;
        postings.retain(|posting| summary.contains(posting.distance));
        if postings.len() != self.alive {
            return None;
        }

        let by_subject = postings.chunk_by(|left, right| left.number == right.number);
        let states = by_subject.map(|run| {
            let state = SubjectState {
                count: run.len() as u64,
                first: self.sequence_at(run[0].distance),
                last: self.sequence_at(run[run.len() - 1].distance),
            };
            (run[0].number, state)
        });
        Some(states.collect())
    }
}
