//! How many messages a session may have in flight (MQTT 5 §4.9). *Hot path.*

use super::{Outgoing, Session};
use crate::store_protocol::layout::ids_of;

/// Bytes of unacknowledged messages from which on a client gets no further one.
const IN_FLIGHT_BYTES_MAX: usize = 4 << 20;
/// Neither of these is more than such a part of the connection's outbox.
const OUTBOX_PARTS: usize = 8;

impl Session {
    /// `usual`, or less if the outbox of its connection is small.
    pub(crate) fn bytes_max(&self, usual: usize) -> usize {
        (self.outbox_bytes_max as usize / OUTBOX_PARTS).clamp(1, usual)
    }

    pub(crate) fn has_window(&self) -> bool {
        let ids = ids_of(self.store);
        let max = self.terms.in_flight_max.clamp(1, ids.end() - ids.start());
        let is_open = |outgoing: &Outgoing| {
            outgoing.unsent == 0
                && outgoing.in_flight.len() < max.into()
                && outgoing.bytes < self.bytes_max(IN_FLIGHT_BYTES_MAX)
        };
        self.address.is_some() && self.outgoing.as_deref().is_none_or(is_open)
    }
}
