//! The thread that establishes links to other servers. *Control path.*
//!
//! It accepts on the route and gateway ports, dials routes, gateways and hubs, and performs TLS,
//! the login and the `INFO` exchange. `routing::links` makes the decisions. The connection is then
//! handed to its shard, with its stages (TLS, WebSocket, S2) and any bytes already received. A
//! shard therefore never waits for DNS, and sees no unauthenticated server, apart from leaf nodes
//! (docs/decisions/0026).
//!
//! | file | contents |
//! |---|---|
//! | `handshakes` | the route handshake, in both roles |
//! | `gateway` | the gateway handshake, in both roles |
//! | `replica_link` | the handshake of a link that replicates streams |
//! | `leaf` | the outbound leaf node handshake |
//! | `tunnel` | a leaf node's tunnel through an HTTP proxy |
//! | `admission` | authenticates servers, and again after a reload |
//! | `certificates` | the `tls` blocks of all of these |
//! | `revocation` | closes the links whose certificates are revoked |
//! | `attempts` | connects to the first of several addresses that responds |
//! | `dns` | DNS lookups |
//! | `connection` | protocol lines over a socket, through TLS, WebSocket and S2 |
//!
//! Invariants
//! - Every handshake has a timeout, and the number of inbound handshakes is bounded. At the limit,
//!   a new one evicts the oldest.
//! - A shard receives a link before any command about that link.
//! - A reload that changes the admission rules applies to all links. Existing links are rechecked,
//!   and a handshake that started before the reload fails.

mod admission;
mod attempts;
mod certificates;
mod connection;
mod dns;
mod gateway;
mod handshakes;
mod leaf;
mod replica_link;
mod revocation;
mod tunnel;

use connection::{Connection, HandshakeError};
use dns::DnsResolver;
use futures_lite::future::or;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{Notify, Semaphore};
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{sleep, timeout};
use trunkline_base::clock::MonoTime;
use trunkline_base::failures::{Failure, Outcome, Reason};
use trunkline_base::ids::{ClientNumber, ShardId};
use trunkline_base::log::{Level, Record};
use trunkline_base::secrets::Secrets;
use trunkline_configuration::config::Leafnodes;
use trunkline_net::tasks;
use trunkline_os::clock::Clock;
use trunkline_os::logger::Logger;
use trunkline_protocols::protocol::info::Topology;
use trunkline_protocols::protocol::route::greeting::{GATEWAY_GOSSIP, RouteInfo};
use trunkline_routing::links::{
    self, Effect, GatewaySetup, Gateways, Hubs, Link, LinkInfo, LinkKind,
};
use trunkline_routing::links::{
    LinkCommand, LinkEvent, Membership, MeshStatus, Placement, RouteSlot,
};
use trunkline_runtime::directive::Directive;
use trunkline_runtime::doorbell::Doorbells;

pub use certificates::Certificates;

/// Maximum number of inbound handshakes in progress per port.
const MAX_HANDSHAKES: usize = 256;
/// Retry delay after a full mailbox or an accept error.
const RETRY_DELAY: Duration = Duration::from_millis(10);
/// Cluster changes within this interval are coalesced into one `INFO` for clients.
const COALESCE_INTERVAL: Duration = Duration::from_millis(50);
/// Rate limit for errors from unauthenticated servers. One per interval is logged as an error, and
/// the rest at debug level.
const UNAUTHENTICATED_LOG_INTERVAL: Duration = Duration::from_millis(100);

/// The thread's configuration. A reload can neither add nor remove `cluster` or `gateway`.
#[derive(Clone, Debug)]
pub struct Setup {
    /// This server's `INFO` fields that are common to all kinds of link.
    pub local_info: RouteInfo,
    pub cluster: Option<links::ClusterSetup>,
    pub gateway: Option<GatewaySetup>,
    pub leafnodes: Leafnodes,
    /// The topology reported to the shards when there is no `cluster`.
    pub topology: Topology,
    pub tls: Certificates,
    /// Number of shards over which new links are spread. A reload cannot change it.
    pub shards: u8,
}

/// The parts of the server that the thread uses.
#[derive(Debug)]
pub struct Dependencies {
    pub route_socket: Option<OwnedFd>,
    pub gateway_socket: Option<OwnedFd>,
    pub shard_doorbells: Doorbells,
    pub clock: Clock,
    pub logger: Logger,
    /// Link events from the shards. The channel is unbounded, because each link limits how many
    /// events it sends.
    pub link_events: UnboundedReceiver<(ClientNumber, LinkEvent)>,
    pub secrets: Secrets,
}

