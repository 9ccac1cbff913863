//! Routes replies to a subscription that no link has announced yet. *Off the hot path.*
//!
//! Between clusters, interest and messages use different connections, so a request can overtake the
//! subscription for its reply. The requester's server therefore prefixes the reply subject with a
//! *mark*. A **reply route** stands in for the subscription until the subscription arrives, for at
//! most two seconds. A reply that uses the route gets the mark again.
//!
//! nats-server sends a marked reply only to the gateway that the mark identifies, and the
//! requester's server publishes it for all other recipients. Trunkline publishes it normally, so a
//! marked reply from Trunkline is not published again. If the requester's server is a nats-server
//! and the reply has other recipients, the reply takes a **detour**: it goes only to that gateway,
//! and the others receive what the requester's server publishes.
//!
//! The request, the link and the responder may be on three different shards. So the request's shard
//! announces the reply route before it forwards the request, and all shards expire it at the same
//! time.

use super::forwarding_rules::INTEREST_PROPAGATION_DELAY;
use super::{LinkKey, Links, OpenLink, Router, interest_updates};
use crate::interest::{CacheHint, InterestUpdate, Layer, Recipients, ReplyRoute, Scope};
use crate::links::{InterestSource, LinkKind};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::codec::{Decode, Encode};
use trunkline_base::ids::{AccountId, ClientNumber, Slot};
use trunkline_base::subject::{Pattern, is_imported_reply, matches};
use trunkline_protocols::protocol::route::marks::ReplyMark;

/// Maximum number of reply routes. Beyond it, the oldest is removed.
const ROUTES_MAX: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct ReplyRoutes {
    /// Keyed by reply subject. Few subjects have more than one route.
    by_subject: BTreeMap<Box<[u8]>, Vec<PendingRoute>>,
    /// The number of routes per link.
    counts: BTreeMap<LinkKey, usize>,
    /// Expiry time, link, account and reply subject of each route, in the order of insertion. It
    /// may include routes that were already removed.
    expiry_queue: VecDeque<(MonoTime, LinkKey, AccountId, Box<[u8]>)>,
}

#[derive(Clone, Copy, Debug)]
struct PendingRoute {
    link: LinkKey,
    account: AccountId,
    mark: ReplyMark,
    /// A detour always lasts its full time. A reply that is between two shards when its detour ends
    /// would miss the subscribers on the first one.
    is_detour: bool,
    /// Whether the shard had interest tables when the route was added.
    is_in_table: bool,
}

impl ReplyRoutes {
    pub(super) fn check_invariants(&self) {
        let Self {
            by_subject,
            counts,
            expiry_queue,
        } = self;
        let count: usize = by_subject.values().map(Vec::len).sum();
        assert_eq!(counts.values().sum::<usize>(), count);
        assert!(
            (count..=ROUTES_MAX).contains(&expiry_queue.len()),
            "each route has an end"
        );
    }
    #[inline]
    fn find(&self, link: LinkKey, account: AccountId, reply: &[u8]) -> Option<&PendingRoute> {
        let mut routes = self.by_subject.get(reply)?.iter();
        routes.find(|route| route.link == link && route.account == account)
    }
}

impl Links {
    /// The mark for `subject` on a link, if it has a reply route there.
    #[inline]
    pub(super) fn reply_route(
        &self,
        link: &OpenLink,
        account: AccountId,
        subject: &[u8],
    ) -> Option<ReplyMark> {
        let routes = self
            .reply_routes()
            .filter(|routes| !routes.by_subject.is_empty())?;
        Some(routes.find(link.key(), account, subject)?.mark)
    }

    /// When `expire_reply_routes` has something to do.
    #[inline]
    pub fn next_reply_route_expiry(&self) -> Option<MonoTime> {
        Some(self.reply_routes()?.expiry_queue.front()?.0)
    }

    /// The subjects of an account's reply routes. The interest tables of two shards may differ in
    /// these subjects.
    pub(in crate::router) fn reply_routes_in(&self, account: AccountId) -> Vec<Box<[u8]>> {
        let entries = self
            .reply_routes()
            .into_iter()
            .flat_map(|routes| &routes.by_subject);
        let matching =
            entries.filter(|(_, routes)| routes.iter().any(|route| route.account == account));
        matching.map(|(reply, _)| reply.clone()).collect()
    }

    #[inline]
    fn reply_routes(&self) -> Option<&ReplyRoutes> {
        Some(&self.relay.as_ref()?.reply_routes)
    }
}

