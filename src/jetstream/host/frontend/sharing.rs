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
        if let Some(origin) = origin {
            self.sharing_mirrors.insert(mirror, origin.clone());
            self.send_sharing_update(&origin);
        } else if let Some(origin) = self.sharing_mirrors.remove(&mirror) {
            self.send_sharing_update(&origin);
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
        if let Some(PendingChange::Move(moving, _)) = &self.pending_change
            && moving == name
        {
            return;
        }
        if let Some(location) = self.placement.get(name) {
            let message = ToHost::ShareGets(location.id, self.has_sharing_mirror(name));
            self.outbox.push_back((location.host, message));
        }
    }
}
