//! A thread that writes the batches of one shard's WAL or early log. *Hot path.*
//!
//! The early log is written only to the page cache, without an fsync. Even such a write can block
//! on the disk: for an evicted page, for the file system's journal, or while the file system is
//! frozen. The early log therefore has a thread too. That thread runs on the shard's core while the
//! shard waits, which costs a third as much as a wakeup on another core.

use super::directory::path_of;
use super::{WalFile, witness};
use crate::job::Disk;
use crate::work::classify_error;
use crate::workers::Done;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::log::{Level, Record};
use trunkline_os::machine::cores::{self, Core};
use trunkline_os::work_queue::WorkQueue;
use trunkline_wal::Write;

/// Maximum time that a shard waits for a write to the page cache, which normally takes
/// microseconds. If a write takes longer, the shard continues, and acks wait for the WAL's fsync
/// until that write completes.
const WAIT_MAX: Duration = Duration::from_millis(1);

/// Extra wait per KiB of a batch, which allows for copying it into the page cache.
const WAIT_PER_KIB: Duration = Duration::from_micros(2);

/// The channel between a shard and its writer thread.
pub(crate) type WriterQueue = WorkQueue<WriterThread>;

#[derive(Debug, Default)]
pub(crate) struct WriterThread {
    pub(crate) is_running: bool,
    waiting: Option<WriteJob>,
    shard: ShardState,
    /// The result, for a shard that is waiting for it.
    result: Option<Done>,
}

/// What the shard is doing while its batch is in flight.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ShardState {
    #[default]
    GoesOn,
    /// The shard has woken the thread, and is about to poll for the result.
    Looks(Core),
    Sleeps(Core),
}

/// A batch to be written by a thread.
#[derive(Debug)]
pub(crate) struct WriteJob {
    file: Arc<WalFile>,
    write: Write,
    /// Whether the WAL has no durable batch yet.
    pub(crate) is_first: bool,
}

/// Hands a batch to the thread. If `is_awaited`, waits briefly and returns the result if it is
/// ready.
///
/// # Errors
/// Returns the batch if the thread is not running.
pub(super) fn submit_write(
    handover: &WriterQueue,
    job: WriteJob,
    is_awaited: bool,
) -> Result<Option<Done>, WriteJob> {
    let mut thread = handover.lock();
    if !thread.work.is_running {
        return Err(job);
    }
    let kib = u32::try_from(job.write.bytes().len() >> 10).expect("a batch's size in KiB fits in a u32");
    let wait_max = WAIT_MAX + WAIT_PER_KIB * kib;
    let earlier = thread.work.waiting.replace(job);
    assert!(earlier.is_none(), "one batch is out at a time");
    let core = is_awaited.then(Core::current);
    thread.work.shard = core.map_or(ShardState::GoesOn, ShardState::Looks);
    drop(thread);
    handover.wake_one();
    let Some(core) = core else {
        return Ok(None);
    };
    let mut thread = handover.lock();
    thread.work.shard = ShardState::Sleeps(core);
    let mut thread = handover.wait_while(thread, wait_max, |it| it.result.is_none());
    thread.work.shard = ShardState::GoesOn;
    Ok(thread.work.result.take())
}

/// The writer thread's main loop.
pub(crate) fn write_batches(disk: &Disk, handover: &WriterQueue, done: impl Fn(Done)) {
    let mut own_core = None;
    let take = |thread: &mut WriterThread| Some((thread.waiting.take()?, thread.shard));
    while let Some((job, shard)) = handover.next(take) {
        if let ShardState::Looks(core) | ShardState::Sleeps(core) = shard
            && own_core.replace(core) != Some(core)
        {
            // If pinning fails, the write is only slower.
            let _ = cores::pin_this_thread(core);
        }
        let result = job.perform(disk);
        let mut thread = handover.lock();
        let shard = thread.work.shard;
        if shard == ShardState::GoesOn {
            drop(thread);
            done(result);
            continue;
        }
        thread.work.result = Some(result);
        drop(thread);
        if matches!(shard, ShardState::Sleeps(_)) {
            handover.wake_one();
        }
    }
}

impl WriteJob {
    pub(super) fn new(file: &Arc<WalFile>, write: Write, is_first: bool) -> WriteJob {
        let file = Arc::clone(file);
        WriteJob {
            file,
            write,
            is_first,
        }
    }

    pub(crate) fn perform(self, disk: &Disk) -> Done {
        let result = if self.write.file.is_early_log() {
            self.write_cached(disk)
        } else {
            self.write_durably(disk)
        };
        // Drop this reference first, so that the worker that removes the file is the one that
        // closes it.
        drop(self.file);
        Done::Written(self.write, result.map_err(|it| classify_error(&it)))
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
        let attempt = || self.file.write(write.bytes(), write.offset);
        attempt().or_else(|_| {
            let result = disk.attempt(&path_of(store, write.file), attempt);
            disk.reserve.note_change();
            result
        })?;
        if self.is_first {
            // Create the sentinel, the file by which startup detects a missing WAL. A failure is
            // only logged, because it must not prevent a Raft member on a full disk from voting.
            let id = (write.file.run, write.file.wal);
            let _ = disk.attempt(store, || witness::create(store, id));
            disk.reserve.note_change();
        }
        Ok(())
    }
}
