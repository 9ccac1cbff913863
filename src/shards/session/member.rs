//! A session's membership in an account: its limits there, its subscriptions, and its publish
//! counters.

use super::endpoint::Endpoint;
use super::settings::Settings;
use super::subscriptions::Subscriptions;
use trunkline_base::ids::AccountId;
use trunkline_routing::auth::TokenUser;
use trunkline_routing::interest::{CacheHint, Scope};
use trunkline_routing::router::{Publisher, Router, Sender, Traffic};

#[derive(Debug)]
pub(super) struct Member {
    pub(super) rules: SessionLimits,
    /// Whether the account counts the session among its connections.
    pub(super) is_counted: bool,
    /// Whether the session counts against the account's leaf node limit, instead of its connection
    /// limit.
    pub(super) is_leaf: bool,
    pub(super) subscriptions: Subscriptions,
    /// The cached routing result for the last subject.
    pub(super) cache_hint: CacheHint,
    /// Messages that the session has published.
    pub(super) published: Traffic,
}

/// The limits and features that the account and the server set for a session.
#[derive(Clone, Copy, Debug)]
pub(super) struct SessionLimits {
    pub(super) account: AccountId,
    pub(super) has_mappings: bool,
    /// Whether headers can request an MQTT QoS.
    pub(super) has_mqtt: bool,
    /// Whether messages with a trace context may have to be traced.
    pub(super) traces_contexts: bool,
    /// Whether messages get the header `Nats-Sender`.
    pub(super) stamps_sender: bool,
    /// Maximum combined size of headers and payload.
    pub(super) payload_max: usize,
    /// `None` is unlimited.
    pub(super) subscriptions_max: Option<usize>,
}

impl Member {
    pub(super) fn new(rules: SessionLimits) -> Member {
        Member {
            rules,
            is_counted: false,
            is_leaf: false,
            subscriptions: Subscriptions::new(),
            cache_hint: CacheHint::default(),
            published: Traffic::default(),
        }
    }

    /// Moves the session to an account. Returns whether the account's connection limit allowed it.
    /// Subscriptions do not move, so a session that changes accounts must have none.
    pub(super) fn join(&mut self, account: AccountId, settings: &Settings) -> bool {
        assert!(
            self.subscriptions.is_empty() || account == self.rules.account,
            "subscriptions stay in their account"
        );

        self.rules = SessionLimits::new(account, settings);
        let account_config = settings.accounts.get(account);
        self.is_counted = match account_config {
            Some(account) if self.is_leaf => account.admit_leaf(),
            Some(account) => account.admit(),
            None => false,
        };
        self.is_counted || account_config.is_none()
    }

    /// Leaves the account. Returns whether the account was counting the session.
    pub(super) fn leave(&mut self, settings: &Settings) -> bool {
        if !std::mem::take(&mut self.is_counted) {
            return false;
        }

        match settings.accounts.get(self.rules.account) {
            Some(account) if self.is_leaf => account.release_leaf(),
            Some(account) => account.release(),
            None => return false,
        }
        true
    }

    /// Leaves the account if it is over its connection limit. Returns whether it did.
    pub(super) fn leave_if_over_limit(&mut self, settings: &Settings) -> bool {
        if !self.is_counted {
            return false;
        }

        let has_left = match settings.accounts.get(self.rules.account) {
            Some(account) if self.is_leaf => account.shed_excess_leaf(),
            Some(account) => account.shed_excess(),
            None => false,
        };
        self.is_counted = !has_left;
        has_left
    }
}

impl SessionLimits {
    pub(super) fn new(account: AccountId, settings: &Settings) -> SessionLimits {
        let config = settings.accounts.get(account);
        let limits = config.map(|account| account.limits).unwrap_or_default();
        let payload_max = limits.payload_max.map_or(usize::MAX, |max| max as usize);
        let subscriptions_max = limits.subscriptions_max.map(|max| max as usize);

        SessionLimits {
            account,
            has_mappings: config.is_some_and(|account| !account.mappings.is_empty()),
            has_mqtt: settings.options.mqtt.is_some(),
            traces_contexts: config.is_some_and(|account| account.message_trace.is_some()),
            stamps_sender: config.is_some_and(|account| account.model().stamps_sender),
            payload_max: payload_max.min(settings.payload_max),
            subscriptions_max: lower_limit(subscriptions_max, settings.subscriptions_max),
        }
    }

    /// Applies the limits of a user JWT, where they are lower.
    pub(super) fn apply_user_limits(&mut self, user: &TokenUser) {
        let payload_max = user.payload_max.unwrap_or(usize::MAX);
        self.payload_max = self.payload_max.min(payload_max);
        self.subscriptions_max = lower_limit(self.subscriptions_max, user.subscriptions_max);
    }
}

/// The lower of two limits, where `None` is unlimited.
fn lower_limit(first: Option<usize>, second: Option<usize>) -> Option<usize> {
    first.into_iter().chain(second).min()
}

/// Describes a publishing session to the router.
#[inline]
pub(super) fn publisher<'m>(
    endpoint: &Endpoint,
    account: AccountId,
    echo: bool,
    cache_hint: &'m mut CacheHint,
    router: &Router,
) -> Publisher<'m> {
    Publisher {
        sender: Sender::new(router.lanes.shard(), endpoint.id),
        scope: Scope::published(account),
        echo,
        hint: cache_hint,
    }
}
