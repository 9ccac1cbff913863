//! The part of `outbox::stalls` that needs the lanes. *Off the hot path.*

use super::Router;
use crate::lanes::Sender;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::ConnectionId;

impl Router {
    /// Handles a subscriber's request to stall a publisher of this shard. Returns when the stall
    /// ends, or `None` if it would delay other subscribers for too long.
    pub fn admit_stall(&mut self, id: ConnectionId, duration: Duration) -> Option<MonoTime> {
        let publisher = Sender::new(self.lanes.shard(), id);
        let decision = self.outboxes.decide_stall(publisher, duration);
        if decision.needs_probe {
            self.outboxes.start_probe(publisher);
            self.lanes.send_stall_probe(id);
        }
        decision.until
    }
}
