//! The *holes* of a log: damaged bytes of a segment, with the messages that stood there. *Control
//! path.*
//!
//! A replica fills a hole in its place, with the messages that another replica still has. They have
//! fitted there before, so no other record moves. `log/repairing.rs` has the steps.
//!
//! Invariant: a filled hole hides no loss from the next start. If a message or a record of a state
//! is still missing, the rest of the hole stays damaged in a way that says so.

use crate::Sequence;
use crate::format::file_op::FileNumber;
use crate::format::record::{self, length};
use std::collections::VecDeque;
use std::ops::Range;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Hole {
    pub(crate) file: FileNumber,
    /// Ascending. Only records that are no messages stand between two of them.
    pub(crate) places: Vec<Range<u32>>,
    /// The messages that stood there are among these.
    pub(crate) sequences: Range<Sequence>,
    pub(crate) content: HoleContent,
}

/// What a hole is known to have had.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HoleContent {
    /// A read has found it: one message of this time, which the index still has.
    Indexed { time: u64 },
    /// The opening has found it: messages, and records that nothing depends on.
    Messages,
    /// The opening has found it, and it may have had a removal or the record of a state.
    Unknown,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Refill {
    /// A record without its checksum.
    Message(Vec<u8>),
    /// A damaged record for lost messages. An opening would take a gap without one for a removal.
    Lost,
}

impl Refill {
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Refill::Message(record) => record.len(),
            Refill::Lost => record::HEAD_BYTES,
        }
    }
}

/// What fills the rest of a hole, behind the messages that are back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Filler {
    /// A valid record without content: nothing is missing.
    Empty,
    /// A message with a wrong checksum.
    DamagedMessage,
    /// Bytes that are no record.
    Gap,
}

/// The holes of a log, and how far their repair is.
#[derive(Debug, Default)]
pub(crate) struct Holes {
    /// The first one is being repaired.
    pub(crate) open: VecDeque<Hole>,
    /// The sequences of that hole before this one have their answers.
    pub(crate) next: Sequence,
    /// What it gets for these sequences, in their order.
    pub(crate) refills: Vec<Refill>,
    /// A message was given up since the last of them.
    pub(crate) follows_loss: bool,
    /// Its patches are ordered. It leaves when they are durable.
    pub(crate) is_being_written: bool,
    /// Holes that no replica can fill. They wait for the removal of their messages, or for an entry
    /// in the list of losses.
    pub(crate) parked: Vec<Hole>,
    pub(crate) short: Vec<ShortSegment>,
    /// The first sequence by the last commit record.
    pub(crate) committed_first: Sequence,
    /// The files have messages that the index lacks, or the reverse.
    pub(crate) needs_reopening: bool,
    /// The owner has put all lost messages into its list.
    pub(crate) are_listed: bool,
    /// The owner repairs holes, so a reader waits for a damaged message.
    pub(crate) has_repairer: bool,
    /// The repair waits for a server that is away.
    pub(crate) is_stalled: bool,
}

/// A segment whose file is cut or missing, and whose former length another file says.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ShortSegment {
    pub(crate) file: FileNumber,
    pub(crate) length: u32,
    pub(crate) is_missing: bool,
}

/// Bytes that take the place of damaged ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Patch {
    pub(crate) offset: u32,
    /// Whole records without their checksums.
    pub(crate) records: Vec<u8>,
    /// What follows them as it is.
    pub(crate) rest: Vec<u8>,
}

impl Hole {
    pub(crate) fn bytes(&self) -> u64 {
        self.places.iter().map(|place| place.len() as u64).sum()
    }

    pub(crate) fn is_indexed(&self) -> bool {
        matches!(self.content, HoleContent::Indexed { .. })
    }

    /// Lays the records into its places, in their order. `None` if they do not fit.
    pub(crate) fn patches(&self, records: &[Refill], filler: Filler) -> Option<Vec<Patch>> {
        let mut records = records.iter().peekable();
        let mut patches = Vec::new();
        for place in &self.places {
            let mut patch = Patch::at(place.start);
            let mut left = place.len();
            // A rest that is too short for a record could never be filled.
            let fits =
                |bytes: usize, left: usize| left == bytes || left >= bytes + record::HEAD_BYTES;
            while let Some(refill) = records.next_if(|it| fits(it.bytes(), left)) {
                left -= refill.bytes();
                match refill {
                    Refill::Message(record) => patch.records.extend_from_slice(record),
                    Refill::Lost => {
                        patch.rest = record::damaged_message(record::HEAD_BYTES);
                        let next = Patch::at(patch.place().end);
                        patches.push(std::mem::replace(&mut patch, next));
                    }
                }
            }
            match filler {
                _ if left == 0 => {}
                _ if left < record::HEAD_BYTES => return None,
                Filler::Empty => patch.records.extend(record::empty(left)),
                Filler::DamagedMessage => patch.rest = record::damaged_message(left),
                Filler::Gap => patch.rest = vec![0; record::HEAD_BYTES],
            }
            patches.extend(Some(patch).filter(|it| !it.place().is_empty()));
        }
        records.peek().is_none().then_some(patches)
    }
}

impl Patch {
    fn at(offset: u32) -> Patch {
        Patch {
            offset,
            records: Vec::new(),
            rest: Vec::new(),
        }
    }
    pub(crate) fn place(&self) -> Range<u32> {
        self.offset..self.offset + length(self.records.len() + self.rest.len())
    }
}

impl Holes {
    fn forget_answers(&mut self) {
        self.next = 0;
        self.refills = Vec::new();
        self.follows_loss = false;
        self.is_being_written = false;
    }

    /// Leaves all holes to the next opening.
    pub(crate) fn forget_all(&mut self) {
        self.forget_answers();
        self.open.clear();
        self.parked.clear();
        self.needs_reopening = true;
    }
    /// Goes on to the next hole, and returns the one that was being repaired.
    pub(crate) fn advance(&mut self) -> Hole {
        self.forget_answers();
        self.open.pop_front().expect("a hole is being repaired")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hole(places: Vec<Range<u32>>) -> Hole {
        Hole {
            file: FileNumber(1),
            places,
            sequences: 1..4,
            content: HoleContent::Messages,
        }
    }

    #[test]
    fn records_keep_their_order_across_places() {
        let records = [vec![1; 40], vec![2; 50], vec![3; 40]];
        let refills = records.clone().map(Refill::Message);
        let patches = hole(vec![100..180, 300..390]).patches(&refills, Filler::Empty);
        let [first, second] = &patches.unwrap()[..] else {
            panic!("a patch for each place");
        };
        assert_eq!((first.place(), second.place()), (100..180, 300..390));
        assert_eq!(first.records, [vec![1; 40], record::empty(40)].concat());
        assert_eq!(second.records, records[1..].concat());
    }

    #[test]
    fn a_lost_message_stays_damaged_in_its_own_place() {
        let refills = [Refill::Lost, Refill::Message(vec![2; 40])];
        let place = std::iter::once(100..172).collect();
        let [lost, found] = &hole(place)
            .patches(&refills, Filler::DamagedMessage)
            .unwrap()[..]
        else {
            panic!("two patches");
        };
        assert_eq!(
            (lost.place(), &lost.rest),
            (100..132, &record::damaged_message(32))
        );
        assert_eq!((found.place(), &found.records), (132..172, &vec![2; 40]));
    }

    #[test]
    fn a_message_that_is_too_long_is_not_laid_over_other_records() {
        let place = std::iter::once(100..140).collect();
        assert_eq!(
            hole(place).patches(&[Refill::Message(vec![1; 41])], Filler::Empty),
            None
        );
    }
}
