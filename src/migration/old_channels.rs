//! Finds the files of nats-streaming-server, so that no start leaves their channels behind.
//!
//! The old files stay as they are after an import. They count as converted once the store has a
//! stream of NATS Streaming.

use trunkline_disk::names;
use trunkline_os::regular_file;
use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use trunkline_configuration::config::Options;
use trunkline_jetstream::foreign::streaming::records::VERSION;
use trunkline_jetstream::streaming::mapping::{CLIENTS_STREAM, stream_name};

/// Each channel has this file.
pub(super) const SUBSCRIPTIONS_FILE: &str = "subs.dat";

/// Whether nats-streaming-server has its files in this directory.
pub(super) fn is_streaming_store(directory: &Path) -> bool {
    ["server.dat", "clients.dat"].iter().any(|name| {
        let (file, mut start) = (regular_file::open(&directory.join(name)), [0; 4]);
        let read = file.and_then(|mut file| file.read_exact(&mut start));
        read.is_ok() && start == VERSION
    })
}

/// The `dir` of streaming, if it has channels of nats-streaming-server and the store has none.
pub fn unconverted(options: &Options) -> Option<&Path> {
    let streaming = options.streaming.as_deref().filter(|it| !it.is_in_memory)?;
    let (old, parent) = (streaming.directory.as_deref()?, options.jetstream.as_ref()?);
    let is_channel = |path: PathBuf| path.join(SUBSCRIPTIONS_FILE).exists();
    let prefix = stream_name("");
    let is_ours = |name: String| name.starts_with(&prefix) || name == CLIENTS_STREAM;
    let is_left = is_streaming_store(old)
        && paths_in(old).any(is_channel)
        && !streams_in(parent.directory()).any(is_ours);
    is_left.then_some(old)
}

/// Checks that a server with these options may start.
///
/// # Errors
/// If it would start without the old channels, with a text for the operator.
pub fn check(options: &Options) -> Result<(), String> {
    match unconverted(options).zip(options.jetstream.as_ref()) {
        Some((old, jetstream)) => Err(refusal(old, jetstream.directory())),
        None => Ok(()),
    }
}

/// What to do with the files in `old`, for a server with the `store_dir` `parent`.
pub(super) fn refusal(old: &Path, parent: &Path) -> String {
    let store = parent.join("jetstream");
    let way = match paths_in(&store).next() {
        None => "run `trunkline migrate` with the flags of this server".to_owned(),
        Some(_) => format!(
            "move its files elsewhere, run `trunkline store import FROM TO`, and restore backups \
             of the new streams here, because {} is not empty",
            store.display()
        ),
    };
    format!(
        "The directory {} was written by nats-streaming-server. To take its channels along, {way}. \
         Otherwise use another directory",
        old.display()
    )
}

/// The names of our streams in all accounts, as their directories show them.
fn streams_in(parent: &Path) -> impl Iterator<Item = String> {
    let accounts = paths_in(&parent.join("jetstream"));
    let streams = accounts.flat_map(|account| paths_in(&account.join("streams")));
    streams.filter_map(|path| Some(names::stream("", path.file_name()?.to_str()?)?.stream))
}

/// Nothing if the directory cannot be read.
fn paths_in(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.path())
}
