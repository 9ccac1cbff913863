//! Makes the journal, retires its halves, and removes it. *On a thread of its own.*
//!
//! While a segment cannot be flushed, the journal keeps its extents and takes no more commit
//! batches. A journal that cannot be written is removed, and a later one is made.

use crate::directory::StoreDirectory;
use crate::figures::StoreFigures;
use crate::journal::extents::Extents;
use crate::journal::file::{self, HalfWriter};
use crate::journal::{Half, Journal, JournalFile, NAME, held};
use crate::raft_logs;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, RwLock};
use std::time::Duration;
use trunkline_base::log::{Level, Record};
use trunkline_log::{FileError, StreamDirectory};
use trunkline_os::logger::Logger;

/// A half is retired at the latest so long after its first batch.
const RETIRE_AFTER: Duration = Duration::from_secs(5);
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// On a disk with less room, the space is better left to messages.
const FREE_BYTES_MIN: u64 = 256 << 20;

/// The types of NFS, SMB, CIFS, Ceph, 9P, Lustre and FUSE. Closing a segment there waits for the
/// server, so the journal's one thread would be slower than the workers.
const REMOTE_FILE_SYSTEMS: [u32; 7] = [
    0x6969,
    0xfe53_4d42,
    0xff53_4d42,
    0x00c3_6400,
    0x0102_1997,
    0x0bd0_0bd0,
    0x6573_5546,
];

/// Takes the place of a stream's number in a fault, which must outlast the stream's later writes.
const FAULT_NUMBER: u64 = u64::MAX;

#[derive(Debug)]
pub(crate) struct Maintenance {
    pub(crate) journal: Arc<Journal>,
    pub(crate) store: Arc<StoreDirectory>,
    pub(crate) figures: Arc<StoreFigures>,
    pub(crate) logger: Logger,
}

impl Maintenance {
    /// Works until [`Journal::close`].
    pub(crate) fn run(&self) {
        let mut has_warned = false;
        loop {
            let (file, epoch, is_closed) = self.end_epoch_when_due();
            match file {
                None if is_closed => return,
                None => {
                    if let Err(error) = self.make(epoch + 1) {
                        let _ = fs::remove_file(self.path());
                        if !std::mem::replace(&mut has_warned, true) {
                            self.log(Level::Warn, &format!("could not be made: {error}"));
                        }
                    }
                }
                Some(file) => {
                    let is_kept = !is_closed && self.retire(&file, epoch);
                    if !is_kept && !self.remove(&file) {
                        return self.log(Level::Error, "stays, and the next start needs it");
                    }
                }
            }
        }
    }

    fn path(&self) -> PathBuf {
        self.store.path().join(NAME)
    }

    fn log(&self, level: Level, text: &str) {
        let text = format!("Store: the journal {} {text}", self.path().display());
        self.logger.log(Record::new(level, text));
    }

    /// Returns the file, the epoch that has ended, and whether the server stops.
    fn end_epoch_when_due(&self) -> (Option<Arc<JournalFile>>, u64, bool) {
        let changed = &self.journal.changed;
        let mut state = held(self.journal.state.lock());
        while !state.is_due && !state.is_closed {
            let used_for = state.used_since.map(|since| since.elapsed());
            state = match used_for.map(|used_for| RETIRE_AFTER.checked_sub(used_for)) {
                None => held(changed.wait(state)),
                Some(None) => break,
                Some(Some(left)) => held(changed.wait_timeout(state, left)).0,
            };
        }
        (state.is_due, state.used_since) = (false, None);
        state.epoch += 1;
        (state.file.clone(), state.epoch - 1, state.is_closed)
    }

