//! The directory of the store: `DIR/jetstream/ACCOUNT/streams/NAME.NUMBER/`. *At the start.*
//!
//! - The file `trunkline` says which format the store has. The server locks it while it runs, so
//!   that no second server writes into the same files.
//! - nats-server uses the same names for its directories. A store that it has written is refused
//!   and not touched.
//! - What the store does not know stays as it is.
//!
//! The directory and its files are for the user of the server only.

use super::names;
use crate::jetstream::store::{FileNumber, StreamDirectory};
use std::fs::{self, DirBuilder, File, OpenOptions, ReadDir, TryLockError};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// What the format file has: the version is at the end.
const FORMAT: &str = "trunkline store 1\n";
const FORMAT_FILE: &str = "trunkline";

/// The file with the checkpoint of a stream.
pub(super) const CHECKPOINT: &str = "checkpoint";

/// The end of the name of a stream's directory that is being removed.
const DELETED: &str = ".deleted";

/// The directory of the store, locked.
#[derive(Debug)]
pub struct StoreDirectory {
    path: PathBuf,
    /// The lock ends when it is dropped.
    _lock: File,
}

/// A stream of which there is a directory.
#[derive(Debug)]
pub(super) struct Found {
    pub(super) directory: StreamDirectory,
    pub(super) files: Vec<(FileNumber, u64)>,
    /// Other files, such as damaged ones that were renamed.
    pub(super) others: Vec<PathBuf>,
}

/// What is in the store.
#[derive(Debug, Default)]
pub(super) struct Listed {
    pub(super) streams: Vec<Found>,
    /// Directories that cannot be read.
    pub(super) unreadable: Vec<(PathBuf, io::Error)>,
    /// What is left of deleted streams.
    pub(super) deleted: Vec<PathBuf>,
    /// What is not of this store.
    pub(super) foreign: Vec<PathBuf>,
}

impl StoreDirectory {
    /// Opens the store in `parent`, or creates it.
    ///
    /// # Errors
    /// When it cannot be used, with a text for the operator.
    pub fn open(parent: &Path) -> Result<StoreDirectory, String> {
        let path = parent.join("jetstream");
        let shown = path.display();
        let failed =
            |error: io::Error| format!("Could not use the store directory {shown}: {error}");
        create_directories(&path).map_err(failed)?;
        let format_file = path.join(FORMAT_FILE);
        if !format_file.try_exists().map_err(failed)? && is_of_nats_server(&path).map_err(failed)? {
            return Err(format!(
                "The store directory {shown} was written by nats-server, and Trunkline cannot read \
                 its files. Use another directory. To take the data along, let clients copy it \
                 from one server to the other"
            ));
        }
        let mut file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(format_file)
            .map_err(failed)?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                return Err(format!("Another server uses the store directory {shown}"));
            }
            Err(TryLockError::Error(error)) => return Err(failed(error)),
        }
        let format = read_format(&mut file).map_err(failed)?;
        // Without a whole line, the first start has not come to its end.
        if !format.ends_with('\n') {
            write_format(&path, &mut file).map_err(failed)?;
        } else if format != FORMAT {
            return Err(other_format(&path, &format));
        }
        Ok(StoreDirectory { path, _lock: file })
    }

    /// Opens the store in `parent` to look at it. Nothing is created or changed.
    ///
    /// # Errors
    /// When there is none, or a server uses it, with a text for the operator.
    pub(super) fn inspect(parent: &Path) -> Result<StoreDirectory, String> {
        let path = parent.join("jetstream");
        let shown = path.display();
        let failed = |error: io::Error| match error.kind() {
            io::ErrorKind::NotFound => format!("{} has no store of Trunkline", parent.display()),
            _ => format!("{shown} cannot be read: {error}"),
        };
        let mut file = File::open(path.join(FORMAT_FILE)).map_err(failed)?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                return Err(format!("A server uses {shown}: stop it first"));
            }
            Err(TryLockError::Error(error)) => return Err(failed(error)),
        }
        let format = read_format(&mut file).map_err(failed)?;
        if format != FORMAT && format.ends_with('\n') {
            return Err(other_format(&path, &format));
        }
        Ok(StoreDirectory { path, _lock: file })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The directory of a stream.
    pub(super) fn of(&self, directory: &StreamDirectory) -> PathBuf {
        let account = self.path.join(names::of_account(&directory.account));
        account.join("streams").join(names::of_stream(directory))
    }

    /// The directories of a stream that must be durable, from its own up to the store's.
    pub(super) fn up_from<'a>(&'a self, stream: &'a Path) -> impl Iterator<Item = &'a Path> {
        stream
            .ancestors()
            .take_while(|path| path.starts_with(&self.path))
    }

    /// Creates the directory of a stream, and those above it.
    pub(super) fn create(&self, stream: &Path) -> io::Result<()> {
        create_directories(stream)
    }

    /// Removes a stream.
    pub(super) fn remove(&self, stream: &Path) -> io::Result<()> {
        let mut deleted = stream.as_os_str().to_owned();
        deleted.push(DELETED);
        match fs::rename(stream, &deleted) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(error),
        }
        if let Some(parent) = stream.parent() {
            File::open(parent)?.sync_all()?;
        }
        // The next start removes what is left.
        let _ = fs::remove_dir_all(deleted);
        Ok(())
    }

    /// Lists the streams that are there.
    pub(super) fn list(&self) -> io::Result<Listed> {
        let mut all = Listed::default();
        for (name, path) in entries(fs::read_dir(&self.path)?)? {
            if name == FORMAT_FILE {
                continue;
            }
            let streams = path.join("streams");
            let account = names::account(&name).filter(|_| streams.is_dir());
            let Some(account) = account else {
                all.foreign.push(path);
                continue;
            };
            let listed = fs::read_dir(&streams).and_then(entries);
            let listed = listed.unwrap_or_else(|error| {
                all.unreadable.push((streams, error));
                Vec::new()
            });
            for (name, path) in listed {
                let deleted = name.strip_suffix(DELETED);
                if deleted.is_some_and(|name| names::stream(&account, name).is_some()) {
                    all.deleted.push(path);
                } else if let Some(directory) = names::stream(&account, &name) {
                    match find_files(directory, &path) {
                        Ok(found) => all.streams.push(found),
                        Err(error) => all.unreadable.push((path, error)),
                    }
                } else {
                    all.foreign.push(path);
                }
            }
        }
        Ok(all)
    }
}

