//! Executes file operations synchronously. *On threads that may block.*
//!
//! A new segment gets its final name only when its first commit batch is durable. A crash therefore
//! leaves no empty or torn segment, which startup could not distinguish from damage. This needs no
//! extra fsync, because the directory is synced after the commit batch instead of before it.
//!
//! Until then, the segment is named `NAME.rewritten`, and startup removes such a file. A stream
//! whose creation was not acknowledged thus disappears without a warning. With `sync_interval`,
//! this applies only to a stream's first segment.

use super::directory::{StoreDirectory, list_log_files};
use super::index_files;
use super::layers::{self, LogFile, rewriting, spare_headers};
use super::progress_marks;
use super::read_buffers::READ_BUFFERS;
use super::removal;
use super::reserve::{Reserve, is_out_of_space};
use super::unsynced::UnsyncedFiles;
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
use trunkline_log::{FileError, FileNumber, FileOp, FileOpKind, FileResult, Ticket, progress_mark};

/// When written data is fsynced.
#[derive(Clone, Copy, Debug)]
pub(super) enum SyncMode<'a> {
    /// The fsync happens before the operation completes. If a commit batch's segment is on the
    /// device `wal_device`, the fsync's result allows the segment's next batches to go through a
    /// WAL.
    Immediate { wal_device: Option<u64> },
    /// The file is queued for a later fsync. Directory entries are synced immediately, since they
    /// change rarely.
    Deferred(&'a UnsyncedFiles),
    /// The caller syncs the whole file system afterwards.
    ByCaller,
}

/// Executes a chain of operations in order. If one fails, the rest fail without being attempted,
/// and `report` is called once with the error.
pub(super) fn perform(
    store: &StoreDirectory,
    sync_mode: SyncMode<'_>,
    requests: Vec<FileOp>,
    report: impl FnOnce(&Path, io::Error),
) -> Vec<(Ticket, FileResult)> {
    let mut results = Vec::new();
    let on_early_results = |early| results = early;
    let remaining =
        perform_with_reserve(store, sync_mode, None, requests, report, on_early_results);
    results.extend(remaining);
    results
}

