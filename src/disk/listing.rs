//! Lists the store's streams and their files. *At startup.*

use super::directory::{StoreDirectory, entries};
use super::format;
use super::layers::keys;
use super::layers::rewriting::TEMP_SUFFIX;
use super::layers::{LogFile, spare_headers};
use super::removal::{DELETED_FILE, DELETED_SUFFIX};
use super::{archive_files, names, server_name};
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use trunkline_base::cold::SortCold;
use trunkline_log::{FileNumber, StreamDirectory};
use trunkline_os::progress;

/// A stream directory found on disk.
#[derive(Debug)]
pub struct StreamListing {
    pub directory: StreamDirectory,
    /// The log's files with their lengths, sorted by number.
    pub(super) files: Vec<(FileNumber, u64)>,
    /// Other files, such as damaged ones that were renamed.
    pub(super) other_files: Vec<PathBuf>,
    /// Temporary files that a crash left behind while creating or rewriting a segment.
    pub(super) temp_files: Vec<PathBuf>,
}

/// The contents of the store.
#[derive(Debug, Default)]
pub struct StoreListing {
    pub streams: Vec<StreamListing>,
    /// Directories that cannot be read.
    pub unreadable: Vec<(PathBuf, io::Error)>,
    /// The remains of deleted streams.
    pub(super) deleted: Vec<PathBuf>,
    /// Paths that do not belong to the store.
    pub foreign: Vec<PathBuf>,
}

impl StoreDirectory {
    /// Lists all streams.
    pub fn list(&self) -> io::Result<StoreListing> {
        let mut listing = StoreListing::default();
        for (name, path) in entries(fs::read_dir(self.path())?)? {
            if [format::FILE, super::replay::journal::NAME].contains(&&*name)
                || super::wal::directory::is_wal_entry(&name)
                || server_name::is_server_name_file(&name)
                || archive_files::is_archive_file(&name)
                || super::silences_file::is_silences_file(&name)
                || super::history_file::is_history_file(&name)
                || keys::is_key_file(&name)
            {
                continue;
            }

            let account = names::account(&name).map(|(account, _)| account);
            let Some(account) = account.filter(|account| {
                may_have_streams(&name, &path) && self.account_path(account) == path
            }) else {
                listing.foreign.push(path);
                continue;
            };

            let streams = path.join("streams");
            match fs::read_dir(&streams).and_then(entries) {
                Ok(stream_entries) => listing.add_streams(self, &account, stream_entries),
                Err(error) => listing.unreadable.push((streams, error)),
            }
        }
        Ok(listing)
    }

    /// Lists the streams of one account.
    pub fn list_account(&self, account: &str) -> io::Result<StoreListing> {
        let streams = self.account_path(account).join("streams");
        let mut listing = StoreListing::default();
        listing.add_streams(self, account, entries(fs::read_dir(streams)?)?);
        Ok(listing)
    }

    /// For a path in [`StoreListing::unreadable`], returns the account that it belongs to. If the
    /// path is a stream's directory, also returns the stream.
    pub fn owner_of(&self, path: &Path) -> Option<(String, Option<StreamDirectory>)> {
        let mut parts = path.strip_prefix(self.path()).ok()?.iter();
        let (account, _) = names::account(parts.next()?.to_str()?)?;
        // Skip the `streams` component.
        let stream = parts.nth(1).and_then(|name| name.to_str());
        let stream = stream.and_then(|name| names::stream(&account, name));
        Some((account, stream))
    }
}

impl StoreListing {
    /// Adds the entries of an account's `streams` directory.
    fn add_streams(
        &mut self,
        store: &StoreDirectory,
        account: &str,
        entries: Vec<(String, PathBuf)>,
    ) {
        for (name, path) in entries {
            let deleted = name.strip_suffix(DELETED_SUFFIX);
            if deleted.is_some_and(|name| names::stream(account, name).is_some()) {
                self.deleted.push(path);
            } else if let Some(directory) = names::stream(account, &name) {
                match find_files(store, directory, &path) {
                    Ok(listing) if listing.other_files.contains(&path.join(DELETED_FILE)) => {
                        self.deleted.push(path);
                    }
                    Ok(listing) => self.streams.push(listing),
                    Err(error) => self.unreadable.push((path, error)),
                }
            } else {
                self.foreign.push(path);
            }
        }
    }
}

/// Whether an entry of the store has a `streams` directory. Also returns `true` if that cannot be
/// determined.
fn may_have_streams(name: &str, path: &Path) -> bool {
    match fs::symlink_metadata(path.join("streams")).map_err(|error| error.kind()) {
        Ok(_) => true,
        Err(ErrorKind::NotADirectory) => false,
        // A symlink may point to an unmounted volume.
        Err(ErrorKind::NotFound) => path.is_symlink() && !path.exists(),
        // Only root may read `lost+found`.
        Err(_) => name != "lost+found",
    }
}

/// Lists the files of a stream's log.
pub fn find_files(
    store: &StoreDirectory,
    directory: StreamDirectory,
    path: &Path,
) -> io::Result<StreamListing> {
    let mut listing = StreamListing {
        directory,
        files: Vec::new(),
        other_files: Vec::new(),
        temp_files: Vec::new(),
    };

    let mut indexes = Vec::new();
    for (name, path) in entries(fs::read_dir(path)?)? {
        match FileNumber::parse(&name) {
            Some(number) => listing.files.push((number, length_of(store, &path)?)),
            None if name.ends_with(TEMP_SUFFIX) => listing.temp_files.push(path),
            None if spare_headers::is_spare_file(&name) => {}
            None if FileNumber::parse_index(&name).is_some() => indexes.push((name, path)),
            None => listing.other_files.push(path),
        }
        progress::advance();
    }
    listing.files.sort_cold();

    for (name, path) in indexes {
        // An index file is removed before its segment, so an index without a segment means that
        // another program removed the segment.
        let segment = FileNumber::parse_index(&name);
        let files = &listing.files;
        let position = files.binary_search_by_key(&segment, |(number, _)| Some(*number));
        if position.is_err() {
            listing.other_files.push(path);
        }
    }
    Ok(listing)
}

/// Lists the log files in a stream's directory, with their lengths.
pub(super) fn list_log_files(
    store: &StoreDirectory,
    path: &Path,
) -> io::Result<Vec<(FileNumber, u64)>> {
    let entries = entries(fs::read_dir(path)?)?.into_iter();
    let numbered = entries.filter_map(|(name, path)| Some((FileNumber::parse(&name)?, path)));
    numbered
        .map(|(number, path)| Ok((number, length_of(store, &path)?)))
        .collect()
}

/// The length of a file's content, after any decryption and decompression.
fn length_of(store: &StoreDirectory, path: &Path) -> io::Result<u64> {
    if store.has_layers() {
        LogFile::open(store, path, false)?.length()
    } else {
        Ok(fs::metadata(path)?.len())
    }
}
