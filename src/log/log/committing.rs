//! Makes a log's changes durable, by emitting file operations and handling their results. *Hot
//! path.*

use super::Log;
use crate::files::checkpointing::CheckpointSource;
use crate::files::end::{UNSYNCED_END, build_mark};
use crate::files::space::DiskSpace;
use crate::files::writer::BatchKind;
use crate::format::file_op::{FileError, FileOp, FileResult, Ticket};
use crate::format::head::HEAD_BYTES;
use crate::format::record::Record;
use crate::replication::{APPLIED_STATE, Replication};
use crate::report::DamageReport;
use crate::{Position, Sequence};

/// Durability.
impl Log {
    /// The position after all changes so far.
    #[inline]
    pub fn end(&self) -> Position {
        self.replication
            .as_ref()
            .map_or(Position(self.changes), |replication| replication.end())
    }

    /// The position after all changes to the files. It differs from `end` only on a replica.
    pub fn local_end(&self) -> Position {
        Position(self.changes)
    }

    /// Sets whether changes count as durable once they are in the page cache (`durability:
    /// written`).
    pub fn set_early_ack(&mut self, allows_early_ack: bool) {
        if let Some(files) = &mut self.files {
            files.writer.allows_early_ack = allows_early_ack;
        }
    }

    #[inline]
    pub fn allows_early_ack(&self) -> bool {
        self.files
            .as_ref()
            .is_some_and(|files| files.writer.allows_early_ack)
    }

    /// Makes [`Log::end`] durable only once all changes so far are fsynced. This may advance `end`.
    pub fn require_sync(&mut self) {
        let Some(files) = &mut self.files else {
            return;
        };

        if let Some(replication) = &mut self.replication {
            if files.writer.allows_early_ack || !replication.is_committed(replication.durable()) {
                replication.require_commit();
            }
        } else if files.writer.require_sync(self.changes) {
            // A batch is needed without new changes, so count an empty change to force one.
            self.changes += 1;
        }
    }

    /// The position before which a crash loses nothing. A power cut may still lose changes before
    /// it, if the log acknowledges early ([`Log::allows_early_ack`]).
    #[inline]
    pub fn durable(&self) -> Position {
        match (&self.replication, &self.files) {
            (Some(replication), _) => replication.durable(),
            (None, Some(files)) => Position(files.writer.acked()),
            (None, None) => Position(self.changes),
        }
    }

    /// The local position (see [`Log::local_end`]) up to which changes are durable in this log's
    /// own files.
    #[inline]
    pub fn local_durable(&self) -> Position {
        let files = self.files.as_ref();
        Position(files.map_or(self.changes, |files| files.writer.durable()))
    }

    /// The position at which a message is durable. It must not be exposed before then.
    #[inline]
    pub fn position_of(&self, sequence: Sequence) -> Position {
        if let Some(replication) = &self.replication {
            return replication.position_of(sequence);
        }
        let Some(files) = &self.files else {
            return self.durable();
        };
        let changes = files.writer.changes_for(sequence, &files.requests);
        changes.map_or_else(|| self.end(), Position)
    }

    /// The bytes of new messages that the log may accept on `disk`.
    #[inline]
    pub fn available_space(&self, disk: &DiskSpace) -> u64 {
        let available = disk
            .available()
            .saturating_sub(self.files().compaction_reserve());
        if self.is_replicated() {
            available.min(disk.available_for_entries())
        } else {
            available
        }
    }

    /// Bytes of changes that are not yet durable. If there are many, the stream applies
    /// backpressure to its publishers.
    pub fn pending_bytes(&self) -> u64 {
        if let (Some(replication), None) = (&self.replication, &self.files) {
            return replication.uncommitted_bytes();
        }

        let pending = self.messages.segments.iter().rev().map_while(|segment| {
            let durable = segment.file.as_ref()?.durable.max(HEAD_BYTES);
            let bytes = segment.content.end() - durable;
            (bytes > 0).then_some(u64::from(bytes))
        });
        pending.sum()
    }

    /// Why the log currently cannot write. Messages appended meanwhile wait in memory.
    pub fn write_error(&self) -> Option<FileError> {
        self.files.as_ref()?.writer.error()
    }

    /// Requests that all changes so far become durable. The owner calls this at the end of any
    /// event loop pass in which something depends on them. Less important changes can wait for a
    /// later flush.
    pub fn flush(&mut self) {
        if let Some(files) = &mut self.files {
            files.writer.request_flush();
        }
    }

    /// While batches are paused, none starts, so all changes made meanwhile become durable
    /// atomically.
    pub fn pause_commit_batches(&mut self, is_paused: bool) {
        if let Some(files) = &mut self.files {
            files.writer.set_paused(is_paused);
        }
    }
}

/// File operations and their results.
impl Log {
    /// Appends the file operations that are due to `ops`.
    pub fn take_requests(&mut self, ops: &mut Vec<FileOp>) {
        if self.files.as_ref().is_some_and(|files| files.is_deleted) {
            if self.durable() != self.end()
                && let Some(files) = &mut self.files
            {
                files.remove_stream();
            }
        } else {
            if let Some(files) = &mut self.files {
                files.files_in_views.update(&self.views);
            }
            self.request_batch_for_erasure();
            self.submit_batch();
            self.submit_removals();
            self.submit_background_work();
        }

        let first_new = ops.len();
        if let Some(files) = &mut self.files {
            files.requests.take_unsubmitted(ops);
        }

        if let Some(replication) = &mut self.replication {
            replication.hold_uncommitted(ops, first_new);
        } else {
            // A replica needs no such mark, because its Raft log shows how far it had come.
            for op in &mut ops[first_new..] {
                op.marks_progress = op.is_append;
            }
        }
    }

