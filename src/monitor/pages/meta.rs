//! The JetStream meta group as shown by `meta_cluster` in `/jsz`, and by `meta` in `/varz` and the
//! server statistics. Field names, order and omissions match nats-server's.

use serde::Serialize;
use trunkline_jetstream::api::PeerInfo;
use trunkline_jetstream::cluster::report::{CatalogReport, GroupReport};
use trunkline_jetstream::json::{Time, is_default};

/// The name of the meta group.
const META_GROUP_NAME: &str = "_meta_";

#[derive(Debug, Serialize)]
pub(super) struct Meta {
    #[serde(skip_serializing_if = "is_default")]
    name: String,
    #[serde(skip_serializing_if = "is_default")]
    leader: String,
    #[serde(skip_serializing_if = "is_default")]
    peer: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    replicas: Vec<PeerInfo>,
    cluster_size: usize,
    quorum_needed: usize,
    #[serde(skip_serializing_if = "is_default")]
    rescue: bool,
    pending: usize,
    pending_requests: usize,
    /// Always 0, because info requests have no separate queue.
    pending_infos: usize,
    snapshot: Snapshot,
}

/// nats-server's snapshot statistics, filled with the log entries held in memory. The meta group
/// takes no snapshots, so `last_time` is zero.
#[derive(Debug, Serialize)]
struct Snapshot {
    pending_entries: u64,
    pending_size: u64,
    last_time: Time,
}

impl From<CatalogReport> for Meta {
    fn from(report: CatalogReport) -> Meta {
        let group = report.group.unwrap_or_default();
        Meta {
            name: report.cluster.name,
            leader: report.cluster.leader,
            peer: report.leader_peer,
            replicas: report.cluster.replicas,
            cluster_size: group.voters,
            quorum_needed: quorum(&group),
            rescue: report.is_rescuing,
            pending: report.pending_requests,
            pending_requests: report.pending_requests,
            pending_infos: 0,
            snapshot: Snapshot {
                pending_entries: entry_count(&group),
                pending_size: group.bytes,
                last_time: Time::default(),
            },
        }
    }
}

impl Meta {
    pub(super) fn is_led_by(&self, server: &str) -> bool {
        self.leader == server
    }

    /// Unless `server` is the leader, replaces the cluster's name with the meta group's, and drops
    /// the list of servers. In the server statistics, only the leader reports those.
    pub(super) fn shorten_unless_led_by(&mut self, server: &str) {
        if !self.is_led_by(server) {
            META_GROUP_NAME.clone_into(&mut self.name);
            self.replicas.clear();
        }
    }
}

/// The votes that make a majority.
pub(super) fn quorum(group: &GroupReport) -> usize {
    group.voters / 2 + 1
}

/// The number of entries in memory.
pub(super) fn entry_count(group: &GroupReport) -> u64 {
    (group.last_index + 1).saturating_sub(group.first_index.max(1))
}
