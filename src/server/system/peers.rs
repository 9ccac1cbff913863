//! Tracks the other servers from their events: which ones exist, and how many clients and leaf
//! nodes each has in each account (nats-server `updateRemoteServer`).
//!
//! This includes the servers behind gateways, and leaf nodes with a remote for the system account.
//! All of them are in `active_servers`, and an account's limits on clients and leaf nodes apply to
//! their total. A server that learns that the total is over the limit closes its newest
//! connections. A server stops counting in lame duck mode or when it is cut off, so each side of a
//! partition allows the full limit.
//!
//! Invariants
//! - A server's counts are dropped when it announces its stop, when its last link ends, or when it
//!   has been silent for [`PEER_TIMEOUT`].
//! - Events from a server whose last link has ended are ignored until it has a link again, because
//!   they may have been delayed in a queue.
//! - The numbers of servers and of counts are bounded. Servers with links are tracked even beyond
//!   the limit.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::AccountId;

/// Maximum number of servers tracked without a route. Every leaf node may share the system account.
const SERVERS_MAX: usize = 1 << 15;
const SERVER_ID_BYTES_MAX: usize = 128;
/// Maximum number of tracked pairs of an account and a server. Further pairs are ignored.
const COUNTS_MAX: usize = 1 << 18;
/// How long a server may be silent before it is forgotten, as in nats-server. A server sends its
/// statistics every ten seconds.
const PEER_TIMEOUT: Duration = Duration::from_secs(150);

#[derive(Debug, Default)]
pub(super) struct Peers {
    /// By server id.
    servers: BTreeMap<Rc<str>, Peer>,
    /// The ids of the servers to which this one has a link.
    linked: BTreeSet<String>,
    /// The servers known without a route: in other clusters, or behind leaf nodes.
    indirect: BTreeSet<Rc<str>>,
    /// The counts by account and server id. Servers that have no clients or leaf nodes in the
    /// account are omitted.
    counts: BTreeMap<AccountId, BTreeMap<Rc<str>, Counts>>,
    tracked_pair_count: usize,
    /// Accounts whose counts have changed.
    changed: BTreeSet<AccountId>,
}

/// An account's connections on other servers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Counts {
    pub(super) clients: u32,
    pub(super) leafs: u32,
}

#[derive(Debug)]
struct Peer {
    last_seen_at: MonoTime,
    /// The server's last link has ended. The entry stays so that its delayed events are ignored.
    has_left: bool,
}

impl Peers {
    /// Records an event from a server. Returns whether the server is new.
    pub(super) fn record_event(&mut self, server: &str, now: MonoTime) -> bool {
        if let Some(peer) = self.servers.get_mut(server) {
            if !peer.has_left {
                peer.last_seen_at = now;
            }
            return false;
        }

        let has_capacity = self.servers.len() < SERVERS_MAX && server.len() <= SERVER_ID_BYTES_MAX;
        let is_accepted = has_capacity || self.linked.contains(server);
        if is_accepted {
            self.add(server, now, false);
        }
        is_accepted
    }

    /// Records a server's client count for an account. [`Peers::record_event`] must be called
    /// first.
    pub(super) fn record_counts(&mut self, server: &str, account: AccountId, count: Counts) {
        let entry = self.servers.get_key_value(server);
        let Some((server, _)) = entry.filter(|(_, peer)| !peer.has_left) else {
            return;
        };

        let counts = self.counts.entry(account).or_default();
        self.tracked_pair_count -= usize::from(counts.remove(server).is_some());
        if count != Counts::default() && self.tracked_pair_count < COUNTS_MAX {
            counts.insert(Rc::clone(server), count);
            self.tracked_pair_count += 1;
        }
        if counts.is_empty() {
            self.counts.remove(&account);
        }
        self.changed.insert(account);
    }

    /// Handles a server's announcement that it is stopping. A server with a route is forgotten only
    /// when that route ends.
    pub(super) fn handle_shutdown(&mut self, server: &str) {
        self.forget_clients(server);
        if self.indirect.remove(server) {
            self.servers.remove(server);
        }
    }

    pub(super) fn indirect_count(&self) -> usize {
        self.indirect.len()
    }

    fn forget_clients(&mut self, server: &str) {
        if !self.servers.contains_key(server) {
            return;
        }
        self.counts.retain(|account, counts| {
            if counts.remove(server).is_some() {
                self.tracked_pair_count -= 1;
                self.changed.insert(*account);
            }
            !counts.is_empty()
        });
    }

    /// Forgets an account whose id has been reused for another.
    pub(super) fn forget_account(&mut self, account: AccountId) {
        let counts = self.counts.remove(&account);
        self.tracked_pair_count -= counts.map_or(0, |counts| counts.len());
        self.changed.insert(account);
    }

    /// Updates the set of servers that currently have links.
    pub(super) fn set_linked(&mut self, linked: &BTreeSet<String>, now: MonoTime) {
        let previous = std::mem::replace(&mut self.linked, linked.clone());
        for server in previous.difference(linked) {
            self.forget_clients(server);
            self.servers.remove(server.as_str());
            if self.servers.len() < SERVERS_MAX {
                self.add(server, now, true);
            }
        }

        for server in linked.iter().map(String::as_str) {
            self.indirect.remove(server);
            if self.servers.get(server).is_some_and(|peer| peer.has_left) {
                self.servers.remove(server);
            }
        }
    }

    /// Forgets the servers that have been silent for too long.
    pub(super) fn sweep(&mut self, now: MonoTime) {
        let silent: Vec<_> = self
            .servers
            .iter()
            .filter(|(_, peer)| now.since(peer.last_seen_at) >= PEER_TIMEOUT)
            .map(|(id, _)| Rc::clone(id))
            .collect();
        for server in silent {
            self.forget_clients(&server);
            self.servers.remove(&server);
            self.indirect.remove(&server);
        }
    }

