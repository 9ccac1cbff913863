//! The thread pool that performs file I/O for streams, so that shards never block on a file.
//!
//! - All shards share the threads. A chain of linked operations runs on one thread. All other
//!   operations are independent, even within one stream, and go to the next free thread.
//! - The threads spend most of their time in fsync. Concurrent fsyncs of several files take little
//!   longer than one, because the file system commits their metadata together. One thread per shard
//!   would make streams wait for each other. On ext4 on a virtual disk, 1, 4 and 8 threads achieved
//!   134, 1173 and 1970 fsyncs per second.
//! - The WALs' background jobs have the highest priority.
//! - Compaction has the lowest priority, and uses at most `LOW_PRIORITY_THREADS` threads.
//! - The queue needs no bound of its own, because a log has one commit batch in flight, and one
//!   read per position being read.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "these threads may wait; a shard that brings orders finds the lock free or held for less than a microsecond, once per commit batch"
)]

use super::directory::StoreDirectory;
use super::job::{Disk, FileJob};
use super::linked::ChainBuilder;
use super::reserve::{LOW_BYTES, Reserve};
use super::stats::{JobKind, StoreStats};
use super::unsynced::UnsyncedFiles;
use super::wal::directory::WalDirectory;
use super::wal::jobs::{WalJobDone, WalJobRequest};
use super::wal::thread::{WriteJob, WriterQueue, write_batches};
use super::wal::writer::WalWriter;
use super::work::SyncMode;
use std::collections::VecDeque;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use trunkline_base::ids::ShardId;
use trunkline_base::log::{Level, Record};
use trunkline_configuration::config::jetstream::SyncInterval;
use trunkline_jetstream::file_work::{FileCompletion, FileRequest};
use trunkline_log::{DiskSpace, FileError};
use trunkline_os::logger::Logger;
use trunkline_os::machine::cores;
use trunkline_os::machine::usage::descriptors_max;
use trunkline_os::work_queue::WorkQueue;
use trunkline_wal::BatchWrite;

/// Minimum number of workers, and so of concurrent fsyncs. Workers also copy, compress and encrypt,
/// so a larger machine gets one per core.
const THREADS_MIN: usize = 8;
const THREADS_MAX: usize = 32;

/// Maximum number of threads that do low-priority work.
const LOW_PRIORITY_THREADS: usize = 2;

/// A worker may have a file, its copy and their directory open.
const DESCRIPTORS_PER_THREAD: u64 = 3;
/// Descriptors for a WAL under load: its active files, spares, files being replaced by larger ones,
/// and its early log.
const DESCRIPTORS_PER_WAL: u64 = 7;

/// A cloneable handle to the workers. They exit when the last handle is dropped and the queue is
/// empty.
#[derive(Clone, Debug)]
pub struct StoreWorkers {
    threads: Arc<StopOnDrop>,
    chain_builder: ChainBuilder,
}

/// A completion for a shard.
#[derive(Debug)]
pub enum Completion {
    Files(Vec<FileCompletion>),
    /// A WAL batch, to be passed to [`WalWriter::record_write_end`].
    Written(BatchWrite, Result<(), FileError>),
    WalJob(WalJobDone),
}

#[derive(Debug)]
pub(super) enum Task {
    FileOps(FileJob),
    WalJob(WalJobRequest),
    /// A batch from a shard whose WAL has no thread yet. The worker starts the thread, because one
    /// started by the shard would inherit its CPU pinning.
    Write(ShardId, WriteJob, Arc<WriterQueue>),
}

/// The queued tasks, by priority.
#[derive(Debug, Default)]
struct TaskQueues {
    wal_tasks: VecDeque<Task>,
    normal_priority: VecDeque<Task>,
    low_priority: VecDeque<Task>,
    /// Number of threads currently doing low-priority work.
    low_priority_threads: usize,
}

impl TaskQueues {
    fn add(&mut self, task: Task) {
        match &task {
            Task::FileOps(job) if job.is_low_priority() => self.low_priority.push_back(task),
            Task::FileOps(_) => self.normal_priority.push_back(task),
            // Many segment writes can arrive at once, so they queue behind the other WAL tasks.
            Task::WalJob(job) if job.is_for_segment() => self.wal_tasks.push_back(task),
            // These tasks go first. All streams of a shard may be waiting for them, and a WAL has
            // only a few in flight.
            Task::WalJob(_) | Task::Write(..) => self.wal_tasks.push_front(task),
        }
    }

