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
//! | `checkpointing.rs`, `draft.rs` | write checkpoints, which spare startup a full scan |
//! | `status.rs`, `maintenance.rs` | report to the log's owner, and apply its settings |
//! | `space.rs` | tracks the free disk space for all logs |
//!
//! Invariant: failed work is retried, at the latest after [`Files::retry`].

pub(crate) mod cache;
pub(crate) mod checkpointing;
mod committing;
mod compaction;
mod draft;
mod emptied;
pub(crate) mod end;
mod erasing;
pub(crate) mod holes;
pub(crate) mod indexing;
mod leftovers;
mod manifests;
mod names;
mod orders;
mod packing;
mod read_ahead;
pub(crate) mod reading;
mod rewriting;
pub(crate) mod space;
pub(crate) mod states;
pub(crate) mod status;
pub(crate) mod upkeep;
pub(crate) mod views;
pub(crate) mod writer;

use crate::format::file_op::{
    FileNumber, FileResult, StreamDirectory, Ticket, WRITTEN_EARLY, Work,
};
use crate::messages::{Messages, segment};
use crate::report::Report;
use cache::Cache;
use checkpointing::Checkpoints;
use compaction::Compactor;
use emptied::Emptied;
use end::EndMark;
use erasing::Eraser;
use holes::Holes;
use indexing::IndexFiles;
use leftovers::Leftovers;
use manifests::Manifests;
use names::FileNames;
use orders::{FileOpQueue, Purpose};
use packing::Packer;
use reading::Reads;
use states::StateLocations;
use std::sync::Arc;
use views::{FilesInViews, Views};
use writer::CommitWriter;

/// The components that store a log in files. Its methods coordinate work that spans several of
/// them.
#[derive(Debug)]
pub(crate) struct Files {
    pub(crate) names: FileNames,
    pub(crate) orders: FileOpQueue,
    pub(crate) writer: CommitWriter,
    pub(crate) states: StateLocations,
    pub(crate) cache: Cache,
    pub(crate) reads: Reads,
    pub(crate) index: IndexFiles,
    pub(crate) emptied: Emptied,
    pub(crate) compactor: Compactor,
    packer: Packer,
    pub(crate) leftovers: Leftovers,
    pub(crate) end_mark: EndMark,
    pub(crate) manifests: Manifests,
    pub(crate) checkpoints: Checkpoints,
    /// The damage found when the log was opened, and by later reads.
    pub(crate) report: Option<Box<Report>>,
    pub(crate) holes: Holes,
    /// Whether a truncation, removal or overwrite failed. Such work then waits for `Log::retry`.
    pub(crate) is_resting: bool,
    pub(crate) eraser: Eraser,
    pub(crate) viewed: FilesInViews,
    /// Whether the stream was deleted, and its directory is to be removed.
    pub(crate) is_deleted: bool,
    /// Whether the deletion keeps the files for an operator.
    pub(crate) is_set_aside: bool,
}

impl Files {
    pub(crate) fn new(directory: Arc<StreamDirectory>, seed: u64) -> Files {
        Files {
            names: FileNames::new(seed),
            orders: FileOpQueue::new(directory),
            writer: CommitWriter::default(),
            states: StateLocations::default(),
            cache: Cache::default(),
            reads: Reads::default(),
            index: IndexFiles::default(),
            emptied: Emptied::default(),
            compactor: Compactor::default(),
            packer: Packer::default(),
            leftovers: Leftovers::default(),
            end_mark: EndMark::default(),
            manifests: Manifests::default(),
            checkpoints: Checkpoints::default(),
            report: None,
            holes: Holes::default(),
            is_resting: false,
            eraser: Eraser::default(),
            viewed: FilesInViews::default(),
            is_deleted: false,
            is_set_aside: false,
        }
    }

    /// Completes opening. The log now matches its files, which are durable.
    pub(crate) fn mark_opened(
        &mut self,
        next_ticket: u64,
        report: &Report,
        messages: &mut Messages,
    ) {
        self.report = (*report != Report::default()).then(|| Box::new(report.clone()));
        self.orders.set_next_ticket(next_ticket);
        self.writer.begin_after(messages.next, messages.last_time);
        self.index.pin_all();
        for segment in messages.segments.iter() {
            if segment.has_tail() {
                self.leftovers.add_tail(segment.number());
            }
            match segment.alive() {
                0 => self.emptied.add(segment.number()),
                _ => self.compactor.review_segment(segment, segment::BYTES_MAX),
            }
        }
        self.index.review(&mut messages.segments);
        if cfg!(debug_assertions) {
            messages.check_invariants();
            self.index.check_invariants(&messages.segments);
        }
    }

