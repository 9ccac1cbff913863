//! Recognises directories written by other servers. *At startup.*

use super::directory::{entries, is_store};
use super::streaming_files::is_streaming_store;
use std::fs;
use std::io;
use std::path::Path;

/// Checks whether `parent` has files of another server, which would prevent its use as the
/// `store_dir`. If so, returns the name of that server's program.
pub fn foreign_writer(parent: &Path) -> Option<&'static str> {
    let store = parent.join("jetstream");
    let has_nats_streams = |path: &Path| is_nats_server_store(path).unwrap_or(false);
    if is_store(&store) {
        None
    } else if is_streaming_store(parent) {
        Some("nats-streaming-server")
    } else {
        (has_nats_streams(&store) || has_nats_streams(parent)).then_some("nats-server")
    }
}

/// Whether `store` has nats-server streams, which are recognised by their `meta.inf` file.
pub fn is_nats_server_store(store: &Path) -> io::Result<bool> {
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
