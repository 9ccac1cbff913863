//! The archive's interface to the server, and its settings.

use crate::bucket::Error;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_log::tap::{Catalog, TapChunk, TapError, TapRequest, TappedStream};

pub trait Host {
    /// Sends a request to the tap (the feed of changes for the archive) of the stream with this
    /// number, and blocks until its shard responds.
    fn request_tap(&self, stream: u64, request: TapRequest) -> Result<TapChunk, TapError>;

    /// Sleeps briefly before a request is retried.
    fn sleep_before_retry(&self);

    fn now(&self) -> MonoTime;

    /// Nanoseconds since the Unix epoch.
    fn wall_clock(&self) -> u64;

    fn random(&self) -> u64;

    /// Returns the text last passed to [`Host::save_claim`], even across restarts. A claim detects
    /// when two copies of one store write to the archive.
    fn saved_claim(&self) -> Result<Option<String>, Error>;

    fn save_claim(&self, claim: &str) -> Result<(), Error>;

    /// Returns the numbers of all streams in the deployment, if this server runs the garbage
    /// collection.
    fn all_streams(&self) -> Option<Vec<u64>>;
}

/// A snapshot of a server's streams and catalog.
#[derive(Debug)]
pub struct StreamListing {
    /// The wall-clock time just before the streams were listed.
    pub time: u64,
    /// The streams that the server is responsible for.
    pub streams: Vec<TappedStream>,
    /// `None` on a standalone server, or if the catalog is unchanged since the previous snapshot.
    pub catalog: Option<Catalog>,
}

#[derive(Clone, Copy, Debug)]
pub struct Settings {
    pub interval: Duration,
    pub history: Duration,
    /// Uncompressed size at which a segment or bundle is closed.
    pub object_bytes: usize,
    /// Maximum number of streams that upload segments and manifests concurrently.
    pub max_uploads: usize,
}

impl Settings {
    /// Chooses settings so that in-flight objects, both compressed and uncompressed, fit in
    /// `memory` bytes.
    pub fn for_memory(memory: u64, interval: Duration, history: Duration) -> Settings {
        let memory = usize::try_from(memory).unwrap_or(usize::MAX);
        // One upload per 8 MiB of memory.
        let max_uploads = (memory >> 23).clamp(2, 8);
        let object_bytes = (memory / (2 * (max_uploads + 2))).clamp(256 << 10, 16 << 20);
        Settings {
            interval,
            history,
            object_bytes,
            max_uploads,
        }
    }

    pub(crate) fn history_nanos(&self) -> u64 {
        u64::try_from(self.history.as_nanos()).unwrap_or(u64::MAX)
    }

    pub(crate) fn interval_nanos(&self) -> u64 {
        u64::try_from(self.interval.as_nanos()).unwrap_or(u64::MAX)
    }

    /// Maximum bytes that a shard copies in one pass of its event loop.
    pub(crate) fn chunk_bytes(&self) -> usize {
        (self.object_bytes / 4).min(256 << 10)
    }

    /// Maximum message bytes stored inline in a manifest. Beyond that, the messages are uploaded as
    /// a segment.
    pub(crate) fn tail_bytes(&self) -> usize {
        (self.object_bytes / 4).min(1 << 20)
    }

    /// Maximum total size of the deltas that follow one manifest.
    pub(crate) fn chain_bytes(&self) -> usize {
        self.object_bytes / 2
    }
}
