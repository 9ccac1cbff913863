//! Executes file operations synchronously. *On threads that may block.*
//!
//! A new segment gets its final name only when its first commit batch is durable. A crash therefore
//! leaves no empty or torn segment, which startup could not distinguish from damage. This needs no
//! extra fsync, because the directory is synced after the commit batch instead of before it.

use super::directory::{StoreDirectory, segments_in};
use super::index_files;
use super::layers::{self, LogFile, rewriting, spare_headers};
use super::read_buffers::READ_BUFFERS;
use super::removal;
use super::reserve::{Reserve, is_lack_of_space};
use super::unsynced::Unsynced;
use bytes::Bytes;
use rustix::buffer::spare_capacity;
use rustix::fs::FallocateFlags;
use rustix::io::Errno;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;
use trunkline_configuration::config::RAFT_ACCOUNT;
use trunkline_log::{FileError, FileNumber, FileOp, FileResult, Ticket, Work};

/// When written data is fsynced.
#[derive(Clone, Copy, Debug)]
pub(super) enum Syncs<'a> {
    /// The fsync happens before the operation completes. If a commit batch's segment is on the
    /// device `wal_device`, the fsync's result allows the segment's next batches to go through a
    /// WAL.
    AtOnce { of_wal: Option<u64> },
    /// The file is queued for a later fsync. Directory entries are synced immediately, since they
    /// change rarely.
    Later(&'a Unsynced),
    /// The caller syncs the whole file system afterwards.
    ByCaller,
}

/// Executes a chain of operations in order. If one fails, the rest fail without being attempted,
/// and `report` is called once with the error.
pub(super) fn perform(
    store: &StoreDirectory,
    syncs: Syncs<'_>,
    orders: Vec<FileOp>,
    report: impl FnOnce(&Path, io::Error),
) -> Vec<(Ticket, FileResult)> {
    let mut results = Vec::new();
    let ahead = |early| results = early;
    let later = perform_with_reserve(store, syncs, None, orders, report, ahead);
    results.extend(later);
    results
}

/// Like `perform`, but releases the reserve (disk space set aside for this case) when an operation
/// finds the disk full. When an operation with `reports_early` succeeds in the middle of the chain,
/// the results so far are passed to `on_early_results` instead of being returned.
pub(super) fn perform_with_reserve(
    store: &StoreDirectory,
    syncs: Syncs<'_>,
    reserve: Option<&Reserve>,
    orders: Vec<FileOp>,
    report: impl FnOnce(&Path, io::Error),
    ahead: impl FnOnce(Vec<(Ticket, FileResult)>),
) -> Vec<(Ticket, FileResult)> {
    let Some(first) = orders.first() else {
        return Vec::new();
    };
    let mut chain = Chain {
        store,
        syncs,
        reserve,
        stream: store.of(&first.directory),
        open: None,
        unnamed: None,
    };
    let mut report = Some(report);
    let mut failed = None;
    let mut perform = |order: FileOp| {
        if let Some(error) = failed {
            return Err(error);
        }
        chain.perform(&order).map_err(|error| {
            let what = classify_error(&error);
            failed = Some(what);
            if let Some(report) = report.take().filter(|_| what != FileError::Closed) {
                match order.work {
                    Work::SyncDirectory | Work::RemoveStream | Work::SetAside => {
                        report(&chain.stream, error)
                    }
                    Work::WriteIndex { .. } | Work::ReadIndex { .. } => {
                        report(&chain.index_path(order.file), error);
                    }
                    _ => report(&chain.path(order.file), error),
                }
            }
            what
        })
    };
    let mut ahead = Some(ahead);
    let mut results = Vec::with_capacity(orders.len());
    for order in orders {
        let is_early = order.is_early && order.is_linked;
        let ticket = order.ticket;
        let result = perform(order);
        let ahead = ahead.take_if(|_| is_early && result.is_ok());
        results.push((ticket, result));
        if let Some(ahead) = ahead {
            ahead(std::mem::take(&mut results));
        }
    }
    if let Some(unnamed) = chain.unnamed {
        // If this fails, the next start removes the file.
        drop(fs::remove_file(unnamed));
    }
    results
}

