//! The bytes that each client has got and has not acknowledged. *Hot path* of large messages.
//!
//! A window counts messages, and 1,024 large ones are more than may wait for a connection. So the
//! subscriptions of a client share a limit in bytes too.
//!
//! Invariant: a member is held back only while it has messages to acknowledge. So no subscription
//! starves another one, and a member that is held back needs no news of the others.

use std::collections::BTreeMap;
use trunkline_log::Sequence;

/// What a member may have whatever the others have. Only the bytes beyond it are counted, so small
/// messages cost nothing here.
pub(super) const OWN_BYTES: usize = 64 << 10;

/// The part of `max_pending` that a client may have. At three quarters, publishers are stalled.
const PENDING_PART: usize = 2;

#[derive(Debug, Default)]
pub(super) struct Unacked {
    by_client: BTreeMap<Sequence, usize>,
}

impl Unacked {
    /// Replaces what a member has counted for. Returns the sum of its client.
    pub(super) fn replace(&mut self, client: Sequence, before: usize, after: usize) -> usize {
        let sum = self.by_client.remove(&client).unwrap_or(0) - before + after;
        self.by_client.extend((sum > 0).then_some((client, sum)));
        sum
    }
}

/// What a client may have on a server with this `max_pending`.
pub(super) fn bytes_max(max_pending: usize) -> usize {
    max_pending / PENDING_PART
}
