//! Writes a new stream through its log, as a server does, but without fsyncs.

use super::copying::{Failure, failure, random};
use crate::directory::StoreDirectory;
use crate::linked;
use crate::work::{self, Syncs};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use trunkline_jetstream::config::{Compression, StreamConfig};
use trunkline_log::{Change, Log, NewMessage, Pinned, Sequence, StreamDirectory};

/// Size at which a commit batch is written. A segment can end only between commit batches.
const COMMIT_BATCH_BYTES: u64 = 512 << 10;

#[derive(Debug)]
pub struct StreamWriter<'a> {
    store: &'a StoreDirectory,
    path: PathBuf,
    log: Log,
    bytes_max: u64,
}

impl<'a> StreamWriter<'a> {
    pub fn new(
        store: &'a StoreDirectory,
        directory: StreamDirectory,
        config: &StreamConfig,
    ) -> Result<StreamWriter<'a>, Failure> {
        let path = store.of(&directory);
        let mut log = Log::in_files(Arc::new(directory), 1, u64::from_le_bytes(random()?));
        log.cache().pin_index(Pinned::Nothing);
        log.upkeep()
            .set_packing(config.compression == Compression::S2);
        Ok(StreamWriter {
            store,
            path,
            log,
            bytes_max: StreamConfig::limit(config.max_bytes).unwrap_or(u64::MAX),
        })
    }

    pub fn append(&mut self, sequence: Sequence, message: &NewMessage<'_>) -> Result<(), Failure> {
        self.log.apply(&Change::Append(sequence, *message));
        if self.log.waiting_bytes() < COMMIT_BATCH_BYTES {
            Ok(())
        } else {
            self.work(false)
        }
    }

    /// Lets `save` add its final changes to the log, writes them, and closes the log. Returns the
    /// stream's directory.
    pub fn finish_with(&mut self, save: impl FnOnce(&mut Log)) -> Result<PathBuf, Failure> {
        save(&mut self.log);
        self.work(false)?;
        self.log.upkeep().mark_end();
        self.work(true)?;
        Ok(self.path.clone())
    }

    /// Writes all changes, and executes the log's other file operations. With `is_end`, also writes
    /// a checkpoint.
    fn work(&mut self, is_end: bool) -> Result<(), Failure> {
        self.log.fit_segments(self.bytes_max, false);
        self.log.flush();
        loop {
            let mut orders = Vec::new();
            let mut failed = None;
            self.log.take_orders(&mut orders);
            if is_end && self.log.wants_checkpoint() {
                // The empty callback omits the state that a running stream derives from its
                // messages. The server then rebuilds message ids, lifetimes and schedules from the
                // messages.
                self.log.checkpointer().write(&mut |_, _| {});
                self.log.take_orders(&mut orders);
            }
            if orders.is_empty() {
                return Ok(());
            }
            for chain in linked::chains(orders) {
                let report = |path: &Path, error| failed = Some(failure(path)(error));
                let results = work::perform(self.store, Syncs::ByCaller, chain, report);
                if let Some(why) = failed.take() {
                    return Err(Failure::Target(why));
                }
                for (ticket, result) in results {
                    self.log.completed(ticket, result);
                }
            }
        }
    }
}
