//! Makes a log's changes durable, by emitting file operations and handling their results. *Hot
//! path.*

use super::Log;
use crate::files::checkpointing::CheckpointSource;
use crate::files::end::{UNFLUSHED_END, mark_of};
use crate::files::space::DiskSpace;
use crate::files::writer::BatchKind;
use crate::format::file_op::{FileError, FileOp, FileResult, Ticket};
use crate::format::head::HEAD_BYTES;
use crate::format::record::Record;
use crate::messages::segment::{Segment, SegmentFile};
use crate::replication::MARK_STATE;
use crate::report::Report;
use crate::{Position, Sequence};

/// Durability.
impl Log {
    /// The position after all changes so far.
    #[inline]
    pub fn end(&self) -> Position {
        self.replication
            .as_ref()
            .map_or(Position(self.changes), |own| own.end())
    }

    /// The position after all changes to the files. It differs from `end` only on a replica.
    pub fn changed(&self) -> Position {
        Position(self.changes)
    }

    /// Sets whether changes count as durable once they are in the page cache (`durability:
    /// written`).
    pub fn set_early(&mut self, is_early: bool) {
        if let Some(files) = &mut self.files {
            files.writer.is_early = is_early;
        }
    }

    #[inline]
    pub fn is_early(&self) -> bool {
        self.files.as_ref().is_some_and(|it| it.writer.is_early)
    }

    /// Makes [`Log::end`] durable only once all changes so far are fsynced. This may advance `end`.
    pub fn require_flush(&mut self) {
        match (&mut self.replication, &mut self.files) {
            (Some(own), Some(files))
                if files.writer.is_early || !own.is_committed(own.durable()) =>
            {
                own.require_commit()
            }
            (None, Some(files)) => {
                // If a batch is needed without new changes, count an empty change to force one.
                self.changes += u64::from(files.writer.require_flush(self.changes))
            }
            _ => {}
        }
    }

    /// The position before which a crash loses nothing. A power cut may still lose changes before
    /// it, if the log acknowledges early ([`Log::allows_early_ack`]).
    #[inline]
    pub fn durable(&self) -> Position {
        match (&self.replication, &self.files) {
            (Some(own), _) => own.durable(),
            (None, Some(files)) => Position(files.writer.answered()),
            (None, None) => Position(self.changes),
        }
    }

    /// The local position (see [`Log::local_end`]) up to which changes are durable in this log's
    /// own files.
    #[inline]
    pub fn written(&self) -> Position {
        let files = self.files.as_ref();
        Position(files.map_or(self.changes, |files| files.writer.durable()))
    }

    /// The position at which a message is durable. It must not be exposed before then.
    #[inline]
    pub fn position_of(&self, sequence: Sequence) -> Position {
        if let Some(own) = &self.replication {
            return own.position_of(sequence);
        }
        let Some(files) = &self.files else {
            return self.durable();
        };
        let changes = files.writer.changes_for(sequence, &files.orders);
        changes.map_or_else(|| self.end(), Position)
    }

    /// The bytes of new messages that the log may accept on `disk`.
    #[inline]
    pub fn room_on(&self, disk: &DiskSpace) -> u64 {
        let room = disk.room().saturating_sub(self.files().room_for_copies());
        if self.is_replicated() {
            room.min(disk.room_for_entries())
        } else {
            room
        }
    }

    /// Bytes of changes that are not yet durable. If there are many, the stream applies
    /// backpressure to its publishers.
    pub fn waiting_bytes(&self) -> u64 {
        if let (Some(own), None) = (&self.replication, &self.files) {
            return own.uncommitted_bytes();
        }
        let durable = |file: &SegmentFile| file.durable.max(HEAD_BYTES);
        let waiting = |segment: &Segment| {
            let durable = segment.file.as_ref().map(durable)?;
            Some(u64::from(segment.content.end() - durable)).filter(|bytes| *bytes > 0)
        };
        self.messages.segments.iter().rev().map_while(waiting).sum()
    }

    /// Why the log currently cannot write. Messages appended meanwhile wait in memory.
    pub fn fault(&self) -> Option<FileError> {
        self.files.as_ref()?.writer.fault()
    }

    /// Requests that all changes so far become durable. The owner calls this at the end of any
    /// event loop pass in which something depends on them. Less important changes can wait for a
    /// later flush.
    pub fn flush(&mut self) {
        if let Some(files) = &mut self.files {
            files.writer.flush();
        }
    }

    /// While batches are paused, none starts, so all changes made meanwhile become durable
    /// atomically.
    pub fn hold_back_commit_batches(&mut self, is_held_back: bool) {
        if let Some(files) = &mut self.files {
            files.writer.hold_back(is_held_back);
        }
    }
}

