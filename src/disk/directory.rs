//! The directory of the store: `DIR/jetstream/ACCOUNT/streams/NAME.NUMBER/`. *At the start.*
//!
//! - The file `trunkline` says which format the store has. The server locks it while it runs, so
//!   that no second server writes into the same files.
//! - nats-server uses the same names for its directories. A store that it has written is refused
//!   and not touched. So is the directory of nats-streaming-server, until it is converted.
//! - The store of a server in a cluster has the feature `replicated`, and belongs to one
//!   `server_name`.
//! - What the store does not know stays as it is.
//!
//! The directory and its files are for the user of the server only.

use super::accounts::AccountDirectories;
use super::format::{self, Format};
use super::layers::keys::{self, Unlocked};
use super::layers::rewriting::UNFINISHED;
use super::layers::{LogFile, StoreKey, spare_headers};
use super::removal::{self, DELETED, DELETED_FILE};
use super::streaming_files::{self, is_streaming_store};
use super::{names, server_name};
use std::fs::{self, DirBuilder, File, OpenOptions, ReadDir, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use trunkline_configuration::config::{RAFT_ACCOUNT, StoreKeys};
use trunkline_log::{FileNumber, StreamDirectory};
use trunkline_os::ownership;
use trunkline_os::progress;
use trunkline_wal::Cipher;

pub use super::format::is_store;

/// The file with the checkpoint of a stream.
pub(super) const CHECKPOINT: &str = "checkpoint";

/// The directory of the store, locked.
#[derive(Debug)]
pub struct StoreDirectory {
    path: PathBuf,
    accounts: AccountDirectories,
    is_replicated: bool,
    has_wal: bool,
    has_layers: AtomicBool,
    has_sessions: AtomicBool,
    #[allow(
        clippy::disallowed_types,
        reason = "only threads that may wait raise the format"
    )]
    raising: std::sync::Mutex<()>,
    key: Option<Arc<StoreKey>>,
    format_file: Arc<Locked>,
}

/// A file whose lock ends when it is dropped, also if a child process has a copy of it.
#[derive(Debug)]
struct Locked(File);

impl Drop for Locked {
    fn drop(&mut self) {
        // If that fails, closing the file ends the lock.
        drop(self.0.unlock());
    }
}

/// A stream of which there is a directory.
#[derive(Debug)]
pub struct Found {
    pub directory: StreamDirectory,
    pub(super) files: Vec<(FileNumber, u64)>,
    /// Other files, such as damaged ones that were renamed.
    pub(super) others: Vec<PathBuf>,
    /// What a crash has left of new segments, and of files that were getting other layers.
    pub(super) unfinished: Vec<PathBuf>,
}

/// What is in the store.
#[derive(Debug, Default)]
pub struct Listed {
    pub streams: Vec<Found>,
    /// Directories that cannot be read.
    pub unreadable: Vec<(PathBuf, io::Error)>,
    /// What is left of deleted streams.
    pub(super) deleted: Vec<PathBuf>,
    /// What is not of this store.
    pub foreign: Vec<PathBuf>,
}

impl StoreDirectory {
    /// Opens the store of a single server in `parent`, or creates it.
    ///
    /// # Errors
    /// When it cannot be used, with a text for the operator.
    pub fn open(parent: &Path) -> Result<StoreDirectory, String> {
        StoreDirectory::open_for(parent, None, &StoreKeys::default())
    }

