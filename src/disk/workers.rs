//! The threads that work on the files of streams. A shard never waits for a file.
//!
//! - All shards share the threads. Linked orders are done by one thread. All others are
//!   independent, also those of one stream, so the next free thread takes them.
//! - The threads spend their time in flushes of the disk. Flushes of several files at once take
//!   little longer than one: the file system writes their metadata together. So one thread a shard
//!   would let streams wait for one another. On ext4 on a virtual disk, 1, 4 and 8 threads did 134,
//!   1173 and 1970 flushes a second.
//! - Small commit batches go to one further thread, which flushes them together in the journal.
//! - Copies of what is left in a file can wait. Other work goes first, and at most
//!   `PATIENT_THREADS` copy.
//! - The queue needs no limit of its own: a log has one commit batch in flight, and one read for
//!   each place that is read.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "these threads may wait; a shard that brings orders finds the lock free or held for less than a microsecond, once per commit batch"
)]

use super::directory::StoreDirectory;
use super::figures::{Kind, StoreFigures};
use super::job::{Disk, Job};
use super::journal::{Journal, Maintenance, SmallCommitBatch};
use super::reserve::Reserve;
use super::unsynced::Unsynced;
use super::work::Syncs;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Instant;
use trunkline_base::ids::ShardId;
use trunkline_base::log::{Level, Record};
use trunkline_configuration::config::jetstream::SyncInterval;
use trunkline_jetstream::file_work::{FileDone, FileWork};
use trunkline_log::{DiskSpace, FileOp};
use trunkline_os::logger::Logger;
use trunkline_os::work_queue::WorkQueue;

/// Flushes that are done at once.
const THREADS: usize = 8;

/// Threads that do work that can wait.
const PATIENT_THREADS: usize = 2;

/// Commit batches that share one flush of the journal.
const COMMIT_BATCHES_A_FLUSH_MAX: usize = 256;

/// A handle to the workers. Clones share them. They end when the last handle is dropped and the
/// queue is empty.
#[derive(Clone, Debug)]
pub struct StoreWorkers {
    threads: Arc<StopOnDrop>,
    /// Linked orders of which the last one is still to come.
    linked: Vec<FileOp>,
}

/// Work that waits.
#[derive(Debug, Default)]
struct Jobs {
    urgent: VecDeque<Job>,
    patient: VecDeque<Job>,
    /// Threads that do patient work just now.
    patient_threads: usize,
}

impl Jobs {
    fn add(&mut self, job: Job) {
        match job.can_wait() {
            true => self.patient.push_back(job),
            false => self.urgent.push_back(job),
        }
    }

    fn take(&mut self) -> Option<Job> {
        if self.urgent.is_empty() && self.patient_threads < PATIENT_THREADS {
            let job = self.patient.pop_front()?;
            self.patient_threads += 1;
            return Some(job);
        }
        self.urgent.pop_front()
    }
}

/// What the threads share.
#[derive(Debug)]
struct Shared {
    disk: Disk,
    queue: WorkQueue<Jobs>,
    /// The commit batches that wait for the journal.
    small_commit_batches: WorkQueue<VecDeque<Job>>,
    journal: Arc<Journal>,
    /// With a `sync_interval`: the files that wait. There is no journal then.
    unsynced: Option<Unsynced>,
}

/// Ends the threads when it is dropped.
#[derive(Debug)]
struct StopOnDrop {
    shared: Arc<Shared>,
    /// The thread that flushes segments later: for the journal, or for the `sync_interval`.
    flusher: Option<JoinHandle<()>>,
}

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        let shared = &self.shared;
        shared.small_commit_batches.close();
        shared.queue.close();
        shared.disk.reserve.close();
        // The server is about to end, and should leave all data durable in the segments.
        shared.journal.close();
        if let Some(unsynced) = &shared.unsynced {
            unsynced.close();
        }
        if let Some(flusher) = self.flusher.take() {
            let _ = flusher.join();
        }
    }
}

