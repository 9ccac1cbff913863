//! The thread that makes the links to other servers. *Control path.*
//!
//! It accepts on the ports for routes and gateways, dials routes, gateways and hubs, and speaks
//! TLS, the login and `INFO`. `routing::links` decides. Then the connection goes to its shard, with
//! its stages and the bytes that have come meanwhile. So a shard never waits for DNS, and sees no
//! server that has not logged in, apart from leaf nodes (docs/decisions/0016).
//!
//! | file | what |
//! |---|---|
//! | `handshakes` | what is said on a new route, in both roles |
//! | `gateway` | the same between clusters |
//! | `replica_link` | what is said on a new link for the frames of streams |
//! | `leaf` | what a leaf node says when it dials |
//! | `tunnel` | its way through an HTTP proxy |
//! | `admission` | which servers are let in, also after a reload |
//! | `certificates` | the `tls` blocks of all of these |
//! | `revocation` | closes the links whose certificates are revoked |
//! | `attempts` | connects to the first of several places that answers |
//! | `names` | look-ups of host names |
//! | `connection` | lines over a socket, through TLS, WebSocket and S2 |
//!
//! Invariants
//! - Each handshake has a time limit, and their number is limited. A new one ends the oldest.
//! - A shard gets a link before any order about that link.
//! - A reload that changes which servers are let in applies to all links. Those that exist are
//!   judged again, and a handshake that has begun before it makes no link.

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
    self, Effect, GatewaySetup, Gateways, Hubs, Link, LinkFacts, LinkKind,
};
use trunkline_routing::links::{LinkNews, LinkOrder, Membership, MeshStatus, Placement, RouteSlot};
use trunkline_runtime::directive::Directive;
use trunkline_runtime::doorbell::Doorbells;

pub use certificates::Certificates;

/// Accepted connections of one port whose handshakes are not over.
const HANDSHAKES_MAX: usize = 256;
/// How long to wait for a full mailbox, or after an error of accept.
const RETRY_AFTER: Duration = Duration::from_millis(10);
/// Changes of the cluster within this time reach the clients as one `INFO`.
const CHANGES_EVERY: Duration = Duration::from_millis(50);
/// Errors of servers that have not logged in: the log has one in this time. The others are debug
/// lines.
const STRANGERS_LOGGED_EVERY: Duration = Duration::from_millis(100);

/// What the configuration says. A reload adds or removes neither `cluster` nor `gateway`.
#[derive(Clone, Debug)]
pub struct Setup {
    /// What this server says of itself on every kind of link.
    pub own: RouteInfo,
    pub cluster: Option<links::Setup>,
    pub gateway: Option<GatewaySetup>,
    pub leafnodes: Leafnodes,
    /// What the shards are told without `cluster`.
    pub topology: Topology,
    pub tls: Certificates,
    /// New links are spread over so many shards. No reload changes it.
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
    /// What the shards report of their links. The links limit how much that is.
    pub news: UnboundedReceiver<(ClientNumber, LinkNews)>,
    pub secrets: Secrets,
}

/// The other servers, for clients and for the monitor.
pub type Survey = (Topology, MeshStatus);

/// The supervisor's end. The thread ends when this is dropped.
#[derive(Debug)]
pub struct Peering(UnboundedSender<Order>);

#[derive(Debug)]
enum Order {
    Reload(Box<Setup>),
    Certificates(Box<Certificates>),
    LameDuck,
}

impl Peering {
    /// Starts the thread. It calls `changed` when its survey has changed.
    ///
    /// # Errors
    /// When the thread cannot be started.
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
            spawn_local(Rc::clone(&shared).hear_shards(news));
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

    /// The shards have a new configuration.
    pub fn reload(&self, setup: Setup) {
        // The thread lives as long as `self`.
        let _ = self.0.send(Order::Reload(Box::new(setup)));
    }

    /// Only certificate files have changed.
    pub fn renew_certificates(&self, tls: Certificates) {
        let _ = self.0.send(Order::Certificates(Box::new(tls)));
    }

    pub fn enter_lame_duck(&self) {
        let _ = self.0.send(Order::LameDuck);
    }
}

/// What the tasks of the thread share. [`Shared::settle`] follows each change of a state machine.
#[derive(Debug)]
struct Shared {
    membership: Option<RefCell<Membership>>,
    gateways: Option<RefCell<Gateways>>,
    hubs: RefCell<Hubs>,
    placement: RefCell<Placement>,
    own: RefCell<RouteInfo>,
    /// Counts without a membership.
    topology: RefCell<Topology>,
    tls: RefCell<Certificates>,
    mail: UnboundedSender<(ShardId, Directive)>,
    bells: Doorbells,
    names: Names,
    /// For the task that dials, and for the one that reports.
    has_changed: [Notify; 2],
    /// One password is compared at a time, so guesses take one core at most.
    passwords: Arc<Semaphore>,
    /// Counts the changes of which servers are let in.
    rules_number: Cell<u64>,
    /// Counts those of them after which all logins are judged again.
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

