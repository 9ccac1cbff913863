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

use super::dials::between;
use super::link::{EdgeInfo, FIRST_GATEWAY_NUMBER, Link, LinkCloseReason, LinkInfo};
use super::link::{LinkCommand, LinkEvent};
use super::membership::{Effect, Introduction, URL_BYTES_MAX, URLS_MAX};
use super::retries::{DialStatus, Phase, Retries};
use super::{LinkKind, shuffle};
use crate::auth::ServerCredentials;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_base::ids::ClientNumber;
use trunkline_base::log::{Level, Record};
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
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(30);
const JITTER: Duration = Duration::from_millis(100);

/// The gateway configuration.
#[derive(Clone, Debug)]
pub struct GatewaySetup {
    /// This server's `INFO`, without `gateway_urls`.
    pub own: RouteInfo,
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
    clusters: BTreeMap<String, OtherCluster>,
    inbound: Vec<Inbound>,
    is_lame_duck: bool,
    /// The last number assigned to a dial or link.
    last_number: u64,
    rng: Rng,
    effects: Vec<Effect>,
    /// Pending gossip lines for the other servers of this cluster.
    gossip: Vec<u8>,
}

#[derive(Debug)]
struct OtherCluster {
    /// Empty if the cluster is not configured.
    configured: Vec<RouteUrl>,
    learnt: Vec<RouteUrl>,
    retries: Retries,
    /// The credentials of the dialled server.
    credentials: ServerCredentials,
    server_name: String,
}

#[derive(Debug)]
struct Inbound {
    link: Link,
    cluster: String,
    server_id: String,
    server_name: String,
    credentials: ServerCredentials,
}

impl Gateways {
    /// `seed` randomizes the order of URLs and the backoff between dials.
    pub fn new(setup: GatewaySetup, seed: u64, now: Now) -> Gateways {
        let mut gateways = Gateways {
            setup,
            neighbours: Neighbours::default(),
            clusters: BTreeMap::new(),
            inbound: Vec::new(),
            is_lame_duck: false,
            last_number: FIRST_GATEWAY_NUMBER,
            rng: Rng::from_seed(seed),
            effects: Vec::new(),
            gossip: Vec::new(),
        };
        gateways.follow_options(now);
        gateways
    }

    pub fn options(&self) -> &Gateway {
        &self.setup.options
    }

    /// This server's `INFO`, including the gateway URLs of its cluster.
    pub fn own_info(&self) -> RouteInfo {
        let own = &self.setup.own;
        let others = self.neighbours.gateway_urls.iter();
        let urls =
            std::iter::once(&own.gateway_url).chain(others.filter(|url| **url != own.gateway_url));
        RouteInfo {
            gateway_urls: urls.take(URLS_MAX).cloned().collect(),
            ..own.clone()
        }
    }

    /// Applies a new configuration.
    pub fn reload(&mut self, setup: GatewaySetup, now: Now) {
        let has_moved = setup.own.gateway_url != self.setup.own.gateway_url;
        self.setup = setup;
        self.follow_options(now);
        if has_moved {
            self.send_info_to_inbound();
        }
    }