    fn take(&mut self) -> Option<Task> {
        if let Some(task) = self
            .wal_tasks
            .pop_front()
            .or_else(|| self.normal_priority.pop_front())
        {
            return Some(task);
        }
        if self.low_priority_threads >= LOW_PRIORITY_THREADS {
            return None;
        }

        let task = self.low_priority.pop_front()?;
        self.low_priority_threads += 1;
        Some(task)
    }
}

/// Receives each finished job on the worker's thread. It is a trait object so that the workers'
/// loops are compiled in this crate, and not at the optimisation level of the caller's crate.
type OnDone = Arc<dyn Fn(ShardId, Completion) + Send + Sync>;

/// The state shared by the threads.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) disk: Disk,
    queue: WorkQueue<TaskQueues>,
    thread_count: usize,
    /// The device of the store's directory, and so of the WALs.
    device: u64,
    /// The files awaiting an fsync, if there is a `sync_interval`.
    unsynced: Option<UnsyncedFiles>,
}

/// Stops the threads when dropped.
#[derive(Debug)]
struct StopOnDrop {
    shared: Arc<Shared>,
    /// The thread that fsyncs segments periodically, if there is a `sync_interval`.
    sync_thread: Option<JoinHandle<()>>,
}

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        let shared = &self.shared;
        let disk = &self.shared.disk;
        shared.queue.close();
        disk.reserve.close();
        // The server is shutting down, and should leave all data durable in the segments.
        if let Some(unsynced) = &shared.unsynced {
            unsynced.close();
        }
        if let Some(sync_thread) = self.sync_thread.take() {
            let _ = sync_thread.join();
        }

        let Ok(mut wal_directory) = WalDirectory::list(disk.store.path()) else {
            return;
        };
        if wal_directory.files.is_empty() {
            let _ = wal_directory.remove();
        } else if !disk.store.is_replicated() {
            let path = wal_directory.path.display();
            let text = format!(
                "Store: the write-ahead log {path} is kept, because the next start needs it"
            );
            disk.logger.log(Record::new(Level::Error, text));
        }
    }
}

impl StoreWorkers {
    /// Starts the workers. They inherit the caller's CPU affinity, call `on_done` on their own
    /// threads, and keep `space` up to date.
    ///
    /// # Errors
    /// Fails if a thread cannot be started.
    pub fn start(
        store: &Arc<StoreDirectory>,
        sync_interval: SyncInterval,
        space: Arc<DiskSpace>,
        logger: &Logger,
        on_done: OnDone,
    ) -> io::Result<StoreWorkers> {
        // By default, a write beyond the process's file size limit kills the server. With any
        // handler installed, the write just fails.
        signal_hook::flag::register(libc::SIGXFSZ, Arc::default())?;

        let stats = Arc::new(StoreStats::default());
        let reserve = Reserve::new(
            store,
            Arc::clone(&space),
            Arc::clone(&stats),
            logger.clone(),
        );
        let shared = Arc::new(Shared {
            disk: Disk {
                store: Arc::clone(store),
                reserve,
                space,
                stats,
                logger: logger.clone(),
                has_wal_directory: false.into(),
            },
            queue: WorkQueue::default(),
            thread_count: cores::usable_count().clamp(THREADS_MIN, THREADS_MAX),
            device: store.path().metadata()?.dev(),
            unsynced: (sync_interval != SyncInterval::Always)
                .then(|| UnsyncedFiles::new(descriptors_max() / 16)),
        });

        shared.spawn("store-space", |shared| shared.disk.reserve.watch())?;
        let sync_thread = match sync_interval {
            SyncInterval::Always => None,
            SyncInterval::Every(interval) => Some(shared.spawn("store-sync", move |shared| {
                let unsynced = shared
                    .unsynced
                    .as_ref()
                    .expect("`unsynced` is set whenever there is a sync interval");
                unsynced.sync_every(interval, &shared.disk.logger);
            })?),
        };
        for index in 0..shared.thread_count {
            let on_done = Arc::clone(&on_done);
            shared.spawn(&format!("store-{index}"), move |shared| {
                shared.run_worker(&on_done)
            })?;
        }

        Ok(StoreWorkers {
            threads: Arc::new(StopOnDrop {
                shared,
                sync_thread,
            }),
            chain_builder: ChainBuilder::default(),
        })
    }

