//! The leader and the replicas of a stream or of the catalog, as `/jsz` shows them. Pure.

use super::sample::{list, text};
use serde::Deserialize;

/// `cluster` of a stream, or `meta_cluster`.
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

    /// The entries that the slowest replica lacks. `server` knows them only if it leads.
    pub(super) fn lag(&self, server: &str) -> Option<u64> {
        let lags = self.replicas.iter().map(|one| one.lag);
        lags.max().filter(|_| self.leader == server)
    }

    /// The names of the servers that are down.
    pub(super) fn missing(&self) -> String {
        let offline = self.replicas.iter().filter(|one| one.offline);
        offline.map(|one| &*one.name).collect::<Vec<_>>().join(",")
    }
}
