//! Checks every file of an encrypted store. *At startup.*
//!
//! Encrypts files that predate the store's first key, and files copied in from an unencrypted
//! store. Restores a segment's encryption header from its spare (a copy in a separate file), or the
//! spare from the header.
//!
//! Invariant: once a store is encrypted, a file that cannot be read or written here does not
//! prevent startup. Its stream reports the error.

use super::encrypted::Header;
use super::keys::HAS_PLAIN;
use super::{HEADER_BYTES, Stored, is_plain, rewriting, spare_headers};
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
    let root = store.path();
    let is_first_key = root.join(HAS_PLAIN).exists();
    let mut plain = Vec::new();
    for files in files_of_logs(root) {
        let files = match files {
            Err(error) if is_first_key => return Err(failure(root, &error)),
            files => files.unwrap_or_default(),
        };
        let mut has_plain = is_first_key;
        for path in &files {
            has_plain |= repair_header(path, logger).unwrap_or(false);
            progress::advance();
        }
        // If one file is plaintext, queue all files of the directory, because a damaged plaintext
        // file may not be recognisable as such.
        plain.extend(files.into_iter().filter(|_| has_plain));
    }
    if plain.is_empty() && !is_first_key {
        return Ok(());
    }
    let mut bytes = 0;
    for (done, path) in plain.iter().enumerate() {
        let before = bytes;
        let all = plain.len();
        match rewriting::encrypt(store, path) {
            Ok(own) => bytes += own,
            Err(error) if is_first_key => return Err(failure(path, &error)),
            Err(error) => logger.log(Record::new(Level::Error, failure(path, &error))),
        }
        if before.div_ceil(PROGRESS_LOG_BYTES) < bytes.div_ceil(PROGRESS_LOG_BYTES) {
            let text = format!("Encrypting the files of the store: {done} of {all} are done");
            logger.log(Record::new(Level::Info, text));
        }
        progress::advance();
    }
    let finish = || -> io::Result<()> {
        rustix::fs::syncfs(File::open(root)?)?;
        if is_first_key {
            fs::remove_file(root.join(HAS_PLAIN))
        } else {
            Ok(())
        }
    };
    finish().map_err(|error| failure(root, &error))
}

fn failure(path: &Path, error: &io::Error) -> String {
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
    if let Some(header) = Header::read(&start) {
        spare_headers::save(path, header);
    } else if let Some(header) = spare_headers::find(path, &file)? {
        let file = OpenOptions::new().write(true).open(path)?;
        file.write_all_at(&header.to_bytes(), 0)?;
        let shown = path.display();
        let text = format!("Store: {shown} had lost its header, which was restored from a copy");
        logger.log(Record::new(Level::Warn, text));
    }
    Ok(false)
}

/// Whether startup would encrypt files in a stream's directory.
pub(crate) fn has_plain_files(store: &StoreDirectory, stream: &Path) -> bool {
    store.key().is_some() && has_file(&files_of_log(stream).unwrap_or_default(), is_plain)
}

/// Whether any readable file in the store is encrypted.
pub(super) fn has_encrypted_files(store: &Path) -> bool {
    let mut logs = files_of_logs(store).into_iter().flatten();
    logs.any(|files| has_file(&files, |start| Header::read(start).is_some()))
}

fn has_file(files: &[PathBuf], begins_so: impl Fn(&[u8]) -> bool) -> bool {
    let start = |path: &PathBuf| File::open(path)?.read_range(0, HEADER_BYTES);
    files
        .iter()
        .any(|path| start(path).is_ok_and(|start| begins_so(&start)))
}

/// Lists the files subject to encryption, grouped by directory, including directories that were set
/// aside.
fn files_of_logs(store: &Path) -> Vec<io::Result<Vec<PathBuf>>> {
    let accounts = match inside(store) {
        Ok(accounts) => accounts,
        Err(error) => return vec![Err(error)],
    };
    let mut logs = Vec::new();
    for account in accounts {
        match inside(&account.join("streams")) {
            Ok(streams) => logs.extend(streams.iter().map(|stream| files_of_log(stream))),
            Err(error) => logs.push(Err(error)),
        }
    }
    logs
}

fn files_of_log(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = inside(directory)?;
    files.retain(|path| {
        let whole = path.file_name().unwrap_or_default().to_string_lossy();
        let name = whole.split_once(".damaged-").map_or(&*whole, |it| it.0);
        let number = FileNumber::parse(name).or_else(|| FileNumber::parse_index(name));
        number.is_some_and(|number| number != FileNumber::END_MARK)
            && !spare_headers::is_file(&whole)
    });
    progress::advance();
    Ok(files)
}

fn inside(path: &Path) -> io::Result<Vec<PathBuf>> {
    if path.is_dir() {
        fs::read_dir(path)?.map(|entry| Ok(entry?.path())).collect()
    } else {
        Ok(Vec::new())
    }
}