    pub fn stats(&self) -> &Arc<StoreStats> {
        &self.threads.shared.disk.stats
    }

    /// The number of file descriptors to reserve for the store, given the number of shards.
    pub fn descriptors(&self, shards: u64) -> u64 {
        let shared = &self.threads.shared;
        let unsynced_files = shared
            .unsynced
            .as_ref()
            .map_or(0, |unsynced| unsynced.files_max);
        shared.thread_count as u64 * DESCRIPTORS_PER_THREAD
            + shards * DESCRIPTORS_PER_WAL
            + unsynced_files
    }

    /// Creates the disk interface for a shard's WAL.
    pub fn wal_writer(&self, shard: ShardId) -> WalWriter {
        WalWriter::new(shard, Arc::clone(&self.threads.shared))
    }

    /// Queues a file operation from a shard. A linked chain starts once its last operation has been
    /// submitted.
    pub fn submit(&mut self, shard: ShardId, request: FileRequest) {
        let FileRequest { session, log, op } = request;
        if let Some(requests) = self.chain_builder.add(op) {
            self.threads.shared.submit_file_job(FileJob {
                shard,
                session,
                log,
                requests,
            });
        }
    }
}

impl Shared {
    fn spawn(
        self: &Arc<Shared>,
        name: &str,
        run: impl FnOnce(&Arc<Shared>) + Send + 'static,
    ) -> io::Result<JoinHandle<()>> {
        let shared = Arc::clone(self);
        let thread = thread::Builder::new().name(name.to_owned());
        thread.spawn(move || run(&shared))
    }

    fn submit_file_job(&self, job: FileJob) {
        if let (JobKind::CommitBatch, bytes) = job.classify() {
            self.disk.stats.record_queued(bytes);
            self.disk.space.begin_commit_batch();
        }
        self.submit_task(Task::FileOps(job));
    }

    pub(super) fn submit_task(&self, task: Task) {
        self.queue.lock().work.add(task);
        self.queue.wake_one();
    }

