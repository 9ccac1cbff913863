//! How many messages a session may have in flight (MQTT 5 §4.9). *Hot path.*
//!
//! With several session stores, `max_session_bytes` applies per store. A device has at most 1,022
//! unacknowledged messages from one store, and `max_ack_pending` from all stores together. Each
//! store may send a device two messages beyond its share of `max_pending`. So `max_pending` should
//! hold three messages of `max_payload` per store, and the server warns if it does not.

use super::{Outgoing, Session};
use crate::store_protocol::layout::packet_id_range;

/// A client with this many unacknowledged bytes is sent no further message.
const IN_FLIGHT_BYTES_MAX: usize = 4 << 20;
/// Byte limits for a session are capped at the size of its connection's outbox (send buffer)
/// divided by this.
const OUTBOX_DIVISOR: usize = 8;

impl Session {
    /// Returns `default_max`, or less if the connection's outbox is small.
    pub(crate) fn bytes_max(&self, default_max: usize) -> usize {
        (self.outbox_bytes_max as usize / OUTBOX_DIVISOR).clamp(1, default_max)
    }

    /// Whether the session is connected, has nothing to resend, and is below its in-flight limits.
    pub(crate) fn has_window(&self) -> bool {
        let ids = packet_id_range(self.store);
        let in_flight_max = self
            .settings
            .in_flight_max
            .clamp(1, ids.end() - ids.start());

        let is_open = |outgoing: &Outgoing| {
            outgoing.resend_count == 0
                && outgoing.in_flight.len() < in_flight_max.into()
                && outgoing.bytes < self.bytes_max(IN_FLIGHT_BYTES_MAX)
        };
        self.address.is_some() && self.outgoing.as_deref().is_none_or(is_open)
    }
}
