//! The server as the archive sees it, and the settings that it gives the archive.

use crate::bucket::Error;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_log::tap::{Catalog, Chunk, TapRefusal, TapRequest, TappedStream};

pub trait Host {
    /// Asks the stream of this number, and waits for its shard.
    fn ask(&self, stream: u64, request: TapRequest) -> Result<Chunk, TapRefusal>;

    /// Waits a moment before a request is repeated.
    fn pause(&self);

    fn now(&self) -> Now;

    /// Nanoseconds since the Unix epoch.
    fn time_of_day(&self) -> u64;

    fn random(&self) -> u64;

    /// The last text of [`Host::save_claim`], also from before a restart.
    fn saved_claim(&self) -> Result<Option<String>, Error>;

    fn save_claim(&self, claim: &str) -> Result<(), Error>;

    /// The numbers of all streams of the deployment, if this server is the one that collects.
    fn all_streams(&self) -> Option<Vec<u64>>;
}

/// The streams and the catalog of a server at one moment.
#[derive(Debug)]
pub struct Census {
    /// The time of day just before the streams were listed.
    pub time: u64,
    /// The streams that it answers for.
    pub streams: Vec<TappedStream>,
    /// `None` on a single server, and if the catalog is that of the last census.
    pub catalog: Option<Catalog>,
}

#[derive(Clone, Copy, Debug)]
pub struct Settings {
    pub interval: Duration,
    pub history: Duration,
    /// A segment or a bundle ends when it has so many bytes, before compression.
    pub object_bytes: usize,
    /// Streams that upload segments and manifests at the same time.
    pub uploads: usize,
}

impl Settings {
    /// Fits the objects that are on their way, packed and unpacked, into `memory` bytes.
    pub fn within(memory: u64, interval: Duration, history: Duration) -> Settings {
        let memory = usize::try_from(memory).unwrap_or(usize::MAX);
        let uploads = (memory >> 23).clamp(2, 8);
        let object_bytes = (memory / (2 * (uploads + 2))).clamp(256 << 10, 16 << 20);
        Settings {
            interval,
            history,
            object_bytes,
            uploads,
        }
    }

    pub(crate) fn history_nanos(&self) -> u64 {
        u64::try_from(self.history.as_nanos()).unwrap_or(u64::MAX)
    }

    pub(crate) fn interval_nanos(&self) -> u64 {
        u64::try_from(self.interval.as_nanos()).unwrap_or(u64::MAX)
    }

    /// The bytes that a shard copies in one turn.
    pub(crate) fn chunk_bytes(&self) -> usize {
        (self.object_bytes / 4).min(256 << 10)
    }

    /// A manifest has so many bytes of messages itself. More become a segment.
    pub(crate) fn tail_bytes(&self) -> usize {
        (self.object_bytes / 4).min(1 << 20)
    }

    /// The deltas behind one manifest have so many bytes together.
    pub(crate) fn chain_bytes(&self) -> usize {
        self.object_bytes / 2
    }
}
