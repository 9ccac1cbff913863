//! Diagnostics for a cluster whose routes are incomplete: departed servers, failing routes, and
//! duplicate server names. *Control path*, for monitoring.

use super::{Membership, Rejection, Remote};
use crate::links::dials::{DialFailure, Target};
use crate::links::retries::printable_reason;
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use trunkline_base::clock::MonoTime;
use trunkline_configuration::config::host_port;
use trunkline_protocols::protocol::route::greeting::RouteInfo;

/// Maximum number of departed servers to remember, and likewise of servers with this server's name.
const HISTORY_MAX: usize = 64;

/// A server whose last link has closed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Departure {
    pub name: String,
    pub id: String,
    /// Its route address, as `host:port`.
    address: String,
    pub at: MonoTime,
    pub reason: &'static str,
}

/// A configured route that reaches no server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RouteFailure {
    /// As `host:port`.
    pub address: String,
    /// Why the last dial failed.
    pub reason: String,
    /// Whether a server responded, but one side rejected the other.
    pub is_rejected: bool,
    /// Whether the server at that address has the same name as this one.
    pub is_duplicate_name: bool,
    /// The name of the departed server that was at that address.
    pub departed: Option<String>,
}

/// A name that is used by several servers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DuplicateName {
    pub name: String,
    /// Their route addresses, excluding this server's.
    pub addresses: Vec<String>,
    /// For this server's own name, the time of the last handshake that revealed the duplicate. Such
    /// a server gets no link, so nothing signals when it is gone.
    pub last_seen_at: Option<MonoTime>,
}

/// History that cannot be derived from the current links.
#[derive(Debug, Default)]
pub(super) struct MeshHistory {
    /// Oldest first.
    pub(super) departures: VecDeque<Departure>,
    /// Other servers with this server's name, by ID.
    name_clashes: BTreeMap<String, NameClash>,
}

#[derive(Debug)]
struct NameClash {
    /// The other server's route address, as `host:port`.
    address: String,
    /// The time of its last handshake.
    at: MonoTime,
}

impl MeshHistory {
    pub(super) fn record_departure(&mut self, remote: &Remote, now: MonoTime) {
        let info = &remote.info;
        self.departures
            .retain(|entry| entry.name != info.server_name);
        if self.departures.len() == HISTORY_MAX {
            self.departures.pop_front();
        }

        self.departures.push_back(Departure {
            name: info.server_name.clone(),
            id: info.server_id.clone(),
            address: address_of(info),
            at: now,
            // `ldm` is set if the server announced lame duck mode.
            reason: match (info.ldm, remote.was_silent) {
                (true, _) => "it has shut down in lame duck mode",
                (_, true) => "it has stopped responding",
                _ => "its routes were closed",
            },
        });
    }

    /// Clears the history of a server that got a link. That includes name clashes on its port,
    /// because it may have had this server's name until it was renamed.
    pub(super) fn record_link(&mut self, info: &RouteInfo) {
        self.departures
            .retain(|entry| entry.name != info.server_name);
        let port = format!(":{}", info.port);
        self.name_clashes
            .retain(|_, clash| !clash.address.ends_with(&port));
    }
}

fn address_of(info: &RouteInfo) -> String {
    let address = info
        .ip
        .rsplit_once("//")
        .map_or(&*info.ip, |(_, rest)| rest);
    address.trim_end_matches('/').to_owned()
}

impl Membership {
    /// Handles the `INFO` of an authenticated server that dialled in from `peer_address`.
    ///
    /// # Errors
    /// If it has the same name as this server.
    pub fn handle_inbound_info(
        &mut self,
        info: &RouteInfo,
        peer_address: SocketAddr,
        now: MonoTime,
    ) -> Result<(), Rejection> {
        let host = peer_address.ip().to_canonical().to_string();
        self.record_name_clash(info, host_port(&host, info.port), now);
        self.check_name(info)
    }

    pub(super) fn record_name_clash(&mut self, info: &RouteInfo, address: String, now: MonoTime) {
        if self.check_name(info).is_ok() {
            return;
        }

        let name_clashes = &mut self.history.name_clashes;
        // Replace any entry with this address, because the other server gets a new ID on every
        // restart.
        name_clashes.retain(|_, clash| clash.address != address);
        if name_clashes.len() == HISTORY_MAX {
            name_clashes.pop_first();
        }
        name_clashes.insert(info.server_id.clone(), NameClash { address, at: now });
    }

    pub(super) fn duplicate_names(&self) -> Vec<DuplicateName> {
        let mut by_name: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for Remote { info, .. } in self.remotes.values() {
            let addresses = by_name.entry(&info.server_name).or_default();
            // Count each address once, because a restarted server's old links may linger for a
            // while.
            let address = address_of(info);
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        by_name.retain(|_, addresses| addresses.len() > 1);

        let remote_duplicates = by_name.into_iter().map(|(name, addresses)| DuplicateName {
            name: name.to_owned(),
            addresses,
            last_seen_at: None,
        });
        let name_clashes = self.history.name_clashes.values();
        let local_duplicates = name_clashes.map(|clash| DuplicateName {
            name: self.setup.local_info.server_name.clone(),
            addresses: vec![clash.address.clone()],
            last_seen_at: Some(clash.at),
        });
        remote_duplicates.chain(local_duplicates).collect()
    }

    pub(super) fn route_failure(&self, target: &Target) -> RouteFailure {
        let (reason, is_rejected) = match &target.last_failure {
            Some(DialFailure::Rejected(text)) => (&**text, true),
            Some(DialFailure::Failed(text)) => (&**text, false),
            _ => ("", false),
        };

        let address = target.url.to_string();
        let mut departures = self.history.departures.iter();
        let departure =
            departures.rfind(|entry| target.is_for(&entry.id) || entry.address == address);

        RouteFailure {
            reason: printable_reason(reason),
            is_rejected,
            is_duplicate_name: is_rejected
                && self.history.name_clashes.keys().any(|id| target.is_for(id)),
            departed: departure.map(|entry| entry.name.clone()),
            address,
        }
    }
}
