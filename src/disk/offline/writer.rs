//! Writes a new stream through its log, as a server does, but without fsyncs.

use super::copying::{CopyError, path_error, random};
use crate::directory::StoreDirectory;
use crate::linked;
use crate::work::{self, SyncMode};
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
    stream_bytes_max: u64,
}

impl<'a> StreamWriter<'a> {
    pub fn new(
        store: &'a StoreDirectory,
        directory: StreamDirectory,
        config: &StreamConfig,
    ) -> Result<StreamWriter<'a>, CopyError> {
        let path = store.stream_path(&directory);
        let mut log = Log::in_files(Arc::new(directory), 1, u64::from_le_bytes(random()?));
        log.cache().pin_index(Pinned::Nothing);
        log.maintenance()
            .set_compression(config.compression == Compression::S2);
        Ok(StreamWriter {
            store,
            path,
            log,
            stream_bytes_max: StreamConfig::limit(config.max_bytes).unwrap_or(u64::MAX),
        })
    }

    pub fn append(
        &mut self,
        sequence: Sequence,
        message: &NewMessage<'_>,
    ) -> Result<(), CopyError> {
        self.log.apply(&Change::Append(sequence, *message));
        if self.log.pending_bytes() < COMMIT_BATCH_BYTES {
            Ok(())
        } else {
            self.run_file_ops(false)
        }
    }

    /// Lets `save` add its final changes to the log, writes them, and closes the log. Returns the
    /// stream's directory.
    pub fn finish_with(&mut self, save: impl FnOnce(&mut Log)) -> Result<PathBuf, CopyError> {
        save(&mut self.log);
        self.run_file_ops(false)?;
        self.log.maintenance().request_end_mark();
        self.run_file_ops(true)?;
        Ok(self.path.clone())
    }

    /// Writes all changes, and executes the log's other file operations. With `is_final`, also
    /// writes a checkpoint.
    fn run_file_ops(&mut self, is_final: bool) -> Result<(), CopyError> {
        self.log.choose_segment_size(self.stream_bytes_max, false);
        self.log.flush();
        loop {
            let mut requests = Vec::new();
            let mut first_error = None;
            self.log.take_requests(&mut requests);
            if is_final && self.log.needs_checkpoint() {
                // The empty callback omits the state that a running stream derives from its
                // messages. The server then rebuilds message ids, lifetimes and schedules from the
                // messages.
                self.log.checkpointer().write(&mut |_, _| {});
                self.log.take_requests(&mut requests);
            }
            if requests.is_empty() {
                return Ok(());
            }
            for chain in linked::chains(requests) {
                let report = |path: &Path, error| first_error = Some(path_error(path)(error));
                let results = work::perform(self.store, SyncMode::ByCaller, chain, report);
                if let Some(reason) = first_error.take() {
                    return Err(CopyError::Target(reason));
                }
                for (ticket, result) in results {
                    self.log.handle_completion(ticket, result);
                }
            }
        }
    }
}
