//! Which streams share their direct gets with a mirror, on a server alone. *Control path.*
//!
//! A mirror answers for its origin in a queue group. If that origin is external, a stream here may
//! have its name, and must join the group, or both would answer. Other streams stay out of it: a
//! group is dearer to route to.

use super::{Front, Unconfirmed};
use crate::host::messages::ToHost;
use crate::ids::StreamId;
use trunkline_base::ids::ShardId;

impl Front {
    /// A mirror on this host begins or ceases to answer for an external origin.
    pub(super) fn note_sharing_mirror(
        &mut self,
        mirror: (ShardId, StreamId),
        origin: Option<String>,
    ) {
        let changed = match origin {
            Some(origin) => {
                self.sharing_mirrors.insert(mirror, origin.clone());
                Some(origin)
            }
            None => self.sharing_mirrors.remove(&mirror),
        };
        if let Some(name) = changed {
            self.tell_sharing(&name);
        }
    }

    /// A stream has come to a host, where it begins outside the group.
    pub(super) fn review_sharing(&mut self, name: &str) {
        if self.has_sharing_mirror(name) {
            self.tell_sharing(name);
        }
    }

    fn has_sharing_mirror(&self, name: &str) -> bool {
        self.sharing_mirrors.values().any(|origin| origin == name)
    }

    fn tell_sharing(&mut self, name: &str) {
        // The end of the move makes up for it.
        let moves = matches!(&self.unconfirmed, Some(Unconfirmed::Move(own, _)) if own == name);
        if let Some(placed) = self.placement.get(name).filter(|_| !moves) {
            let message = ToHost::ShareGets(placed.id, self.has_sharing_mirror(name));
            self.outbox.push_back((placed.host, message));
        }
    }
}
