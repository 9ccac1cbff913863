//! Which servers are enough to found a cluster, and which ones it waits for. *Control path.*
//!
//! A super-cluster is one JetStream cluster. Each route and each URL of a gateway stands for a
//! server, as in nats-server, unless it leads to one without JetStream. That count alone would let
//! two clusters with short lists of URLs each found their own, so the founders must also be from a
//! majority of the configured clusters.
//!
//! A cluster that has a link and sends no beats has no JetStream of this kind, and does not count.
//! If it gets one later, those servers hear of the catalog over that link, and join it.
//!
//! A majority with empty stores cannot know whether an absent server has a catalog or streams.
//!
//! Invariant: a server agrees to no founding while one that it knows of is absent, unless an
//! operator says so, or the log has warned for [`ABSENCE_MAX`].

use super::servers::Beat;
use super::{Coordinator, Network};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_base::log::Level;
use trunkline_consensus::{Peer, majority};

#[derive(Debug, Default)]
pub(super) struct Founders {
    /// Since when the configured clusters have their links.
    gateways: BTreeMap<String, Now>,
    /// While enough founders wait for further servers: their number, and those servers.
    waiting: Option<(usize, String)>,
    /// When they have first waited, and when the log has last said so.
    waiting_since: Option<Now>,
    warned_at: Option<Now>,
    /// The wait is over, whichever servers are absent.
    is_released: bool,
}

/// The other cluster dials back within this time, and its first beats come.
const BEATS_WITHIN: Duration = Duration::from_secs(3);
/// Servers that start together find each other within this time.
const STARTED_WITHIN: Duration = Duration::from_secs(2);
/// Kubernetes replaces the last pod of a rollout within this time.
const ABSENCE_MAX: Duration = Duration::from_secs(300);
const WARN_EVERY: Duration = Duration::from_secs(60);

impl Founders {
    /// The absent servers, unless they may only be starting a moment later.
    pub(super) fn awaited(&self) -> Option<&str> {
        let waiting = self.waiting.as_ref().filter(|_| self.warned_at.is_some());
        waiting.map(|(_, absent)| absent.as_str())
    }
}

impl Coordinator {
    /// Begins a run. The founders wait only if that run finds it again.
    pub(super) fn review_founders(&mut self, network: &mut dyn Network) {
        self.founders.waiting = None;
        let is_established = (self.seat.as_ref()).is_some_and(|it| !it.catalog.servers.is_empty());
        let (before, now) = (std::mem::take(&mut self.founders.gateways), self.time.now);
        for (name, _) in self.setup.gateways.iter().filter(|_| !is_established) {
            if network.has_gateway(name) {
                let since = before.get(name).copied().unwrap_or(now);
                self.founders.gateways.insert(name.clone(), since);
            }
        }
    }

    /// The other clusters that may have JetStream, each with the number of its URLs.
    fn other_clusters(&self) -> impl Iterator<Item = &(String, usize)> {
        self.setup.gateways.iter().filter(|(name, _)| {
            let linked_at = self.founders.gateways.get(name);
            let known_at = linked_at.map(|it| it.after(BEATS_WITHIN));
            known_at.is_none_or(|at| at.max(self.servers.patient_until) > self.time.now)
                || self.beats_of(name).next().is_some()
        })
    }

    fn beats_of(&self, cluster: &str) -> impl Iterator<Item = (Peer, &Beat)> {
        let heard = self.servers.heard.iter();
        let beats = heard.map(|(peer, one)| (*peer, &one.beat));
        beats.filter(move |(_, beat)| beat.cluster_name == cluster)
    }

    /// The servers with JetStream that the URLs of another cluster stand for.
    fn expected_in(&self, (cluster, urls): &(String, usize)) -> usize {
        let plain = self.beats_of(cluster).map(|(_, beat)| beat.plain_servers);
        urls.saturating_sub(plain.max().unwrap_or(0)).max(1)
    }

    pub(super) fn servers_expected(&self) -> usize {
        let others = self.other_clusters().map(|it| self.expected_in(it));
        let plain = self.setup.routed.plain_routes;
        self.setup.routes.saturating_sub(plain) + others.sum::<usize>()
    }

    /// The servers that this one knows of, and that are not among the founders.
    fn absent(&self, founders: &[Peer]) -> Vec<String> {
        let routed = &self.setup.routed;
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

    /// Whether this server agrees to a cluster of these founders. If not, the log says why.
    pub(super) fn accepts_founders(&mut self, founders: &[Peer]) -> bool {
        let (absent, now) = (self.absent(founders).join(", "), self.time.now);
        if absent.is_empty() || self.founders.is_released {
            return true;
        }
        if !self.may_found(founders.iter().copied()) {
            return false;
        }
        let waited = now.since(*self.founders.waiting_since.get_or_insert(now));
        if waited >= ABSENCE_MAX {
            self.release_founders(&absent);
            return true;
        }
        let warned_at = self.founders.warned_at;
        if waited >= STARTED_WITHIN && warned_at.is_none_or(|at| now.since(at) >= WARN_EVERY) {
            let (left, count) = (ABSENCE_MAX.saturating_sub(waited).as_secs(), founders.len());
            let text = format!(
                "JetStream waits for {absent}, which may have streams. In {left} s, a new cluster \
                 is founded without that. To found it now, request $JS.API.META.RESCUE with \
                 {{\"quorum_needed\":{count}}} in the system account"
            );
            self.log(Level::Warn, text);
            if warned_at.is_none() && self.own_offers() > 0 {
                let text = "Streams are adopted when the cluster is founded";
                self.log(Level::Info, text.to_owned());
            }
            self.founders.warned_at = Some(now);
        }
        self.founders.waiting = Some((founders.len(), absent));
        false
    }

    /// An operator ends the wait, if `needed` founders are there.
    ///
    /// # Errors
    /// Why no cluster can be founded.
    pub(super) fn order_founding(&mut self, needed: usize) -> Result<(), String> {
        match self.founders.waiting.clone() {
            None => Err("the server has not joined a cluster".to_owned()),
            Some((count, _)) if count < needed => Err(format!("only {count} servers are running")),
            Some((_, absent)) => {
                self.release_founders(&absent);
                Ok(())
            }
        }
    }

    fn release_founders(&mut self, absent: &str) {
        self.founders.is_released = true;
        let text = format!("A new JetStream cluster is founded without {absent}");
        self.log(Level::Warn, text);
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