    /// The same for any server. `member` is its name, if it is in a cluster.
    ///
    /// # Errors
    /// When it cannot be used, with a text for the operator.
    pub fn open_for(
        parent: &Path,
        member: Option<&str>,
        keys: &StoreKeys,
    ) -> Result<StoreDirectory, String> {
        let path = parent.join("jetstream");
        let shown = path.display();
        let format_file = path.join(format::FILE);
        let failed = |error: io::Error| {
            let advice = ownership::advice(&format_file, &error);
            format!("Could not use the store directory {shown}: {error}{advice}")
        };
        let is_new = !format_file.try_exists().map_err(failed)?;
        if is_new && is_store(parent) {
            return Err(format!(
                "The store_dir {} has the files of a store itself. They belong into {shown}: move \
                 them there",
                parent.display()
            ));
        }
        if is_new && is_streaming_store(parent) {
            return Err(streaming_files::refusal(parent, parent));
        }
        // The operator may have named the directory that nats-server shows, or the one above it.
        let is_in_parent = is_new && is_of_nats_server(parent).unwrap_or(false);
        if !is_in_parent {
            create_directories(&path).map_err(failed)?;
        }
        if is_in_parent || is_new && is_of_nats_server(&path).map_err(failed)? {
            let shown = if is_in_parent { parent } else { &path }.display();
            return Err(format!(
                "The store directory {shown} was written by nats-server. To take its streams \
                 along, run `trunkline migrate` with the flags of this server, or `trunkline store \
                 import FROM TO`. Otherwise use another directory"
            ));
        }
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(&format_file)
            .map_err(failed)?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                return Err(format!("Another server uses the store directory {shown}"));
            }
            Err(TryLockError::Error(error)) => return Err(failed(error)),
        }
        let file = Locked(file);
        let text = format::read(&file.0).map_err(failed)?;
        if format::is_unfinished(&text) {
            // While the format is unfinished, each start does this again.
            sync_ancestors(&path).map_err(failed)?;
        }
        let found = Format::parse(&text, &path)?;
        let unlocked = unlock(&path, found, keys)?;
        let mut store = StoreDirectory::locked(&path, Arc::new(file), found).map_err(failed)?;
        match member {
            Some(name) => store.claim(name)?,
            None if store.is_replicated => {
                return Err(format!(
                    "The store directory {shown} belongs to a server of a cluster. Configure the \
                     cluster again, or run `trunkline store detach {}` to use its streams on a \
                     single server",
                    parent.display()
                ));
            }
            None => {}
        }
        store.is_replicated = member.is_some();
        *store.has_layers.get_mut() |= keys.key.is_some();
        store.has_wal = true;
        store.format().write(&store.format_file.0).map_err(failed)?;
        if let Some(key) = &keys.key {
            let unlocked = unlocked
                .map_or_else(|| Unlocked::create(&path), Ok)
                .map_err(failed)?;
            unlocked.save(&path, key).map_err(failed)?;
            store.key = Some(Arc::new(unlocked.key(keys).map_err(failed)?));
        }
        Ok(store)
    }

    /// Checks that a server of a cluster may use the store, and notes its name.
    fn claim(&self, name: &str) -> Result<(), String> {
        let shown = self.path.display();
        let failed = |error| format!("Could not use the store directory {shown}: {error}");
        if self.is_replicated {
            match server_name::read(&self.path).map_err(failed)? {
                Some(owner) if owner == name => return Ok(()),
                Some(owner) if owner == server_name::DETACHING => {
                    return Err(format!(
                        "`trunkline store detach` has not finished with the store directory \
                         {shown}: run it again"
                    ));
                }
                Some(owner) => {
                    return Err(format!(
                        "The store directory {shown} belongs to the server {owner:?}, and this \
                         server_name is {name:?}. Servers of a cluster cannot share or copy a \
                         store: set the name back, or give this server an empty store_dir"
                    ));
                }
                None => {}
            }
        } else if (self.list_account(RAFT_ACCOUNT)).is_ok_and(|own| !own.streams.is_empty()) {
            return Err(format!(
                "The store directory {shown} has streams of an account {RAFT_ACCOUNT}, and a \
                 cluster needs this name: delete them first"
            ));
        }
        server_name::write(&self.path, name).map_err(failed)
    }

    /// Gives the store the format of a single server.
    pub(super) fn end_replication(&mut self) -> io::Result<()> {
        self.is_replicated = false;
        self.format().write(&self.format_file.0)
    }

    /// Gives the store a format of earlier versions, and returns its number.
    pub(super) fn end_wal(&mut self) -> io::Result<u8> {
        self.has_wal = false;
        self.format().write(&self.format_file.0)?;
        Ok(self.format().number())
    }

    fn format(&self) -> Format {
        Format {
            has_wal: self.has_wal,
            is_replicated: self.is_replicated,
            has_layers: self.has_layers(),
            has_sessions: self.has_sessions.load(Ordering::SeqCst),
        }
    }

    /// Whether a file that is open may be compressed or encrypted.
    pub(super) fn has_layers(&self) -> bool {
        self.has_layers.load(Ordering::SeqCst)
    }

    /// Raises the format for the first compressed file.
    pub(super) fn begin_layers(&self) -> io::Result<()> {
        self.raise(&self.has_layers, |format| format.has_layers = true)
    }

    /// Raises the format before a stream gets a file, if it is that of MQTT clients.
    pub(super) fn admit(&self, directory: &StreamDirectory) -> io::Result<()> {
        match directory.stream == trunkline_mqtt::STREAM {
            true => self.raise(&self.has_sessions, |format| format.has_sessions = true),
            false => Ok(()),
        }
    }

    fn raise(&self, is_raised: &AtomicBool, change: fn(&mut Format)) -> io::Result<()> {
        if !is_raised.load(Ordering::SeqCst) {
            let _alone = self.raising.lock();
            let mut format = self.format();
            change(&mut format);
            format.write(&self.format_file.0)?;
            is_raised.store(true, Ordering::SeqCst);
        }
        Ok(())
    }

    /// `None` unless the store is encrypted.
    pub(super) fn key(&self) -> Option<&StoreKey> {
        self.key.as_deref()
    }

    /// The cipher of the WALs. `None` unless the store is encrypted.
    pub fn wal_cipher(&self) -> Option<Arc<dyn Cipher>> {
        self.key.clone().map(|key| key as Arc<dyn Cipher>)
    }

    fn locked(path: &Path, format_file: Arc<Locked>, format: Format) -> io::Result<StoreDirectory> {
        Ok(StoreDirectory {
            path: path.to_owned(),
            accounts: AccountDirectories::new(&entries(fs::read_dir(path)?)?),
            is_replicated: format.is_replicated,
            has_wal: format.has_wal,
            has_layers: AtomicBool::new(format.has_layers),
            has_sessions: AtomicBool::new(format.has_sessions),
            raising: ().into(),
            key: None,
            format_file,
        })
    }

    /// An empty directory for streams that are then moved into this store.
    pub(super) fn annex(&self, path: &Path) -> io::Result<StoreDirectory> {
        let annex = StoreDirectory::locked(path, Arc::clone(&self.format_file), self.format())?;
        Ok(StoreDirectory {
            key: self.key.clone(),
            ..annex
        })
    }

    /// Opens the store in `parent` to look at it. Nothing is created or changed.
    ///
    /// # Errors
    /// When there is none, or a server uses it, with a text for the operator.
    pub fn inspect(parent: &Path, keys: &StoreKeys) -> Result<StoreDirectory, String> {
        StoreDirectory::open_existing(parent, false, keys)
    }

    /// The same for a command that changes the store, whatever server it belongs to.
    pub(super) fn take_over(parent: &Path, keys: &StoreKeys) -> Result<StoreDirectory, String> {
        StoreDirectory::open_existing(parent, true, keys)
    }

    fn open_existing(
        parent: &Path,
        will_write: bool,
        keys: &StoreKeys,
    ) -> Result<StoreDirectory, String> {
        let path = parent.join("jetstream");
        let shown = path.display();
        let failed = |error: io::Error| match error.kind() {
            io::ErrorKind::NotFound => format!("{} has no store of Trunkline", parent.display()),
            _ => format!("{shown} cannot be read: {error}"),
        };
        let file = OpenOptions::new()
            .read(true)
            .write(will_write)
            .open(path.join(format::FILE));
        let file = file.map_err(failed)?;
        // NFS gives an exclusive lock only for a file that is open for writing.
        let lock = if will_write {
            File::try_lock
        } else {
            File::try_lock_shared
        };
        match lock(&file) {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                return Err(format!("A server uses {shown}: stop it first"));
            }
            Err(TryLockError::Error(error)) => return Err(failed(error)),
        }
        let file = Locked(file);
        let found = Format::parse(&format::read(&file.0).map_err(failed)?, &path)?;
        let key = unlock(&path, found, keys)?.map(|unlocked| unlocked.key(keys));
        let key = key.transpose().map_err(failed)?.map(Arc::new);
        let store = StoreDirectory::locked(&path, Arc::new(file), found).map_err(failed)?;
        Ok(StoreDirectory { key, ..store })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The size of its volume, or [`u64::MAX`] if the file system does not tell it.
    pub fn volume_bytes(&self) -> u64 {
        let disk = rustix::fs::statvfs(&self.path).ok();
        let disk = disk.filter(|disk| disk.f_blocks > 0);
        disk.map_or(u64::MAX, |disk| disk.f_blocks.saturating_mul(disk.f_frsize))
    }

    /// Whether it is the store of a server in a cluster.
    pub fn is_replicated(&self) -> bool {
        self.is_replicated
    }

    /// Whether a directory has the catalog or a Raft log, and no stream.
    pub fn is_internal(&self, directory: &StreamDirectory) -> bool {
        self.is_replicated && directory.account == RAFT_ACCOUNT
    }

    pub(super) fn of_account(&self, account: &str) -> PathBuf {
        self.accounts.of(&self.path, account)
    }

    /// The directory of a stream.
    pub fn of(&self, directory: &StreamDirectory) -> PathBuf {
        let account = self.of_account(&directory.account);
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

    /// Removes what a deletion has left under the name of a stream's directory. A replica that is
    /// repaired gets the same name again.
    pub(super) fn clear_remains(&self, stream: &Path) -> io::Result<()> {
        match self.is_replicated && stream.join(DELETED_FILE).try_exists()? {
            true => removal::remove_remains(stream),
            false => Ok(()),
        }
    }

    /// Removes a stream.
    pub(super) fn remove(&self, stream: &Path) -> io::Result<()> {
        removal::remove(stream)
    }

    /// Lists the streams that are there.
    pub fn list(&self) -> io::Result<Listed> {
        let mut all = Listed::default();
        for (name, path) in entries(fs::read_dir(&self.path)?)? {
            if [format::FILE, super::replay::journal::NAME].contains(&&*name)
                || super::wal::directory::is_entry(&name)
                || server_name::is_file(&name)
                || keys::is_file(&name)
            {
                continue;
            }
            let account = names::account(&name).map(|(account, _)| account);
            let account = account.filter(|_| may_have_streams(&name, &path));
            let is_own = |account: &String| self.accounts.of(&self.path, account) == path;
            let Some(account) = account.filter(is_own) else {
                all.foreign.push(path);
                continue;
            };
            let streams = path.join("streams");
            match fs::read_dir(&streams).and_then(entries) {
                Ok(listed) => all.add_streams(self, &account, listed),
                Err(error) => all.unreadable.push((streams, error)),
            }
        }
        Ok(all)
    }

    /// Lists the streams of one account.
    pub fn list_account(&self, account: &str) -> io::Result<Listed> {
        let streams = self.of_account(account).join("streams");
        let mut listed = Listed::default();
        listed.add_streams(self, account, entries(fs::read_dir(streams)?)?);
        Ok(listed)
    }

    /// The account of a path in [`Listed::unreadable`], and the stream if the path is one's.
    pub fn owner_of(&self, path: &Path) -> Option<(String, Option<StreamDirectory>)> {
        let mut parts = path.strip_prefix(&self.path).ok()?.iter();
        let (account, _) = names::account(parts.next()?.to_str()?)?;
        let stream = parts.nth(1).and_then(|name| name.to_str());
        let stream = stream.and_then(|name| names::stream(&account, name));
        Some((account, stream))
    }
}