/// A snapshot of the other servers, for clients and for the monitor.
#[derive(Clone, Debug, PartialEq)]
pub struct ClusterSnapshot {
    pub topology: Topology,
    pub status: MeshStatus,
}

/// The supervisor's handle to the peering thread, which exits when this is dropped.
#[derive(Debug)]
pub struct Peering(UnboundedSender<PeeringCommand>);

#[derive(Debug)]
enum PeeringCommand {
    Reload(Box<Setup>),
    Certificates(Box<Certificates>),
    LameDuck,
}

impl Peering {
    /// Starts the thread, which calls `on_change` whenever its snapshot changes.
    ///
    /// # Errors
    /// If the thread cannot be spawned.
    pub fn start(
        setup: Setup,
        dependencies: Dependencies,
        on_change: impl Fn(ClusterSnapshot) + Send + 'static,
    ) -> io::Result<Peering> {
        let (sender, commands) = unbounded_channel();
        tasks::spawn_thread("peering", async move || {
            let doorbells = dependencies.shard_doorbells;
            let (directive_tx, directives) = unbounded_channel();
            let shared = Rc::new(Shared::new(
                setup,
                directive_tx,
                doorbells.clone(),
                dependencies.secrets,
                dependencies.clock,
                dependencies.logger,
            ));

            spawn_local(deliver_directives(directives, doorbells));
            spawn_local(Rc::clone(&shared).receive_link_events(dependencies.link_events));
            spawn_local(Rc::clone(&shared).dial_when_due());
            spawn_local(Rc::clone(&shared).report_changes(on_change));
            let routes = dependencies.route_socket.map(|socket| {
                spawn_local(Rc::clone(&shared).accept(socket, "Route", handshakes::accept))
            });
            let gateways = dependencies.gateway_socket.map(|socket| {
                spawn_local(Rc::clone(&shared).accept(socket, "Gateway", gateway::accept))
            });

            shared.run_commands(commands, [routes, gateways]).await;
        })?;
        Ok(Peering(sender))
    }

    /// Applies a new configuration, which the shards already have.
    pub fn reload(&self, setup: Setup) {
        // Sending cannot fail, because the thread lives as long as `self`.
        let _ = self.0.send(PeeringCommand::Reload(Box::new(setup)));
    }

    /// Installs new certificates, when only their files have changed.
    pub fn renew_certificates(&self, tls: Certificates) {
        let _ = self.0.send(PeeringCommand::Certificates(Box::new(tls)));
    }

    pub fn enter_lame_duck(&self) {
        let _ = self.0.send(PeeringCommand::LameDuck);
    }
}

/// State shared by the thread's tasks. [`Shared::settle`] must be called after each change to one
/// of the state machines: `membership` (routes), `gateways` and `hubs` (leaf node remotes).
#[derive(Debug)]
struct Shared {
    membership: Option<RefCell<Membership>>,
    gateways: Option<RefCell<Gateways>>,
    hubs: RefCell<Hubs>,
    placement: RefCell<Placement>,
    local_info: RefCell<RouteInfo>,
    /// The topology to report when there is no `membership` to provide one.
    topology: RefCell<Topology>,
    tls: RefCell<Certificates>,
    directive_tx: UnboundedSender<(ShardId, Directive)>,
    doorbells: Doorbells,
    resolver: DnsResolver,
    /// Wakes the dialling task.
    dials_changed: Notify,
    /// Wakes the reporting task.
    snapshot_changed: Notify,
    /// Allows one password check at a time, so that guessing can occupy at most one core.
    password_permit: Arc<Semaphore>,
    /// Incremented on each change to the admission rules.
    rules_version: Cell<u64>,
    /// Incremented on each such change that requires all logins to be rechecked.
    recheck_version: Cell<u64>,
    unauthenticated_logged_at: Cell<Option<MonoTime>>,
    secrets: RefCell<Secrets>,
    clock: Clock,
    logger: Logger,
}

impl Shared {
    fn new(
        setup: Setup,
        directive_tx: UnboundedSender<(ShardId, Directive)>,
        doorbells: Doorbells,
        mut secrets: Secrets,
        clock: Clock,
        logger: Logger,
    ) -> Shared {
        let now = clock.now();
        let mut seed = || secrets.next_u64();
        let membership = setup
            .cluster
            .map(|config| Membership::new(config, seed(), now));
        let gateways = setup
            .gateway
            .map(|config| Gateways::new(config, seed(), now));
        let mut hubs = Hubs::new(setup.topology.cluster.clone(), seed());
        hubs.configure(&setup.leafnodes, now);

        Shared {
            membership: membership.map(RefCell::new),
            gateways: gateways.map(RefCell::new),
            hubs: RefCell::new(hubs),
            placement: RefCell::new(Placement::new(setup.shards)),
            local_info: RefCell::new(setup.local_info),
            topology: RefCell::new(setup.topology),
            tls: RefCell::new(setup.tls),
            directive_tx,
            doorbells,
            resolver: DnsResolver::default(),
            dials_changed: Notify::new(),
            snapshot_changed: Notify::new(),
            password_permit: Arc::new(Semaphore::new(1)),
            rules_version: Cell::new(0),
            recheck_version: Cell::new(0),
            unauthenticated_logged_at: Cell::new(None),
            secrets: RefCell::new(secrets),
            clock,
            logger,
        }
    }

