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
use trunkline_base::clock::Now;
use trunkline_consensus::{Peer, majority};

/// Counts the configured servers and clusters, according to this server's current knowledge.
pub(crate) struct FoundingQuorum<'a> {
    /// For each configured cluster with a gateway link, when the link came up.
    pub(super) linked_since: &'a BTreeMap<String, Now>,
    pub(super) detector: &'a FailureDetector,
    pub(super) context: &'a Context,
}

/// Time allowed for the other cluster to dial back, and for its first heartbeats to arrive.
const BEATS_WITHIN: Duration = Duration::from_secs(3);

impl FoundingQuorum<'_> {
    /// The other clusters that may have JetStream, each with its number of URLs. A cluster is ruled
    /// out once its link has been up for `FIRST_HEARTBEAT_TIMEOUT` without a heartbeat.
    fn other_clusters(&self) -> impl Iterator<Item = &(String, usize)> {
        self.context.setup.gateways.iter().filter(|(name, _)| {
            let linked_at = self.linked_since.get(name);
            let known_at = linked_at.map(|it| it.after(BEATS_WITHIN));
            known_at.is_none_or(|at| !self.detector.has_waited_for(at, self.context.time.now))
                || self.beats_of(name).next().is_some()
        })
    }

    fn beats_of(&self, cluster: &str) -> impl Iterator<Item = (Peer, &Heartbeat)> {
        let beats = self.detector.all().map(|(peer, beat, _)| (peer, beat));
        beats.filter(move |(_, beat)| beat.cluster_name == cluster)
    }

    /// The number of JetStream servers that another cluster's URLs represent.
    fn expected_in(&self, (cluster, urls): &(String, usize)) -> usize {
        let plain = self.beats_of(cluster).map(|(_, beat)| beat.plain_servers);
        urls.saturating_sub(plain.max().unwrap_or(0)).max(1)
    }

    pub(crate) fn servers_expected(&self) -> usize {
        let others = self.other_clusters().map(|it| self.expected_in(it));
        let plain = self.context.setup.routed.plain_routes;
        self.context.setup.routes.saturating_sub(plain) + others.sum::<usize>()
    }

    /// Describes the known servers that are not among `founders`.
    pub(super) fn absent(&self, founders: &[Peer]) -> Vec<String> {
        let routed = &self.context.setup.routed;
        let routes = routed.unanswered.iter();
        let linked = routed.with_jetstream.iter();
        let linked = linked.filter(|name| !founders.contains(&Peer::named(name)));
        let clusters = self.other_clusters().filter(|cluster| {
            let own = self.beats_of(&cluster.0);
            own.filter(|(peer, _)| founders.contains(peer)).count() < self.expected_in(cluster)
        });
        routes
            .map(|address| format!("the server at {address}"))
            .chain(linked.map(|name| format!("server {name:?}")))
            .chain(clusters.map(|(name, _)| format!("servers of cluster {name:?}")))
            .collect()
    }

    /// The minimum number of founders, and of clusters that they must come from.
    fn founders_needed(&self) -> (usize, usize) {
        let clusters = self.other_clusters().count() + 1;
        (majority(self.servers_expected()).max(2), majority(clusters))
    }

    /// Whether `founders`, which includes this server, is enough.
    pub(crate) fn may_found(&self, founders: impl Iterator<Item = Peer>) -> bool {
        let heard: Vec<_> = founders
            .map(|it| self.detector.last_heartbeat(it))
            .collect();
        let beats = heard.iter().flatten();
        let names: BTreeSet<&String> = beats.map(|beat| &beat.cluster_name).collect();
        let others = self.other_clusters().filter(|(it, _)| names.contains(it));
        let (servers, clusters) = self.founders_needed();
        heard.len() >= servers && others.count() + 1 >= clusters
    }

    pub(super) fn why_not_founded(&self) -> String {
        let links = match self.founders_needed() {
            (servers, 1) => format!("{servers} with JetStream must have routes"),
            (servers, clusters) => format!(
                "{servers} with JetStream, in {clusters} of the configured clusters, must have links"
            ),
        };
        format!("JetStream is waiting for other servers: {links} to each other to form the cluster")
    }
}