/// Looks for the files of a stream's log.
pub(super) fn find_files(directory: StreamDirectory, path: &Path) -> io::Result<Found> {
    let mut found = Found {
        directory,
        files: Vec::new(),
        others: Vec::new(),
    };
    for (name, path) in entries(fs::read_dir(path)?)? {
        match FileNumber::parse(&name) {
            Some(number) => found.files.push((number, fs::metadata(path)?.len())),
            None if name == CHECKPOINT => {}
            None => found.others.push(path),
        }
    }
    found.files.sort_unstable();
    Ok(found)
}

/// The files of the log in a stream's directory, with their lengths.
pub(super) fn segments_in(path: &Path) -> io::Result<Vec<(FileNumber, u64)>> {
    let entries = entries(fs::read_dir(path)?)?.into_iter();
    let numbered = entries.filter_map(|(name, path)| Some((FileNumber::parse(&name)?, path)));
    numbered
        .map(|(number, path)| Ok((number, fs::metadata(path)?.len())))
        .collect()
}

/// Names and paths of what is in a directory. Names that are no text are left out: they are not of
/// this store.
fn entries(listed: ReadDir) -> io::Result<Vec<(String, PathBuf)>> {
    let mut entries = Vec::new();
    for entry in listed {
        let entry = entry?;
        if let Ok(name) = entry.file_name().into_string() {
            entries.push((name, entry.path()));
        }
    }
    Ok(entries)
}

