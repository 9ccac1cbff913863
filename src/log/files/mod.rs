//! The components that store a log in files. Each has its own state, and submits its own file
//! operations. *Hot path.*
//!
//! | file | purpose |
//! |---|---|
//! | `requests.rs` | tracks the file operations in flight |
//! | `names.rs` | numbers new files |
//! | `writer.rs`, `committing.rs` | write the log's changes in commit batches |
//! | `reading.rs`, `read_ahead.rs` | read requested messages, and read ahead |
//! | `cache.rs` | caches records in memory |
//! | `views.rs` | reads the messages of a point-in-time view |
//! | `indexing` | moves the entries of closed segments to index files and back |
//! | `emptied.rs` | removes files without messages |
//! | `compaction.rs` | compacts sparse segments |
//! | `compression.rs` | schedules the compression of closed segments |
//! | `erasing.rs` | overwrites deleted messages |
//! | `rewriting.rs` | coordinates compaction, compression and erasure |
//! | `holes.rs` | tracks the damaged bytes that a replica can repair |
//! | `leftovers.rs` | removes preallocated space and the remains of failed work |
//! | `states.rs` | tracks where the state records are |
//! | `manifests.rs` | records which files exist |
//! | `end.rs` | marks the end of the log at a clean stop |
//! | `checkpointing.rs`, `checkpoint_builder.rs` | write checkpoints, for a fast startup |
//! | `status.rs`, `maintenance.rs` | report to the log's owner, and apply its settings |
//! | `space.rs` | tracks the free disk space for all logs |
//!
//! Invariant: failed work is retried, at the latest after [`Files::retry`].

pub(crate) mod cache;
mod checkpoint_builder;
pub(crate) mod checkpointing;
mod committing;
mod compaction;
mod compression;
mod emptied;
pub(crate) mod end;
mod erasing;
pub(crate) mod holes;
pub(crate) mod indexing;
mod leftovers;
pub(crate) mod maintenance;
pub(crate) mod manifests;
mod names;
mod read_ahead;
pub(crate) mod reading;
mod requests;
mod rewriting;
pub(crate) mod space;
pub(crate) mod states;
pub(crate) mod status;
pub(crate) mod views;
pub(crate) mod writer;

use crate::format::file_op::{
    FileNumber, FileOpKind, FileResult, StreamDirectory, Ticket, WRITTEN_EARLY,
};
use crate::messages::{Messages, segment};
use crate::report::DamageReport;
use cache::Cache;
use checkpointing::Checkpoints;
use compaction::Compactor;
use compression::Compressor;
use emptied::EmptyFiles;
use end::EndMark;
use erasing::Eraser;
use holes::Holes;
use indexing::{IndexFiles, Pinned};
use leftovers::Leftovers;
use manifests::Manifests;
use names::FileNames;
use reading::ReadState;
use requests::{FileOpQueue, Purpose};
use states::StateLocations;
use std::sync::Arc;
use views::{FilesInViews, Views};
use writer::CommitWriter;

/// The components that store a log in files. Its methods coordinate work that spans several of
/// them.
#[derive(Debug)]
pub(crate) struct Files {
    pub(crate) names: FileNames,
    pub(crate) requests: FileOpQueue,
    pub(crate) writer: CommitWriter,
    pub(crate) states: StateLocations,
    pub(crate) cache: Cache,
    pub(crate) reads: ReadState,
    pub(crate) index: IndexFiles,
    pub(crate) empty_files: EmptyFiles,
    pub(crate) compactor: Compactor,
    compressor: Compressor,
    pub(crate) leftovers: Leftovers,
    pub(crate) end_mark: EndMark,
    pub(crate) manifests: Manifests,
    pub(crate) checkpoints: Checkpoints,
    /// The damage found when the log was opened, and by later reads.
    pub(crate) damage_report: Option<Box<DamageReport>>,
    pub(crate) holes: Holes,
    /// Whether a truncation, removal or overwrite failed. Such work then waits for `Log::retry`.
    pub(crate) is_backing_off: bool,
    pub(crate) eraser: Eraser,
    pub(crate) files_in_views: FilesInViews,
    /// Whether the stream was deleted, and its directory is to be removed.
    pub(crate) is_deleted: bool,
    /// Whether the deletion keeps the files for an operator.
    pub(crate) is_quarantined: bool,
}

impl Files {
    pub(crate) fn new(directory: Arc<StreamDirectory>, seed: u64) -> Files {
        Files {
            names: FileNames::new(seed),
            requests: FileOpQueue::new(directory),
            writer: CommitWriter::default(),
            states: StateLocations::default(),
            cache: Cache::default(),
            reads: ReadState::default(),
            index: IndexFiles::default(),
            empty_files: EmptyFiles::default(),
            compactor: Compactor::default(),
            compressor: Compressor::default(),
            leftovers: Leftovers::default(),
            end_mark: EndMark::default(),
            manifests: Manifests::default(),
            checkpoints: Checkpoints::default(),
            damage_report: None,
            holes: Holes::default(),
            is_backing_off: false,
            eraser: Eraser::default(),
            files_in_views: FilesInViews::default(),
            is_deleted: false,
            is_quarantined: false,
        }
    }

