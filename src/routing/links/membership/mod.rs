//! Cluster membership: this server's remotes and their routes, including names, slots, duplicates
//! and gossip. *Control path.*
//!
//! The wire protocol is nats-server's (`route.go`), so both kinds of server can form one mesh. A
//! *remote* is another server of the cluster. The route to it has several *links* (connections),
//! one per *slot*: a position in the route pool, or a pinned account.
//!
//! A reload closes the links of a removed route, and those of peers that `crl_file` or
//! `pinned_certs` no longer accepts. A change to `ca_file`, to the server's certificate or to the
//! compression affects only new links.
//!
//! Invariants
//! - Each slot of a remote has at most one link. If two Trunkline servers request the same slot
//!   from each other at once, the dial of the lower server ID wins. Against nats-server,
//!   nats-server's dial wins.
//! - A remote is known for as long as it has a link.
//! - Nothing here is called for a server that has not authenticated.

mod diagnostics;
mod gossip;
mod handshakes;
mod logins;
pub(super) mod replicas;
mod routed;
pub(super) mod slots;
mod views;

use super::dials::{Connectivity, Dial, DialId, Dials, TargetOrigin};
use super::link::{Link, LinkCloseReason, LinkCommand, LinkEvent, RouteSlot};
use crate::auth::ServerCredentials;
use diagnostics::MeshHistory;
use replicas::ReplicaLinks;
use slots::PinnedAccounts;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::ClientNumber;
use trunkline_base::log::{Level, Record};
use trunkline_configuration::config::cluster::{Cluster, Compression, RouteUrl};
use trunkline_protocols::protocol::route::greeting::RouteInfo;

pub use diagnostics::{Departure, DuplicateName, RouteFailure};
pub use handshakes::{Handshake, Rejection};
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
pub(super) const REPLACE_MIN_AGE: Duration = Duration::from_secs(2);

/// The cluster configuration.
#[derive(Clone, Debug)]
pub struct ClusterSetup {
    /// This server's `INFO`. `cluster` is a generated name if none is configured.
    pub local_info: RouteInfo,
    pub options: Cluster,
    /// The accounts with dedicated links: the system account, and those listed in the options.
    pub pinned: Arc<[String]>,
}

/// An action for the caller to perform.
#[derive(Debug)]
pub enum Effect {
    Command(Link, LinkCommand),
    Log(Record),
}

/// One server's view of the cluster.
#[derive(Debug)]
pub struct Membership {
    setup: ClusterSetup,
    pins: PinnedAccounts,
    /// Keyed by server ID.
    remotes: BTreeMap<String, Remote>,
    dials: Dials,
    replica_links: ReplicaLinks,
    link_counter: u64,
    history: MeshHistory,
    /// Whether the gateway mismatch warning has been logged, and still applies. It reports that
    /// only some servers of the cluster have a gateway.
    warned_about_gateways: bool,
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
    links: BTreeMap<RouteSlot, EstablishedLink>,
    /// Whether one of its links closed because the remote stopped responding.
    was_silent: bool,
    /// Whether the last dial of a replica link to this remote failed. If so, the failure has
    /// already been logged.
    has_failed_replica_dial: bool,
}

#[derive(Debug)]
struct EstablishedLink {
    link: Link,
    since: MonoTime,
    /// `None` for an inbound link.
    dial: Option<DialId>,
    address: SocketAddr,
    compression: Compression,
    is_synced: bool,
    credentials: ServerCredentials,
}

impl Membership {
    /// `seed` randomizes the backoff between dials.
    pub fn new(setup: ClusterSetup, seed: u64, now: MonoTime) -> Membership {
        let mut dials = Dials::new(seed);
        for url in &setup.options.routes {
            dials.configure(url, now);
        }
        Membership {
            pins: PinnedAccounts::new(&setup.pinned),
            setup,
            remotes: BTreeMap::new(),
            dials,
            replica_links: ReplicaLinks::default(),
            link_counter: 0,
            history: MeshHistory::default(),
            warned_about_gateways: false,
            effects: Vec::new(),
        }
    }

    pub fn setup(&self) -> &ClusterSetup {
        &self.setup
    }

    /// The `INFO` that this server sends on routes.
    pub fn local_info(&self) -> RouteInfo {
        let mut info = self.setup.local_info.clone();
        if self.setup.options.no_advertise {
            info.connect_urls = Vec::new();
            info.ws_connect_urls = Vec::new();
        }
        info
    }

