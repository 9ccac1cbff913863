//! Which servers are enough to found a cluster. *Control path.*
//!
//! A super-cluster is one JetStream cluster. Each route and each URL of a gateway stands for a
//! server, as in nats-server. That count alone would let two clusters with short lists of URLs each
//! found their own, so the founders must also be from a majority of the configured clusters.
//!
//! A cluster that has a link and sends no beats has no JetStream of this kind, and does not count.
//! If it gets one later, those servers hear of the catalog over that link, and join it.

use super::{Coordinator, Network};
use crate::consensus::{Peer, majority};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use trunkline_configuration::base::clock::Now;

/// Since when the configured clusters have their links.
#[derive(Debug, Default)]
pub(super) struct Gateways(BTreeMap<String, Now>);

/// The other cluster dials back within this time, and its first beats come.
const BEATS_WITHIN: Duration = Duration::from_secs(3);

impl Coordinator {
    pub(super) fn review_gateways(&mut self, network: &mut dyn Network) {
        let is_established = (self.seat.as_ref()).is_some_and(|it| !it.catalog.servers.is_empty());
        let (before, now) = (std::mem::take(&mut self.gateways.0), self.time.now);
        for (name, _) in self.setup.gateways.iter().filter(|_| !is_established) {
            if network.has_gateway(name) {
                let since = before.get(name).copied().unwrap_or(now);
                self.gateways.0.insert(name.clone(), since);
            }
        }
    }

    /// The other clusters that may have JetStream, each with the number of its URLs.
    fn other_clusters(&self) -> impl Iterator<Item = &(String, usize)> {
        self.setup.gateways.iter().filter(|(name, _)| {
            let known_at = self.gateways.0.get(name).map(|it| it.after(BEATS_WITHIN));
            let mut heard = self.servers.heard.values();
            known_at.is_none_or(|at| at.max(self.servers.patient_until) > self.time.now)
                || heard.any(|one| one.beat.cluster_name == *name)
        })
    }

    pub(super) fn servers_expected(&self) -> usize {
        self.setup.routes + self.other_clusters().map(|(_, urls)| urls).sum::<usize>()
    }

    /// The servers, and the clusters that they must be from.
    fn founders_needed(&self) -> (usize, usize) {
        let clusters = self.other_clusters().count() + 1;
        (majority(self.servers_expected()).max(2), majority(clusters))
    }

    /// Whether these servers are enough. This one is among them.
    pub(super) fn may_found(&self, founders: impl Iterator<Item = Peer>) -> bool {
        let heard: Vec<_> = founders.map(|it| self.servers.heard.get(&it)).collect();
        let beats = heard.iter().flatten().map(|one| &one.beat);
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
