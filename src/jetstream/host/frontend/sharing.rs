//! Decides which streams share their direct gets with a mirror, on a standalone server. *Control
//! path.*
//!
//! A mirror serves the direct gets of its origin (the mirrored stream) in a queue group. If the
//! origin is external (in another account or domain), a local stream may have the same name. That
//! stream must join the group, or both would respond. Other streams stay out of the group, because
//! routing to a queue group costs more.
//!
//! A mirror without `external` thus answers direct gets only when its origin is gone. On one
//! server, sharing them would gain nothing.

use super::{Frontend, PendingChange};
use crate::host::messages::ToHost;
use crate::ids::StreamId;
use trunkline_base::ids::ShardId;

impl Frontend {
    /// Records that a mirror starts serving direct gets for an external origin, or that it stops if
    /// `origin` is `None`.
    pub(super) fn record_sharing_mirror(
        &mut self,
        mirror: (ShardId, StreamId),
        origin: Option<String>,
    ) {
        let changed_origin = match origin {
            Some(origin) => {
                self.sharing_mirrors.insert(mirror, origin.clone());
                Some(origin)
            }
            None => self.sharing_mirrors.remove(&mirror),
        };
        if let Some(name) = changed_origin {
            self.send_sharing_update(&name);
        }
    }

    /// Handles a stream's arrival on a shard, where the stream starts outside the queue group.
    pub(super) fn refresh_sharing(&mut self, name: &str) {
        if self.has_sharing_mirror(name) {
            self.send_sharing_update(name);
        }
    }

    fn has_sharing_mirror(&self, name: &str) -> bool {
        self.sharing_mirrors.values().any(|origin| origin == name)
    }

    fn send_sharing_update(&mut self, name: &str) {
        // A moving stream is notified when its move ends.
        let is_moving = matches!(&self.pending_change, Some(PendingChange::Move(moving_name, _)) if moving_name == name);
        if let Some(location) = self.placement.get(name).filter(|_| !is_moving) {
            let message = ToHost::ShareGets(location.id, self.has_sharing_mirror(name));
            self.outbox.push_back((location.host, message));
        }
    }
}
