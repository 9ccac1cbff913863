//! The replica links of this shard (`session::replica_link`), and the way of their frames to the
//! streams. *Hot path.*
//!
//! Invariant: a frame reaches its group in the turn in which it is read, and so may the response.

use crate::session::Session;
use crate::shard::Shard;
use crate::shard::sessions::Sessions;
use trunkline_base::ids::ConnectionId;
use trunkline_routing::links::ReplicaLinkFacts;

impl Shard {
    /// Takes in a replica link whose handshake is over.
    pub fn adopt_replica_link(&mut self, facts: ReplicaLinkFacts) -> ConnectionId {
        self.sessions
            .add(|id, context| Session::replica_link(id, facts, context))
    }
}

impl Sessions {
    /// Gives the frames that have arrived to the sessions of their accounts.
    pub(in crate::shard) fn hand_over_frames(&mut self) {
        while let Some(&(account, ..)) = self.requests.replica_links.arrived.front() {
            let all = &mut self.members.jetstream_accounts;
            let id = all.by_account.get(&account).copied();
            let before = self.requests.replica_links.arrived.len();
            if let Some(id) = id {
                all.active.insert(id.slot);
                self.with_jetstream_session(id, |session, context| session.take_frames(context));
            }
            let arrived = &mut self.requests.replica_links.arrived;
            if arrived.len() == before {
                arrived.pop_front();
            }
        }
    }
}
