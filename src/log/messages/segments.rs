//! A log's segments, ordered by sequence and by file number. There is always at least one, and the
//! last is open for new messages. *Hot path.*

use super::segment::{Segment, SegmentFile};
use crate::Sequence;
use crate::format::file_op::{FileNumber, FilePosition, FileRange};
use crate::format::head::PreviousSegment;
use crate::format::record;
use std::cell::Cell;
use std::collections::VecDeque;
use std::ops::{Deref, DerefMut, RangeInclusive};

#[derive(Debug)]
pub(crate) struct Segments {
    deque: VecDeque<Segment>,
    /// No message precedes this sequence. It lets searches skip the many empty segments that await
    /// removal after a purge.
    empty_before: Cell<Sequence>,
    /// The index last found by sequence. Readers stay in one segment for a long time.
    last_found: Cell<usize>,
}

impl Segments {
    pub(crate) fn new(open: Segment) -> Segments {
        Segments {
            deque: VecDeque::from([open]),
            empty_before: Cell::new(0),
            last_found: Cell::new(0),
        }
    }

    /// The segment that new records are appended to.
    #[inline]
    pub(crate) fn open(&self) -> &Segment {
        self.back().expect("a log always has an open segment")
    }

    #[inline]
    pub(crate) fn open_mut(&mut self) -> &mut Segment {
        self.back_mut().expect("a log always has an open segment")
    }

    /// The index of the first segment that has messages.
    #[inline]
    pub(crate) fn oldest_index(&self) -> Option<usize> {
        if self.front()?.alive() > 0 {
            return Some(0);
        }

        let start = self.nearest_index(self.empty_before.get());
        let index = (start..self.len()).find(|index| self[*index].alive() > 0)?;
        self.empty_before.set(self[index].base);
        Some(index)
    }

    /// The segments that may have messages at or after `from`.
    #[inline]
    pub(crate) fn iter_from(&self, from: Sequence) -> impl Iterator<Item = &Segment> {
        self.range(self.nearest_index(from.max(self.empty_before.get()))..)
    }

    /// The first message at or after `from`.
    pub(crate) fn first_from(&self, from: Sequence) -> Option<Sequence> {
        self.iter_from(from)
            .find_map(|segment| segment.first_from(from))
    }

    /// The index of the segment whose range contains `sequence`, or else 0.
    pub(crate) fn nearest_index(&self, sequence: Sequence) -> usize {
        self.index_of(sequence).unwrap_or(0)
    }

    /// The index of the segment whose range contains `sequence`. `None` if it precedes all
    /// segments.
    #[inline]
    pub(crate) fn index_of(&self, sequence: Sequence) -> Option<usize> {
        let last = self.len().checked_sub(1)?;
        if self[last].base <= sequence {
            return Some(last);
        }

        let hint = self.last_found.get();
        if hint < last && (self[hint].base..self[hint + 1].base).contains(&sequence) {
            return Some(hint);
        }

        let end = self.partition_point(|segment| segment.base <= sequence);
        let index = end.checked_sub(1)?;
        self.last_found.set(index);
        Some(index)
    }

    pub(crate) fn index_of_file(&self, number: FileNumber) -> Option<usize> {
        let index = self.partition_point(|segment| segment.number() < number);
        (self.get(index)?.number() == number).then_some(index)
    }

    /// The segment whose range contains `sequence`.
    #[inline]
    pub(crate) fn by_sequence(&self, sequence: Sequence) -> Option<&Segment> {
        Some(&self[self.index_of(sequence)?])
    }

    pub(crate) fn by_file(&self, number: FileNumber) -> Option<&Segment> {
        Some(&self[self.index_of_file(number)?])
    }

    pub(crate) fn by_file_mut(&mut self, number: FileNumber) -> Option<&mut Segment> {
        let index = self.index_of_file(number)?;
        Some(&mut self[index])
    }

    pub(crate) fn file_mut(&mut self, number: FileNumber) -> Option<&mut SegmentFile> {
        self.by_file_mut(number)?.file.as_mut()
    }

    /// Describes the segment before `index`, in the form in which the header of the segment at
    /// `index` records it.
    pub(crate) fn previous_of(&self, index: usize) -> Option<PreviousSegment> {
        let file_at_index = self.get(index).and_then(|segment| segment.file.as_ref());
        if let Some(missing) = file_at_index.and_then(|file| file.missing_previous) {
            return Some(missing);
        }

        let file = self.get(index.checked_sub(1)?)?.file.as_ref()?;
        Some(PreviousSegment {
            number: file.number,
            length: file.former_length.unwrap_or(file.durable),
            salt: file.salt,
        })
    }

    /// Marks each earlier segment that overlaps `removed` as having removal records in the last
    /// segment's file.
    pub(crate) fn record_removal_location(&mut self, removed: &[RangeInclusive<Sequence>]) {
        let last = self.len() - 1;
        let number = self[last].number();
        for range in removed {
            let first = self.nearest_index(*range.start());
            for segment in self.range_mut(first.min(last)..last) {
                if segment.base > *range.end() {
                    break;
                }
                if let Some(file) = &mut segment.file
                    && file.removed_in.last() != Some(&number)
                {
                    file.removed_in.push(number);
                }
            }
        }
    }

    /// The total length of all segments.
    pub(crate) fn bytes(&self) -> u64 {
        let ends = self.iter().map(|segment| segment.content.end());
        ends.map(u64::from).sum()
    }

    /// The newest file with a durable batch, and its durable length.
    pub(crate) fn durable_end(&self) -> FilePosition {
        let newest = self.iter().rfind(|segment| segment.durable() > 0);
        newest.map_or_default(|segment| FilePosition {
            file: segment.number(),
            offset: segment.durable(),
        })
    }

    /// The file and byte range of a message's record, in a file log.
    pub(crate) fn location_of(&self, sequence: Sequence) -> Option<FileRange> {
        let segment = self.by_sequence(sequence)?;
        let entry = segment.entry(sequence).filter(|entry| !entry.is_lost())?;
        Some(FileRange {
            file: segment.file.as_ref()?.number,
            range: entry.offset..entry.offset + record::length(entry.record_bytes()),
        })
    }
}

impl Deref for Segments {
    type Target = VecDeque<Segment>;

    fn deref(&self) -> &VecDeque<Segment> {
        &self.deque
    }
}

impl DerefMut for Segments {
    fn deref_mut(&mut self) -> &mut VecDeque<Segment> {
        &mut self.deque
    }
}
