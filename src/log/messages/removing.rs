//! Removes messages from the index: one, a range, a whole segment's, or all. *Both paths.*
//!
//! The cost of removing a whole segment is proportional to its subjects, not its messages.

use super::Messages;
use super::cold::ColdSubjects;
use super::search::VISITS_PER_STEP;
use super::segment::Segment;
use super::segments::Segments;
use super::subjects::{SubjectEnd, SubjectId, SubjectState, Subjects};
use crate::{Removed, Sequence};
use trunkline_base::budget::cost;

/// The oldest segment that has messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeadingSegment {
    pub first: Sequence,
    /// An upper bound on this segment's sequences. All other messages are above it.
    pub last: Sequence,
    pub messages: u64,
    /// Counted as in `LogState::bytes`.
    pub bytes: u64,
    /// An upper bound on the times of this segment's messages.
    pub last_time: u64,
}

/// The index data that `Log::drop_all` took out of a log. Freeing it all at once may be slow.
#[derive(Debug)]
pub struct DroppedIndex {
    pub messages: u64,
    subjects: Subjects,
    /// The segments of a memory log.
    segments: Option<Segments>,
}

impl DroppedIndex {
    /// Frees a bounded part of the data. Returns `true` when nothing is left.
    pub fn free_some(&mut self) -> bool {
        let segments = self.segments.as_mut();
        let segment = segments.and_then(|segments| segments.pop_front());
        self.subjects.free_some() && segment.is_none()
    }
}

/// Maximum number of subjects for clearing a segment at once. More would stall the shard for
/// milliseconds.
const SUBJECTS_MAX: usize = 8192;

impl Messages {
    /// Removes a message from the segment at `index`. `None` if it has no such message.
    #[inline]
    pub(crate) fn remove_at(&mut self, index: usize, sequence: Sequence) -> Option<Removed> {
        let entry = self.segments[index].remove(sequence)?;
        let id = entry.subject();
        let bytes = entry.counted_bytes(self.storage());
        self.prefetch_next_segment(index, 1);
        self.count -= 1;
        self.bytes -= bytes;

        if self.cold.get(id).is_some() {
            self.remove_from_cold_subject(index, id, SubjectState::single(sequence));
        } else if let Some(end) = self.subjects.remove(id, sequence) {
            self.update_subject_end(id, end, sequence);
        }
        self.meter.count(self.subjects.take_steps());
        Some(Removed {
            sequence,
            subject: id,
            bytes,
        })
    }

    /// Whether any number of a segment's messages can be removed without a read. In a cold segment
    /// (one without per-subject counts in memory), a removal may have to search earlier segments
    /// for the subject's new last message.
    pub(crate) fn can_remove_many(&self, index: usize) -> bool {
        let segment = &self.segments[index];
        !segment.is_cold() || !segment.is_evicted() && self.segments.oldest_index() == Some(index)
    }

    /// Removes the messages from `first` to `last` in the segment at `index`, which must contain
    /// `first`. Returns the last one removed.
    pub(crate) fn remove_range_at(
        &mut self,
        index: usize,
        first: Sequence,
        last: Sequence,
    ) -> Sequence {
        let storage = self.storage();
        let segment = &self.segments[index];
        let live_before = segment.alive();
        let bytes_before = segment.counted_bytes(storage);

        let mut next = first;
        while let Some((id, run)) = self.segments[index].remove_same_subject_run(next, last) {
            next = run.last + 1;
            if self.cold.get(id).is_some() {
                self.remove_from_cold_subject(index, id, run);
                continue;
            }

            let end = match run.count {
                1 => self.subjects.remove(id, run.first),
                _ => self.subjects.remove_many(id, run),
            };
            match end {
                Some(end @ SubjectEnd::First) => self.update_subject_end(id, end, run.last),
                Some(end @ SubjectEnd::Last) => self.update_subject_end(id, end, run.first),
                None => {}
            }
        }

        let segment = &self.segments[index];
        let removed = live_before - segment.alive();
        assert!(removed > 0, "the first message is there");
        self.count -= removed as u64;
        self.bytes -= bytes_before - segment.counted_bytes(storage);
        self.prefetch_next_segment(index, removed);
        self.meter.count(self.subjects.take_steps());
        next - 1
    }

