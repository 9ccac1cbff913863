//! A session's membership in an account: its limits there, its subscriptions, and its publish
//! counters.

use super::endpoint::Endpoint;
use super::settings::Settings;
use super::subscriptions::Subscriptions;
use trunkline_base::ids::AccountId;
use trunkline_routing::account::Account;
use trunkline_routing::auth::TokenUser;
use trunkline_routing::interest::{Memo, Scope};
use trunkline_routing::router::{Publisher, Router, Sender, Traffic};

#[derive(Debug)]
pub(super) struct Member {
    pub(super) rules: Rules,
    /// Whether the account counts the session among its connections.
    pub(super) is_counted: bool,
    /// Whether the session counts against the account's leaf node limit, instead of its connection
    /// limit.
    pub(super) is_leaf: bool,
    pub(super) subscriptions: Subscriptions,
    /// The cached routing result for the last subject.
    pub(super) memo: Memo,
    /// Messages that the session has published.
    pub(super) published: Traffic,
}

/// The limits and features that the account and the server set for a session.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rules {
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
    pub(super) fn new(rules: Rules) -> Member {
        Member {
            rules,
            is_counted: false,
            is_leaf: false,
            subscriptions: Subscriptions::new(),
            memo: Memo::default(),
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
        self.rules = Rules::new(account, settings);
        let joined = settings.accounts.get(account);
        self.is_counted = joined.is_some_and(if self.is_leaf {
            Account::admit_leaf
        } else {
            Account::admit
        });
        self.is_counted || joined.is_none()
    }

    /// Leaves the account. Returns whether the account was counting the session.
    pub(super) fn leave(&mut self, settings: &Settings) -> bool {
        let was_counted = std::mem::take(&mut self.is_counted);
        let account = settings.accounts.get(self.rules.account);
        match account.filter(|_| was_counted) {
            Some(account) => {
                if self.is_leaf {
                    account.dismiss_leaf()
                } else {
                    account.dismiss()
                }
                true
            }
            None => false,
        }
    }

    /// Leaves the account if it is over its connection limit. Returns whether it did.
    pub(super) fn give_way(&mut self, settings: &Settings) -> bool {
        let account = settings.accounts.get(self.rules.account);
        let gives_way = if self.is_leaf {
            Account::shed_excess_leaf
        } else {
            Account::give_way
        };
        let has_left = self.is_counted && account.is_some_and(gives_way);
        self.is_counted &= !has_left;
        has_left
    }
}

impl Rules {
    pub(super) fn new(account: AccountId, settings: &Settings) -> Rules {
        let of = settings.accounts.get(account);
        let limits = of.map(|account| account.limits).unwrap_or_default();
        let lower = |limit: Option<u32>, of_server: usize| {
            limit.map_or(of_server, |limit| of_server.min(limit as usize))
        };
        let of_account = limits.subscriptions_max.map(|max| max as usize);
        let of_both = [of_account, settings.subscriptions_max];
        Rules {
            account,
            has_mappings: of.is_some_and(|account| !account.mappings.is_empty()),
            has_mqtt: settings.options.mqtt.is_some(),
            traces_contexts: of.is_some_and(|account| account.message_trace.is_some()),
            stamps_sender: of.is_some_and(|account| account.model().stamps_sender),
            payload_max: lower(limits.payload_max, settings.payload_max),
            subscriptions_max: of_both.into_iter().flatten().min(),
        }
    }
}

impl Rules {
    /// Applies the limits of a user JWT, where they are lower.
    pub(super) fn keep_to(&mut self, user: &TokenUser) {
        let payload_max = user.payload_max.unwrap_or(usize::MAX);
        self.payload_max = self.payload_max.min(payload_max);
        let of_both = [self.subscriptions_max, user.subscriptions_max];
        self.subscriptions_max = of_both.into_iter().flatten().min();
    }
}

/// Describes a publishing session to the router.
#[inline]
pub(super) fn publisher<'m>(
    endpoint: &Endpoint,
    account: AccountId,
    echo: bool,
    memo: &'m mut Memo,
    router: &Router,
) -> Publisher<'m> {
    Publisher {
        sender: Sender::new(router.lanes.shard(), endpoint.id),
        scope: Scope::published(account),
        echo,
        memo,
    }
}
