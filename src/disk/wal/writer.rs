//! The disk as the WAL of one shard sees it. *Hot path, on the shard.* Nothing here waits for the
//! disk, unless the kernel makes a write to its page cache do so.
//!
//! In a cluster, a shard writes on its ring if it can. Otherwise a thread does, which a shard gets
//! when it first needs one. That thread also repeats a write that has failed on the ring, so it
//! alone deals with errors and with the reserve. The workers write the first batch, and all others
//! for as long as no thread can be started.

use super::chores::{ChoreDone, ChoreJob};
use super::directory::path_of;
use super::{WalFile, witness};
use crate::figures::Kind;
use crate::job::Disk;
use crate::work::meaning;
use crate::workers::{Done, Shared, Task};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_base::ids::ShardId;
use trunkline_base::log::{Level, Record};
use trunkline_log::{FileError, StreamDirectory};
use trunkline_os::clock::Clock;
use trunkline_os::work_queue::WorkQueue;
use trunkline_wal::{Chore, ChoreId, FileName, Write};

/// A write to the page cache takes microseconds, but a busy machine may interrupt it for long.
const EARLY_WRITE_MAX: Duration = Duration::from_millis(250);

/// The way to the thread of a shard.
pub(crate) type Handover = WorkQueue<WriterThread>;

#[derive(Debug, Default)]
pub(crate) struct WriterThread {
    pub(crate) is_running: bool,
    waiting: Option<WriteJob>,
}

/// A batch on its way to a thread.
#[derive(Debug)]
pub(crate) struct WriteJob {
    file: Arc<WalFile>,
    write: Write,
    /// No batch of its WAL is durable yet.
    pub(crate) is_first: bool,
}

