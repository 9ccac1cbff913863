//! Decides which servers are enough to found a cluster. *Control path.*
//!
//! A super-cluster is one JetStream cluster. As in nats-server, each route and each gateway URL
//! counts as one server, unless it leads to a server without JetStream. That count alone would let
//! two clusters with short URL lists each found their own JetStream cluster, so the founders must
//! also come from a majority of the configured clusters.
//!
//! A cluster that has a link but sends no heartbeats has no compatible JetStream, and does not
//! count. If it enables JetStream later, its servers learn of the existing JetStream cluster over
//! that link, and join it.

use crate::context::Context;
use crate::detector::FailureDetector;
use crate::heartbeat::Heartbeat;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_consensus::{Peer, majority};

/// Counts the configured servers and clusters, according to this server's current knowledge.
pub(crate) struct FoundingQuorum<'a> {
    /// For each configured cluster with a gateway link, when the link came up.
    pub(super) gateway_linked_at: &'a BTreeMap<String, MonoTime>,
    pub(super) detector: &'a FailureDetector,
    pub(super) context: &'a Context,
}

/// Time allowed for the other cluster to dial back, and for its first heartbeats to arrive.
const FIRST_HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(3);

impl FoundingQuorum<'_> {
    /// The other clusters that may have JetStream, each with its number of URLs. A cluster is ruled
    /// out once its link has been up for `FIRST_HEARTBEAT_TIMEOUT` without a heartbeat.
    fn other_clusters(&self) -> impl Iterator<Item = &(String, usize)> {
        self.context.setup.gateways.iter().filter(|(name, _)| {
            let linked_at = self.gateway_linked_at.get(name);
            let deadline = linked_at.map(|at| at.after(FIRST_HEARTBEAT_TIMEOUT));
            deadline.is_none_or(|at| !self.detector.has_waited_for(at, self.context.time.now))
                || self.heartbeats_from(name).next().is_some()
        })
    }

    fn heartbeats_from(&self, cluster: &str) -> impl Iterator<Item = (Peer, &Heartbeat)> {
        self.detector
            .all()
            .map(|(peer, heartbeat, _)| (peer, heartbeat))
            .filter(move |(_, heartbeat)| heartbeat.cluster_name == cluster)
    }

    /// The number of JetStream servers that another cluster's URLs represent.
    fn expected_in(&self, cluster: &str, urls: usize) -> usize {
        let without_jetstream = self
            .heartbeats_from(cluster)
            .map(|(_, heartbeat)| heartbeat.plain_servers);
        urls.saturating_sub(without_jetstream.max().unwrap_or(0))
            .max(1)
    }

    pub(crate) fn servers_expected(&self) -> usize {
        let others = self
            .other_clusters()
            .map(|(name, urls)| self.expected_in(name, *urls));
        let without_jetstream = self.context.setup.routed.routes_without_jetstream;
        self.context.setup.routes.saturating_sub(without_jetstream) + others.sum::<usize>()
    }

    /// Describes the known servers that are not among `founders`.
    pub(super) fn absent(&self, founders: &[Peer]) -> Vec<String> {
        let routed = &self.context.setup.routed;
        let mut absent = Vec::new();
        for address in &routed.unreachable_routes {
            absent.push(format!("the server at {address}"));
        }
        for name in &routed.with_jetstream {
            if !founders.contains(&Peer::named(name)) {
                absent.push(format!("server {name:?}"));
            }
        }
        for (name, urls) in self.other_clusters() {
            let present = self
                .heartbeats_from(name)
                .filter(|(peer, _)| founders.contains(peer));
            if present.count() < self.expected_in(name, *urls) {
                absent.push(format!("servers of cluster {name:?}"));
            }
        }
        absent
    }

    /// The minimum number of founders, and of clusters that they must come from.
    fn founders_needed(&self) -> (usize, usize) {
        let clusters = self.other_clusters().count() + 1;
        (majority(self.servers_expected()).max(2), majority(clusters))
    }

    /// Whether `founders`, which includes this server, is enough.
    pub(crate) fn may_found(&self, founders: impl Iterator<Item = Peer>) -> bool {
        let last_heartbeats: Vec<_> = founders
            .map(|peer| self.detector.last_heartbeat(peer))
            .collect();
        let heartbeats = last_heartbeats.iter().flatten();
        let names: BTreeSet<&String> = heartbeats
            .map(|heartbeat| &heartbeat.cluster_name)
            .collect();
        let others = self
            .other_clusters()
            .filter(|(name, _)| names.contains(name));
        let (servers, clusters) = self.founders_needed();
        last_heartbeats.len() >= servers && others.count() + 1 >= clusters
    }

    pub(super) fn describe_missing_quorum(&self) -> String {
        let links = match self.founders_needed() {
            (servers, 1) => format!("at least {servers} JetStream servers must have routes"),
            (servers, clusters) => format!(
                "at least {servers} JetStream servers in at least {clusters} of the configured \
                 clusters must have links"
            ),
        };
        format!("JetStream is waiting for other servers: {links} to each other to form the cluster")
    }
}
