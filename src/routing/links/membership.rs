//! The remotes of this server and their links: names, slots, duplicates and gossip. *Control path.*
//!
//! The rules on the wire are nats-server's (`route.go`), so both kinds of servers form one mesh.
//!
//! Invariants
//! - A slot of a remote has one link. If two Trunklines ask each other for the same slot at once,
//!   the dial of the lower server id wins. Against nats-server, its dial wins.
//! - A remote is known as long as it has a link.
//! - Nothing here is called for a server that has not logged in.

mod logins;
pub(super) mod replicas;
mod routed;
pub(super) mod slots;

use super::dials::{Dial, DialFailure, DialId, Dials, Origin, Presence, State, Target};
use super::gateways::Neighbours;
use super::link::{Dismissal, EdgeFacts, Link, LinkFacts, LinkNews, LinkOrder, RouteSlot, Share};
use super::retries::DialStatus;
use crate::auth::ServerCredentials;
use replicas::ReplicaLinks;
use slots::Pins;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_base::fnv::fnv_1a_32;
use trunkline_base::go_text::go_quote;
use trunkline_base::ids::{ClientNumber, ShardId};
use trunkline_base::log::{Level, Record};
use trunkline_configuration::config::cluster::{Cluster, Compression, POOL_SIZE_MAX, RouteUrl};
use trunkline_configuration::config::host_port;
use trunkline_protocols::protocol::info::{Topology, Urls};
use trunkline_protocols::protocol::route::greeting::{GossipMode, ROUTE_PROTOCOL, RouteInfo};

/// Other servers in a cluster.
pub(super) const REMOTES_MAX: usize = 1024;
/// Addresses for clients of one remote, and the bytes of one address. Every client gets them.
pub(super) const URLS_MAX: usize = 64;
pub(super) const URL_BYTES_MAX: usize = 260;
/// A remote that asks for the slot of an older link has lost that link, though this server has not
/// noticed. A younger link may have crossed with the request.
pub(super) const REPLACEABLE_AFTER: Duration = Duration::from_secs(2);

/// What the configuration says.
#[derive(Clone, Debug)]
pub struct Setup {
    /// What this server says of itself. `cluster` is a generated name if none is configured.
    pub own: RouteInfo,
    pub options: Cluster,
    /// The accounts with links of their own: the system account, and those of the options.
    pub pinned: Arc<[String]>,
    /// Links are spread over so many shards.
    pub shards: u8,
}

/// What a handshake has shown of another server.
#[derive(Clone, Debug)]
pub struct Introduction {
    pub info: RouteInfo,
    pub address: SocketAddr,
    pub compression: Compression,
    pub round_trip: Duration,
    pub credentials: ServerCredentials,
}

/// What the driver has to do.
#[derive(Debug)]
pub enum Effect {
    Order(Link, LinkOrder),
    Log(Record),
}

/// Why a server gets no link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The slot has a link, or the server is this one.
    Duplicate,
    DuplicateName(String),
    ClusterName {
        theirs: String,
        ours: String,
    },
    /// The text is for the other server, too.
    Violation(String),
}

/// How complete the mesh is, as this server sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MeshStatus {
    /// Of the servers with a link.
    pub server_ids: BTreeSet<String>,
    pub links: usize,
    /// Links that these remotes lack.
    pub links_missing: usize,
    /// Configured routes that lead to no server, as `host:port`.
    pub unreachable: Vec<String>,
    /// All configured routes lead to servers, and all links have brought their subscriptions.
    pub is_synced: bool,
    /// The remotes that this server dials as a leaf node, in the order of the options.
    pub leaf_remotes: Vec<DialStatus>,
    /// The other clusters, configured and learnt, in the order of their names.
    pub gateways: Vec<DialStatus>,
    /// Where this server listens for leaf nodes and for gateways.
    pub leaf_address: Option<SocketAddr>,
    pub gateway_address: Option<SocketAddr>,
}

