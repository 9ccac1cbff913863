//! Messages of connections that have ended, by account. Together with the open connections this
//! gives the messages of an account, without a count per message. *Per closed connection.*
//!
//! A connection that has moved from one account to another counts for the last one.

use trunkline_base::ids::AccountId;
use trunkline_base::key_map::KeyMap;
use trunkline_routing::router::Traffic;

/// The ended connections of one account.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ended {
    pub received: Traffic,
    pub sent: Traffic,
    /// Connections that were closed because they did not keep up.
    pub slow_consumers: u64,
}

impl Ended {
    pub fn add(&mut self, other: &Ended) {
        self.received.add(other.received);
        self.sent.add(other.sent);
        self.slow_consumers += other.slow_consumers;
    }
}

/// By account. Accounts without ended connections are not here.
#[derive(Debug, Default)]
pub(super) struct EndedByAccount(KeyMap<AccountId, Ended>);

impl EndedByAccount {
    pub(super) fn of(&self, account: AccountId) -> Ended {
        self.0.get(account).copied().unwrap_or_default()
    }

    pub(super) fn add(
        &mut self,
        account: AccountId,
        received: Traffic,
        sent: Traffic,
        is_slow: bool,
    ) {
        self.0.get_or_default(account).add(&Ended {
            received,
            sent,
            slow_consumers: u64::from(is_slow),
        });
    }
}