/// Adds a reply route for a message with a marked reply subject that arrived on the link `from`.
pub fn start_reply_route(
    router: &mut Router,
    from: Slot,
    account: AccountId,
    reply: &[u8],
    mark: ReplyMark,
) {
    let is_match =
        |link: &&OpenLink| link.kind == LinkKind::GatewayOut && link.hash == mark.cluster();
    let gateway = router.links.peers().find(is_match);
    // A leaf node must not be able to direct replies to a cluster of its choice.
    let leaf = router.links.get(from).filter(|link| link.kind.is_leaf());
    let is_literal = Pattern::new(reply).is_some_and(Pattern::is_literal);
    let Some(link) = leaf.or(gateway).filter(|_| is_literal) else {
        return;
    };
    let link_key = link.key();
    let is_gateway = leaf.is_none();
    // nats-server does not republish the responses of service imports.
    let republishes = is_gateway && !link.is_trunkline && !is_imported_reply(reply);
    // Only the link's shard knows whether the reply route has been replaced. An announcement that
    // this shard has received from it may not have been queued for the responder's shard yet.
    let is_local = router.links.find_by_key(link_key).is_some();
    let routes = router.links.reply_routes();
    if routes.is_none_or(|routes| is_local && routes.find(link_key, account, reply).is_some()) {
        return;
    }
    // A known wildcard subscription may belong to a client other than the requester.
    let (is_covered, has_other_recipients) = recipients_of_reply(router, link_key, account, reply);
    if is_covered && (!is_gateway || router.interest.has_remote_pattern(account, reply)) {
        return;
    }
    let mut encoded = mark.to_bytes().as_flattened().to_vec();
    let flags = [
        link_key.is_accepted_leaf,
        republishes && has_other_recipients,
    ]
    .map(u64::from);
    let expires_at = router.now.after(INTEREST_PROPAGATION_DELAY).nanos();
    encoded.put_varints(&[link_key.number.0, flags[0], flags[1], expires_at]);
    let update = InterestUpdate::new(Layer::reply_routes(account), reply, &encoded, 1);
    router.lanes.announce_change(&update);
    apply_reply_route(router, &update);
}

/// Whether a link is known to get a reply, and whether the reply may have other recipients.
fn recipients_of_reply(
    router: &mut Router,
    link: LinkKey,
    account: AccountId,
    reply: &[u8],
) -> (bool, bool) {
    let slot = router.links.find_by_key(link).map(|link| link.id.slot);
    let scope = Scope::published(account);
    let resolved = router
        .interest
        .answer(scope, reply, &mut CacheHint::default());
    match resolved.map(|resolved| resolved.answer.recipients()) {
        None | Some(Recipients::None) => (false, false),
        Some(Recipients::Many(fanout)) if slot.is_some_and(|slot| fanout.links.contains(&slot)) => {
            let has_no_locals = fanout.targets.is_empty() && fanout.groups.is_empty();
            let has_other_recipients =
                !has_no_locals || !fanout.shards.is_empty() || fanout.links.len() > 1;
            (true, has_other_recipients)
        }
        Some(_) => (false, true),
    }
}

/// Applies an announcement from `start_reply_route`, on any shard.
pub(in crate::router) fn apply_reply_route(router: &mut Router, update: &InterestUpdate<'_>) {
    let account = update.layer.account();
    let reply = update.pattern;
    // The update's `queue` field carries the encoded route, not a queue name.
    let (mark, mut encoded) =
        ReplyMark::from_bytes(update.queue).expect("the announcing shard encoded a mark");
    let numbers = encoded
        .take_varints()
        .expect("four varints follow the mark");
    let [number, is_accepted_leaf, is_detour, expires_at] = numbers;
    let expires_at = MonoTime::ZERO.after(Duration::from_nanos(expires_at));
    let link = LinkKey {
        number: ClientNumber(number),
        is_accepted_leaf: is_accepted_leaf > 0,
    };
    let is_in_table = router.links.has_interest_tables();
    let routes = router
        .links
        .relay
        .as_mut()
        .map(|relay| &mut relay.reply_routes);
    // The route may already have expired while a shard without sessions was asleep.
    let routes = routes.filter(|_| router.now < expires_at);
    let Some(routes) = routes.filter(|routes| routes.find(link, account, reply).is_none()) else {
        return;
    };
    routes
        .by_subject
        .entry(reply.into())
        .or_default()
        .push(PendingRoute {
            link,
            account,
            mark,
            is_detour: is_detour > 0,
            is_in_table,
        });
    *routes.counts.entry(link).or_default() += 1;
    routes
        .expiry_queue
        .push_back((expires_at, link, account, reply.into()));
    refresh_reply_route(router, account, reply);
    interest_updates::change_non_leaf_weight(
        router,
        account,
        reply,
        InterestSource::Gateway,
        0,
        is_in_table.into(),
    );
    expire_reply_routes(router);
}