/// The cluster, as one server knows it.
#[derive(Debug)]
pub struct Membership {
    setup: Setup,
    pins: Pins,
    /// By server id.
    remotes: BTreeMap<String, Remote>,
    dials: Dials,
    replica_links: ReplicaLinks,
    links_made: u64,
    effects: Vec<Effect>,
}

#[derive(Debug)]
struct Remote {
    /// With the URL of its route port.
    info: RouteInfo,
    /// Those that it should have.
    slots: Vec<RouteSlot>,
    /// The pinned accounts for which its links were made.
    pinned: Arc<[String]>,
    links: BTreeMap<RouteSlot, Established>,
    /// One of its links has ended in silence.
    was_silent: bool,
    /// The last dial of a replica link to it has failed, and the log has said so.
    has_failed_replica_dial: bool,
}

#[derive(Debug)]
struct Established {
    link: Link,
    since: Now,
    /// `None` if the remote has dialled.
    dial: Option<DialId>,
    address: SocketAddr,
    compression: Compression,
    is_synced: bool,
    credentials: ServerCredentials,
}

impl Membership {
    /// `seed` decides the pauses between dials.
    pub fn new(setup: Setup, seed: u64, now: Now) -> Membership {
        let mut dials = Dials::new(seed);
        for url in &setup.options.routes {
            dials.configure(url, now);
        }
        Membership {
            pins: Pins::new(&setup.pinned),
            setup,
            remotes: BTreeMap::new(),
            dials,
            replica_links: ReplicaLinks::default(),
            links_made: 0,
            effects: Vec::new(),
        }
    }

    pub fn setup(&self) -> &Setup {
        &self.setup
    }

    /// What this server says of itself.
    pub fn own_info(&self) -> RouteInfo {
        let mut info = self.setup.own.clone();
        if self.setup.options.no_advertise {
            (info.connect_urls, info.ws_connect_urls) = (Vec::new(), Vec::new());
        }
        info
    }

    /// What clients are told of the cluster.
    pub fn topology(&self) -> Topology {
        let own = &self.setup.own;
        let is_told = !self.setup.options.no_advertise && self.links_made > 0;
        let urls = |of: fn(&RouteInfo) -> &Vec<String>| {
            let mut seen = BTreeSet::new();
            let mut new_of = |info| {
                let urls = of(info).iter().take(URLS_MAX).filter(|_| is_told);
                let urls = urls.filter(|url| url.len() <= URL_BYTES_MAX && seen.insert(*url));
                urls.cloned().collect::<Vec<_>>()
            };
            let mut all = new_of(own);
            let own = all.len();
            let others = self.remotes.values().map(|remote| &remote.info);
            all.extend(others.filter(|info| !info.ldm).flat_map(new_of));
            Urls { all, own }
        };
        let others = self.remotes.values().map(|remote| &remote.info);
        let infos = std::iter::once(own).chain(others.filter(|info| !info.ldm));
        let mut seen = BTreeSet::new();
        let leaf_urls = infos.filter_map(|info| info.leafnode_urls.first());
        let leaf_urls = leaf_urls.filter(|url| url.len() <= URL_BYTES_MAX && seen.insert(*url));
        Topology {
            leafnode_urls: leaf_urls.take(URLS_MAX).cloned().collect(),
            cluster: own.cluster.clone(),
            is_dynamic: own.cluster_dynamic,
            connect_urls: urls(|info| &info.connect_urls),
            websocket_urls: urls(|info| &info.ws_connect_urls),
            routed: self.routed(),
        }
    }

    pub fn status(&self) -> MeshStatus {
        let targets = self.dials.targets.iter();
        let unreachable = targets.filter(|target| {
            let server = target.server.as_ref();
            let is_linked = server.is_some_and(|server| self.remotes.contains_key(server));
            target.origin == Origin::Configured && target.is_failing() && !is_linked
        });
        let links = || self.remotes.values().flat_map(|one| one.links.values());
        let is_awaited = |one: &Target| one.origin == Origin::Configured && one.is_awaited();
        MeshStatus {
            is_synced: !self.dials.targets.iter().any(is_awaited)
                && links().all(|one| one.is_synced),
            links: links().count(),
            server_ids: self.remotes.keys().cloned().collect(),
            links_missing: self.remotes.values().flat_map(Remote::missing).count(),
            unreachable: unreachable.map(|target| target.url.to_string()).collect(),
            ..MeshStatus::default()
        }
    }

