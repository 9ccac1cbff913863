//! The traffic of closed connections, by account. An account's total is this plus the traffic of
//! its open connections, so no per-account counter has to be updated for each message. *Per closed
//! connection.*
//!
//! A connection that changed accounts counts towards its last one.

use trunkline_base::ids::AccountId;
use trunkline_base::key_map::KeyMap;
use trunkline_routing::router::Traffic;

/// The totals of one account's closed connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClosedTraffic {
    pub received: Traffic,
    pub sent: Traffic,
    /// Connections that were closed because they did not keep up.
    pub slow_consumers: u64,
}

impl ClosedTraffic {
    pub fn add(&mut self, other: &ClosedTraffic) {
        self.received.add(other.received);
        self.sent.add(other.sent);
        self.slow_consumers += other.slow_consumers;
    }
}

/// The totals by account. Accounts without closed connections have no entry.
#[derive(Debug, Default)]
pub(super) struct ClosedTrafficByAccount(KeyMap<AccountId, ClosedTraffic>);

impl ClosedTrafficByAccount {
    pub(super) fn get(&self, account: AccountId) -> ClosedTraffic {
        self.0.get(account).copied().unwrap_or_default()
    }

    pub(super) fn add(
        &mut self,
        account: AccountId,
        received: Traffic,
        sent: Traffic,
        is_slow: bool,
    ) {
        self.0.get_or_default(account).add(&ClosedTraffic {
            received,
            sent,
            slow_consumers: u64::from(is_slow),
        });
    }
}
