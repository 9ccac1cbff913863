//! The threads that work on the files of streams. A shard never waits for a file.
//!
//! - All shards share the threads. Linked orders are done by one thread. All others are
//!   independent, also those of one stream, so the next free thread takes them.
//! - The threads spend their time in flushes of the disk. Flushes of several files at once take
//!   little longer than one: the file system writes their metadata together. So one thread a shard
//!   would let streams wait for one another. On ext4 on a virtual disk, 1, 4 and 8 threads did 134,
//!   1173 and 1970 flushes a second.
//! - Copies of what is left in a file can wait. Other work goes first, and at most
//!   `PATIENT_THREADS` copy.
//! - The queue needs no limit of its own: a log has one wave in flight, and one read for each
//!   place that is read.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "these threads may wait; a shard that brings orders finds the lock free or held for less than a microsecond, once per wave"
)]

use super::directory::StoreDirectory;
use super::figures::{Kind, StoreFigures};
use super::reserve::Reserve;
use super::unsynced::Unsynced;
use super::work::{self, Syncs};
use crate::logger::Logger;
use crate::runtime::files::ownership;
use crate::runtime::work_queue::WorkQueue;
use bytes::Bytes;
use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use trunkline_configuration::base::ids::{ConnectionId, ShardId};
use trunkline_configuration::base::log::{Level, Record};
use trunkline_configuration::config::jetstream::SyncInterval;
use trunkline_jetstream::home::StreamId;
use trunkline_jetstream::store::{DiskSpace, FileOp, Work};
use trunkline_shards::session::role::{FileDone, FileWork};

/// Flushes that are done at once.
const THREADS: usize = 8;

/// Threads that do work that can wait.
const PATIENT_THREADS: usize = 2;

/// A handle to the workers. Clones share them. They end when the last handle is dropped and the
/// queue is empty.
#[derive(Clone, Debug)]
pub struct StoreWorkers {
    queue: Arc<StopOnDrop>,
    figures: Arc<StoreFigures>,
    /// Linked orders of which the last one is still to come.
    linked: Vec<FileOp>,
}

/// Linked orders.
#[derive(Debug)]
struct Job {
    shard: ShardId,
    home: ConnectionId,
    stream: StreamId,
    orders: Vec<FileOp>,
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

/// Ends the workers when it is dropped.
#[derive(Debug)]
struct StopOnDrop {
    queue: Arc<Queue>,
    reserve: Arc<Reserve>,
    /// With a `sync_interval`: the files that wait, and the thread that syncs them.
    late: Option<(Arc<Unsynced>, JoinHandle<()>)>,
}

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.queue.close();
        self.reserve.close();
        if let Some((unsynced, thread)) = self.late.take() {
            // The server is about to end, and should not leave data in the kernel's memory only.
            unsynced.close();
            let _ = thread.join();
        }
    }
}

type Queue = WorkQueue<Jobs>;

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
        let queue = Arc::new(Queue::default());
        let late = match sync_interval {
            SyncInterval::Always => None,
            SyncInterval::Every(interval) => Some(sync_late(interval, logger)?),
        };
        let figures = Arc::new(StoreFigures::default());
        let reserve = Reserve::new(store.path(), space, Arc::clone(&figures), logger.clone());
        let reserve = Arc::new(reserve);
        let watched = Arc::clone(&reserve);
        let watcher = thread::Builder::new().name("store-space".to_owned());
        watcher.spawn(move || watched.watch())?;
        for index in 0..THREADS {
            let (store, queue) = (Arc::clone(store), Arc::clone(&queue));
            let (figures, reserve) = (Arc::clone(&figures), Arc::clone(&reserve));
            let (done, logger) = (done.clone(), logger.clone());
            let unsynced = late.as_ref().map(|(unsynced, _)| Arc::clone(unsynced));
            thread::Builder::new()
                .name(format!("store-{index}"))
                .spawn(move || {
                    let syncs = unsynced.as_deref().map_or(Syncs::AtOnce, Syncs::Later);
                    while let Some(job) = queue.next(Jobs::take) {
                        let can_wait = job.can_wait();
                        let (shard, results) =
                            job.perform_and_count(&store, syncs, &reserve, &figures, &logger);
                        done(shard, results);
                        if can_wait {
                            // This thread looks for more work itself, so it needs to wake no other.
                            queue.lock().work.patient_threads -= 1;
                        }
                    }
                })?;
        }
        Ok(StoreWorkers {
            queue: Arc::new(StopOnDrop {
                queue,
                reserve,
                late,
            }),
            figures,
            linked: Vec::new(),
        })
    }

    pub fn figures(&self) -> &Arc<StoreFigures> {
        &self.figures
    }

    /// Queues the work of a home. Linked work begins when the last part of it is there.
    pub fn submit(&mut self, shard: ShardId, work: FileWork) {
        let FileWork {
            home,
            stream,
            order,
        } = work;
        let is_last = !order.is_linked;
        self.linked.push(order);
        if is_last {
            let queue = &self.queue.queue;
            let job = Job {
                shard,
                home,
                stream,
                orders: std::mem::take(&mut self.linked),
            };
            if let (Kind::Wave, bytes) = job.size() {
                self.figures.waits(bytes);
            }
            queue.lock().work.add(job);
            queue.wake_one();
        }
    }
}

