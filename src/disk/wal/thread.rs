//! A thread that writes the batches of one shard's WAL or early log. *Hot path.*
//!
//! The early log is written only to the page cache, without an fsync. Even such a write can block
//! on the disk: for an evicted page, for the file system's journal, or while the file system is
//! frozen. The early log therefore has a thread too. That thread runs on the shard's core while the
//! shard waits, which costs a third as much as a wakeup on another core.

use super::directory::path_of;
use super::{WalFile, sentinel};
use crate::job::Disk;
use crate::work::classify_error;
use crate::workers::Completion;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::log::{Level, Record};
use trunkline_os::machine::cores::{self, Core};
use trunkline_os::work_queue::WorkQueue;
use trunkline_wal::BatchWrite;

/// Maximum time that a shard waits for a write to the page cache, which normally takes
/// microseconds. If a write takes longer, the shard continues, and acks wait for the WAL's fsync
/// until that write completes.
const WAIT_MAX: Duration = Duration::from_millis(1);

/// Extra wait per KiB of a batch, which allows for copying it into the page cache.
const WAIT_PER_KIB: Duration = Duration::from_micros(2);

/// The channel between a shard and its writer thread.
pub(crate) type WriterQueue = WorkQueue<WriterState>;

#[derive(Debug, Default)]
pub(crate) struct WriterState {
    pub(crate) is_running: bool,
    pending_job: Option<WriteJob>,
    shard_state: ShardState,
    /// The result, for a shard that is waiting for it.
    result: Option<Completion>,
}

/// What the shard is doing while its batch is in flight.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ShardState {
    #[default]
    Running,
    /// The shard has woken the thread, and is about to poll for the result.
    Polling(Core),
    Sleeping(Core),
}

/// A batch to be written by a thread.
#[derive(Debug)]
pub(crate) struct WriteJob {
    file: Arc<WalFile>,
    write: BatchWrite,
    /// Whether the WAL has no durable batch yet, or its last write has failed.
    pub(crate) needs_sentinel: bool,
}

/// Hands a batch to the thread. If `should_wait`, waits briefly and returns the result if it is
/// ready.
///
/// # Errors
/// Returns the batch if the thread is not running.
pub(super) fn submit_write(
    queue: &WriterQueue,
    job: WriteJob,
    should_wait: bool,
) -> Result<Option<Completion>, WriteJob> {
    let mut guard = queue.lock();
    if !guard.work.is_running {
        return Err(job);
    }

    let kib =
        u32::try_from(job.write.bytes().len() >> 10).expect("a batch's size in KiB fits in a u32");
    let wait_max = WAIT_MAX + WAIT_PER_KIB * kib;
    let previous = guard.work.pending_job.replace(job);
    assert!(previous.is_none(), "one batch is out at a time");
    let core = should_wait.then(Core::current);
    guard.work.shard_state = core.map_or(ShardState::Running, ShardState::Polling);
    drop(guard);
    queue.wake_one();

    let Some(core) = core else {
        return Ok(None);
    };
    let mut guard = queue.lock();
    guard.work.shard_state = ShardState::Sleeping(core);
    let mut guard = queue.wait_while(guard, wait_max, |state| state.result.is_none());
    guard.work.shard_state = ShardState::Running;
    Ok(guard.work.result.take())
}

/// The writer thread's main loop.
pub(crate) fn write_batches(disk: &Disk, queue: &WriterQueue, on_done: impl Fn(Completion)) {
    let mut pinned_core = None;
    let take_job =
        |thread: &mut WriterState| Some((thread.pending_job.take()?, thread.shard_state));
    while let Some((job, shard_state)) = queue.next(take_job) {
        if let ShardState::Polling(core) | ShardState::Sleeping(core) = shard_state
            && pinned_core != Some(core)
        {
            pinned_core = Some(core);
            // If pinning fails, the write is only slower.
            let _ = cores::pin_this_thread(core);
        }

        let result = job.perform(disk);
        let mut thread = queue.lock();
        let shard_state = thread.work.shard_state;
        if shard_state == ShardState::Running {
            drop(thread);
            on_done(result);
            continue;
        }

        thread.work.result = Some(result);
        drop(thread);
        if matches!(shard_state, ShardState::Sleeping(_)) {
            queue.wake_one();
        }
    }
}

impl WriteJob {
    pub(super) fn new(file: &Arc<WalFile>, write: BatchWrite, needs_sentinel: bool) -> WriteJob {
        let file = Arc::clone(file);
        WriteJob {
            file,
            write,
            needs_sentinel,
        }
    }

    pub(crate) fn perform(self, disk: &Disk) -> Completion {
        let result = if self.write.file.is_early_log() {
            self.write_cached(disk)
        } else {
            self.write_durably(disk)
        };
        // Drop this reference first, so that the worker that removes the file is the one that
        // closes it.
        drop(self.file);
        Completion::Written(self.write, result.map_err(|error| classify_error(&error)))
    }

    fn write_cached(&self, disk: &Disk) -> io::Result<()> {
        let write = &self.write;
        let result = self.file.write_cached(write.bytes(), write.offset);
        result.inspect_err(|error| {
            let path = path_of(disk.store.path(), write.file);
            let text = format!(
                "Store: acknowledgements temporarily wait for fsync, after a write to {}: {error}",
                path.display()
            );
            disk.logger.log(Record::new(Level::Warn, text));
        })
    }

    fn write_durably(&self, disk: &Disk) -> io::Result<()> {
        let write = &self.write;
        let store = disk.store.path();
        let id = (write.file.run, write.file.wal_id);
        let attempt = || self.file.write(write.bytes(), write.offset);
        attempt().or_else(|_| {
            let result = disk.retry_with_reserve(&path_of(store, write.file), attempt);
            disk.reserve.remeasure();
            if result.is_err() {
                // If this fails too, startup may report a loss that did not happen.
                let _ = sentinel::mark_failed_write(store, id);
            }
            result
        })?;

        if self.needs_sentinel {
            // Create the sentinel, the file by which startup detects a missing WAL. A failure is
            // only logged, because it must not prevent a Raft member on a full disk from voting.
            let _ = disk.retry_with_reserve(store, || sentinel::create(store, id));
            disk.reserve.remeasure();
        }
        Ok(())
    }
}