pub(super) fn classify_error(error: &io::Error) -> FileError {
    match error.kind() {
        layers::CLOSED if error.raw_os_error().is_none() => FileError::Closed,
        // `FileTooLarge` comes from the process's file size limit.
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge => {
            FileError::Full
        }
        _ => FileError::Failed,
    }
}

/// The state of a chain of operations on one stream.
struct Chain<'a> {
    store: &'a StoreDirectory,
    syncs: Syncs<'a>,
    reserve: Option<&'a Reserve>,
    stream: PathBuf,
    /// The most recently used file. A write and its fsync must share a descriptor, so that the
    /// fsync fails even if another chain's fsync saw the error first.
    open: Option<(FileNumber, Access, LogFile)>,
    /// The temporary path of `open_file`, while that file is a new segment whose first commit batch
    /// is not durable.
    unnamed: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Access {
    /// Opens the file read-only, which also works on a file system that has become read-only.
    Read,
    Write,
}

impl Chain<'_> {
    fn path(&self, file: FileNumber) -> PathBuf {
        self.stream.join(file.name())
    }

    fn index_path(&self, segment: FileNumber) -> PathBuf {
        self.stream.join(segment.index_name())
    }

    fn perform(&mut self, order: &FileOp) -> io::Result<Bytes> {
        let work = &order.work;
        let mut result = self.attempt(order);
        let is_optional = matches!(work, Work::WriteIndex { .. } | Work::Pack);
        let Some(reserve) = self.reserve.filter(|_| !is_optional) else {
            return result;
        };
        // Never retry an fsync, which may succeed without writing anything.
        let has_flush = matches!(
            work,
            Work::Sync | Work::SyncDirectory | Work::Replace { .. }
        );
        // Each retry releases twice as much of the reserve. A failed fsync releases all of it.
        let mut parts = if has_flush { u64::MAX } else { 1 };
        while result.as_ref().is_err_and(is_lack_of_space) && reserve.release(parts) && !has_flush {
            result = self.attempt(order);
            parts = parts.saturating_mul(2);
        }
        result
    }

    fn attempt(&mut self, order: &FileOp) -> io::Result<Bytes> {
        let store = self.store;
        let number = order.file;
        let work = &order.work;
        let _change = match (self.syncs, work) {
            (Syncs::Later(unsynced), Work::Write { .. } | Work::Truncate { .. }) => {
                Some(unsynced.begin_change())
            }
            _ => None,
        };
        if number.is_segment()
            && matches!(work, Work::Remove | Work::Replace { .. } | Work::Quarantine)
        {
            index_files::remove(&self.index_path(number))?;
        }
        match *work {
            Work::Make => {
                store.admit(&order.directory)?;
                self.make(order)?;
            }
            // `finish_new_segment` syncs the directory after the rename.
            Work::SyncDirectory if self.unnamed.is_some() => {}
            Work::SyncDirectory if matches!(self.syncs, Syncs::ByCaller) => {}
            Work::SyncDirectory => self.sync_directories()?,
            Work::Allocate { bytes } => self.writable(order)?.allocate(bytes)?,
            Work::Write { offset, ref pieces } => {
                if order.directory.account == RAFT_ACCOUNT {
                    store.admit_to_catalog(pieces)?;
                }
                if order.is_append && !order.is_linked {
                    store.enable_unsynced_batches()?;
                }
                self.writable(order)?.write(offset, pieces)?;
            }
            Work::Sync => {
                match self.syncs {
                    _ if self.unnamed.is_some() => self.finish_new_segment(number)?,
                    Syncs::AtOnce { .. } => self.file(number, Access::Write)?.file().sync_data()?,
                    Syncs::Later(unsynced) => {
                        let path = self.path(number);
                        unsynced.add(path, self.file(number, Access::Write)?.file())?;
                    }
                    Syncs::ByCaller => {}
                }
                return Ok(self.receipt(order).unwrap_or_default());
            }
            Work::Truncate { bytes } => self.writable(order)?.truncate(store, bytes)?,
            Work::Read { offset, bytes } => {
                return self.file(number, Access::Read)?.read(offset, bytes);
            }
            Work::List => return Ok(FileNumber::listing(&segments_in(store, &self.stream)?)),
            Work::Pack => rewriting::pack(store, &self.path(number))?,
            Work::Remove => {
                self.sync_others()?;
                spare_headers::follow(store, &self.path(number), None);
                removal::remove_file(&self.path(number))?;
            }
            Work::Replace { by } => {
                self.open = None;
                self.sync_others()?;
                let copy = self.path(by);
                // Always sync immediately, because the data in the old file may already be durable.
                File::open(&copy)?.sync_all()?;
                fs::rename(copy, self.path(number))?;
                spare_headers::renew(store, &self.path(number));
            }
            Work::Quarantine => {
                self.sync_others()?;
                self.quarantine(number)?;
            }
            Work::WriteIndex { ref bytes } => {
                index_files::write(store, &self.index_path(number), bytes)?
            }
            Work::ReadIndex { offset, bytes } => {
                return index_files::read(store, &self.index_path(number), offset, bytes);
            }
            Work::RemoveStream => {
                self.store.remove(&self.stream)?;
                self.store.prune(&self.stream);
                if let Syncs::Later(unsynced) = self.syncs {
                    unsynced.forget_stream(&self.stream);
                }
            }
            Work::SetAside if self.stream.try_exists()? => drop(removal::set_aside(&self.stream)?),
            Work::SetAside => {}
        }
        Ok(Bytes::new())
    }

    /// Returns the receipt that allows a segment's next commit batches to go through a WAL. The
    /// segment and the WAL must be on one device, so that a snapshot of the segment's volume
    /// contains everything acknowledged.
    fn receipt(&self, order: &FileOp) -> Option<Bytes> {
        let Syncs::AtOnce { of_wal } = self.syncs else {
            return None;
        };
        let device = of_wal.filter(|_| order.is_append)?;
        let (.., file) = self.open.as_ref().filter(|open| open.0 == order.file)?;
        let metadata = file.file().metadata().ok()?;
        (metadata.dev() == device).then(|| trunkline_wal::eligible(identity(&metadata)))
    }

    /// Fsyncs the stream's files before one of them is removed, because they may hold the data that
    /// supersedes the removed file.
    fn sync_others(&self) -> io::Result<()> {
        match self.syncs {
            Syncs::Later(unsynced) => unsynced.sync_stream(&self.stream),
            Syncs::AtOnce { .. } | Syncs::ByCaller => Ok(()),
        }
    }

    fn sync_directories(&self) -> io::Result<()> {
        // The stream's parent directories may be new too.
        let mut all = self.store.directories_to_sync(&self.stream);
        all.try_for_each(|directory| File::open(directory)?.sync_all())
    }

    /// Fsyncs a new segment's first commit batch, and then durably renames the segment to its final
    /// name.
    fn finish_new_segment(&mut self, number: FileNumber) -> io::Result<()> {
        self.file(number, Access::Write)?.file().sync_data()?;
        let path = self.path(number);
        fs::rename(rewriting::unfinished(&path), &path)?;
        self.unnamed = None;
        spare_headers::renew(self.store, &path);
        self.sync_directories()
    }

    fn make(&mut self, order: &FileOp) -> io::Result<()> {
        self.store.clear_remains(&self.stream)?;
        let number = order.file;
        let is_named_later = match self.syncs {
            Syncs::AtOnce { .. } => order.is_append,
            // With deferred fsyncs, only a stream's first segment is worth an immediate fsync.
            Syncs::Later(_) => order.is_append && number == FileNumber::FIRST,
            Syncs::ByCaller => false,
        };
        self.unnamed = is_named_later.then(|| rewriting::unfinished(&self.path(number)));
        let path = self.unnamed.clone().unwrap_or_else(|| self.path(number));
        // The end mark holds no secrets and is overwritten in place, so it is not encrypted.
        let key = self.store.key().filter(|_| number != FileNumber::END_MARK);
        let make = || LogFile::create(key, &path, true);
        let file = match make() {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                self.store.create(&self.stream)?;
                make()?
            }
            result => result?,
        };
        self.open = Some((number, Access::Write, file));
        if order.is_append && !is_named_later {
            spare_headers::renew(self.store, &path);
        }
        Ok(())
    }

    fn file(&mut self, number: FileNumber, access: Access) -> io::Result<&LogFile> {
        let is_open = |open: &(FileNumber, Access, LogFile)| (open.0, open.1) == (number, access);
        if !self.open.as_ref().is_some_and(is_open) {
            // Close the previous file first, since descriptors may be scarce.
            self.open = None;
            let file = LogFile::open(self.store, &self.path(number), access == Access::Write)?;
            self.open = Some((number, access, file));
        }
        let file = self.open.as_ref().map(|(.., file)| file);
        file.ok_or_else(|| io::Error::from(ErrorKind::NotFound))
    }

    /// Opens the file that `order` modifies, decompressing it if necessary.
    fn writable(&mut self, order: &FileOp) -> io::Result<&LogFile> {
        let store = self.store;
        let number = order.file;
        let file = self.file(number, Access::Write)?;
        if order.is_append {
            file.check_open(store)?;
        } else if file.is_packed() {
            self.open = None;
            rewriting::unpack(store, &self.path(number))?;
        }
        self.file(number, Access::Write)
    }

    /// Renames a file that is not a valid segment, without overwriting an earlier one.
    fn quarantine(&self, number: FileNumber) -> io::Result<()> {
        let path = self.path(number);
        let name = |count: u32| path.with_extension(format!("seg.damaged-{count}"));
        let mut names = (1..).map(name);
        let free = names.find(|name| !name.exists());
        spare_headers::follow(self.store, &path, free.as_deref());
        match free.map_or(Ok(()), |free| fs::rename(&path, free)) {
            // An earlier attempt already renamed it.
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }
}

