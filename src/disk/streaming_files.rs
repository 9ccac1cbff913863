//! Recognises a nats-streaming-server directory, so that no store is created in it. *At startup.*

use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use trunkline_os::regular_file;

/// The first bytes of every nats-streaming-server file.
pub const VERSION: [u8; 4] = 1_u32.to_le_bytes();

/// Whether nats-streaming-server has its files in this directory.
pub fn is_streaming_store(directory: &Path) -> bool {
    ["server.dat", "clients.dat"].iter().any(|name| {
        let file = regular_file::open(&directory.join(name));
        let mut start = [0; 4];
        let read = file.and_then(|mut file| file.read_exact(&mut start));
        read.is_ok() && start == VERSION
    })
}

/// Returns the error message for a nats-streaming-server directory at `streaming_dir`, with advice
/// on how to migrate it. `parent` is this server's `store_dir`.
pub fn rejection_message(streaming_dir: &Path, parent: &Path) -> String {
    let store = parent.join("jetstream");
    let advice = match paths_in(&store).next() {
        None => "run `trunkline migrate` with the flags of this server".to_owned(),
        Some(_) => format!(
            "move its files elsewhere, run `trunkline store import FROM TO`, and restore backups \
             of the new streams here, because {} is not empty",
            store.display()
        ),
    };
    format!(
        "The directory {} was written by nats-streaming-server. To migrate its channels, {advice}. \
         Otherwise use another directory",
        streaming_dir.display()
    )
}

/// Lists a directory. Yields nothing if it is unreadable.
pub fn paths_in(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.path())
}
