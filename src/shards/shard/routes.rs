//! The links of this shard to other servers (`session::route`). *Control path.*

use super::Shard;
use super::sessions::Sessions;
use crate::session::Session;
use crate::session::role::{Context, Handled};
use crate::session::route::{RemoteSubscription, Route, RouteRecord};
use std::collections::BTreeSet;
use trunkline_configuration::base::budget::price;
use trunkline_configuration::base::ids::{AccountId, ClientNumber, ConnectionId};
use trunkline_routing::cluster::{LinkFacts, LinkOrder};

/// Patterns that one page of a link's subscriptions looks at.
const PATTERNS_AT_ONCE: u32 = 512;

/// The links of a shard.
#[derive(Debug)]
pub struct Routes<'a>(pub(super) &'a mut Sessions);

impl Routes<'_> {
    pub fn of(shard: &mut Shard) -> Routes<'_> {
        Routes(&mut shard.sessions)
    }

    /// Takes in a connection whose handshake is over. The first subscriptions of this server are
    /// written before any byte of the other server is read.
    pub fn adopt(&mut self, facts: LinkFacts) -> ConnectionId {
        let id = self.0.add(|id, context| Session::route(id, facts, context));
        self.0.step(id, |session, context| session.tick(context));
        self.0.set_timer(id);
        self.0.settle();
        id
    }

    /// Follows an order of the membership, unless the link has ended.
    pub fn follow(&mut self, number: ClientNumber, order: &LinkOrder) {
        if let Some(id) = self.numbered(number) {
            self.step(id, |route, context| route.follow(order, context));
            self.0.settle();
        }
    }

    /// Tells all links of accounts that are new or have changed.
    pub(super) fn note_accounts(&mut self, changed: &BTreeSet<AccountId>) {
        let links = self.0.router.links.iter();
        for id in links.map(|link| link.id).collect::<Vec<_>>() {
            self.step(id, |route, context| {
                route.note_accounts(changed.iter().copied(), context);
                Ok(())
            });
            if let Some(session) = self.0.slots.get(id) {
                self.0.timers.set_earlier(id, session.deadline());
            }
        }
    }

    /// Begins a flush of each link. Returns the links, and the ends of their flushes.
    pub(super) fn flush(&mut self) -> Vec<(ClientNumber, u64)> {
        let links = self
            .0
            .router
            .links
            .iter()
            .map(|link| (link.id, link.number));
        let mut ends = Vec::new();
        for (id, number) in links.collect::<Vec<_>>() {
            self.step(id, |route, context| {
                ends.push((number, route.flush(context)));
                Ok(())
            });
        }
        self.0.settle();
        ends
    }

    pub(super) fn records(&self) -> Vec<RouteRecord> {
        let router = &self.0.router;
        let routes = router.links.iter().filter_map(|link| self.get(link.id));
        routes.map(|route| route.record(router)).collect()
    }

    /// A page of the subscriptions behind a link, and where the next page begins.
    pub(super) fn subscriptions(
        &mut self,
        number: ClientNumber,
        from: u32,
    ) -> (Vec<RemoteSubscription>, Option<u32>) {
        self.0
            .router
            .charge(PATTERNS_AT_ONCE as usize * price::PICK);
        let route = self.numbered(number).and_then(|id| self.get(id));
        let page = route.map(|route| route.subscriptions(from, PATTERNS_AT_ONCE, &self.0.router));
        page.unwrap_or_default()
    }

    fn numbered(&self, number: ClientNumber) -> Option<ConnectionId> {
        let mut links = self.0.router.links.iter();
        Some(links.find(|link| link.number == number)?.id)
    }

    fn get(&self, id: ConnectionId) -> Option<&Route> {
        self.0.slots.get(id)?.as_route()
    }

    fn step(
        &mut self,
        id: ConnectionId,
        act: impl FnOnce(&mut Route, &mut Context<'_>) -> Handled,
    ) {
        self.0.step(id, |session, context| {
            session
                .as_route_mut()
                .map_or(Ok(()), |route| act(route, context))
        });
    }
}
