//! Executes the background work that a WAL submits to the workers. *On threads that may block.*

use super::directory::{WalDirectory, path_of, shorten};
use super::file::replace;
use super::{WalFile, witness};
use crate::job::Disk;
use crate::layers::LogFile;
use crate::raft_logs;
use crate::removal::remove_file;
use crate::work::classify_error;
use bytes::Bytes;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, PoisonError};
use trunkline_base::ids::ShardId;
use trunkline_log::FileError;
use trunkline_os::progress;
use trunkline_wal::{Chore, ChoreId, DIRECTORY, FileName};

/// A WAL's background job, queued for a worker.
#[derive(Debug)]
pub(crate) struct ChoreJob {
    pub(crate) shard: ShardId,
    pub(super) id: ChoreId,
    pub(super) chore: Chore,
    /// The file to zero or remove. Shards never close files, because that may block.
    pub(super) file: Option<Arc<WalFile>>,
    /// Whether this is the WAL's only file.
    pub(super) is_last: bool,
}

/// The result of a background job, for [`super::WalWriter::chore_done`].
#[derive(Debug)]
pub struct ChoreDone {
    pub(super) id: ChoreId,
    /// Holds the new file, if one was created.
    pub(super) result: Result<Option<(FileName, WalFile)>, FileError>,
}

impl ChoreJob {
    pub(crate) fn is_for_segment(&self) -> bool {
        matches!(self.chore, Chore::Append { .. })
    }

    pub(crate) fn perform(self, disk: &Disk) -> ChoreDone {
        let store = &disk.store;
        let root = disk.store.path();
        // Set by `WalJob::Create`.
        let mut made = None;
        let result = match &self.chore {
            Chore::Make {
                file,
                is_needed,
                is_prewritten,
            } => {
                let path = path_of(root, *file);
                let mut make = || {
                    create_directory(disk)?;
                    let open = if file.is_early_log() {
                        store
                            .enable_early_logs()
                            .and_then(|()| WalFile::make_cached(&path, file.bytes()))
                    } else {
                        WalFile::make_with(&path, file.bytes(), *is_prewritten)
                    };
                    made = Some((*file, open?));
                    Ok(())
                };
                if *is_needed {
                    disk.attempt(&path, make)
                } else if disk.space.room() > file.bytes() {
                    make().inspect_err(|error| disk.report(&path, error))
                } else {
                    // The file is optional and does not fit. Trying to create it would briefly take
                    // the last free space from other writes.
                    Err(ErrorKind::StorageFull.into())
                }
            }
            Chore::Put { file, bytes } => {
                let path = path_of(root, *file);
                let put = replace(&path, |file| file.write_all_at(bytes, 0));
                put.map(drop).inspect_err(|error| disk.report(&path, error))
            }
            Chore::Zero { file, bytes } => {
                let open = self.file.expect("a zero job carries its open file");
                disk.attempt(&path_of(root, *file), || open.zero(*bytes))
            }
            Chore::Shorten(name) => {
                shorten(root, *name).inspect_err(|error| disk.report(&path_of(root, *name), error))
            }
            Chore::Remove(name) => {
                let path = path_of(root, *name);
                if let Some(open) = self.file.filter(|_| name.is_early_log()) {
                    // Zero the early log (the part of the WAL that is written without fsync) before
                    // removing it. The kernel may have written a message to disk that has since
                    // been erased.
                    let _ = open.zero_used();
                }
                disk.attempt(&path, || {
                    if self.is_last {
                        witness::remove(root, &[(name.run, name.wal)])?;
                    }
                    remove_file(&path)?;
                    sync_if_there(&root.join(DIRECTORY))
                })
            }
            Chore::RemoveEarlier { run } => disk.attempt(&root.join(DIRECTORY), || {
                raft_logs::remove_all(store)?;
                let directory = WalDirectory::list(root)?;
                let mut earlier = directory.files.iter().filter(|name| name.run < *run);
                earlier.try_for_each(|name| remove_file(&path_of(root, *name)))?;
                directory.sync()
            }),
            Chore::Append {
                directory,
                file,
                offset,
                pieces,
            } => {
                let path = store.of(directory).join(file.name());
                let whole = [Bytes::from(pieces.concat())];
                let result = disk.attempt(&path, || {
                    let segment = LogFile::open(store, &path, true)?;
                    segment.write(*offset, &whole)?;
                    segment.file().sync_data()
                });
                let error = result.as_ref().err().map(classify_error);
                disk.figures.faults.note(directory, error);
                result
            }
        };
        disk.reserve.note_change();
        progress::advance();
        ChoreDone {
            id: self.id,
            result: result
                .map(|()| made)
                .map_err(|error| classify_error(&error)),
        }
    }
}

/// Creates the WAL directory, unless this process has already done so.
fn create_directory(disk: &Disk) -> io::Result<()> {
    let is_there = disk.has_wal_directory.lock();
    let mut is_there = is_there.unwrap_or_else(PoisonError::into_inner);
    if !*is_there {
        WalDirectory::create(disk.store.path())?;
        *is_there = true;
    }
    Ok(())
}

fn sync_if_there(directory: &Path) -> io::Result<()> {
    match File::open(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        directory => directory?.sync_all(),
    }
}