    /// What the gateways need to know of the remotes.
    pub fn neighbours(&self) -> Neighbours {
        let infos = || self.remotes.values().map(|remote| &remote.info);
        let urls = infos().filter(|info| !info.ldm).map(|it| &it.gateway_url);
        let urls = urls.filter(|url| (1..=URL_BYTES_MAX).contains(&url.len()));
        Neighbours {
            names: infos().map(|info| info.server_name.clone()).collect(),
            gateway_urls: urls.cloned().collect(),
        }
    }

    pub fn has_link(&self, number: ClientNumber) -> bool {
        let mut links = self.remotes.values().flat_map(|one| one.links.values());
        links.any(|one| one.link.number == number)
    }

    /// Sends lines to each remote, on one of its links.
    pub fn tell_remotes(&mut self, lines: &[u8]) {
        let remotes = self.remotes.values().filter(|_| !lines.is_empty());
        let links = remotes.filter_map(|remote| remote.links.values().next());
        let orders = links.map(|one| Effect::Order(one.link, LinkOrder::Send(lines.to_vec())));
        self.effects.extend(orders);
    }

    pub fn take_effects(&mut self) -> Vec<Effect> {
        self.close_orphaned_replica_links();
        std::mem::take(&mut self.effects)
    }

    /// When [`Membership::next_dial`] has one.
    pub fn deadline(&self) -> Option<Now> {
        self.dials.next_at().filter(|_| !self.setup.own.ldm)
    }

    /// A connection to open now. [`Membership::dialled`] or [`Membership::dial_failed`] follows.
    pub fn next_dial(&mut self, now: Now) -> Option<Dial> {
        self.deadline()?;
        self.dials.begin_next(now)
    }

    /// A dialled server has sent its first `INFO`.
    ///
    /// # Errors
    /// If this server should not log in there.
    pub fn greeted(&mut self, dial: DialId, info: &RouteInfo, now: Now) -> Result<(), DialFailure> {
        let target = self.dials.get(dial).ok_or(DialFailure::NotNeeded)?;
        if info.server_id == self.setup.own.server_id {
            return Err(DialFailure::Itself);
        }
        if target.origin != Origin::Configured && !target.is_for(&info.server_id) {
            return Err(DialFailure::Stranger);
        }
        target.server = Some(info.server_id.clone());
        if self.presence_of(&info.server_id) == Presence::All {
            return Err(DialFailure::NotNeeded);
        }
        // The other server takes this one's name when it reads `CONNECT`.
        let own = &self.setup.own;
        let gives_way =
            info.cluster_dynamic && (!own.cluster_dynamic || info.cluster < own.cluster);
        if !gives_way {
            self.agree_on_name(&info.cluster, info.cluster_dynamic, now)?;
        }
        self.check(info)?;
        self.refresh(info);
        Ok(())
    }

    /// Chooses the slot of a dial. Returns the `INFO` that asks for it.
    ///
    /// # Errors
    /// If no slot is free.
    pub fn ask_for_slot(
        &mut self,
        dial: DialId,
        info: &RouteInfo,
    ) -> Result<RouteInfo, DialFailure> {
        let server = &info.server_id;
        let missing = match self.remotes.get(server) {
            Some(remote) => remote.missing().cloned().collect(),
            None => self.slots_for(info),
        };
        let is_free = |slot: &RouteSlot| self.dials.asking_for(server, slot).is_none();
        let slot = missing.into_iter().find(is_free);
        let slot = slot.ok_or(DialFailure::NotNeeded)?;
        let mut request = self.own_info();
        match &slot {
            RouteSlot::Pooled(index) => request.route_pool_idx = i64::from(*index),
            RouteSlot::Pinned(account) => request.route_account.clone_from(account),
        }
        let target = self.dials.get(dial).ok_or(DialFailure::NotNeeded)?;
        target.state = State::Dialling(Some(slot));
        if let Origin::Gossip(mode) = target.origin {
            request.gossip_mode = mode;
        }
        Ok(request)
    }

