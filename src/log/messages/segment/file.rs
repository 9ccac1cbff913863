//! The state of a segment's file, and how a compaction changes it. *Hot path.*

use super::Segment;
use crate::format::file_op::FileNumber;
use crate::format::head::{self, PreviousSegment};
use crate::format::record::Salt;
use crate::messages::content::SegmentContent;

/// The state of a segment's file.
#[derive(Debug)]
pub(crate) struct SegmentFile {
    pub(crate) number: FileNumber,
    pub(crate) salt: Salt,
    /// The file is durable up to this offset. 0 if it has no content yet.
    pub(crate) durable: u32,
    /// Records up to this offset have been submitted in batches.
    pub(crate) submitted: u32,
    /// The length for which space is preallocated.
    pub(crate) allocated: u32,
    /// Whether there may be records after `durable` that were never valid, or that have moved
    /// elsewhere.
    pub(crate) has_leftovers: bool,
    /// The later files that record removals of this segment's messages.
    pub(crate) removed_in: Vec<FileNumber>,
    /// The file's length before compaction replaced it. As long as a crash can bring the old file
    /// back, the next segment's header must record this length. The compacted copy does not need
    /// its length recorded. Also set for a file truncated by damage, so that every start detects
    /// what is missing.
    pub(crate) former_length: Option<u32>,
    /// In a compacted file, the bytes of non-message records, which another compaction would keep
    /// too.
    pub(crate) other_bytes: u32,
    /// The preceding segment, if it is missing. The header still names it, so that it can be put
    /// back.
    pub(crate) missing_previous: Option<PreviousSegment>,
}

/// Maps the offsets of messages in a file to their offsets in its compacted copy.
#[derive(Debug, Default)]
pub(crate) struct OffsetMap {
    /// The copied messages, in ascending order.
    moves: Vec<Move>,
    /// The total size of the messages.
    bytes: u32,
}

#[derive(Debug)]
struct Move {
    old: u32,
    new: u32,
}

impl OffsetMap {
    /// Adds the next message.
    pub(crate) fn add(&mut self, old: u32, new: u32, bytes: u32) {
        self.moves.push(Move { old, new });
        self.bytes += bytes;
    }

    /// A message's new offset. `None` if it was not copied.
    pub(crate) fn new_offset(&self, old: u32) -> Option<u32> {
        let index = self.moves.binary_search_by_key(&old, |moved| moved.old);
        index.ok().map(|index| self.moves[index].new)
    }
}

impl SegmentFile {
    pub(crate) fn new(number: FileNumber, salt: Salt) -> SegmentFile {
        SegmentFile {
            number,
            salt,
            durable: 0,
            submitted: head::HEAD_BYTES,
            allocated: 0,
            has_leftovers: false,
            removed_in: Vec::new(),
            former_length: None,
            other_bytes: 0,
            missing_previous: None,
        }
    }
}

impl Segment {
    /// The number of the segment's file, or 0.
    pub(crate) fn number(&self) -> FileNumber {
        self.file.as_ref().map_or(FileNumber(0), |file| file.number)
    }

    /// The offset up to which the segment's file is durable. 0 in a memory log.
    #[inline]
    pub(crate) fn durable(&self) -> u32 {
        self.file.as_ref().map_or(0, |file| file.durable)
    }

    /// Whether the segment must stay open. A batch cannot span segments, and the next segment's
    /// header could not name a file that no batch has created.
    #[inline]
    pub(crate) fn must_stay_open(&self) -> bool {
        let end = self.content.end();
        let file = self.file.as_ref();
        file.is_some_and(|file| {
            end > file.submitted || file.durable == 0 && end == head::HEAD_BYTES
        })
    }

    /// Whether the file may be longer than its records.
    pub(crate) fn has_tail(&self) -> bool {
        let file = self.file.as_ref();
        file.is_some_and(|file| file.has_leftovers || file.allocated > self.content.end())
    }

    /// Marks all records up to `end` as durable in the file. New records follow from there.
    pub(crate) fn set_durable_end(&mut self, end: u32) {
        self.content = SegmentContent::new(end);
        self.entries.shrink_to_fit();
        if let Some(file) = &mut self.file {
            file.durable = end;
            file.submitted = end;
            file.allocated = end;
        }
    }

    /// The bytes that compaction would free. 0 in a memory log.
    pub(crate) fn removed_bytes(&self) -> u32 {
        let Some(file) = &self.file else {
            return 0;
        };
        let overhead_bytes = head::HEAD_BYTES + file.other_bytes;
        let message_bytes = self.content.end().saturating_sub(overhead_bytes);
        message_bytes.saturating_sub(self.alive_bytes)
    }

    /// Records that another compaction would drop `bytes` of non-message records.
    pub(crate) fn discount_other_bytes(&mut self, bytes: u32) {
        if let Some(file) = &mut self.file {
            file.other_bytes = file.other_bytes.saturating_sub(bytes);
        }
    }

    /// Excludes the file from compaction, by counting all its bytes as ones that a compaction would
    /// keep.
    pub(crate) fn exclude_from_compaction(&mut self) {
        if let Some(file) = &mut self.file {
            file.other_bytes = file.durable;
        }
    }

    /// Switches to a compacted copy of length `end`, which has replaced the file.
    pub(crate) fn replace_file(&mut self, copied: &OffsetMap, end: u32) {
        self.index_file = None;
        let mut moves = copied.moves.iter().peekable();
        self.entries.retain_mut(|entry| {
            while moves.next_if(|moved| moved.old < entry.offset).is_some() {}
            if let Some(moved) = moves.next_if(|moved| moved.old == entry.offset) {
                entry.offset = moved.new;
            }
            entry.is_alive()
        });
        self.first_live_index = 0;

        self.content = SegmentContent::new(end);
        if let Some(file) = &mut self.file {
            file.former_length = file.former_length.or(Some(file.durable));
            file.other_bytes = end - head::HEAD_BYTES - copied.bytes;
            file.durable = end;
            file.submitted = end;
            file.allocated = end;
        }
    }
}
