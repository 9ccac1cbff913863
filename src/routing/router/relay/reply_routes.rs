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

use super::forwarding_rules::UNKNOWN_FOR;
use super::{LinkName, Links, OpenLink, Router, interest_updates};
use crate::interest::{InterestUpdate, Layer, Memo, Recipients, ReplyRoute, Scope};
use crate::links::{LinkKind, Source};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_base::codec::{Put, Take};
use trunkline_base::ids::{AccountId, ClientNumber, Slot};
use trunkline_base::subject::{Pattern, is_imported_reply, matches};
use trunkline_protocols::protocol::route::marks::Mark;

/// Maximum number of reply routes. Beyond it, the oldest is removed.
const ROUTES_MAX: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct ReplyRoutes {
    /// Keyed by reply subject. Few subjects have more than one route.
    all: BTreeMap<Box<[u8]>, Vec<PendingRoute>>,
    /// The number of routes per link.
    counts: BTreeMap<LinkName, usize>,
    /// Expiry time, link, account and reply subject of each route, in the order of insertion. It
    /// may include routes that were already removed.
    ends: VecDeque<(Now, LinkName, AccountId, Box<[u8]>)>,
}

#[derive(Clone, Copy, Debug)]
struct PendingRoute {
    link: LinkName,
    account: AccountId,
    mark: Mark,
    /// A detour always lasts its full time. A reply that is between two shards when its detour ends
    /// would miss the subscribers on the first one.
    is_detour: bool,
    /// Whether the shard had interest tables when the route was added.
    is_in_table: bool,
}

impl ReplyRoutes {
    pub(super) fn check_invariants(&self) {
        let Self { all, counts, ends } = self;
        let count: usize = all.values().map(Vec::len).sum();
        assert_eq!(counts.values().sum::<usize>(), count);
        assert!(
            (count..=ROUTES_MAX).contains(&ends.len()),
            "each route has an end"
        );
    }
    #[inline]
    fn find(&self, link: LinkName, account: AccountId, reply: &[u8]) -> Option<&PendingRoute> {
        let mut routes = self.all.get(reply)?.iter();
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
    ) -> Option<Mark> {
        let routes = self
            .reply_routes()
            .filter(|routes| !routes.all.is_empty())?;
        Some(routes.find(link.name(), account, subject)?.mark)
    }

    /// When `end_old_reply_routes` has something to do.
    #[inline]
    pub fn reply_route_ends_at(&self) -> Option<Now> {
        Some(self.reply_routes()?.ends.front()?.0)
    }

    /// The subjects of an account's reply routes. The interest tables of two shards may differ in
    /// these subjects.
    pub(in crate::router) fn reply_routes_in(&self, account: AccountId) -> Vec<Box<[u8]>> {
        let all = self
            .reply_routes()
            .into_iter()
            .flat_map(|routes| &routes.all);
        let own = all.filter(|(_, routes)| routes.iter().any(|route| route.account == account));
        own.map(|(reply, _)| reply.clone()).collect()
    }

    #[inline]
    fn reply_routes(&self) -> Option<&ReplyRoutes> {
        Some(&self.relay.as_ref()?.reply_routes)
    }
}