    /// Makes the file, if the disk is right for one.
    fn make(&self, epoch: u64) -> io::Result<()> {
        let disk = rustix::fs::statvfs(self.store.path())?;
        let kind = rustix::fs::statfs(self.store.path())?.f_type;
        let is_remote = u32::try_from(kind).is_ok_and(|kind| REMOTE_FILE_SYSTEMS.contains(&kind));
        if is_remote || disk.f_bavail.saturating_mul(disk.f_frsize) < FREE_BYTES_MIN {
            return Ok(());
        }
        let file = file::create(&self.path())?;
        let file = JournalFile {
            device: file.metadata()?.dev(),
            file,
            halves: [0, 1].map(|half| Half {
                writer: Mutex::new(HalfWriter::new(half)),
                extents: RwLock::default(),
            }),
        };
        for epoch in [epoch, epoch + 1] {
            held(file.half(epoch).writer.lock()).renew(&file.file, epoch)?;
        }
        file.file.sync_all()?;
        file::sync_directory(self.store.path())?;
        self.journal.change(|state| {
            assert_eq!(
                state.epoch, epoch,
                "only the maintenance thread ends epochs"
            );
            state.file = Some(Arc::new(file));
        });
        Ok(())
    }

    /// Returns whether the half of this epoch can take batches again.
    fn retire(&self, file: &JournalFile, epoch: u64) -> bool {
        let half = file.half(epoch);
        let mut writer = held(half.writer.lock());
        if !self.persist(|| held(half.extents.read()).make_durable(self.store.path())) {
            return false;
        }
        if let Err(error) = writer.renew(&file.file, epoch + 2) {
            self.figures.count_failure();
            self.log(Level::Warn, &format!("is given up: {error}"));
            return false;
        }
        *held(half.extents.write()) = Extents::default();
        self.journal.change(|_| ());
        true
    }

    /// Returns whether the file is gone. It stays only if the server stops.
    fn remove(&self, file: &JournalFile) -> bool {
        self.journal.change(|state| state.is_being_removed = true);
        let is_removed = self.persist(|| {
            for half in &file.halves {
                let _no_batch = held(half.writer.lock());
                held(half.extents.read()).make_durable(self.store.path())?;
            }
            file::remove(&self.path()).map_err(|error| (self.path(), error))
        });
        if is_removed {
            self.journal.change(|state| {
                (state.file, state.used_since) = (None, None);
                (state.is_being_removed, state.is_due) = (false, false);
            });
        }
        is_removed
    }

    /// Tries until the work succeeds or the server stops. Returns whether it has succeeded.
    fn persist(&self, work: impl Fn() -> Result<(), (PathBuf, io::Error)>) -> bool {
        let mut fault = None;
        // A single failure costs no more than a second attempt.
        while let Err((path, error)) = work().or_else(|_| work()) {
            self.figures.count_failure();
            if fault.is_none() {
                let text = format!("waits for {}: {error}", path.display());
                self.log(Level::Error, &text);
                fault = Some(self.report_fault(&path));
                self.journal.change(|state| state.is_failing = true);
            }
            let state = held(self.journal.state.lock());
            if state.is_closed {
                return false;
            }
            let changed = &self.journal.changed;
            drop(changed.wait_timeout_while(state, RETRY_AFTER, |state| !state.is_closed));
        }
        if let Some(fault) = fault {
            self.figures.faults.note(&fault, None);
        }
        self.journal.change(|state| state.is_failing = false);
        true
    }

    /// Lets `/healthz` name the stream of this file.
    fn report_fault(&self, path: &Path) -> Arc<StreamDirectory> {
        let owner = self.store.owner_of(path).and_then(|(_, stream)| stream);
        let owner = owner.map(|owner| raft_logs::as_shown(&self.store, &owner));
        let names = owner.map(|owner| (owner.account, owner.stream));
        let (account, stream) = names.unwrap_or_default();
        let fault = Arc::new(StreamDirectory {
            account,
            stream,
            number: FAULT_NUMBER,
        });
        // A fault counts when it is repeated.
        for _ in 0..2 {
            self.figures.faults.note(&fault, Some(FileError::Failed));
        }
        fault
    }
}