    /// The dialled server has accepted the request for a slot.
    ///
    /// # Errors
    /// If that server's own dial has got the slot meanwhile.
    pub fn dialled(
        &mut self,
        dial: DialId,
        met: Introduction,
        now: Now,
    ) -> Result<LinkFacts, DialFailure> {
        let target = self.dials.get(dial).ok_or(DialFailure::NotNeeded)?;
        let State::Dialling(Some(slot)) = target.state.clone() else {
            return Err(DialFailure::NotNeeded);
        };
        let origin = target.origin;
        self.dials.succeeded(dial, met.address, now);
        self.refresh(&met.info);
        Ok(self.register(met, slot, origin, Some(dial), now))
    }

    pub fn dial_failed(&mut self, dial: DialId, failure: &DialFailure, now: Now) {
        let line = self.dials.failed(dial, failure, &self.setup.options, now);
        self.effects.extend(line.map(Effect::Log));
        self.plan(now);
    }

    /// Compares another server's name for the cluster with this one's. A generated name gives way
    /// to a configured one, and to a generated one that sorts later.
    ///
    /// # Errors
    /// If the names differ, and this one stays.
    pub fn agree_on_name(
        &mut self,
        theirs: &str,
        is_dynamic: bool,
        now: Now,
    ) -> Result<(), Refusal> {
        let own = &mut self.setup.own;
        if theirs == own.cluster {
            return Ok(());
        }
        if !own.cluster_dynamic || theirs.is_empty() || is_dynamic && *theirs < *own.cluster {
            let (theirs, ours) = (theirs.to_owned(), own.cluster.clone());
            return Err(Refusal::ClusterName { theirs, ours });
        }
        (own.cluster, own.cluster_dynamic) = (theirs.to_owned(), is_dynamic);
        self.log(Level::Info, format!("Cluster name updated to {theirs}"));
        // The remotes learn the name when they are dialled again.
        for server in self.remotes.keys().cloned().collect::<Vec<_>>() {
            self.dismiss(&server, Dismissal::Renamed);
        }
        self.plan(now);
        Ok(())
    }

    /// A server that has dialled this one asks for a slot.
    ///
    /// # Errors
    /// Why it does not get the slot.
    pub fn accepted(&mut self, met: Introduction, now: Now) -> Result<LinkFacts, Refusal> {
        let info = &met.info;
        if info.server_id == self.setup.own.server_id || self.setup.own.ldm {
            return Err(Refusal::Duplicate);
        }
        self.check(info)?;
        let slot = self.slot_asked_in(info)?;
        self.refresh(info);
        let remote = self.remotes.get(&info.server_id);
        let taken = remote.and_then(|remote| remote.links.get(&slot));
        if taken.is_some_and(|old| now.since(old.since) < REPLACEABLE_AFTER) {
            return Err(Refusal::Duplicate);
        }
        if let Some(crossing) = self.dials.asking_for(&info.server_id, &slot) {
            if !info.trunkline.is_empty() && self.setup.own.server_id < info.server_id {
                return Err(Refusal::Duplicate);
            }
            crossing.state = State::Dialling(None);
        }
        Ok(self.register(met, slot, Origin::Accepted, None, now))
    }