    fn sync_mode(&self) -> SyncMode<'_> {
        // When space is low, bypass the WAL, because startup might be unable to replay data that
        // only the WAL has.
        let wal_device = (self.disk.space.available() >= LOW_BYTES).then_some(self.device);
        (self.unsynced.as_ref()).map_or(SyncMode::Immediate { wal_device }, SyncMode::Deferred)
    }

    /// A worker's main loop.
    fn run_worker(self: &Arc<Shared>, on_done: &OnDone) {
        while let Some(task) = self.queue.next(TaskQueues::take) {
            match task {
                Task::FileOps(job) => {
                    let shard = job.shard;
                    let is_low_priority = job.is_low_priority();
                    job.perform(&self.disk, self.sync_mode(), |completions| {
                        on_done(shard, Completion::Files(completions))
                    });
                    if is_low_priority {
                        // This thread polls for more work next, so no other needs waking.
                        self.queue.lock().work.low_priority_threads -= 1;
                    }
                }
                Task::WalJob(job) => {
                    on_done(job.shard, Completion::WalJob(job.perform(&self.disk)))
                }
                Task::Write(shard, job, writer_queue) => {
                    // Do not start a thread for the first batch, because the shard may write all
                    // later batches through its io_uring.
                    if !job.needs_sentinel {
                        let on_done = Arc::clone(on_done);
                        let thread_queue = Arc::clone(&writer_queue);
                        let thread = self.spawn(&format!("store-wal-{shard}"), move |shared| {
                            write_batches(&shared.disk, &thread_queue, |result| {
                                on_done(shard, result)
                            });
                        });
                        writer_queue.lock().work.is_running = thread.is_ok();
                    }

                    on_done(shard, job.perform(&self.disk));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::directory::tests::Scratch;
    use crate::recovery::recover;
    use std::sync::mpsc::{Receiver, channel};
    use std::time::Duration;
    use trunkline_base::ids::{ConnectionId, Slot};
    use trunkline_base::subject::Subject;
    use trunkline_configuration::config::Options;
    use trunkline_jetstream::ids::{LogId, StreamId};
    use trunkline_jetstream::restored::Restored;
    use trunkline_log::FileOp;
    use trunkline_log::{Log, Lookup, NewMessage, StreamDirectory};

    const SESSION: ConnectionId = ConnectionId {
        slot: Slot(3),
        generation: 0,
    };

    struct Stage {
        store: Arc<StoreDirectory>,
        workers: StoreWorkers,
        logger: Logger,
        on_done: Receiver<Vec<FileCompletion>>,
    }

    impl Stage {
        fn new(scratch: &Scratch, sync_interval: SyncInterval) -> Stage {
            let store = StoreDirectory::open(scratch.path()).expect("a store");
            Stage::with(store, sync_interval)
        }

        fn in_cluster(scratch: &Scratch) -> Stage {
            let store = StoreDirectory::open_for(scratch.path(), Some("a"), &Default::default())
                .expect("a store");
            Stage::with(store, SyncInterval::Always)
        }

        fn with(store: StoreDirectory, sync_interval: SyncInterval) -> Stage {
            let store = Arc::new(store);
            let logger = Logger::start(&Options::default()).expect("a log");
            let (sender, on_done) = channel();
            let report = move |shard, results| {
                assert_eq!(shard, ShardId(1));
                if let Completion::Files(results) = results {
                    let _ = sender.send(results);
                }
            };
            let workers = StoreWorkers::start(
                &store,
                sync_interval,
                Arc::default(),
                &logger,
                Arc::new(report),
            );
            let workers = workers.expect("threads");
            Stage {
                store,
                workers,
                logger,
                on_done,
            }
        }

        /// Runs all of a log's work to completion.
        fn settle(&mut self, log: &mut Log) {
            log.flush();
            let mut awaited = 0;
            loop {
                let mut requests = Vec::new();
                log.take_requests(&mut requests);
                awaited += requests.len();
                self.submit(requests);
                // Drain every result, or a leftover would reach the next log.
                if awaited == 0 {
                    return assert_eq!(log.durable(), log.end());
                }
                for on_done in self.on_done.recv().expect("a result") {
                    awaited -= 1;
                    assert_eq!(
                        (on_done.session, on_done.log),
                        (SESSION, LogId::Stream(StreamId(7)))
                    );
                    log.handle_completion(on_done.ticket, on_done.result);
                }
            }
        }

        fn submit(&mut self, requests: Vec<FileOp>) {
            for op in requests {
                let session = SESSION;
                let log = LogId::Stream(StreamId(7));
                let request = FileRequest { session, log, op };
                self.workers.submit(ShardId(1), request);
            }
        }
    }

    fn directory() -> Arc<StreamDirectory> {
        Arc::new(StreamDirectory {
            account: "$G".to_owned(),
            stream: "ORDERS".to_owned(),
            number: 7,
        })
    }

    fn append(log: &mut Log, count: u64) {
        for time in 0..count {
            log.append(&NewMessage {
                subject: Subject::new(b"a").expect("a subject"),
                headers: b"",
                payload: &[b'x'; 1000],
                time,
            });
        }
    }

    #[test]
    fn a_log_comes_back_from_its_files() {
        let scratch = Scratch::new("log");
        let mut stage = Stage::new(&scratch, SyncInterval::Always);
        let mut log = Log::in_files(directory(), 1, 1);
        log.set_segment_bytes_max(100_000);
        log.put_state(b".", br#"{"config":{"name":"ORDERS"}}"#);
        for _ in 0..5 {
            append(&mut log, 100);
            stage.settle(&mut log);
        }
        let (mut logs, _) = recover(&stage.store, 1, &stage.logger).expect("it can be read");
        let again = logs.pop().expect("a stream");
        assert_eq!(again.directory, directory());
        let Restored::Read(mut opened) = again.restored else {
            panic!("it has no checkpoint, so it is read");
        };
        assert_eq!(opened.log.state(), log.state());
        // Reads a message from the file.
        let log = &mut opened.log;
        assert_eq!(log.get(250), Lookup::Reading);
        append(log, 1);
        stage.settle(log);
        assert!(matches!(log.get(250), Lookup::Ready(stored) if stored.payload().len() == 1000));
        log.delete();
        stage.settle(log);
        let (logs, _) = recover(&stage.store, 1, &stage.logger).expect("it can be read");
        assert!(logs.is_empty() && !stage.store.stream_path(&directory()).exists());
    }

    #[test]
    fn files_are_synced_later_with_an_interval() {
        let scratch = Scratch::new("interval");
        let interval = SyncInterval::Every(Duration::from_secs(3600));
        let mut stage = Stage::new(&scratch, interval);
        let mut log = Log::in_files(directory(), 1, 1);
        let shared = Arc::clone(&stage.workers.threads.shared);
        let unsynced = shared
            .unsynced
            .as_ref()
            .expect("`unsynced` is set whenever there is a sync interval");
        // The commit batch that creates the stream is synced immediately.
        for waiting in [0, 1] {
            append(&mut log, 10);
            stage.settle(&mut log);
            assert_eq!(unsynced.count(), waiting);
        }
        drop(stage);
        assert_eq!(unsynced.count(), 0);
    }

    #[test]
    fn a_failed_order_fails_those_that_are_linked_to_it() {
        let scratch = Scratch::new("failure");
        let mut stage = Stage::new(&scratch, SyncInterval::Always);
        let mut log = Log::in_files(directory(), 1, 1);
        append(&mut log, 1);
        stage.settle(&mut log);
        let stream = stage.store.stream_path(&directory());
        std::fs::remove_dir_all(&stream).expect("the stream's directory");
        append(&mut log, 1);
        let mut requests = Vec::new();
        log.flush();
        log.take_requests(&mut requests);
        let count = requests.len();
        stage.submit(requests);
        let on_done = stage.on_done.recv().expect("results");
        let failed = on_done.iter().filter(|on_done| on_done.result.is_err());
        assert_eq!((on_done.len(), failed.count()), (count, count));
    }

    #[test]
    fn a_start_finds_the_old_raft_logs_of_the_streams_that_are_there() {
        let scratch = Scratch::new("raft");
        let mut stage = Stage::in_cluster(&scratch);
        let mut log = Log::in_files(directory(), 1, 1);
        log.put_state(b".", br#"{"config":{"name":"ORDERS"}}"#);
        stage.settle(&mut log);
        // This is member 7 of a group of its own, with no entries.
        let member = [1, 2, 7, 4, 1, 1, 7, 1, 1, 2, 7, 4, 4];
        for (number, state) in [(1, &b"no member"[..]), (7, &member), (8, &member)] {
            let directory = trunkline_consensus::legacy_logs::directory_for("ORDERS", number);
            let mut log = Log::in_files(directory, 1, 1);
            log.put_state(b"raft", state);
            stage.settle(&mut log);
        }
        let (streams, replay) = recover(&stage.store, 1, &stage.logger).expect("it can be read");
        assert_eq!(streams.len(), 1);
        assert_eq!(Vec::from_iter(replay.members.into_keys()), [7]);
        assert_eq!(Vec::from_iter(replay.lost), [1]);
        let unmounted = stage.store.path().join("A");
        std::os::unix::fs::symlink("missing", &unmounted).expect("a link");
        let rejected = recover(&stage.store, 1, &stage.logger).unwrap_err();
        assert!(
            rejected.contains("needs the directories of all accounts"),
            "{rejected}"
        );
    }

    #[test]
    fn a_directory_that_is_made_again_has_no_old_bytes() {
        let scratch = Scratch::new("again");
        let mut stage = Stage::in_cluster(&scratch);
        let path = stage.store.stream_path(&directory());
        let fill = |stage: &mut Stage, seed, commits| {
            let mut log = Log::in_files(directory(), 1, seed);
            log.put_state(b".", br#"{"config":{"name":"ORDERS"}}"#);
            for _ in 0..commits {
                append(&mut log, seed);
                stage.settle(&mut log);
            }
            log
        };
        let mut log = fill(&mut stage, 1, 5);
        // The remains of an earlier removal block this one.
        std::fs::create_dir_all(path.with_added_extension("deleted").join("old")).expect("a path");
        log.delete();
        stage.settle(&mut log);
        fill(&mut stage, 2, 5);
        // Simulate a removal that could not delete the files.
        std::fs::write(path.join("deleted"), "").expect("a mark");
        std::fs::copy(path.join("00000001.seg"), path.join("00000002.seg")).expect("a copy");
        let log = fill(&mut stage, 3, 5);
        let (mut logs, _) = recover(&stage.store, 1, &stage.logger).expect("it can be read");
        let Some(Restored::Read(opened)) = logs.pop().map(|one| one.restored) else {
            panic!("it has no checkpoint, so it is read");
        };
        assert_eq!(
            (opened.log.state(), opened.report),
            (log.state(), Default::default())
        );
    }
}
