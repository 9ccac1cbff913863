//! Handles index files while a log is being opened. *Control path.*
//!
//! A removal recorded after the checkpoint may need index entries that are on disk, and opening
//! waits for them. If there is no usable checkpoint, all segments are read. Their index files are
//! written and their entries evicted along the way, so that memory does not grow with the number of
//! messages. Entries that a removal has reloaded stay in memory. Otherwise each segment could cause
//! all others to be reread.

use super::{LogOpener, OpenStep};
use crate::format::file_op::{FileError, FileNumber, FileResult, Ticket};
use std::collections::BTreeSet;

#[derive(Debug, Default)]
pub(super) struct IndexProgress {
    /// The index operations that the log itself has submitted, and that are in flight.
    in_flight: BTreeSet<Ticket>,
    /// Segments up to this one have been considered for eviction.
    evicted_up_to: FileNumber,
    is_eager: bool,
}

/// Number of newest segments that stay in memory, since most removals concern their messages.
const RESIDENT_SEGMENTS: usize = 8;

/// With fewer messages per subject than this, eviction frees little, and the log may be a KV
/// bucket.
const MESSAGES_PER_SUBJECT_MIN: u64 = 4;

impl IndexProgress {
    /// Returns fresh state for an opening that starts over.
    pub(super) fn fresh(&self) -> IndexProgress {
        IndexProgress {
            is_eager: self.is_eager,
            ..IndexProgress::default()
        }
    }
}

impl LogOpener {
    /// For tests: evicts each segment as soon as it has been read.
    pub fn evicting_eagerly(mut self) -> LogOpener {
        self.index_progress.is_eager = true;
        self
    }

    /// Evicts older segments after a segment has been read completely.
    pub(super) fn evict_older(&mut self) {
        let Some(log) = &mut self.log else {
            return;
        };
        let progress = &mut self.index_progress;
        let is_worthwhile = self.checkpoint_bytes.is_none()
            && log.messages.len() > MESSAGES_PER_SUBJECT_MIN * log.messages.subjects.len() as u64;
        let resident_segments = match (progress.is_eager, is_worthwhile) {
            (true, _) => 1,
            (false, true) => RESIDENT_SEGMENTS,
            (false, false) => return,
        };
        if progress.is_eager {
            log.cache().evict_eagerly();
        }

        let files = log.files.as_mut().expect("the log uses file storage");
        let segments = &log.messages.segments;
        let start = segments.partition_point(|segment| segment.number() <= progress.evicted_up_to);
        for index in start..segments.len().saturating_sub(resident_segments) {
            progress.evicted_up_to = segments[index].number();
            files.index.evict_soon(&segments[index]);
        }
    }

    /// Emits the log's index operations. Returns `None` if opening can continue.
    pub(super) fn poll_index_ops(&mut self) -> Option<OpenStep> {
        if !self.index_progress.in_flight.is_empty() {
            return Some(OpenStep::Waiting);
        }
        let log = self.log.as_mut()?;
        if log.files().has_unreadable_index() {
            return Some(OpenStep::Failed(FileError::Failed));
        }
        // A message that was erased after the checkpoint has left no subject in its segment, so the
        // checkpoint's counts cannot be corrected.
        if log.messages.cold.has_unknown_subjects && self.checkpoint_bytes.is_some() {
            return Some(self.restart_without_checkpoint());
        }

        // The log and the opener draw their tickets from one counter.
        let files = log.files.as_mut()?;
        files.requests.set_next_ticket(self.next_ticket);
        files.indexer(&mut log.messages).submit_due();
        files.requests.take_unsubmitted(&mut self.requests);
        self.next_ticket += self.requests.len() as u64;

        let tickets = self.requests.iter().map(|request| request.ticket);
        self.index_progress.in_flight.extend(tickets);
        (!self.requests.is_empty()).then_some(OpenStep::More)
    }

    /// Forwards a result to the log, if the operation was the log's.
    pub(super) fn handle_index_completion(&mut self, ticket: Ticket, result: &FileResult) {
        if self.index_progress.in_flight.remove(&ticket) {
            self.expect_log().handle_completion(ticket, result.clone());
        }
    }
}