    /// Takes in what a shard reports of a link.
    pub fn hear(&mut self, number: ClientNumber, news: LinkNews, now: Now) {
        match news {
            LinkNews::ReplicaLinkWanted(name, shards) => {
                return self.want_replica_link(name, shards);
            }
            LinkNews::Ended { .. } => self.replica_links.forget(number),
            _ => {}
        }
        let found = self.remotes.iter_mut().find_map(|(server, remote)| {
            let mut links = remote.links.iter();
            let (slot, one) = links.find(|(_, one)| one.link.number == number)?;
            Some((server.clone(), slot.clone(), one.link, remote))
        });
        let Some((server, slot, link, remote)) = found else {
            return;
        };
        match news {
            LinkNews::Refused { .. } | LinkNews::ReplicaLinkWanted(..) => {}
            LinkNews::Ended { was_silent } => {
                remote.links.remove(&slot);
                remote.was_silent |= was_silent;
                if remote.links.is_empty() {
                    // After an orderly end, the server that had dialled decides whether to dial
                    // again.
                    let (is_leaving, is_orderly) = (remote.info.ldm, !remote.was_silent);
                    self.remotes.remove(&server);
                    let is_over = |origin| is_leaving || is_orderly && origin == Origin::Accepted;
                    self.dials.forget(&server, is_over);
                }
            }
            LinkNews::Synced => {
                remote
                    .links
                    .entry(slot)
                    .and_modify(|one| one.is_synced = true);
            }
            LinkNews::Info(info) if !info.gateway.is_empty() => {}
            LinkNews::Info(info) if !info.route_acc_add_reqid.is_empty() => {
                self.hear_of_pin(&server, link, *info);
            }
            LinkNews::Info(info) if info.server_id == server => {
                remote.info.ldm |= info.ldm;
                remote.info.leafnode_urls = info.leafnode_urls;
                remote.info.gateway_url = info.gateway_url;
                if let Some(asked) = info.trunkline_replica_link {
                    self.hear_replica_request(server, asked, now);
                }
            }
            LinkNews::Info(info) => {
                if !self.remotes.contains_key(&info.server_id) {
                    self.learn(&info, Origin::Gossip(info.gossip_mode), now);
                }
            }
        }
        self.plan(now);
    }

    /// Takes over a new configuration. The name of the cluster stays.
    pub fn reload(&mut self, mut setup: Setup, now: Now) {
        let before = &self.setup.own;
        setup.own.cluster.clone_from(&before.cluster);
        (setup.own.cluster_dynamic, setup.own.ldm) = (before.cluster_dynamic, before.ldm);
        let has_same_permissions = setup.options.permissions == self.setup.options.permissions;
        let has_same_ports = (&setup.own.leafnode_urls, &setup.own.gateway_url)
            == (&before.leafnode_urls, &before.gateway_url);
        let login = self.login();
        let before = std::mem::replace(&mut self.setup, setup);
        if login != self.login() {
            self.dials.log_in_with(self.login().as_ref(), now);
        }
        self.follow_slots(before.options.pool_size, &before.pinned);
        self.follow_routes(now);
        if !has_same_permissions || !has_same_ports {
            // Each remote announces again what it had not been allowed to ask for.
            self.tell_all();
        }
        self.plan(now);
    }

    /// Tells the remotes that clients should not come here any more. The links stay.
    pub fn enter_lame_duck(&mut self) {
        self.setup.own.ldm = true;
        self.tell_all();
    }

    /// Dials the configured routes that are new, and closes the links of those that are gone.
    fn follow_routes(&mut self, now: Now) {
        let routes = &self.setup.options.routes;
        for url in routes {
            self.dials.configure(url, now);
        }
        let removed = self.dials.targets.extract_if(.., |target| {
            target.origin == Origin::Configured && !routes.contains(&target.url)
        });
        for target in removed.collect::<Vec<_>>() {
            // A URL with another login is the same route.
            let has_address = |url: &RouteUrl| url.to_string() == target.url.to_string();
            let stays = self.setup.options.routes.iter().any(has_address);
            let Some(server) = target.server.filter(|_| !stays) else {
                continue;
            };
            let links = self.remotes.get(&server).map(|one| one.links.values());
            let has_dialled = |one: &Established| one.dial == Some(target.id);
            if links.into_iter().flatten().any(has_dialled) && !self.dials.is_configured(&server) {
                self.dismiss(&server, Dismissal::Removed);
                self.dials.forget(&server, |_| true);
            }
        }
    }

    /// # Errors
    /// If another server has the name of this one.
    pub fn check_name(&self, info: &RouteInfo) -> Result<(), Refusal> {
        let own = &self.setup.own;
        match info.server_name == own.server_name && info.server_id != own.server_id {
            true => Err(Refusal::DuplicateName(info.server_name.clone())),
            false => Ok(()),
        }
    }

