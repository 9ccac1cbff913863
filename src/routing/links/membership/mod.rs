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
pub(super) mod logins;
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
use trunkline_configuration::config::cluster::{Cluster, Compression};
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

impl Effect {
    pub(super) fn send(link: Link, lines: Vec<u8>) -> Effect {
        Effect::Command(link, LinkCommand::Send(lines))
    }

    pub(super) fn close(link: Link, reason: LinkCloseReason) -> Effect {
        Effect::Command(link, LinkCommand::Close(reason))
    }

    pub(super) fn log(level: Level, text: String) -> Effect {
        Effect::Log(Record::new(level, text))
    }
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
        self.links().any(|entry| entry.link.number == number)
    }

    /// The links of all routes.
    fn links(&self) -> impl Iterator<Item = &EstablishedLink> {
        self.remotes
            .values()
            .flat_map(|remote| remote.links.values())
    }

    fn remote_infos(&self) -> impl Iterator<Item = &RouteInfo> {
        self.remotes.values().map(|remote| &remote.info)
    }

    /// Sends lines to each remote, on one of its links.
    pub fn send_to_remotes(&mut self, lines: &[u8]) {
        if lines.is_empty() {
            return;
        }
        for link in self.remotes.values().filter_map(Remote::first_link) {
            self.effects.push(Effect::send(link, lines.to_vec()));
        }
    }

    pub fn take_effects(&mut self) -> Vec<Effect> {
        self.close_orphaned_replica_links();
        std::mem::take(&mut self.effects)
    }

    /// When the next dial is due ([`Membership::next_dial`]).
    pub fn deadline(&self) -> Option<MonoTime> {
        if self.setup.local_info.ldm {
            return None;
        }
        self.dials.next_deadline()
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

        // Everything else concerns the links of routes only.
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
                if let Some(entry) = remote.links.get_mut(&slot) {
                    entry.is_synced = true;
                }
            }
            // Gateway gossip is for `Gateways`.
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
            // An `INFO` about a third server is gossip.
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

        let must_send_info = setup.options.permissions != self.setup.options.permissions
            || setup.local_info.leafnode_urls != previous.leafnode_urls
            || setup.local_info.gateway_url != previous.gateway_url;
        let old_login = self.login();
        let previous = std::mem::replace(&mut self.setup, setup);

        if old_login != self.login() {
            self.dials.set_login(self.login().as_ref(), now);
        }
        self.apply_slot_config(previous.options.pool_size, &previous.pinned);
        self.apply_routes(now);
        if must_send_info {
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

        let targets = &mut self.dials.targets;
        let removed = targets.extract_if(.., |target| {
            target.is_configured() && !routes.contains(&target.url)
        });
        for target in removed.collect::<Vec<_>>() {
            let Some(server) = target.server_id else {
                continue;
            };

            // A URL that differs only in its login is the same route.
            let mut routes = self.setup.options.routes.iter();
            let is_still_configured = routes.any(|url| url.to_string() == target.url.to_string())
                || self.dials.is_configured(&server);
            let was_dialled = self.remotes.get(&server).is_some_and(|remote| {
                remote
                    .links
                    .values()
                    .any(|link| link.dial == Some(target.id))
            });
            if was_dialled && !is_still_configured {
                self.close_remote(&server, LinkCloseReason::Removed);
                self.dials.remove_learnt(&server, |_| true);
            }
        }
    }

    /// Sends this server's `INFO` on all links.
    fn broadcast_info(&mut self) {
        let line = self.local_info().line();
        let effects = self
            .links()
            .map(|entry| Effect::send(entry.link, line.clone()));
        self.effects.append(&mut effects.collect());
    }

    /// Closes all links of a remote.
    fn close_remote(&mut self, server: &str, reason: LinkCloseReason) {
        if let Some(remote) = self.remotes.remove(server) {
            for entry in remote.links.values() {
                self.effects.push(Effect::close(entry.link, reason));
            }
        }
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
        let local = &self.setup.local_info;
        let lacks_gateway = local.gateway_url.is_empty();
        let mismatched = self
            .remote_infos()
            .find(|info| info.gateway_url.is_empty() != lacks_gateway);
        let has_mismatch = mismatched.is_some();

        if !self.warned_about_gateways
            && let Some(mismatched) = mismatched
        {
            let (with_gateway, without_gateway) = if lacks_gateway {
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
        self.warned_about_gateways = has_mismatch;
    }

    fn log(&mut self, level: Level, text: String) {
        self.effects.push(Effect::log(level, text));
    }
}

impl Remote {
    /// The link for lines that the remote needs only once.
    fn first_link(&self) -> Option<Link> {
        Some(self.links.values().next()?.link)
    }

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
