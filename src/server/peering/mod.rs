//! The thread that establishes links to other servers. *Control path.*
//!
//! It accepts on the route and gateway ports, dials routes, gateways and hubs, and performs TLS,
//! the login and the `INFO` exchange. `routing::links` makes the decisions. The connection is then
//! handed to its shard, with its stages (TLS, WebSocket, S2) and any bytes already received. A
//! shard therefore never waits for DNS, and sees no unauthenticated server, apart from leaf nodes
//! (docs/decisions/0016).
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
mod gateway;
mod handshakes;
mod leaf;
mod names;
mod replica_link;
mod revocation;
mod tunnel;

use connection::{Broken, Connection};
use futures_lite::future::or;
use names::Names;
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
use trunkline_base::clock::Now;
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
const HANDSHAKES_MAX: usize = 256;
/// Retry delay after a full mailbox or an accept error.
const RETRY_AFTER: Duration = Duration::from_millis(10);
/// Cluster changes within this interval are coalesced into one `INFO` for clients.
const CHANGES_EVERY: Duration = Duration::from_millis(50);
/// Rate limit for errors from unauthenticated servers. One per interval is logged as an error, and
/// the rest at debug level.
const STRANGERS_LOGGED_EVERY: Duration = Duration::from_millis(100);

/// The thread's configuration. A reload can neither add nor remove `cluster` or `gateway`.
#[derive(Clone, Debug)]
pub struct Setup {
    /// This server's `INFO` fields that are common to all kinds of link.
    pub own: RouteInfo,
    pub cluster: Option<links::Setup>,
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
    pub bells: Doorbells,
    pub clock: Clock,
    pub logger: Logger,
    /// Link events from the shards. The channel is unbounded, because each link limits how many
    /// events it sends.
    pub news: UnboundedReceiver<(ClientNumber, LinkEvent)>,
    pub secrets: Secrets,
}

/// A snapshot of the other servers, for clients and for the monitor.
pub type Survey = (Topology, MeshStatus);

/// The supervisor's handle to the peering thread, which exits when this is dropped.
#[derive(Debug)]
pub struct Peering(UnboundedSender<Order>);

#[derive(Debug)]
enum Order {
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
        changed: impl Fn(Survey) + Send + 'static,
    ) -> io::Result<Peering> {
        let (sender, orders) = unbounded_channel();
        tasks::spawn_thread("peering", async move || {
            let Dependencies {
                route_socket,
                gateway_socket,
                bells,
                clock,
                logger,
                news,
                secrets,
            } = dependencies;
            let (mail, directives) = unbounded_channel();
            let shared = Rc::new(Shared::new(
                setup,
                mail,
                bells.clone(),
                secrets,
                clock,
                logger,
            ));
            spawn_local(deliver(directives, bells));
            spawn_local(Rc::clone(&shared).receive_link_events(news));
            spawn_local(Rc::clone(&shared).dial_when_due());
            spawn_local(Rc::clone(&shared).report_changes(changed));
            let routes = route_socket.map(|socket| {
                spawn_local(Rc::clone(&shared).accept(socket, "Route", handshakes::accept))
            });
            let gateways = gateway_socket.map(|socket| {
                spawn_local(Rc::clone(&shared).accept(socket, "Gateway", gateway::accept))
            });
            shared.follow(orders, [routes, gateways]).await;
        })?;
        Ok(Peering(sender))
    }

    /// Applies a new configuration, which the shards already have.
    pub fn reload(&self, setup: Setup) {
        // Sending cannot fail, because the thread lives as long as `self`.
        let _ = self.0.send(Order::Reload(Box::new(setup)));
    }

    /// Installs new certificates, when only their files have changed.
    pub fn renew_certificates(&self, tls: Certificates) {
        let _ = self.0.send(Order::Certificates(Box::new(tls)));
    }

    pub fn enter_lame_duck(&self) {
        let _ = self.0.send(Order::LameDuck);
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
    own: RefCell<RouteInfo>,
    /// The topology to report when there is no `membership` to provide one.
    topology: RefCell<Topology>,
    tls: RefCell<Certificates>,
    mail: UnboundedSender<(ShardId, Directive)>,
    bells: Doorbells,
    names: Names,
    /// Wakes the dialling task (index 0) and the reporting task (index 1).
    has_changed: [Notify; 2],
    /// Allows one password check at a time, so that guessing can occupy at most one core.
    passwords: Arc<Semaphore>,
    /// Incremented on each change to the admission rules.
    rules_number: Cell<u64>,
    /// Incremented on each such change that requires all logins to be rechecked.
    judgement_number: Cell<u64>,
    stranger_logged_at: Cell<Option<Now>>,
    secrets: RefCell<Secrets>,
    clock: Clock,
    logger: Logger,
}

