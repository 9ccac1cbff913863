//! This shard's links to other servers (`session::route`). *Control path.*

use super::common::Common;
use super::connections::Connections;
use super::{Effect, Shard};
use crate::session::Session;
use crate::session::close::CloseReason;
use crate::session::role::Context;
use crate::session::route::{RemoteSubscription, Route, RouteRecord, SendQueue};
use crate::session::settings::Settings;
use std::collections::BTreeSet;
use trunkline_base::budget::cost;
use trunkline_base::ids::{AccountId, ClientNumber, ConnectionId, Slot};
use trunkline_routing::links::{LinkCommand, LinkInfo, ReplicaLinkInfo};
use trunkline_routing::router::{LinkControl, LinkKey, Router, link_mail, relay};

/// Number of patterns scanned for one page of a link's subscriptions.
const PATTERNS_PER_PAGE: u32 = 512;

/// Enables the router's relay, which passes subscriptions from one link to another, if the server
/// has leaf nodes or gateways.
pub(super) fn relay_if_needed(settings: &Settings, router: &mut Router) {
    let options = &settings.options;
    if options.has_leafs_or_gateways() {
        let gateway = options
            .gateway
            .as_ref()
            .map(|config| (config.name.as_str(), settings.info.server_id.as_str()));
        relay::start_relaying(router, gateway, options.leafnodes.is_some());
    }
}

impl Shard {
    /// Adopts a link whose handshake is complete. This server's first subscriptions are written
    /// before any input from the remote server is read.
    pub fn adopt_link(&mut self, info: LinkInfo) -> ConnectionId {
        let common = &mut self.common;
        let connections = &mut self.connections;
        let id = connections.add(common, |id, context| Session::route(id, info, context));

        connections.tick(common, id);
        if connections.queue_if_unprepared(id) {
            common.effects.push(Effect::PauseReading(id));
        }
        self.settle();
        id
    }

    /// Adopts a replica link whose handshake is complete.
    pub fn adopt_replica_link(&mut self, info: ReplicaLinkInfo) -> ConnectionId {
        self.connections.add(&mut self.common, |id, context| {
            Session::replica_link(id, info, context)
        })
    }

    /// Handles the result of [`Effect::MeasureSendQueue`].
    pub fn handle_send_queue(&mut self, id: ConnectionId, queue: SendQueue) {
        let common = &mut self.common;
        self.connections
            .notify(common, id, |session, context| match session {
                Session::ReplicaLink(link) => link.handle_send_queue(queue),
                Session::Route(route) => route.handle_send_queue(queue, context),
                Session::Client(_) | Session::Internal(_) | Session::Agent(_) => {}
            });
    }

    /// Executes a command from the cluster membership, unless the link has ended.
    pub fn handle_link_command(&mut self, number: ClientNumber, command: &LinkCommand) {
        self.connections
            .handle_link_command(&mut self.common, number, command);
        self.settle();
    }

    /// Starts a flush of each link. Returns each link with the counter value at which its flush is
    /// complete.
    pub(super) fn flush_routes(&mut self) -> Vec<(ClientNumber, u64)> {
        let common = &mut self.common;
        let routes = common.router.links.routes();
        let links: Vec<_> = routes.map(|link| (link.id, link.number)).collect();

        let mut targets = Vec::new();
        for (id, number) in links {
            self.connections.step_route(common, id, |route, context| {
                targets.push((number, route.flush(context)));
                Ok(())
            });
        }
        self.settle();
        targets
    }

    pub(super) fn route_records(&self) -> Vec<RouteRecord> {
        let router = &self.common.router;
        router
            .links
            .routes()
            .filter_map(|link| self.connections.sessions.route(link.id))
            .map(|route| route.record(router))
            .collect()
    }

    /// One page of the subscriptions behind a link, and the start of the next.
    pub(super) fn route_subscriptions(
        &mut self,
        number: ClientNumber,
        from: u32,
    ) -> (Vec<RemoteSubscription>, Option<u32>) {
        let router = &mut self.common.router;
        router.charge(PATTERNS_PER_PAGE as usize * cost::QUEUE_PICK);

        self.connections
            .find_link(router, number)
            .map(|route| route.subscriptions(from, PATTERNS_PER_PAGE, router))
            .unwrap_or_default()
    }