    /// How many servers have clients in an account.
    pub(super) fn server_count_in(&self, account: AccountId) -> usize {
        self.counts.get(&account).map_or(0, BTreeMap::len)
    }

    /// The accounts whose counts have changed, each with its sum over all other servers.
    pub(super) fn take_changed(&mut self) -> Vec<(AccountId, Counts)> {
        let mut sums = Vec::new();
        for account in std::mem::take(&mut self.changed) {
            let mut sum = Counts::default();
            for (_, count) in self.counts.get(&account).into_iter().flatten() {
                sum.clients = sum.clients.saturating_add(count.clients);
                sum.leafs = sum.leafs.saturating_add(count.leafs);
            }
            sums.push((account, sum));
        }
        sums
    }

    fn add(&mut self, server: &str, last_seen_at: MonoTime, has_left: bool) {
        let peer = Peer {
            last_seen_at,
            has_left,
        };
        let server: Rc<str> = server.into();
        if !has_left && !self.linked.contains(&*server) {
            self.indirect.insert(Rc::clone(&server));
        }
        self.servers.insert(server, peer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: AccountId = AccountId(2);

    fn of(clients: u32) -> Counts {
        Counts { clients, leafs: 0 }
    }

    fn with_counts(counts: &[(&str, u32)]) -> Peers {
        let mut peers = Peers::default();
        for (server, clients) in counts {
            peers.record_event(server, MonoTime::ZERO);
            peers.record_counts(server, A, of(*clients));
        }
        peers
    }

    fn only(server: &str) -> BTreeSet<String> {
        BTreeSet::from([server.to_owned()])
    }

    #[test]
    fn the_last_counts_are_summed() {
        let mut peers = with_counts(&[("x", 5), ("y", 1), ("x", 2), ("z", 4), ("z", 0)]);
        assert_eq!(peers.take_changed(), [(A, of(3))]);
        assert_eq!(peers.server_count_in(A), 2);
        peers.record_counts("z", A, of(u32::MAX));
        assert_eq!(peers.take_changed(), [(A, of(u32::MAX))]);
    }

    #[test]
    fn a_silent_server_is_forgotten() {
        let mut peers = with_counts(&[("x", 2), ("y", 1)]);
        assert!(!peers.record_event("y", MonoTime::ZERO.after(Duration::from_secs(1))));
        peers.sweep(MonoTime::ZERO.after(PEER_TIMEOUT));
        assert_eq!(peers.take_changed(), [(A, of(1))]);
        assert!(peers.record_event("x", MonoTime::ZERO.after(PEER_TIMEOUT)));
    }

    #[test]
    fn late_events_of_a_server_that_has_left_do_not_count() {
        let mut peers = with_counts(&[("x", 2)]);
        peers.set_linked(&only("x"), MonoTime::ZERO);
        peers.set_linked(&BTreeSet::new(), MonoTime::ZERO);
        assert!(!peers.record_event("x", MonoTime::ZERO));
        peers.record_counts("x", A, of(1));
        assert_eq!(peers.take_changed(), [(A, of(0))]);
        peers.set_linked(&only("x"), MonoTime::ZERO);
        assert!(peers.record_event("x", MonoTime::ZERO));
    }

    #[test]
    fn leaf_nodes_count_without_clients() {
        let mut peers = with_counts(&[("x", 2), ("y", 0)]);
        let leafs = 3;
        peers.record_counts("y", A, Counts { clients: 0, leafs });
        assert_eq!(peers.take_changed(), [(A, Counts { clients: 2, leafs })]);
        peers.handle_shutdown("y");
        assert_eq!(peers.take_changed(), [(A, of(2))]);
    }

    #[test]
    fn a_server_is_distant_until_it_has_a_route_or_is_gone() {
        let mut peers = with_counts(&[("x", 0), ("y", 0), ("z", 0)]);
        assert_eq!(peers.indirect_count(), 3);
        peers.set_linked(&only("x"), MonoTime::ZERO);
        peers.handle_shutdown("y");
        peers.set_linked(&BTreeSet::new(), MonoTime::ZERO);
        peers.record_event("x", MonoTime::ZERO);
        assert_eq!(peers.indirect_count(), 1);
        peers.sweep(MonoTime::ZERO.after(PEER_TIMEOUT));
        assert_eq!(peers.indirect_count(), 0);
    }

    #[test]
    fn servers_without_links_are_limited() {
        let mut peers = Peers::default();
        assert!(!peers.record_event(&"x".repeat(SERVER_ID_BYTES_MAX + 1), MonoTime::ZERO));
        let taken =
            (0..2 * SERVERS_MAX).filter(|id| peers.record_event(&id.to_string(), MonoTime::ZERO));
        assert_eq!(taken.count(), SERVERS_MAX);
        peers.set_linked(&only("x"), MonoTime::ZERO);
        assert!(peers.record_event("x", MonoTime::ZERO));
    }

    #[test]
    fn expensive_counts_are_limited() {
        let mut peers = with_counts(&[("y", 0)]);
        let max = u32::try_from(COUNTS_MAX).expect("a small number");
        (0..max).for_each(|account| peers.record_counts("y", AccountId(account), of(1)));
        peers.record_event("x", MonoTime::ZERO);
        peers.record_counts("x", A, of(1));
        assert_eq!(peers.server_count_in(A), 1);
        peers.forget_account(AccountId(7));
        peers.record_counts("x", A, of(1));
        assert_eq!(peers.server_count_in(A), 2);
    }
}
