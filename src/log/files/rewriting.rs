//! Keeps the erasure, compaction and compression of closed segments from interfering with each
//! other. *Control path.*
//!
//! Invariant: neither compaction nor compression starts on a file that other work will still
//! change, or that a view (a point-in-time reader) needs.

use super::Files;
use super::compaction::{AfterSlice, Compactor, Copying};
use super::erasing::Eraser;
use super::leftovers::Leftovers;
use super::orders::{FileOpQueue, Purpose};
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
    viewed: &'a FilesInViews,
    orders: &'a FileOpQueue,
}

impl FileUsers<'_> {
    /// Whether no other work is pending on a closed segment's file.
    fn is_settled(self, segment: &Segment) -> bool {
        segment.file.as_ref().is_some_and(|file| {
            file.durable == segment.content.end()
                && !self.leftovers.has_tail(file.number)
                && !self.eraser.has_any_in(file.number, self.orders)
                && !self.viewed.has(file.number)
        })
    }
}

impl Files {
    /// Borrows the compactor together with the components that it must wait for.
    fn compactor_and_users(&mut self) -> (&mut Compactor, FileUsers<'_>) {
        let users = FileUsers {
            leftovers: &self.leftovers,
            eraser: &self.eraser,
            viewed: &self.viewed,
            orders: &self.orders,
        };
        (&mut self.compactor, users)
    }

    /// Submits the erasures that are due.
    pub(crate) fn erase(&mut self, segments: &Segments) {
        let is_busy = |file: FileNumber| self.compactor.has(file) || self.viewed.has(file);
        let durable = self.writer.durable();
        self.eraser
            .order(segments, durable, is_busy, &mut self.orders);
    }

    /// Continues the current compaction, or starts one.
    pub(crate) fn compact(&mut self, messages: &Messages, bytes_max: usize) {
        let durable = self.writer.durable();
        let leftovers = &mut self.leftovers;
        if !self
            .compactor
            .advance(durable, &self.viewed, leftovers, &mut self.orders)
        {
            return;
        }
        let is_pending = self.checkpoints.is_pending();
        let (compactor, users) = self.compactor_and_users();
        let is_settled = |segment: &Segment| users.is_settled(segment);
        if let Some(index) = compactor.choose(&messages.segments, bytes_max, is_pending, is_settled)
        {
            let names = &mut self.names;
            let orders = &mut self.orders;
            self.compactor
                .begin(messages, index, bytes_max, names, orders);
        }
    }

    /// Handles a completed compaction operation. `changes` is the log's change count.
    pub(super) fn finish_copying(
        &mut self,
        messages: &mut Messages,
        views: &mut Views,
        part: Copying,
        result: FileResult,
        changes: u64,
    ) {
        let first = messages.segments.first_from(0).unwrap_or(messages.next);
        let compactor = &mut self.compactor;
        let file = compactor.copied_file().expect("a compaction is in progress");
        let Some(index) = messages.segments.with_file(file) else {
            // The segment is gone. `false`: this is not a failure, so there is no backoff.
            return compactor.give_up(false, &mut self.leftovers);
        };
        let segment = &mut messages.segments[index];
        match (part, result) {
            (Copying::Slice, Ok(slice)) => {
                match compactor.finish_slice(segment, &slice, &self.states, changes, first) {
                    AfterSlice::Order(works) => {
                        self.orders.add(Purpose::Copy(Copying::Slice), works)
                    }
                    AfterSlice::Wait => {}
                    AfterSlice::GiveUp => compactor.give_up(false, &mut self.leftovers),
                }
            }
            (Copying::Slice | Copying::Replace, Err(_)) => {
                compactor.give_up(true, &mut self.leftovers)
            }
            (Copying::Replace, Ok(_)) => {
                let copied = compactor.finish_replacing(segment, &mut self.states);
                self.eraser.file_is_replaced(file, &copied);
                views.file_is_replaced(file, &copied);
                self.cache.forget(|number| number == file);
                self.index.write_later(file);
                self.packer.requeue(file);
                self.index.recount(segment);
            }
            (Copying::SyncNames, Ok(_)) => compactor.finish(segment),
            (Copying::SyncNames, Err(_)) => compactor.rest(),
        }
    }

    /// Starts compressing the next closed segment, if one is due.
    #[inline]
    pub(crate) fn pack(&mut self, segments: &Segments) {
        if !self.packer.is_on || self.end_mark.is_wanted || self.checkpoints.is_pending() {
            return;
        }
        let Some(segment) = self.packer.next_due(segments) else {
            return;
        };
        let (compactor, users) = self.compactor_and_users();
        if users.is_settled(segment) && compactor.can_pack(segment.content.end()) {
            self.packer
                .begin(segment.number(), &mut self.compactor, &mut self.orders);
        }
    }
}