impl StoreWorkers {
    /// Starts the workers. They may run on the cores that their creator may use, and call `done` on
    /// their threads. They keep `space` current.
    ///
    /// # Errors
    /// When a thread cannot be started.
    pub fn start(
        store: &Arc<StoreDirectory>,
        sync_interval: SyncInterval,
        space: Arc<DiskSpace>,
        logger: &Logger,
        done: impl Fn(ShardId, Vec<FileDone>) + Clone + Send + 'static,
    ) -> io::Result<StoreWorkers> {
        // Otherwise a write beyond the process's limit for the size of files ends the server. With
        // any handler, the write fails.
        signal_hook::flag::register(libc::SIGXFSZ, Arc::default())?;
        let figures = Arc::new(StoreFigures::default());
        let shared = Arc::new(Shared {
            disk: Disk {
                store: Arc::clone(store),
                reserve: Reserve::new(
                    store,
                    Arc::clone(&space),
                    Arc::clone(&figures),
                    logger.clone(),
                ),
                space,
                figures,
                logger: logger.clone(),
            },
            queue: WorkQueue::default(),
            small_commit_batches: WorkQueue::default(),
            journal: Arc::new(Journal::new(store.path())),
            unsynced: (sync_interval != SyncInterval::Always).then(Unsynced::default),
        });
        shared.spawn("store-space", |shared| shared.disk.reserve.watch())?;
        let flusher = shared.spawn("store-sync", move |shared| {
            shared.flush_later(sync_interval);
        })?;
        for index in 0..THREADS {
            let done = done.clone();
            shared.spawn(&format!("store-{index}"), |shared| shared.work(done))?;
        }
        shared.spawn("store-journal", |shared| shared.write_batches(done))?;
        let flusher = Some(flusher);
        Ok(StoreWorkers {
            threads: Arc::new(StopOnDrop { shared, flusher }),
            linked: Vec::new(),
        })
    }

    pub fn figures(&self) -> &Arc<StoreFigures> {
        &self.threads.shared.disk.figures
    }

    /// Queues the work of a host. Linked work begins when the last part of it is there.
    pub fn submit(&mut self, shard: ShardId, work: FileWork) {
        let FileWork {
            session,
            log,
            order,
        } = work;
        let is_last = !order.is_linked;
        self.linked.push(order);
        if is_last {
            self.threads.shared.add(Job {
                shard,
                session,
                log,
                orders: std::mem::take(&mut self.linked),
            });
        }
    }
}

impl Shared {
    fn spawn(
        self: &Arc<Shared>,
        name: &str,
        run: impl FnOnce(&Shared) + Send + 'static,
    ) -> io::Result<JoinHandle<()>> {
        let shared = Arc::clone(self);
        let thread = thread::Builder::new().name(name.to_owned());
        thread.spawn(move || run(&shared))
    }

    fn add(&self, job: Job) {
        if let (Kind::CommitBatch, bytes) = job.size() {
            self.disk.figures.waits(bytes);
            self.disk.space.begin_commit_batch();
        }
        if !self.journal.takes_commit_batches() || SmallCommitBatch::of(&job.orders).is_none() {
            return self.give_to_worker(job);
        }
        let mut waiting = self.small_commit_batches.lock();
        let is_first = waiting.work.is_empty();
        waiting.work.push_back(job);
        drop(waiting);
        if is_first {
            self.small_commit_batches.wake_one();
        }
    }

    fn give_to_worker(&self, job: Job) {
        self.queue.lock().work.add(job);
        self.queue.wake_one();
    }

    /// The life of a worker.
    fn work(&self, done: impl Fn(ShardId, Vec<FileDone>)) {
        let syncs = match &self.unsynced {
            None => Syncs::AtOnce(&self.journal),
            Some(unsynced) => Syncs::Later(unsynced),
        };
        while let Some(job) = self.queue.next(Jobs::take) {
            let (shard, can_wait) = (job.shard, job.can_wait());
            if self.unsynced.is_none() && SmallCommitBatch::of(&job.orders).is_some() {
                self.journal.count_commit_batch();
            }
            done(shard, job.perform(&self.disk, syncs));
            if can_wait {
                // This thread looks for more work itself, so it needs to wake no other.
                self.queue.lock().work.patient_threads -= 1;
            }
        }
    }