/// The files of one WAL, and the accounts of its writes.
#[derive(Debug)]
pub struct WalWriter {
    shard: ShardId,
    shared: Arc<Shared>,
    files: BTreeMap<FileName, Arc<WalFile>>,
    thread: Arc<Handover>,
    has_written: bool,
    /// When the write that is out has begun.
    begun: Now,
    /// The monitor shows these.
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
        let (disk, bytes) = (&self.shared.disk, write.bytes().len() as u64);
        let took = now.since(self.begun);
        disk.figures.count_done(Kind::CommitBatch, bytes, took);
        disk.space.end_commit_batch();
    }

    /// The file of a batch. It stays open while the batch is out.
    fn file_of(&self, write: &Write) -> &Arc<WalFile> {
        let file = self.files.get(&write.file);
        file.expect("a WAL writes only to the files that it has")
    }

    /// The descriptor for a write on the shard's ring, unless the thread is to write the batch. The
    /// ring takes less processor time, which counts on each replica. On a single server, the thread
    /// gives waiting clients the higher rate.
    pub fn for_ring(&self, write: &Write) -> Option<BorrowedFd<'_>> {
        let is_replicated = self.shared.disk.store.is_replicated();
        self.file_of(write)
            .direct()
            .filter(|_| is_replicated && self.has_written)
    }

    /// Writes a batch of the early log at once. One that was slow counts as failed, so that the WAL
    /// spares the shard the next ones for a while.
    pub fn write_early(&self, write: &Write, clock: Clock) -> Result<(), FileError> {
        let begun = clock.now();
        let error = match self
            .file_of(write)
            .write_cached(write.bytes(), write.offset)
        {
            Ok(()) if clock.now().since(begun) < EARLY_WRITE_MAX => return Ok(()),
            Ok(()) => io::Error::other("it has held up a shard"),
            Err(error) => error,
        };
        let disk = &self.shared.disk;
        let path = path_of(disk.store.path(), write.file);
        let text = format!(
            "Store: acknowledgements wait for the flush for a while, after a write to {}: {error}",
            path.display()
        );
        disk.logger.log(Record::new(Level::Warn, text));
        Err(meaning(&error))
    }

    /// Has the thread write a batch. The result is a [`Done::Written`].
    pub fn write_on_thread(&mut self, write: Write) {
        let job = WriteJob {
            file: Arc::clone(self.file_of(&write)),
            write,
            is_first: !self.has_written,
        };
        let mut thread = self.thread.lock();
        if !thread.work.is_running {
            drop(thread);
            let task = Task::Write(self.shard, job, Arc::clone(&self.thread));
            return self.shared.give_to_worker(task);
        }
        let earlier = thread.work.waiting.replace(job);
        assert!(earlier.is_none(), "one batch is out at a time");
        drop(thread);
        self.thread.wake_one();
    }

    /// Has a worker do a chore. The result is a [`Done::Chore`].
    pub fn begin_chore(&mut self, id: ChoreId, chore: Chore) {
        let file = match &chore {
            Chore::Zero { file, .. } => self.files.get(file).cloned(),
            Chore::Remove(file) => self.files.remove(file),
            Chore::Make { .. }
            | Chore::Put { .. }
            | Chore::RemoveEarlier { .. }
            | Chore::Append { .. } => None,
        };
        // Batches may wait for it, so a disk that does not finish it stands still.
        self.shared.disk.space.begin_commit_batch();
        self.shared.give_to_worker(Task::Chore(ChoreJob {
            shard: self.shard,
            id,
            chore,
            file,
            is_last: self.files.keys().all(|it| it.is_early_log()),
        }));
    }

    /// Returns the arguments for the WAL.
    pub fn chore_done(&mut self, done: ChoreDone) -> (ChoreId, Result<(), FileError>) {
        self.shared.disk.space.end_commit_batch();
        let result = done.result.map(|made| {
            let made = made.map(|(name, file)| (name, Arc::new(file)));
            self.files.extend(made);
        });
        (done.id, result)
    }

    /// The room on the disk of a member of a cluster. A single server needs no such limit: on a
    /// disk with little room, its commit batches do not go through the WAL.
    pub fn disk_room(&self) -> Option<u64> {
        let disk = &self.shared.disk;
        disk.store.is_replicated().then(|| disk.space.room())
    }

    /// Lets the monitor and the streams see the present state of the WAL.
    pub fn show(&mut self, figures: trunkline_wal::Figures, fault: Option<FileError>) {
        let shown = &self.shared.disk.figures;
        if figures != self.figures {
            shown.recount_wal(&self.figures, &figures);
            let space = &self.shared.disk.space;
            space.recount_wal_surplus(self.figures.surplus_bytes, figures.surplus_bytes);
            self.figures = figures;
        }
        if std::mem::replace(&mut self.fault, fault) != fault {
            // The fault is that of no stream, and no stream has such a number.
            let nameless = Arc::new(StreamDirectory {
                account: String::new(),
                stream: String::new(),
                number: u64::MAX - u64::from(self.shard.0),
            });
            // A fault counts when it is repeated.
            (0..2).for_each(|_| shown.faults.note(&nameless, fault));
        }
    }
}

impl Drop for WalWriter {
    fn drop(&mut self) {
        self.thread.close();
    }
}

/// The life of the thread that writes the batches of a shard.
pub(crate) fn write_batches(disk: &Disk, handover: &Handover, done: impl Fn(Done)) {
    while let Some(job) = handover.next(|thread| thread.waiting.take()) {
        done(job.perform(disk));
    }
}

impl WriteJob {
    pub(crate) fn perform(self, disk: &Disk) -> Done {
        let WriteJob {
            file,
            write,
            is_first,
        } = self;
        let attempt = || file.write(write.bytes(), write.offset);
        let result = attempt().or_else(|_| {
            let result = disk.attempt(&path_of(disk.store.path(), write.file), attempt);
            disk.reserve.note_change();
            result
        });
        // The worker that removes the file must be the one that closes it.
        drop(file);
        if is_first && result.is_ok() {
            // A failure is logged. It must not keep a member on a full disk from voting.
            let (store, id) = (disk.store.path(), (write.file.run, write.file.wal));
            let _ = disk.attempt(store, || witness::create(store, id));
            disk.reserve.note_change();
        }
        Done::Written(write, result.map_err(|it| meaning(&it)))
    }
}
