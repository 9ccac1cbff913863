//! Tracks the free space on the store's disk, and holds the *reserve*: space set aside for changes
//! that free space. *On threads that may block.*
//!
//! An ack or purge must be written before a file can be removed, so new messages are rejected
//! before the disk is completely full. Other programs may still fill it, so the reserve is a file
//! that shrinks when a write runs out of space. The reserve is released in parts, because such a
//! program would take whatever space the write does not use. The file is normally anonymous, so it
//! is in no backup and disappears with the process.
//!
//! A cluster member must rewrite its Raft entries after a start, before it can vote or purge. While
//! its disk is low on space, the file is therefore given a name (linked) next to the write-ahead
//! logs, where the next start finds it.
//!
//! The reserve is 1/64 of the volume, between 2 and 16 MiB. The disk counts as full when the
//! remaining space is less than 1/256 of the volume, between about 1 and 48 MiB, or when a quota is
//! exhausted. Both minimums are lower on a volume of less than 20 MiB.
//!
//! A write that runs out of space releases 64 KiB, and the amount doubles with each further
//! failure. An fsync that runs out of space releases everything. A WAL uses the reserve only for a
//! file that it cannot continue without, and requests a short file when a long one does not fit.
//!
//! Invariant: the disk counts as full until the reserve is restored and some more space is free.
#![allow(clippy::disallowed_types, reason = "only threads that may wait use it")]

use super::directory::StoreDirectory;
use super::raft_logs;
use super::stats::StoreStats;
use rustix::fs::{AtFlags, CWD, FallocateFlags, StatVfs, fallocate, linkat, statvfs};
use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use trunkline_base::log::{Level, Record};
use trunkline_base::rng::Rng;
use trunkline_log::{DiskSpace, FileError, StreamDirectory};
use trunkline_os::logger::Logger;

#[derive(Debug)]
pub(super) struct Reserve {
    store: Arc<StoreDirectory>,
    space: Arc<DiskSpace>,
    stats: Arc<StoreStats>,
    logger: Logger,
    state: Mutex<ReserveState>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct ReserveState {
    /// The reserve file, while it has its full size.
    full_file: Option<File>,
    /// The file and its length, while it is partly released.
    partial_file: Option<(File, u64)>,
    /// Whether the file is linked, and so outlives the process.
    is_linked: bool,
    /// Whether free space is low enough for the disk to be polled.
    is_low: bool,
    /// The key under which the full disk is reported to the monitor, as if it were a stream with
    /// failing writes.
    fault: Option<Arc<StreamDirectory>>,
    /// The last stream that wrote while space was low. Any fault names this stream.
    last_writer: Option<StreamDirectory>,
    is_closed: bool,
}

/// With more free space than this, no message is rejected for lack of space. It exceeds a stream's
/// pending writes plus the largest message.
pub(super) const LOW_BYTES: u64 = 128 << 20;

/// The reserve is released in parts of this size.
const PART_BYTES: u64 = 64 << 10;

/// Polling interval while space is low. Other programs may free or use space.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The size of the reserve for a disk of this size. If another program fills the disk, the reserve
/// must also hold the messages that streams accept before they detect that the disk is full.
fn reserve_bytes(disk_bytes: u64) -> u64 {
    (disk_bytes / 64).clamp((disk_bytes / 10).min(2 << 20), 16 << 20)
}

/// With less free space than this beyond the reserve, the disk counts as full. Except on the
/// smallest disks, it exceeds a message of the default `max_payload`.
fn headroom_bytes(disk_bytes: u64) -> u64 {
    (disk_bytes / 256).clamp((disk_bytes / 16).min(1088 << 10), 48 << 20)
}

/// Whether the store's disk is low on space.
pub(super) fn is_low(store: &Path) -> bool {
    statvfs(store).is_ok_and(|disk| disk.f_bavail.saturating_mul(disk.f_frsize) < LOW_BYTES)
}

/// The path of the reserve while it is linked.
fn reserve_path(store: &StoreDirectory) -> PathBuf {
    store.path().join(trunkline_wal::DIRECTORY).join("reserve")
}

/// Opens the reserve left by an earlier process, and returns it with its length.
fn open_existing(store: &StoreDirectory) -> Option<(File, u64)> {
    let mut options = OpenOptions::new();
    options.write(true).custom_flags(libc::O_NOFOLLOW);
    let file = options.open(reserve_path(store)).ok()?;
    let bytes = file.metadata().ok()?.len();
    Some((file, bytes))
}

/// Whether the disk or a quota has no space left.
pub(super) fn is_out_of_space(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded
    )
}

