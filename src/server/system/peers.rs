//! Tracks the other servers from their events: which ones exist, and how many clients and leaf
//! nodes each has in each account (nats-server `updateRemoteServer`).
//!
//! Invariants
//! - A server's counts are dropped when it announces its stop, when its last link ends, or when it
//!   has been silent for [`SILENCE_MAX`].
//! - Events from a server whose last link has ended are ignored until it has a link again, because
//!   they may have been delayed in a queue.
//! - The numbers of servers and of counts are bounded. Servers with links are tracked even beyond
//!   the limit.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_base::ids::AccountId;

/// Maximum number of servers tracked without a route. Every leaf node may share the system account.
const SERVERS_MAX: usize = 1 << 15;
const SERVER_ID_BYTES_MAX: usize = 128;
/// Maximum number of tracked pairs of an account and a server. Further pairs are ignored.
const COUNTS_MAX: usize = 1 << 18;
/// How long a server may be silent before it is forgotten, as in nats-server. A server sends its
/// statistics every ten seconds.
const SILENCE_MAX: Duration = Duration::from_secs(150);

#[derive(Debug, Default)]
pub(super) struct Peers {
    /// By server id.
    servers: BTreeMap<Rc<str>, Peer>,
    /// The ids of the servers to which this one has a link.
    linked: BTreeSet<String>,
    /// The servers known without a route: in other clusters, or behind leaf nodes.
    distant: BTreeSet<Rc<str>>,
    /// The counts by account and server id. Servers that have no clients or leaf nodes in the
    /// account are omitted.
    counts: BTreeMap<AccountId, BTreeMap<Rc<str>, Counts>>,
    counts_len: usize,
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
    heard_at: Now,
    /// The server's last link has ended. The entry stays so that its delayed events are ignored.
    has_left: bool,
}

impl Peers {
    /// Records an event from a server. Returns whether the server is new.
    pub(super) fn hear(&mut self, server: &str, now: Now) -> bool {
        if let Some(peer) = self.servers.get_mut(server) {
            if !peer.has_left {
                peer.heard_at = now;
            }
            return false;
        }
        let has_room = self.servers.len() < SERVERS_MAX && server.len() <= SERVER_ID_BYTES_MAX;
        let is_taken = has_room || self.linked.contains(server);
        if is_taken {
            self.add(server, now, false);
        }
        is_taken
    }

    /// Records a server's client count for an account. [`Peers::hear`] must be called first.
    pub(super) fn count(&mut self, server: &str, account: AccountId, count: Counts) {
        let known = self.servers.get_key_value(server);
        let Some((server, _)) = known.filter(|(_, peer)| !peer.has_left) else {
            return;
        };
        let counts = self.counts.entry(account).or_default();
        self.counts_len -= usize::from(counts.remove(server).is_some());
        if count != Counts::default() && self.counts_len < COUNTS_MAX {
            counts.insert(Rc::clone(server), count);
            self.counts_len += 1;
        }
        if counts.is_empty() {
            self.counts.remove(&account);
        }
        self.changed.insert(account);
    }

    /// Handles a server's announcement that it is stopping. A server with a route is forgotten only
    /// when that route ends.
    pub(super) fn depart(&mut self, server: &str) {
        self.forget_clients(server);
        if self.distant.remove(server) {
            self.servers.remove(server);
        }
    }

    pub(super) fn distant_count(&self) -> usize {
        self.distant.len()
    }

    fn forget_clients(&mut self, server: &str) {
        if !self.servers.contains_key(server) {
            return;
        }
        self.counts.retain(|account, counts| {
            if counts.remove(server).is_some() {
                self.counts_len -= 1;
                self.changed.insert(*account);
            }
            !counts.is_empty()
        });
    }

    /// Forgets an account whose id has been reused for another.
    pub(super) fn forget_account(&mut self, account: AccountId) {
        let counts = self.counts.remove(&account);
        self.counts_len -= counts.map_or(0, |counts| counts.len());
        self.changed.insert(account);
    }

    /// Updates the set of servers that currently have links.
    pub(super) fn link(&mut self, linked: &BTreeSet<String>, now: Now) {
        let before = std::mem::replace(&mut self.linked, linked.clone());
        for server in before.difference(linked) {
            self.forget_clients(server);
            self.servers.remove(server.as_str());
            if self.servers.len() < SERVERS_MAX {
                self.add(server, now, true);
            }
        }
        for server in linked.iter().map(String::as_str) {
            self.distant.remove(server);
            if self.servers.get(server).is_some_and(|peer| peer.has_left) {
                self.servers.remove(server);
            }
        }
    }

