//! The context that a stream passes to its session store (the service that keeps an account's MQTT
//! sessions in that stream) for one call.

use trunkline_base::budget::cost;
use trunkline_jetstream::consumer::Moment;
use trunkline_jetstream::stream::service::{Publish, ServiceLog};

pub(crate) const SECOND: u64 = 1_000_000_000;

/// The log, the time and the limits available to the session store during a call.
pub struct Io<'a> {
    pub log: ServiceLog<'a>,
    pub time: Moment,
    /// How many more message bytes fit within the limits of the disk, the account and the index.
    pub free_bytes: u64,
    /// Whether sessions and subscriptions may be added.
    pub may_grow: bool,
    pub payload_max: usize,
    /// Publishes a message, given as `[subject, reply, headers, payload]`, once the log is durable
    /// up to its current end.
    pub publish: Publish<'a>,
}

impl Io<'_> {
    /// Charges the call's budget for `steps`, and for copying `bytes`.
    #[inline]
    pub(crate) fn count_with_copy(&self, steps: usize, bytes: usize) {
        let copy_steps = bytes / cost::COPIED_BYTES_PER_STEP;
        self.log.meter.count(steps + copy_steps);
    }
}

impl std::fmt::Debug for Io<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Io").field("time", &self.time).finish()
    }
}

/// Whether a message still fits every link's payload limit after the session store has added
/// headers.
pub(crate) fn fits_max_payload(headers: &[u8], payload: &[u8], io: &Io<'_>) -> bool {
    headers.len() + payload.len() <= io.payload_max
}