    /// The membership, for route handshakes. Panics without a cluster.
    fn membership(&self) -> &RefCell<Membership> {
        let membership = self.membership.as_ref();
        membership.expect("only a server in a cluster has routes")
    }

    /// The gateway state, for gateway handshakes. Panics without a `gateway` block.
    fn gateways(&self) -> &RefCell<Gateways> {
        let gateways = self.gateways.as_ref();
        gateways.expect("only a server with a gateway block has gateways")
    }

    /// Applies `f` to the membership, and executes the resulting effects.
    fn update_membership<T>(&self, f: impl FnOnce(&mut Membership, MonoTime) -> T) -> T {
        let result = f(&mut self.membership().borrow_mut(), self.clock.now());
        self.settle();
        result
    }

    /// Propagates state between the state machines, and executes their effects.
    fn settle(&self) {
        let mut hubs = self.hubs.borrow_mut();
        let mut gateways = self.gateways.as_ref().map(RefCell::borrow_mut);
        let gossip = gateways.as_mut().map(|gateways| gateways.take_gossip());
        let mut effects = Vec::new();
        if let Some(mut membership) = self.membership.as_ref().map(RefCell::borrow_mut) {
            hubs.set_cluster_name(&membership.setup().local_info.cluster, self.clock.now());
            if let Some(gateways) = &mut gateways {
                gateways.update_neighbours(membership.neighbours());
                membership.send_to_remotes(&gossip.unwrap_or_default());
            }
            effects = membership.take_effects();
        }

        effects.extend(hubs.take_effects());
        effects.extend(gateways.iter_mut().flat_map(|state| state.take_effects()));

        for effect in effects {
            match effect {
                Effect::Log(record) => self.logger.log(record),
                Effect::Command(link, command) => {
                    let placed_shard = self.placement.borrow().first_shard_of(link.number);
                    let shard = placed_shard.unwrap_or(link.shard);
                    self.post(shard, Directive::LinkCommand(link.number, command));
                }
            }
        }
        self.dials_changed.notify_one();
        self.snapshot_changed.notify_one();
    }

    fn post(&self, shard: ShardId, directive: Directive) {
        // Sending cannot fail, because the delivery task lives as long as the thread.
        let _ = self.directive_tx.send((shard, directive));
    }

    /// Hands a link to its shard. A server that is new to the cluster is also sent the gateway
    /// gossip.
    fn hand_over(&self, connection: Connection, info: LinkInfo) {
        let link = Link {
            shard: self.placement.borrow_mut().assign(&info),
            ..info.link
        };
        let is_first_route =
            info.kind() == LinkKind::Route && info.share.slot == RouteSlot::Pooled(0);
        let Ok(new_link) = connection.into_link(info) else {
            return self.handle_link_event(link.number, LinkEvent::Ended { was_silent: false });
        };

        self.post(link.shard, Directive::Link(Box::new(new_link)));
        if is_first_route && let Some(gateways) = &self.gateways {
            let command = LinkCommand::Send(gateways.borrow().gossip_for_new_server());
            self.post(link.shard, Directive::LinkCommand(link.number, command));
        }
        self.settle();
    }

    /// Connects to the first address of `host` that responds. Also returns the round-trip time.
    async fn connect(
        &self,
        host: &str,
        port: u16,
        time_limit: Duration,
    ) -> Result<(Connection, Duration), HandshakeError> {
        let addresses = self.resolver.resolve(host, port, self.clock).await;
        let addresses = addresses.map_err(HandshakeError::Unreachable)?;
        if addresses.is_empty() {
            let text = format!("lookup {host}: no such host");
            return Err(HandshakeError::Unreachable(text));
        }

        let connects = addresses
            .iter()
            .map(|address| self.connect_to(*address, time_limit));
        let (_, connected) = attempts::race(connects).await;
        connected.map_err(|error| HandshakeError::Unreachable(error.to_string()))
    }