impl Listed {
    /// Adds what is in the directory `streams` of an account.
    fn add_streams(
        &mut self,
        store: &StoreDirectory,
        account: &str,
        entries: Vec<(String, PathBuf)>,
    ) {
        for (name, path) in entries {
            let deleted = name.strip_suffix(DELETED);
            if deleted.is_some_and(|name| names::stream(account, name).is_some()) {
                self.deleted.push(path);
            } else if let Some(directory) = names::stream(account, &name) {
                match find_files(store, directory, &path) {
                    Ok(found) if found.others.contains(&path.join(DELETED_FILE)) => {
                        self.deleted.push(path);
                    }
                    Ok(found) => self.streams.push(found),
                    Err(error) => self.unreadable.push((path, error)),
                }
            } else {
                self.foreign.push(path);
            }
        }
    }
}

/// Whether an entry of the store has a directory `streams`, or does not let the server find out.
fn may_have_streams(name: &str, path: &Path) -> bool {
    match fs::symlink_metadata(path.join("streams")).map_err(|error| error.kind()) {
        Ok(_) => true,
        Err(ErrorKind::NotADirectory) => false,
        // A link may lead to a volume that is not mounted.
        Err(ErrorKind::NotFound) => path.is_symlink() && !path.exists(),
        // Only root may look into this one.
        Err(_) => name != "lost+found",
    }
}

