//! A session's subscriptions, keyed by the peer's sids.
//!
//! A subscription that has had its last delivery is *exhausted*. The shard removes it a little
//! later, outside the delivery path. To the peer it has already ended, so an operation that
//! encounters an exhausted subscription removes it first, and the shard then skips it.

use super::endpoint::Endpoint;
use super::role::Context;
use super::settings::Settings;
use std::sync::atomic::Ordering::Relaxed;
use trunkline_base::ids::{AccountId, Slot};
use trunkline_base::key_table::KeyTable;
use trunkline_base::limits::{DEEP_TOKENS_MAX, SHALLOW_TOKENS};
use trunkline_base::subject::Pattern;
use trunkline_protocols::protocol::reply::ErrorReply;
use trunkline_routing::interest::{Interest, LimitExceeded, NewSubscription, SubscriptionId};
use trunkline_routing::router::Router;

/// A client with fewer subscriptions than this may use the reserve of the memory budget.
const FEW_SUBSCRIPTIONS: usize = 100;

#[derive(Debug)]
pub(crate) struct Subscriptions {
    by_sid: KeyTable,
    /// The number of tokens beyond `SHALLOW_TOKENS`, summed over all wildcard subscriptions.
    deep_tokens: usize,
}

/// The arguments of a `SUB`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Subscribe<'a> {
    pub(crate) subject: &'a [u8],
    /// Empty for a plain subscription.
    pub(crate) queue: &'a [u8],
    pub(crate) sid: &'a [u8],
}

impl Subscriptions {
    pub(crate) fn new() -> Subscriptions {
        Subscriptions {
            by_sid: KeyTable::new(),
            deep_tokens: 0,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.by_sid.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_sid.is_empty()
    }

    /// The subscription IDs, in arbitrary order.
    pub(crate) fn ids(&self) -> impl Iterator<Item = SubscriptionId> {
        self.by_sid.keys()
    }

    pub(crate) fn find(&self, sid: &[u8], router: &Router) -> Option<SubscriptionId> {
        let interest = &router.interest;
        self.by_sid.find(interest.hash(sid), |id| {
            interest.subscription(id).sid.as_slice() == sid
        })
    }

    /// Checks that the server has memory for another subscription of this client. The last quarter
    /// of the budget is for clients with few subscriptions, and the last eighth is not for the
    /// account that has most of this shard's. So neither can keep the others from subscribing.
    pub(super) fn check_memory(
        &self,
        account: AccountId,
        interest: &Interest,
        settings: &Settings,
    ) -> Result<(), ErrorReply<'static>> {
        let eighth = settings.options.subscription_bytes_max() / 8;
        let used = settings.totals.subscription_bytes.load(Relaxed);
        if used <= 6 * eighth {
            return Ok(());
        }

        let of_account = interest.subscription_count_of(account);
        let is_dominant = of_account > FEW_SUBSCRIPTIONS.max(interest.subscription_count() / 2);
        let bytes_max = if is_dominant { 7 * eighth } else { 8 * eighth };
        if self.len() >= FEW_SUBSCRIPTIONS || used > bytes_max {
            return Err(ErrorReply::SubscriptionMemoryExceeded);
        }
        Ok(())
    }

    /// Adds a subscription, unless its sid is in use.
    pub(crate) fn add(
        &mut self,
        account: AccountId,
        slot: Slot,
        subscribe: Subscribe<'_>,
        router: &mut Router,
    ) -> Result<(), ErrorReply<'static>> {
        if self.find(subscribe.sid, router).is_some() {
            return Ok(());
        }

        let pattern = Pattern::new(subscribe.subject).ok_or(ErrorReply::InvalidSubject)?;
        let deep_tokens = deep_tokens(pattern);
        if self.deep_tokens + deep_tokens > DEEP_TOKENS_MAX {
            return Err(ErrorReply::WildcardTokensExceeded);
        }