impl Reserve {
    /// Allocates the reserve, if there is space for it.
    pub(super) fn new(
        store: &Arc<StoreDirectory>,
        space: Arc<DiskSpace>,
        stats: Arc<StoreStats>,
        logger: Logger,
    ) -> Reserve {
        let partial = open_existing(store);
        let state = ReserveState {
            is_linked: partial.is_some(),
            partial_file: partial,
            ..ReserveState::default()
        };
        let reserve = Reserve {
            store: Arc::clone(store),
            space,
            stats,
            logger,
            state: Mutex::new(state),
            changed: Condvar::new(),
        };
        reserve.measure(&mut reserve.lock());
        reserve
    }

    fn lock(&self) -> MutexGuard<'_, ReserveState> {
        // A panic ends the process.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Releases `parts` of the reserve after a write ran out of space. Returns whether any was
    /// left. Call [`Reserve::record_write`] afterwards.
    pub(super) fn release(&self, parts: u64) -> bool {
        let mut state = self.lock();
        let full = state.full_file.take().map(|file| {
            let bytes = file.metadata().map_or(0, |metadata| metadata.len());
            (file, bytes)
        });
        let Some((file, bytes)) = full.or_else(|| state.partial_file.take()) else {
            return false;
        };

        let remaining = bytes.saturating_sub(PART_BYTES.saturating_mul(parts));
        // Closing the file would also free the space, but perhaps not immediately.
        if file.set_len(remaining).is_ok() && remaining > 0 {
            state.partial_file = Some((file, remaining));
        } else {
            self.unlink(&mut state);
        }
        true
    }

    /// Links the reserve so that it outlives the process. This fails while there is no write-ahead
    /// log that would need it, and on file systems without `O_TMPFILE`.
    fn link_file(&self, state: &mut ReserveState) {
        let partial = state.partial_file.as_ref().map(|(file, _)| file);
        if let Some(file) = state.full_file.as_ref().or(partial) {
            let proc_path = format!("/proc/self/fd/{}", file.as_raw_fd());
            let path = reserve_path(&self.store);
            state.is_linked = linkat(CWD, proc_path, CWD, path, AtFlags::SYMLINK_FOLLOW).is_ok();
        }
    }

    /// Unlinks the reserve. An unlinked file cannot be linked again, so the caller must close it.
    fn unlink(&self, state: &mut ReserveState) {
        if std::mem::take(&mut state.is_linked) {
            let _ = fs::remove_file(reserve_path(&self.store));
        }
    }

    /// Records a write by `stream`. `is_large` means that the free space may have changed
    /// substantially.
    pub(super) fn record_write(&self, stream: &StreamDirectory, is_large: bool) {
        let mut state = self.lock();
        if is_large || state.is_low || state.full_file.is_none() {
            self.measure(&mut state);
        }
        if state.is_low {
            state.last_writer = Some(stream.clone());
            self.report_fault(&mut state);
        }
    }

    /// Remeasures the free space after work that belongs to no stream.
    pub(super) fn remeasure(&self) {
        let mut state = self.lock();
        self.measure(&mut state);
        self.report_fault(&mut state);
    }

    fn report_fault(&self, state: &mut ReserveState) {
        if !self.space.is_full() || state.fault.is_some() {
            return;
        }

        let (account, stream) = match &state.last_writer {
            Some(writer) => {
                let writer = raft_logs::display_directory(&self.store, writer);
                (writer.account, writer.stream)
            }
            None => Default::default(),
        };
        // The fault belongs to the disk, so it gets its own key. It must outlive the stream's later
        // writes and the stream's deletion.
        let fault = Arc::new(StreamDirectory {
            account,
            stream,
            number: 0,
        });

        // Record the failure twice, because a fault is reported only once it repeats.
        let faults = &self.stats.faults;
        faults.record_write(&fault, Some(FileError::Full));
        faults.record_write(&fault, Some(FileError::Full));
        self.stats.count_failure();
        state.fault = Some(fault);
    }

    /// Polls the disk whenever it is low on space, until [`Reserve::close`].
    pub(super) fn watch(&self) {
        let mut state = self.lock();
        while !state.is_closed {
            if state.is_low {
                let waited = self.changed.wait_timeout(state, POLL_INTERVAL);
                state = waited.unwrap_or_else(PoisonError::into_inner).0;
                self.measure(&mut state);
                self.report_fault(&mut state);
            } else {
                let waited = self.changed.wait(state);
                state = waited.unwrap_or_else(PoisonError::into_inner);
            }
        }
    }

    pub(super) fn close(&self) {
        self.lock().is_closed = true;
        self.changed.notify_all();
    }

