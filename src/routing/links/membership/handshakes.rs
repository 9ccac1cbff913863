//! Route handshakes: decides whether another server gets a link (one route connection), and
//! registers the link. Each link fills a *slot*: a position in the route pool, or a pinned account.
//! *Control path.*

use super::{
    Effect, EstablishedLink, Membership, REMOTES_MAX, REPLACE_MIN_AGE, Remote, connectivity,
};
use crate::auth::ServerCredentials;
use crate::links::dials::{Connectivity, DialFailure, DialId, State, TargetOrigin};
use crate::links::link::{AccountShare, EdgeInfo, Link, LinkCloseReason, LinkInfo, RouteSlot};
use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::go_text::go_quote;
use trunkline_base::log::Level;
use trunkline_configuration::config::cluster::{Compression, POOL_SIZE_MAX};
use trunkline_configuration::config::host_port;
use trunkline_protocols::protocol::route::greeting::{ROUTE_PROTOCOL, RouteInfo};

/// What was learnt about another server in a handshake.
#[derive(Clone, Debug)]
pub struct Handshake {
    pub info: RouteInfo,
    pub address: SocketAddr,
    pub compression: Compression,
    pub round_trip: Duration,
    pub credentials: ServerCredentials,
}

/// Why a link is rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// The slot already has a link, or the other server is this one.
    Duplicate,
    DuplicateName(String),
    ClusterName {
        remote_name: String,
        local_name: String,
    },
    /// A protocol violation. The text is also sent to the other server.
    Violation(String),
}

impl Membership {
    /// Validates the first `INFO` of a dialled server.
    ///
    /// # Errors
    /// If this server should not log in there.
    pub fn handle_first_info(
        &mut self,
        dial: DialId,
        info: &RouteInfo,
        now: MonoTime,
    ) -> Result<(), DialFailure> {
        let target = self.dials.get_mut(dial).ok_or(DialFailure::NotNeeded)?;
        if info.server_id == self.setup.local_info.server_id {
            return Err(DialFailure::SelfConnect);
        }
        if !target.is_configured() && !target.is_for(&info.server_id) {
            return Err(DialFailure::WrongServer);
        }

        target.server_id = Some(info.server_id.clone());
        let address = target.url.to_string();
        self.record_name_clash(info, address, now);
        if connectivity(self.remotes.get(&info.server_id)) == Connectivity::Full {
            return Err(DialFailure::NotNeeded);
        }

        // If the other server's cluster name yields, that server adopts this one's when it reads
        // `CONNECT`.
        let local = &self.setup.local_info;
        if !yields_cluster_name(info, &local.cluster, local.cluster_dynamic) {
            self.reconcile_cluster_name(&info.cluster, info.cluster_dynamic, now)?;
        }

        self.validate_peer(info)?;
        self.update_pool_size(info);
        Ok(())
    }

    /// Chooses the slot for a dial. Returns the `INFO` that requests it.
    ///
    /// # Errors
    /// If no slot is free.
    pub fn request_slot(
        &mut self,
        dial: DialId,
        info: &RouteInfo,
    ) -> Result<RouteInfo, DialFailure> {
        let server = &info.server_id;
        let missing = match self.remotes.get(server) {
            Some(remote) => remote.missing_slots().cloned().collect(),
            None => self.slots_for(info),
        };
        let slot = missing
            .into_iter()
            .find(|slot| self.dials.find_requesting(server, slot).is_none())
            .ok_or(DialFailure::NotNeeded)?;

        let mut request = self.local_info();
        match &slot {
            RouteSlot::Pooled(index) => request.route_pool_idx = i64::from(*index),
            RouteSlot::Pinned(account) => request.route_account.clone_from(account),
        }

        let target = self.dials.get_mut(dial).ok_or(DialFailure::NotNeeded)?;
        target.state = State::Dialling(Some(slot));
        if let TargetOrigin::Gossip(mode) = target.origin {
            request.gossip_mode = mode;
        }
        Ok(request)
    }