fn create_directories(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

fn read_format(file: &mut File) -> io::Result<String> {
    let mut format = String::new();
    let mut start = file.take(FORMAT.len() as u64 + 10);
    start.read_to_string(&mut format)?;
    Ok(format)
}

fn other_format(store: &Path, format: &str) -> String {
    format!(
        "The store directory {} has the format {:?}, and this version of Trunkline knows {:?} only",
        store.display(),
        format.trim_end(),
        FORMAT.trim_end()
    )
}

/// Writes the format file of a new store, and makes it durable.
fn write_format(store: &Path, file: &mut File) -> io::Result<()> {
    use std::os::unix::fs::FileExt;
    file.write_all_at(FORMAT.as_bytes(), 0)?;
    file.flush()?;
    file.sync_all()?;
    for directory in store.ancestors().take(2) {
        File::open(directory)?.sync_all()?;
    }
    Ok(())
}

/// Whether nats-server has streams here: they have a file `meta.inf`.
fn is_of_nats_server(store: &Path) -> io::Result<bool> {
    for (_, account) in entries(fs::read_dir(store)?)? {
        let Ok(streams) = fs::read_dir(account.join("streams")) else {
            continue;
        };
        for (_, stream) in entries(streams)? {
            if stream.join("meta.inf").exists() {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    /// A directory that goes at the end.
    pub(in crate::runtime::store) struct Scratch(PathBuf);

    impl Scratch {
        pub(in crate::runtime::store) fn new(name: &str) -> Scratch {
            let name = format!("trunkline-store-{name}-{}", std::process::id());
            let path = std::env::temp_dir().join(name);
            let _ = fs::remove_dir_all(&path);
            Scratch(path)
        }

        pub(in crate::runtime::store) fn path(&self) -> &Path {
            &self.0
        }
    }

    impl Drop for Scratch {
        fn drop(&mut self) {
            let _ = fs::remove_dir_all(&self.0);
        }
    }

    #[test]
    fn a_store_is_for_one_server_and_one_user() {
        let scratch = Scratch::new("lock");
        let store = StoreDirectory::open(&scratch.0).expect("a new store");
        let mode = fs::metadata(store.path()).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o700);
        let refused = StoreDirectory::open(&scratch.0).unwrap_err();
        assert!(refused.starts_with("Another server uses"), "{refused}");
        drop(store);
        StoreDirectory::open(&scratch.0).expect("the lock is gone");
    }

    #[test]
    fn stores_of_others_are_refused_and_stay() {
        let scratch = Scratch::new("others");
        let stream = scratch.0.join("jetstream/$G/streams/ORDERS");
        fs::create_dir_all(&stream).unwrap();
        fs::write(stream.join("meta.inf"), "{}").unwrap();
        let refused = StoreDirectory::open(&scratch.0).unwrap_err();
        assert!(refused.contains("written by nats-server"), "{refused}");
        assert!(!scratch.0.join("jetstream").join(FORMAT_FILE).exists());
        fs::remove_file(stream.join("meta.inf")).unwrap();
        drop(StoreDirectory::open(&scratch.0).expect("it is of no server"));
        let format = scratch.0.join("jetstream").join(FORMAT_FILE);
        fs::write(&format, "trunkline store 2\n").unwrap();
        let refused = StoreDirectory::open(&scratch.0).unwrap_err();
        assert!(refused.contains("\"trunkline store 2\""), "{refused}");
        // The first start was killed while it wrote the file.
        fs::write(&format, "trunkl").unwrap();
        drop(StoreDirectory::open(&scratch.0).expect("it has no format yet"));
        assert_eq!(fs::read_to_string(format).unwrap(), FORMAT);
    }

    #[test]
    fn only_streams_are_listed_and_nothing_else_goes() {
        let scratch = Scratch::new("list");
        let store = StoreDirectory::open(&scratch.0).expect("a new store");
        let directory = StreamDirectory {
            account: "a/b".to_owned(),
            stream: "S".to_owned(),
            number: 7,
        };
        let stream = store.of(&directory);
        store.create(&stream).unwrap();
        fs::write(stream.join("00000001.seg"), "123").unwrap();
        fs::write(stream.join("00000002.seg.damaged"), "123").unwrap();
        let foreign = [
            store.path().join("lost+found/x"),
            stream.with_file_name("OTHER"),
        ];
        for path in &foreign {
            fs::create_dir_all(path).unwrap();
        }
        let deleted = stream.with_file_name("GONE.0000000000000001.deleted");
        fs::create_dir_all(&deleted).unwrap();
        let listed = store.list().expect("a list");
        let mut others = listed.foreign;
        others.sort();
        assert_eq!(
            others,
            [foreign[1].clone(), store.path().join("lost+found")]
        );
        assert_eq!(listed.deleted, [deleted]);
        let found = listed.streams;
        assert!(listed.unreadable.is_empty() && found.len() == 1);
        assert_eq!(found[0].directory, directory);
        let number = FileNumber::parse("00000001.seg").expect("a number");
        assert_eq!(found[0].files, [(number, 3)]);
        assert_eq!(found[0].others.len(), 1);
        store.remove(&stream).expect("it is there");
        store.remove(&stream).expect("it is gone already");
        assert!(!stream.exists() && store.list().unwrap().streams.is_empty());
    }
}
