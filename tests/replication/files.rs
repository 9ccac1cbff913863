//! Copies, wipes and damages the store of a server that does not run.

use std::fs;
use std::path::{Path, PathBuf};

/// All files below a folder.
pub(super) fn files(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let below = |path: PathBuf| {
        if path.is_dir() {
            files(&path)
        } else {
            vec![path]
        }
    };
    entries.flat_map(|entry| below(entry.path())).collect()
}

/// The files of a stream in the store of either brand.
pub(super) fn stream_files(store: &Path, stream: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(store.join("jetstream/$G/streams"));
    let folders = entries
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    let own = folders.filter(|folder| folder.file_stem().is_some_and(|stem| stem == stream));
    own.flat_map(|folder| files(&folder)).collect()
}

pub(super) fn is_segment(file: &Path) -> bool {
    file.extension().is_some_and(|end| end == "seg")
}

/// The first segment of a stream in Trunkline's store.
pub(super) fn first_segment(store: &Path, stream: &str) -> PathBuf {
    let files = stream_files(store, stream).into_iter();
    files
        .filter(|file| is_segment(file))
        .min()
        .expect("a segment")
}

/// Changes the bytes from each place on where a file below the folder has this text. Returns
/// whether one has. The files keep their times, as they do when a disk fails.
pub(super) fn damage(folder: &Path, text: &str, change: fn(&mut [u8])) -> bool {
    let mut is_hit = false;
    for path in files(folder) {
        let mut bytes = fs::read(&path).expect("a file");
        let places: Vec<usize> = memchr::memmem::find_iter(&bytes, text).collect();
        if places.is_empty() {
            continue;
        }
        places.iter().for_each(|place| change(&mut bytes[*place..]));
        let mut file = fs::File::options().write(true).open(path).expect("a file");
        let modified = file
            .metadata()
            .and_then(|it| it.modified())
            .expect("a time");
        std::io::Write::write_all(&mut file, &bytes).expect("room");
        file.set_modified(modified).expect("its time");
        is_hit = true;
    }
    is_hit
}

/// Whether a file below the folder contains this text.
pub(super) fn contains(folder: &Path, text: &str) -> bool {
    let has_it = |file: &PathBuf| {
        let bytes = fs::read(file).unwrap_or_default();
        memchr::memmem::find(&bytes, text.as_bytes()).is_some()
    };
    files(folder).iter().any(has_it)
}

pub(super) fn wipe(store: &Path) {
    fs::remove_dir_all(store).expect("a folder");
    fs::create_dir(store).expect("a folder");
}

/// Replaces the content of `to`.
pub(super) fn copy(from: &Path, to: &Path) {
    wipe(to);
    for file in files(from) {
        let target = to.join(file.strip_prefix(from).expect("it is below"));
        fs::create_dir_all(target.parent().expect("a folder")).expect("a folder");
        fs::copy(file, target).expect("a copy");
    }
}

/// Changes a file's bytes. The argument of `change` is the middle of those that are in use.
fn edit(file: &Path, change: impl FnOnce(&mut Vec<u8>, usize)) {
    let mut bytes = fs::read(file).expect("a file");
    if let Some(last) = bytes.iter().rposition(|byte| *byte != 0) {
        change(&mut bytes, last / 2);
        fs::write(file, bytes).expect("a file");
    }
}

pub(super) fn flip_a_bit(file: &Path) {
    edit(file, |bytes, middle| bytes[middle] ^= 0x10);
}

pub(super) fn cut_in_half(file: &Path) {
    edit(file, |bytes, middle| bytes.truncate(middle));
}