    /// Updates the set of servers in this cluster.
    pub fn update_neighbours(&mut self, neighbours: Neighbours) {
        let has_other_urls = neighbours.gateway_urls != self.neighbours.gateway_urls;
        for name in neighbours.names.difference(&self.neighbours.names) {
            // A gateway link that is older than this new neighbour could not detect the duplicate
            // name in its handshake, so check now.
            let is_dialled =
                |one: &OtherCluster| one.retries.link().is_some() && one.server_name == *name;
            let has_dialled = |one: &Inbound| one.server_name == *name;
            if self.clusters.values().any(is_dialled) || self.inbound.iter().any(has_dialled) {
                let text = format!("{DUPLICATE_NAME}: {name:?}");
                self.effects
                    .push(Effect::Log(Record::new(Level::Error, text)));
            }
        }
        self.neighbours = neighbours;
        if has_other_urls {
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
    pub fn gossip_for_newcomer(&self) -> Vec<u8> {
        let all = self.clusters.iter();
        let linked = all.filter(|(_, cluster)| cluster.retries.link().is_some());
        let lines = linked.flat_map(|(name, cluster)| self.gossip_line("GW", name, cluster));
        lines.collect()
    }

    /// When the next dial is due ([`Gateways::next_dial`]).
    pub fn deadline(&self) -> Option<Now> {
        let all = self.clusters.values().filter(|_| !self.is_lame_duck);
        all.filter_map(|cluster| cluster.retries.due_at()).min()
    }

    /// Takes a dial that is due. The caller must follow up with [`Gateways::dialled`] or
    /// [`Gateways::dial_failed`].
    pub fn next_dial(&mut self, now: Now) -> Option<GatewayDial> {
        let at = self.deadline().filter(|at| *at <= now)?;
        let mut all = self.clusters.iter_mut();
        let (name, cluster) = all.find(|(_, one)| one.retries.due_at() == Some(at))?;
        self.last_number += 1;
        cluster.retries.phase = Phase::Dialling(self.last_number);
        // A bcrypt hash cannot be sent as a password.
        let of_block = self.setup.options.login.iter();
        let of_block = of_block.filter(|login| !login.password.looks_like_bcrypt());
        let of_urls = cluster.configured.iter().flat_map(|url| &url.login);
        let usual = of_urls.chain(of_block).next();
        let with_login = |url: &RouteUrl| RouteUrl {
            login: url.login.as_ref().or(usual).cloned(),
            ..url.clone()
        };
        let mut urls: Vec<RouteUrl> = cluster.urls().map(with_login).collect();
        shuffle(&mut urls, &mut self.rng);
        Some(GatewayDial {
            id: self.last_number,
            name: name.clone(),
            urls,
        })
    }

    /// Validates the first `INFO` of a dialled server.
    ///
    /// # Errors
    /// If this server must not log in there.
    pub fn greeted(&self, dial: &GatewayDial, info: &RouteInfo) -> Result<(), String> {
        let own = &self.setup.options.name;
        let wanted = &dial.name;
        let found = &info.gateway;
        if found.is_empty() {
            let port = info.port_kind();
            return Err(format!(
                "Attempt to connect to gateway {wanted:?} using wrong port: this is {port}"
            ));
        }
        if found != wanted {
            return Err(format!(
                "Connection from {own:?} rejected, wanted to connect to {wanted:?}, this is {found:?}"
            ));
        }
        self.check(info)
    }

    /// Handles a successful outbound handshake. Returns `None` if the dial is stale.
    pub fn dialled(&mut self, dial: &GatewayDial, met: Introduction, now: Now) -> Option<LinkInfo> {
        let cluster = dialling(&mut self.clusters, dial)?;
        let link = Link::numbered(dial.id);
        cluster.retries.mark_up(link, now);
        cluster.credentials = met.credentials.clone();
        cluster.server_name.clone_from(&met.info.server_name);
        let is_configured = cluster.is_configured();
        self.renew_urls(&met.info);
        let edge = EdgeInfo::new(LinkKind::GatewayOut, dial.name.clone());
        Some(LinkInfo {
            is_dialled: true,
            is_configured,
            ..met.into_edge(link, edge)
        })
    }

    /// Handles a dial in which every URL failed.
    pub fn dial_failed(&mut self, dial: &GatewayDial, why: &str, now: Now) {
        let Some(cluster) = dialling(&mut self.clusters, dial) else {
            return;
        };
        let (level, why) = cluster.retries.mark_failed(why, Duration::ZERO, now);
        let name = &dial.name;
        let attempts = cluster.retries.attempts;
        let options = &self.setup.options;
        cluster.plan(options.connect_backoff, &mut self.rng, now);
        let is_configured = cluster.is_configured();
        let kind = if is_configured {
            "explicit"
        } else {
            "implicit"
        };
        let text =
            format!("Error connecting to {kind} gateway {name:?} (attempt {attempts}): {why}");
        self.effects.push(Effect::Log(Record::new(level, text)));
        let has_inbound = self.inbound.iter().any(|one| one.cluster == *name);
        if !is_configured && attempts > options.connect_retries && !has_inbound {
            self.clusters.remove(name);
        }
    }

    /// Handles a request for an inbound link from an authenticated server.
    ///
    /// # Errors
    /// If the link is rejected. The text is also sent to that server.
    pub fn accepted(&mut self, met: Introduction, now: Now) -> Result<LinkInfo, String> {
        let info = &met.info;
        let own = &self.setup.options.name;
        if !self.may_link(&info.gateway) || self.inbound.len() >= INBOUND_MAX {
            let name = &info.gateway;
            return Err(format!(
                "Connection to gateway {own:?} rejected for {name:.64?}"
            ));
        }
        self.check(info)?;
        // Close any earlier link from the same server. That server must have lost it, although this
        // side has not noticed yet.
        self.close_inbound(LinkCloseReason::Replaced, |old| {
            old.server_id == info.server_id
        });
        self.last_number += 1;
        let link = Link::numbered(self.last_number);
        self.inbound.push(Inbound {
            link,
            cluster: info.gateway.clone(),
            server_id: info.server_id.clone(),
            server_name: info.server_name.clone(),
            credentials: met.credentials.clone(),
        });
        self.learn(info, now);
        let cluster = self.clusters.get_mut(&info.gateway);
        let is_configured = cluster.as_ref().is_some_and(|one| one.is_configured());
        // The cluster is alive, so skip the backoff.
        if let Some(cluster) = cluster.filter(|one| one.retries.attempts > 0) {
            cluster.retries.hasten(now);
        }
        let others = self.clusters.iter();
        let others = others.filter(|(name, _)| **name != info.gateway);
        let lines = others.flat_map(|(name, cluster)| self.gossip_line("", name, cluster));
        let order = LinkCommand::Send(lines.collect());
        self.effects.push(Effect::Order(link, order));
        let edge = EdgeInfo::new(LinkKind::GatewayIn, info.gateway.clone());
        Ok(LinkInfo {
            is_configured,
            ..met.into_edge(link, edge)
        })
    }

    /// Records a cluster's URLs. A new cluster is dialled at once.
    pub fn learn(&mut self, info: &RouteInfo, now: Now) {
        let name = &info.gateway;
        let urls = urls_in(info);
        let has_room = self.clusters.len() < CLUSTERS_MAX || self.clusters.contains_key(name);
        if has_room && self.may_link(name) && !urls.is_empty() {
            let cluster = self.clusters.entry(name.clone());
            let cluster = cluster.or_insert_with(|| OtherCluster::new(now));
            cluster.add_urls(urls);
        }
    }

    /// Handles an event that a shard reported for a link.
    pub fn hear(&mut self, number: ClientNumber, news: &LinkEvent, now: Now) {
        let mut all = self.clusters.iter_mut();
        let Some((name, cluster)) = all.find(|(_, one)| one.retries.has_link(number)) else {
            if matches!(news, LinkEvent::Ended { .. }) {
                self.inbound.retain(|one| one.link.number != number);
            }
            return;
        };
        match news {
            LinkEvent::Info(info) if info.gateway_cmd == GATEWAY_GOSSIP => self.learn(info, now),
            LinkEvent::Info(info) if info.gateway_cmd == 0 && info.gateway == *name => {
                self.renew_urls(info);
            }
            LinkEvent::Info(_) | LinkEvent::Synced | LinkEvent::ReplicaLinkWanted(..) => {}
            LinkEvent::Refused { why, wait } => cluster.retries.mark_rejected(why, *wait, now),
            LinkEvent::Ended { was_silent } => {
                cluster.retries.mark_ended(*was_silent, now);
                cluster.plan(self.setup.options.connect_backoff, &mut self.rng, now);
            }
        }
    }

    /// The distinct credentials that other servers presented for their links.
    pub fn credentials(&self) -> Vec<ServerCredentials> {
        let dialled = self.clusters.values();
        let dialled = dialled.filter(|one| one.retries.link().is_some());
        let accepted = self.inbound.iter().map(|one| &one.credentials);
        let mut all = Vec::new();
        for one in dialled.map(|one| &one.credentials).chain(accepted) {
            if !all.contains(one) {
                all.push(one.clone());
            }
        }
        all
    }

    /// Closes the links that were established with these credentials.
    pub fn lock_out(&mut self, credentials: &ServerCredentials, why: LinkCloseReason) {
        self.close_inbound(why, |one| one.credentials == *credentials);
        let all = self.clusters.values();
        let judged = all.filter(|one| one.credentials == *credentials);
        let links = judged.filter_map(|one| one.retries.link());
        let orders = links.map(|link| Effect::Order(link, LinkCommand::Close(why)));
        self.effects.extend(orders);
    }

    /// Closes the links whose certificates are revoked. For an outbound link, `is_revoked` also
    /// receives the cluster's name.
    pub fn close_revoked(&mut self, is_revoked: impl Fn(Option<&str>, &ServerCredentials) -> bool) {
        self.close_inbound(LinkCloseReason::Revoked, |one| {
            is_revoked(None, &one.credentials)
        });
        for (name, cluster) in &self.clusters {
            if let Some(link) = cluster.retries.link()
                && is_revoked(Some(name.as_str()), &cluster.credentials)
            {
                let order = LinkCommand::Close(LinkCloseReason::Revoked);
                self.effects.push(Effect::Order(link, order));
            }
        }
    }

    /// The dial status of each cluster, sorted by name.
    pub fn status(&self) -> Vec<DialStatus> {
        let status = |(name, cluster): (&String, &OtherCluster)| DialStatus {
            name: name.clone(),
            urls: cluster.urls().map(RouteUrl::to_string).collect(),
            is_configured: cluster.is_configured(),
            inbound: (self.inbound.iter())
                .filter(|one| one.cluster == *name)
                .count(),
            ..cluster.retries.status()
        };
        self.clusters.iter().map(status).collect()
    }

    /// Applies the configured list of clusters. A cluster that was removed from the list is treated
    /// as discovered, unless unknown clusters are rejected.
    fn follow_options(&mut self, now: Now) {
        let options = &self.setup.options;
        for cluster in self.clusters.values_mut() {
            let before = std::mem::take(&mut cluster.configured);
            // If no URLs were discovered, keep the previously configured ones as discovered URLs.
            cluster.learnt = Some(std::mem::take(&mut cluster.learnt))
                .filter(|learnt| !learnt.is_empty())
                .unwrap_or(before);
        }
        for remote in options
            .gateways
            .iter()
            .filter(|one| one.name != options.name)
        {
            let cluster = self.clusters.entry(remote.name.clone());
            let cluster = cluster.or_insert_with(|| OtherCluster::new(now));
            cluster.configured.clone_from(&remote.urls);
            if cluster.retries.link().is_none() {
                cluster.learnt.clear();
            }
            cluster.retries.hasten(now);
        }
        if !options.rejects_unknown {
            return;
        }
        let unknown = self.clusters.values().filter(|one| !one.is_configured());
        let links = unknown.filter_map(|cluster| cluster.retries.link());
        let orders =
            links.map(|link| Effect::Order(link, LinkCommand::Close(LinkCloseReason::Removed)));
        self.effects.extend(orders);
        self.clusters.retain(|_, cluster| cluster.is_configured());
        let known: BTreeSet<String> = self.clusters.keys().cloned().collect();
        self.close_inbound(LinkCloseReason::Removed, |one| {
            !known.contains(&one.cluster)
        });
    }

    fn may_link(&self, name: &str) -> bool {
        let options = &self.setup.options;
        let is_blank = |letter: char| letter.is_whitespace() || letter.is_control();
        let is_name = (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.contains(is_blank);
        let is_known = || options.gateways.iter().any(|one| one.name == name);
        is_name && name != options.name && (!options.rejects_unknown || is_known())
    }

    /// The checks that apply to both inbound and outbound links.
    fn check(&self, info: &RouteInfo) -> Result<(), String> {
        let name = &info.server_name;
        let version = &info.version;
        // `gateway_iom` advertises interest-only mode, which is required.
        if !info.gateway_iom {
            Err(format!(
                "Remote server has version {version:.32?}: gateways need nats-server 2.9 or later"
            ))
        } else if *name == self.setup.own.server_name || self.neighbours.names.contains(name) {
            Err(format!("{DUPLICATE_NAME}: {name:?}"))
        } else {
            Ok(())
        }
    }

    /// Replaces a cluster's discovered URLs with those that a dialled server advertised, and
    /// gossips them to this cluster.
    fn renew_urls(&mut self, info: &RouteInfo) {
        let name = &info.gateway;
        let urls = urls_in(info);
        if let Some(cluster) = self.clusters.get_mut(name).filter(|_| !urls.is_empty()) {
            cluster.learnt = urls;
            let line = self.gossip_line("GW", name, &self.clusters[name]);
            self.gossip.extend(line);
        }
    }

    /// Builds a gossip `INFO`. On a route, the server ID gets a `prefix` so that it is not mistaken
    /// for a server to dial.
    fn gossip_line(&self, prefix: &str, name: &str, cluster: &OtherCluster) -> Vec<u8> {
        let info = RouteInfo {
            server_id: format!("{prefix}{}", self.setup.own.server_id),
            gateway: name.to_owned(),
            gateway_urls: cluster.urls().map(RouteUrl::to_string).collect(),
            gateway_cmd: GATEWAY_GOSSIP,
            ..RouteInfo::default()
        };
        info.line()
    }

    fn send_info_to_inbound(&mut self) {
        let line = self.own_info().line();
        let order = |one: &Inbound| Effect::Order(one.link, LinkCommand::Send(line.clone()));
        self.effects.extend(self.inbound.iter().map(order));
    }

    fn close_inbound(&mut self, why: LinkCloseReason, is_meant: impl Fn(&Inbound) -> bool) {
        let closed = self.inbound.extract_if(.., |one| is_meant(one));
        let orders = closed.map(|one| Effect::Order(one.link, LinkCommand::Close(why)));
        self.effects.extend(orders);
    }
}

impl OtherCluster {
    fn new(now: Now) -> OtherCluster {
        OtherCluster {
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
        let is_new = |url: &&RouteUrl| {
            let is_it = |known: &RouteUrl| (&known.host, known.port) == (&url.host, url.port);
            !self.configured.iter().any(is_it)
        };
        let learnt = self.learnt.iter().filter(is_new);
        self.configured.iter().chain(learnt)
    }

    /// Adds discovered URLs, evicting the oldest beyond the limit.
    fn add_urls(&mut self, urls: Vec<RouteUrl>) {
        self.learnt.retain(|known| !urls.contains(known));
        self.learnt.extend(urls);
        let excess = self.learnt.len().saturating_sub(URLS_MAX);
        self.learnt.drain(..excess);
    }

    /// Schedules the next dial. After a stable link ends, another server of the cluster is dialled
    /// at once.
    fn plan(&mut self, grows: bool, rng: &mut Rng, now: Now) {
        let retries = &mut self.retries;
        let pause = retries
            .pause
            .max(PAUSE_MIN * u32::from(retries.attempts > 0));
        retries.pause = if grows {
            (pause * 2).clamp(PAUSE_MIN, PAUSE_MAX)
        } else {
            PAUSE_MIN
        };
        retries.plan(between(rng, pause, pause + JITTER), now);
    }
}

fn urls_in(info: &RouteInfo) -> Vec<RouteUrl> {
    let told = info.gateway_urls.iter().take(URLS_MAX);
    let told = told.filter(|url| url.len() <= URL_BYTES_MAX);
    let parse = |url| RouteUrl::parse_with(&format!("nats://{url}"), GATEWAY_PORT).ok();
    told.filter_map(parse).collect()
}

fn dialling<'a>(
    clusters: &'a mut BTreeMap<String, OtherCluster>,
    dial: &GatewayDial,
) -> Option<&'a mut OtherCluster> {
    let cluster = clusters.get_mut(&dial.name);
    cluster.filter(|one| one.retries.phase == Phase::Dialling(dial.id))
}

#[cfg(test)]
mod tests;