        let subscription = NewSubscription {
            account,
            slot,
            pattern,
            queue: subscribe.queue,
            sid: subscribe.sid,
        };
        let id = router.subscribe(&subscription).map_err(limit_error)?;
        self.deep_tokens += deep_tokens;
        self.by_sid.insert(router.interest.hash(subscribe.sid), id);
        Ok(())
    }

    /// Ends a subscription after `max` deliveries in total, or immediately if `max` is `None` or
    /// already reached. If `trace_peer` is given, an immediate end is logged as a trace line of
    /// that connection.
    pub(crate) fn end_after(
        &mut self,
        sid: &[u8],
        max: Option<u64>,
        trace_peer: Option<&Endpoint>,
        context: &mut Context<'_>,
    ) {
        let Some(id) = self.find(sid, context.router) else {
            return;
        };

        let interest = &mut context.router.interest;
        if let Some(max) = max
            && max > interest.delivered(id)
            && !interest.is_exhausted(id)
        {
            interest.limit_deliveries(id, max);
        } else {
            self.end(id, trace_peer, context);
        }
    }

    /// Frees a sid if its subscription is exhausted.
    pub(super) fn end_if_exhausted(
        &mut self,
        sid: &[u8],
        peer: &Endpoint,
        context: &mut Context<'_>,
    ) {
        if context.router.has_exhausted()
            && let Some(id) = self.find(sid, context.router)
            && context.router.interest.is_exhausted(id)
        {
            self.end(id, Some(peer), context);
        }
    }

    /// Ends the exhausted subscriptions, so that they count against no limit. Returns whether there
    /// were any.
    #[cold]
    pub(super) fn end_all_exhausted(&mut self, peer: &Endpoint, context: &mut Context<'_>) -> bool {
        let old_len = self.len();
        for id in context.router.exhausted_for(peer.id.slot) {
            if context.router.interest.is_exhausted(id) {
                self.end(id, Some(peer), context);
            }
        }
        self.len() < old_len
    }

    /// Ends one subscription.
    pub(super) fn end(
        &mut self,
        id: SubscriptionId,
        trace_peer: Option<&Endpoint>,
        context: &mut Context<'_>,
    ) {
        let interest = &context.router.interest;
        let sid = interest.subscription(id).sid.clone();
        if self.deep_tokens > 0 {
            let (_, pattern) = interest.pattern_of_subscription(id);
            self.deep_tokens -= Pattern::new(pattern).map_or(0, deep_tokens);
        }

        self.by_sid.remove(interest.hash(sid.as_slice()), id);
        trace_end(sid.as_slice(), trace_peer, context);
        context.services.unsubscribe(context.router, id);
    }

    /// Sets the subscriptions' new IDs after the session has moved to another shard.
    pub(super) fn renumber(&mut self, ids: &[SubscriptionId], interest: &Interest) {
        self.by_sid = KeyTable::new();
        for id in ids {
            let sid = &interest.subscription(*id).sid;
            self.by_sid.insert(interest.hash(sid.as_slice()), *id);
        }
    }

    /// Ends as many subscriptions as the turn's work budget allows. Returns whether all have ended.
    pub(crate) fn end_some(
        &mut self,
        trace_peer: Option<&Endpoint>,
        context: &mut Context<'_>,
    ) -> bool {
        while let Some(id) = self.by_sid.pop() {
            if context.log.trace {
                let sid = context.router.interest.subscription(id).sid.clone();
                trace_end(sid.as_slice(), trace_peer, context);
            }
            context.services.unsubscribe(context.router, id);
            if context.router.is_spent() {
                break;
            }
        }

        if self.is_empty() {
            self.deep_tokens = 0;
        }
        self.is_empty()
    }
}

fn trace_end(sid: &[u8], trace_peer: Option<&Endpoint>, context: &mut Context<'_>) {
    if let Some(endpoint) = trace_peer {
        context.log.trace(|| {
            let sid = String::from_utf8_lossy(sid);
            endpoint.log_line(&format!("<-> [DELSUB {sid}]"))
        });
    }
}

fn limit_error(limit: LimitExceeded) -> ErrorReply<'static> {
    match limit {
        LimitExceeded::Groups => ErrorReply::QueueGroupsExceeded,
        LimitExceeded::Duplicates => ErrorReply::DuplicatesExceeded,
        LimitExceeded::Wildcards => ErrorReply::WildcardsExceeded,
    }
}

/// Number of a pattern's tokens beyond [`SHALLOW_TOKENS`]. Every shard has to store them.
fn deep_tokens(pattern: Pattern<'_>) -> usize {
    if pattern.is_literal() {
        return 0;
    }
    pattern.token_count().saturating_sub(SHALLOW_TOKENS)
}
