//! One server's view of the servers in its cluster. The view is immutable: each change creates a
//! new value.

use super::PeerLiveness;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;
use trunkline_base::clock::{MonoTime, WallClock};
use trunkline_base::fnv::fnv_1a_64;

/// A hash of a server's name. A new machine with an old name is the same peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Peer(pub u64);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Peers {
    /// The random id assigned to the cluster when it was founded.
    pub cluster: u64,
    /// This server's cluster name. In a super-cluster, other servers may have different ones.
    pub cluster_name: String,
    pub system_account: String,
    pub me: Peer,
    /// Includes this server.
    pub servers: BTreeMap<Peer, PeerInfo>,
    /// A server that is silent for this long is considered down.
    pub peer_timeout: Duration,
    /// `on_lost_majority: continue`: a stream continues from the best surviving copy.
    pub continues_without_majority: bool,
    /// The wall-clock time that most servers agree on. `None` until the clocks have been compared.
    pub clock: Option<WallClock>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerInfo {
    pub name: String,
    /// The server's cluster within a super-cluster. Empty if unknown.
    pub cluster_name: String,
    pub tags: Vec<String>,
    /// The boot id, which changes on every restart.
    pub boot: u64,
    /// Whether it and this server can reach each other in both directions.
    pub is_up: bool,
    /// The server has been down for [`crate::ABSENT_WAIT`], and no other server came up in that
    /// time. Groups therefore no longer wait for it.
    pub is_overdue: bool,
    /// The server is in lame duck mode, its disk is full, or its store is much fuller than most.
    pub is_leaving: bool,
    pub liveness: PeerLiveness,
}

/// Lower bound for `Peers::stall_timeout`. A follower must be able to miss a few heartbeats,
/// however short the peer timeout is.
const STALL_TIMEOUT_MIN: Duration = Duration::from_millis(1500);

impl Peer {
    pub fn named(name: &str) -> Peer {
        Peer(fnv_1a_64(name.as_bytes()))
    }
}

/// Formats as eight characters, like nats-server's peer ids.
impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&data_encoding::BASE32_NOPAD.encode(&self.0.to_le_bytes()[..5]))
    }
}

impl Peers {
    pub fn is_up(&self, peer: Peer) -> bool {
        peer == self.me || self.server_is(peer, |server| server.is_up)
    }

    pub fn is_overdue(&self, peer: Peer) -> bool {
        self.server_is(peer, |server| server.is_overdue)
    }

    /// Whether a server is up and not leaving.
    pub fn can_lead(&self, peer: Peer) -> bool {
        self.is_up(peer) && !self.server_is(peer, |server| server.is_leaving)
    }

    /// Whether the server is known, and satisfies `predicate`.
    pub(super) fn server_is(&self, peer: Peer, predicate: impl Fn(&PeerInfo) -> bool) -> bool {
        self.servers.get(&peer).is_some_and(predicate)
    }

    /// How long a member on a live server may be silent, or a disk may be stalled.
    pub fn stall_timeout(&self) -> Duration {
        self.peer_timeout.max(STALL_TIMEOUT_MIN)
    }

    /// [`PeerLiveness::is_late`] of another server.
    pub fn is_late(&self, peer: Peer, now: MonoTime) -> bool {
        peer != self.me && self.server_is(peer, |server| server.liveness.is_late(now))
    }

    /// [`PeerLiveness::is_slow`] of another server.
    pub fn is_slow(&self, peer: Peer, now: MonoTime) -> bool {
        peer != self.me && self.server_is(peer, |server| server.liveness.is_slow(now))
    }

    pub(super) fn is_up_but_slow(&self, peer: Peer, now: MonoTime) -> bool {
        self.is_up(peer) && self.is_slow(peer, now)
    }

    /// Whether another server is up, not leaving, and not [stalled](PeerLiveness::is_stalled).
    pub fn is_working(&self, peer: Peer, now: MonoTime) -> bool {
        self.server_is(peer, |server| {
            server.is_up && !server.is_leaving && !server.liveness.is_stalled(now)
        })
    }

    pub fn name(&self, peer: Peer) -> String {
        let server = self.servers.get(&peer);
        server.map_or_else(|| peer.to_string(), |server| server.name.clone())
    }

    /// Formats server names for use in a sentence, as in `the servers "n1" and "n2"`.
    pub fn format_names(&self, peers: &[Peer]) -> String {
        let names: Vec<String> = peers
            .iter()
            .map(|peer| format!("{:?}", self.name(*peer)))
            .collect();
        match &names[..] {
            [] => "no server".to_owned(),
            [name] => format!("server {name}"),
            [others @ .., last] => format!("the servers {} and {last}", others.join(", ")),
        }
    }

    /// The name of the cluster that `peers` are in. Prefers what live servers report.
    pub fn cluster_of(&self, peers: &[Peer]) -> &str {
        let servers = peers.iter().filter_map(|peer| self.servers.get(peer));
        let named = servers.filter(|server| !server.cluster_name.is_empty());
        // `false` sorts first, so a server that is up wins.
        let best = named.min_by_key(|server| !server.is_up);
        best.map_or(&self.cluster_name, |server| &server.cluster_name)
    }

    /// The distinct names of all clusters, starting with the cluster of `peers`.
    pub fn clusters_from(&self, peers: &[Peer]) -> Vec<&str> {
        let first = self.cluster_of(peers);
        let all = self.servers.values().map(|server| &server.cluster_name[..]);
        let others: BTreeSet<&str> = all
            .filter(|&name| !name.is_empty() && name != first)
            .collect();
        std::iter::once(first).chain(others).collect()
    }

    /// The server with this name or peer id.
    pub fn find(&self, text: &str) -> Option<Peer> {
        let mut all = self.servers.iter();
        let found = all.find(|(peer, server)| server.name == text || peer.to_string() == text);
        found.map(|(peer, _)| *peer)
    }
}

impl PeerInfo {
    /// Whether the server has this tag, ignoring case.
    pub fn has_tag(&self, tag: &str) -> bool {
        self.tags.iter().any(|own| own.eq_ignore_ascii_case(tag))
    }
}
