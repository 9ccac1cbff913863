//! This shard's links to other servers (`session::route`). *Control path.*

use super::sessions::Sessions;
use super::{Effect, Shard};
use crate::session::Session;
use crate::session::close::CloseReason;
use crate::session::description::ClientView;
use crate::session::role::{Context, Handled};
use crate::session::route::{RemoteSubscription, Route, RouteRecord, SendQueue};
use crate::session::settings::Settings;
use std::collections::BTreeSet;
use trunkline_base::budget::cost;
use trunkline_base::cold::SortCold;
use trunkline_base::ids::Slot;
use trunkline_base::ids::{AccountId, ClientNumber, ConnectionId};
use trunkline_routing::links::{LinkCommand, LinkInfo};
use trunkline_routing::router::{Edge, LinkControl, LinkKey, Router, link_mail, relay};

/// Number of patterns scanned for one page of a link's subscriptions.
const PATTERNS_PER_PAGE: u32 = 512;

/// Enables the router's relay, which passes subscriptions from one link to another, if the server
/// has leaf nodes or gateways.
pub(super) fn relay_if_needed(settings: &Settings, router: &mut Router) {
    let options = &settings.options;
    if options.has_leafs_or_gateways() {
        let gateway = options.gateway.as_ref();
        let gateway =
            gateway.map(|config| (config.name.as_str(), settings.info.server_id.as_str()));
        relay::start_relaying(router, gateway, options.leafnodes.is_some());
    }
}

impl Shard {
    /// Adopts a link whose handshake is complete. This server's first subscriptions are written
    /// before any input from the remote server is read.
    pub fn adopt_link(&mut self, info: LinkInfo) -> ConnectionId {
        let id = self
            .sessions
            .add(|id, context| Session::route(id, info, context));
        self.sessions
            .step(id, |session, context| session.tick(context));
        self.sessions.set_timer(id);
        if self.sessions.queue_if_unprepared(id) {
            self.sessions.effects.push(Effect::PauseReading(id));
        }
        self.sessions.settle();
        id
    }

    /// Handles the result of [`Effect::MeasureSendQueue`].
    pub fn handle_send_queue(&mut self, id: ConnectionId, queue: SendQueue) {
        self.sessions.step(id, |session, context| {
            if let Session::ReplicaLink(link) = session {
                link.handle_send_queue(queue);
            } else if let Some(route) = session.as_route_mut() {
                route.handle_send_queue(queue, context);
            }
            Ok(())
        });
    }

    /// Executes a command from the cluster membership, unless the link has ended.
    pub fn handle_link_command(&mut self, number: ClientNumber, command: &LinkCommand) {
        self.sessions.handle_link_command(number, command);
        self.sessions.settle();
    }
}

impl Sessions {
    /// Executes a command, or forwards it to the shard to which the link has moved.
    pub(super) fn handle_link_command(&mut self, number: ClientNumber, command: &LinkCommand) {
        let shard = self.router.links.shard_of(link_key(number));
        let departing_slot = self
            .router
            .links
            .find_by_key(link_key(number))
            .map(|it| it.id.slot);
        if let Some(id) = self.find_link(number) {
            self.step_route(id, |route, context| route.handle_command(command, context));
        } else if let (Some(slot), LinkCommand::Send(line)) = (departing_slot, command) {
            // The link is moving away, but write the line here to keep it in order: later lines may
            // go straight to the link's new shard.
            self.router.write_to_link(slot, line);
        } else if let Some(shard) = shard {
            let control = LinkControl::Command(number, command.clone());
            link_mail::send_control(&mut self.router, shard, control);
        } else if departing_slot.is_some() {
            self.waiting.links.defer_command(number, command.clone());
        } else if let LinkCommand::Close(_) = command
            && let Some(id) = self.requests.replica_links.find_by_number(number)
        {
            self.close(id, CloseReason::RouteRemoved);
        }
    }