    pub fn has_link(&self, number: ClientNumber) -> bool {
        let mut links = self.remotes.values().flat_map(|entry| entry.links.values());
        links.any(|entry| entry.link.number == number)
    }

    /// Sends lines to each remote, on one of its links.
    pub fn send_to_remotes(&mut self, lines: &[u8]) {
        let remotes = self.remotes.values().filter(|_| !lines.is_empty());
        let links = remotes.filter_map(|remote| remote.links.values().next());
        let commands =
            links.map(|entry| Effect::Command(entry.link, LinkCommand::Send(lines.to_vec())));
        self.effects.extend(commands);
    }

    pub fn take_effects(&mut self) -> Vec<Effect> {
        self.close_orphaned_replica_links();
        std::mem::take(&mut self.effects)
    }

    /// When the next dial is due ([`Membership::next_dial`]).
    pub fn deadline(&self) -> Option<MonoTime> {
        self.dials
            .next_deadline()
            .filter(|_| !self.setup.local_info.ldm)
    }

    /// Takes a dial that is due. The caller must follow up with [`Membership::handle_dialled`] or
    /// [`Membership::handle_dial_failure`].
    pub fn next_dial(&mut self, now: MonoTime) -> Option<Dial> {
        // There is no deadline in lame duck mode, so no dial starts then.
        self.deadline()?;
        self.dials.start_next(now)
    }

    /// Handles an event that a shard reported for a link.
    pub fn handle_link_event(&mut self, number: ClientNumber, event: LinkEvent, now: MonoTime) {
        match event {
            LinkEvent::ReplicaLinkRequested(name_hash, [local_shard, remote_shard]) => {
                return self.request_replica_link(name_hash, local_shard, remote_shard);
            }
            LinkEvent::Ended { .. } => self.replica_links.remove(number),
            _ => {}
        }
        let found = self.remotes.iter_mut().find_map(|(server, remote)| {
            let mut links = remote.links.iter();
            let (slot, entry) = links.find(|(_, entry)| entry.link.number == number)?;
            Some((server.clone(), slot.clone(), entry.link, remote))
        });
        let Some((server, slot, link, remote)) = found else {
            return;
        };
        match event {
            LinkEvent::Rejected { .. } | LinkEvent::ReplicaLinkRequested(..) => {}
            LinkEvent::Ended { was_silent } => {
                remote.links.remove(&slot);
                remote.was_silent |= was_silent;
                if remote.links.is_empty() {
                    // After an orderly close, the server that originally dialled decides whether to
                    // redial.
                    let is_leaving = remote.info.ldm;
                    let is_orderly = !remote.was_silent;
                    self.history.record_departure(remote, now);
                    self.remotes.remove(&server);
                    let should_remove =
                        |origin| is_leaving || is_orderly && origin == TargetOrigin::Inbound;
                    self.dials.remove_learnt(&server, should_remove);
                }
            }
            LinkEvent::Synced => {
                remote
                    .links
                    .entry(slot)
                    .and_modify(|entry| entry.is_synced = true);
            }
            LinkEvent::Info(info) if !info.gateway.is_empty() => {}
            LinkEvent::Info(info) if !info.route_acc_add_reqid.is_empty() => {
                self.handle_pin_request(&server, link, *info);
            }
            LinkEvent::Info(info) if info.server_id == server => {
                remote.info.ldm |= info.ldm;
                remote.info.leafnode_urls = info.leafnode_urls;
                remote.info.gateway_url = info.gateway_url;
                if let Some(shards) = info.trunkline_replica_link {
                    self.handle_replica_request(server, shards, now);
                }
            }
            LinkEvent::Info(info) => {
                if !self.remotes.contains_key(&info.server_id) {
                    self.learn(&info, TargetOrigin::Gossip(info.gossip_mode), now);
                }
            }
        }
        self.schedule_dials(now);
    }

    /// Applies a new configuration. The cluster name is kept.
    pub fn reload(&mut self, mut setup: ClusterSetup, now: MonoTime) {
        let previous = &self.setup.local_info;
        setup.local_info.cluster.clone_from(&previous.cluster);
        setup.local_info.cluster_dynamic = previous.cluster_dynamic;
        setup.local_info.ldm = previous.ldm;
        let has_same_permissions = setup.options.permissions == self.setup.options.permissions;
        let has_same_ports = (
            &setup.local_info.leafnode_urls,
            &setup.local_info.gateway_url,
        ) == (&previous.leafnode_urls, &previous.gateway_url);
        let old_login = self.login();
        let previous = std::mem::replace(&mut self.setup, setup);
        if old_login != self.login() {
            self.dials.set_login(self.login().as_ref(), now);
        }
        self.apply_slot_config(previous.options.pool_size, &previous.pinned);
        self.apply_routes(now);
        if !has_same_permissions || !has_same_ports {
            // On a new `INFO`, each remote announces again the interest that its permissions had
            // excluded.
            self.broadcast_info();
        }
        self.schedule_dials(now);
    }