/// Adds a reply route for a message with a marked reply subject that arrived on the link `from`.
pub fn begin_reply_route(
    router: &mut Router,
    from: Slot,
    account: AccountId,
    reply: &[u8],
    mark: Mark,
) {
    let is_it = |link: &&OpenLink| link.kind == LinkKind::GatewayOut && link.hash == mark.cluster();
    let gateway = router.links.peers().find(is_it);
    // A leaf node must not be able to direct replies to a cluster of its choice.
    let leaf = router.links.get(from).filter(|link| link.kind.is_leaf());
    let is_literal = Pattern::new(reply).is_some_and(Pattern::is_literal);
    let Some(link) = leaf.or(gateway).filter(|_| is_literal) else {
        return;
    };
    let name = link.name();
    let is_gateway = leaf.is_none();
    // nats-server does not republish the responses of service imports.
    let publishes_anew = is_gateway && !link.is_trunkline && !is_imported_reply(reply);
    // Only the link's shard knows whether the reply route has been replaced. An announcement that
    // this shard has received from it may not have been queued for the responder's shard yet.
    let is_here = router.links.named(name).is_some();
    let routes = router.links.reply_routes();
    if routes.is_none_or(|routes| is_here && routes.find(name, account, reply).is_some()) {
        return;
    }
    // A known wildcard subscription may belong to a client other than the requester.
    let (is_covered, has_others) = recipients_of_reply(router, name, account, reply);
    if is_covered && (!is_gateway || router.interest.is_linked(account, reply)) {
        return;
    }
    let mut facts = mark.to_bytes().as_flattened().to_vec();
    let flags = [name.is_accepted_leaf, publishes_anew && has_others].map(u64::from);
    let ends_at = router.now.after(UNKNOWN_FOR).nanos();
    facts.numbers(&[name.number.0, flags[0], flags[1], ends_at]);
    let wants = InterestUpdate::new(Layer::reply_routes(account), reply, &facts, 1);
    router.lanes.announce_change(&wants);
    apply_reply_route(router, &wants);
}

/// Whether a link is known to get a reply, and whether the reply may have other recipients.
fn recipients_of_reply(
    router: &mut Router,
    link: LinkName,
    account: AccountId,
    reply: &[u8],
) -> (bool, bool) {
    let slot = router.links.named(link).map(|link| link.id.slot);
    let scope = Scope::published(account);
    let known = router.interest.answer(scope, reply, &mut Memo::default());
    match known.map(|known| known.answer.recipients()) {
        None | Some(Recipients::None) => (false, false),
        Some(Recipients::Many(all)) if slot.is_some_and(|slot| all.links.contains(&slot)) => {
            let is_alone = all.targets.is_empty() && all.groups.is_empty();
            let has_others = !is_alone || !all.shards.is_empty() || all.links.len() > 1;
            (true, has_others)
        }
        Some(_) => (false, true),
    }
}

