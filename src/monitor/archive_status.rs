//! The status that the threads of the archive (the continuous copy of streams in a bucket) report
//! to the monitor. *Control path.*

use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_base::clock::MonoTime;

#[derive(Clone, Debug, Default)]
pub struct ArchiveStatus {
    /// When the oldest change that is not yet in the bucket was detected.
    pub lagging_since: Option<MonoTime>,
    /// The first few streams that lag because of an error of their own, each as `[account, stream,
    /// reason]`.
    pub failed_streams: Vec<[String; 3]>,
    /// The reason why uploads to the bucket are failing.
    pub upload_error: Option<String>,
    /// The reason why the last garbage collection of old objects failed.
    pub gc_error: Option<String>,
    /// A description of a missing or corrupt object.
    pub corruption: Option<String>,
    pub is_forked: bool,
    /// Keyed by request type and HTTP status. Status 0 means that there was no response.
    pub requests: BTreeMap<(&'static str, u16), BucketRequests>,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct BucketRequests {
    pub count: u64,
    /// Total body bytes, in both directions.
    pub bytes: u64,
    pub time: Duration,
}

impl ArchiveStatus {
    pub(crate) fn lag(&self, now: MonoTime) -> Duration {
        self.lagging_since
            .map(|since| now.since(since))
            .unwrap_or_default()
    }
}
