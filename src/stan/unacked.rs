//! Tracks each client's unacknowledged bytes. *Hot path* of large messages.
//!
//! Each member (subscription) has a window that limits its unacknowledged messages by count.
//! However, 1,024 large messages exceed what may be pending for a connection. A client's
//! subscriptions therefore also share a limit in bytes.
//!
//! Invariant: a member is throttled only while it has unacknowledged messages of its own. No
//! subscription can therefore starve another, and a throttled member need not be notified of the
//! others' acks.

use std::collections::BTreeMap;
use trunkline_log::Sequence;

/// Bytes that a member may have unacknowledged regardless of other members. Only the excess is
/// counted, so small messages cost nothing here.
pub(super) const MEMBER_ALLOWANCE_BYTES: usize = 64 << 10;

/// A client's limit is `max_pending` divided by this. At three quarters of `max_pending`,
/// publishers are stalled.
const MAX_PENDING_DIVISOR: usize = 2;

#[derive(Debug, Default)]
pub(super) struct Unacked {
    by_client: BTreeMap<Sequence, usize>,
}

impl Unacked {
    /// Updates a member's contribution from `old_bytes` to `new_bytes`. Returns the client's new
    /// total.
    pub(super) fn replace(
        &mut self,
        client: Sequence,
        old_bytes: usize,
        new_bytes: usize,
    ) -> usize {
        let total = self.by_client.remove(&client).unwrap_or(0) - old_bytes + new_bytes;
        if total > 0 {
            self.by_client.insert(client, total);
        }
        total
    }
}

/// The limit on a client's unacknowledged bytes, given the server's `max_pending`.
pub(super) fn bytes_max(max_pending: usize) -> usize {
    max_pending / MAX_PENDING_DIVISOR
}
