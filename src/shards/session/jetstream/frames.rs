//! Passes the Raft frames of an account's streams to and from the replica links. *Hot path.*

use super::JetStreamSession;
use crate::session::replica_link::ReplicaLinks;
use crate::session::role::Context;
use trunkline_jetstream::host::frame_subject;

impl JetStreamSession {
    /// Consumes received frames in order, for as long as they belong to this account.
    pub(crate) fn receive_frames(&mut self, context: &mut Context<'_>) {
        let time = self.time(context);
        let arrived = &mut context.requests.replica_links.arrived;
        while arrived.front().is_some_and(|it| it.0 == self.account)
            && let Some((_, target, frame)) = arrived.pop_front()
        {
            if !self.port.is_suspended() {
                self.jetstream.handle_frame(target, frame, time);
            }
        }
        context.router.charge(self.jetstream.take_steps());
        self.intake.fall_behind();
    }

    /// Notifies all shards of which replicas were added or removed here. When a stream moves, each
    /// shard learns of the new location before it switches its traffic there. So all frames for the
    /// old shard arrive before the stream leaves that shard.
    #[inline]
    pub(super) fn announce_replica_placement(&mut self, context: &mut Context<'_>) {
        while let Some((stream, is_local)) = self.jetstream.poll_placement_change() {
            ReplicaLinks::announce_placement(self.account, stream, is_local, context);
        }
    }

    #[inline]
    pub(super) fn send_frames(&mut self, context: &mut Context<'_>) {
        while let Some((peer, target, frame)) = self.jetstream.poll_frame() {
            // Without a replica link to that server, the frame comes back, and takes the route
            // instead.
            let fallback = ReplicaLinks::send(peer, target, frame, context);
            if let Some(bytes) = fallback.and_then(|frame| frame.write()) {
                let subject = frame_subject(peer, target);
                self.port.publish_in_system(&subject, &bytes, context);
            }
        }
    }
}
