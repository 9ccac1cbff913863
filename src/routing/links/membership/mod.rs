//! Cluster membership: this server's remotes and their routes, including names, slots, duplicates
//! and gossip. *Control path.*
//!
//! The wire protocol is nats-server's (`route.go`), so both kinds of server can form one mesh. A
//! *remote* is another server of the cluster. The route to it has several *links* (connections),
//! one per *slot*: a position in the route pool, or a pinned account.
//!
//! Invariants
//! - Each slot of a remote has at most one link. If two Trunkline servers request the same slot
//!   from each other at once, the dial of the lower server ID wins. Against nats-server,
//!   nats-server's dial wins.
//! - A remote is known for as long as it has a link.
//! - Nothing here is called for a server that has not authenticated.

mod causes;
mod gossip;
mod handshakes;
mod logins;
pub(super) mod replicas;
mod routed;
pub(super) mod slots;
mod views;

use super::dials::{Dial, DialId, Dials, Origin, Presence};
use super::link::{Link, LinkCloseReason, LinkCommand, LinkEvent, RouteSlot};
use crate::auth::ServerCredentials;
use causes::Causes;
use replicas::ReplicaLinks;
use slots::Pins;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_base::ids::ClientNumber;
use trunkline_base::log::{Level, Record};
use trunkline_configuration::config::cluster::{Cluster, Compression, RouteUrl};
use trunkline_protocols::protocol::route::greeting::RouteInfo;

pub use causes::{Departure, DuplicateName, RouteFailure};
pub use handshakes::{Introduction, Refusal};
pub use views::MeshStatus;

/// Maximum number of other servers in a cluster.
pub(super) const REMOTES_MAX: usize = 1024;
/// Maximum number of client URLs per remote. `URL_BYTES_MAX` limits the length of each. They are
/// sent to every client.
pub(super) const URLS_MAX: usize = 64;
pub(super) const URL_BYTES_MAX: usize = 260;
/// Minimum age at which a link is replaced by a new request for its slot. Such a request means that
/// the remote lost the link, although this server has not noticed. A younger link may merely have
/// crossed with the request.
pub(super) const REPLACEABLE_AFTER: Duration = Duration::from_secs(2);

/// The cluster configuration.
#[derive(Clone, Debug)]
pub struct Setup {
    /// This server's `INFO`. `cluster` is a generated name if none is configured.
    pub own: RouteInfo,
    pub options: Cluster,
    /// The accounts with dedicated links: the system account, and those listed in the options.
    pub pinned: Arc<[String]>,
}

/// An action for the caller to perform.
#[derive(Debug)]
pub enum Effect {
    Order(Link, LinkCommand),
    Log(Record),
}

/// One server's view of the cluster.
#[derive(Debug)]
pub struct Membership {
    setup: Setup,
    pins: Pins,
    /// Keyed by server ID.
    remotes: BTreeMap<String, Remote>,
    dials: Dials,
    replica_links: ReplicaLinks,
    links_made: u64,
    causes: Causes,
    /// Whether the gateway mismatch warning has been logged, and still applies. It reports that
    /// only some servers of the cluster have a gateway.
    has_told_of_gateways: bool,
    effects: Vec<Effect>,
}

#[derive(Debug)]
struct Remote {
    /// The remote's `INFO`, with its route URL filled in.
    info: RouteInfo,
    /// The slots that should have links.
    slots: Vec<RouteSlot>,
    /// The set of pinned accounts for which its links were established.
    pinned: Arc<[String]>,
    links: BTreeMap<RouteSlot, Established>,
    /// Whether one of its links closed because the remote stopped responding.
    was_silent: bool,
    /// Whether the last dial of a replica link to this remote failed. If so, the failure has
    /// already been logged.
    has_failed_replica_dial: bool,
}

