//! Gives a file other layers: packs a segment, unpacks it, or encrypts a plain store.
//!
//! Invariant: the new file has the content and the time of the old one, and is durable when it
//! takes its place. So a crash leaves one of the two, and a checkpoint fits either.

use super::encrypted::Header;
use super::keys::HAS_PLAIN;
use super::{HEADER_BYTES, LogFile, Stored, packed};
use crate::logger::Logger;
use crate::runtime::files::ownership;
use crate::runtime::progress;
use crate::runtime::store::directory::StoreDirectory;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use trunkline_configuration::base::log::{Level, Record};
use trunkline_jetstream::store::FileNumber;

/// The name of a new file until it is whole is that of the old one, and this.
pub(in crate::runtime::store) const UNFINISHED: &str = ".rewritten";
const SLICE_BYTES: u32 = 1 << 20;
/// While a store is encrypted, the log has a line for so many bytes.
const TOLD_BYTES: u64 = 1 << 30;

/// Compresses a closed segment, if that is worth it.
pub(in crate::runtime::store) fn pack(store: &StoreDirectory, path: &Path) -> io::Result<()> {
    let old = LogFile::open(store, path, false)?;
    let length = u32::try_from(old.length()?).map_err(io::Error::other)?;
    if old.is_packed() || !packed::is_worth(&old, length)? {
        return Ok(());
    }
    store.begin_layers()?;
    replace(store, path, &old, |new| packed::write(&old, length, new))
}

/// Makes a compressed segment one that can be written.
pub(in crate::runtime::store) fn unpack(store: &StoreDirectory, path: &Path) -> io::Result<()> {
    let old = LogFile::open(store, path, false)?;
    replace(store, path, &old, |new| {
        copy(new, |offset| old.read(offset, SLICE_BYTES).map(Vec::from))
    })?;
    // What is written next must not go to a file that a crash takes back.
    File::open(path.parent().expect("a stream's directory"))?.sync_all()
}

fn copy(to: &LogFile, read: impl Fn(u32) -> io::Result<Vec<u8>>) -> io::Result<()> {
    for offset in (0..u32::MAX).step_by(SLICE_BYTES as usize) {
        let mut slice = read(offset)?;
        if slice.is_empty() {
            break;
        }
        to.write_whole(offset, &mut slice)?;
    }
    Ok(())
}

fn replace(
    store: &StoreDirectory,
    path: &Path,
    old: &LogFile,
    fill: impl FnOnce(&LogFile) -> io::Result<()>,
) -> io::Result<()> {
    let mut unfinished = path.as_os_str().to_owned();
    unfinished.push(UNFINISHED);
    let replaced = LogFile::create(store.key(), unfinished.as_ref(), false).and_then(|new| {
        fill(&new)?;
        new.stored
            .set_modified(old.stored.metadata()?.modified()?)?;
        new.stored.sync_all()?;
        fs::rename(&unfinished, path)
    });
    replaced.inspect_err(|_| drop(fs::remove_file(&unfinished)))
}

/// Encrypts the files that a store had before its first key.
///
/// # Errors
/// A text for the operator. The next start goes on.
pub(in crate::runtime::store) fn encrypt_plain_files(
    store: &StoreDirectory,
    logger: &Logger,
) -> Result<(), String> {
    let (root, mut bytes) = (store.path(), 0);
    let failed = |path: &Path, error: io::Error| {
        let advice = ownership::advice(path, &error);
        format!("Could not encrypt {}: {error}{advice}", path.display())
    };
    if store.key().is_none() || !root.join(HAS_PLAIN).exists() {
        return Ok(());
    }
    let files = files_of_logs(root).map_err(|error| failed(root, error))?;
    for (done, path) in files.iter().enumerate() {
        let encrypt = || {
            let old = LogFile::open(store, path, false)?;
            if old.cipher.is_some() {
                return Ok(0);
            }
            replace(store, path, &old, |new| {
                copy(new, |offset| old.stored.read_range(offset, SLICE_BYTES))
            })?;
            old.stored.length()
        };
        let (before, all) = (bytes, files.len());
        bytes += encrypt().map_err(|error| failed(path, error))?;
        if before.div_ceil(TOLD_BYTES) < bytes.div_ceil(TOLD_BYTES) {
            let text = format!("Encrypting the files of the store: {done} of {all} are done");
            logger.log(Record::new(Level::Info, text));
        }
        progress::advance();
    }
    let finish = || {
        rustix::fs::syncfs(File::open(root)?)?;
        fs::remove_file(root.join(HAS_PLAIN))
    };
    finish().map_err(|error| failed(root, error))
}

/// As far as the store can be read.
pub(super) fn has_encrypted_files(store: &Path) -> bool {
    let start = |path: &PathBuf| File::open(path)?.read_range(0, HEADER_BYTES);
    let files = files_of_logs(store).unwrap_or_default();
    files
        .iter()
        .any(|path| start(path).is_ok_and(|start| Header::read(&start).is_some()))
}

/// The files that a key covers, also in directories that are set aside.
fn files_of_logs(store: &Path) -> io::Result<Vec<PathBuf>> {
    let inside = |path: &Path| -> io::Result<Vec<PathBuf>> {
        match path.is_dir() {
            true => fs::read_dir(path)?.map(|entry| Ok(entry?.path())).collect(),
            false => Ok(Vec::new()),
        }
    };
    let mut files = Vec::new();
    for account in inside(store)? {
        for stream in inside(&account.join("streams"))? {
            files.extend(inside(&stream)?.into_iter().filter(|path| {
                let name = path.file_name().unwrap_or_default().to_string_lossy();
                let name = name
                    .split_once(".damaged-")
                    .map_or(&*name, |(before, _)| before);
                let number = FileNumber::parse(name).or_else(|| FileNumber::parse_index(name));
                number.is_some_and(|number| number != FileNumber::END_MARK)
            }));
        }
    }
    Ok(files)
}
