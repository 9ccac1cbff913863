//! The disk interface of one shard's WAL. *Hot path, on the shard.* Nothing here blocks on the
//! disk.
//!
//! In a cluster, a shard writes through its io_uring if it can. Otherwise the batches go to a
//! dedicated thread, which is started when first needed. That thread also retries writes that
//! failed on the ring, so it alone handles errors and the reserve (disk space set aside for a full
//! disk). The store's worker pool writes the first batch. It also writes all later batches for as
//! long as the dedicated thread cannot be started.

use super::WalFile;
use super::chores::{ChoreDone, ChoreJob};
use super::thread::{self, WriteJob, WriterQueue};
use crate::figures::Kind;
use crate::workers::{Done, Shared, Task};
use std::collections::BTreeMap;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use trunkline_base::clock::Now;
use trunkline_base::ids::ShardId;
use trunkline_log::{FileError, StreamDirectory};
use trunkline_wal::{Chore, ChoreId, FileName, Write};

/// The open files of one WAL, and the statistics of its writes.
#[derive(Debug)]
pub struct WalWriter {
    shard: ShardId,
    shared: Arc<Shared>,
    files: BTreeMap<FileName, Arc<WalFile>>,
    thread: Arc<WriterQueue>,
    /// The early log, which is written without fsync, has its own thread, because the main writer
    /// thread spends its time in fsyncs.
    early_thread: Arc<WriterQueue>,
    has_written: bool,
    /// When the in-flight write started.
    begun: Now,
    /// The statistics last published to the monitor.
    figures: trunkline_wal::Figures,
    fault: Option<FileError>,
}

impl WalWriter {
    pub(crate) fn new(shard: ShardId, shared: Arc<Shared>) -> WalWriter {
        WalWriter {
            shard,
            shared,
            files: BTreeMap::new(),
            thread: Arc::default(),
            early_thread: Arc::default(),
            has_written: false,
            begun: Now::ZERO,
            figures: trunkline_wal::Figures::default(),
            fault: None,
        }
    }

    /// Counts a batch as waiting for the disk until [`WalWriter::end`].
    pub fn begin(&mut self, write: &Write, now: Now) {
        let disk = &self.shared.disk;
        disk.figures.waits(write.bytes().len() as u64);
        disk.space.begin_commit_batch();
        self.begun = now;
    }

    pub fn end(&mut self, write: &Write, is_durable: bool, now: Now) {
        self.has_written |= is_durable;
        let disk = &self.shared.disk;
        let bytes = write.bytes().len() as u64;
        let took = now.since(self.begun);
        disk.figures.count_done(Kind::CommitBatch, bytes, took);
        disk.space.end_commit_batch();
    }

    /// Returns a batch's file, which stays open while the batch is in flight.
    fn file_of(&self, write: &Write) -> &Arc<WalFile> {
        let file = self.files.get(&write.file);
        file.expect("a batch's file is open in this writer")
    }

    /// Returns the descriptor for a write on the shard's ring, or `None` if the thread should write
    /// the batch. The ring uses less CPU time, which matters on every replica. On a standalone
    /// server, the thread gives waiting clients higher throughput.
    pub fn for_ring(&self, write: &Write) -> Option<BorrowedFd<'_>> {
        let is_replicated = self.shared.disk.store.is_replicated();
        self.file_of(write)
            .direct()
            .filter(|_| is_replicated && self.has_written)
    }

    /// Submits an early log batch to its thread, and briefly yields the shard's core to it. If no
    /// result is returned, it arrives later as a [`Done::Written`].
    pub fn write_early(&mut self, write: Write) -> Option<Done> {
        let job = WriteJob::new(self.file_of(&write), write, false);
        self.submit_write(job, &self.early_thread, true)
    }

    /// Submits a batch to the writer thread. The result arrives as a [`Done::Written`].
    pub fn write_on_thread(&mut self, write: Write) {
        let job = WriteJob::new(self.file_of(&write), write, !self.has_written);
        self.submit_write(job, &self.thread, false);
    }

    fn submit_write(
        &self,
        job: WriteJob,
        thread: &Arc<WriterQueue>,
        is_awaited: bool,
    ) -> Option<Done> {
        // If the thread is not running, a worker writes the batch instead.
        thread::submit_write(thread, job, is_awaited).unwrap_or_else(|job| {
            let task = Task::Write(self.shard, job, Arc::clone(thread));
            self.shared.submit_task(task);
            None
        })
    }

    /// Submits a background job to the workers. The result arrives as a [`Done::Chore`].
    pub fn begin_chore(&mut self, id: ChoreId, chore: Chore) {
        let file = match &chore {
            Chore::Zero { file, .. } => self.files.get(file).cloned(),
            Chore::Remove(file) => self.files.remove(file),
            Chore::Make { .. }
            | Chore::Put { .. }
            | Chore::Shorten(_)
            | Chore::RemoveEarlier { .. }
            | Chore::Append { .. } => None,
        };
        // Batches may be waiting for the job, so count it like a commit batch for the detection of
        // a stalled disk.
        self.shared.disk.space.begin_commit_batch();
        self.shared.submit_task(Task::Chore(ChoreJob {
            shard: self.shard,
            id,
            chore,
            file,
            is_last: self.files.keys().all(|it| it.is_early_log()),
        }));
    }

    /// Registers a completed job, and returns the id and result to pass to the WAL.
    pub fn chore_done(&mut self, done: ChoreDone) -> (ChoreId, Result<(), FileError>) {
        self.shared.disk.space.end_commit_batch();
        let result = done.result.map(|made| {
            let made = made.map(|(name, file)| (name, Arc::new(file)));
            self.files.extend(made);
        });
        (done.id, result)
    }

    /// The free space on a clustered server's disk. A standalone server needs no such limit,
    /// because its commit batches bypass the WAL when space is low.
    pub fn disk_room(&self) -> Option<u64> {
        let disk = &self.shared.disk;
        disk.store.is_replicated().then(|| disk.space.room())
    }

    /// Publishes the WAL's current state to the monitor and the streams.
    pub fn show(&mut self, figures: trunkline_wal::Figures, fault: Option<FileError>) {
        let shown = &self.shared.disk.figures;
        if figures != self.figures {
            shown.recount_wal(&self.figures, &figures);
            let space = &self.shared.disk.space;
            space.recount_wal_surplus(self.figures.surplus_bytes, figures.surplus_bytes);
            self.figures = figures;
        }
        if std::mem::replace(&mut self.fault, fault) != fault {
            // The fault belongs to no stream, so use a number that no stream has.
            let nameless = Arc::new(StreamDirectory {
                account: String::new(),
                stream: String::new(),
                number: u64::MAX - u64::from(self.shard.0),
            });
            // Record the result twice, because a fault is reported only once it repeats.
            (0..2).for_each(|_| shown.faults.note(&nameless, fault));
        }
    }
}

impl Drop for WalWriter {
    fn drop(&mut self) {
        self.thread.close();
        self.early_thread.close();
    }
}
