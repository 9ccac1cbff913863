//! Runs a chain of linked file operations for a stream, and updates the disk's statistics and
//! health from the results. *On threads that may block.*
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "these threads may wait, and time their work"
)]

use super::directory::StoreDirectory;
use super::raft_logs;
use super::reserve::{Reserve, is_out_of_space};
use super::stats::{JobKind, StoreStats};
use super::work::{self, SyncMode};
use bytes::Bytes;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Instant;
use trunkline_base::ids::{ConnectionId, ShardId};
use trunkline_base::log::{Level, Record};
use trunkline_jetstream::file_work::FileCompletion;
use trunkline_jetstream::ids::LogId;
use trunkline_log::{DiskSpace, FileError, FileOp, FileOpKind, FileResult, Ticket};
use trunkline_os::logger::Logger;
use trunkline_os::ownership;

/// The state shared by all jobs.
#[derive(Debug)]
pub(super) struct Disk {
    pub(super) store: Arc<StoreDirectory>,
    pub(super) reserve: Reserve,
    pub(super) space: Arc<DiskSpace>,
    pub(super) stats: Arc<StoreStats>,
    pub(super) logger: Logger,
    /// Whether this process has already ensured that the WAL directory exists.
    pub(super) has_wal_directory: Mutex<bool>,
}

impl Disk {
    /// Runs `op` on a file. While it fails for lack of space, releases more of the reserve (disk
    /// space set aside for a full disk) and retries. `op` must rewrite everything that it fsyncs,
    /// on every attempt. Call [`Reserve::remeasure`] afterwards.
    pub(super) fn retry_with_reserve(
        &self,
        path: &Path,
        mut op: impl FnMut() -> io::Result<()>,
    ) -> io::Result<()> {
        let mut result = op();
        let mut parts = 1;
        while result.as_ref().is_err_and(is_out_of_space) && self.reserve.release(parts) {
            result = op();
            parts = parts.saturating_mul(2);
        }
        result.inspect_err(|error| {
            self.stats.count_failure();
            self.log_error(path, error);
        })
    }

    pub(super) fn log_error(&self, path: &Path, error: &io::Error) {
        let advice = ownership::advice(path, error);
        let text = format!("Store: {}: {error}{advice}", path.display());
        self.logger.log(Record::new(Level::Error, text));
    }
}

/// A non-empty chain of linked file operations.
#[derive(Debug)]
pub(super) struct FileJob {
    pub(super) shard: ShardId,
    pub(super) session: ConnectionId,
    pub(super) log: LogId,
    pub(super) requests: Vec<FileOp>,
}

impl FileJob {
    pub(super) fn is_low_priority(&self) -> bool {
        self.requests.iter().all(|request| request.is_low_priority)
    }

    fn any_op(&self, predicate: impl Fn(&FileOpKind) -> bool) -> bool {
        self.requests.iter().any(|request| predicate(&request.kind))
    }

    /// Whether the job preallocates space. A commit batch within its file's preallocated space
    /// needs no additional space.
    fn allocates(&self) -> bool {
        self.any_op(|op| matches!(op, FileOpKind::Allocate { .. }))
    }

    /// Runs the job, and updates the disk's health before any client learns the result. `on_done`
    /// receives the results. If an operation with `reports_early` succeeds in the middle of the
    /// chain, `on_done` is called twice: first with the results up to that operation, then with the
    /// rest.
    pub(super) fn perform(
        self,
        disk: &Disk,
        syncs: SyncMode<'_>,
        on_done: impl Fn(Vec<FileCompletion>),
    ) {
        let (kind, bytes) = self.classify();
        let started_at = Instant::now();
        let directory = Arc::clone(&self.requests[0].directory);
        let is_write = kind == JobKind::CommitBatch
            || self.any_op(|op| matches!(op, FileOpKind::RemoveStream));
        let needs_space = kind != JobKind::CommitBatch || self.allocates();

        let report = |path: &Path, error| disk.log_error(path, &error);
        let stats = &disk.stats;
        let reserve = Some(&disk.reserve);
        let report_results = |results: Vec<(Ticket, FileResult)>| {
            let completions = results.into_iter().map(|(ticket, result)| FileCompletion {
                session: self.session,
                log: self.log,
                ticket,
                result,
            });
            on_done(completions.collect());
        };
        let results = work::perform_with_reserve(
            &disk.store,
            syncs,
            reserve,
            self.requests,
            report,
            report_results,
        );

        stats.record_done(kind, bytes, started_at.elapsed());
        if kind == JobKind::CommitBatch {
            disk.space.end_commit_batch();
        }

        let error = results.iter().find_map(|(_, result)| result.as_ref().err());
        // `Closed` only means that the log must continue in a new file, so it is not a failure.
        let error = error.filter(|error| **error != FileError::Closed);
        let mut display_directory = Arc::clone(&directory);
        if error.is_some() {
            stats.count_failure();
            display_directory = Arc::new(raft_logs::display_directory(&disk.store, &directory));
        }

        if kind == JobKind::Read {
            stats.record_read(display_directory, error.is_some());
        } else {
            if is_write {
                stats
                    .faults
                    .record_write(&display_directory, error.copied());
            }
            disk.reserve.record_write(&directory, needs_space);
        }
        report_results(results);
    }

    /// Returns the job's purpose, and the number of bytes that it reads or writes.
    pub(super) fn classify(&self) -> (JobKind, u64) {
        let mut written_bytes = 0;
        let mut read_bytes = 0;
        let mut is_synced = false;
        for request in &self.requests {
            match &request.kind {
                FileOpKind::Write { chunks, .. } => {
                    written_bytes += chunks.iter().map(Bytes::len).sum::<usize>()
                }
                FileOpKind::Read { bytes, .. } | FileOpKind::ReadIndex { bytes, .. } => {
                    read_bytes += *bytes as usize
                }
                FileOpKind::Sync | FileOpKind::Compress => is_synced = true,
                _ => {}
            }
        }

        let is_commit = is_synced || self.requests[0].is_append;
        match (self.is_low_priority(), is_commit) {
            (true, true) => (JobKind::Copy, written_bytes as u64),
            (false, true) if written_bytes > 0 => (JobKind::CommitBatch, written_bytes as u64),
            (false, _) if read_bytes > 0 => (JobKind::Read, read_bytes as u64),
            _ => (JobKind::Other, 0),
        }
    }
}
