//! Gateway connections to other clusters: dialling, gossip and admission. *Control path.*
//!
//! The wire protocol is nats-server's (`gateway.go`). Each server dials one server in every other
//! cluster. A server discovers further clusters in three ways: from their inbound connections, from
//! the servers that it dialled, and over its routes.
//!
//! Invariants
//! - Each other cluster has at most one dial in flight or one outbound link.
//! - A configured cluster is retried forever. A discovered cluster is dropped when its dials fail
//!   and it has no inbound link to this server.

use super::dials::{has_same_address, random_between};
use super::link::{EdgeInfo, FIRST_GATEWAY_NUMBER, Link, LinkCloseReason, LinkEvent, LinkInfo};
use super::membership::{Effect, Handshake, URL_BYTES_MAX, URLS_MAX};
use super::retries::{DialStatus, Phase, Retries};
use super::{LinkKind, distinct, shuffle};
use crate::auth::ServerCredentials;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::ClientNumber;
use trunkline_base::log::Level;
use trunkline_base::rng::Rng;
use trunkline_configuration::config::cluster::RouteUrl;
use trunkline_configuration::config::gateway::{GATEWAY_PORT, Gateway};
use trunkline_protocols::protocol::route::greeting::{GATEWAY_GOSSIP, RouteInfo};

/// The start of the error text for a server in another cluster that has the same name as one in
/// this cluster.
pub const DUPLICATE_NAME: &str = "Remote server has a duplicate name";

/// Maximum number of other clusters. `INBOUND_MAX` limits the inbound links from them.
const CLUSTERS_MAX: usize = 1024;
const INBOUND_MAX: usize = 16 * 1024;
const NAME_BYTES_MAX: usize = 256;
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(30);
const JITTER: Duration = Duration::from_millis(100);

/// The gateway configuration.
#[derive(Clone, Debug)]
pub struct GatewaySetup {
    /// This server's `INFO`, without `gateway_urls`.
    pub local_info: RouteInfo,
    pub options: Gateway,
}

/// The other servers of this cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Neighbours {
    pub names: BTreeSet<String>,
    /// Their gateway addresses, as `host:port`.
    pub gateway_urls: BTreeSet<String>,
}

/// An outbound gateway link to open, using the first URL that reaches the cluster.
#[derive(Clone, Debug)]
pub struct GatewayDial {
    id: u64,
    pub name: String,
    /// Each URL includes its login.
    pub urls: Vec<RouteUrl>,
}

/// One server's view of the other clusters.
#[derive(Debug)]
pub struct Gateways {
    setup: GatewaySetup,
    neighbours: Neighbours,
    /// Keyed by cluster name.
    clusters: BTreeMap<String, RemoteCluster>,
    inbound: Vec<InboundLink>,
    is_lame_duck: bool,
    /// The last number assigned to a dial or link.
    last_link_number: u64,
    rng: Rng,
    effects: Vec<Effect>,
    /// Pending gossip lines for the other servers of this cluster.
    gossip: Vec<u8>,
}

#[derive(Debug)]
struct RemoteCluster {
    /// Empty if the cluster is not configured.
    configured: Vec<RouteUrl>,
    learnt: Vec<RouteUrl>,
    retries: Retries,
    /// The credentials of the dialled server.
    credentials: ServerCredentials,
    server_name: String,
}

#[derive(Debug)]
struct InboundLink {
    link: Link,
    cluster: String,
    server_id: String,
    server_name: String,
    credentials: ServerCredentials,
}

impl Gateways {
    /// `seed` randomizes the order of URLs and the backoff between dials.
    pub fn new(setup: GatewaySetup, seed: u64, now: MonoTime) -> Gateways {
        let mut gateways = Gateways {
            setup,
            neighbours: Neighbours::default(),
            clusters: BTreeMap::new(),
            inbound: Vec::new(),
            is_lame_duck: false,
            last_link_number: FIRST_GATEWAY_NUMBER,
            rng: Rng::from_seed(seed),
            effects: Vec::new(),
            gossip: Vec::new(),
        };
        gateways.apply_options(now);
        gateways
    }

