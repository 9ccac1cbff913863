//! A log's *holes*: damaged bytes in a segment, and the messages that were stored there. *Control
//! path.*
//!
//! A replica fills a hole in place with messages fetched from another replica. Those messages
//! fitted there before, so no other record moves. The steps are in `log/repairing.rs`.
//!
//! Invariant: filling a hole never hides a loss from the next start. If a message or state record
//! is still missing, the rest of the hole is left damaged in a way that shows which kind of record
//! is missing.

use crate::Sequence;
use crate::format::file_op::FileNumber;
use crate::format::record::{self, length};
use std::collections::VecDeque;
use std::ops::Range;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Hole {
    pub(crate) file: FileNumber,
    /// The damaged byte ranges, ascending. Only non-message records lie between them.
    pub(crate) ranges: Vec<Range<u32>>,
    /// A range that includes all messages that were stored there.
    pub(crate) sequences: Range<Sequence>,
    pub(crate) content: HoleContent,
}

/// What a hole is known to have contained.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HoleContent {
    /// Found by a read: one message with this timestamp, which is still in the index.
    Indexed { time: u64 },
    /// Found while opening the log: messages, and records that nothing depends on.
    Messages,
    /// Found while opening the log: it may have held a removal or a state record.
    Unknown,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Replacement {
    /// A record without its checksum.
    Message(Vec<u8>),
    /// A damaged record that stands for lost messages. Without it, opening the log would mistake
    /// the gap for a removal.
    Lost,
}

impl Replacement {
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Replacement::Message(record) => record.len(),
            Replacement::Lost => record::HEAD_BYTES,
        }
    }
}

/// What fills the rest of a hole after the restored messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Filler {
    /// A valid empty record: nothing is missing.
    Empty,
    /// A message with a wrong checksum.
    DamagedMessage,
    /// Bytes that are not a record.
    Gap,
}

/// A log's holes, and the progress of their repair.
#[derive(Debug, Default)]
pub(crate) struct Holes {
    /// The holes to repair. The first is in progress.
    pub(crate) queue: VecDeque<Hole>,
    /// The current hole's sequences below this one have been resolved.
    pub(crate) next_unresolved: Sequence,
    /// The replacement records for those sequences, in order.
    pub(crate) replacements: Vec<Replacement>,
    /// Whether a message was abandoned as lost since the last replacement record.
    pub(crate) follows_loss: bool,
    /// Whether the current hole's patches have been submitted. The hole is dequeued when they are
    /// durable.
    pub(crate) is_being_written: bool,
    /// Holes that no replica can fill. They wait until their messages are removed or added to the
    /// stream's list of lost messages.
    pub(crate) parked: Vec<Hole>,
    pub(crate) short_segments: Vec<ShortSegment>,
    /// The first sequence according to the last commit record.
    pub(crate) committed_first: Sequence,
    /// Whether the files and the index disagree about which messages exist.
    pub(crate) needs_reopening: bool,
    /// Whether the log's owner (the stream) has added all lost messages to its list of losses.
    pub(crate) losses_are_listed: bool,
    /// Whether the owner repairs holes, in which case a reader waits for a damaged message.
    pub(crate) has_repairer: bool,
    /// Whether the repair is waiting for an unavailable server.
    pub(crate) is_stalled: bool,
}

/// A truncated or missing segment file whose former length is recorded in another file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ShortSegment {
    pub(crate) file: FileNumber,
    pub(crate) length: u32,
    pub(crate) is_missing: bool,
}

/// Bytes that replace damaged ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Patch {
    pub(crate) offset: u32,
    /// Whole records without their checksums.
    pub(crate) records: Vec<u8>,
    /// Raw bytes that follow the records.
    pub(crate) trailer: Vec<u8>,
}

impl Hole {
    pub(crate) fn bytes(&self) -> u64 {
        self.ranges.iter().map(|range| range.len() as u64).sum()
    }

    pub(crate) fn is_indexed(&self) -> bool {
        matches!(self.content, HoleContent::Indexed { .. })
    }