    /// Requests a further batch if an erasure needs one.
    fn request_batch_for_erasure(&mut self) {
        let Some(files) = &mut self.files else {
            return;
        };

        let durable = files.writer.durable();
        if files.eraser.needs_batch(durable, &files.requests) {
            // If nothing is pending, count an empty change to force a batch.
            self.changes += u64::from(durable == self.changes);
            files.writer.request_flush();
        }
    }

    /// Submits the operations that destroy data: erasures, the cleanup of leftovers, and the
    /// removal of empty files.
    fn submit_removals(&mut self) {
        let Some(files) = self.files.as_mut().filter(|files| !files.is_backing_off) else {
            return;
        };
        let segments = &self.messages.segments;
        files.erase(segments);

        // After a failed fsync, the tail that would be truncated may hold the only copy of
        // acknowledged messages.
        if !files.writer.has_unsynced_acks() {
            files
                .leftovers
                .submit_cleanup(segments, &mut files.requests);
        }
        self.remove_empty_files();
    }

    fn submit_background_work(&mut self) {
        let Some(files) = &mut self.files else {
            return;
        };

        let segments = &self.messages.segments;
        files
            .end_mark
            .write(segments, &files.writer, &mut files.requests);
        files.compact(&self.messages, self.segment_bytes_max);
        files.compress(segments);
        files.read_ahead(&mut self.messages);
        files.indexer(&mut self.messages).submit_due();
    }

    /// Reports the result of a file operation. Operations linked to a failed one must also be
    /// reported, as failed.
    pub fn handle_completion(&mut self, ticket: Ticket, result: FileResult) {
        let files = self
            .files
            .as_mut()
            .expect("only a file log submits file operations");
        let is_batch_durable = files.handle_completion(
            ticket,
            result,
            &mut self.messages,
            &mut self.views,
            self.changes,
        );

        if is_batch_durable && let Some(replication) = &mut self.replication {
            replication.handle_batch_durable();
            files.requests.shrink();
            if replication.leader.is_none() {
                files.cache.evict_unread(&mut self.messages.segments);
            }
        }
    }

    /// Whether the owner must call `Checkpointer::write` or `Checkpointer::postpone`, and then take
    /// the file operations again. Check this after [`Log::take_requests`].
    #[inline]
    pub fn needs_checkpoint(&self) -> bool {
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
    pub fn needs_retry(&self) -> bool {
        self.files.as_ref().is_some_and(|files| {
            files.needs_retry()
                || self.views.has_failed_reads()
                || self.messages.segments.is_drained()
        })
    }

    /// Retries failed work, and replaces an open segment that is large but empty. Called
    /// periodically.
    pub fn retry(&mut self) {
        if let Some(files) = &mut self.files {
            files.retry();
            self.views.retry();
            if !files.is_deleted && files.empty_files.poll_drained(&self.messages) {
                self.roll_segment();
            }
        }
    }

    /// The damage that was found when the log was opened or read, if any.
    pub fn damage(&self) -> Option<&DamageReport> {
        self.files.as_ref()?.damage_report.as_deref()
    }

    /// Encodes an end mark (the file that records where the log ended) which claims that the log
    /// had `count` more messages. Unless `is_damage`, the next open reports no damage, and finds
    /// [`crate::PENDING_LOSS_STATE`] instead.
    pub fn end_mark_beyond(&self, count: u64, is_damage: bool) -> Option<Vec<u8>> {
        let stream = self.files.as_ref()?.requests.directory.number;
        let next = self.next + count;
        let mut mark = build_mark(stream, &self.segments, next, self.last_time)?;
        if !is_damage {
            mark.salt = UNSYNCED_END;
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
            files.writer.clear_error();
        }
    }

    /// Makes [`Log::delete`] move the files aside for an operator instead of removing them.
    pub fn quarantine_on_delete(&mut self) {
        if let Some(files) = &mut self.files {
            files.is_quarantined = true;
        }
    }

    /// Starts a batch, if one is requested and can start now.
    pub(crate) fn submit_batch(&mut self) {
        // A replica's batch must end at an entry boundary.
        if self
            .replication()
            .is_some_and(Replication::has_open_changes)
        {
            return;
        }

        let first = self.first_retained();
        let Some(files) = &mut self.files else {
            return;
        };
        let is_truncating = files.checkpoints.is_truncating;
        let writer = &mut files.writer;
        let Some(kind) =
            writer.next_batch(self.changes, is_truncating, &self.messages, &files.requests)
        else {
            return;
        };

        if let Some(replication) = &mut self.replication {
            let name = APPLIED_STATE;
            let value = &replication.submit_applied();
            self.write_state(&Record::PutState { name, value });
        }
        let files = self.files.as_mut().expect("the log uses file storage");
        let removed = files.writer.start_batch(kind, self.changes, first);

        if cfg!(debug_assertions) {
            self.messages.check_invariants();
            files.index.check_invariants(&self.messages.segments);
        }

        // Close a full segment here too. Otherwise, batches with only removals and skipped
        // sequences would grow it forever.
        let open = self.messages.segments.open();
        if kind == BatchKind::Synced
            && (open.content.end() as usize > self.closing_bytes()
                || open.should_close_early(self.segment_bytes_max))
        {
            self.segment_for_append(0);
        }

        let files = self.files.as_mut().expect("the log uses file storage");
        files.write_batch(kind, &mut self.messages, first, &removed);
    }
}
