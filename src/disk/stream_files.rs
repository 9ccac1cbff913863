//! Gives recovery access to a stream's directory on the real file system. *At startup.*

use super::directory::{CHECKPOINT, StoreDirectory, StreamListing, find_files};
use super::layers::LogFile;
use super::linked;
use super::removal::set_aside;
use super::work::{self, SyncMode};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};
use trunkline_base::log::{Level, Record};
use trunkline_jetstream::recovery::{Listing, StreamFiles};
use trunkline_log::{Checkpoint, FileNumber, LogOpener, OpenStep, OpenedLog, StreamDirectory};
use trunkline_os::logger::Logger;
use trunkline_os::{ownership, progress};

pub(super) struct DiskFiles<'a> {
    store: &'a StoreDirectory,
    logger: &'a Logger,
    directory: Arc<StreamDirectory>,
    path: PathBuf,
}

impl<'a> DiskFiles<'a> {
    pub(super) fn new(
        store: &'a StoreDirectory,
        directory: StreamDirectory,
        logger: &'a Logger,
    ) -> DiskFiles<'a> {
        DiskFiles {
            store,
            logger,
            path: store.stream_path(&directory),
            directory: Arc::new(directory),
        }
    }
}

impl StreamListing {
    pub(super) fn listing(&self) -> Listing {
        Listing {
            files: self.files.clone(),
            has_other_files: !self.other_files.is_empty(),
        }
    }
}

pub(super) fn read_checkpoint(
    store: &StoreDirectory,
    directory: &StreamDirectory,
) -> Option<Checkpoint> {
    let file = LogFile::open(store, &store.stream_path(directory).join(CHECKPOINT), false).ok()?;
    let prefix = file
        .read(0, u32::try_from(Checkpoint::PREFIX_BYTES).ok()?)
        .ok()?;
    let head_bytes = Checkpoint::head_bytes(&prefix).min(file.length().ok()?);
    let bytes = file.read(0, u32::try_from(head_bytes).ok()?).ok()?;
    Checkpoint::from_bytes(&bytes, directory.number)
}

impl StreamFiles for DiskFiles<'_> {
    fn directory(&self) -> &Arc<StreamDirectory> {
        &self.directory
    }

    fn list(&self) -> Option<Listing> {
        let stream_listing = find_files(self.store, (*self.directory).clone(), &self.path);
        Some(stream_listing.ok()?.listing())
    }

    fn read_checkpoint(&self) -> Option<Checkpoint> {
        read_checkpoint(self.store, &self.directory)
    }

    fn write_checkpoint(&mut self, bytes: Vec<u8>) {
        // No fsync is needed, because the checksum detects a torn file.
        let file = LogFile::create(self.store.key(), &self.path.join(CHECKPOINT), false);
        let _ = file.and_then(|file| file.write(0, &[bytes.into()]));
    }

    fn is_modified(&self, files: &[(FileNumber, u64)]) -> bool {
        let modified_time =
            |file: FileNumber| fs::metadata(self.path.join(file.name()))?.modified();
        let Ok(checkpoint_time) = modified_time(FileNumber::CHECKPOINT) else {
            return true;
        };

        // A segment counts as modified if it is newer than the checkpoint, or if its mtime cannot
        // be read.
        let mut segments = files.iter().filter(|(file, _)| file.is_segment());
        !segments
            .all(|(file, _)| modified_time(*file).is_ok_and(|modified| modified <= checkpoint_time))
    }

    fn open(&mut self, mut opener: LogOpener) -> Option<Box<OpenedLog>> {
        let report = |path: &Path, error: io::Error| {
            let advice = ownership::advice(path, &error);
            self.log(Level::Error, &format!("{error}{advice}"));
        };

        loop {
            let mut requests = Vec::new();
            opener.take_requests(&mut requests);
            for chain in linked::chains(requests) {
                for (ticket, result) in work::perform(self.store, SyncMode::ByCaller, chain, report)
                {
                    opener.handle_completion(ticket, result);
                    progress::advance();
                }
            }

            match opener.step() {
                OpenStep::More | OpenStep::Waiting => {}
                OpenStep::Failed(_) => return None,
                OpenStep::Done(opened) => return Some(opened),
            }
        }
    }

    fn set_aside(&mut self) -> Option<String> {
        Some(set_aside(&self.path).ok()?.display().to_string())
    }

    fn log(&self, level: Level, text: &str) {
        let text = format!("Store: {}: {text}", self.path.display());
        self.logger.log(Record::new(level, text));
    }
}