    /// Registers an outbound link after the dialled server accepted the slot request.
    ///
    /// # Errors
    /// If that server's own dial took the slot in the meantime.
    pub fn handle_dialled(
        &mut self,
        dial: DialId,
        handshake: Handshake,
        now: MonoTime,
    ) -> Result<LinkInfo, DialFailure> {
        let target = self.dials.get_mut(dial).ok_or(DialFailure::NotNeeded)?;
        let State::Dialling(Some(slot)) = target.state.clone() else {
            return Err(DialFailure::NotNeeded);
        };

        let origin = target.origin;
        self.dials.record_success(dial, handshake.address, now);
        self.update_pool_size(&handshake.info);
        Ok(self.register(handshake, slot, origin, Some(dial), now))
    }

    pub fn handle_dial_failure(&mut self, dial: DialId, failure: &DialFailure, now: MonoTime) {
        let log_record = self
            .dials
            .record_failure(dial, failure, &self.setup.options, now);
        self.effects.extend(log_record.map(Effect::Log));
        self.schedule_dials(now);
    }

    /// Reconciles another server's cluster name with this one's.
    ///
    /// # Errors
    /// If the names differ, and this server keeps its own.
    pub fn reconcile_cluster_name(
        &mut self,
        remote_name: &str,
        is_dynamic: bool,
        now: MonoTime,
    ) -> Result<(), Rejection> {
        let local = &mut self.setup.local_info;
        if remote_name == local.cluster {
            return Ok(());
        }
        if remote_name.is_empty() || !yields_cluster_name(local, remote_name, is_dynamic) {
            return Err(Rejection::ClusterName {
                remote_name: remote_name.to_owned(),
                local_name: local.cluster.clone(),
            });
        }

        local.cluster = remote_name.to_owned();
        local.cluster_dynamic = is_dynamic;
        let text = format!("Cluster name updated to {remote_name}");
        self.log(Level::Info, text);

        // The remotes learn the name when they are dialled again.
        for server in self.remotes.keys().cloned().collect::<Vec<_>>() {
            self.close_remote(&server, LinkCloseReason::Renamed);
        }
        self.schedule_dials(now);
        Ok(())
    }

    /// Handles a slot request from a server that dialled in.
    ///
    /// # Errors
    /// If the request is rejected.
    pub fn handle_inbound(
        &mut self,
        handshake: Handshake,
        now: MonoTime,
    ) -> Result<LinkInfo, Rejection> {
        let info = &handshake.info;
        if info.server_id == self.setup.local_info.server_id || self.setup.local_info.ldm {
            return Err(Rejection::Duplicate);
        }
        self.validate_peer(info)?;
        let slot = self.requested_slot(info)?;
        self.update_pool_size(info);

        let remote = self.remotes.get(&info.server_id);
        let existing = remote.and_then(|remote| remote.links.get(&slot));
        if existing.is_some_and(|old| now.since(old.since) < REPLACE_MIN_AGE) {
            return Err(Rejection::Duplicate);
        }

        // Both servers are requesting this slot at once. Between two Trunkline servers, the dial of
        // the lower ID wins. Against nats-server, this server's dial gives way.
        if let Some(crossing_dial) = self.dials.find_requesting(&info.server_id, &slot) {
            if !info.trunkline.is_empty() && self.setup.local_info.server_id < info.server_id {
                return Err(Rejection::Duplicate);
            }
            crossing_dial.state = State::Dialling(None);
        }

        Ok(self.register(handshake, slot, TargetOrigin::Inbound, None, now))
    }

    /// Checks that the other server does not have this server's name.
    ///
    /// # Errors
    /// If another server has the same name as this one.
    pub fn check_name(&self, info: &RouteInfo) -> Result<(), Rejection> {
        let local = &self.setup.local_info;
        if info.server_name == local.server_name && info.server_id != local.server_id {
            return Err(Rejection::DuplicateName(info.server_name.clone()));
        }
        Ok(())
    }

