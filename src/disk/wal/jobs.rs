//! Executes the background work that a WAL submits to the workers. *On threads that may block.*

use super::directory::{WalDirectory, path_of, truncate_early_log};
use super::file::replace;
use super::{WalFile, sentinel};
use crate::job::Disk;
use crate::layers::LogFile;
use crate::removal::remove_file;
use crate::work::classify_error;
use crate::{progress_marks, raft_logs};
use bytes::Bytes;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, PoisonError};
use trunkline_base::ids::ShardId;
use trunkline_log::{FileError, progress_mark};
use trunkline_os::progress;
use trunkline_wal::{DIRECTORY, FileName, WalJob, WalJobId};

/// A WAL's background job, queued for a worker.
#[derive(Debug)]
pub(crate) struct WalJobRequest {
    pub(crate) shard: ShardId,
    pub(super) id: WalJobId,
    pub(super) job: WalJob,
    /// The file to zero or remove. Shards never close files, because that may block.
    pub(super) file: Option<Arc<WalFile>>,
    /// Whether this is the WAL's only file.
    pub(super) is_last_file: bool,
}

/// The result of a background job, for [`super::WalWriter::handle_job_done`].
#[derive(Debug)]
pub struct WalJobDone {
    pub(super) id: WalJobId,
    /// Holds the new file, if one was created.
    pub(super) result: Result<Option<(FileName, WalFile)>, FileError>,
}

impl WalJobRequest {
    pub(crate) fn is_for_segment(&self) -> bool {
        matches!(self.job, WalJob::Append { .. })
    }

    pub(crate) fn perform(self, disk: &Disk) -> WalJobDone {
        let store = &disk.store;
        let root = disk.store.path();
        // Set by `WalJob::Create`.
        let mut created = None;

        let result = match &self.job {
            WalJob::Create {
                file,
                is_needed,
                is_prewritten,
            } => {
                let path = path_of(root, *file);
                let mut create = || {
                    create_directory(disk)?;
                    let wal_file = if file.is_early_log() {
                        store
                            .enable_early_logs()
                            .and_then(|()| WalFile::create_cached(&path, file.bytes()))
                    } else {
                        WalFile::create_with(&path, file.bytes(), *is_prewritten)
                    };
                    created = Some((*file, wal_file?));
                    Ok(())
                };
                if *is_needed {
                    disk.retry_with_reserve(&path, create)
                } else if disk.space.available() > file.bytes() {
                    create().inspect_err(|error| disk.log_error(&path, error))
                } else {
                    // The file is optional and does not fit. Trying to create it would briefly take
                    // the last free space from other writes.
                    Err(ErrorKind::StorageFull.into())
                }
            }
            WalJob::Put { file, bytes } => {
                let path = path_of(root, *file);
                let written = replace(&path, |file| file.write_all_at(bytes, 0));
                written
                    .map(drop)
                    .inspect_err(|error| disk.log_error(&path, error))
            }
            WalJob::Zero { file, bytes } => {
                let wal_file = self.file.expect("a zero job carries its open file");
                disk.retry_with_reserve(&path_of(root, *file), || wal_file.zero(*bytes))
            }
            WalJob::TruncateEarlyLog(name) => truncate_early_log(root, *name)
                .inspect_err(|error| disk.log_error(&path_of(root, *name), error)),
            WalJob::Remove(name) => {
                let path = path_of(root, *name);

                // Take the handle in any case: the unlink frees no blocks of an open file.
                if let Some(wal_file) = self.file
                    && name.is_early_log()
                {
                    // Zero the early log (the part of the WAL that is written without fsync) before
                    // removing it. The kernel may have written a message to disk that has since
                    // been erased.
                    let _ = wal_file.zero_used();
                }

                disk.retry_with_reserve(&path, || {
                    if self.is_last_file {
                        sentinel::remove(root, &[(name.run, name.wal_id)])?;
                    }
                    remove_file(&path)?;
                    sync_if_exists(&root.join(DIRECTORY))
                })
            }
            WalJob::RemoveEarlier { run } => disk.retry_with_reserve(&root.join(DIRECTORY), || {
                raft_logs::remove_all(store)?;
                let directory = WalDirectory::list(root)?;
                let mut earlier_files = directory.files.iter().filter(|name| name.run < *run);
                earlier_files.try_for_each(|name| remove_file(&path_of(root, *name)))?;
                directory.sync()
            }),
            WalJob::Append {
                directory,
                file,
                offset,
                chunks,
            } => {
                let stream_dir = store.stream_path(directory);
                let path = stream_dir.join(file.name());
                let data = [Bytes::from(chunks.concat())];
                let result = disk.retry_with_reserve(&path, || {
                    let segment = LogFile::open(store, &path, true)?;
                    segment.write(*offset, &data)?;
                    segment.file().sync_data()
                });

                if result.is_ok()
                    && let Some(mark) = progress_mark(directory.number, *file, *offset, &data)
                {
                    progress_marks::write(&stream_dir, &mark, false);
                }

                let error = result.as_ref().err().map(classify_error);
                disk.stats.faults.record_write(directory, error);
                result
            }
        };

        disk.reserve.remeasure();
        progress::advance();
        WalJobDone {
            id: self.id,
            result: result
                .map(|()| created)
                .map_err(|error| classify_error(&error)),
        }
    }
}

/// Creates the WAL directory, unless this process has already done so.
fn create_directory(disk: &Disk) -> io::Result<()> {
    let exists = disk.has_wal_directory.lock();
    let mut exists = exists.unwrap_or_else(PoisonError::into_inner);
    if !*exists {
        WalDirectory::create(disk.store.path())?;
        *exists = true;
    }
    Ok(())
}

fn sync_if_exists(directory: &Path) -> io::Result<()> {
    match File::open(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        directory => directory?.sync_all(),
    }
}