    /// Dispatches the result of a file operation to the components concerned. `changes` is the
    /// log's change count. Returns whether a batch became durable.
    pub(crate) fn completed(
        &mut self,
        ticket: Ticket,
        result: FileResult,
        messages: &mut Messages,
        views: &mut Views,
        changes: u64,
    ) -> bool {
        // The batch is written, but its fsync is still to come.
        if result == Ok(WRITTEN_EARLY)
            && let Some(batch) = self.orders.batch_with(ticket)
        {
            self.writer.mark_written_early(batch);
        }
        let Some((purpose, error)) = self.orders.completed(ticket, &result) else {
            return false;
        };
        if self.is_deleted && !matches!(purpose, Purpose::RemoveStream) {
            return false;
        }
        self.checkpoints.note_result(&purpose, error);
        let segments = &mut messages.segments;
        match (purpose, error) {
            (Purpose::CommitBatch(batch), None) => {
                self.batch_is_durable(batch, segments);
                return true;
            }
            (Purpose::CommitBatch(batch), Some(error)) => {
                self.batch_has_failed(batch, error, segments)
            }
            (Purpose::UnsyncedBatch(batch), error) => {
                self.writer.end_unsynced(&batch, error.is_none());
            }
            (Purpose::Read(file, range), _) => {
                self.reader().finish_read(segments, file, range, result);
            }
            (Purpose::ReadForView(id, file, range), _) => {
                views.finish_read(id, file, range, result);
            }
            (Purpose::Index(file, done), _) => self.indexer(messages).finish(file, done, &result),
            (Purpose::Remove(removed), None) => {
                for number in &removed {
                    self.states.take_copied(*number);
                }
                self.cache.forget(|number| removed.contains(&number));
                segments.retain(|segment| !removed.contains(&segment.number()));
            }
            (Purpose::Remove(removed), Some(_)) => {
                self.emptied.removal_has_failed(removed);
                self.is_resting = true;
            }
            (Purpose::CutOff(number), None) => self.leftovers.mark_cut(number, segments),
            (Purpose::RemoveStrays(strays), None) => self.leftovers.forget_removed(&strays),
            (Purpose::CutOff(_) | Purpose::RemoveStrays(_), Some(_)) => self.is_resting = true,
            (Purpose::Erase(erasures), None) => {
                erasures.iter().for_each(|it| self.packer.requeue(it.file))
            }
            (Purpose::Pack(number), error) => {
                self.packer
                    .finish(number, error.is_some(), &mut self.compactor)
            }
            (Purpose::MarkEnd, None) | (Purpose::Checkpoint, _) => {}
            (Purpose::MarkEnd, Some(_)) => self.end_mark.note_failure(),
            (Purpose::Copy(part), error) => {
                let result = error.map_or(result, Err);
                self.finish_copying(messages, views, part, result, changes);
            }
            (Purpose::Erase(erasures), Some(_)) => {
                self.eraser.retry_later(erasures);
                self.is_resting = true;
            }
            (Purpose::RemoveStream, error) => self.writer.stream_is_removed(error, changes),
        }
        false
    }

    /// Submits the removal of the stream's directory once nothing else is in flight, since a late
    /// operation could recreate the directory.
    pub(crate) fn remove_stream(&mut self) {
        if self.orders.is_idle() && self.writer.fault().is_none() {
            let first = self.is_set_aside.then_some(Work::SetAside);
            let works = first.into_iter().chain([Work::RemoveStream]);
            let works = works.map(|work| (FileNumber(0), work)).collect();
            self.orders.add(Purpose::RemoveStream, works);
        }
    }

    /// Whether failed work is waiting for [`Files::retry`].
    pub(crate) fn wants_retry(&self) -> bool {
        self.writer.fault().is_some()
            || self.is_resting
            || self.reads.have_failed()
            || self.index.wants_retry()
            || self.compactor.is_resting()
    }

    pub(crate) fn retry(&mut self) {
        self.is_resting = false;
        self.writer.retry();
        self.reads.retry();
        self.index.retry();
        self.compactor.retry();
    }
}
