//! Rate limits and slow consumer policies: `rate_limits` and `slow_consumers`.
//!
//! *Control path.* No I/O. The blocks refer to users and accounts by name, so they also apply to
//! those from JWTs or an auth callout.

use std::collections::BTreeMap;
use std::num::NonZeroU64;

/// Per-user and per-account settings, keyed by name.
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

/// Maximum messages and bytes published per second. `None` means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rate {
    pub messages: Option<NonZeroU64>,
    pub bytes: Option<NonZeroU64>,
}

/// The limits on what clients publish to this server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RateLimits {
    /// Applies to each connection separately.
    pub connection: Option<Rate>,
    /// Shared by all connections of a user or an account.
    pub shared: ByName<Rate>,
}

/// The policy for a client that does not keep up with its messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SlowPolicy {
    #[default]
    Close,
    DropOldest,
    /// A new message replaces the queued message with the same subject.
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
    pub fn policy_for(&self, user: &str, account: &str) -> SlowPolicy {
        let policy = self.users.get(user).or_else(|| self.accounts.get(account));
        policy.copied().unwrap_or_default()
    }
}