    async fn connect_to(
        &self,
        address: SocketAddr,
        time_limit: Duration,
    ) -> Result<(Connection, Duration), HandshakeError> {
        let attempt = || async move {
            let started_at = self.clock.now();
            let socket = TcpStream::connect(address).await?;
            let round_trip = self.clock.now().since(started_at);
            Ok((Connection::new(socket, address), round_trip))
        };
        let connected = timeout(time_limit, attempts::with_fresh_attempts(attempt)).await;
        connected.map_err(|_| HandshakeError::timed_out())?
    }

    /// Logs, with rate limiting, an error that any host on the network can cause.
    fn log_rate_limited(&self, text: String) {
        let now = self.clock.now();
        let last = self.unauthenticated_logged_at.get();
        if last.is_some_and(|at| now.since(at) < UNAUTHENTICATED_LOG_INTERVAL) {
            return self.log(Level::Debug, text);
        }
        self.unauthenticated_logged_at.set(Some(now));
        self.log(Level::Error, text);
    }

    /// Logs and counts a rejected connection. `link_kind` names the kind of link.
    fn report_rejection(
        &self,
        link_kind: &str,
        address: SocketAddr,
        detail: &str,
        is_expected: bool,
    ) {
        self.log_rate_limited(format!("{address} - {link_kind} refused: {detail}"));
        self.count_rejection(address, detail, is_expected);
    }

    fn count_rejection(&self, address: SocketAddr, detail: &str, is_expected: bool) {
        let (name, text) = match detail {
            handshakes::NOT_AUTHORIZED => (
                "link_authentication",
                "the credentials of a route or gateway are wrong",
            ),
            _ => ("link_handshake", "a route or gateway handshake failed"),
        };

        let reason = Reason::new(Outcome::RejectedConnection, name).expected_if(is_expected);
        let mut failure = Failure::new(reason, text).with_detail(detail);
        failure.scope.client = address.ip().to_string();
        self.doorbells.count_failure(failure);
    }

    fn log(&self, level: Level, text: String) {
        self.logger.log(Record::new(level, text));
    }

    async fn run_commands(
        self: Rc<Self>,
        mut commands: UnboundedReceiver<PeeringCommand>,
        accept_tasks: [Option<JoinHandle<()>>; 2],
    ) {
        while let Some(command) = commands.recv().await {
            match command {
                PeeringCommand::Reload(setup) => {
                    let old_rules = self.rules();
                    self.reload(*setup);
                    self.recheck_links_if_changed(&old_rules);
                    self.close_revoked_links();
                }
                PeeringCommand::Certificates(tls) => {
                    self.tls.replace(*tls);
                    self.close_revoked_links();
                }
                PeeringCommand::LameDuck => {
                    accept_tasks.iter().flatten().for_each(JoinHandle::abort);
                    self.enter_lame_duck();
                }
            }
            self.settle();
        }
    }

    fn reload(&self, setup: Setup) {
        let now = self.clock.now();
        self.tls.replace(setup.tls);
        self.local_info.replace(setup.local_info);
        self.topology.replace(setup.topology);
        self.hubs.borrow_mut().configure(&setup.leafnodes, now);
        if let Some(cluster) = setup.cluster {
            self.membership().borrow_mut().reload(cluster, now);
        }
        if let Some(gateway) = setup.gateway {
            self.gateways().borrow_mut().reload(gateway, now);
        }
    }

    fn enter_lame_duck(&self) {
        self.hubs.borrow_mut().enter_lame_duck();
        if let Some(membership) = &self.membership {
            membership.borrow_mut().enter_lame_duck();
        }
        if let Some(gateways) = &self.gateways {
            gateways.borrow_mut().enter_lame_duck();
        }
    }

    async fn receive_link_events(
        self: Rc<Self>,
        mut events: UnboundedReceiver<(ClientNumber, LinkEvent)>,
    ) {
        while let Some((number, event)) = events.recv().await {
            self.handle_link_event(number, event);
        }
    }

    /// Passes a link event to all state machines. Each recognizes its own links by number.
    fn handle_link_event(&self, number: ClientNumber, event: LinkEvent) {
        let now = self.clock.now();
        if matches!(event, LinkEvent::Ended { .. }) {
            self.placement.borrow_mut().remove(number);
        }

        self.hubs
            .borrow_mut()
            .handle_link_event(number, &event, now);
        if let Some(mut gateways) = self.gateways.as_ref().map(RefCell::borrow_mut) {
            let mut membership = self.membership.iter();
            let is_route = membership.any(|state| state.borrow().has_link(number));
            match &event {
                LinkEvent::Info(info) if is_route && info.gateway_cmd == GATEWAY_GOSSIP => {
                    gateways.learn(info, now);
                }
                event => gateways.handle_link_event(number, event, now),
            }
        }

        if let Some(membership) = &self.membership {
            membership
                .borrow_mut()
                .handle_link_event(number, event, now);
        }
        self.settle();
    }

