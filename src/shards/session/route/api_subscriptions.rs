//! The subscriptions by which another server receives JetStream API requests. *Control path.*
//!
//! A server with JetStream handles its clients' requests itself, and so only records these
//! subscriptions, without applying them. They apply only while a reload has disabled its JetStream.

use super::Route;
use crate::session::role::Context;
use std::collections::BTreeSet;
use trunkline_base::subject;
use trunkline_protocols::protocol::route::Announced;
use trunkline_routing::interest::{SYSTEM_QUEUE, led_subject};

const ACCOUNTS_MAX: usize = 1 << 16;
const PATTERNS_MAX: usize = 256;
const NAME_BYTES_MAX: usize = 512;

/// The deferred subscriptions. Accounts and patterns are stored separately, and every account is
/// taken to have every pattern. A route keeps a separate set for the system account.
#[derive(Clone, Debug, Default)]
pub(super) struct Fronts {
    accounts: BTreeSet<Box<[u8]>>,
    patterns: BTreeSet<Box<[u8]>>,
}

impl Route {
    /// Records the subscription if it is for the JetStream API. Returns `true` if the caller must
    /// ignore the subscription for now.
    pub(super) fn sets_aside(&mut self, announced: &Announced<'_>, context: &Context<'_>) -> bool {
        let settings = context.settings;
        let terms = &settings.links(&self.facts).terms;
        if terms.replicates_in.is_none() || !is_front(announced, &settings.info.domain) {
            return false;
        }
        let is_system = announced.account
            == settings
                .accounts
                .name(settings.accounts.system())
                .as_bytes();
        let Fronts { accounts, patterns } = &mut self.fronts[usize::from(is_system)];
        let is_short = announced.account.len().max(announced.pattern.len()) <= NAME_BYTES_MAX;
        if announced.weight == 0 {
            accounts.remove(announced.account);
        } else if is_short && accounts.len() < ACCOUNTS_MAX && patterns.len() < PATTERNS_MAX {
            accounts.insert(announced.account.into());
            patterns.insert(announced.pattern.into());
        }
        settings.options.is_replicated()
    }

    /// Applies or withdraws the deferred subscriptions after a reload has disabled or enabled
    /// JetStream.
    pub(super) fn reapply_api_subscriptions(&mut self, context: &mut Context<'_>) {
        let all = self.fronts.clone();
        for (name, patterns) in all
            .iter()
            .flat_map(|it| it.accounts.iter().map(|name| (name, &it.patterns)))
        {
            let account = self.account_named(name, context);
            for pattern in patterns {
                let announced = Announced {
                    origin: b"",
                    account: name,
                    pattern,
                    queue: SYSTEM_QUEUE,
                    weight: u32::from(!context.settings.options.is_replicated()),
                };
                self.apply_interest_of_peer(account, announced, context);
            }
        }
    }
}

/// Whether this is a subscription for JetStream API requests. Direct gets are excluded, since they
/// go to any replica.
fn is_front(announced: &Announced<'_>, domain: &str) -> bool {
    const DIRECT_GET: &[u8] = b".DIRECT.GET.";
    let mut parts = announced.pattern.windows(DIRECT_GET.len());
    let is_of_other_domain = |rest: &[u8]| {
        let mut tokens = subject::tokens(rest);
        tokens
            .next()
            .is_some_and(|first| first != domain.as_bytes())
            && tokens.next() == Some(b"API")
    };
    announced.queue == SYSTEM_QUEUE
        && led_subject(announced.pattern, announced.queue).is_none()
        && announced.origin.is_empty()
        && !parts.any(|part| part == DIRECT_GET)
        && !announced
            .pattern
            .strip_prefix(b"$JS.")
            .is_some_and(is_of_other_domain)
}