    /// Lays out `records` in order across the hole's ranges. `None` if they do not fit.
    pub(crate) fn build_patches(
        &self,
        records: &[Replacement],
        filler: Filler,
    ) -> Option<Vec<Patch>> {
        let mut records = records.iter().peekable();
        let mut patches = Vec::new();
        for range in &self.ranges {
            let mut patch = Patch::empty_at(range.start);
            let mut remaining = range.len();

            // A record must fill the range exactly or leave space for another record's header. A
            // shorter remainder could never be filled.
            while let Some(replacement) = records.next_if(|next| {
                remaining == next.bytes() || remaining >= next.bytes() + record::HEAD_BYTES
            }) {
                remaining -= replacement.bytes();
                match replacement {
                    Replacement::Message(record) => patch.records.extend_from_slice(record),
                    Replacement::Lost => {
                        patch.trailer = record::damaged_message(record::HEAD_BYTES);
                        let next = Patch::empty_at(patch.range().end);
                        patches.push(std::mem::replace(&mut patch, next));
                    }
                }
            }

            if remaining >= record::HEAD_BYTES {
                match filler {
                    Filler::Empty => patch.records.extend(record::empty(remaining)),
                    Filler::DamagedMessage => patch.trailer = record::damaged_message(remaining),
                    Filler::Gap => patch.trailer = vec![0; record::HEAD_BYTES],
                }
            } else if remaining > 0 {
                return None;
            }
            if !patch.range().is_empty() {
                patches.push(patch);
            }
        }
        records.peek().is_none().then_some(patches)
    }
}

impl Patch {
    fn empty_at(offset: u32) -> Patch {
        Patch {
            offset,
            records: Vec::new(),
            trailer: Vec::new(),
        }
    }

    pub(crate) fn range(&self) -> Range<u32> {
        self.offset..self.offset + length(self.records.len() + self.trailer.len())
    }
}

impl Holes {
    /// The hole that is being repaired.
    pub(crate) fn current(&self) -> &Hole {
        self.queue.front().expect("a hole is being repaired")
    }

    fn reset_progress(&mut self) {
        self.next_unresolved = 0;
        self.replacements = Vec::new();
        self.follows_loss = false;
        self.is_being_written = false;
    }

    /// Drops all holes, to be found again when the log is reopened.
    pub(crate) fn clear(&mut self) {
        self.reset_progress();
        self.queue.clear();
        self.parked.clear();
        self.needs_reopening = true;
    }

    /// Dequeues and returns the current hole.
    pub(crate) fn advance(&mut self) -> Hole {
        self.reset_progress();
        self.queue.pop_front().expect("a hole is being repaired")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hole(ranges: Vec<Range<u32>>) -> Hole {
        Hole {
            file: FileNumber(1),
            ranges,
            sequences: 1..4,
            content: HoleContent::Messages,
        }
    }

    #[test]
    fn records_keep_their_order_across_places() {
        let records = [vec![1; 40], vec![2; 50], vec![3; 40]];
        let replacements = records.clone().map(Replacement::Message);
        let patches = hole(vec![100..180, 300..390]).build_patches(&replacements, Filler::Empty);
        let [first, second] = &patches.unwrap()[..] else {
            panic!("a patch for each place");
        };
        assert_eq!((first.range(), second.range()), (100..180, 300..390));
        assert_eq!(first.records, [vec![1; 40], record::empty(40)].concat());
        assert_eq!(second.records, records[1..].concat());
    }

    #[test]
    fn a_lost_message_stays_damaged_in_its_own_position() {
        let replacements = [Replacement::Lost, Replacement::Message(vec![2; 40])];
        let place = std::iter::once(100..172).collect();
        let [lost, found] = &hole(place)
            .build_patches(&replacements, Filler::DamagedMessage)
            .unwrap()[..]
        else {
            panic!("two patches");
        };
        assert_eq!(
            (lost.range(), &lost.trailer),
            (100..132, &record::damaged_message(32))
        );
        assert_eq!((found.range(), &found.records), (132..172, &vec![2; 40]));
    }

    #[test]
    fn a_message_that_is_too_long_is_not_laid_over_other_records() {
        let place = std::iter::once(100..140).collect();
        assert_eq!(
            hole(place).build_patches(&[Replacement::Message(vec![1; 41])], Filler::Empty),
            None
        );
    }
}
