//! Passes the Raft frames of an account's streams to and from the replica links. *Hot path.*

use super::Host;
use crate::session::replica_link::ReplicaLinks;
use crate::session::role::Context;
use trunkline_jetstream::host::frame_subject;

impl Host {
    /// Consumes received frames in order, for as long as they belong to this account.
    pub(in crate::shard::storage) fn receive_frames(&mut self, context: &mut Context<'_>) {
        let time = self.time(context);
        let arrived = &mut context.requests.replica_links.arrived;
        while let Some(next) = arrived.pop_front_if(|next| next.account == self.port.account) {
            if !self.port.is_suspended() {
                self.jetstream.handle_frame(next.target, next.frame, time);
            }
        }

        context.router.charge(self.jetstream.take_steps());
        self.port.intake.fall_behind();
    }

    /// Notifies all shards of which replicas were added or removed here. When a stream moves, each
    /// shard learns of the new location before it switches its traffic there. So all frames for the
    /// old shard arrive before the stream leaves that shard.
    #[inline]
    pub(super) fn announce_replica_placement(&mut self, context: &mut Context<'_>) {
        while let Some((stream, is_local)) = self.jetstream.poll_placement_change() {
            ReplicaLinks::announce_placement(self.port.account, stream, is_local, context);
        }
    }

    #[inline]
    pub(super) fn send_frames(&mut self, context: &mut Context<'_>) {
        while let Some((peer, target, frame)) = self.jetstream.poll_frame() {
            // Without a replica link to that server, the frame comes back, and takes the route
            // instead.
            if let Some(frame) = ReplicaLinks::send(peer, target, frame, context)
                && let Some(bytes) = frame.write()
            {
                let subject = frame_subject(peer, target);
                self.port.publish_in_system(&subject, &bytes, context);
            }
        }
    }
}
