//! The disk as the WAL of one shard sees it. *Hot path, on the shard.* Nothing here waits for the
//! disk.
//!
//! In a cluster, a shard writes on its ring if it can. Otherwise a thread does, which a shard gets
//! when it first needs one. That thread also repeats a write that has failed on the ring, so it
//! alone deals with errors and with the reserve. The workers write the first batch, and all others
//! for as long as no thread can be started.

use super::WalFile;
use super::chores::{ChoreDone, ChoreJob};
use super::thread::{self, Handover, WriteJob};
use crate::figures::Kind;
use crate::workers::{Done, Shared, Task};
use std::collections::BTreeMap;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use trunkline_base::clock::Now;
use trunkline_base::ids::ShardId;
use trunkline_log::{FileError, StreamDirectory};
use trunkline_wal::{Chore, ChoreId, FileName, Write};

/// The files of one WAL, and the accounts of its writes.
#[derive(Debug)]
pub struct WalWriter {
    shard: ShardId,
    shared: Arc<Shared>,
    files: BTreeMap<FileName, Arc<WalFile>>,
    thread: Arc<Handover>,
    /// The early log has its own, because the other one spends its time in flushes.
    early_thread: Arc<Handover>,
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

    /// Has a thread write a batch of the early log, and gives it the shard's core for a moment.
    /// Without a result here, it comes as a [`Done::Written`].
    pub fn write_early(&mut self, write: Write) -> Option<Done> {
        let job = WriteJob::new(self.file_of(&write), write, false);
        self.give(job, &self.early_thread, true)
    }

    /// Has the thread write a batch. The result is a [`Done::Written`].
    pub fn write_on_thread(&mut self, write: Write) {
        let job = WriteJob::new(self.file_of(&write), write, !self.has_written);
        self.give(job, &self.thread, false);
    }

    fn give(&self, job: WriteJob, thread: &Arc<Handover>, is_awaited: bool) -> Option<Done> {
        thread::give(thread, job, is_awaited).unwrap_or_else(|job| {
            let task = Task::Write(self.shard, job, Arc::clone(thread));
            self.shared.give_to_worker(task);
            None
        })
    }

    /// Has a worker do a chore. The result is a [`Done::Chore`].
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
        self.early_thread.close();
    }
}
