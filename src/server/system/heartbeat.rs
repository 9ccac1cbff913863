//! The schedule for republishing an account's client count: 30 seconds after the last event, while
//! the account has clients (nats-server `sendAccConnsUpdate`).

use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::AccountId;

const INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(super) struct Heartbeat {
    /// When each account's last event was published. An account without an entry counts as
    /// published at `default_published_at`.
    published_at: BTreeMap<AccountId, MonoTime>,
    default_published_at: MonoTime,
}

impl Heartbeat {
    pub(super) fn new(now: MonoTime) -> Heartbeat {
        Heartbeat {
            published_at: BTreeMap::new(),
            default_published_at: now,
        }
    }

    /// When to call [`Heartbeat::take_due`] again.
    pub(super) fn next_deadline(&self) -> MonoTime {
        let times = self.published_at.values().copied();
        let earliest = times.fold(self.default_published_at, MonoTime::min);
        earliest.after(INTERVAL)
    }

    /// Records that the events of `accounts` were published at `now`.
    pub(super) fn record_published(&mut self, now: MonoTime, accounts: &[AccountId]) {
        for account in accounts {
            self.published_at.insert(*account, now);
        }
    }

    /// Returns those of the accounts `in_use` whose events are due. `$G` has no such events.
    pub(super) fn take_due(&mut self, now: MonoTime, in_use: Vec<AccountId>) -> Vec<AccountId> {
        let has_elapsed = |published_at: MonoTime| now.since(published_at) >= INTERVAL;
        let all_published_at = self.default_published_at;
        if has_elapsed(all_published_at) {
            self.default_published_at = now;
        }

        let mut due = in_use;
        due.retain(|account| {
            let published_at = *self.published_at.get(account).unwrap_or(&all_published_at);
            *account != AccountId::GLOBAL && has_elapsed(published_at)
        });

        // Drop the due entries: accounts without clients are forgotten, and the caller is about to
        // publish the others.
        self.published_at
            .retain(|_, published_at| !has_elapsed(*published_at));
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: AccountId = AccountId(2);
    const B: AccountId = AccountId(3);

    fn at(seconds: u64) -> MonoTime {
        MonoTime::ZERO.after(Duration::from_secs(seconds))
    }

    #[test]
    fn accounts_with_clients_are_published_again() {
        let mut heartbeat = Heartbeat::new(at(0));
        assert_eq!(heartbeat.next_deadline(), at(30));
        heartbeat.record_published(at(10), &[A]);
        assert_eq!(heartbeat.take_due(at(29), vec![A, B]), []);
        // B has had no event yet, and A's is not due.
        assert_eq!(
            heartbeat.take_due(at(30), vec![AccountId::GLOBAL, A, B]),
            [B]
        );
        heartbeat.record_published(at(30), &[B]);
        assert_eq!(heartbeat.next_deadline(), at(40));
        assert_eq!(heartbeat.take_due(at(40), vec![A, B]), [A]);
        heartbeat.record_published(at(40), &[A]);
        assert_eq!(heartbeat.take_due(at(60), vec![A]), []);
        assert_eq!(heartbeat.take_due(at(70), vec![]), []);
        assert_eq!(heartbeat.next_deadline(), at(90));
    }
}