/// Looks for the files of a stream's log.
pub fn find_files(
    store: &StoreDirectory,
    directory: StreamDirectory,
    path: &Path,
) -> io::Result<Found> {
    let mut found = Found {
        directory,
        files: Vec::new(),
        others: Vec::new(),
        unfinished: Vec::new(),
    };
    let mut indexes = Vec::new();
    for (name, path) in entries(fs::read_dir(path)?)? {
        match FileNumber::parse(&name) {
            Some(number) => found.files.push((number, length_of(store, &path)?)),
            None if name.ends_with(UNFINISHED) => found.unfinished.push(path),
            None if spare_headers::is_file(&name) => {}
            None if FileNumber::parse_index(&name).is_some() => indexes.push((name, path)),
            None => found.others.push(path),
        }
        progress::advance();
    }
    found.files.sort_unstable();
    for (name, path) in indexes {
        // An index file goes before its segment, unless another program has removed the segment.
        let segment = FileNumber::parse_index(&name);
        let place = found
            .files
            .binary_search_by_key(&segment, |file| Some(file.0));
        found.others.extend(place.is_err().then_some(path));
    }
    Ok(found)
}

/// The files of the log in a stream's directory, with their lengths.
pub(super) fn segments_in(
    store: &StoreDirectory,
    path: &Path,
) -> io::Result<Vec<(FileNumber, u64)>> {
    let entries = entries(fs::read_dir(path)?)?.into_iter();
    let numbered = entries.filter_map(|(name, path)| Some((FileNumber::parse(&name)?, path)));
    numbered
        .map(|(number, path)| Ok((number, length_of(store, &path)?)))
        .collect()
}

