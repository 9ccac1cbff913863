//! A shard's disk I/O: stream files, and the batches of its WAL. *Hot path.*

use super::Pump;
use rustix::io::Errno;
use trunkline_base::ids::ShardId;
use trunkline_base::limits::JOB_STEPS;
use trunkline_disk::wal::WalWriter;
use trunkline_disk::workers::{Completion, StoreWorkers};
use trunkline_jetstream::file_work::FileRequest;
use trunkline_log::FileError;
use trunkline_wal::{BatchWrite, WalJob, WalJobId};

/// One shard's handles to the store.
#[derive(Debug)]
pub(super) struct Store {
    wal: WalWriter,
    workers: StoreWorkers,
}

impl Store {
    pub(super) fn new(workers: StoreWorkers, shard: ShardId) -> Store {
        let wal = workers.wal_writer(shard);
        Store { wal, workers }
    }
}

/// Unwraps the store, borrowing only that field of the pump.
fn expect_store(store: &mut Option<Store>) -> &mut Store {
    let store = store.as_mut();
    store.expect("only a server with JetStream has streams, and it has a store")
}

impl Pump {
    pub(super) fn start_file_work(&mut self, work: FileRequest) {
        if let Some(store) = &mut self.store {
            store.workers.submit(self.io.id(), work);
            self.idle.await_disk();
        }
    }

    pub(super) fn start_wal_job(&mut self, id: WalJobId, job: WalJob) {
        expect_store(&mut self.store).wal.submit_job(id, job);
        self.publish_wal_stats();
    }

    /// Writes a WAL batch through the ring, or on a worker thread.
    pub(super) fn start_write(&mut self, write: BatchWrite) {
        let wal = &mut expect_store(&mut self.store).wal;
        if write.file.is_early_log() {
            return self.write_early(write);
        }
        wal.record_write_start(&write, self.io.now);
        let ring = self.io.driver.ring();
        match ring.zip(wal.ring_fd(&write, self.idle.is_client_prompt())) {
            Some((ring, file)) => ring.write(file, write),
            None => wal.write_on_thread(write),
        }
        self.idle.await_disk();
    }

    /// Writes to the early log, and waits briefly for the result. If it completes in time, the
    /// streams release their acks at once, so that they are sent in this turn.
    fn write_early(&mut self, write: BatchWrite) {
        let started = self.io.clock.now();
        let done = expect_store(&mut self.store).wal.write_early(write);
        if let Some(balance) = &mut self.io.balancer {
            balance.record_wait(started, self.io.clock.now());
        }
        if let Some(done) = done {
            self.handle_store_done(done);
            self.io.shard.set_budget(JOB_STEPS);
            self.io.shard.run_jobs();
        }
    }

    /// Handles the completion of a write through the ring.
    pub(super) fn handle_ring_write(&mut self, result: Result<usize, Errno>) {
        let write = self.io.driver.ring().and_then(|ring| ring.take_write());
        let write = write.expect("the ring keeps a batch until its write has completed");
        // After a short or failed write, a worker thread repeats the whole batch.
        if result == Ok(write.bytes().len()) {
            self.finish_write(write, Ok(()))
        } else {
            expect_store(&mut self.store).wal.write_on_thread(write)
        }
    }

    /// Handles a result from a store thread.
    pub(super) fn handle_store_done(&mut self, done: Completion) {
        match done {
            Completion::Files(results) => {
                for done in results {
                    self.io.shard.handle_file_done(done);
                }
            }
            Completion::Written(write, result) if write.file.is_early_log() => {
                self.io.shard.handle_wal_written(write, result);
            }
            Completion::Written(write, result) => self.finish_write(write, result),
            Completion::WalJob(done) => {
                let (id, result) = expect_store(&mut self.store).wal.handle_job_done(done);
                self.io.shard.handle_wal_job_done(id, result);
                self.publish_wal_stats();
            }
        }
    }

    fn finish_write(&mut self, write: BatchWrite, result: Result<(), FileError>) {
        expect_store(&mut self.store)
            .wal
            .record_write_end(&write, result.is_ok(), self.io.now);
        self.io.shard.handle_wal_written(write, result);
        self.publish_wal_stats();
    }

    fn publish_wal_stats(&mut self) {
        if let Some(free_bytes) = expect_store(&mut self.store).wal.free_space() {
            self.io.shard.set_wal_free_space(free_bytes);
        }
        let stats = self.io.shard.wal_stats();
        let error = self.io.shard.wal_error();
        expect_store(&mut self.store)
            .wal
            .publish_state(stats, error);
    }
}
