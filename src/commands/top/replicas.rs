//! The leader and replicas of a stream or of the meta group, as reported by `/jsz`. No I/O.

use super::sample::{list, text};
use serde::Deserialize;

/// A Raft group: a stream's `cluster` field, or `meta_cluster`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct Group {
    #[serde(deserialize_with = "text")]
    leader: String,
    #[serde(deserialize_with = "list")]
    replicas: Vec<Replica>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
struct Replica {
    #[serde(deserialize_with = "text")]
    name: String,
    offline: bool,
    lag: u64,
}

impl Group {
    pub(super) fn leader(&self) -> &str {
        match self.leader.as_str() {
            "" => "(none)",
            leader => leader,
        }
    }

    /// Returns the lag of the slowest replica, in entries. Returns `None` unless `server`, the
    /// monitored server, is the leader, because only the leader knows the lags.
    pub(super) fn max_lag(&self, server: &str) -> Option<u64> {
        if self.leader != server {
            return None;
        }
        self.replicas.iter().map(|replica| replica.lag).max()
    }

    /// Returns the comma-separated names of the offline servers.
    pub(super) fn offline_names(&self) -> String {
        let offline = self.replicas.iter().filter(|replica| replica.offline);
        offline
            .map(|replica| &*replica.name)
            .collect::<Vec<_>>()
            .join(",")
    }
}
