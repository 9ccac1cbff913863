//! This shard's replica links (`session::replica_link`), and the dispatch of their frames to the
//! streams. *Hot path.*
//! A replica link is a connection between shards of two servers, and a frame is a Raft message on
//! it.
//! Invariant: a frame reaches its Raft group in the turn (the pass of the event loop) in which it
//! is read, and the response may be sent in that turn too.

use crate::session::Session;
use crate::shard::Shard;
use crate::shard::sessions::Sessions;
use trunkline_base::ids::ConnectionId;
use trunkline_routing::links::ReplicaLinkInfo;

impl Shard {
    /// Adopts a replica link whose handshake is complete.
    pub fn adopt_replica_link(&mut self, info: ReplicaLinkInfo) -> ConnectionId {
        self.sessions
            .add(|id, context| Session::replica_link(id, info, context))
    }
}

impl Sessions {
    /// Dispatches received frames to the sessions of their accounts.
    pub(in crate::shard) fn dispatch_received_frames(&mut self) {
        while let Some(&(account, ..)) = self.requests.replica_links.arrived.front() {
            let accounts = &mut self.members.jetstream_accounts;
            let id = accounts.by_account.get(&account).copied();
            let old_len = self.requests.replica_links.arrived.len();
            if let Some(id) = id {
                accounts.active.insert(id.slot);
                self.with_jetstream_session(id, |session, context| session.receive_frames(context));
            }
            let arrived = &mut self.requests.replica_links.arrived;
            // No session consumed the frame, so drop it.
            if arrived.len() == old_len {
                arrived.pop_front();
            }
        }
    }
}
