//! Runs a chain of linked file operations for a stream, and updates the disk's statistics and
//! health from the results. *On threads that may block.*
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "these threads may wait, and time their work"
)]

use super::directory::StoreDirectory;
use super::figures::{Kind, StoreStats};
use super::raft_logs;
use super::reserve::{Reserve, is_lack_of_space};
use super::work::{self, Syncs};
use bytes::Bytes;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Instant;
use trunkline_base::ids::{ConnectionId, ShardId};
use trunkline_base::log::{Level, Record};
use trunkline_jetstream::file_work::FileDone;
use trunkline_jetstream::ids::LogId;
use trunkline_log::{DiskSpace, FileError, FileOp, FileResult, Ticket, Work};
use trunkline_os::logger::Logger;
use trunkline_os::ownership;

/// The state shared by all jobs.
#[derive(Debug)]
pub(super) struct Disk {
    pub(super) store: Arc<StoreDirectory>,
    pub(super) reserve: Reserve,
    pub(super) space: Arc<DiskSpace>,
    pub(super) figures: Arc<StoreStats>,
    pub(super) logger: Logger,
    /// Whether this process has already ensured that the WAL directory exists.
    pub(super) has_wal_directory: Mutex<bool>,
}

impl Disk {
    /// Runs `op` on a file. While it fails for lack of space, releases more of the reserve (disk
    /// space set aside for a full disk) and retries. `op` must rewrite everything that it fsyncs,
    /// on every attempt. Call [`Reserve::remeasure`] afterwards.
    pub(super) fn attempt(
        &self,
        path: &Path,
        mut work: impl FnMut() -> io::Result<()>,
    ) -> io::Result<()> {
        let mut result = work();
        let mut parts = 1;
        while result.as_ref().is_err_and(is_lack_of_space) && self.reserve.release(parts) {
            result = work();
            parts = parts.saturating_mul(2);
        }
        result.inspect_err(|error| {
            self.figures.count_failure();
            self.report(path, error);
        })
    }

    pub(super) fn report(&self, path: &Path, error: &io::Error) {
        let advice = ownership::advice(path, error);
        let text = format!("Store: {}: {error}{advice}", path.display());
        self.logger.log(Record::new(Level::Error, text));
    }
}

/// A non-empty chain of linked file operations.
#[derive(Debug)]
pub(super) struct Job {
    pub(super) shard: ShardId,
    pub(super) session: ConnectionId,
    pub(super) log: LogId,
    pub(super) orders: Vec<FileOp>,
}

impl Job {
    pub(super) fn can_wait(&self) -> bool {
        self.orders.iter().all(|order| order.can_wait)
    }

    fn has(&self, is_it: impl Fn(&Work) -> bool) -> bool {
        self.orders.iter().any(|order| is_it(&order.work))
    }

    /// Whether the job preallocates space. A commit batch within its file's preallocated space
    /// needs no additional space.
    fn allocates(&self) -> bool {
        self.has(|work| matches!(work, Work::Allocate { .. }))
    }

    /// Runs the job, and updates the disk's health before any client learns the result. `on_done`
    /// receives the results. If an operation has `reports_early`, `on_done` is called twice: first
    /// with the results up to that operation, then with the rest.
    pub(super) fn perform(self, disk: &Disk, syncs: Syncs<'_>, done: impl Fn(Vec<FileDone>)) {
        let (kind, bytes) = self.size();
        let begun = Instant::now();
        let directory = Arc::clone(&self.orders[0].directory);
        let is_write =
            kind == Kind::CommitBatch || self.has(|work| matches!(work, Work::RemoveStream));
        let is_large = kind != Kind::CommitBatch || self.allocates();
        let report = |path: &Path, error| disk.report(path, &error);
        let figures = &disk.figures;
        let reserve = Some(&disk.reserve);
        let give = |results: Vec<(Ticket, FileResult)>| {
            let of_log = |(ticket, result)| FileDone {
                session: self.session,
                log: self.log,
                ticket,
                result,
            };
            done(results.into_iter().map(of_log).collect());
        };
        let results =
            work::perform_with_reserve(&disk.store, syncs, reserve, self.orders, report, give);
        figures.count_done(kind, bytes, begun.elapsed());
        if kind == Kind::CommitBatch {
            disk.space.end_commit_batch();
        }
        let error = results.iter().find_map(|(_, done)| done.as_ref().err());
        // `Closed` only means that the log must continue in a new file, so it is not a failure.
        let error = error.filter(|error| **error != FileError::Closed);
        let mut shown = Arc::clone(&directory);
        if error.is_some() {
            figures.count_failure();
            shown = Arc::new(raft_logs::as_shown(&disk.store, &directory));
        }
        if kind == Kind::Read {
            figures.note_read(shown, error.is_some());
        } else {
            if is_write {
                figures.faults.note(&shown, error.copied());
            }
            disk.reserve.note_work(&directory, is_large);
        }
        give(results);
    }

    /// Returns the job's purpose, and the number of bytes that it reads or writes.
    pub(super) fn size(&self) -> (Kind, u64) {
        let mut written = 0;
        let mut read = 0;
        let mut is_synced = false;
        for order in &self.orders {
            match &order.work {
                Work::Write { pieces, .. } => {
                    written += pieces.iter().map(Bytes::len).sum::<usize>()
                }
                Work::Read { bytes, .. } | Work::ReadIndex { bytes, .. } => read += *bytes as usize,
                Work::Sync | Work::Pack => is_synced = true,
                _ => {}
            }
        }
        match (self.can_wait(), is_synced || self.orders[0].is_append) {
            (true, true) => (Kind::Copy, written as u64),
            (false, true) if written > 0 => (Kind::CommitBatch, written as u64),
            (false, _) if read > 0 => (Kind::Read, read as u64),
            _ => (Kind::Other, 0),
        }
    }
}
