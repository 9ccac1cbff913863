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

use super::{Segment, index_file::PostingBlock};
use crate::Sequence;
use crate::messages::content::Usage;
use crate::messages::subjects::SubjectState;
use std::ops::Range;
use trunkline_base::codec::{Decode, Encode};

/// A subject's persistent number (see `cold.rs`), and the distance of one of its messages from the
/// segment's base sequence.
pub(super) type Posting = (u32, u32);

/// The index of a needed block that is not in memory, or `None` if there is no index file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MissingBlock(pub(crate) Option<usize>);

pub(super) fn write(postings: &[Posting], out: &mut Vec<u8>) {
    let mut previous = (0, 0);
    for &(number, distance) in postings {
        out.put_varint((number - previous.0).into());
        out.put_varint((distance - if number == previous.0 { previous.1 } else { 0 }).into());
        previous = (number, distance);
    }
}

pub(super) fn read(mut bytes: &[u8], postings: &mut Vec<Posting>) -> Option<()> {
    let mut previous: Posting = (0, 0);
    while !bytes.is_empty() {
        let mut next_u32 = || u32::try_from(bytes.take_varint()?).ok();
        previous = match (next_u32()?, next_u32()?) {
            (0, delta) => (previous.0, previous.1.checked_add(delta)?),
            (delta, distance) => (previous.0.checked_add(delta)?, distance),
        };
        postings.push(previous);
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
        let [start, end] =
            [range.start, range.end].map(|sequence| (number, self.distance_to(sequence)));
        let blocks = self.index_file.as_ref().map(|file| {
            let blocks_before = |key| {
                file.postings
                    .partition_point(|it: &PostingBlock| it.first < key)
            };
            blocks_before((start.0, start.1 + 1)).saturating_sub(1)..blocks_before(end)
        });
        let missing_file_error = blocks.is_none().then_some(Err(MissingBlock(None)));
        let summary = self.evicted_summary().expect("the segment is evicted");

        let postings_in_block = move |block: usize| {
            let loaded = self.postings.get(&block);
            let block_postings = loaded.map_or(&[][..], |block_postings| {
                &block_postings[..block_postings.partition_point(|it| *it < end)]
            });
            let subject_postings =
                block_postings[block_postings.partition_point(|it| *it < start)..].iter();
            let live = subject_postings.filter(|(_, distance)| summary.contains(*distance));
            live.map(|(_, distance)| Ok(self.sequence_at(*distance)))
                .chain(loaded.is_none().then_some(Err(MissingBlock(Some(block)))))
        };
        blocks
            .into_iter()
            .flatten()
            .flat_map(postings_in_block)
            .chain(missing_file_error)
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
        postings.retain(|(_, distance)| summary.contains(*distance));
        let subject_state = |subject_postings: &[Posting]| {
            let state = SubjectState {
                count: subject_postings.len() as u64,
                first: self.sequence_at(subject_postings[0].1),
                last: self.sequence_at(subject_postings[subject_postings.len() - 1].1),
            };
            (subject_postings[0].0, state)
        };
        let subjects = postings.chunk_by(|a, b| a.0 == b.0).map(subject_state);
        (postings.len() == self.alive).then(|| subjects.collect())
    }
}