/// Like `perform`, but releases the reserve (disk space set aside for this case) when an operation
/// finds the disk full. When an operation with `reports_early` succeeds in the middle of the chain,
/// the results so far are passed to `on_early_results` instead of being returned.
pub(super) fn perform_with_reserve(
    store: &StoreDirectory,
    sync_mode: SyncMode<'_>,
    reserve: Option<&Reserve>,
    requests: Vec<FileOp>,
    report: impl FnOnce(&Path, io::Error),
    on_early_results: impl FnOnce(Vec<(Ticket, FileResult)>),
) -> Vec<(Ticket, FileResult)> {
    let Some(first) = requests.first() else {
        return Vec::new();
    };
    let mut chain = ChainRunner {
        store,
        sync_mode,
        reserve,
        stream_dir: store.stream_path(&first.directory),
        open_file: None,
        temp_path: None,
        progress_mark: None,
    };

    let mut report = Some(report);
    let mut on_early_results = Some(on_early_results);
    let mut first_error = None;
    let mut results = Vec::with_capacity(requests.len());
    for request in requests {
        let result = match first_error {
            Some(error) => Err(error),
            None => chain.perform(&request).map_err(|error| {
                let file_error = classify_error(&error);
                if file_error != FileError::Closed
                    && let Some(report) = report.take()
                {
                    report(&chain.path_of(&request), error);
                }
                file_error
            }),
        };
        first_error = result.as_ref().err().copied();

        let is_early = request.reports_early && request.is_linked && result.is_ok();
        results.push((request.ticket, result));
        if is_early && let Some(on_early_results) = on_early_results.take() {
            on_early_results(std::mem::take(&mut results));
        }
    }

    if let Some(temp_path) = chain.temp_path {
        // If this fails, the next start removes the file.
        drop(fs::remove_file(temp_path));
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
struct ChainRunner<'a> {
    store: &'a StoreDirectory,
    sync_mode: SyncMode<'a>,
    reserve: Option<&'a Reserve>,
    stream_dir: PathBuf,
    /// The most recently used file. A write and its fsync must share a descriptor, so that the
    /// fsync fails even if another chain's fsync saw the error first.
    open_file: Option<OpenFile>,
    /// The temporary path of `open_file`, while that file is a new segment whose first commit batch
    /// is not durable.
    temp_path: Option<PathBuf>,
    /// The mark to write once the chain's commit batch is durable.
    progress_mark: Option<Vec<u8>>,
}

struct OpenFile {
    number: FileNumber,
    access: Access,
    file: LogFile,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Access {
    /// Opens the file read-only, which also works on a file system that has become read-only.
    Read,
    Write,
}

impl ChainRunner<'_> {
    fn path(&self, file: FileNumber) -> PathBuf {
        self.stream_dir.join(file.name())
    }

    fn index_path(&self, segment: FileNumber) -> PathBuf {
        self.stream_dir.join(segment.index_name())
    }

    /// The file or directory that `request` acts on.
    fn path_of(&self, request: &FileOp) -> PathBuf {
        use FileOpKind::{QuarantineStream, ReadIndex, RemoveStream, SyncDirectory, WriteIndex};
        match request.kind {
            SyncDirectory | RemoveStream | QuarantineStream => self.stream_dir.clone(),
            WriteIndex { .. } | ReadIndex { .. } => self.index_path(request.file),
            _ => self.path(request.file),
        }
    }

    fn perform(&mut self, request: &FileOp) -> io::Result<Bytes> {
        let kind = &request.kind;
        let mut result = self.attempt(request);
        let is_optional = matches!(kind, FileOpKind::WriteIndex { .. } | FileOpKind::Compress);
        let (Some(reserve), false) = (self.reserve, is_optional) else {
            return result;
        };

        // Never retry an fsync, which may succeed without writing anything.
        let is_sync = matches!(
            kind,
            FileOpKind::Sync | FileOpKind::SyncDirectory | FileOpKind::Replace { .. }
        );
        // Each retry releases twice as much of the reserve. A failed fsync releases all of it.
        let mut parts = if is_sync { u64::MAX } else { 1 };
        while result.as_ref().is_err_and(is_out_of_space) && reserve.release(parts) && !is_sync {
            result = self.attempt(request);
            parts = parts.saturating_mul(2);
        }
        result
    }

    fn attempt(&mut self, request: &FileOp) -> io::Result<Bytes> {
        let store = self.store;
        let number = request.file;
        let kind = &request.kind;
        let _change = match (self.sync_mode, kind) {
            (
                SyncMode::Deferred(unsynced),
                FileOpKind::Write { .. } | FileOpKind::Truncate { .. },
            ) => Some(unsynced.change_guard()),
            _ => None,
        };

        if number.is_segment()
            && matches!(
                kind,
                FileOpKind::Remove | FileOpKind::Replace { .. } | FileOpKind::Quarantine
            )
        {
            index_files::remove(&self.index_path(number))?;
        }

        match *kind {
            FileOpKind::Create => {
                store.prepare_for_stream(&request.directory)?;
                self.create_file(request)?;
            }
            // `finish_new_segment` syncs the directory after the rename.
            FileOpKind::SyncDirectory if self.temp_path.is_some() => {}
            FileOpKind::SyncDirectory if matches!(self.sync_mode, SyncMode::ByCaller) => {}
            FileOpKind::SyncDirectory => self.sync_directories()?,
            FileOpKind::Allocate { bytes } => self.writable(request)?.allocate(bytes)?,
            FileOpKind::Write { offset, ref chunks } => {
                if request.directory.account == RAFT_ACCOUNT {
                    store.prepare_for_catalog(chunks)?;
                }
                if request.is_append && !request.is_linked {
                    store.enable_unsynced_batches()?;
                }
                self.writable(request)?.write(offset, chunks)?;

                // With a deferred fsync, a mark could reach the disk before its batch.
                if request.marks_progress && matches!(self.sync_mode, SyncMode::Immediate { .. }) {
                    self.progress_mark =
                        progress_mark(request.directory.number, number, offset, chunks);
                }
            }
            FileOpKind::Sync => {
                self.sync(number)?;
                return Ok(self.wal_receipt(request).unwrap_or_default());
            }
            FileOpKind::Truncate { bytes } => self.writable(request)?.truncate(store, bytes)?,
            FileOpKind::Read { offset, bytes } => {
                return self.open(number, Access::Read)?.read(offset, bytes);
            }
            FileOpKind::List => {
                let files = list_log_files(store, &self.stream_dir)?;
                return Ok(FileNumber::encode_listing(&files));
            }
            FileOpKind::Compress => rewriting::compress(store, &self.path(number))?,
            FileOpKind::Remove => {
                self.sync_other_files()?;
                spare_headers::move_with_segment(store, &self.path(number), None);
                removal::remove_file(&self.path(number))?;
            }
            FileOpKind::Replace { source } => {
                self.open_file = None;
                self.sync_other_files()?;
                let copy = self.path(source);
                // Always sync immediately, because the data in the old file may already be durable.
                File::open(&copy)?.sync_all()?;
                fs::rename(copy, self.path(number))?;
                spare_headers::refresh(store, &self.path(number));
            }
            FileOpKind::Quarantine => {
                self.sync_other_files()?;
                self.quarantine(number)?;
            }
            FileOpKind::WriteIndex { ref bytes } => {
                index_files::write(store, &self.index_path(number), bytes)?
            }
            FileOpKind::ReadIndex { offset, bytes } => {
                return index_files::read(store, &self.index_path(number), offset, bytes);
            }
            FileOpKind::RemoveStream => {
                self.store.remove(&self.stream_dir)?;
                self.store.prune(&self.stream_dir);
                if let SyncMode::Deferred(unsynced) = self.sync_mode {
                    unsynced.remove_stream(&self.stream_dir);
                }
            }
            FileOpKind::QuarantineStream if self.stream_dir.try_exists()? => {
                drop(removal::set_aside(&self.stream_dir)?)
            }
            FileOpKind::QuarantineStream => {}
        }
        Ok(Bytes::new())
    }

    /// Syncs a file as the sync mode requires, and then writes the pending progress mark.
    fn sync(&mut self, number: FileNumber) -> io::Result<()> {
        let is_new_segment = self.temp_path.is_some();
        if is_new_segment {
            self.finish_new_segment(number)?;
        } else if let SyncMode::Immediate { .. } = self.sync_mode {
            self.open(number, Access::Write)?.file().sync_data()?;
        } else if let SyncMode::Deferred(unsynced) = self.sync_mode {
            let path = self.path(number);
            unsynced.add(path, self.open(number, Access::Write)?.file())?;
        }

        if let Some(mark) = self.progress_mark.take() {
            progress_marks::write(&self.stream_dir, &mark, is_new_segment);
        }
        Ok(())
    }

    /// Returns the receipt that allows a segment's next commit batches to go through a WAL. The
    /// segment and the WAL must be on one device, so that a snapshot of the segment's volume
    /// contains everything acknowledged.
    fn wal_receipt(&self, request: &FileOp) -> Option<Bytes> {
        let SyncMode::Immediate { wal_device } = self.sync_mode else {
            return None;
        };
        let device = wal_device?;
        let open = self.open_file.as_ref()?;
        if !request.is_append || open.number != request.file {
            return None;
        }

        let metadata = open.file.file().metadata().ok()?;
        (metadata.dev() == device)
            .then(|| trunkline_wal::eligible_sync_result(file_identity(&metadata)))
    }

    /// Fsyncs the stream's files before one of them is removed, because they may hold the data that
    /// supersedes the removed file.
    fn sync_other_files(&self) -> io::Result<()> {
        match self.sync_mode {
            SyncMode::Deferred(unsynced) => unsynced.sync_stream(&self.stream_dir),
            SyncMode::Immediate { .. } | SyncMode::ByCaller => Ok(()),
        }
    }

    fn sync_directories(&self) -> io::Result<()> {
        // The stream's parent directories may be new too.
        let mut directories = self.store.directories_to_sync(&self.stream_dir);
        directories.try_for_each(|directory| File::open(directory)?.sync_all())
    }

    /// Fsyncs a new segment's first commit batch, and then durably renames the segment to its final
    /// name.
    fn finish_new_segment(&mut self, number: FileNumber) -> io::Result<()> {
        self.open(number, Access::Write)?.file().sync_data()?;
        let path = self.path(number);
        fs::rename(rewriting::temp_path(&path), &path)?;
        self.temp_path = None;
        spare_headers::refresh(self.store, &path);
        self.sync_directories()
    }

    fn create_file(&mut self, request: &FileOp) -> io::Result<()> {
        self.store.clear_leftovers(&self.stream_dir)?;
        let number = request.file;
        let uses_temp_name = match self.sync_mode {
            SyncMode::Immediate { .. } => request.is_append,
            // With deferred fsyncs, only a stream's first segment is worth an immediate fsync.
            SyncMode::Deferred(_) => request.is_append && number == FileNumber::FIRST,
            SyncMode::ByCaller => false,
        };
        self.temp_path = uses_temp_name.then(|| rewriting::temp_path(&self.path(number)));
        let path = self.temp_path.clone().unwrap_or_else(|| self.path(number));

        // The end mark holds no secrets and is overwritten in place, so it is not encrypted.
        let key = if number == FileNumber::END_MARK {
            None
        } else {
            self.store.key()
        };
        let create = || LogFile::create(key, &path, true);
        let file = match create() {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                self.store.create(&self.stream_dir)?;
                create()?
            }
            result => result?,
        };

        self.open_file = Some(OpenFile {
            number,
            access: Access::Write,
            file,
        });
        if request.is_append && !uses_temp_name {
            spare_headers::refresh(self.store, &path);
        }
        Ok(())
    }

    fn open(&mut self, number: FileNumber, access: Access) -> io::Result<&LogFile> {
        // Any other file is closed first, since descriptors may be scarce.
        let current = self.open_file.take();
        let file = match current.filter(|open| open.number == number && open.access == access) {
            Some(open) => open.file,
            None => LogFile::open(self.store, &self.path(number), access == Access::Write)?,
        };

        let open = OpenFile {
            number,
            access,
            file,
        };
        Ok(&self.open_file.insert(open).file)
    }

    /// Opens the file that `request` modifies, decompressing it if necessary.
    fn writable(&mut self, request: &FileOp) -> io::Result<&LogFile> {
        let store = self.store;
        let number = request.file;
        let file = self.open(number, Access::Write)?;
        if request.is_append {
            file.check_appendable(store)?;
        } else if file.is_compressed() {
            self.open_file = None;
            rewriting::decompress(store, &self.path(number))?;
        }
        self.open(number, Access::Write)
    }

    /// Renames a file that is not a valid segment, without overwriting an earlier one.
    fn quarantine(&self, number: FileNumber) -> io::Result<()> {
        let path = self.path(number);
        let name = |count: u32| path.with_extension(format!("seg.damaged-{count}"));
        let mut names = (1..).map(name);
        let unused_name = names.find(|name| !name.exists());
        spare_headers::move_with_segment(self.store, &path, unused_name.as_deref());
        match unused_name.map_or(Ok(()), |unused_name| fs::rename(&path, unused_name)) {
            // An earlier attempt already renamed it.
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }
}

/// Hashes a file's inode number and birth time, which distinguishes it from its copies. Never 0.
pub(super) fn file_identity(metadata: &fs::Metadata) -> u32 {
    let birth = metadata.created().ok();
    let birth = birth.and_then(|birth| birth.duration_since(UNIX_EPOCH).ok());
    let birth = birth.unwrap_or_default().as_nanos().to_le_bytes();
    let inode_crc = crc32c::crc32c(&metadata.ino().to_le_bytes());
    crc32c::crc32c_append(inode_crc, &birth).max(1)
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
        let position = u64::from(offset) + content.len() as u64;
        match rustix::io::pread(file, spare_capacity(&mut content), position) {
            Ok(0) => break,
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
    content.truncate(bytes as usize);
    Ok(content.into())
}
