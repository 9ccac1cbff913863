//! Detects unconverted nats-streaming-server files, so that a server never starts without the
//! channels that those files hold.
//!
//! An import leaves the old files unchanged. They count as converted once the Trunkline store has
//! any NATS Streaming stream.

use std::path::{Path, PathBuf};
use trunkline_configuration::config::Options;
use trunkline_disk::names;
use trunkline_disk::streaming_files::{is_streaming_store, paths_in, rejection_message};
use trunkline_stan::mapping::{CLIENTS_STREAM, stream_name};

/// Each channel has this file.
pub(crate) const SUBSCRIPTIONS_FILE: &str = "subs.dat";

/// Returns the configured streaming directory if it holds nats-streaming-server channels, and the
/// Trunkline store has no NATS Streaming stream yet.
pub fn unconverted(options: &Options) -> Option<&Path> {
    let streaming = options.streaming.as_deref();
    let streaming = streaming.filter(|streaming| !streaming.is_in_memory)?;
    let streaming_dir = streaming.directory.as_deref()?;
    let jetstream = options.jetstream.as_ref()?;

    let is_channel = |path: PathBuf| path.join(SUBSCRIPTIONS_FILE).exists();
    let prefix = stream_name("");
    let is_streaming_stream = |name: String| name.starts_with(&prefix) || name == CLIENTS_STREAM;
    let is_unconverted = is_streaming_store(streaming_dir)
        && paths_in(streaming_dir).any(is_channel)
        && !streams_in(jetstream.directory()).any(is_streaming_stream);
    is_unconverted.then_some(streaming_dir)
}

/// Checks that a server with these options may start.
///
/// # Errors
/// A message for the operator, if the server would start without the old channels.
pub fn check(options: &Options) -> Result<(), String> {
    match unconverted(options).zip(options.jetstream.as_ref()) {
        Some((streaming_dir, jetstream)) => {
            Err(rejection_message(streaming_dir, jetstream.directory()))
        }
        None => Ok(()),
    }
}

/// The names of the Trunkline streams in all accounts, derived from their directory names.
fn streams_in(store_dir: &Path) -> impl Iterator<Item = String> {
    let accounts = paths_in(&store_dir.join("jetstream"));
    let streams = accounts.flat_map(|account| paths_in(&account.join("streams")));
    streams.filter_map(|path| Some(names::stream("", path.file_name()?.to_str()?)?.stream))
}