    pub fn options(&self) -> &Gateway {
        &self.setup.options
    }

    /// This server's `INFO`, including the gateway URLs of its cluster.
    pub fn local_info(&self) -> RouteInfo {
        let local = &self.setup.local_info;
        let others = self.neighbours.gateway_urls.iter();
        let urls = std::iter::once(&local.gateway_url)
            .chain(others.filter(|url| **url != local.gateway_url));
        RouteInfo {
            gateway_urls: urls.take(URLS_MAX).cloned().collect(),
            ..local.clone()
        }
    }

    /// Applies a new configuration.
    pub fn reload(&mut self, setup: GatewaySetup, now: MonoTime) {
        let url_changed = setup.local_info.gateway_url != self.setup.local_info.gateway_url;
        self.setup = setup;
        self.apply_options(now);
        if url_changed {
            self.send_info_to_inbound();
        }
    }

    /// Updates the set of servers in this cluster.
    pub fn update_neighbours(&mut self, neighbours: Neighbours) {
        // A gateway link that is older than a new neighbour could not detect the duplicate name in
        // its handshake, so check now.
        for name in neighbours.names.difference(&self.neighbours.names) {
            if self
                .linked()
                .any(|(_, cluster)| cluster.server_name == *name)
                || self.inbound.iter().any(|link| link.server_name == *name)
            {
                let text = format!("{DUPLICATE_NAME}: {name:?}");
                self.effects.push(Effect::log(Level::Error, text));
            }
        }

        let urls_changed = neighbours.gateway_urls != self.neighbours.gateway_urls;
        self.neighbours = neighbours;
        if urls_changed {
            self.send_info_to_inbound();
        }
    }

    /// Stops dialling. Existing links stay open.
    pub fn enter_lame_duck(&mut self) {
        self.is_lame_duck = true;
    }

