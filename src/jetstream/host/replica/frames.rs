//! Passes frames (the messages between the members of a Raft group) into and out of an account's
//! replicas on one shard. *Hot path.*
//!
//! The shard chooses the transport for each frame: a replica link (a direct connection between
//! shards of two servers), or a message in the system account.

use super::Replicas;
use crate::cluster::subjects;
use crate::consumer::Moment;
use crate::host::JetStreamAccount;
use crate::host::context::HostContext;
use crate::host::table::StreamTable;
use crate::ids::StreamId;
use trunkline_consensus::link::Address;
use trunkline_consensus::{Frame, Peer};

/// The system account subject for a frame that is not sent over a replica link.
pub fn frame_subject(server: Peer, address: Address) -> String {
    subjects::replica(address.cluster, server, address.stream)
}

impl JetStreamAccount {
    /// Handles a frame that has arrived on a replica link.
    pub fn handle_frame(&mut self, address: Address, frame: Frame, time: Moment) {
        let host = &mut self.host;
        host.context.responder.time = time;
        if let Some(replicas) = &mut host.replicas
            && host.context.known_peers().cluster == address.cluster
            && let Some(key) = host.streams.key_of(StreamId(address.stream))
        {
            replicas.handle_frame(&mut host.streams, &mut host.context, key, frame);
        }
    }

    /// Returns the next outgoing frame, with its destination server.
    #[inline]
    pub fn poll_frame(&mut self) -> Option<(Peer, Address, Frame)> {
        self.host.context.cluster.as_mut()?.frames.pop_front()
    }

    /// Returns the number of the next stream whose replica has arrived on this shard (`true`) or
    /// has left it (`false`).
    #[inline]
    pub fn poll_placement_change(&mut self) -> Option<(u64, bool)> {
        let cluster = self.host.context.cluster.as_mut()?;
        cluster.placement_changes.pop_front()
    }
}

impl Replicas {
    pub(super) fn handle_frame(
        &mut self,
        streams: &mut StreamTable,
        context: &mut HostContext,
        key: u32,
        frame: Frame,
    ) {
        if let Some(member) = self[key].handle_frame(&mut streams.view(key, context), frame) {
            self.remove_replica(streams, context, key, Some(member));
        }
    }
}