    /// The life of the journal's thread.
    fn write_batches(&self, done: impl Fn(ShardId, Vec<FileDone>)) {
        let take = |jobs: &mut VecDeque<Job>| {
            let count = jobs.len().min(COMMIT_BATCHES_A_FLUSH_MAX);
            (count > 0).then(|| jobs.drain(..count).collect::<Vec<Job>>())
        };
        while let Some(jobs) = self.small_commit_batches.next(take) {
            let begun = Instant::now();
            let durable = self.write_batch(jobs);
            let took = begun.elapsed();
            let mut results: BTreeMap<ShardId, Vec<FileDone>> = BTreeMap::new();
            for job in durable {
                let results = results.entry(job.shard).or_default();
                job.finish_commit_batch(&self.disk, took, results);
            }
            for (shard, results) in results {
                done(shard, results);
            }
        }
    }

    /// Returns the commit batches that the journal has made durable. The others go to the workers,
    /// who deal with all errors of segments.
    fn write_batch(&self, mut jobs: Vec<Job>) -> Vec<Job> {
        let mut added = Vec::with_capacity(jobs.len());
        let result = self.journal.write_batch(|batch| {
            added.extend(jobs.extract_if(.., |job| {
                let commit =
                    SmallCommitBatch::of(&job.orders).expect("only small commit batches wait here");
                let stream = self.disk.store.of(&job.orders[0].directory);
                batch.add(&self.disk.store, stream, &commit).is_ok()
            }));
        });
        if let Some(Err(error)) = result {
            let text = format!("Store: the journal could not be written: {error}");
            self.disk.logger.log(Record::new(Level::Warn, text));
            self.disk.figures.count_failure();
            jobs.append(&mut added);
        }
        jobs.into_iter().for_each(|job| self.give_to_worker(job));
        added
    }

