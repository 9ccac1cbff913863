//! Diagnostics for a cluster whose routes are incomplete: departed servers, failing routes, and
//! duplicate server names. *Control path*, for monitoring.

use super::{Membership, Refusal, Remote};
use crate::links::dials::{DialFailure, Target};
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use trunkline_base::clock::Now;
use trunkline_configuration::config::host_port;
use trunkline_protocols::protocol::route::greeting::RouteInfo;

/// Maximum number of departed servers to remember, and likewise of servers with this server's name.
const REMEMBERED_MAX: usize = 64;
/// Maximum length of a failure reason, which may have been written by another server.
const REASON_CHARS_MAX: usize = 400;

/// A server whose last link has closed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Departure {
    pub name: String,
    pub id: String,
    /// Its route address, as `host:port`.
    address: String,
    pub at: Now,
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
    pub is_refused: bool,
    /// Whether the server at that address has the same name as this one.
    pub is_namesake: bool,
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
    pub met_at: Option<Now>,
}

/// History that cannot be derived from the current links.
#[derive(Debug, Default)]
pub(super) struct Causes {
    /// Oldest first.
    pub(super) departures: VecDeque<Departure>,
    /// Other servers with this server's name, by ID, with their address and the time of their last
    /// handshake.
    namesakes: BTreeMap<String, (String, Now)>,
}

impl Causes {
    pub(super) fn record_departure(&mut self, remote: &Remote, now: Now) {
        let info = &remote.info;
        self.departures.retain(|one| one.name != info.server_name);
        if self.departures.len() == REMEMBERED_MAX {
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
    pub(super) fn note_link(&mut self, info: &RouteInfo) {
        self.departures.retain(|one| one.name != info.server_name);
        let port = format!(":{}", info.port);
        self.namesakes
            .retain(|_, (address, _)| !address.ends_with(&port));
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
    /// Handles the `INFO` of an authenticated server that dialled in from `from`.
    ///
    /// # Errors
    /// If it has the same name as this server.
    pub fn introduced(
        &mut self,
        info: &RouteInfo,
        from: SocketAddr,
        now: Now,
    ) -> Result<(), Refusal> {
        let host = from.ip().to_canonical().to_string();
        self.record_if_namesake(info, host_port(&host, info.port), now);
        self.check_name(info)
    }

    pub(super) fn record_if_namesake(&mut self, info: &RouteInfo, address: String, now: Now) {
        if self.check_name(info).is_ok() {
            return;
        }
        let namesakes = &mut self.causes.namesakes;
        // Replace any entry with this address, because the other server gets a new ID on every
        // restart.
        namesakes.retain(|_, (known, _)| *known != address);
        if namesakes.len() == REMEMBERED_MAX {
            namesakes.pop_first();
        }
        namesakes.insert(info.server_id.clone(), (address, now));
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
        let of_others = by_name.into_iter().map(|(name, addresses)| DuplicateName {
            name: name.to_owned(),
            addresses,
            met_at: None,
        });
        let namesakes = self.causes.namesakes.values();
        let own = namesakes.map(|(address, at)| DuplicateName {
            name: self.setup.own.server_name.clone(),
            addresses: vec![address.clone()],
            met_at: Some(*at),
        });
        of_others.chain(own).collect()
    }

    pub(super) fn fault_of(&self, target: &Target) -> RouteFailure {
        let (reason, is_refused) = match &target.last_failure {
            Some(DialFailure::Refused(why)) => (&**why, true),
            Some(DialFailure::Broken(why)) => (&**why, false),
            _ => ("", false),
        };
        let address = target.url.to_string();
        let mut departures = self.causes.departures.iter();
        let departure = departures.rfind(|one| target.is_for(&one.id) || one.address == address);
        let visible = reason.chars().filter(|letter| !letter.is_control());
        RouteFailure {
            reason: visible.take(REASON_CHARS_MAX).collect(),
            is_refused,
            is_namesake: is_refused && self.causes.namesakes.keys().any(|id| target.is_for(id)),
            departed: departure.map(|one| one.name.clone()),
            address,
        }
    }
}