    /// The leaf node or gateway with this `cid`.
    pub(super) fn find_edge(&self, number: ClientNumber) -> Option<&Route> {
        let links = &self.common.router.links;
        let as_accepted_leaf = LinkKey {
            number,
            is_accepted_leaf: true,
        };
        let link = links
            .find_by_key(as_accepted_leaf)
            .or_else(|| links.find_by_key(link_key(number)))
            .filter(|link| link.edge.is_some())?;
        self.connections.sessions.route(link.id)
    }

    /// The leaf nodes of an account.
    pub(super) fn leafs_of(&self, account: AccountId) -> Vec<(ClientNumber, ConnectionId)> {
        let links = self.common.router.links.edges_from(Slot(0));
        links
            .filter(|link| link.edge.as_ref().and_then(|edge| edge.account) == Some(account))
            .map(|link| (link.number, link.id))
            .collect()
    }
}

impl Connections {
    /// Executes a command, or forwards it to the shard to which the link has moved.
    pub(super) fn handle_link_command(
        &mut self,
        common: &mut Common,
        number: ClientNumber,
        command: &LinkCommand,
    ) {
        let router = &mut common.router;
        let key = link_key(number);
        let departing_slot = router.links.find_by_key(key).map(|link| link.id.slot);

        if let Some(id) = self.find_link(router, number).map(Route::id) {
            self.step_route(common, id, |route, context| {
                route.handle_command(command, context)
            });
        } else if let Some(slot) = departing_slot
            && let LinkCommand::Send(line) = command
        {
            // The link is moving away, but write the line here to keep it in order: later lines may
            // go straight to the link's new shard.
            router.write_to_link(slot, line);
        } else if let Some(shard) = router.links.shard_of(key) {
            let control = LinkControl::Command(number, command.clone());
            link_mail::send_control(router, shard, control);
        } else if departing_slot.is_some() {
            self.links.defer_command(number, command.clone());
        } else if let LinkCommand::Close(_) = command
            && let Some(id) = common.requests.replica_links.find_by_number(number)
        {
            self.close(common, id, CloseReason::RouteRemoved);
        }
    }

    /// Turns a logged-in leaf node from a client into a link.
    #[cold]
    pub(super) fn link_leaf(&mut self, common: &mut Common, id: ConnectionId) {
        self.sessions
            .convert(id, |session| session.into_link(&mut common.context()));
        self.history.counters.leafs_logged_in += 1;
        common.effects.push(Effect::Linked(id));

        self.step(common, id, |session, context| session.tick(context));
        self.queue_if_unprepared(id);
    }

    /// Notifies all links of new or changed accounts.
    pub(super) fn notify_links_of_accounts(
        &mut self,
        common: &mut Common,
        changed: &BTreeSet<AccountId>,
    ) {
        let links = &common.router.links;
        let ids = links.routes().chain(links.gateways()).map(|link| link.id);
        for id in ids.collect::<Vec<_>>() {
            self.step_route(common, id, |route, context| {
                route.handle_accounts_changed(changed.iter().copied(), context);
                Ok(())
            });
            self.advance_timer(common, id);
        }
    }

    pub(super) fn log_oversized(&mut self, common: &mut Common) {
        if let Some(oversized) = common.router.links.oversized.take() {
            self.step_route(common, oversized.link, |route, context| {
                route.log_oversized(&oversized, context);
                Ok(())
            });
        }
    }

    /// Finds a link by the number under which the cluster membership knows it. Inbound leaf nodes
    /// are never found, since the membership does not track them.
    pub(super) fn find_link(&self, router: &Router, number: ClientNumber) -> Option<&Route> {
        let key = link_key(number);
        let open = router.links.find_by_key(key).map(|link| link.id);
        open.into_iter()
            .chain(self.links.unopened())
            .filter_map(|id| self.sessions.route(id))
            .find(|route| route.name() == key)
    }

    /// Runs a step of a session, if it is a link.
    pub(super) fn step_route<T>(
        &mut self,
        common: &mut Common,
        id: ConnectionId,
        step: impl FnOnce(&mut Route, &mut Context<'_>) -> Result<T, CloseReason>,
    ) -> Option<T> {
        self.step(common, id, |session, context| {
            match session.as_route_mut() {
                Some(route) => step(route, context).map(Some),
                None => Ok(None),
            }
        })?
    }
}

/// The key of a link that the cluster membership knows by this number.
fn link_key(number: ClientNumber) -> LinkKey {
    LinkKey {
        number,
        is_accepted_leaf: false,
    }
}
