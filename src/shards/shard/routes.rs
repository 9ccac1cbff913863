//! The links of this shard to other servers (`session::route`). *Control path.*

use super::Shard;
use super::sessions::Sessions;
use crate::session::Session;
use crate::session::close::CloseReason;
use crate::session::description::Description;
use crate::session::role::{Context, Handled};
use crate::session::route::{RemoteSubscription, Route, RouteRecord, SendQueue};
use crate::session::settings::Settings;
use std::collections::BTreeSet;
use trunkline_base::budget::price;
use trunkline_base::ids::Slot;
use trunkline_base::ids::{AccountId, ClientNumber, ConnectionId};
use trunkline_routing::links::EDGE_SHARD;
use trunkline_routing::links::{LinkFacts, LinkOrder};
use trunkline_routing::router::{Edge, Router};

/// Patterns that one page of a link's subscriptions looks at.
const PATTERNS_AT_ONCE: u32 = 512;

/// Prepares the shard of the links, if the server has leaf nodes or gateways.
pub(super) fn relay_if_needed(settings: &Settings, router: &mut Router) {
    let options = &settings.options;
    if options.has_edges() && router.lanes.shard() == EDGE_SHARD {
        let gateway = options.gateway.as_ref();
        router.begin_relaying(
            gateway.map(|own| (own.name.as_str(), settings.info.server_id.as_str())),
        );
    }
}

impl Shard {
    /// Takes in a connection whose handshake is over. The first subscriptions of this server are
    /// written before any byte of the other server is read.
    pub fn adopt_link(&mut self, facts: LinkFacts) -> ConnectionId {
        let id = self
            .sessions
            .add(|id, context| Session::route(id, facts, context));
        self.sessions
            .step(id, |session, context| session.tick(context));
        self.sessions.set_timer(id);
        self.sessions.settle();
        id
    }

    /// The answer to [`Effect::MeasureSendQueue`](super::Effect::MeasureSendQueue).
    pub fn note_send_queue(&mut self, id: ConnectionId, queue: SendQueue) {
        self.sessions.step(id, |session, context| {
            if let Session::ReplicaLink(link) = session {
                link.note_send_queue(queue);
            } else if let Some(route) = session.as_route_mut() {
                route.note_send_queue(queue, context);
            }
            Ok(())
        });
    }

    /// Follows an order of the membership, unless the link has ended.
    pub fn follow_link_order(&mut self, number: ClientNumber, order: &LinkOrder) {
        if let Some(id) = self.sessions.numbered_link(number) {
            self.sessions
                .step_route(id, |route, context| route.follow(order, context));
        } else if let LinkOrder::Close(_) = order
            && let Some(id) = self.sessions.requests.replica_links.numbered(number)
        {
            self.sessions.close(id, CloseReason::RouteRemoved);
        }
        self.sessions.settle();
    }
}

impl Sessions {
    /// Tells all links of accounts that are new or have changed.
    pub(super) fn tell_routes_of_accounts(&mut self, changed: &BTreeSet<AccountId>) {
        let links = self.router.links.iter().chain(self.router.links.gateways());
        for id in links.map(|link| link.id).collect::<Vec<_>>() {
            self.step_route(id, |route, context| {
                route.note_accounts(changed.iter().copied(), context);
                Ok(())
            });
            if let Some(session) = self.slots.get(id) {
                self.timers.set_earlier(id, session.deadline());
            }
        }
    }

    pub(super) fn log_oversized(&mut self) {
        if let Some(oversized) = self.router.links.oversized.take() {
            self.step_route(oversized.link, |route, context| {
                route.log_oversized(&oversized, context);
                Ok(())
            });
        }
    }

    /// Begins a flush of each link. Returns the links, and the ends of their flushes.
    pub(super) fn flush_routes(&mut self) -> Vec<(ClientNumber, u64)> {
        let links = self.router.links.iter().map(|link| (link.id, link.number));
        let mut ends = Vec::new();
        for (id, number) in links.collect::<Vec<_>>() {
            self.step_route(id, |route, context| {
                ends.push((number, route.flush(context)));
                Ok(())
            });
        }
        self.settle();
        ends
    }

    pub(super) fn route_records(&self) -> Vec<RouteRecord> {
        let router = &self.router;
        let routes = router.links.iter().filter_map(|link| self.route(link.id));
        routes.map(|route| route.record(router)).collect()
    }

    /// A page of the subscriptions behind a link, and where the next page begins.
    pub(super) fn route_subscriptions(
        &mut self,
        number: ClientNumber,
        from: u32,
    ) -> (Vec<RemoteSubscription>, Option<u32>) {
        self.router.charge(PATTERNS_AT_ONCE as usize * price::PICK);
        let route = self.numbered_link(number).and_then(|id| self.route(id));
        let page = route.map(|route| route.subscriptions(from, PATTERNS_AT_ONCE, &self.router));
        page.unwrap_or_default()
    }

    pub(super) fn numbered_leaf(&self, number: ClientNumber) -> Option<Description<'_>> {
        let mut edges = self.router.links.edges_from(Slot(0));
        let leaf = edges.find(|link| link.number == number && link.kind.is_leaf())?;
        self.route(leaf.id)?.describe_leaf()
    }

    /// Closes the newest leaf nodes of an account that is above its limit, `max` at most. Returns
    /// those that were chosen.
    pub(super) fn close_surplus_leafs(
        &mut self,
        account: AccountId,
        max: usize,
    ) -> Vec<(ClientNumber, ConnectionId)> {
        let is_of = |edge: &Edge| edge.account == Some(account);
        let edges = self.router.links.edges_from(Slot(0));
        let leafs = edges.filter(|link| link.edge.as_ref().is_some_and(is_of));
        let mut newest: Vec<_> = leafs.map(|link| (link.number, link.id)).collect();
        newest.sort_unstable_by_key(|(number, _)| std::cmp::Reverse(*number));
        newest.truncate(max);
        for (_, id) in &newest {
            self.step(*id, |session, context| {
                session.keep_to_limits(context).map(|_| ())
            });
        }
        newest
    }

    /// A leaf node that has dialled is none of these. It has the number of a client, which a route
    /// may have too.
    fn numbered_link(&self, number: ClientNumber) -> Option<ConnectionId> {
        let is_numbered = |edge: &Edge| edge.is_dialled || edge.account.is_none();
        let edges = self.router.links.edges_from(Slot(0));
        let edges = edges.filter(|link| link.edge.as_ref().is_some_and(is_numbered));
        let mut links = self.router.links.iter().chain(edges);
        Some(links.find(|link| link.number == number)?.id)
    }

    pub(super) fn route(&self, id: ConnectionId) -> Option<&Route> {
        self.slots.get(id)?.as_route()
    }

    fn step_route(
        &mut self,
        id: ConnectionId,
        act: impl FnOnce(&mut Route, &mut Context<'_>) -> Handled,
    ) {
        self.step(id, |session, context| {
            session
                .as_route_mut()
                .map_or(Ok(()), |route| act(route, context))
        });
    }
}
