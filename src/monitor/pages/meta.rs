//! The catalog of a cluster, which nats-server calls the meta group: `meta_cluster` in `/jsz`, and
//! `meta` in `/varz` and in the statistics. Names, order and omissions are nats-server's.

use serde::Serialize;
use trunkline_jetstream::api::PeerInfo;
use trunkline_jetstream::cluster::report::{CatalogReport, GroupReport};
use trunkline_jetstream::json::{Time, is_default};

/// The name of the catalog's Raft group.
const GROUP: &str = "_meta_";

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
    /// Requests for information have no queue of their own.
    pending_infos: usize,
    snapshot: Snapshot,
}

/// The entries that the log holds in memory. The catalog takes no snapshots, so their time is zero.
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
                pending_entries: entries(&group),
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

    /// In the statistics, only the leader names the cluster and lists the servers.
    pub(super) fn shorten_unless_led_by(&mut self, server: &str) {
        if !self.is_led_by(server) {
            GROUP.clone_into(&mut self.name);
            self.replicas.clear();
        }
    }
}

/// The votes that make a majority.
pub(super) fn quorum(group: &GroupReport) -> usize {
    group.voters / 2 + 1
}

/// The number of entries in memory.
pub(super) fn entries(group: &GroupReport) -> u64 {
    (group.last_index + 1).saturating_sub(group.first_index.max(1))
}
