//! What the threads of the archive tell the monitor. *Control path.*

use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_base::clock::Now;

#[derive(Clone, Debug, Default)]
pub struct ArchiveStatus {
    /// When the oldest change was found that is not in the bucket.
    pub behind_since: Option<Now>,
    /// The first streams that are behind for a reason of their own: account, name and reason.
    pub failed_streams: Vec<[String; 3]>,
    /// Why the bucket does not take uploads.
    pub unreachable: Option<String>,
    /// Why the last collection of old objects has failed.
    pub uncollected: Option<String>,
    /// An object that is missing or damaged, as a sentence.
    pub damaged: Option<String>,
    pub is_forked: bool,
    /// By the kind of request and the HTTP status. The status 0 means that no answer came.
    pub requests: BTreeMap<(&'static str, u16), BucketRequests>,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct BucketRequests {
    pub count: u64,
    /// Those of the bodies, in both directions.
    pub bytes: u64,
    pub time: Duration,
}

impl ArchiveStatus {
    pub(crate) fn lag(&self, now: Now) -> Duration {
        self.behind_since
            .map(|since| now.since(since))
            .unwrap_or_default()
    }
}