    /// Takes the pending effects. The caller must hand a new link to its shard before it takes the
    /// effects.
    pub fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    /// Takes the pending lines to send to every other server of this cluster.
    pub fn take_gossip(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.gossip)
    }

    /// The gossip lines that tell a new server in this cluster about the linked clusters.
    pub fn gossip_for_new_server(&self) -> Vec<u8> {
        self.linked()
            .flat_map(|(name, cluster)| self.gossip_line("GW", name, cluster))
            .collect()
    }

    /// The clusters with an outbound link, and their names.
    fn linked(&self) -> impl Iterator<Item = (&String, &RemoteCluster)> {
        let clusters = self.clusters.iter();
        clusters.filter(|(_, cluster)| cluster.retries.link().is_some())
    }

    /// When the next dial is due ([`Gateways::next_dial`]).
    pub fn deadline(&self) -> Option<MonoTime> {
        if self.is_lame_duck {
            return None;
        }
        let clusters = self.clusters.values();
        clusters
            .filter_map(|cluster| cluster.retries.due_at())
            .min()
    }

    /// Takes a dial that is due. The caller must follow up with [`Gateways::handle_dialled`] or
    /// [`Gateways::handle_dial_failure`].
    pub fn next_dial(&mut self, now: MonoTime) -> Option<GatewayDial> {
        let at = self.deadline().filter(|at| *at <= now)?;
        let mut entries = self.clusters.iter_mut();
        let (name, cluster) = entries.find(|(_, entry)| entry.retries.due_at() == Some(at))?;
        self.last_link_number += 1;
        cluster.retries.phase = Phase::Dialling(self.last_link_number);

        // The first configured login is the default for URLs without one. A bcrypt hash cannot be
        // sent as a password.
        let mut block_logins = self.setup.options.login.iter();
        let block_login = block_logins.find(|login| !login.password.looks_like_bcrypt());
        let url_login = cluster.configured.iter().find_map(|url| url.login.as_ref());
        let default_login = url_login.or(block_login);
        let mut urls: Vec<RouteUrl> = cluster.urls().cloned().collect();
        for url in &mut urls {
            if url.login.is_none() {
                url.login = default_login.cloned();
            }
        }
        shuffle(&mut urls, &mut self.rng);

        Some(GatewayDial {
            id: self.last_link_number,
            name: name.clone(),
            urls,
        })
    }

    /// Validates the first `INFO` of a dialled server.
    ///
    /// # Errors
    /// If this server must not log in there.
    pub fn handle_first_info(&self, dial: &GatewayDial, info: &RouteInfo) -> Result<(), String> {
        let local_name = &self.setup.options.name;
        let expected = &dial.name;
        let actual = &info.gateway;

        if actual.is_empty() {
            let port = info.port_kind();
            return Err(format!(
                "Attempt to connect to gateway {expected:?} using wrong port: this is {port}"
            ));
        }
        if actual != expected {
            return Err(format!(
                "Connection from {local_name:?} rejected, wanted to connect to {expected:?}, this is {actual:?}"
            ));
        }

        self.validate_peer(info)
    }

    /// Handles a successful outbound handshake. Returns `None` if the dial is stale.
    pub fn handle_dialled(
        &mut self,
        dial: &GatewayDial,
        handshake: Handshake,
        now: MonoTime,
    ) -> Option<LinkInfo> {
        let cluster = find_dialling(&mut self.clusters, dial)?;
        let link = Link::with_number(dial.id);
        cluster.retries.mark_up(link, now);
        cluster.credentials = handshake.credentials.clone();
        cluster.server_name.clone_from(&handshake.info.server_name);
        let is_configured = cluster.is_configured();
        self.replace_urls(&handshake.info);

        let edge = EdgeInfo::new(LinkKind::GatewayOut, dial.name.clone());
        Some(LinkInfo {
            is_dialled: true,
            is_configured,
            ..handshake.into_edge(link, edge)
        })
    }

    /// Handles a dial in which every URL failed.
    pub fn handle_dial_failure(&mut self, dial: &GatewayDial, reason: &str, now: MonoTime) {
        let Some(cluster) = find_dialling(&mut self.clusters, dial) else {
            return;
        };

        let (level, reason) = cluster.retries.mark_failed(reason, Duration::ZERO, now);
        let name = &dial.name;
        let attempts = cluster.retries.attempts;
        let options = &self.setup.options;
        cluster.schedule_dial(options.connect_backoff, &mut self.rng, now);

        let is_configured = cluster.is_configured();
        let kind = if is_configured {
            "explicit"
        } else {
            "implicit"
        };
        let text =
            format!("Error connecting to {kind} gateway {name:?} (attempt {attempts}): {reason}");
        self.effects.push(Effect::log(level, text));

        let has_inbound = self.inbound.iter().any(|entry| entry.cluster == *name);
        if !is_configured && attempts > options.connect_retries && !has_inbound {
            self.clusters.remove(name);
        }
    }

    /// Handles a request for an inbound link from an authenticated server.
    ///
    /// # Errors
    /// If the link is rejected. The text is also sent to that server.
    pub fn handle_inbound(
        &mut self,
        handshake: Handshake,
        now: MonoTime,
    ) -> Result<LinkInfo, String> {
        let info = &handshake.info;
        let local_name = &self.setup.options.name;
        if !self.may_link(&info.gateway) || self.inbound.len() >= INBOUND_MAX {
            let name = &info.gateway;
            return Err(format!(
                "Connection to gateway {local_name:?} rejected for {name:.64?}"
            ));
        }
        self.validate_peer(info)?;

        // Close any earlier link from the same server. That server must have lost it, although this
        // side has not noticed yet.
        self.close_inbound(LinkCloseReason::Replaced, |old| {
            old.server_id == info.server_id
        });
        self.last_link_number += 1;
        let link = Link::with_number(self.last_link_number);
        self.inbound.push(InboundLink {
            link,
            cluster: info.gateway.clone(),
            server_id: info.server_id.clone(),
            server_name: info.server_name.clone(),
            credentials: handshake.credentials.clone(),
        });
        self.learn(info, now);

        // The cluster is alive, so skip the backoff.
        let mut is_configured = false;
        if let Some(cluster) = self.clusters.get_mut(&info.gateway) {
            is_configured = cluster.is_configured();
            if cluster.retries.attempts > 0 {
                cluster.retries.retry_now(now);
            }
        }

        // Gossip the other clusters to the server.
        let lines = self
            .clusters
            .iter()
            .filter(|(name, _)| **name != info.gateway)
            .flat_map(|(name, cluster)| self.gossip_line("", name, cluster));
        self.effects.push(Effect::send(link, lines.collect()));

        let edge = EdgeInfo::new(LinkKind::GatewayIn, info.gateway.clone());
        Ok(LinkInfo {
            is_configured,
            ..handshake.into_edge(link, edge)
        })
    }

    /// Records a cluster's URLs. A new cluster is dialled at once.
    pub fn learn(&mut self, info: &RouteInfo, now: MonoTime) {
        let name = &info.gateway;
        let urls = advertised_urls(info);
        let has_capacity = self.clusters.len() < CLUSTERS_MAX || self.clusters.contains_key(name);
        if has_capacity && self.may_link(name) && !urls.is_empty() {
            self.clusters
                .entry(name.clone())
                .or_insert_with(|| RemoteCluster::new(now))
                .add_urls(urls);
        }
    }

    /// Handles an event that a shard reported for a link.
    pub fn handle_link_event(&mut self, number: ClientNumber, event: &LinkEvent, now: MonoTime) {
        let mut entries = self.clusters.iter_mut();
        let Some((name, cluster)) = entries.find(|(_, entry)| entry.retries.has_link(number))
        else {
            if matches!(event, LinkEvent::Ended { .. }) {
                self.inbound.retain(|entry| entry.link.number != number);
            }
            return;
        };

        match event {
            LinkEvent::Info(info) if info.gateway_cmd == GATEWAY_GOSSIP => self.learn(info, now),
            LinkEvent::Info(info) if info.gateway_cmd == 0 && info.gateway == *name => {
                self.replace_urls(info);
            }
            LinkEvent::Info(_) | LinkEvent::Synced | LinkEvent::ReplicaLinkRequested(..) => {}
            LinkEvent::Rejected {
                reason,
                retry_after,
            } => cluster.retries.mark_rejected(reason, *retry_after, now),
            LinkEvent::Ended { was_silent } => {
                cluster.retries.mark_ended(*was_silent, now);
                cluster.schedule_dial(self.setup.options.connect_backoff, &mut self.rng, now);
            }
        }
    }

    /// The distinct credentials that other servers presented for their links.
    pub fn credentials(&self) -> Vec<ServerCredentials> {
        let outbound = self.linked().map(|(_, cluster)| &cluster.credentials);
        let inbound = self.inbound.iter().map(|entry| &entry.credentials);
        distinct(outbound.chain(inbound))
    }

    /// Closes the links that were established with these credentials.
    pub fn close_with_credentials(
        &mut self,
        credentials: &ServerCredentials,
        reason: LinkCloseReason,
    ) {
        self.close_inbound(reason, |entry| entry.credentials == *credentials);
        for cluster in self.clusters.values() {
            if cluster.credentials == *credentials
                && let Some(link) = cluster.retries.link()
            {
                self.effects.push(Effect::close(link, reason));
            }
        }
    }

    /// Closes the links whose certificates are revoked. For an outbound link, `is_revoked` also
    /// receives the cluster's name.
    pub fn close_revoked(&mut self, is_revoked: impl Fn(Option<&str>, &ServerCredentials) -> bool) {
        self.close_inbound(LinkCloseReason::Revoked, |entry| {
            is_revoked(None, &entry.credentials)
        });

        for (name, cluster) in &self.clusters {
            if let Some(link) = cluster.retries.link()
                && is_revoked(Some(name.as_str()), &cluster.credentials)
            {
                self.effects
                    .push(Effect::close(link, LinkCloseReason::Revoked));
            }
        }
    }

    /// The dial status of each cluster, sorted by name.
    pub fn status(&self) -> Vec<DialStatus> {
        let mut all = Vec::new();
        for (name, cluster) in &self.clusters {
            let inbound = self.inbound.iter().filter(|link| link.cluster == *name);
            all.push(DialStatus {
                name: name.clone(),
                urls: cluster.urls().map(RouteUrl::to_string).collect(),
                is_configured: cluster.is_configured(),
                inbound: inbound.count(),
                ..cluster.retries.status()
            });
        }
        all
    }

    /// Applies the configured list of clusters. A cluster that was removed from the list is treated
    /// as discovered, unless unknown clusters are rejected.
    fn apply_options(&mut self, now: MonoTime) {
        let options = &self.setup.options;
        for cluster in self.clusters.values_mut() {
            let previous = std::mem::take(&mut cluster.configured);
            // If no URLs were discovered, keep the previously configured ones as discovered URLs.
            if cluster.learnt.is_empty() {
                cluster.learnt = previous;
            }
        }

        for remote in &options.gateways {
            if remote.name == options.name {
                continue;
            }
            let entry = self.clusters.entry(remote.name.clone());
            let cluster = entry.or_insert_with(|| RemoteCluster::new(now));
            cluster.configured.clone_from(&remote.urls);
            if cluster.retries.link().is_none() {
                cluster.learnt.clear();
            }
            cluster.retries.retry_now(now);
        }

        if options.rejects_unknown {
            self.remove_unknown_clusters();
        }
    }

    /// Forgets the clusters that are not configured, and closes their links.
    fn remove_unknown_clusters(&mut self) {
        for (_, cluster) in self
            .clusters
            .extract_if(.., |_, cluster| !cluster.is_configured())
        {
            if let Some(link) = cluster.retries.link() {
                self.effects
                    .push(Effect::close(link, LinkCloseReason::Removed));
            }
        }

        let known_names: BTreeSet<String> = self.clusters.keys().cloned().collect();
        self.close_inbound(LinkCloseReason::Removed, |entry| {
            !known_names.contains(&entry.cluster)
        });
    }

    fn may_link(&self, name: &str) -> bool {
        let options = &self.setup.options;
        let is_valid_name = (1..=NAME_BYTES_MAX).contains(&name.len())
            && !name.contains(|ch: char| ch.is_whitespace() || ch.is_control());
        let is_known = options.gateways.iter().any(|remote| remote.name == name);
        is_valid_name && name != options.name && (is_known || !options.rejects_unknown)
    }

    /// The checks that apply to both inbound and outbound links.
    fn validate_peer(&self, info: &RouteInfo) -> Result<(), String> {
        let name = &info.server_name;
        let version = &info.version;

        // `gateway_iom` advertises interest-only mode, which is required.
        if !info.gateway_iom {
            return Err(format!(
                "Remote server has version {version:.32?}: gateways need nats-server 2.9 or later"
            ));
        }
        if *name == self.setup.local_info.server_name || self.neighbours.names.contains(name) {
            return Err(format!("{DUPLICATE_NAME}: {name:?}"));
        }
        Ok(())
    }

    /// Replaces a cluster's discovered URLs with those that a dialled server advertised, and
    /// gossips them to this cluster.
    fn replace_urls(&mut self, info: &RouteInfo) {
        let name = &info.gateway;
        let urls = advertised_urls(info);
        if !urls.is_empty()
            && let Some(cluster) = self.clusters.get_mut(name)
        {
            cluster.learnt = urls;
            let line = self.gossip_line("GW", name, &self.clusters[name]);
            self.gossip.extend(line);
        }
    }

    /// Builds a gossip `INFO`. On a route, the server ID gets a `prefix` so that it is not mistaken
    /// for a server to dial.
    fn gossip_line(&self, prefix: &str, name: &str, cluster: &RemoteCluster) -> Vec<u8> {
        let info = RouteInfo {
            server_id: format!("{prefix}{}", self.setup.local_info.server_id),
            gateway: name.to_owned(),
            gateway_urls: cluster.urls().map(RouteUrl::to_string).collect(),
            gateway_cmd: GATEWAY_GOSSIP,
            ..RouteInfo::default()
        };
        info.line()
    }

    fn send_info_to_inbound(&mut self) {
        let line = self.local_info().line();
        for entry in &self.inbound {
            self.effects.push(Effect::send(entry.link, line.clone()));
        }
    }

    fn close_inbound(&mut self, reason: LinkCloseReason, predicate: impl Fn(&InboundLink) -> bool) {
        for entry in self.inbound.extract_if(.., |entry| predicate(entry)) {
            self.effects.push(Effect::close(entry.link, reason));
        }
    }
}

