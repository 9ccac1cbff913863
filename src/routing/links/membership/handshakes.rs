//! Route handshakes: decides whether another server gets a link (one route connection), and
//! registers the link. Each link fills a *slot*: a position in the route pool, or a pinned account.
//! *Control path.*

use super::{Effect, Established, Membership, REMOTES_MAX, REPLACEABLE_AFTER, Remote};
use crate::auth::ServerCredentials;
use crate::links::dials::{DialFailure, DialId, Origin, Presence, State};
use crate::links::link::{
    EdgeInfo, Link, LinkCloseReason, LinkCommand, LinkInfo, RouteSlot, Share,
};
use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_base::go_text::go_quote;
use trunkline_base::log::Level;
use trunkline_configuration::config::cluster::{Compression, POOL_SIZE_MAX};
use trunkline_configuration::config::host_port;
use trunkline_protocols::protocol::route::greeting::{ROUTE_PROTOCOL, RouteInfo};

/// What was learnt about another server in a handshake.
#[derive(Clone, Debug)]
pub struct Introduction {
    pub info: RouteInfo,
    pub address: SocketAddr,
    pub compression: Compression,
    pub round_trip: Duration,
    pub credentials: ServerCredentials,
}

/// Why a link is rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The slot already has a link, or the other server is this one.
    Duplicate,
    DuplicateName(String),
    ClusterName {
        theirs: String,
        ours: String,
    },
    /// A protocol violation. The text is also sent to the other server.
    Violation(String),
}

impl Membership {
    /// Validates the first `INFO` of a dialled server.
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
        let address = target.url.to_string();
        self.record_if_namesake(info, address, now);
        if self.presence_of(&info.server_id) == Presence::All {
            return Err(DialFailure::NotNeeded);
        }
        // If the other server's cluster name is generated and loses to this server's, it adopts
        // this server's name when it reads `CONNECT`.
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

    /// Chooses the slot for a dial. Returns the `INFO` that requests it.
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

    /// Registers an outbound link after the dialled server accepted the slot request.
    ///
    /// # Errors
    /// If that server's own dial took the slot in the meantime.
    pub fn dialled(
        &mut self,
        dial: DialId,
        met: Introduction,
        now: Now,
    ) -> Result<LinkInfo, DialFailure> {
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

    /// Reconciles another server's cluster name with this one's. A generated name yields to a
    /// configured one, and to a generated one that sorts later.
    ///
    /// # Errors
    /// If the names differ, and this server keeps its own.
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
            let theirs = theirs.to_owned();
            let ours = own.cluster.clone();
            return Err(Refusal::ClusterName { theirs, ours });
        }
        own.cluster = theirs.to_owned();
        own.cluster_dynamic = is_dynamic;
        self.log(Level::Info, format!("Cluster name updated to {theirs}"));
        // The remotes learn the name when they are dialled again.
        for server in self.remotes.keys().cloned().collect::<Vec<_>>() {
            self.dismiss(&server, LinkCloseReason::Renamed);
        }
        self.plan(now);
        Ok(())
    }

    /// Handles a slot request from a server that dialled in.
    ///
    /// # Errors
    /// If the request is rejected.
    pub fn accepted(&mut self, met: Introduction, now: Now) -> Result<LinkInfo, Refusal> {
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
        // Both servers are requesting this slot at once. Between two Trunkline servers, the dial of
        // the lower ID wins. Against nats-server, this server's dial gives way.
        if let Some(crossing) = self.dials.asking_for(&info.server_id, &slot) {
            if !info.trunkline.is_empty() && self.setup.own.server_id < info.server_id {
                return Err(Refusal::Duplicate);
            }
            crossing.state = State::Dialling(None);
        }
        Ok(self.register(met, slot, Origin::Accepted, None, now))
    }

    /// Checks that the other server does not have this server's name.
    /// # Errors
    /// If another server has the same name as this one.
    pub fn check_name(&self, info: &RouteInfo) -> Result<(), Refusal> {
        let own = &self.setup.own;
        if info.server_name == own.server_name && info.server_id != own.server_id {
            Err(Refusal::DuplicateName(info.server_name.clone()))
        } else {
            Ok(())
        }
    }

    /// The checks that apply to both inbound and outbound links.
    pub(super) fn check(&self, info: &RouteInfo) -> Result<(), Refusal> {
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
    ) -> LinkInfo {
        let mut info = met.info;
        if info.ip.is_empty() {
            let host = met.address.ip().to_canonical().to_string();
            info.ip = format!("nats-route://{}/", host_port(&host, info.port));
        }
        let slots = self.slots_for(&info);
        self.causes.note_link(&info);
        self.links_made += 1;
        let link = Link::numbered(self.links_made);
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
        // Gossip once for each pinned account, and once for the whole pool.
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
            self.order(old.link, LinkCommand::Close(LinkCloseReason::Replaced));
        }
        if origin == Origin::Accepted {
            self.learn(&info, origin, now);
        }
        if is_news {
            self.gossip(&info, &slot, origin);
        }
        self.plan(now);
        LinkInfo {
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
}

impl Introduction {
    /// Builds the properties of a leaf node or gateway link. The result defaults to an inbound link
    /// for all accounts.
    pub(in crate::links) fn into_edge(self, link: Link, edge: EdgeInfo) -> LinkInfo {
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