/// Applies an announcement from `begin_reply_route`, on any shard.
pub(in crate::router) fn apply_reply_route(router: &mut Router, wants: &InterestUpdate<'_>) {
    let account = wants.layer.account();
    let reply = wants.pattern;
    // The update's `queue` field carries the encoded route, not a queue name.
    let (mark, mut facts) = Mark::from_bytes(wants.queue).expect("the announcing shard encoded a mark");
    let numbers = facts.numbers().expect("four varints follow the mark");
    let [number, is_accepted_leaf, is_detour, ends_at] = numbers;
    let ends_at = Now::ZERO.after(Duration::from_nanos(ends_at));
    let link = LinkName {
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
    let routes = routes.filter(|_| router.now < ends_at);
    let Some(routes) = routes.filter(|routes| routes.find(link, account, reply).is_none()) else {
        return;
    };
    routes
        .all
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
        .ends
        .push_back((ends_at, link, account, reply.into()));
    renew_reply_route(router, account, reply);
    interest_updates::change_inner_weight(
        router,
        account,
        reply,
        Source::Gateway,
        0,
        is_in_table.into(),
    );
    end_old_reply_routes(router);
}

pub fn end_old_reply_routes(router: &mut Router) {
    while let Some(relay) = &mut router.links.relay {
        let ends = &mut relay.reply_routes.ends;
        let is_due = ends.len() > ROUTES_MAX || ends.front().is_some_and(|it| it.0 <= router.now);
        let Some((_, link, account, reply)) = is_due.then(|| ends.pop_front()).flatten() else {
            return;
        };
        end_reply_route(router, link, account, &reply);
    }
}

/// Removes the reply routes that a link's newly announced plain subscription makes unnecessary.
#[inline]
pub fn replace_reply_routes(router: &mut Router, slot: Slot, account: AccountId, pattern: &[u8]) {
    if router.links.reply_route_ends_at().is_some() {
        end_served_routes(router, slot, account, pattern);
    }
}

#[inline(never)]
fn end_served_routes(router: &mut Router, slot: Slot, account: AccountId, pattern: &[u8]) {
    let Some(link) = router.links.get(slot).map(OpenLink::name) else {
        return;
    };
    if Pattern::new(pattern).is_some_and(Pattern::is_literal) {
        let route = (router.links.reply_routes()).and_then(|all| all.find(link, account, pattern));
        if route.is_some_and(|route| !route.is_detour) {
            end_reply_route(router, link, account, pattern);
        }
        return;
    }
    let is_served = |route: &PendingRoute, reply: &[u8]| {
        route.account == account && !route.is_detour && matches(pattern, reply)
    };
    for (account, reply) in reply_routes_on(router, link, is_served) {
        end_reply_route(router, link, account, &reply);
    }
}

/// Updates a link's reply routes after it opened, closed or migrated.
pub(in crate::router) fn renew_reply_routes_on(router: &mut Router, link: LinkName) {
    for (account, reply) in reply_routes_on(router, link, |_, _| true) {
        renew_reply_route(router, account, &reply);
    }
}

/// The accounts and subjects of a link's reply routes that satisfy `is_wanted`.
fn reply_routes_on(
    router: &mut Router,
    link: LinkName,
    is_wanted: impl Fn(&PendingRoute, &[u8]) -> bool,
) -> Vec<(AccountId, Box<[u8]>)> {
    let routes = router.links.reply_routes();
    let Some(routes) = routes.filter(|routes| routes.counts.contains_key(&link)) else {
        return Vec::new();
    };
    let mut found = Vec::new();
    for (reply, all) in &routes.all {
        let own = all
            .iter()
            .filter(|it| it.link == link && is_wanted(it, reply));
        found.extend(own.map(|route| (route.account, reply.clone())));
    }
    router
        .interest
        .budget
        .charge(routes.all.len() * price::NODE);
    found
}

/// Points a subject at the current locations of its reply routes' links.
fn renew_reply_route(router: &mut Router, account: AccountId, reply: &[u8]) {
    let links = &router.links;
    let all = links
        .reply_routes()
        .and_then(|routes| routes.all.get(reply));
    let mut found: Option<ReplyRoute> = None;
    for route in all.into_iter().flatten().filter(|it| it.account == account) {
        let slot = links.named(route.link).map(|link| link.id.slot);
        let shard = links.shard_of(route.link);
        if slot.is_none() && shard.is_none() {
            continue;
        }
        let found = found.get_or_insert_default();
        if route.is_detour {
            *found = ReplyRoute::default();
        }
        found.links.extend(slot);
        shard.into_iter().for_each(|it| found.shards.insert(it));
        if route.is_detour {
            found.is_detour = true;
            break;
        }
    }
    router.interest.set_reply_route(account, reply, found);
}

fn end_reply_route(router: &mut Router, link: LinkName, account: AccountId, reply: &[u8]) {
    let Some(relay) = &mut router.links.relay else {
        return;
    };
    let ReplyRoutes { all, counts, .. } = &mut relay.reply_routes;
    let Some(routes) = all.get_mut(reply) else {
        return;
    };
    let is_it = |route: &mut PendingRoute| route.link == link && route.account == account;
    let Some(route) = routes.extract_if(.., is_it).next() else {
        return;
    };
    if routes.is_empty() {
        all.remove(reply);
    }
    let left = counts.remove(&link).map_or(0, |count| count - 1);
    counts.extend((left > 0).then_some((link, left)));
    renew_reply_route(router, account, reply);
    interest_updates::change_inner_weight(
        router,
        account,
        reply,
        Source::Gateway,
        route.is_in_table.into(),
        0,
    );
}
