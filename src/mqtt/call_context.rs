//! The log, the time and the limits that a stream lends to its session store for one call.

use trunkline_jetstream::consumer::Moment;
use trunkline_jetstream::stream::service::{Publish, ServiceLog};

pub(crate) const SECOND: u64 = 1_000_000_000;

/// The log, the time and the limits that the session store has during a call.
pub struct Io<'a> {
    pub log: ServiceLog<'a>,
    pub time: Moment,
    /// Bytes of messages that the disk, the account and the index still take.
    pub room: u64,
    /// Whether sessions and subscriptions may be added.
    pub may_grow: bool,
    pub payload_max: usize,
    /// Publishes subject, reply, headers and payload, when the log is durable up to its end.
    pub say: Publish<'a>,
}

impl std::fmt::Debug for Io<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Io").field("time", &self.time).finish()
    }
}

/// Whether a message that the session store has grown still passes every link.
pub(crate) fn fits(headers: &[u8], payload: &[u8], io: &Io<'_>) -> bool {
    headers.len() + payload.len() <= io.payload_max
}