    /// Tells the remotes to stop directing clients to this server. Existing links stay open.
    pub fn enter_lame_duck(&mut self) {
        self.setup.local_info.ldm = true;
        self.broadcast_info();
    }

    /// Dials newly configured routes, and closes the links of removed ones.
    fn apply_routes(&mut self, now: MonoTime) {
        let routes = &self.setup.options.routes;
        for url in routes {
            self.dials.configure(url, now);
        }
        let removed = self.dials.targets.extract_if(.., |target| {
            target.origin == TargetOrigin::Configured && !routes.contains(&target.url)
        });
        for target in removed.collect::<Vec<_>>() {
            // A URL that differs only in its login is the same route.
            let has_address = |url: &RouteUrl| url.to_string() == target.url.to_string();
            let is_still_configured = self.setup.options.routes.iter().any(has_address);
            let Some(server) = target.server_id.filter(|_| !is_still_configured) else {
                continue;
            };
            let links = self.remotes.get(&server).map(|entry| entry.links.values());
            let was_dialled = |entry: &EstablishedLink| entry.dial == Some(target.id);
            if links.into_iter().flatten().any(was_dialled) && !self.dials.is_configured(&server) {
                self.close_remote(&server, LinkCloseReason::Removed);
                self.dials.remove_learnt(&server, |_| true);
            }
        }
    }

    /// Sends this server's `INFO` on all links.
    fn broadcast_info(&mut self) {
        let line = self.local_info().line();
        let links = self.remotes.values().flat_map(|entry| entry.links.values());
        let commands =
            links.map(|entry| Effect::Command(entry.link, LinkCommand::Send(line.clone())));
        self.effects.extend(commands);
    }

    /// Closes all links of a remote.
    fn close_remote(&mut self, server: &str, reason: LinkCloseReason) {
        let remote = self.remotes.remove(server);
        for entry in remote
            .into_iter()
            .flat_map(|entry| entry.links.into_values())
        {
            self.push_command(entry.link, LinkCommand::Close(reason));
        }
    }

    fn connectivity_of(&self, server: &str) -> Connectivity {
        connectivity(self.remotes.get(server))
    }

    fn schedule_dials(&mut self, now: MonoTime) {
        let remotes = &self.remotes;
        self.dials
            .schedule(|server| connectivity(remotes.get(server)), now);
        self.check_gateway_mismatch();
    }

    /// Logs a warning if some servers of the cluster have a gateway and others do not. Logs only
    /// once while that lasts.
    fn check_gateway_mismatch(&mut self) {
        let lacks_gateway = |info: &RouteInfo| info.gateway_url.is_empty();
        let local = &self.setup.local_info;
        let mut infos = self.remotes.values().map(|candidate| &candidate.info);
        let mismatched = infos.find(|candidate| lacks_gateway(candidate) != lacks_gateway(local));
        let was_warned = std::mem::replace(&mut self.warned_about_gateways, mismatched.is_some());
        if let Some(mismatched) = mismatched.filter(|_| !was_warned) {
            let (with_gateway, without_gateway) = if lacks_gateway(local) {
                (mismatched, local)
            } else {
                (local, mismatched)
            };
            let text = format!(
                "Server {:.100?} has a gateway block, and {:.100?} of the same cluster has none, so \
                 its clients exchange no messages with other clusters. Give all servers the block",
                with_gateway.server_name, without_gateway.server_name
            );
            self.log(Level::Warn, text);
        }
    }

    fn push_command(&mut self, link: Link, command: LinkCommand) {
        self.effects.push(Effect::Command(link, command));
    }

    fn log(&mut self, level: Level, text: String) {
        self.effects.push(Effect::Log(Record::new(level, text)));
    }
}

impl Remote {
    fn missing_slots(&self) -> impl Iterator<Item = &RouteSlot> {
        let slots = self.slots.iter();
        slots.filter(|slot| !self.links.contains_key(slot))
    }
}

fn connectivity(remote: Option<&Remote>) -> Connectivity {
    match remote {
        None => Connectivity::None,
        Some(remote) if remote.missing_slots().next().is_some() => Connectivity::Partial,
        Some(_) => Connectivity::Full,
    }
}