/// The length of a file's content.
fn length_of(store: &StoreDirectory, path: &Path) -> io::Result<u64> {
    match store.has_layers() {
        true => LogFile::open(store, path, false)?.length(),
        false => Ok(fs::metadata(path)?.len()),
    }
}

fn unlock(store: &Path, format: Format, keys: &StoreKeys) -> Result<Option<Unlocked>, String> {
    let unlocked = keys::unlock(store, format.has_layers, keys);
    unlocked.map_err(|why| format!("The store directory {} {why}", store.display()))
}

/// Names and paths of what is in a directory. A name that is no text is empty: it is not of this
/// store.
fn entries(listed: ReadDir) -> io::Result<Vec<(String, PathBuf)>> {
    let mut entries = Vec::new();
    for entry in listed {
        let entry = entry?;
        let name = entry.file_name().into_string().unwrap_or_default();
        entries.push((name, entry.path()));
    }
    Ok(entries)
}

fn create_directories(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Makes the names in a new store durable, and those that lead to it: any directory above it on its
/// file system may be new, too.
fn sync_ancestors(store: &Path) -> io::Result<()> {
    let store = fs::canonicalize(store)?;
    let device = fs::metadata(&store)?.dev();
    for directory in store.ancestors() {
        let opened = match File::open(directory) {
            // The server has not created a directory that it may not read.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => break,
            opened => opened?,
        };
        if opened.metadata()?.dev() != device {
            break;
        }
        opened.sync_all()?;
    }
    Ok(())
}

/// The name of the other server whose files a start with the `store_dir` `parent` would refuse.
pub fn foreign_writer(parent: &Path) -> Option<&'static str> {
    let store = parent.join("jetstream");
    let has_streams = |path: &Path| is_of_nats_server(path).unwrap_or(false);
    if is_store(&store) {
        None
    } else if is_streaming_store(parent) {
        Some("nats-streaming-server")
    } else {
        (has_streams(&store) || has_streams(parent)).then_some("nats-server")
    }
}