    /// What holds for every link, whichever server has dialled.
    fn check(&self, info: &RouteInfo) -> Result<(), Refusal> {
        let violation = |text: &str| Err(Refusal::Violation(text.to_owned()));
        self.check_name(info)?;
        if info.server_id.is_empty() {
            violation("INFO has no server_id")
        } else if info.route_pool_size > i64::from(POOL_SIZE_MAX) {
            violation(&format!("Route pool size is above {POOL_SIZE_MAX}"))
        } else if self.remotes.len() >= REMOTES_MAX && !self.remotes.contains_key(&info.server_id) {
            violation(&format!("The cluster has {REMOTES_MAX} other servers"))
        } else {
            Ok(())
        }
    }

    fn register(
        &mut self,
        met: Introduction,
        slot: RouteSlot,
        origin: Origin,
        dial: Option<DialId>,
        now: Now,
    ) -> LinkFacts {
        let mut info = met.info;
        if info.ip.is_empty() {
            let host = met.address.ip().to_canonical().to_string();
            info.ip = format!("nats-route://{}/", host_port(&host, info.port));
        }
        let slots = self.slots_for(&info);
        let place = slots.iter().position(|other| *other == slot).unwrap_or(0);
        let shard = (fnv_1a_32(info.server_id.as_bytes()) as usize + place)
            % usize::from(self.setup.shards);
        self.links_made += 1;
        let link = Link {
            number: ClientNumber(self.links_made),
            shard: ShardId(u8::try_from(shard).unwrap_or(0)),
        };
        let remote = self.remotes.entry(info.server_id.clone());
        let remote = remote.or_insert_with(|| Remote {
            info: info.clone(),
            slots,
            pinned: Arc::clone(&self.pins.all),
            links: BTreeMap::new(),
            was_silent: false,
            has_failed_replica_dial: false,
        });
        let is_pooled = |slot: &RouteSlot| matches!(slot, RouteSlot::Pooled(_));
        let is_news = !is_pooled(&slot) || !remote.links.keys().any(is_pooled);
        let old = remote.links.insert(
            slot.clone(),
            Established {
                link,
                since: now,
                dial,
                address: met.address,
                compression: met.compression,
                is_synced: false,
                credentials: met.credentials,
            },
        );
        if let Some(old) = old {
            self.order(old.link, LinkOrder::Close(Dismissal::Replaced));
        }
        if origin == Origin::Accepted {
            self.learn(&info, origin, now);
        }
        if is_news {
            self.gossip(&info, &slot, origin);
        }
        self.plan(now);
        LinkFacts {
            edge: None,
            link,
            address: met.address,
            share: self.share_of(slot, &info),
            has_headers: info.headers && self.setup.own.headers,
            has_traces: info.proto >= ROUTE_PROTOCOL,
            is_dialled: dial.is_some(),
            is_configured: self.dials.is_configured(&info.server_id),
            compression: met.compression,
            round_trip: met.round_trip,
            is_trunkline: !info.trunkline.is_empty(),
            version: if info.trunkline.is_empty() {
                info.version
            } else {
                info.trunkline
            },
            server_id: info.server_id,
            server_name: info.server_name,
            import: info.import,
            export: info.export,
        }
    }

    /// Tells the other remotes of a server. nats-server dials a pinned account only when it is told
    /// of that account's link.
    fn gossip(&mut self, about: &RouteInfo, slot: &RouteSlot, origin: Origin) {
        let is_old_news = matches!(origin, Origin::Gossip(mode) if mode != GossipMode::Override);
        if is_old_news || about.gossip_mode == GossipMode::Disabled {
            return;
        }
        let mut news = about.clone();
        news.route_acc_add_reqid.clear();
        news.route_account = match slot {
            RouteSlot::Pinned(account) => account.clone(),
            RouteSlot::Pooled(_) => String::new(),
        };
        for (server, remote) in &self.remotes {
            let has_pool = self.pool_size(&remote.info).is_some();
            let is_told = *server != about.server_id && (has_pool || news.route_account.is_empty());
            let Some(first) = remote.links.values().next().filter(|_| is_told) else {
                continue;
            };
            news.gossip_mode = match origin {
                Origin::Configured => GossipMode::Override,
                Origin::Accepted if self.dials.is_configured(server) => GossipMode::Override,
                Origin::Accepted => GossipMode::Disabled,
                Origin::Gossip(_) => GossipMode::Default,
            };
            let order = LinkOrder::Send(news.line());
            self.effects.push(Effect::Order(first.link, order));
        }
    }