    /// For the handshakes of routes.
    fn membership(&self) -> &RefCell<Membership> {
        let membership = self.membership.as_ref();
        membership.expect("only a server in a cluster has routes")
    }

    /// For the handshakes of gateways.
    fn gateways(&self) -> &RefCell<Gateways> {
        let gateways = self.gateways.as_ref();
        gateways.expect("only a server with a gateway block has gateways")
    }

    /// Changes the membership, and does what follows from that.
    fn change<T>(&self, act: impl FnOnce(&mut Membership, Now) -> T) -> T {
        let result = act(&mut self.membership().borrow_mut(), self.clock.now());
        self.settle();
        result
    }

    /// Tells the state machines of each other, and does what they ask for.
    fn settle(&self) {
        let mut hubs = self.hubs.borrow_mut();
        let mut gateways = self.gateways.as_ref().map(RefCell::borrow_mut);
        let gossip = gateways.as_mut().map(|gateways| gateways.take_gossip());
        let mut effects = Vec::new();
        if let Some(mut membership) = self.membership.as_ref().map(RefCell::borrow_mut) {
            hubs.follow_cluster(&membership.setup().own.cluster, self.clock.now());
            if let Some(gateways) = &mut gateways {
                gateways.follow_neighbours(membership.neighbours());
                membership.tell_remotes(&gossip.unwrap_or_default());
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
        // The task that delivers lives as long as the thread.
        let _ = self.mail.send((shard, directive));
    }

    /// Gives a link to its shard. A new server of the cluster hears of the other clusters.
    fn hand_over(&self, connection: Connection, facts: LinkFacts) {
        let link = Link {
            shard: self.placement.borrow_mut().place(&facts),
            ..facts.link
        };
        let is_first = facts.kind() == LinkKind::Route && facts.share.slot == RouteSlot::Pooled(0);
        let Ok(new) = connection.into_link(facts) else {
            return self.hear(link.number, LinkNews::Ended { was_silent: false });
        };
        self.post(link.shard, Directive::Link(Box::new(new)));
        if let Some(gateways) = self.gateways.as_ref().filter(|_| is_first) {
            let order = LinkOrder::Send(gateways.borrow().gossip_for_newcomer());
            self.post(link.shard, Directive::Order(link.number, order));
        }
        self.settle();
    }

    /// Connects to the first address of a host that answers. Also returns how long that took.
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

    /// Logs an error that any host on the network can cause.
    fn log_of_stranger(&self, text: String) {
        let now = self.clock.now();
        let last = self.stranger_logged_at.get();
        let is_due = last.is_none_or(|at| now.since(at) >= STRANGERS_LOGGED_EVERY);
        if is_due {
            self.stranger_logged_at.set(Some(now));
        }
        let level = if is_due { Level::Error } else { Level::Debug };
        self.log(level, text);
    }

    /// Logs and counts a connection that becomes no link. `what` is the kind of link.
    fn note_refusal(&self, what: &str, address: SocketAddr, why: &str, is_expected: bool) {
        self.log_of_stranger(format!("{address} - {what} refused: {why}"));
        self.count_refusal(address, why, is_expected);
    }

    fn count_refusal(&self, address: SocketAddr, why: &str, is_expected: bool) {
        let (name, text) = match why {
            handshakes::NOT_AUTHORIZED => (
                "link_authentication",
                "the credentials of a route or gateway are wrong",
            ),
            _ => (
                "link_handshake",
                "the handshake of a route or gateway has failed",
            ),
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
                    self.judge_links_if_changed(&before);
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

    async fn hear_shards(self: Rc<Self>, mut news: UnboundedReceiver<(ClientNumber, LinkNews)>) {
        while let Some((number, news)) = news.recv().await {
            self.hear(number, news);
        }
    }

    /// Each state machine knows its own links by their numbers.
    fn hear(&self, number: ClientNumber, news: LinkNews) {
        let now = self.clock.now();
        if matches!(news, LinkNews::Ended { .. }) {
            self.placement.borrow_mut().forget(number);
        }
        self.hubs.borrow_mut().hear(number, &news, now);
        if let Some(mut gateways) = self.gateways.as_ref().map(RefCell::borrow_mut) {
            let mut membership = self.membership.iter();
            let is_route = membership.any(|all| all.borrow().has_link(number));
            match &news {
                LinkNews::Info(info) if is_route && info.gateway_cmd == GATEWAY_GOSSIP => {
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

    /// Begins the dials that are due. Returns when the next one is.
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

    /// `what` names the kind of the links for the log.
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
                    self.log_of_stranger(format!("Temporary {what} Accept Error ({error})"));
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

/// Gives directives to their shards, in their order.
async fn deliver(mut directives: UnboundedReceiver<(ShardId, Directive)>, bells: Doorbells) {
    while let Some((shard, directive)) = directives.recv().await {
        let mut waiting = bells.tell(shard, directive);
        while let Some(directive) = waiting {
            sleep(RETRY_AFTER).await;
            waiting = bells.tell(shard, directive);
        }
    }
}
