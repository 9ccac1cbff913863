//! Which servers are enough to found a cluster. *Control path.*
//!
//! A super-cluster is one JetStream cluster. Each route and each URL of a gateway stands for a
//! server, as in nats-server, unless it leads to one without JetStream. That count alone would let
//! two clusters with short lists of URLs each found their own, so the founders must also be from a
//! majority of the configured clusters.
//!
//! A cluster that has a link and sends no beats has no JetStream of this kind, and does not count.
//! If it gets one later, those servers hear of the catalog over that link, and join it.

use crate::beat::Beat;
use crate::context::Context;
use crate::detector::FailureDetector;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_consensus::{Peer, majority};

/// Counts the configured servers and clusters, as far as this server knows them now.
pub(crate) struct FoundingQuorum<'a> {
    /// Since when the configured clusters have their links.
    pub(super) linked_since: &'a BTreeMap<String, Now>,
    pub(super) detector: &'a FailureDetector,
    pub(super) context: &'a Context,
}

/// The other cluster dials back within this time, and its first beats come.
const BEATS_WITHIN: Duration = Duration::from_secs(3);

impl FoundingQuorum<'_> {
    /// The other clusters that may have JetStream, each with the number of its URLs.
    fn other_clusters(&self) -> impl Iterator<Item = &(String, usize)> {
        self.context.setup.gateways.iter().filter(|(name, _)| {
            let linked_at = self.linked_since.get(name);
            let known_at = linked_at.map(|it| it.after(BEATS_WITHIN));
            known_at.is_none_or(|at| !self.detector.has_waited_for(at, self.context.time.now))
                || self.beats_of(name).next().is_some()
        })
    }

    fn beats_of(&self, cluster: &str) -> impl Iterator<Item = (Peer, &Beat)> {
        let beats = self.detector.all().map(|(peer, beat, _)| (peer, beat));
        beats.filter(move |(_, beat)| beat.cluster_name == cluster)
    }

    /// The servers with JetStream that the URLs of another cluster stand for.
    fn expected_in(&self, (cluster, urls): &(String, usize)) -> usize {
        let plain = self.beats_of(cluster).map(|(_, beat)| beat.plain_servers);
        urls.saturating_sub(plain.max().unwrap_or(0)).max(1)
    }

    pub(crate) fn servers_expected(&self) -> usize {
        let others = self.other_clusters().map(|it| self.expected_in(it));
        let plain = self.context.setup.routed.plain_routes;
        self.context.setup.routes.saturating_sub(plain) + others.sum::<usize>()
    }

    /// The servers that this one knows of, and that are not among the founders.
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

    /// The servers, and the clusters that they must be from.
    fn founders_needed(&self) -> (usize, usize) {
        let clusters = self.other_clusters().count() + 1;
        (majority(self.servers_expected()).max(2), majority(clusters))
    }

    /// Whether these servers are enough. This one is among them.
    pub(crate) fn may_found(&self, founders: impl Iterator<Item = Peer>) -> bool {
        let heard: Vec<_> = founders.map(|it| self.detector.last_beat(it)).collect();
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
        format!("JetStream waits for other servers: {links} to each other to found the cluster")
    }
}
