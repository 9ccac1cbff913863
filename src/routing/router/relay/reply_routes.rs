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
use super::interest_updates::change_non_leaf_weight;
use super::{LinkKey, Links, OpenLink, Router};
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
    /// The routes in the order of insertion. It may include routes that were already removed.
    expiry_queue: VecDeque<Expiry>,
}

/// When a reply route expires.
#[derive(Debug)]
struct Expiry {
    at: MonoTime,
    link: LinkKey,
    account: AccountId,
    reply: Box<[u8]>,
}

/// Who receives a reply without a reply route on a link.
#[derive(Default)]
struct ReplyRecipients {
    /// Whether the link is known to get the reply.
    is_covered: bool,
    /// Whether the reply may have other recipients.
    has_others: bool,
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
        Some(self.reply_routes()?.expiry_queue.front()?.at)
    }

    /// The subjects of an account's reply routes. The interest tables of two shards may differ in
    /// these subjects.
    pub(in crate::router) fn reply_routes_in(&self, account: AccountId) -> Vec<Box<[u8]>> {
        self.reply_routes()
            .into_iter()
            .flat_map(|routes| &routes.by_subject)
            .filter(|(_, routes)| routes.iter().any(|route| route.account == account))
            .map(|(reply, _)| reply.clone())
            .collect()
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
    if !Pattern::new(reply).is_some_and(Pattern::is_literal) {
        return;
    }

    // A leaf node must not be able to direct replies to a cluster of its choice.
    let leaf = router.links.get(from).filter(|link| link.kind.is_leaf());
    let gateway = router
        .links
        .peers()
        .find(|link| link.kind == LinkKind::GatewayOut && link.hash == mark.cluster());
    let Some(link) = leaf.or(gateway) else {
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
    let recipients = recipients_of_reply(router, link_key, account, reply);
    if recipients.is_covered && (!is_gateway || router.interest.has_remote_pattern(account, reply))
    {
        return;
    }

    // Announce the route to the other shards, and apply it here.
    let is_detour = republishes && recipients.has_others;
    let mut encoded = mark.to_bytes().as_flattened().to_vec();
    encoded.put_varints(&[
        link_key.number.0,
        link_key.is_accepted_leaf.into(),
        is_detour.into(),
        router.now.after(INTEREST_PROPAGATION_DELAY).nanos(),
    ]);
    let update = InterestUpdate::new(Layer::reply_routes(account), reply, &encoded, 1);
    router.lanes.announce_change(&update);
    apply_reply_route(router, &update);
}

fn recipients_of_reply(
    router: &mut Router,
    link: LinkKey,
    account: AccountId,
    reply: &[u8],
) -> ReplyRecipients {
    let slot = router.links.find_by_key(link).map(|link| link.id.slot);
    let scope = Scope::published(account);
    let hint = &mut CacheHint::default();
    let resolved = router.interest.answer(scope, reply, hint);

    match resolved.map(|resolved| resolved.answer.recipients()) {
        None | Some(Recipients::None) => ReplyRecipients::default(),
        Some(Recipients::Many(fanout)) if slot.is_some_and(|slot| fanout.links.contains(&slot)) => {
            let has_locals = !fanout.targets.is_empty() || !fanout.groups.is_empty();
            ReplyRecipients {
                is_covered: true,
                has_others: has_locals || !fanout.shards.is_empty() || fanout.links.len() > 1,
            }
        }
        Some(_) => ReplyRecipients {
            is_covered: false,
            has_others: true,
        },
    }
}

/// Applies an announcement from `start_reply_route`, on any shard.
pub(in crate::router) fn apply_reply_route(router: &mut Router, update: &InterestUpdate<'_>) {
    let account = update.layer.account();
    let reply = update.pattern;

    // The update's `queue` field carries the encoded route, not a queue name.
    let (mark, mut encoded) =
        ReplyMark::from_bytes(update.queue).expect("the announcing shard encoded a mark");
    let [number, is_accepted_leaf, is_detour, expires_at] = encoded
        .take_varints()
        .expect("four varints follow the mark");
    let expires_at = MonoTime::ZERO.after(Duration::from_nanos(expires_at));
    let link = LinkKey {
        number: ClientNumber(number),
        is_accepted_leaf: is_accepted_leaf > 0,
    };

    let is_in_table = router.links.has_interest_tables();
    let Some(relay) = &mut router.links.relay else {
        return;
    };
    let routes = &mut relay.reply_routes;
    // The route may already have expired while a shard without sessions was asleep.
    if expires_at <= router.now || routes.find(link, account, reply).is_some() {
        return;
    }

    let same_subject = routes.by_subject.entry(reply.into()).or_default();
    same_subject.push(PendingRoute {
        link,
        account,
        mark,
        is_detour: is_detour > 0,
        is_in_table,
    });
    *routes.counts.entry(link).or_default() += 1;
    routes.expiry_queue.push_back(Expiry {
        at: expires_at,
        link,
        account,
        reply: reply.into(),
    });

    refresh_reply_route(router, account, reply);
    let weight = is_in_table.into();
    change_non_leaf_weight(router, account, reply, InterestSource::Gateway, 0, weight);
    expire_reply_routes(router);
}

/// Removes the routes that have expired, and the oldest ones beyond `ROUTES_MAX`.
pub fn expire_reply_routes(router: &mut Router) {
    while let Some(relay) = &mut router.links.relay {
        let queue = &mut relay.reply_routes.expiry_queue;
        let is_full = queue.len() > ROUTES_MAX;
        let Some(oldest) = queue.pop_front_if(|oldest| is_full || oldest.at <= router.now) else {
            return;
        };
        remove_reply_route(router, oldest.link, oldest.account, &oldest.reply);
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

    // A literal pattern serves only its own subject, which saves the scan.
    if Pattern::new(pattern).is_some_and(Pattern::is_literal) {
        if let Some(routes) = router.links.reply_routes()
            && let Some(route) = routes.find(link, account, pattern)
            && !route.is_detour
        {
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
        for route in pending {
            if route.link == link && predicate(route, reply) {
                found.push((route.account, reply.clone()));
            }
        }
    }
    router.charge(routes.by_subject.len() * cost::NODE);
    found
}

/// Points a subject at the current locations of its reply routes' links.
fn refresh_reply_route(router: &mut Router, account: AccountId, reply: &[u8]) {
    let links = &router.links;
    let pending = links
        .reply_routes()
        .and_then(|routes| routes.by_subject.get(reply));

    let mut found: Option<ReplyRoute> = None;
    for route in pending.into_iter().flatten() {
        if route.account != account {
            continue;
        }
        let slot = links.find_by_key(route.link).map(|link| link.id.slot);
        let shard = links.shard_of(route.link);
        if slot.is_none() && shard.is_none() {
            continue;
        }

        // A detour replaces all other routes of the subject.
        let found = found.get_or_insert_default();
        if route.is_detour {
            *found = ReplyRoute::default();
        }
        found.links.extend(slot);
        if let Some(shard) = shard {
            found.shards.insert(shard);
        }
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
    let routes = &mut relay.reply_routes;
    let Some(same_subject) = routes.by_subject.get_mut(reply) else {
        return;
    };
    let is_match = |route: &mut PendingRoute| route.link == link && route.account == account;
    let Some(route) = same_subject.extract_if(.., is_match).next() else {
        return;
    };

    if same_subject.is_empty() {
        routes.by_subject.remove(reply);
    }
    if let Some(count @ 2..) = routes.counts.remove(&link) {
        routes.counts.insert(link, count - 1);
    }

    refresh_reply_route(router, account, reply);
    let weight = route.is_in_table.into();
    change_non_leaf_weight(router, account, reply, InterestSource::Gateway, weight, 0);
}