    /// Completes opening. The log now matches its files, which are durable.
    pub(crate) fn mark_opened(
        &mut self,
        next_ticket: u64,
        report: &DamageReport,
        messages: &mut Messages,
    ) {
        self.damage_report = (*report != DamageReport::default()).then(|| Box::new(report.clone()));
        self.requests.set_next_ticket(next_ticket);
        self.writer.start_after(messages.next, messages.last_time);
        // Everything stays in memory until the log's owner chooses what to pin.
        self.index.pinned = Pinned::All;

        for segment in messages.segments.iter() {
            if segment.has_tail() {
                self.leftovers.add_tail(segment.number());
            }
            if segment.alive() == 0 {
                self.empty_files.add(segment.number());
            } else {
                self.compactor.queue_if_sparse(segment, segment::BYTES_MAX);
            }
        }

        self.index.recheck(&mut messages.segments);
        if cfg!(debug_assertions) {
            messages.check_invariants();
            self.index.check_invariants(&messages.segments);
        }
    }

    /// Dispatches the result of a file operation to the components concerned. `changes` is the
    /// log's change count. Returns whether a batch became durable.
    pub(crate) fn handle_completion(
        &mut self,
        ticket: Ticket,
        result: FileResult,
        messages: &mut Messages,
        views: &mut Views,
        changes: u64,
    ) -> bool {
        // The batch is written, but its fsync is still to come.
        if result == Ok(WRITTEN_EARLY)
            && let Some(batch) = self.requests.batch_for_ticket(ticket)
        {
            self.writer.mark_written_early(batch);
        }

        let Some((purpose, error)) = self.requests.handle_completion(ticket, &result) else {
            return false;
        };
        if self.is_deleted && !matches!(purpose, Purpose::RemoveStream) {
            return false;
        }

        self.checkpoints.handle_completion(&purpose, error);
        let segments = &mut messages.segments;
        match (purpose, error) {
            (Purpose::CommitBatch(batch), None) => {
                self.handle_batch_durable(batch, segments);
                return true;
            }
            (Purpose::CommitBatch(batch), Some(error)) => {
                self.handle_batch_failed(batch, error, segments)
            }
            (Purpose::UnsyncedBatch(batch), error) => {
                self.writer.finish_unsynced(&batch, error.is_none());
            }
            (Purpose::Read(file, range), _) => {
                self.reader().finish_read(segments, file, range, result);
            }
            (Purpose::ReadForView(id, file, range), _) => {
                views.finish_read(id, file, range, result);
            }
            (Purpose::Index(file, op), _) => {
                self.indexer(messages).handle_completion(file, op, &result)
            }
            (Purpose::Remove(removed), None) => {
                for number in &removed {
                    self.states.take_compacted_bytes(*number);
                }
                self.cache.remove_files(|number| removed.contains(&number));
                segments.retain(|segment| !removed.contains(&segment.number()));
            }
            (Purpose::Remove(removed), Some(_)) => {
                self.empty_files.record_failed_removal(removed);
                self.is_backing_off = true;
            }
            (Purpose::TruncateTail(number), None) => {
                self.leftovers.mark_truncated(number, segments)
            }
            (Purpose::RemoveStrays(strays), None) => self.leftovers.mark_removed(&strays),
            (Purpose::TruncateTail(_) | Purpose::RemoveStrays(_), Some(_)) => {
                self.is_backing_off = true
            }
            (Purpose::Erase(erasures), None) => {
                for erasure in erasures {
                    self.compressor.requeue(erasure.file);
                }
            }
            (Purpose::Erase(erasures), Some(_)) => {
                self.eraser.retry_later(erasures);
                self.is_backing_off = true;
            }
            (Purpose::Compress(number), error) => {
                self.compressor
                    .finish(number, error.is_some(), &mut self.compactor)
            }
            (Purpose::MarkEnd, None) | (Purpose::Checkpoint, _) => {}
            (Purpose::MarkEnd, Some(_)) => self.end_mark.record_failure(),

            (Purpose::Compact(op), error) => {
                let result = error.map_or(result, Err);
                self.handle_compaction_result(messages, views, op, result, changes);
            }
            (Purpose::RemoveStream, error) => self.writer.handle_stream_removed(error, changes),
        }
        false
    }

    /// Submits the removal of the stream's directory once nothing else is in flight, since a late
    /// operation could recreate the directory.
    pub(crate) fn remove_stream(&mut self) {
        if !self.requests.is_idle() || self.writer.error().is_some() {
            return;
        }

        // Both operations ignore the file number.
        let mut ops = Vec::new();
        if self.is_quarantined {
            ops.push((FileNumber(0), FileOpKind::QuarantineStream));
        }
        ops.push((FileNumber(0), FileOpKind::RemoveStream));
        self.requests.add(Purpose::RemoveStream, ops);
    }

    /// Whether the next start would find damage again.
    #[inline]
    pub(crate) fn has_persistent_damage(&self) -> bool {
        let report = self.damage_report.as_deref();
        report.is_some_and(DamageReport::is_persistent)
    }

    /// Whether failed work is waiting for [`Files::retry`].
    pub(crate) fn needs_retry(&self) -> bool {
        self.writer.error().is_some()
            || self.is_backing_off
            || self.reads.has_failures()
            || self.index.needs_retry()
            || self.compactor.is_backing_off()
    }

    pub(crate) fn retry(&mut self) {
        self.is_backing_off = false;
        self.writer.retry();
        self.reads.retry();
        self.index.retry();
        self.compactor.retry();
    }
}