    /// Forgets the servers that have been silent for too long.
    pub(super) fn sweep(&mut self, now: Now) {
        let all = self.servers.iter();
        let silent = all.filter(|(_, peer)| now.since(peer.heard_at) >= SILENCE_MAX);
        for server in silent.map(|(id, _)| Rc::clone(id)).collect::<Vec<_>>() {
            self.forget_clients(&server);
            self.servers.remove(&server);
            self.distant.remove(&server);
        }
    }

    /// How many servers have clients in an account.
    pub(super) fn servers_in(&self, account: AccountId) -> usize {
        self.counts.get(&account).map_or(0, BTreeMap::len)
    }

    /// The accounts whose counts have changed, each with its sum over all other servers.
    pub(super) fn take_changed(&mut self) -> Vec<(AccountId, Counts)> {
        let changed = std::mem::take(&mut self.changed);
        let sum = |account| {
            let counts = self.counts.get(&account).into_iter().flatten();
            let sum = counts.fold(Counts::default(), |sum, (_, count)| Counts {
                clients: sum.clients.saturating_add(count.clients),
                leafs: sum.leafs.saturating_add(count.leafs),
            });
            (account, sum)
        };
        changed.into_iter().map(sum).collect()
    }

    fn add(&mut self, server: &str, heard_at: Now, has_left: bool) {
        let peer = Peer { heard_at, has_left };
        let server: Rc<str> = server.into();
        if !has_left && !self.linked.contains(&*server) {
            self.distant.insert(Rc::clone(&server));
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
            peers.hear(server, Now::ZERO);
            peers.count(server, A, of(*clients));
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
        assert_eq!(peers.servers_in(A), 2);
        peers.count("z", A, of(u32::MAX));
        assert_eq!(peers.take_changed(), [(A, of(u32::MAX))]);
    }

    #[test]
    fn a_silent_server_is_forgotten() {
        let mut peers = with_counts(&[("x", 2), ("y", 1)]);
        assert!(!peers.hear("y", Now::ZERO.after(Duration::from_secs(1))));
        peers.sweep(Now::ZERO.after(SILENCE_MAX));
        assert_eq!(peers.take_changed(), [(A, of(1))]);
        assert!(peers.hear("x", Now::ZERO.after(SILENCE_MAX)));
    }

    #[test]
    fn late_events_of_a_server_that_has_left_do_not_count() {
        let mut peers = with_counts(&[("x", 2)]);
        peers.link(&only("x"), Now::ZERO);
        peers.link(&BTreeSet::new(), Now::ZERO);
        assert!(!peers.hear("x", Now::ZERO));
        peers.count("x", A, of(1));
        assert_eq!(peers.take_changed(), [(A, of(0))]);
        peers.link(&only("x"), Now::ZERO);
        assert!(peers.hear("x", Now::ZERO));
    }

    #[test]
    fn leaf_nodes_count_without_clients() {
        let mut peers = with_counts(&[("x", 2), ("y", 0)]);
        let leafs = 3;
        peers.count("y", A, Counts { clients: 0, leafs });
        assert_eq!(peers.take_changed(), [(A, Counts { clients: 2, leafs })]);
        peers.depart("y");
        assert_eq!(peers.take_changed(), [(A, of(2))]);
    }

    #[test]
    fn a_server_is_distant_until_it_has_a_route_or_is_gone() {
        let mut peers = with_counts(&[("x", 0), ("y", 0), ("z", 0)]);
        assert_eq!(peers.distant_count(), 3);
        peers.link(&only("x"), Now::ZERO);
        peers.depart("y");
        peers.link(&BTreeSet::new(), Now::ZERO);
        peers.hear("x", Now::ZERO);
        assert_eq!(peers.distant_count(), 1);
        peers.sweep(Now::ZERO.after(SILENCE_MAX));
        assert_eq!(peers.distant_count(), 0);
    }

    #[test]
    fn servers_without_links_are_limited() {
        let mut peers = Peers::default();
        assert!(!peers.hear(&"x".repeat(SERVER_ID_BYTES_MAX + 1), Now::ZERO));
        let taken = (0..2 * SERVERS_MAX).filter(|id| peers.hear(&id.to_string(), Now::ZERO));
        assert_eq!(taken.count(), SERVERS_MAX);
        peers.link(&only("x"), Now::ZERO);
        assert!(peers.hear("x", Now::ZERO));
    }

    #[test]
    fn expensive_counts_are_limited() {
        let mut peers = with_counts(&[("y", 0)]);
        let max = u32::try_from(COUNTS_MAX).expect("a small number");
        (0..max).for_each(|account| peers.count("y", AccountId(account), of(1)));
        peers.hear("x", Now::ZERO);
        peers.count("x", A, of(1));
        assert_eq!(peers.servers_in(A), 1);
        peers.forget_account(AccountId(7));
        peers.count("x", A, of(1));
        assert_eq!(peers.servers_in(A), 2);
    }
}
