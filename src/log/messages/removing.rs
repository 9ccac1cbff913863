//! Takes messages out of the index: one, a range, all of a segment, or all. *Both paths.*
//!
//! For a whole segment, the work grows with its subjects and not with its messages.

use super::Messages;
use super::search::VISITS_A_STEP;
use super::segment::Segment;
use super::segments::Segments;
use super::subjects::{SubjectId, SubjectState, Subjects, Unknown};
use crate::{Removed, Sequence};
use trunkline_base::budget::price;

/// The oldest segment that has messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leading {
    pub first: Sequence,
    /// None of its messages has a higher sequence, and all other messages have.
    pub last: Sequence,
    pub messages: u64,
    /// As `LogState::bytes` counts them.
    pub bytes: u64,
    /// None of its messages is newer.
    pub last_time: u64,
}

/// What `Log::drop_all` has taken out of a log. To free it at once may take long.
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

impl Messages {
    /// Removes a message of the segment at `index`. `None` if it has none with this sequence.
    #[inline]
    pub(crate) fn remove_at(&mut self, index: usize, sequence: Sequence) -> Option<Removed> {
        let entry = self.segments[index].remove(sequence)?;
        let id = entry.subject();
        let bytes = entry.counted_bytes(self.storage());
        self.fetch_ahead(index, 1);
        self.count -= 1;
        self.bytes -= bytes;
        if self.cold.get(id).is_some() {
            self.remove_of_cold_subject(index, id, SubjectState::of_one(sequence));
        } else if let Some(end) = self.subjects.remove(id, sequence) {
            self.find_end(id, end, sequence);
        }
        self.meter.count(self.subjects.take_steps());
        Some(Removed {
            sequence,
            subject: id,
            bytes,
        })
    }

    /// Whether the messages of a segment can go without a read, however many they are. In a cold
    /// one, a subject may need its last message in an earlier segment.
    pub(crate) fn can_remove_many(&self, index: usize) -> bool {
        let segment = &self.segments[index];
        !segment.is_cold() || !segment.is_evicted() && self.segments.oldest() == Some(index)
    }

    /// Removes the messages from `first` to `last` that the segment at `index` has. `first` is one
    /// of them. Returns the last one.
    pub(crate) fn remove_range_at(
        &mut self,
        index: usize,
        first: Sequence,
        last: Sequence,
    ) -> Sequence {
        let storage = self.storage();
        let segment = &self.segments[index];
        let alive = segment.alive();
        let bytes = segment.counted_bytes(storage);
        let mut next = first;
        while let Some((id, gone)) = self.segments[index].remove_alike(next, last) {
            let end = match gone.count {
                _ if self.cold.get(id).is_some() => {
                    self.remove_of_cold_subject(index, id, gone);
                    None
                }
                1 => self.subjects.remove(id, gone.first),
                _ => self.subjects.remove_many(id, gone),
            };
            match end {
                Some(Unknown::First) => self.find_end(id, Unknown::First, gone.last),
                Some(Unknown::Last) => self.find_end(id, Unknown::Last, gone.first),
                None => {}
            }
            next = gone.last + 1;
        }
        let segment = &self.segments[index];
        let removed = alive - segment.alive();
        assert!(removed > 0, "the first message is there");
        self.count -= removed as u64;
        self.bytes -= bytes - segment.counted_bytes(storage);
        self.fetch_ahead(index, removed);
        self.meter.count(self.subjects.take_steps());
        next - 1
    }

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

    pub(crate) fn leading_index(&self) -> Option<usize> {
        let oldest = self.segments.oldest();
        oldest.filter(|index| index + 1 < self.segments.len())
    }

    /// Removes the messages of a closed segment from memory, unless it has too many subjects, or
    /// these are on the disk.
    pub(crate) fn clear_segment(&mut self, index: usize, mut each: impl FnMut(&[u8], u64)) -> bool {
        let storage = self.storage();
        let end = self.segments[index + 1].base;
        let segment = &self.segments[index];
        let is_unread = segment.is_cold() && !self.has_entries(segment);
        if segment.has_many_subjects || is_unread || !self.can_remove_many(index) {
            return false;
        }
        let segment = &mut self.segments[index];
        let subjects = segment.subjects();
        self.meter.count(segment.alive() / VISITS_A_STEP);
        if subjects.len() > SUBJECTS_MAX {
            segment.has_many_subjects = true;
            return false;
        }
        let base = segment.base;
        self.count -= segment.alive() as u64;
        self.bytes -= segment.counted_bytes(storage);
        segment.clear();
        let mut name = Vec::new();
        for (id, gone) in subjects {
            self.subjects.name(id, &mut name);
            each(&name, gone.count);
            self.meter.count(price::LOOK_UP);
            if self.cold.get(id).is_some() {
                self.remove_of_cold_subject(index, id, gone);
                continue;
            }
            match self.subjects.remove_many(id, gone) {
                Some(Unknown::First) => self.find_end(id, Unknown::First, end - 1),
                Some(Unknown::Last) => self.find_end(id, Unknown::Last, base),
                None => {}
            }
        }
        self.meter.count(self.subjects.take_steps());
        true
    }

    /// Forgets the counts and the subjects, after all segments were cleared or replaced. `segments`
    /// are those that were replaced.
    pub(crate) fn forget_all(&mut self, segments: Option<Segments>) -> Dropped {
        self.meter.count(self.segments.len() * price::LOOK_UP);
        (self.bytes, self.cold) = Default::default();
        Dropped {
            messages: std::mem::take(&mut self.count),
            subjects: self.subjects.take(),
            segments,
        }
    }

    /// Finds the new first message of a subject after `gone`, or its new last one before it. It has
    /// no cold ones.
    fn find_end(&mut self, id: SubjectId, end: Unknown, gone: Sequence) {
        let mut visits = 0;
        let index = self.segments.nearest(gone);
        let search = |segment: &mut Segment| {
            if segment.is_cold() {
                None
            } else {
                segment.neighbour(id, end, gone, &mut visits)
            }
        };
        let found = match end {
            Unknown::First => self.segments.range_mut(index..).find_map(search),
            Unknown::Last => self.segments.range_mut(..=index).rev().find_map(search),
        };
        let sequence = found.expect("a subject has the messages that it counts");
        self.meter.count(visits / VISITS_A_STEP);
        self.subjects.found(id, end, sequence);
    }
}
