//! The subscriptions by which another server receives JetStream API requests. *Control path.*
//!
//! A server with JetStream handles its clients' requests itself, and so only records these
//! subscriptions, without applying them. They apply only while a reload has disabled its JetStream.

use super::Route;
use crate::session::role::Context;
use std::collections::BTreeSet;
use trunkline_base::subject;
use trunkline_protocols::protocol::route::InterestOp;
use trunkline_routing::interest::{SYSTEM_QUEUE, marker_subject};

const MAX_ACCOUNTS: usize = 1 << 16;
const MAX_PATTERNS: usize = 256;
const MAX_NAME_BYTES: usize = 512;

/// The deferred subscriptions. Accounts and patterns are stored separately, and every account is
/// taken to have every pattern. A route keeps a separate set for the system account.
#[derive(Clone, Debug, Default)]
pub(super) struct ApiSubscriptions {
    accounts: BTreeSet<Box<[u8]>>,
    patterns: BTreeSet<Box<[u8]>>,
}

impl Route {
    /// Records the subscription if it is for the JetStream API. Returns `true` if the caller must
    /// ignore the subscription for now.
    pub(super) fn defer_api_subscription(
        &mut self,
        update: &InterestOp<'_>,
        context: &Context<'_>,
    ) -> bool {
        let settings = context.settings;
        let policy = &settings.link_settings(&self.info).policy;
        if policy.replication_account.is_none()
            || !is_api_subscription(update, &settings.info.domain)
        {
            return false;
        }

        let system = settings.accounts.name(settings.accounts.system());
        let is_system = update.account == system.as_bytes();
        let ApiSubscriptions { accounts, patterns } =
            &mut self.api_subscriptions[usize::from(is_system)];
        let is_short = update.account.len().max(update.pattern.len()) <= MAX_NAME_BYTES;
        if update.weight == 0 {
            accounts.remove(update.account);
        } else if is_short && accounts.len() < MAX_ACCOUNTS && patterns.len() < MAX_PATTERNS {
            accounts.insert(update.account.into());
            patterns.insert(update.pattern.into());
        }

        settings.options.is_replicated()
    }

    /// Applies or withdraws the deferred subscriptions after a reload has disabled or enabled
    /// JetStream.
    pub(super) fn reapply_api_subscriptions(&mut self, context: &mut Context<'_>) {
        let weight = u32::from(!context.settings.options.is_replicated());
        for deferred in self.api_subscriptions.clone() {
            for name in &deferred.accounts {
                let account = self.account_named(name, context);
                for pattern in &deferred.patterns {
                    let update = InterestOp {
                        origin: b"",
                        account: name,
                        pattern,
                        queue: SYSTEM_QUEUE,
                        weight,
                    };
                    self.apply_peer_interest(account, update, context);
                }
            }
        }
    }
}

/// Whether this is a subscription for JetStream API requests. Direct gets are excluded, since they
/// go to any replica.
fn is_api_subscription(update: &InterestOp<'_>, domain: &str) -> bool {
    const DIRECT_GET: &[u8] = b".DIRECT.GET.";
    let mut windows = update.pattern.windows(DIRECT_GET.len());
    let is_of_other_domain = update.pattern.strip_prefix(b"$JS.").is_some_and(|rest| {
        let mut tokens = subject::tokens(rest);
        tokens.next() != Some(domain.as_bytes()) && tokens.next() == Some(b"API")
    });

    update.queue == SYSTEM_QUEUE
        && marker_subject(update.pattern, update.queue).is_none()
        && update.origin.is_empty()
        && !windows.any(|part| part == DIRECT_GET)
        && !is_of_other_domain
}