impl RemoteCluster {
    fn new(now: MonoTime) -> RemoteCluster {
        RemoteCluster {
            configured: Vec::new(),
            learnt: Vec::new(),
            retries: Retries::new(Phase::Due(now)),
            credentials: ServerCredentials::default(),
            server_name: String::new(),
        }
    }

    fn is_configured(&self) -> bool {
        !self.configured.is_empty()
    }

    /// The distinct addresses, configured ones first.
    fn urls(&self) -> impl Iterator<Item = &RouteUrl> {
        let learnt = self.learnt.iter().filter(|url| {
            !self
                .configured
                .iter()
                .any(|other| has_same_address(other, url))
        });
        self.configured.iter().chain(learnt)
    }

    /// Adds discovered URLs, evicting the oldest beyond the limit.
    fn add_urls(&mut self, urls: Vec<RouteUrl>) {
        self.learnt.retain(|existing| !urls.contains(existing));
        self.learnt.extend(urls);
        let excess = self.learnt.len().saturating_sub(URLS_MAX);
        self.learnt.drain(..excess);
    }

    /// Schedules the next dial. After a stable link ends, another server of the cluster is dialled
    /// at once.
    fn schedule_dial(&mut self, use_backoff: bool, rng: &mut Rng, now: MonoTime) {
        let retries = &mut self.retries;
        let mut backoff = retries.backoff;
        if retries.attempts > 0 {
            backoff = backoff.max(BACKOFF_MIN);
        }

        retries.backoff = if use_backoff {
            (backoff * 2).clamp(BACKOFF_MIN, BACKOFF_MAX)
        } else {
            BACKOFF_MIN
        };
        retries.schedule(random_between(rng, backoff, backoff + JITTER), now);
    }
}

fn advertised_urls(info: &RouteInfo) -> Vec<RouteUrl> {
    info.gateway_urls
        .iter()
        .take(URLS_MAX)
        .filter(|url| url.len() <= URL_BYTES_MAX)
        .filter_map(|url| RouteUrl::parse_with_port(&format!("nats://{url}"), GATEWAY_PORT).ok())
        .collect()
}

fn find_dialling<'a>(
    clusters: &'a mut BTreeMap<String, RemoteCluster>,
    dial: &GatewayDial,
) -> Option<&'a mut RemoteCluster> {
    let cluster = clusters.get_mut(&dial.name);
    cluster.filter(|entry| entry.retries.phase == Phase::Dialling(dial.id))
}

#[cfg(test)]
mod tests;
