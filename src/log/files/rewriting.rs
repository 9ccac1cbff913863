//! Keeps the erasure, compaction and compression of closed segments from interfering with each
//! other. *Control path.*
//!
//! Invariant: neither compaction nor compression starts on a file that other work will still
//! change, or that a view (a point-in-time reader) needs.

use super::Files;
use super::compaction::{AfterSlice, CompactionOp, Compactor};
use super::erasing::Eraser;
use super::leftovers::Leftovers;
use super::requests::{FileOpQueue, Purpose};
use super::views::{FilesInViews, Views};
use crate::format::file_op::{FileNumber, FileResult};
use crate::messages::Messages;
use crate::messages::segment::Segment;
use crate::messages::segments::Segments;

/// The components that may still need a closed segment's file.
#[derive(Clone, Copy)]
struct FileUsers<'a> {
    leftovers: &'a Leftovers,
    eraser: &'a Eraser,
    files_in_views: &'a FilesInViews,
    requests: &'a FileOpQueue,
}

impl FileUsers<'_> {
    /// Whether no other work is pending on a closed segment's file.
    fn is_settled(self, segment: &Segment) -> bool {
        segment.file.as_ref().is_some_and(|file| {
            file.durable == segment.content.end()
                && !self.leftovers.has_tail(file.number)
                && !self.eraser.has_any_in(file.number, self.requests)
                && !self.files_in_views.contains(file.number)
        })
    }
}

impl Files {
    /// Borrows the compactor together with the components that it must wait for.
    fn compactor_and_users(&mut self) -> (&mut Compactor, FileUsers<'_>) {
        let users = FileUsers {
            leftovers: &self.leftovers,
            eraser: &self.eraser,
            files_in_views: &self.files_in_views,
            requests: &self.requests,
        };
        (&mut self.compactor, users)
    }

    /// Submits the erasures that are due.
    pub(crate) fn erase(&mut self, segments: &Segments) {
        let is_busy = |file: FileNumber| {
            self.compactor.is_working_on(file) || self.files_in_views.contains(file)
        };
        let durable_changes = self.writer.durable();
        self.eraser
            .submit_due(segments, durable_changes, is_busy, &mut self.requests);
    }

    /// Continues the current compaction, or starts one.
    pub(crate) fn compact(&mut self, messages: &Messages, bytes_max: usize) {
        let durable_changes = self.writer.durable();
        let views = &self.files_in_views;
        let leftovers = &mut self.leftovers;
        let requests = &mut self.requests;
        let may_start = self
            .compactor
            .advance(durable_changes, views, leftovers, requests);
        if !may_start {
            return;
        }

        let segments = &messages.segments;
        let is_checkpoint_pending = self.checkpoints.is_pending();
        let (compactor, users) = self.compactor_and_users();
        let chosen = compactor.choose(segments, bytes_max, is_checkpoint_pending, |segment| {
            users.is_settled(segment)
        });
        if let Some(index) = chosen {
            let requests = &mut self.requests;
            self.compactor
                .start(messages, index, bytes_max, &mut self.names, requests);
        }
    }

    /// Handles a completed compaction operation. `changes` is the log's change count.
    pub(super) fn handle_compaction_result(
        &mut self,
        messages: &mut Messages,
        views: &mut Views,
        op: CompactionOp,
        result: FileResult,
        changes: u64,
    ) {
        let first_seq = messages.segments.first_from(0).unwrap_or(messages.next);
        let compactor = &mut self.compactor;
        let file = compactor
            .current_file()
            .expect("a compaction is in progress");
        let Some(segment) = messages.segments.by_file_mut(file) else {
            return compactor.abort(&mut self.leftovers);
        };

        match (op, result) {
            (CompactionOp::Slice, Ok(slice)) => {
                match compactor.finish_slice(segment, &slice, &self.states, changes, first_seq) {
                    AfterSlice::Submit(ops) => self.requests.add(Purpose::Compact(op), ops),
                    AfterSlice::Wait => {}
                    AfterSlice::Abort => compactor.abort(&mut self.leftovers),
                }
            }
            (CompactionOp::Slice | CompactionOp::Replace, Err(_)) => {
                compactor.abort_and_back_off(&mut self.leftovers);
            }
            (CompactionOp::Replace, Ok(_)) => {
                let copied = compactor.finish_replacing(segment, &mut self.states);
                self.eraser.handle_file_replaced(file, &copied);
                views.handle_file_replaced(file, &copied);
                self.cache.remove_files(|number| number == file);
                self.index.queue_write(file);
                self.compressor.requeue(file);
                self.index.update_totals(segment);
            }
            (CompactionOp::SyncDirectory, Ok(_)) => compactor.finish(segment),
            (CompactionOp::SyncDirectory, Err(_)) => compactor.back_off(),
        }
    }

    /// Starts compressing the next closed segment, if one is due.
    #[inline]
    pub(crate) fn compress(&mut self, segments: &Segments) {
        if !self.compressor.is_enabled || self.end_mark.is_stopping || self.checkpoints.is_pending()
        {
            return;
        }
        let Some(segment) = self.compressor.next_due(segments) else {
            return;
        };

        let (compactor, users) = self.compactor_and_users();
        if users.is_settled(segment) && compactor.can_compress(segment.content.end()) {
            self.compressor
                .start(segment.number(), &mut self.compactor, &mut self.requests);
        }
    }
}