    /// The oldest segment with messages, if it is closed.
    pub fn leading_segment(&self) -> Option<LeadingSegment> {
        let index = self.leading_index()?;
        let segment = &self.segments[index];
        Some(LeadingSegment {
            first: segment.first_from(0)?,
            last: self.segments[index + 1].base - 1,
            messages: segment.alive() as u64,
            bytes: segment.counted_bytes(self.storage()),
            last_time: segment.newest_time()?,
        })
    }

    pub(crate) fn leading_index(&self) -> Option<usize> {
        let oldest = self.segments.oldest_index();
        oldest.filter(|index| index + 1 < self.segments.len())
    }

    /// Removes all messages of a closed segment from the index. Returns `false` if it has too many
    /// subjects, or if a disk read is needed first.
    pub(crate) fn clear_segment(
        &mut self,
        index: usize,
        mut on_subject: impl FnMut(&[u8], u64),
    ) -> bool {
        let storage = self.storage();
        let segment_end = self.segments[index + 1].base;
        let segment = &self.segments[index];
        let is_unloaded = segment.is_cold() && !self.ensure_entries(segment);
        if segment.has_many_subjects || is_unloaded || !self.can_remove_many(index) {
            return false;
        }

        let segment = &mut self.segments[index];
        let subjects = segment.subjects();
        self.meter.count(segment.alive() / VISITS_PER_STEP);
        if subjects.len() > SUBJECTS_MAX {
            segment.has_many_subjects = true;
            return false;
        }

        let base = segment.base;
        self.count -= segment.alive() as u64;
        self.bytes -= segment.counted_bytes(storage);
        segment.clear();

        // Update each subject once, for all of its messages in the segment.
        let mut name = Vec::new();
        for (id, removed_run) in subjects {
            self.subjects.name(id, &mut name);
            on_subject(&name, removed_run.count);
            self.meter.count(cost::LOOKUP);
            if self.cold.get(id).is_some() {
                self.remove_from_cold_subject(index, id, removed_run);
                continue;
            }
            match self.subjects.remove_many(id, removed_run) {
                Some(end @ SubjectEnd::First) => self.update_subject_end(id, end, segment_end - 1),
                Some(end @ SubjectEnd::Last) => self.update_subject_end(id, end, base),
                None => {}
            }
        }
        self.meter.count(self.subjects.take_steps());
        true
    }

    /// Resets the counts and subjects after all segments were cleared or replaced. `segments` holds
    /// the replaced ones.
    pub(crate) fn reset(&mut self, segments: Option<Segments>) -> DroppedIndex {
        self.meter.count(self.segments.len() * cost::LOOKUP);
        self.bytes = 0;
        self.cold = ColdSubjects::default();
        DroppedIndex {
            messages: std::mem::take(&mut self.count),
            subjects: self.subjects.take(),
            segments,
        }
    }

    /// Finds and sets a subject's new first message (after `removed`) or its new last message
    /// (before `removed`), depending on `end`. The subject must have no cold messages.
    fn update_subject_end(&mut self, id: SubjectId, end: SubjectEnd, removed: Sequence) {
        let index = self.segments.nearest_index(removed);
        let sequence = self.find_neighbour(index, id, end, removed);
        self.subjects.set_end(id, end, sequence);
    }

    /// Finds a subject's first message after `removed`, or its last one before it, starting in the
    /// segment at `index`. That message must exist, and must not be cold.
    #[inline]
    pub(super) fn find_neighbour(
        &mut self,
        index: usize,
        id: SubjectId,
        end: SubjectEnd,
        removed: Sequence,
    ) -> Sequence {
        let mut visits = 0;
        let search = |segment: &mut Segment| {
            if segment.is_cold() {
                None
            } else {
                segment.neighbour(id, end, removed, &mut visits)
            }
        };
        let found = match end {
            SubjectEnd::First => self.segments.range_mut(index..).find_map(search),
            SubjectEnd::Last => self.segments.range_mut(..=index).rev().find_map(search),
        };

        self.meter.count(visits / VISITS_PER_STEP);
        found.expect("a subject has the messages that it counts")
    }
}
