//! Tells a group whose entries wait on narrow links from one that stands still. *Control path.*
//!
//! The streams of a link take turns. So while a link carries entries, it also carries those of each
//! group that has sent some, however long one of them takes.

use super::{Group, Member, Peers};
use trunkline_base::clock::Now;

impl Group {
    /// Whether it leads, and its entries have moved towards a majority after `since`.
    pub fn has_moved_since(&self, since: Now, known_peers: &Peers, now: Now) -> bool {
        let has_all = |voter: &Member| {
            voter.peer == known_peers.me || self.progress(voter.id, now).matched >= self.last().0
        };
        // The leader ceases to replicate to a member that refuses its entries.
        let gets_more = |voter: &Member| {
            let server = known_peers.servers.get(&voter.peer);
            self.progress(voter.id, now).is_replicating
                && known_peers.is_working(voter.peer, now)
                && server.is_some_and(|it| it.signs.carried_at() > since)
        };
        !self.is_majority(has_all) && self.is_majority(|it| has_all(it) || gets_more(it))
    }
}