/// Starts the thread that syncs files later.
fn sync_late(interval: Duration, logger: &Logger) -> io::Result<(Arc<Unsynced>, JoinHandle<()>)> {
    let unsynced = Arc::new(Unsynced::default());
    let (waiting, logger) = (Arc::clone(&unsynced), logger.clone());
    let thread = thread::Builder::new().name("store-sync".to_owned());
    let thread = thread.spawn(move || waiting.sync_every(interval, &logger))?;
    Ok((unsynced, thread))
}

impl Job {
    fn can_wait(&self) -> bool {
        self.orders.iter().all(|order| order.can_wait)
    }

    fn has(&self, is_it: impl Fn(&Work) -> bool) -> bool {
        self.orders.iter().any(|order| is_it(&order.work))
    }

    /// Does the work, and notes what it says about the disk before any client hears of it.
    fn perform_and_count(
        self,
        store: &StoreDirectory,
        syncs: Syncs<'_>,
        reserve: &Reserve,
        figures: &StoreFigures,
        logger: &Logger,
    ) -> (ShardId, Vec<FileDone>) {
        let ((kind, bytes), begun) = (self.size(), Instant::now());
        let stream = self.orders.last().map(|last| Arc::clone(&last.directory));
        let is_write = kind == Kind::Wave || self.has(|work| matches!(work, Work::RemoveStream));
        // A wave within the reserved space of its file takes no further space.
        let is_large = kind != Kind::Wave || self.has(|work| matches!(work, Work::Allocate { .. }));
        let (shard, results) = self.perform(store, syncs, reserve, logger);
        figures.count_done(kind, bytes, begun.elapsed());
        let error = results.iter().find_map(|done| done.result.as_ref().err());
        if error.is_some() {
            figures.count_failure();
        }
        match stream {
            Some(stream) if kind == Kind::Read => figures.note_read(stream, error.is_some()),
            Some(stream) => {
                if is_write {
                    figures.faults.note(&stream, error.copied());
                }
                reserve.note_work(&stream, is_large);
            }
            None => {}
        }
        (shard, results)
    }

    /// What it is for, and the bytes that it reads or writes.
    fn size(&self) -> (Kind, u64) {
        let (mut written, mut read, mut is_synced) = (0, 0, false);
        for order in &self.orders {
            match &order.work {
                Work::Write { pieces, .. } => {
                    written += pieces.iter().map(Bytes::len).sum::<usize>()
                }
                Work::Read { bytes, .. } => read += *bytes as usize,
                Work::Sync => is_synced = true,
                _ => {}
            }
        }
        match (self.can_wait(), is_synced) {
            (true, true) => (Kind::Copy, written as u64),
            (false, true) if written > 0 => (Kind::Wave, written as u64),
            (false, _) if read > 0 => (Kind::Read, read as u64),
            _ => (Kind::Other, 0),
        }
    }

    fn perform(
        self,
        store: &StoreDirectory,
        syncs: Syncs<'_>,
        reserve: &Reserve,
        logger: &Logger,
    ) -> (ShardId, Vec<FileDone>) {
        let Job {
            shard,
            home,
            stream,
            orders,
        } = self;
        let report = |path: &Path, error| {
            let advice = ownership::advice(path, &error);
            let text = format!("Store: {}: {error}{advice}", path.display());
            logger.log(Record::new(Level::Error, text));
        };
        let results = work::perform_with_reserve(store, syncs, Some(reserve), orders, report);
        let done = |(ticket, result)| FileDone {
            home,
            stream,
            ticket,
            result,
        };
        (shard, results.into_iter().map(done).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::store::directory::tests::Scratch;
    use crate::runtime::store::recovery::recover;
    use std::sync::mpsc::{Receiver, channel};
    use trunkline_configuration::base::ids::Slot;
    use trunkline_configuration::config::Options;
    use trunkline_configuration::subject::Subject;
    use trunkline_jetstream::home::Restored;
    use trunkline_jetstream::store::{Log, Lookup, NewMessage, StreamDirectory};

    const HOME: ConnectionId = ConnectionId {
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
            loop {
                let mut orders = Vec::new();
                log.take_orders(&mut orders);
                self.submit(orders);
                if log.durable() == log.end() {
                    return;
                }
                for done in self.done.recv().expect("a result") {
                    assert_eq!((done.home, done.stream), (HOME, StreamId(7)));
                    log.completed(done.ticket, done.result);
                }
            }
        }

        fn submit(&mut self, orders: Vec<FileOp>) {
            for order in orders {
                let (home, stream) = (HOME, StreamId(7));
                let work = FileWork {
                    home,
                    stream,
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
        append(&mut log, 10);
        stage.settle(&mut log);
        let late = &stage.workers.queue.late;
        let (unsynced, _) = late.as_ref().expect("files wait");
        let unsynced = Arc::clone(unsynced);
        assert_eq!(unsynced.count(), 1);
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
}
