//! The disk interface of one shard's WAL. *Hot path, on the shard.* Nothing here blocks on the
//! disk.
//!
//! A shard writes through its io_uring if it can, except on a busy standalone server. Otherwise the
//! batches go to a dedicated thread, which is started when first needed. That thread also retries
//! writes that failed on the ring, so it alone handles errors and the reserve (disk space set aside
//! for a full disk). The store's worker pool writes the first batch. It also writes all later
//! batches for as long as the dedicated thread cannot be started.

use super::WalFile;
use super::jobs::{WalJobDone, WalJobRequest};
use super::thread::{self, WriteJob, WriterQueue};
use crate::stats::JobKind;
use crate::workers::{Completion, Shared, Task};
use std::collections::BTreeMap;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::ShardId;
use trunkline_log::{FileError, StreamDirectory};
use trunkline_wal::{BatchWrite, FileName, WalJob, WalJobId};

/// The open files of one WAL, and the statistics of its writes.
#[derive(Debug)]
pub struct WalWriter {
    shard: ShardId,
    shared: Arc<Shared>,
    files: BTreeMap<FileName, Arc<WalFile>>,
    writer_queue: Arc<WriterQueue>,
    /// The early log, which is written without fsync, has its own thread, because the main writer
    /// thread spends its time in fsyncs.
    early_log_queue: Arc<WriterQueue>,
    was_last_batch_durable: bool,
    /// When the in-flight write started.
    write_started_at: MonoTime,
    /// The statistics last published to the monitor.
    metrics: trunkline_wal::WalMetrics,
    write_error: Option<FileError>,
}

impl WalWriter {
    pub(crate) fn new(shard: ShardId, shared: Arc<Shared>) -> WalWriter {
        WalWriter {
            shard,
            shared,
            files: BTreeMap::new(),
            writer_queue: Arc::default(),
            early_log_queue: Arc::default(),
            was_last_batch_durable: false,
            write_started_at: MonoTime::ZERO,
            metrics: trunkline_wal::WalMetrics::default(),
            write_error: None,
        }
    }

    /// Counts a batch as waiting for the disk until [`WalWriter::record_write_end`].
    pub fn record_write_start(&mut self, write: &BatchWrite, now: MonoTime) {
        let disk = &self.shared.disk;
        disk.stats.record_queued(write.bytes().len() as u64);
        disk.space.begin_commit_batch();
        self.write_started_at = now;
    }

    pub fn record_write_end(&mut self, write: &BatchWrite, is_durable: bool, now: MonoTime) {
        if !write.file.is_early_log() {
            self.was_last_batch_durable = is_durable;
        }

        let disk = &self.shared.disk;
        let bytes = write.bytes().len() as u64;
        let elapsed = now.since(self.write_started_at);
        disk.stats.record_done(JobKind::CommitBatch, bytes, elapsed);
        disk.space.end_commit_batch();
    }

    /// Returns a batch's file, which stays open while the batch is in flight.
    fn file_of(&self, write: &BatchWrite) -> &Arc<WalFile> {
        let file = self.files.get(&write.file);
        file.expect("a batch's file is open in this writer")
    }

    /// Returns the descriptor for a write on the shard's ring, or `None` if the thread should write
    /// the batch. The ring uses less CPU time, which matters on every replica. On a standalone
    /// server, the thread gives higher throughput to clients that publish again at once.
    pub fn ring_fd(&self, write: &BatchWrite, has_prompt_client: bool) -> Option<BorrowedFd<'_>> {
        let prefers_ring = self.shared.disk.store.is_replicated() || !has_prompt_client;
        if !prefers_ring || !self.was_last_batch_durable {
            return None;
        }
        self.file_of(write).direct_fd()
    }

    /// Submits an early log batch to its thread, and briefly yields the shard's core to it. If no
    /// result is returned, it arrives later as a [`Completion::Written`].
    pub fn write_early(&mut self, write: BatchWrite) -> Option<Completion> {
        let job = WriteJob::new(self.file_of(&write), write, false);
        self.submit_write(job, &self.early_log_queue, true)
    }

    /// Submits a batch to the writer thread. The result arrives as a [`Completion::Written`].
    pub fn write_on_thread(&mut self, write: BatchWrite) {
        let job = WriteJob::new(self.file_of(&write), write, !self.was_last_batch_durable);
        self.submit_write(job, &self.writer_queue, false);
    }

    fn submit_write(
        &self,
        job: WriteJob,
        queue: &Arc<WriterQueue>,
        should_wait: bool,
    ) -> Option<Completion> {
        // If the thread is not running, a worker writes the batch instead.
        thread::submit_write(queue, job, should_wait).unwrap_or_else(|job| {
            let task = Task::Write(self.shard, job, Arc::clone(queue));
            self.shared.submit_task(task);
            None
        })
    }

    /// Submits a background job to the workers. The result arrives as a [`Completion::WalJob`].
    pub fn submit_job(&mut self, id: WalJobId, job: WalJob) {
        let file = match &job {
            WalJob::Zero { file, .. } => self.files.get(file).cloned(),
            WalJob::Remove(file) => self.files.remove(file),
            WalJob::Create { .. }
            | WalJob::Put { .. }
            | WalJob::TruncateEarlyLog(_)
            | WalJob::RemoveEarlier { .. }
            | WalJob::Append { .. } => None,
        };
        // Batches may be waiting for the job, so count it like a commit batch for the detection of
        // a stalled disk.
        self.shared.disk.space.begin_commit_batch();
        self.shared.submit_task(Task::WalJob(WalJobRequest {
            shard: self.shard,
            id,
            job,
            file,
            is_last_file: self.files.keys().all(|name| name.is_early_log()),
        }));
    }

    /// Registers a completed job, and returns the id and result to pass to the WAL.
    pub fn handle_job_done(&mut self, done: WalJobDone) -> (WalJobId, Result<(), FileError>) {
        self.shared.disk.space.end_commit_batch();
        let result = done.result.map(|created| {
            let created = created.map(|(name, file)| (name, Arc::new(file)));
            self.files.extend(created);
        });
        (done.id, result)
    }

    /// The free space on a clustered server's disk. A standalone server needs no such limit,
    /// because its commit batches bypass the WAL when space is low.
    pub fn free_space(&self) -> Option<u64> {
        let disk = &self.shared.disk;
        disk.store.is_replicated().then(|| disk.space.available())
    }

    /// Publishes the WAL's current state to the monitor and the streams.
    pub fn publish_state(
        &mut self,
        metrics: trunkline_wal::WalMetrics,
        write_error: Option<FileError>,
    ) {
        let stats = &self.shared.disk.stats;
        if metrics != self.metrics {
            stats.update_wal(&self.metrics, &metrics);
            let space = &self.shared.disk.space;
            space.update_wal_surplus(self.metrics.surplus_bytes, metrics.surplus_bytes);
            self.metrics = metrics;
        }

        if self.write_error != write_error {
            self.write_error = write_error;
            // The fault belongs to no stream, so use a number that no stream has.
            let placeholder = Arc::new(StreamDirectory {
                account: String::new(),
                stream: String::new(),
                number: u64::MAX - u64::from(self.shard.0),
            });
            // Record the result twice, because a fault is reported only once it repeats.
            (0..2).for_each(|_| stats.faults.record_write(&placeholder, write_error));
        }
    }
}

impl Drop for WalWriter {
    fn drop(&mut self) {
        self.writer_queue.close();
        self.early_log_queue.close();
    }
}
