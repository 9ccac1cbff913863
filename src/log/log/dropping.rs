//! Removes all messages of a segment at once. *Control path.*
//!
//! The work grows with the subjects of the segment. Nothing is written for its messages: the next
//! commit record names the first sequence that is left.

use crate::format::changes::Change;
use crate::messages::search::VISITS_A_STEP;
use crate::messages::segment::Segment;
use crate::messages::segments::Segments;
use crate::messages::subjects::{Subjects, Unknown};
use crate::{Log, Sequence};
use std::ops::RangeInclusive;
use trunkline_base::budget::price;

/// The oldest segment that has messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leading {
    pub first: Sequence,
    /// None of its messages has a higher sequence, and all other messages have.
    pub last: Sequence,
    pub messages: u64,
    /// As [`crate::LogState::bytes`] counts them.
    pub bytes: u64,
    /// None of its messages is newer.
    pub last_time: u64,
}

/// How far [`Log::forget_some`] has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forgotten {
    All,
    /// Call again in a later slice.
    More,
    /// Call again when the index has been read.
    Waiting,
}

/// What [`Log::drop_all`] has taken out of a log. To free it at once may take long.
#[derive(Debug)]
pub struct Dropped {
    pub messages: u64,
    subjects: Subjects,
    /// Those of a log in memory.
    segments: Option<Segments>,
}

impl Dropped {
    /// Frees a part. Returns whether it was the last one.
    pub fn free_some(&mut self) -> bool {
        let segment = self.segments.as_mut().and_then(|all| all.pop_front());
        self.subjects.free_some() && segment.is_none()
    }
}

/// A segment with more subjects would hold up a shard for milliseconds.
const SUBJECTS_MAX: usize = 8192;

/// Messages that [`Log::forget_some`] removes one by one in a slice.
const FORGOTTEN_A_SLICE: usize = 512;

impl Log {
    /// The oldest segment with messages, if it is closed.
    pub fn leading_segment(&self) -> Option<Leading> {
        let index = self.leading_index()?;
        let segment = &self.segments[index];
        Some(Leading {
            first: segment.first_from(0)?,
            last: self.segments[index + 1].base - 1,
            messages: segment.alive() as u64,
            bytes: segment.counted_bytes(self.storage()),
            last_time: segment.newest_time()?,
        })
    }

    /// Removes the messages of [`Log::leading_segment`]. `each` gets their subjects, each with its
    /// number of messages. Returns `false`, and does nothing, if the subjects are too many.
    pub fn drop_leading_segment(&mut self, each: impl FnMut(&[u8], u64)) -> bool {
        assert!(
            !self.needs_single_removals(),
            "a rollback or a view would lack them"
        );
        let Some(index) = self.leading_index() else {
            return false;
        };
        let last = self.segments[index + 1].base - 1;
        let is_dropped = self.forget_segment(index, each);
        if is_dropped {
            self.record(&Change::Remove(0, last));
        }
        self.changes += u64::from(is_dropped);
        is_dropped
    }

    /// Removes all messages, however many subjects they have. The numbers of the subjects are void.
    pub fn drop_all(&mut self) -> Dropped {
        assert!(
            !self.needs_single_removals(),
            "a rollback or a view would lack them"
        );
        self.record(&Change::Remove(0, self.next - 1));
        let segments = self.files.is_none().then(|| {
            let empty = Segments::new(Segment::new(self.next, None));
            std::mem::replace(&mut self.segments, empty)
        });
        for index in 0..self.segments.len() {
            if self.segments[index].alive() > 0 {
                self.segments[index].clear();
                self.look_at(index);
            }
        }
        self.meter.count(self.segments.len() * price::LOOK_UP);
        (self.bytes, self.changes) = (0, self.changes + 1);
        Dropped {
            messages: std::mem::take(&mut self.messages),
            subjects: self.subjects.take(),
            segments,
        }
    }

    /// Removes some messages of `range` from memory, and moves its start past them. The files know
    /// of the removal already.
    pub fn forget_some(&mut self, range: &mut RangeInclusive<Sequence>) -> Forgotten {
        let end = *range.end();
        for _ in 0..FORGOTTEN_A_SLICE {
            let first = self.segments.first_from(*range.start());
            let Some(sequence) = first.filter(|sequence| *sequence <= end) else {
                return Forgotten::All;
            };
            let index = self.segments.nearest(sequence);
            let next = self.segments.get(index + 1);
            let is_whole = next.is_some_and(|next| next.base - 1 <= end)
                && self.segments[index].first_from(0) == Some(sequence);
            if is_whole && self.views.is_empty() && self.forget_segment(index, |_, _| {}) {
                return Forgotten::More;
            }
            if !self.is_indexed(sequence) {
                return Forgotten::Waiting;
            }
            self.forget(sequence);
            *range = sequence + 1..=end;
        }
        Forgotten::More
    }

    pub(crate) fn leading_index(&self) -> Option<usize> {
        let oldest = self.segments.oldest();
        oldest.filter(|index| index + 1 < self.segments.len())
    }

    /// Removes the messages of a closed segment from memory, unless it has too many subjects.
    fn forget_segment(&mut self, index: usize, mut each: impl FnMut(&[u8], u64)) -> bool {
        let (storage, end) = (self.storage(), self.segments[index + 1].base);
        let segment = &mut self.segments[index];
        if segment.has_many_subjects {
            return false;
        }
        let subjects = segment.subjects();
        self.meter.count(segment.alive() / VISITS_A_STEP);
        if subjects.len() > SUBJECTS_MAX {
            segment.has_many_subjects = true;
            return false;
        }
        let base = segment.base;
        self.messages -= segment.alive() as u64;
        self.bytes -= segment.counted_bytes(storage);
        segment.clear();
        let mut name = Vec::new();
        for (id, gone) in subjects {
            self.subjects.name(id, &mut name);
            each(&name, gone.count);
            self.meter.count(price::LOOK_UP);
            match self.subjects.remove_many(id, gone) {
                Some(Unknown::First) => self.find_end(id, Unknown::First, end - 1),
                Some(Unknown::Last) => self.find_end(id, Unknown::Last, base),
                None => {}
            }
        }
        self.meter.count(self.subjects.take_steps());
        self.look_at(index);
        true
    }
}