impl Shared {
    fn new(
        setup: Setup,
        mail: UnboundedSender<(ShardId, Directive)>,
        bells: Doorbells,
        mut secrets: Secrets,
        clock: Clock,
        logger: Logger,
    ) -> Shared {
        let now = clock.now();
        let mut seed = || secrets.next_u64();
        let membership = setup.cluster.map(|own| Membership::new(own, seed(), now));
        let gateways = setup.gateway.map(|own| Gateways::new(own, seed(), now));
        let mut hubs = Hubs::new(setup.topology.cluster.clone(), seed());
        hubs.configure(&setup.leafnodes, now);
        Shared {
            membership: membership.map(RefCell::new),
            gateways: gateways.map(RefCell::new),
            hubs: RefCell::new(hubs),
            placement: RefCell::new(Placement::new(setup.shards)),
            own: RefCell::new(setup.own),
            topology: RefCell::new(setup.topology),
            tls: RefCell::new(setup.tls),
            mail,
            bells,
            names: Names::default(),
            has_changed: [Notify::new(), Notify::new()],
            passwords: Arc::new(Semaphore::new(1)),
            rules_number: Cell::new(0),
            judgement_number: Cell::new(0),
            stranger_logged_at: Cell::new(None),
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
    fn change<T>(&self, act: impl FnOnce(&mut Membership, Now) -> T) -> T {
        let result = act(&mut self.membership().borrow_mut(), self.clock.now());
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
            hubs.follow_cluster(&membership.setup().own.cluster, self.clock.now());
            if let Some(gateways) = &mut gateways {
                gateways.update_neighbours(membership.neighbours());
                membership.send_to_remotes(&gossip.unwrap_or_default());
            }
            effects = membership.take_effects();
        }
        effects.extend(hubs.take_effects());
        effects.extend(gateways.iter_mut().flat_map(|all| all.take_effects()));
        for effect in effects {
            match effect {
                Effect::Log(record) => self.logger.log(record),
                Effect::Order(link, order) => {
                    let placed = self.placement.borrow().first_shard_of(link.number);
                    let shard = placed.unwrap_or(link.shard);
                    self.post(shard, Directive::Order(link.number, order));
                }
            }
        }
        self.has_changed.iter().for_each(Notify::notify_one);
    }

    fn post(&self, shard: ShardId, directive: Directive) {
        // Sending cannot fail, because the delivery task lives as long as the thread.
        let _ = self.mail.send((shard, directive));
    }

    /// Hands a link to its shard. A server that is new to the cluster is also sent the gateway
    /// gossip.
    fn hand_over(&self, connection: Connection, facts: LinkInfo) {
        let link = Link {
            shard: self.placement.borrow_mut().place(&facts),
            ..facts.link
        };
        let is_first = facts.kind() == LinkKind::Route && facts.share.slot == RouteSlot::Pooled(0);
        let Ok(new) = connection.into_link(facts) else {
            return self.hear(link.number, LinkEvent::Ended { was_silent: false });
        };
        self.post(link.shard, Directive::Link(Box::new(new)));
        if let Some(gateways) = self.gateways.as_ref().filter(|_| is_first) {
            let order = LinkCommand::Send(gateways.borrow().gossip_for_newcomer());
            self.post(link.shard, Directive::Order(link.number, order));
        }
        self.settle();
    }

    /// Connects to the first address of `host` that responds. Also returns the round-trip time.
    async fn connect(
        &self,
        host: &str,
        port: u16,
        within: Duration,
    ) -> Result<(Connection, Duration), Broken> {
        let addresses = self.names.resolve(host, port, self.clock).await;
        let addresses = addresses.map_err(Broken::Unreachable)?;
        if addresses.is_empty() {
            return Err(Broken::Unreachable(format!("lookup {host}: no such host")));
        }
        let each = addresses.iter().map(|one| self.connect_to(*one, within));
        let (_, connected) = attempts::first_of(each).await;
        connected.map_err(|broken| Broken::Unreachable(broken.to_string()))
    }

    async fn connect_to(
        &self,
        address: SocketAddr,
        within: Duration,
    ) -> Result<(Connection, Duration), Broken> {
        let attempt = || async move {
            let began = self.clock.now();
            let socket = TcpStream::connect(address).await?;
            let round_trip = self.clock.now().since(began);
            Ok((Connection::new(socket, address), round_trip))
        };
        let connected = timeout(within, attempts::renewing(attempt)).await;
        connected.map_err(|_| Broken::late())?
    }

    /// Logs, with rate limiting, an error that any host on the network can cause.
    fn log_rate_limited(&self, text: String) {
        let now = self.clock.now();
        let last = self.stranger_logged_at.get();
        let is_due = last.is_none_or(|at| now.since(at) >= STRANGERS_LOGGED_EVERY);
        if is_due {
            self.stranger_logged_at.set(Some(now));
        }
        let level = if is_due { Level::Error } else { Level::Debug };
        self.log(level, text);
    }

    /// Logs and counts a rejected connection. `link_kind` names the kind of link.
    fn note_refusal(&self, what: &str, address: SocketAddr, why: &str, is_expected: bool) {
        self.log_rate_limited(format!("{address} - {what} refused: {why}"));
        self.count_refusal(address, why, is_expected);
    }

    fn count_refusal(&self, address: SocketAddr, why: &str, is_expected: bool) {
        let (name, text) = match why {
            handshakes::NOT_AUTHORIZED => (
                "link_authentication",
                "the credentials of a route or gateway are wrong",
            ),
            _ => ("link_handshake", "a route or gateway handshake failed"),
        };
        let reason = Reason::new(Outcome::RefusedConnection, name).expected_if(is_expected);
        let mut failure = Failure::new(reason, text).with_detail(why);
        failure.whom.client = address.ip().to_string();
        self.bells.count_failure(failure);
    }

    fn log(&self, level: Level, text: String) {
        self.logger.log(Record::new(level, text));
    }

    async fn follow(
        self: Rc<Self>,
        mut orders: UnboundedReceiver<Order>,
        accepting: [Option<JoinHandle<()>>; 2],
    ) {
        while let Some(order) = orders.recv().await {
            match order {
                Order::Reload(setup) => {
                    let before = self.rules();
                    self.reload(*setup);
                    self.recheck_links_if_changed(&before);
                    self.close_revoked_links();
                }
                Order::Certificates(tls) => {
                    self.tls.replace(*tls);
                    self.close_revoked_links();
                }
                Order::LameDuck => {
                    accepting.iter().flatten().for_each(JoinHandle::abort);
                    self.enter_lame_duck();
                }
            }
            self.settle();
        }
    }

    fn reload(&self, setup: Setup) {
        let now = self.clock.now();
        self.tls.replace(setup.tls);
        self.own.replace(setup.own);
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
        mut news: UnboundedReceiver<(ClientNumber, LinkEvent)>,
    ) {
        while let Some((number, news)) = news.recv().await {
            self.hear(number, news);
        }
    }

    /// Passes a link event to all state machines. Each recognizes its own links by number.
    fn hear(&self, number: ClientNumber, news: LinkEvent) {
        let now = self.clock.now();
        if matches!(news, LinkEvent::Ended { .. }) {
            self.placement.borrow_mut().forget(number);
        }
        self.hubs.borrow_mut().hear(number, &news, now);
        if let Some(mut gateways) = self.gateways.as_ref().map(RefCell::borrow_mut) {
            let mut membership = self.membership.iter();
            let is_route = membership.any(|all| all.borrow().has_link(number));
            match &news {
                LinkEvent::Info(info) if is_route && info.gateway_cmd == GATEWAY_GOSSIP => {
                    gateways.learn(info, now);
                }
                news => gateways.hear(number, news, now),
            }
        }
        if let Some(membership) = &self.membership {
            membership.borrow_mut().hear(number, news, now);
        }
        self.settle();
    }

    async fn dial_when_due(self: Rc<Self>) {
        loop {
            let now = self.clock.now();
            let deadline = self.begin_dials(now);
            let changed = self.has_changed[0].notified();
            match deadline {
                Some(at) => or(changed, sleep(at.since(now))).await,
                None => changed.await,
            }
        }
    }

    /// Starts the dials that are due, and returns the deadline of the next one.
    fn begin_dials(self: &Rc<Self>, now: Now) -> Option<Now> {
        let mut hubs = self.hubs.borrow_mut();
        while let Some(dial) = hubs.next_dial(now) {
            spawn_local(leaf::dial(Rc::clone(self), dial));
        }
        let mut deadlines = [hubs.deadline(), None, None];
        if let Some(mut membership) = self.membership.as_ref().map(RefCell::borrow_mut) {
            while let Some(dial) = membership.next_dial(now) {
                spawn_local(handshakes::dial(Rc::clone(self), dial));
            }
            while let Some(dial) = membership.next_replica_dial() {
                spawn_local(replica_link::dial(Rc::clone(self), dial));
            }
            deadlines[1] = membership.deadline();
        }
        if let Some(mut gateways) = self.gateways.as_ref().map(RefCell::borrow_mut) {
            while let Some(dial) = gateways.next_dial(now) {
                spawn_local(gateway::dial(Rc::clone(self), dial));
            }
            deadlines[2] = gateways.deadline();
        }
        deadlines.into_iter().flatten().min()
    }

    async fn report_changes(self: Rc<Self>, changed: impl Fn(Survey)) {
        let mut last = None;
        loop {
            let survey = self.survey();
            if last.as_ref() != Some(&survey) {
                changed(last.insert(survey).clone());
                sleep(CHANGES_EVERY).await;
            }
            self.has_changed[1].notified().await;
        }
    }

    fn survey(&self) -> Survey {
        let (topology, mut status) = match self.membership.as_ref().map(RefCell::borrow) {
            Some(membership) => (membership.topology(), membership.status()),
            None => (self.topology.borrow().clone(), MeshStatus::default()),
        };
        status.leaf_remotes = self.hubs.borrow().status();
        if let Some(gateways) = self.gateways.as_ref().map(RefCell::borrow) {
            status.gateways = gateways.status();
        }
        (topology, status)
    }

    /// Accepts connections, and runs `handshake_fn` for each. `link_kind` names the kind of link
    /// for the log.
    async fn accept<F: Future<Output = ()> + 'static>(
        self: Rc<Self>,
        socket: OwnedFd,
        what: &str,
        greet: fn(Rc<Shared>, TcpStream, SocketAddr) -> F,
    ) {
        let listener = match TcpListener::from_std(socket.into()) {
            Ok(listener) => listener,
            Err(error) => {
                return self.log(Level::Error, format!("{what}s are not accepted: {error}"));
            }
        };
        let mut handshakes: VecDeque<JoinHandle<()>> = VecDeque::new();
        loop {
            let (socket, address) = match listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    self.log_rate_limited(format!("Temporary {what} Accept Error ({error})"));
                    sleep(RETRY_AFTER).await;
                    continue;
                }
            };
            handshakes.retain(|handshake| !handshake.is_finished());
            if handshakes.len() >= HANDSHAKES_MAX {
                handshakes.pop_front().iter().for_each(JoinHandle::abort);
                let reason = Reason::new(Outcome::RefusedConnection, "link_handshakes");
                let text = "too many handshakes of routes or gateways are under way";
                self.bells.count_failure(Failure::new(reason, text));
            }
            handshakes.push_back(spawn_local(greet(Rc::clone(&self), socket, address)));
        }
    }
}

/// Delivers directives to their shards in order, retrying while a mailbox is full.
async fn deliver(mut directives: UnboundedReceiver<(ShardId, Directive)>, bells: Doorbells) {
    while let Some((shard, directive)) = directives.recv().await {
        let mut waiting = bells.tell(shard, directive);
        while let Some(directive) = waiting {
            sleep(RETRY_AFTER).await;
            waiting = bells.tell(shard, directive);
        }
    }
}