/// File operations and their results.
impl Log {
    /// Appends the file operations that are due to `ops`.
    pub fn take_orders(&mut self, orders: &mut Vec<FileOp>) {
        if self.files.as_ref().is_some_and(|files| files.is_deleted) {
            let is_removed = self.durable() == self.end();
            if let Some(files) = self.files.as_mut().filter(|_| !is_removed) {
                files.remove_stream();
            }
        } else {
            if let Some(files) = &mut self.files {
                files.viewed.update(&self.views);
                let durable = files.writer.durable();
                if files.eraser.needs_batch(durable, &files.orders) {
                    // An erasure needs a further batch. If nothing is pending, count an empty
                    // change to force one.
                    self.changes += u64::from(durable == self.changes);
                    files.writer.flush();
                }
            }
            self.submit();
            if let Some(files) = self.files.as_mut().filter(|files| !files.is_resting) {
                files.erase(&self.messages.segments);
                // After a failed fsync, the tail that would be truncated may hold the only copy of
                // acknowledged messages.
                if !files.writer.has_unsynced_acks() {
                    let segments = &self.messages.segments;
                    files.leftovers.clear(segments, &mut files.orders);
                }
                self.remove_empty_files();
            }
            if let Some(files) = &mut self.files {
                let segments = &self.messages.segments;
                files
                    .end_mark
                    .write(segments, &files.writer, &mut files.orders);
                files.compact(&self.messages, self.segment_bytes_max);
                files.pack(segments);
                files.read_ahead(&mut self.messages);
                files.indexer(&mut self.messages).order_work();
            }
        }
        let before = orders.len();
        if let Some(files) = &mut self.files {
            files.orders.take_due(orders);
        }
        if let Some(own) = &mut self.replication {
            own.hold_uncommitted(orders, before);
        }
    }

    /// Reports the result of a file operation. Operations linked to a failed one must also be
    /// reported, as failed.
    pub fn completed(&mut self, ticket: Ticket, result: FileResult) {
        let files = self.files.as_mut().expect("only a file log submits file operations");
        let messages = &mut self.messages;
        let views = &mut self.views;
        if files.completed(ticket, result, messages, views, self.changes)
            && let Some(own) = &mut self.replication
        {
            own.batch_is_durable();
            files.orders.shrink();
            if own.lead.is_none() {
                files.cache.free_unread(&mut self.messages.segments);
            }
        }
    }

    /// Whether the owner must call `Checkpointer::write` or `Checkpointer::put_off`, and then take
    /// the file operations again. Check this after [`Log::take_orders`].
    #[inline]
    pub fn wants_checkpoint(&self) -> bool {
        self.files.as_deref().is_some_and(|files| {
            let source = CheckpointSource {
                files,
                messages: &self.messages,
                views: &self.views,
                changes: self.changes,
            };
            source.has_work()
        })
    }

    /// Whether the log is waiting for [`Log::retry`].
    pub fn wants_retry(&self) -> bool {
        self.files.as_ref().is_some_and(|files| {
            files.wants_retry()
                || self.views.have_failed_reads()
                || self.messages.segments.is_spent()
        })
    }

    /// Retries failed work, and replaces an open segment that is large but empty. Called
    /// periodically.
    pub fn retry(&mut self) {
        if let Some(files) = &mut self.files {
            files.retry();
            self.views.retry();
            if !files.is_deleted && files.emptied.stays_spent(&self.messages) {
                self.begin_segment();
            }
        }
    }

    /// The damage that was found when the log was opened or read, if any.
    pub fn damage(&self) -> Option<&Report> {
        self.files.as_ref()?.report.as_deref()
    }

    /// Encodes an end mark (the file that records where the log ended) which claims that the log
    /// had `count` more messages. Unless `is_damage`, the next open reports no damage, and finds
    /// [`crate::PENDING_LOSS_STATE`] instead.
    pub fn end_mark_beyond(&self, count: u64, is_damage: bool) -> Option<Vec<u8>> {
        let stream = self.files.as_ref()?.orders.directory.number;
        let messages = &self.messages;
        let end = (messages.next + count, messages.last_time);
        let mut mark = mark_of(stream, &messages.segments, end)?;
        if !is_damage {
            mark.salt = UNFLUSHED_END;
        }
        Some(mark.to_bytes())
    }

    /// Deletes the stream and all its files. The log may be dropped only once [`Log::durable`] has
    /// reached [`Log::end`], after which no restart brings the stream back.
    pub fn delete(&mut self) {
        self.end_replication();
        self.changes += 1;
        if let Some(files) = &mut self.files {
            files.is_deleted = true;
            files.writer.forget_fault();
        }
    }

    /// Makes [`Log::delete`] move the files aside for an operator instead of removing them.
    pub fn keep_files(&mut self) {
        if let Some(files) = &mut self.files {
            files.is_set_aside = true;
        }
    }

    /// Starts a batch, if one is requested and can start now.
    pub(crate) fn submit(&mut self) {
        if self
            .replication
            .as_ref()
            .is_some_and(|own| own.has_open_changes())
        {
            return;
        }
        let first = self.first_kept();
        let Some(files) = &mut self.files else {
            return;
        };
        let is_cutting = files.checkpoints.is_cutting;
        let writer = &mut files.writer;
        let Some(kind) = writer.next_batch(self.changes, is_cutting, &self.messages, &files.orders)
        else {
            return;
        };
        if let Some(value) = &self.replication.as_mut().map(|own| own.submit_mark()) {
            let name = MARK_STATE;
            self.write_state(&Record::PutState { name, value });
        }
        let files = self.files.as_mut().expect("the log uses file storage");
        let removed = files.writer.begin(kind, self.changes, first);
        if cfg!(debug_assertions) {
            self.messages.check_invariants();
            files.index.check_invariants(&self.messages.segments);
        }
        let is_done = |last: &Segment| {
            last.content.end() as usize > self.closing_bytes()
                || last.is_worn(self.segment_bytes_max)
        };
        if kind == BatchKind::Synced && self.messages.segments.back().is_some_and(is_done) {
            // Otherwise, batches with only removals and skipped sequences would grow the segment
            // forever.
            self.open_segment(0);
        }
        let files = self.files.as_mut().expect("the log uses file storage");
        files.write_batch(kind, &mut self.messages, first, &removed);
    }
}