    /// The life of the thread that flushes segments later.
    fn flush_later(&self, sync_interval: SyncInterval) {
        let disk = &self.disk;
        if let (Some(unsynced), SyncInterval::Every(interval)) = (&self.unsynced, sync_interval) {
            return unsynced.sync_every(interval, &disk.logger);
        }
        let maintenance = Maintenance {
            journal: Arc::clone(&self.journal),
            store: Arc::clone(&disk.store),
            figures: Arc::clone(&disk.figures),
            logger: disk.logger.clone(),
        };
        maintenance.run();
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
    use trunkline_log::{Log, Lookup, NewMessage, StreamDirectory};

    const SESSION: ConnectionId = ConnectionId {
        slot: Slot(3),
        reuse: 0,
    };

    struct Stage {
        store: Arc<StoreDirectory>,
        workers: StoreWorkers,
        logger: Logger,
        done: Receiver<Vec<FileDone>>,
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
            let (sender, done) = channel();
            let report = move |shard, results| {
                assert_eq!(shard, ShardId(1));
                let _ = sender.send(results);
            };
            let workers =
                StoreWorkers::start(&store, sync_interval, Arc::default(), &logger, report);
            let workers = workers.expect("threads");
            Stage {
                store,
                workers,
                logger,
                done,
            }
        }

        /// Does all work of a log.
        fn settle(&mut self, log: &mut Log) {
            log.flush();
            let mut awaited = 0;
            loop {
                let mut orders = Vec::new();
                log.take_orders(&mut orders);
                awaited += orders.len();
                self.submit(orders);
                // A result that stayed behind would reach the next log.
                if awaited == 0 {
                    return assert_eq!(log.durable(), log.end());
                }
                for done in self.done.recv().expect("a result") {
                    awaited -= 1;
                    assert_eq!(
                        (done.session, done.log),
                        (SESSION, LogId::Stream(StreamId(7)))
                    );
                    log.completed(done.ticket, done.result);
                }
            }
        }

        fn submit(&mut self, orders: Vec<FileOp>) {
            for order in orders {
                let (session, log) = (SESSION, LogId::Stream(StreamId(7)));
                let work = FileWork {
                    session,
                    log,
                    order,
                };
                self.workers.submit(ShardId(1), work);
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
        let mut logs = recover(&stage.store, 1, &stage.logger).expect("it can be read");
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
        let logs = recover(&stage.store, 1, &stage.logger).expect("it can be read");
        assert!(logs.is_empty() && !stage.store.of(&directory()).exists());
    }

    #[test]
    fn files_are_synced_later_with_an_interval() {
        let scratch = Scratch::new("interval");
        let interval = SyncInterval::Every(Duration::from_secs(3600));
        let mut stage = Stage::new(&scratch, interval);
        let mut log = Log::in_files(directory(), 1, 1);
        let shared = Arc::clone(&stage.workers.threads.shared);
        let unsynced = shared.unsynced.as_ref().expect("files wait");
        // The commit batch that creates the stream is synced at once.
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
        let stream = stage.store.of(&directory());
        std::fs::remove_dir_all(&stream).expect("the stream's directory");
        append(&mut log, 1);
        let mut orders = Vec::new();
        log.flush();
        log.take_orders(&mut orders);
        let count = orders.len();
        stage.submit(orders);
        let done = stage.done.recv().expect("results");
        let failed = done.iter().filter(|done| done.result.is_err());
        assert_eq!((done.len(), failed.count()), (count, count));
    }

    #[test]
    fn a_start_reads_the_raft_logs_of_the_streams_that_are_there() {
        let scratch = Scratch::new("raft");
        let mut stage = Stage::in_cluster(&scratch);
        let mut log = Log::in_files(directory(), 1, 1);
        log.put_state(b".", br#"{"config":{"name":"ORDERS"}}"#);
        stage.settle(&mut log);
        let internal = |number| StreamDirectory {
            account: "$RAFT".to_owned(),
            stream: "ORDERS".to_owned(),
            number,
        };
        for number in [1, !1, !7, !8] {
            let mut log = Log::in_files(Arc::new(internal(number)), 1, 1);
            log.put_state(b"raft", &number.to_le_bytes());
            stage.settle(&mut log);
        }
        // The second start would find checkpoints, if the first had written any.
        for _ in 0..2 {
            let mut numbers = Vec::new();
            for one in recover(&stage.store, 1, &stage.logger).expect("it can be read") {
                if let (true, Restored::Read(opened)) =
                    (stage.store.is_internal(&one.directory), one.restored)
                {
                    let number = one.directory.number;
                    assert_eq!(opened.states[&b"raft"[..]].value, number.to_le_bytes());
                    numbers.push(number);
                }
            }
            numbers.sort_unstable();
            assert_eq!(numbers, [1, !7, !1]);
            assert!(!stage.store.of(&internal(!8)).exists());
        }
        let unmounted = stage.store.path().join("A");
        std::os::unix::fs::symlink("missing", &unmounted).expect("a link");
        let refused = recover(&stage.store, 1, &stage.logger).unwrap_err();
        assert!(
            refused.contains("needs the directories of all accounts"),
            "{refused}"
        );
    }

    #[test]
    fn a_directory_that_is_made_again_has_no_old_bytes() {
        let scratch = Scratch::new("again");
        let mut stage = Stage::in_cluster(&scratch);
        let journal = Arc::clone(&stage.workers.threads.shared.journal);
        let path = stage.store.of(&directory());
        let fill = |stage: &mut Stage, seed, commits| {
            let mut log = Log::in_files(directory(), 1, seed);
            log.put_state(b".", br#"{"config":{"name":"ORDERS"}}"#);
            for _ in 0..commits {
                append(&mut log, seed);
                stage.settle(&mut log);
            }
            log
        };
        let mut log = fill(&mut stage, 1, 110);
        // A disk that is nearly full, or remote, gets no journal.
        let begun = Instant::now();
        while !journal.takes_commit_batches() && begun.elapsed() < Duration::from_secs(10) {
            thread::sleep(Duration::from_millis(5));
        }
        append(&mut log, 1);
        stage.settle(&mut log);
        // The remains of an earlier removal are in the way of this one.
        std::fs::create_dir_all(path.with_added_extension("deleted").join("old")).expect("a path");
        log.delete();
        stage.settle(&mut log);
        fill(&mut stage, 2, 5);
        // A removal that could neither wait for the journal nor remove the files.
        std::fs::write(path.join("deleted"), "").expect("a mark");
        std::fs::copy(path.join("00000001.seg"), path.join("00000002.seg")).expect("a copy");
        let log = fill(&mut stage, 3, 5);
        // The journal is still there, as after `kill -9`.
        let mut logs = recover(&stage.store, 1, &stage.logger).expect("it can be read");
        let Some(Restored::Read(opened)) = logs.pop().map(|one| one.restored) else {
            panic!("it has no checkpoint, so it is read");
        };
        assert_eq!(
            (opened.log.state(), opened.report),
            (log.state(), Default::default())
        );
        assert!(!stage.store.path().join("%journal.set-aside").exists());
    }
}
