//! A shard's disk I/O: stream files, and the batches of its WAL. *Hot path.*

use super::Pump;
use rustix::io::Errno;
use trunkline_base::ids::ShardId;
use trunkline_base::limits::CHORE_STEPS;
use trunkline_disk::wal::WalWriter;
use trunkline_disk::workers::{Done, StoreWorkers};
use trunkline_jetstream::file_work::FileWork;
use trunkline_log::FileError;
use trunkline_wal::{Chore, ChoreId, Write};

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
fn existing(store: &mut Option<Store>) -> &mut Store {
    let store = store.as_mut();
    store.expect("only a server with JetStream has streams, and it has a store")
}

impl Pump {
    pub(super) fn begin_file_work(&mut self, work: FileWork) {
        if let Some(store) = &mut self.store {
            store.workers.submit(self.io.id(), work);
            self.idle.await_disk();
        }
    }

    pub(super) fn begin_chore(&mut self, id: ChoreId, chore: Chore) {
        existing(&mut self.store).wal.begin_chore(id, chore);
        self.publish_wal_stats();
    }

    /// Writes a WAL batch through the ring, or on a worker thread.
    pub(super) fn begin_write(&mut self, write: Write) {
        let wal = &mut existing(&mut self.store).wal;
        if write.file.is_early_log() {
            return self.write_early(write);
        }
        wal.begin(&write, self.io.now);
        let ring = self.io.driver.ring();
        match ring.zip(wal.for_ring(&write)) {
            Some((ring, file)) => ring.write(file, write),
            None => wal.write_on_thread(write),
        }
        self.idle.await_disk();
    }

    /// Writes to the early log, and waits briefly for the result. If it completes in time, the
    /// streams release their acks at once, so that they are sent in this turn.
    fn write_early(&mut self, write: Write) {
        let started = self.io.clock.now();
        let done = existing(&mut self.store).wal.write_early(write);
        if let Some(balance) = &mut self.io.balance {
            balance.record_wait(started, self.io.clock.now());
        }
        if let Some(done) = done {
            self.take_stored(done);
            self.io.shard.grant(CHORE_STEPS);
            self.io.shard.run_chores();
        }
    }

    /// Handles the completion of a write through the ring.
    pub(super) fn handle_ring_write(&mut self, result: Result<usize, Errno>) {
        let write = self.io.driver.ring().and_then(|ring| ring.take_write());
        let write = write.expect("the ring keeps a batch until its write has completed");
        // After a short or failed write, a worker thread repeats the whole batch.
        if result == Ok(write.bytes().len()) {
            self.end_write(write, Ok(()))
        } else {
            existing(&mut self.store).wal.write_on_thread(write)
        }
    }

    /// Handles a result from a store thread.
    pub(super) fn take_stored(&mut self, done: Done) {
        match done {
            Done::Files(works) => {
                for done in works {
                    self.io.shard.file_done(done);
                }
            }
            Done::Written(write, result) if write.file.is_early_log() => {
                self.io.shard.wal_written(write, result);
            }
            Done::Written(write, result) => self.end_write(write, result),
            Done::Chore(done) => {
                let (id, result) = existing(&mut self.store).wal.chore_done(done);
                self.io.shard.wal_chore_done(id, result);
                self.publish_wal_stats();
            }
        }
    }

    fn end_write(&mut self, write: Write, result: Result<(), FileError>) {
        existing(&mut self.store)
            .wal
            .end(&write, result.is_ok(), self.io.now);
        self.io.shard.wal_written(write, result);
        self.publish_wal_stats();
    }

    fn publish_wal_stats(&mut self) {
        if let Some(room) = existing(&mut self.store).wal.disk_room() {
            self.io.shard.set_wal_disk_room(room);
        }
        let figures = self.io.shard.wal_stats();
        let fault = self.io.shard.wal_fault();
        existing(&mut self.store).wal.show(figures, fault);
    }
}