    async fn dial_when_due(self: Rc<Self>) {
        loop {
            let now = self.clock.now();
            let deadline = self.start_dials(now);
            let notified = self.dials_changed.notified();
            match deadline {
                Some(at) => or(notified, sleep(at.since(now))).await,
                None => notified.await,
            }
        }
    }

    /// Starts the dials that are due, and returns the deadline of the next one.
    fn start_dials(self: &Rc<Self>, now: MonoTime) -> Option<MonoTime> {
        let mut hubs = self.hubs.borrow_mut();
        while let Some(dial) = hubs.next_dial(now) {
            spawn_local(leaf::dial(Rc::clone(self), dial));
        }
        let mut deadlines = vec![hubs.deadline()];

        if let Some(mut membership) = self.membership.as_ref().map(RefCell::borrow_mut) {
            while let Some(dial) = membership.next_dial(now) {
                spawn_local(handshakes::dial(Rc::clone(self), dial));
            }
            while let Some(dial) = membership.next_replica_dial() {
                spawn_local(replica_link::dial(Rc::clone(self), dial));
            }
            deadlines.push(membership.deadline());
        }

        if let Some(mut gateways) = self.gateways.as_ref().map(RefCell::borrow_mut) {
            while let Some(dial) = gateways.next_dial(now) {
                spawn_local(gateway::dial(Rc::clone(self), dial));
            }
            deadlines.push(gateways.deadline());
        }

        deadlines.into_iter().flatten().min()
    }

    async fn report_changes(self: Rc<Self>, on_change: impl Fn(ClusterSnapshot)) {
        let mut last = None;
        loop {
            let snapshot = self.snapshot();
            if last.as_ref() != Some(&snapshot) {
                on_change(last.insert(snapshot).clone());
                sleep(COALESCE_INTERVAL).await;
            }
            self.snapshot_changed.notified().await;
        }
    }

    fn snapshot(&self) -> ClusterSnapshot {
        let (topology, mut status) = match self.membership.as_ref().map(RefCell::borrow) {
            Some(membership) => (membership.topology(), membership.status()),
            None => (self.topology.borrow().clone(), MeshStatus::default()),
        };
        status.leaf_remotes = self.hubs.borrow().status();
        if let Some(gateways) = self.gateways.as_ref().map(RefCell::borrow) {
            status.gateways = gateways.status();
        }
        ClusterSnapshot { topology, status }
    }

    /// Accepts connections, and runs `handshake_fn` for each. `link_kind` names the kind of link
    /// for the log.
    async fn accept<F: Future<Output = ()> + 'static>(
        self: Rc<Self>,
        socket: OwnedFd,
        link_kind: &str,
        handshake_fn: fn(Rc<Shared>, TcpStream, SocketAddr) -> F,
    ) {
        let listener = match TcpListener::from_std(socket.into()) {
            Ok(listener) => listener,
            Err(error) => {
                let text = format!("{link_kind}s are not accepted: {error}");
                return self.log(Level::Error, text);
            }
        };

        let mut handshakes: VecDeque<JoinHandle<()>> = VecDeque::new();
        loop {
            let (socket, address) = match listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    self.log_rate_limited(format!("Temporary {link_kind} Accept Error ({error})"));
                    sleep(RETRY_DELAY).await;
                    continue;
                }
            };

            // At the limit, evict the oldest handshake.
            handshakes.retain(|handshake| !handshake.is_finished());
            if handshakes.len() >= MAX_HANDSHAKES {
                handshakes.pop_front().iter().for_each(JoinHandle::abort);
                let reason = Reason::new(Outcome::RejectedConnection, "link_handshakes");
                let text = "too many handshakes of routes or gateways are under way";
                self.doorbells.count_failure(Failure::new(reason, text));
            }
            handshakes.push_back(spawn_local(handshake_fn(Rc::clone(&self), socket, address)));
        }
    }
}

/// Delivers directives to their shards in order, retrying while a mailbox is full.
async fn deliver_directives(
    mut directives: UnboundedReceiver<(ShardId, Directive)>,
    doorbells: Doorbells,
) {
    while let Some((shard, directive)) = directives.recv().await {
        let mut unsent = doorbells.try_send(shard, directive);
        while let Some(directive) = unsent {
            sleep(RETRY_DELAY).await;
            unsent = doorbells.try_send(shard, directive);
        }
    }
}
