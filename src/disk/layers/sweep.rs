//! Checks every file of an encrypted store. *At startup.*
//!
//! Encrypts files that predate the store's first key, and files copied in from an unencrypted
//! store. Restores a segment's encryption header from its spare (a copy in a separate file), or the
//! spare from the header.
//!
//! Until its files are encrypted, `trunkline store check` reports a stream that was copied in as
//! `NOT ENCRYPTED`.
//!
//! Invariant: once a store is encrypted, a file that cannot be read or written here does not
//! prevent startup. Its stream reports the error.

use super::encrypted::Header;
use super::keys::PLAINTEXT_MARKER;
use super::{HEADER_BYTES, RawFile, is_plain, rewriting, spare_headers};
use crate::directory::StoreDirectory;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use trunkline_base::log::{Level, Record};
use trunkline_log::FileNumber;
use trunkline_os::logger::Logger;
use trunkline_os::ownership;
use trunkline_os::progress;

/// Bytes encrypted between two progress lines in the log.
const PROGRESS_LOG_BYTES: u64 = 1 << 30;

/// Ensures that a store with a key has no plaintext files, and a spare for every header.
///
/// # Errors
/// Returns a message for the operator if the initial encryption fails on a file. The next start
/// resumes it.
pub(crate) fn run(store: &StoreDirectory, logger: &Logger) -> Result<(), String> {
    if store.key().is_none() {
        return Ok(());
    }

    // Repair the headers, and find the files to encrypt.
    let root = store.path();
    let is_initial_encryption = root.join(PLAINTEXT_MARKER).exists();
    let mut plaintext_files = Vec::new();
    for files in list_all_log_files(root) {
        let files = match files {
            Err(error) if is_initial_encryption => return Err(failure_message(root, &error)),
            files => files.unwrap_or_default(),
        };
        let mut has_plaintext = is_initial_encryption;
        for path in &files {
            has_plaintext |= repair_header(path, logger).unwrap_or(false);
            progress::advance();
        }

        // If one file is plaintext, queue all files of the directory, because a damaged plaintext
        // file may not be recognisable as such.
        if has_plaintext {
            plaintext_files.extend(files);
        }
    }
    if plaintext_files.is_empty() && !is_initial_encryption {
        return Ok(());
    }

    let mut bytes = 0;
    for (done, path) in plaintext_files.iter().enumerate() {
        let bytes_before = bytes;
        let total = plaintext_files.len();
        match rewriting::encrypt(store, path) {
            Ok(written) => bytes += written,
            Err(error) if is_initial_encryption => return Err(failure_message(path, &error)),
            Err(error) => logger.log(Record::new(Level::Error, failure_message(path, &error))),
        }
        if bytes_before.div_ceil(PROGRESS_LOG_BYTES) < bytes.div_ceil(PROGRESS_LOG_BYTES) {
            let text = format!("Encrypting the files of the store: {done} of {total} are done");
            logger.log(Record::new(Level::Info, text));
        }
        progress::advance();
    }

    finish(store, is_initial_encryption).map_err(|error| failure_message(root, &error))
}

/// Makes the encrypted files durable, and only then removes the marker of the initial encryption.
fn finish(store: &StoreDirectory, is_initial_encryption: bool) -> io::Result<()> {
    if is_initial_encryption {
        store.history_file().encrypt()?;
    }
    rustix::fs::syncfs(File::open(store.path())?)?;
    if is_initial_encryption {
        fs::remove_file(store.path().join(PLAINTEXT_MARKER))?;
    }
    Ok(())
}

fn failure_message(path: &Path, error: &io::Error) -> String {
    let advice = ownership::advice(path, error);
    format!("Could not encrypt {}: {error}{advice}", path.display())
}

/// Repairs a file's header from its spare, or the reverse. Returns whether the file is plaintext.
fn repair_header(path: &Path, logger: &Logger) -> io::Result<bool> {
    let file = File::open(path)?;
    let start = file.read_range(0, HEADER_BYTES)?;
    if is_plain(&start) {
        return Ok(true);
    }

    if let Some(header) = Header::parse(&start) {
        spare_headers::save(path, header);
    } else if let Some(header) = spare_headers::find(path, &file)? {
        let file = OpenOptions::new().write(true).open(path)?;
        file.write_all_at(&header.to_bytes(), 0)?;
        let path_display = path.display();
        let text =
            format!("Store: {path_display} had lost its header, which was restored from a copy");
        logger.log(Record::new(Level::Warn, text));
    }
    Ok(false)
}

/// Whether startup would encrypt files in a stream's directory.
pub(crate) fn has_plaintext_files(store: &StoreDirectory, stream: &Path) -> bool {
    store.key().is_some() && any_file(&list_log_files(stream).unwrap_or_default(), is_plain)
}

/// Whether any readable file in the store is encrypted.
pub(super) fn has_encrypted_files(store: &Path) -> bool {
    let mut logs = list_all_log_files(store).into_iter().flatten();
    logs.any(|files| any_file(&files, |start| Header::parse(start).is_some()))
}

fn any_file(files: &[PathBuf], header_matches: impl Fn(&[u8]) -> bool) -> bool {
    let start = |path: &PathBuf| File::open(path)?.read_range(0, HEADER_BYTES);
    files
        .iter()
        .any(|path| start(path).is_ok_and(|start| header_matches(&start)))
}

/// Lists the files subject to encryption, grouped by directory, including directories that were set
/// aside.
fn list_all_log_files(store: &Path) -> Vec<io::Result<Vec<PathBuf>>> {
    let accounts = match list_dir(store) {
        Ok(accounts) => accounts,
        Err(error) => return vec![Err(error)],
    };
    let mut logs = Vec::new();
    for account in accounts {
        match list_dir(&account.join("streams")) {
            Ok(streams) => logs.extend(streams.iter().map(|stream| list_log_files(stream))),
            Err(error) => logs.push(Err(error)),
        }
    }
    logs
}

fn list_log_files(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = list_dir(directory)?;
    files.retain(|path| {
        let full_name = path.file_name().unwrap_or_default().to_string_lossy();
        let name = full_name
            .split_once(".damaged-")
            .map_or(&*full_name, |(name, _)| name);
        let number = FileNumber::parse(name).or_else(|| FileNumber::parse_index(name));
        number.is_some_and(|number| number != FileNumber::END_MARK)
            && !spare_headers::is_spare_file(&full_name)
    });
    progress::advance();
    Ok(files)
}

fn list_dir(path: &Path) -> io::Result<Vec<PathBuf>> {
    if path.is_dir() {
        fs::read_dir(path)?.map(|entry| Ok(entry?.path())).collect()
    } else {
        Ok(Vec::new())
    }
}