#[derive(Debug)]
struct Established {
    link: Link,
    since: Now,
    /// `None` for an inbound link.
    dial: Option<DialId>,
    address: SocketAddr,
    compression: Compression,
    is_synced: bool,
    credentials: ServerCredentials,
}

impl Membership {
    /// `seed` randomizes the backoff between dials.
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
            causes: Causes::default(),
            has_told_of_gateways: false,
            effects: Vec::new(),
        }
    }

    pub fn setup(&self) -> &Setup {
        &self.setup
    }

    /// The `INFO` that this server sends on routes.
    pub fn own_info(&self) -> RouteInfo {
        let mut info = self.setup.own.clone();
        if self.setup.options.no_advertise {
            info.connect_urls = Vec::new();
            info.ws_connect_urls = Vec::new();
        }
        info
    }

    pub fn has_link(&self, number: ClientNumber) -> bool {
        let mut links = self.remotes.values().flat_map(|one| one.links.values());
        links.any(|one| one.link.number == number)
    }

    /// Sends lines to each remote, on one of its links.
    pub fn send_to_remotes(&mut self, lines: &[u8]) {
        let remotes = self.remotes.values().filter(|_| !lines.is_empty());
        let links = remotes.filter_map(|remote| remote.links.values().next());
        let orders = links.map(|one| Effect::Order(one.link, LinkCommand::Send(lines.to_vec())));
        self.effects.extend(orders);
    }

    pub fn take_effects(&mut self) -> Vec<Effect> {
        self.close_orphaned_replica_links();
        std::mem::take(&mut self.effects)
    }

    /// When the next dial is due ([`Membership::next_dial`]).
    pub fn deadline(&self) -> Option<Now> {
        self.dials.next_at().filter(|_| !self.setup.own.ldm)
    }

    /// Takes a dial that is due. The caller must follow up with [`Membership::dialled`] or
    /// [`Membership::dial_failed`].
    pub fn next_dial(&mut self, now: Now) -> Option<Dial> {
        // There is no deadline in lame duck mode, so no dial starts then.
        self.deadline()?;
        self.dials.begin_next(now)
    }

    /// Handles an event that a shard reported for a link.
    pub fn hear(&mut self, number: ClientNumber, news: LinkEvent, now: Now) {
        match news {
            LinkEvent::ReplicaLinkWanted(name, shards) => {
                return self.request_replica_link(name, shards);
            }
            LinkEvent::Ended { .. } => self.replica_links.forget(number),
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
            LinkEvent::Refused { .. } | LinkEvent::ReplicaLinkWanted(..) => {}
            LinkEvent::Ended { was_silent } => {
                remote.links.remove(&slot);
                remote.was_silent |= was_silent;
                if remote.links.is_empty() {
                    // After an orderly close, the server that originally dialled decides whether to
                    // redial.
                    let is_leaving = remote.info.ldm;
                    let is_orderly = !remote.was_silent;
                    self.causes.record_departure(remote, now);
                    self.remotes.remove(&server);
                    let is_over = |origin| is_leaving || is_orderly && origin == Origin::Accepted;
                    self.dials.forget(&server, is_over);
                }
            }
            LinkEvent::Synced => {
                remote
                    .links
                    .entry(slot)
                    .and_modify(|one| one.is_synced = true);
            }
            LinkEvent::Info(info) if !info.gateway.is_empty() => {}
            LinkEvent::Info(info) if !info.route_acc_add_reqid.is_empty() => {
                self.handle_pin_request(&server, link, *info);
            }
            LinkEvent::Info(info) if info.server_id == server => {
                remote.info.ldm |= info.ldm;
                remote.info.leafnode_urls = info.leafnode_urls;
                remote.info.gateway_url = info.gateway_url;
                if let Some(asked) = info.trunkline_replica_link {
                    self.handle_replica_request(server, asked, now);
                }
            }
            LinkEvent::Info(info) => {
                if !self.remotes.contains_key(&info.server_id) {
                    self.learn(&info, Origin::Gossip(info.gossip_mode), now);
                }
            }
        }
        self.plan(now);
    }

    /// Applies a new configuration. The cluster name is kept.
    pub fn reload(&mut self, mut setup: Setup, now: Now) {
        let before = &self.setup.own;
        setup.own.cluster.clone_from(&before.cluster);
        setup.own.cluster_dynamic = before.cluster_dynamic;
        setup.own.ldm = before.ldm;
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
            // On a new `INFO`, each remote announces again the interest that its permissions had
            // excluded.
            self.tell_all();
        }
        self.plan(now);
    }

    /// Tells the remotes to stop directing clients to this server. Existing links stay open.
    pub fn enter_lame_duck(&mut self) {
        self.setup.own.ldm = true;
        self.tell_all();
    }

    /// Dials newly configured routes, and closes the links of removed ones.
    fn follow_routes(&mut self, now: Now) {
        let routes = &self.setup.options.routes;
        for url in routes {
            self.dials.configure(url, now);
        }
        let removed = self.dials.targets.extract_if(.., |target| {
            target.origin == Origin::Configured && !routes.contains(&target.url)
        });
        for target in removed.collect::<Vec<_>>() {
            // A URL that differs only in its login is the same route.
            let has_address = |url: &RouteUrl| url.to_string() == target.url.to_string();
            let stays = self.setup.options.routes.iter().any(has_address);
            let Some(server) = target.server.filter(|_| !stays) else {
                continue;
            };
            let links = self.remotes.get(&server).map(|one| one.links.values());
            let has_dialled = |one: &Established| one.dial == Some(target.id);
            if links.into_iter().flatten().any(has_dialled) && !self.dials.is_configured(&server) {
                self.dismiss(&server, LinkCloseReason::Removed);
                self.dials.forget(&server, |_| true);
            }
        }
    }

    /// Sends this server's `INFO` on all links.
    fn tell_all(&mut self) {
        let line = self.own_info().line();
        let links = self.remotes.values().flat_map(|one| one.links.values());
        let orders = links.map(|one| Effect::Order(one.link, LinkCommand::Send(line.clone())));
        self.effects.extend(orders);
    }

    /// Closes all links of a remote.
    fn dismiss(&mut self, server: &str, why: LinkCloseReason) {
        let remote = self.remotes.remove(server);
        for one in remote.into_iter().flat_map(|one| one.links.into_values()) {
            self.order(one.link, LinkCommand::Close(why));
        }
    }

    fn presence_of(&self, server: &str) -> Presence {
        presence(self.remotes.get(server))
    }

    fn plan(&mut self, now: Now) {
        let remotes = &self.remotes;
        self.dials.plan(|server| presence(remotes.get(server)), now);
        self.review_gateways();
    }

    /// Logs a warning if some servers of the cluster have a gateway and others do not. Logs only
    /// once while that lasts.
    fn review_gateways(&mut self) {
        let lacks = |info: &RouteInfo| info.gateway_url.is_empty();
        let own = &self.setup.own;
        let mut infos = self.remotes.values().map(|it| &it.info);
        let other = infos.find(|it| lacks(it) != lacks(own));
        let was_told = std::mem::replace(&mut self.has_told_of_gateways, other.is_some());
        if let Some(other) = other.filter(|_| !was_told) {
            let (with, without) = if lacks(own) {
                (other, own)
            } else {
                (own, other)
            };
            let text = format!(
                "Server {:.100?} has a gateway block, and {:.100?} of the same cluster has none, so \
                 its clients exchange no messages with other clusters. Give all servers the block",
                with.server_name, without.server_name
            );
            self.log(Level::Warn, text);
        }
    }

    fn order(&mut self, link: Link, order: LinkCommand) {
        self.effects.push(Effect::Order(link, order));
    }

    fn log(&mut self, level: Level, text: String) {
        self.effects.push(Effect::Log(Record::new(level, text)));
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