/// Hashes a file's inode number and birth time, which distinguishes it from its copies. Never 0.
pub(super) fn identity(metadata: &fs::Metadata) -> u32 {
    let birth = metadata.created().ok();
    let birth = birth.and_then(|birth| birth.duration_since(UNIX_EPOCH).ok());
    let birth = birth.unwrap_or_default().as_nanos().to_le_bytes();
    let of_inode = crc32c::crc32c(&metadata.ino().to_le_bytes());
    crc32c::crc32c_append(of_inode, &birth).max(1)
}

pub(super) fn allocate(file: &File, bytes: u32) -> io::Result<()> {
    match rustix::fs::fallocate(file, FallocateFlags::empty(), 0, u64::from(bytes)) {
        // Preallocation is only an optimisation, and the write may need less space.
        Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::NOSPC | Errno::DQUOT) => Ok(()),
        result => Ok(result?),
    }
}

pub(super) fn read(file: &File, offset: u32, bytes: u32) -> io::Result<Bytes> {
    let mut content = READ_BUFFERS.take(bytes as usize);
    while content.len() < bytes as usize {
        let place = u64::from(offset) + content.len() as u64;
        match rustix::io::pread(file, spare_capacity(&mut content), place) {
            Ok(0) => break,
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
    content.truncate(bytes as usize);
    Ok(content.into())
}
