//! Account tokens stored as `<directory>/<public nkey>.jwt`, as in nats-server.
//!
//! *Control path*, on threads that may block. Only the main thread writes.
//!
//! - Files are written atomically, even when several servers share the directory.
//! - Only a valid public account nkey is ever used as a file name. Files with other names are left
//!   alone.
//! - A crash may leave a temporary `*.new` file, which is safe to delete.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "no shard runs on this thread"
)]

use nkeys::KeyPairType;
use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use trunkline_base::cold::SortCold;
use trunkline_base::go_text::go_error;
use trunkline_configuration::claims::{TOKEN_BYTES_MAX, is_public_key};
use trunkline_configuration::model::{Deletion, TokenDirectory};
use trunkline_os::{ownership, regular_file};

const EXTENSION: &str = ".jwt";
/// The error for an account without a file.
pub const NOT_FOUND: &str = "account jwt not found";

/// Lists the public nkeys of all accounts with a token. A missing directory is treated as empty.
///
/// # Errors
/// If the directory cannot be read.
pub fn list(directory: &TokenDirectory) -> Result<Vec<String>, String> {
    let entries = match fs::read_dir(&directory.path) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(go_error(&error)),
    };

    let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let mut keys: Vec<String> = names
        .filter_map(|name| Some(name.strip_suffix(EXTENSION)?.to_owned()))
        .filter(|key| is_public_key(key, &KeyPairType::Account))
        .collect();
    keys.sort_cold();
    Ok(keys)
}

/// Reads an account's token, without verifying it.
///
/// # Errors
/// If there is no regular file that contains text.
pub fn read(directory: &TokenDirectory, key: &str) -> Result<String, String> {
    let to_error = |error: io::Error| match error.kind() {
        io::ErrorKind::NotFound => NOT_FOUND.to_owned(),
        _ => go_error(&error),
    };
    let file = regular_file::open(&path(directory, key)?).map_err(to_error)?;
    // Read one byte beyond the limit, so that an oversized token is detected.
    io::read_to_string(file.take(TOKEN_BYTES_MAX as u64 + 1)).map_err(to_error)
}

/// Like `read`, for a cache. The file's modification time records its last use.
///
/// # Errors
/// As for `read`, and also if the last use was more than `ttl` ago, unless `ttl` is zero.
pub fn read_cached(directory: &TokenDirectory, key: &str, ttl: Duration) -> Result<String, String> {
    let age = last_used_at(directory, key).and_then(|at| at.elapsed().ok());
    if !ttl.is_zero() && age > Some(ttl) {
        return Err(NOT_FOUND.to_owned());
    }

    let file = regular_file::open(&path(directory, key)?);
    // If the time cannot be updated, the file is merely evicted earlier.
    let _ = file.and_then(|file| file.set_modified(SystemTime::now()));
    read(directory, key)
}

/// Evicts a cache's least recently used files until there is space for `key`.
///
/// # Errors
/// If the directory cannot be changed.
pub fn evict_for(directory: &TokenDirectory, key: &str) -> Result<(), String> {
    let mut others = list(directory)?;
    others.retain(|other| other != key);

    let excess = (others.len() + 1).saturating_sub(directory.files_max);
    if excess > 0 {
        others.sort_cold_by_key(|other| last_used_at(directory, other));
    }
    for other in others.iter().take(excess) {
        remove(directory, other)?;
    }
    Ok(())
}

fn last_used_at(directory: &TokenDirectory, key: &str) -> Option<SystemTime> {
    let metadata = fs::metadata(path(directory, key).ok()?).ok()?;
    metadata.modified().ok()
}

/// Writes an account's token, creating the directory if necessary.
///
/// # Errors
/// If the directory is full, or the file cannot be written.
pub fn save(directory: &TokenDirectory, key: &str, token: &str) -> Result<(), String> {
    let path = path(directory, key)?;
    if directory.files_max > 0 && !path.exists() && list(directory)?.len() >= directory.files_max {
        return Err("jwt store is full".to_owned());
    }

    let write = || -> io::Result<()> {
        fs::create_dir_all(&directory.path)?;
        let (temp_path, mut file) = create_temp_file(&path)?;
        let written = file
            .write_all(token.as_bytes())
            .and_then(|()| file.sync_all());
        if let Err(error) = written.and_then(|()| fs::rename(&temp_path, &path)) {
            // Ignore a failure of the cleanup, and report the original error.
            let _ = fs::remove_file(&temp_path);
            return Err(error);
        }
        sync_directory(directory)
    };
    write().map_err(|error| go_error(&error) + &ownership::advice(&directory.path, &error))
}

/// Creates a temporary file next to `path`. The name is random, because servers in containers may
/// have the same process id.
fn create_temp_file(path: &Path) -> io::Result<(PathBuf, File)> {
    let number = RandomState::new().hash_one(SystemTime::now());
    let temp_path = path.with_extension(format!("{number:016x}.new"));
    let file = File::create_new(&temp_path)?;
    Ok((temp_path, file))
}

fn sync_directory(directory: &TokenDirectory) -> io::Result<()> {
    File::open(&directory.path)?.sync_all()
}

/// Deletes an account's token file, or renames it, depending on the directory's `deletion` setting.
/// A missing token is not an error.
///
/// # Errors
/// If the file cannot be changed.
pub fn remove(directory: &TokenDirectory, key: &str) -> Result<(), String> {
    let path = path(directory, key)?;
    let removed = match directory.deletion {
        None => return Err("store is not set up to for delete".to_owned()),
        Some(Deletion::Rename) => fs::rename(&path, path.with_extension("jwt.deleted")),
        Some(Deletion::Remove) => fs::remove_file(&path),
    };
    match removed.and_then(|()| sync_directory(directory)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(go_error(&error)),
        _ => Ok(()),
    }
}

fn path(directory: &TokenDirectory, key: &str) -> Result<PathBuf, String> {
    if is_public_key(key, &KeyPairType::Account) {
        Ok(directory.path.join(format!("{key}{EXTENSION}")))
    } else {
        Err(NOT_FOUND.to_owned())
    }
}
