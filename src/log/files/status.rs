//! Reports the status of a log's files to its owner, the stream. *Both paths.*

use super::Files;
use crate::Sequence;
use crate::format::file_op::{FileNumber, StreamDirectory};
use crate::messages::segment::Segment;
use crate::messages::segments::Segments;
use std::sync::Arc;

/// The status of a log's files. A memory log has nothing to report.
#[derive(Clone, Copy, Debug)]
pub struct FileStatus<'a> {
    pub(crate) files: Option<&'a Files>,
    pub(crate) segments: &'a Segments,
}

impl FileStatus<'_> {
    /// The stream's directory, or `None` for a memory log.
    pub fn directory(self) -> Option<Arc<StreamDirectory>> {
        Some(Arc::clone(&self.files?.requests.directory))
    }

    /// Whether the last commit batch is acknowledged as soon as it is in the page cache.
    pub fn is_batch_acked_early(self) -> bool {
        self.files
            .is_some_and(|files| files.writer.is_batch_acked_early)
    }

    /// Whether a commit batch was acknowledged but not yet fsynced.
    pub fn has_unsynced_acks(self) -> bool {
        self.files
            .is_some_and(|files| files.writer.has_unsynced_acks())
    }

    pub fn has_batch_in_flight(self) -> bool {
        self.files
            .is_some_and(|files| files.requests.batch().is_some())
    }

    /// Whether this message cannot be read for now: its reads have failed too often, or it is
    /// damaged and its repair is stalled.
    pub fn is_unreadable(self, sequence: Sequence) -> bool {
        let Some(files) = self.files else {
            return false;
        };
        if files.holes.is_stalled && files.reads.is_damaged(sequence) {
            return true;
        }
        if !self.has_failed_reads() {
            return false;
        }

        let Some(segment) = self.segments.by_sequence(sequence) else {
            return false;
        };
        let number = segment.number();
        let entry = segment.entry(sequence);
        entry.is_some_and(|entry| files.reads.attempts_exhausted(number, entry.offset))
            || files.index.is_unreadable(number) && segment.contains(sequence)
    }

    /// Whether a read has found this message damaged.
    pub fn is_damaged(self, sequence: Sequence) -> bool {
        self.files
            .is_some_and(|files| files.reads.is_damaged(sequence))
    }

    /// Whether any read has failed since the last `Log::retry`.
    pub fn has_failed_reads(self) -> bool {
        self.files
            .is_some_and(|files| files.reads.has_failures() || files.index.has_failed_reads())
    }

    /// Whether any needed index entries are currently unreadable.
    pub fn has_unreadable_index(self) -> bool {
        self.files.is_some_and(|files| files.index.has_unreadable())
    }

    /// Whether the next start would find damage again.
    pub fn has_persistent_damage(self) -> bool {
        self.files.is_some_and(Files::has_persistent_damage)
    }

    /// Whether any removed messages still have to be overwritten.
    pub fn has_erasures(self) -> bool {
        self.files
            .is_some_and(|files| files.eraser.has_any_up_to(u64::MAX, &files.requests))
    }

    /// Whether any closed file has no messages.
    pub fn has_empty_files(self) -> bool {
        let open = self.segments.back().map_or(FileNumber(0), Segment::number);
        self.files
            .is_some_and(|files| files.empty_files.newest_before(open).is_some())
    }

    /// The disk space that new messages must leave free, so that compaction can reclaim more.
    #[inline]
    pub fn compaction_reserve(self) -> u64 {
        self.files
            .map_or(0, |files| files.compactor.reserved_bytes())
    }

    /// The memory used by cached records and entries, including in-flight reads.
    pub fn cache_bytes(self) -> u64 {
        let (Some(files), Some(open)) = (self.files, self.segments.back()) else {
            return 0;
        };
        files.index.cached_bytes
            + files.cache.bytes_with_reads(&files.requests)
            + open.content.tail_capacity() as u64
    }

    /// The memory used by the state values that the log keeps for checkpoints.
    pub fn states_bytes(self) -> u64 {
        self.files
            .map_or(0, |files| files.checkpoints.state_values.bytes())
    }

    /// The number of states with the IDs of removed messages, and their share of `states_bytes`.
    pub fn removed_ids(self) -> (usize, u64) {
        self.files
            .map_or((0, 0), |files| files.checkpoints.state_values.removed_ids())
    }
}
