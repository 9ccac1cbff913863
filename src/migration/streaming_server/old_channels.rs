//! Detects unconverted nats-streaming-server files, so that a server never starts without the
//! channels that those files hold.
//!
//! An import leaves the old files unchanged. They count as converted once the Trunkline store has
//! any NATS Streaming stream.

use std::path::{Path, PathBuf};
use trunkline_configuration::config::Options;
use trunkline_disk::names;
use trunkline_disk::streaming_files::{is_streaming_store, paths_in, refusal};
use trunkline_stan::mapping::{CLIENTS_STREAM, stream_name};

/// Each channel has this file.
pub(crate) const SUBSCRIPTIONS_FILE: &str = "subs.dat";

/// Returns the configured streaming directory if it holds nats-streaming-server channels, and the
/// Trunkline store has no NATS Streaming stream yet.
pub fn unconverted(options: &Options) -> Option<&Path> {
    let streaming = options.streaming.as_deref().filter(|it| !it.is_in_memory)?;
    let old = streaming.directory.as_deref()?;
    let parent = options.jetstream.as_ref()?;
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
/// A message for the operator, if the server would start without the old channels.
pub fn check(options: &Options) -> Result<(), String> {
    match unconverted(options).zip(options.jetstream.as_ref()) {
        Some((old, jetstream)) => Err(refusal(old, jetstream.directory())),
        None => Ok(()),
    }
}

/// The names of the Trunkline streams in all accounts, derived from their directory names.
fn streams_in(parent: &Path) -> impl Iterator<Item = String> {
    let accounts = paths_in(&parent.join("jetstream"));
    let streams = accounts.flat_map(|account| paths_in(&account.join("streams")));
    streams.filter_map(|path| Some(names::stream("", path.file_name()?.to_str()?)?.stream))
}
