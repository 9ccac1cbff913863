//! Gives recovery access to a stream's directory on the real file system. *At startup.*

use super::directory::{CHECKPOINT, Found, StoreDirectory, find_files};
use super::layers::LogFile;
use super::linked;
use super::removal::set_aside;
use super::work::{self, Syncs};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};
use trunkline_base::log::{Level, Record};
use trunkline_jetstream::recovery::{Listing, StreamFiles};
use trunkline_log::{Checkpoint, FileNumber, Opened, Opening, Step, StreamDirectory};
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
            path: store.of(&directory),
            directory: Arc::new(directory),
        }
    }
}

impl Found {
    pub(super) fn listing(&self) -> Listing {
        Listing {
            files: self.files.clone(),
            has_others: !self.others.is_empty(),
        }
    }
}

pub(super) fn read_checkpoint(
    store: &StoreDirectory,
    directory: &StreamDirectory,
) -> Option<Checkpoint> {
    let file = LogFile::open(store, &store.of(directory).join(CHECKPOINT), false).ok()?;
    let start = file
        .read(0, u32::try_from(Checkpoint::START_BYTES).ok()?)
        .ok()?;
    let head_bytes = Checkpoint::head_bytes(&start).min(file.length().ok()?);
    let bytes = file.read(0, u32::try_from(head_bytes).ok()?).ok()?;
    Checkpoint::from_bytes(&bytes, directory.number)
}

impl StreamFiles for DiskFiles<'_> {
    fn directory(&self) -> &Arc<StreamDirectory> {
        &self.directory
    }

    fn list(&self) -> Option<Listing> {
        let found = find_files(self.store, (*self.directory).clone(), &self.path);
        Some(found.ok()?.listing())
    }

    fn read_checkpoint(&self) -> Option<Checkpoint> {
        read_checkpoint(self.store, &self.directory)
    }

    fn write_checkpoint(&mut self, bytes: Vec<u8>) {
        // No fsync is needed, because the checksum detects a torn file.
        let file = LogFile::create(self.store.key(), &self.path.join(CHECKPOINT), false);
        let _ = file.and_then(|file| file.write(0, &[bytes.into()]));
    }

    fn is_touched(&self, files: &[(FileNumber, u64)]) -> bool {
        let time = |file: FileNumber| fs::metadata(self.path.join(file.name()))?.modified();
        let Ok(written) = time(FileNumber::CHECKPOINT) else {
            return true;
        };
        // A segment counts as modified if it is newer than the checkpoint, or if its mtime cannot
        // be read.
        let mut segments = files.iter().filter(|(file, _)| file.is_segment());
        !segments.all(|(file, _)| time(*file).is_ok_and(|changed| changed <= written))
    }

    fn open(&mut self, mut opening: Opening) -> Option<Box<Opened>> {
        let report = |path: &Path, error: io::Error| {
            let advice = ownership::advice(path, &error);
            self.log(Level::Error, &format!("{error}{advice}"));
        };
        loop {
            let mut orders = Vec::new();
            opening.take_orders(&mut orders);
            for chain in linked::chains(orders) {
                for (ticket, result) in work::perform(self.store, Syncs::ByCaller, chain, report) {
                    opening.completed(ticket, result);
                    progress::advance();
                }
            }
            match opening.step() {
                Step::More | Step::Waiting => {}
                Step::Failed(_) => return None,
                Step::Done(opened) => return Some(opened),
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
