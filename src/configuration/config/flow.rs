//! Rate limits, and the policies for slow consumers: `rate_limits` and `slow_consumers`.
//!
//! *Control path.* Pure. The blocks name users and accounts, so they also hold for those that come
//! from tokens or from an auth callout.

use std::collections::BTreeMap;
use std::num::NonZeroU64;

/// Values for some users and some accounts, by their names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ByName<T> {
    pub users: BTreeMap<String, T>,
    pub accounts: BTreeMap<String, T>,
}

impl<T> Default for ByName<T> {
    fn default() -> ByName<T> {
        ByName {
            users: BTreeMap::new(),
            accounts: BTreeMap::new(),
        }
    }
}

/// The messages and bytes that may be published in a second. `None` is no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rate {
    pub messages: Option<NonZeroU64>,
    pub bytes: Option<NonZeroU64>,
}

/// The limits on what clients publish to this server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RateLimits {
    /// For each connection by itself.
    pub connection: Option<Rate>,
    /// For all connections of a user or an account together.
    pub shared: ByName<Rate>,
}

/// The policy for a client that does not keep up with its messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SlowPolicy {
    #[default]
    Close,
    DropOldest,
    /// A message replaces the one of its subject that still waits.
    KeepLast,
}

impl SlowPolicy {
    pub const NAMES: [(&str, SlowPolicy); 3] = [
        ("close", SlowPolicy::Close),
        ("drop_oldest", SlowPolicy::DropOldest),
        ("keep_last", SlowPolicy::KeepLast),
    ];
}

impl ByName<SlowPolicy> {
    /// The policy of a user, or else that of its account.
    pub fn of(&self, user: &str, account: &str) -> SlowPolicy {
        let own = self.users.get(user).or_else(|| self.accounts.get(account));
        own.copied().unwrap_or_default()
    }
}