/// Whether nats-server has streams here: they have a file `meta.inf`.
pub fn is_of_nats_server(store: &Path) -> io::Result<bool> {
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

    const EARLIER_FORMAT: &str = "trunkline store 1\n";
    const FORMAT: &str = "trunkline store 11         \n+wal\n";
    const REPLICATED_FORMAT: &str = "trunkline store 11         \n+wal\n+replicated\n";

    /// A directory that goes at the end.
    pub(crate) struct Scratch(PathBuf);

    impl Scratch {
        pub(crate) fn new(name: &str) -> Scratch {
            let name = format!("trunkline-store-{name}-{}", std::process::id());
            let path = std::env::temp_dir().join(name);
            let _ = fs::remove_dir_all(&path);
            Scratch(path)
        }

        pub(crate) fn path(&self) -> &Path {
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
        assert!(!scratch.0.join("jetstream").join(format::FILE).exists());
        fs::remove_file(stream.join("meta.inf")).unwrap();
        drop(StoreDirectory::open(&scratch.0).expect("it is of no server"));
        let format = scratch.0.join("jetstream").join(format::FILE);
        for unknown in ["trunkline store 12\n", "something else"] {
            fs::write(&format, unknown).unwrap();
            let refused = StoreDirectory::open(&scratch.0).unwrap_err();
            assert!(refused.contains(unknown.trim_end()), "{refused}");
            assert_eq!(fs::read_to_string(&format).unwrap(), unknown);
        }
        fs::write(&format, EARLIER_FORMAT).unwrap();
        drop(
            StoreDirectory::inspect(&scratch.0, &StoreKeys::default()).expect("an earlier format"),
        );
        assert_eq!(fs::read_to_string(&format).unwrap(), EARLIER_FORMAT);
        drop(StoreDirectory::open(&scratch.0).expect("an earlier format"));
        assert_eq!(fs::read_to_string(&format).unwrap(), FORMAT);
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

    #[test]
    fn the_store_of_a_cluster_belongs_to_one_server() {
        let scratch = Scratch::new("member");
        let open = |member| StoreDirectory::open_for(&scratch.0, member, &StoreKeys::default());
        let format = || fs::read_to_string(scratch.0.join("jetstream/trunkline")).unwrap();
        drop(open(None).expect("a new store"));
        let own = scratch.0.join("jetstream/$RAFT/streams/S.0000000000000007");
        fs::create_dir_all(&own).unwrap();
        let refused = open(Some("a")).unwrap_err();
        assert!(
            refused.contains("an account $RAFT") && format() == FORMAT,
            "{refused}"
        );
        fs::remove_dir(own).unwrap();
        drop(open(Some("a")).expect("it joins a cluster"));
        for (member, expected) in [
            (Some("b"), "the server \"a\""),
            (None, "trunkline store detach"),
        ] {
            let refused = open(member).unwrap_err();
            assert!(refused.contains(expected), "{refused}");
            assert_eq!(format(), REPLICATED_FORMAT);
        }
        let store = open(Some("a")).expect("nothing has changed");
        assert!(store.list().unwrap().foreign.is_empty());
    }
}