pub fn expire_reply_routes(router: &mut Router) {
    while let Some(relay) = &mut router.links.relay {
        let expiry_queue = &mut relay.reply_routes.expiry_queue;
        let is_due = expiry_queue.len() > ROUTES_MAX
            || expiry_queue
                .front()
                .is_some_and(|entry| entry.0 <= router.now);
        let Some((_, link, account, reply)) = is_due.then(|| expiry_queue.pop_front()).flatten()
        else {
            return;
        };
        remove_reply_route(router, link, account, &reply);
    }
}

/// Removes the reply routes that a link's newly announced plain subscription makes unnecessary.
#[inline]
pub fn replace_reply_routes(router: &mut Router, slot: Slot, account: AccountId, pattern: &[u8]) {
    if router.links.next_reply_route_expiry().is_some() {
        remove_served_routes(router, slot, account, pattern);
    }
}

#[inline(never)]
fn remove_served_routes(router: &mut Router, slot: Slot, account: AccountId, pattern: &[u8]) {
    let Some(link) = router.links.get(slot).map(OpenLink::key) else {
        return;
    };
    if Pattern::new(pattern).is_some_and(Pattern::is_literal) {
        let route =
            (router.links.reply_routes()).and_then(|routes| routes.find(link, account, pattern));
        if route.is_some_and(|route| !route.is_detour) {
            remove_reply_route(router, link, account, pattern);
        }
        return;
    }
    let is_served = |route: &PendingRoute, reply: &[u8]| {
        route.account == account && !route.is_detour && matches(pattern, reply)
    };
    for (account, reply) in reply_routes_on(router, link, is_served) {
        remove_reply_route(router, link, account, &reply);
    }
}

/// Updates a link's reply routes after it opened, closed or migrated.
pub(in crate::router) fn refresh_link_reply_routes(router: &mut Router, link: LinkKey) {
    for (account, reply) in reply_routes_on(router, link, |_, _| true) {
        refresh_reply_route(router, account, &reply);
    }
}

/// The accounts and subjects of a link's reply routes that satisfy `predicate`.
fn reply_routes_on(
    router: &mut Router,
    link: LinkKey,
    predicate: impl Fn(&PendingRoute, &[u8]) -> bool,
) -> Vec<(AccountId, Box<[u8]>)> {
    let routes = router.links.reply_routes();
    let Some(routes) = routes.filter(|routes| routes.counts.contains_key(&link)) else {
        return Vec::new();
    };
    let mut found = Vec::new();
    for (reply, pending) in &routes.by_subject {
        let matching = pending
            .iter()
            .filter(|entry| entry.link == link && predicate(entry, reply));
        found.extend(matching.map(|route| (route.account, reply.clone())));
    }
    router
        .interest
        .budget
        .charge(routes.by_subject.len() * cost::NODE);
    found
}

/// Points a subject at the current locations of its reply routes' links.
fn refresh_reply_route(router: &mut Router, account: AccountId, reply: &[u8]) {
    let links = &router.links;
    let pending = links
        .reply_routes()
        .and_then(|routes| routes.by_subject.get(reply));
    let mut found: Option<ReplyRoute> = None;
    for route in pending
        .into_iter()
        .flatten()
        .filter(|entry| entry.account == account)
    {
        let slot = links.find_by_key(route.link).map(|link| link.id.slot);
        let shard = links.shard_of(route.link);
        if slot.is_none() && shard.is_none() {
            continue;
        }
        let found = found.get_or_insert_default();
        if route.is_detour {
            *found = ReplyRoute::default();
        }
        found.links.extend(slot);
        shard
            .into_iter()
            .for_each(|entry| found.shards.insert(entry));
        if route.is_detour {
            found.is_detour = true;
            break;
        }
    }
    router.interest.set_reply_route(account, reply, found);
}

fn remove_reply_route(router: &mut Router, link: LinkKey, account: AccountId, reply: &[u8]) {
    let Some(relay) = &mut router.links.relay else {
        return;
    };
    let ReplyRoutes {
        by_subject, counts, ..
    } = &mut relay.reply_routes;
    let Some(routes) = by_subject.get_mut(reply) else {
        return;
    };
    let is_match = |route: &mut PendingRoute| route.link == link && route.account == account;
    let Some(route) = routes.extract_if(.., is_match).next() else {
        return;
    };
    if routes.is_empty() {
        by_subject.remove(reply);
    }
    let remaining = counts.remove(&link).map_or(0, |count| count - 1);
    counts.extend((remaining > 0).then_some((link, remaining)));
    refresh_reply_route(router, account, reply);
    interest_updates::change_non_leaf_weight(
        router,
        account,
        reply,
        InterestSource::Gateway,
        route.is_in_table.into(),
        0,
    );
}
