//! Distinguishes a group whose entries are queued on slow links from a stalled group. *Control
//! path.*
//!
//! A link serves its streams round-robin. So as long as it delivers any entries, it makes progress
//! for every group that has sent some, however long an individual entry takes.

use super::{Group, Member, Peers};
use trunkline_base::clock::MonoTime;

impl Group {
    /// Whether this member is leader, and its entries have made progress towards a majority after
    /// `since`. Returns `false` if a majority already has all entries.
    pub fn has_progressed_since(
        &self,
        since: MonoTime,
        known_peers: &Peers,
        now: MonoTime,
    ) -> bool {
        let has_all_entries = |voter: &Member| {
            voter.peer == known_peers.me
                || self.progress(voter.id, now).matched >= self.last_index()
        };
        if self.is_majority(has_all_entries) {
            return false;
        }

        self.is_majority(|voter| {
            // The leader stops replicating to a member that rejects its entries.
            let is_receiving = self.progress(voter.id, now).is_replicating
                && known_peers.is_working(voter.peer, now)
                && known_peers.server_is(voter.peer, |server| {
                    server.liveness.backlog_acked_at() > since
                });
            has_all_entries(voter) || is_receiving
        })
    }
}
