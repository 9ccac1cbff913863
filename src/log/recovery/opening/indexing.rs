//! Handles index files while a log is being opened. *Control path.*
//!
//! A removal recorded after the checkpoint may need index entries that are on disk, and opening
//! waits for them. If there is no usable checkpoint, all segments are read. Their index files are
//! written and their entries evicted along the way, so that memory does not grow with the number of
//! messages. Entries that a removal has reloaded stay in memory. Otherwise each segment could cause
//! all others to be reread.

use super::{Opening, Step};
use crate::format::file_op::{FileError, FileNumber, FileResult, Ticket};
use std::collections::BTreeSet;

#[derive(Debug, Default)]
pub(super) struct IndexProgress {
    /// The index operations that the log itself has submitted, and that are in flight.
    out: BTreeSet<Ticket>,
    /// Segments up to this one have been considered for eviction.
    evicted: FileNumber,
    is_eager: bool,
}

/// Number of newest segments that stay in memory, since most removals concern their messages.
const SEGMENTS_KEPT: usize = 8;

/// With fewer messages per subject than this, eviction frees little, and the log may be a KV
/// bucket.
const MESSAGES_PER_SUBJECT_MIN: u64 = 4;

impl IndexProgress {
    /// Returns fresh state for an opening that starts over.
    pub(super) fn renewed(&self) -> IndexProgress {
        IndexProgress {
            is_eager: self.is_eager,
            ..IndexProgress::default()
        }
    }
}

impl Opening {
    /// For tests: evicts each segment as soon as it has been read.
    pub fn evicting_eagerly(mut self) -> Opening {
        self.indexer.is_eager = true;
        self
    }

    /// Evicts older segments after a segment has been read completely.
    pub(super) fn evict_older(&mut self) {
        let (Some(log), indexer) = (&mut self.log, &mut self.indexer) else {
            return;
        };
        let is_worth = self.resumed_bytes.is_none()
            && log.messages.len() > MESSAGES_PER_SUBJECT_MIN * log.messages.subjects.len() as u64;
        let kept = match (indexer.is_eager, is_worth) {
            (true, _) => 1,
            (false, true) => SEGMENTS_KEPT,
            (false, false) => return,
        };
        if indexer.is_eager {
            log.cache().evict_eagerly();
        }
        let is_done = |number| number <= indexer.evicted;
        let start = log
            .messages
            .segments
            .partition_point(|one| is_done(one.number()));
        for index in start..log.messages.segments.len().saturating_sub(kept) {
            indexer.evicted = log.messages.segments[index].number();
            let files = log.files.as_mut().expect("the log uses file storage");
            files.index.evict_soon(&log.messages.segments[index]);
        }
    }

    /// Emits the log's index operations. Returns `None` if opening can continue.
    pub(super) fn work_on_index(&mut self) -> Option<Step> {
        if !self.indexer.out.is_empty() {
            return Some(Step::Waiting);
        }
        let log = self.log.as_mut()?;
        if log.files().index_has_failed() {
            return Some(Step::Failed(FileError::Failed));
        }
        // A message that was erased after the checkpoint has left no subject in its segment, so the
        // checkpoint's counts cannot be corrected.
        if log.messages.cold.has_guessed && self.resumed_bytes.is_some() {
            return Some(self.start_over());
        }
        log.files.as_mut()?.orders.set_next_ticket(self.next_ticket);
        log.files.as_mut()?.indexer(&mut log.messages).order_work();
        log.files.as_mut()?.orders.take_due(&mut self.orders);
        self.next_ticket += self.orders.len() as u64;
        let tickets = self.orders.iter().map(|order| order.ticket);
        self.indexer.out.extend(tickets);
        (!self.orders.is_empty()).then_some(Step::More)
    }

    /// Forwards a result to the log, if the operation was the log's.
    pub(super) fn index_work_completed(&mut self, ticket: Ticket, result: &FileResult) {
        if self.indexer.out.remove(&ticket) {
            let log = self.log.as_mut().expect("the log that submitted the operation exists");
            log.completed(ticket, result.clone());
        }
    }
}