    fn learn(&mut self, info: &RouteInfo, origin: Origin, now: Now) {
        let url = RouteUrl::parse(&info.ip).ok();
        if let Some(url) = url.filter(|_| info.server_id != self.setup.own.server_id) {
            let login = self.login().filter(|_| info.auth_required);
            let url = RouteUrl { login, ..url };
            self.dials.learn(&info.server_id, url, origin, now);
        }
    }

    /// Sends this server's `INFO` on all links.
    fn tell_all(&mut self) {
        let line = self.own_info().line();
        let links = self.remotes.values().flat_map(|one| one.links.values());
        let orders = links.map(|one| Effect::Order(one.link, LinkOrder::Send(line.clone())));
        self.effects.extend(orders);
    }

    /// Closes all links of a remote.
    fn dismiss(&mut self, server: &str, why: Dismissal) {
        let remote = self.remotes.remove(server);
        for one in remote.into_iter().flat_map(|one| one.links.into_values()) {
            self.order(one.link, LinkOrder::Close(why));
        }
    }

    fn presence_of(&self, server: &str) -> Presence {
        presence(self.remotes.get(server))
    }

    fn plan(&mut self, now: Now) {
        let remotes = &self.remotes;
        self.dials.plan(|server| presence(remotes.get(server)), now);
    }

    fn order(&mut self, link: Link, order: LinkOrder) {
        self.effects.push(Effect::Order(link, order));
    }

    fn log(&mut self, level: Level, text: String) {
        self.effects.push(Effect::Log(Record::new(level, text)));
    }
}

impl Introduction {
    /// The facts of a link for all accounts that the other server has dialled.
    pub(super) fn into_edge(self, link: Link, edge: EdgeFacts) -> LinkFacts {
        let info = self.info;
        let is_trunkline = !info.trunkline.is_empty();
        LinkFacts {
            link,
            address: self.address,
            server_id: info.server_id,
            server_name: info.server_name,
            is_trunkline,
            version: if is_trunkline {
                info.trunkline
            } else {
                info.version
            },
            share: Share::everything(),
            has_headers: info.headers,
            has_traces: info.proto >= ROUTE_PROTOCOL,
            is_dialled: false,
            is_configured: false,
            compression: self.compression,
            round_trip: self.round_trip,
            import: None,
            export: None,
            edge: Some(Box::new(edge)),
        }
    }
}

impl Remote {
    fn missing(&self) -> impl Iterator<Item = &RouteSlot> {
        let slots = self.slots.iter();
        slots.filter(|slot| !self.links.contains_key(slot))
    }
}

fn presence(remote: Option<&Remote>) -> Presence {
    match remote {
        None => Presence::None,
        Some(remote) if remote.missing().next().is_some() => Presence::Some,
        Some(_) => Presence::All,
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Refusal::Duplicate => f.write_str("Duplicate Route"),
            Refusal::DuplicateName(name) => {
                write!(f, "Remote server has a duplicate name: {}", go_quote(name))
            }
            Refusal::ClusterName { theirs, ours } => write!(
                f,
                "Rejecting connection, cluster name {} does not match {}",
                go_quote(theirs),
                go_quote(ours)
            ),
            Refusal::Violation(text) => f.write_str(text),
        }
    }
}

impl From<Refusal> for DialFailure {
    fn from(refusal: Refusal) -> DialFailure {
        match refusal {
            Refusal::Duplicate => DialFailure::NotNeeded,
            other => DialFailure::Refused(other.to_string()),
        }
    }
}