    /// The checks that apply to both inbound and outbound links.
    pub(super) fn validate_peer(&self, info: &RouteInfo) -> Result<(), Rejection> {
        let violation = |text: &str| Err(Rejection::Violation(text.to_owned()));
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

    /// Adds a link to its remote, which replaces any link in the same slot.
    fn register(
        &mut self,
        mut handshake: Handshake,
        slot: RouteSlot,
        origin: TargetOrigin,
        dial: Option<DialId>,
        now: MonoTime,
    ) -> LinkInfo {
        let info = &mut handshake.info;
        if info.ip.is_empty() {
            let host = handshake.address.ip().to_canonical().to_string();
            info.ip = format!("nats-route://{}/", host_port(&host, info.port));
        }
        self.history.record_link(info);

        let slots = self.slots_for(info);
        let entry = self.remotes.entry(info.server_id.clone());
        let remote = entry.or_insert_with(|| Remote {
            info: info.clone(),
            slots,
            pinned: Arc::clone(&self.pins.all),
            links: BTreeMap::new(),
            was_silent: false,
            has_failed_replica_dial: false,
        });

        // Gossip once for each pinned account, and once for the whole pool.
        let is_pooled = |slot: &RouteSlot| matches!(slot, RouteSlot::Pooled(_));
        let should_gossip = !is_pooled(&slot) || !remote.links.keys().any(is_pooled);

        self.link_counter += 1;
        let link = Link::with_number(self.link_counter);
        let established = EstablishedLink {
            link,
            since: now,
            dial,
            address: handshake.address,
            compression: handshake.compression,
            is_synced: false,
            credentials: std::mem::take(&mut handshake.credentials),
        };
        if let Some(old) = remote.links.insert(slot.clone(), established) {
            self.effects
                .push(Effect::close(old.link, LinkCloseReason::Replaced));
        }

        if origin == TargetOrigin::Inbound {
            self.learn(info, origin, now);
        }
        if should_gossip {
            self.gossip(info, &slot, origin);
        }
        self.schedule_dials(now);

        LinkInfo {
            share: self.share_of(slot, info),
            has_headers: info.headers && self.setup.local_info.headers,
            is_dialled: dial.is_some(),
            is_configured: self.dials.is_configured(&info.server_id),
            import: info.import.take(),
            export: info.export.take(),
            ..handshake.into_link_info(link, None)
        }
    }
}

/// Whether `server` gives up its cluster name for another server's. A generated (*dynamic*) name
/// yields to a configured one, and to a generated one that sorts later.
fn yields_cluster_name(server: &RouteInfo, other_name: &str, is_other_dynamic: bool) -> bool {
    server.cluster_dynamic && (!is_other_dynamic || server.cluster.as_str() < other_name)
}

impl Handshake {
    /// Builds the properties of a leaf node or gateway link. The result defaults to an inbound link
    /// for all accounts.
    pub(in crate::links) fn into_edge(self, link: Link, edge: EdgeInfo) -> LinkInfo {
        self.into_link_info(link, Some(Box::new(edge)))
    }

    fn into_link_info(self, link: Link, edge: Option<Box<EdgeInfo>>) -> LinkInfo {
        let info = self.info;
        let is_trunkline = !info.trunkline.is_empty();
        LinkInfo {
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
            share: AccountShare::all_accounts(),
            has_headers: info.headers,
            has_traces: info.proto >= ROUTE_PROTOCOL,
            is_dialled: false,
            is_configured: false,
            compression: self.compression,
            round_trip: self.round_trip,
            import: None,
            export: None,
            edge,
        }
    }
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Rejection::Duplicate => f.write_str("Duplicate Route"),
            Rejection::DuplicateName(name) => {
                write!(f, "Remote server has a duplicate name: {}", go_quote(name))
            }
            Rejection::ClusterName {
                remote_name,
                local_name,
            } => write!(
                f,
                "Rejecting connection, cluster name {} does not match {}",
                go_quote(remote_name),
                go_quote(local_name)
            ),
            Rejection::Violation(text) => f.write_str(text),
        }
    }
}

impl From<Rejection> for DialFailure {
    fn from(rejection: Rejection) -> DialFailure {
        match rejection {
            Rejection::Duplicate => DialFailure::NotNeeded,
            other => DialFailure::Rejected(other.to_string()),
        }
    }
}