    /// Notifies all links of new or changed accounts.
    pub(super) fn notify_links_of_accounts(&mut self, changed: &BTreeSet<AccountId>) {
        let links = self
            .router
            .links
            .routes()
            .chain(self.router.links.gateways());
        for id in links.map(|link| link.id).collect::<Vec<_>>() {
            self.step_route(id, |route, context| {
                route.handle_accounts_changed(changed.iter().copied(), context);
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

    /// Starts a flush of each link. Returns each link with the counter value at which its flush is
    /// complete.
    pub(super) fn flush_routes(&mut self) -> Vec<(ClientNumber, u64)> {
        let links = self
            .router
            .links
            .routes()
            .map(|link| (link.id, link.number));
        let mut targets = Vec::new();
        for (id, number) in links.collect::<Vec<_>>() {
            self.step_route(id, |route, context| {
                targets.push((number, route.flush(context)));
                Ok(())
            });
        }
        self.settle();
        targets
    }

    pub(super) fn route_records(&self) -> Vec<RouteRecord> {
        let router = &self.router;
        let routes = router.links.routes().filter_map(|link| self.route(link.id));
        routes.map(|route| route.record(router)).collect()
    }

    /// One page of the subscriptions behind a link, and the start of the next.
    pub(super) fn route_subscriptions(
        &mut self,
        number: ClientNumber,
        from: u32,
    ) -> (Vec<RemoteSubscription>, Option<u32>) {
        self.router
            .charge(PATTERNS_PER_PAGE as usize * cost::QUEUE_PICK);
        let route = self.find_link(number).and_then(|id| self.route(id));
        let page = route.map(|route| route.subscriptions(from, PATTERNS_PER_PAGE, &self.router));
        page.unwrap_or_default()
    }

    pub(super) fn find_leaf(&self, number: ClientNumber) -> Option<ClientView<'_>> {
        self.find_edge(number)?.describe_leaf()
    }

    /// The leaf node or gateway with this `cid`.
    pub(super) fn find_edge(&self, number: ClientNumber) -> Option<&Route> {
        let find_by_key = |is_accepted_leaf| {
            self.router.links.find_by_key(LinkKey {
                number,
                is_accepted_leaf,
            })
        };
        let link = find_by_key(true).or_else(|| find_by_key(false));
        self.route(link.filter(|link| link.edge.is_some())?.id)
    }

    /// The newest leaf nodes of an account, `max` at most.
    pub(super) fn newest_leafs(
        &self,
        account: AccountId,
        max: usize,
    ) -> Vec<(ClientNumber, ConnectionId)> {
        let is_in_account = |edge: &Edge| edge.account == Some(account);
        let edges = self.router.links.edges_from(Slot(0));
        let leafs = edges.filter(|link| link.edge.as_ref().is_some_and(is_in_account));
        let mut newest: Vec<_> = leafs.map(|link| (link.number, link.id)).collect();
        newest.sort_cold_by_key(|(number, _)| std::cmp::Reverse(*number));
        newest.truncate(max);
        newest
    }

    /// Finds a link by the number under which the cluster membership knows it. Inbound leaf nodes
    /// are never found, since the membership does not track them.
    pub(super) fn find_link(&self, number: ClientNumber) -> Option<ConnectionId> {
        let open = self
            .router
            .links
            .find_by_key(link_key(number))
            .map(|link| link.id);
        let is_match = |id: &ConnectionId| {
            self.route(*id)
                .is_some_and(|route| route.name() == link_key(number))
        };
        let mut candidates = open.into_iter().chain(self.waiting.links.unopened());
        candidates.find(is_match)
    }

    pub(super) fn route(&self, id: ConnectionId) -> Option<&Route> {
        self.slots.get(id)?.as_route()
    }

    pub(super) fn step_route(
        &mut self,
        id: ConnectionId,
        f: impl FnOnce(&mut Route, &mut Context<'_>) -> Handled,
    ) {
        self.step(id, |session, context| {
            session
                .as_route_mut()
                .map_or(Ok(()), |route| f(route, context))
        });
    }
}

/// The key of a link that the cluster membership knows by this number.
fn link_key(number: ClientNumber) -> LinkKey {
    LinkKey {
        number,
        is_accepted_leaf: false,
    }
}