    /// Measures the free space, restores the reserve if possible, and publishes the result to the
    /// streams.
    fn measure(&self, state: &mut ReserveState) {
        // Some file systems do not report their size.
        let Ok(disk @ StatVfs { f_blocks: 1.., .. }) = statvfs(self.store.path()) else {
            return;
        };
        let disk_size = disk.f_blocks.saturating_mul(disk.f_frsize);
        let reserve_size = reserve_bytes(disk_size);
        let headroom = headroom_bytes(disk_size);
        let mut free = disk.f_bavail.saturating_mul(disk.f_frsize);

        if state.is_linked && free >= 2 * LOW_BYTES && state.full_file.is_some() {
            // Treat the linked file as partial, so that the code below replaces it with an
            // anonymous one.
            state.partial_file = state.full_file.take().map(|file| (file, reserve_size));
        }

        // Compute the space that would be free with a full reserve, and restore the reserve if that
        // leaves enough headroom.
        if state.full_file.is_none() {
            let held_bytes = state.partial_file.as_ref().map_or(0, |(_, bytes)| *bytes);
            free = free.saturating_add(held_bytes).saturating_sub(reserve_size);
            if free >= headroom {
                if let Some((partial, _)) = state.partial_file.take() {
                    let _ = partial.set_len(0);
                    self.unlink(state);
                }
                match self.allocate_file(reserve_size) {
                    Ok(file) => state.full_file = Some(file),
                    // A quota does not show in the free space.
                    Err(error) if is_out_of_space(&error) => free = 0,
                    // There is no reserve file, but `free` already excludes the reserve, so new
                    // messages still cannot use that space.
                    Err(_) => {}
                }
            }
        }

        let is_full = free < headroom.max(1);
        if is_full != self.space.is_full() {
            self.log_fullness(is_full);
        }
        self.space.set_free(if is_full { 0 } else { free });
        if !is_full && let Some(fault) = state.fault.take() {
            self.stats.faults.record_write(&fault, None);
        }

        let was_low = std::mem::replace(&mut state.is_low, free < LOW_BYTES);
        if state.is_low && !was_low {
            self.changed.notify_all();
        }
        if state.is_low && !state.is_linked && self.store.is_replicated() {
            self.link_file(state);
        }
    }

    fn log_fullness(&self, is_full: bool) {
        let store = self.store.path().display();
        if is_full {
            let text =
                format!("Store: the disk of {store} is full: file streams are rejecting messages");
            self.logger.log(Record::new(Level::Error, text));
        } else {
            let text = format!("Store: the disk of {store} has space again");
            self.logger.log(Record::new(Level::Info, text));
        }
    }

    /// Creates an anonymous file that occupies `bytes`.
    fn allocate_file(&self, bytes: u64) -> io::Result<File> {
        // Stay within the file size limit, since exceeding it does not mean that the disk is full.
        let bytes = bytes.min(getrlimit(Resource::Fsize).current.unwrap_or(u64::MAX));

        let mut options = OpenOptions::new();
        options.write(true).mode(0o600);
        let anonymous = options
            .clone()
            .custom_flags(libc::O_TMPFILE)
            .open(self.store.path());
        let file = match anonymous {
            Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => {
                let path = self.store.path().join("reserve");
                let file = options.create(true).open(&path)?;
                fs::remove_file(path)?;
                file
            }
            result => result?,
        };

        match fallocate(&file, FallocateFlags::empty(), 0, bytes) {
            Ok(()) | Err(Errno::OPNOTSUPP | Errno::NOSYS) => {
                fill_with_random_data(&file, bytes).map(|()| file)
            }
            Err(error) => Err(error.into()),
        }
    }
}

/// Fills a file with random data if `fallocate` allocated no blocks. ZFS allocates none, and does
/// not store zeros either.
fn fill_with_random_data(mut file: &File, bytes: u64) -> io::Result<()> {
    if file.metadata()?.blocks() * 512 >= bytes {
        return Ok(());
    }

    let mut rng = Rng::from_seed(bytes);
    for start in (0..bytes).step_by(1 << 16) {
        let words = (bytes - start).min(1 << 16) / 8;
        let noise: Vec<u8> = (0..words)
            .flat_map(|_| rng.next_u64().to_le_bytes())
            .collect();
        file.write_all(&noise)?;
    }
    file.sync_data()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::directory::tests::Scratch;

    #[test]
    fn a_reserve_without_blocks_is_filled_with_what_cannot_be_compressed() {
        let scratch = Scratch::new("reserve");
        let bytes = 1 << 18;
        fs::create_dir_all(scratch.path()).expect("a directory");
        let path = scratch.path().join("reserve");
        let file = File::create(&path).expect("a file");
        file.set_len(bytes).expect("a hole");
        fill_with_random_data(&file, bytes).expect("room");
        let content = fs::read(path).expect("a file");
        let packed = snap::raw::Encoder::new().compress_vec(&content);
        assert!(packed.expect("it is short").len() as u64 >= bytes);
    }
}
