//! The thread that makes the links to other servers. *Control path.*
//!
//! It accepts on the route port, dials, and speaks TLS, the login and `INFO`. `cluster` decides.
//! Then the connection goes to its shard, with its stages and the bytes that have come meanwhile.
//! So a shard never sees a server that has not logged in, and never waits for DNS
//! (docs/decisions/0016).
//!
//! | file | what |
//! |---|---|
//! | `handshakes` | what is said on a new connection, in both roles |
//! | `names` | look-ups of host names |
//! | `connection` | lines over a socket, through TLS and S2 |
//!
//! Invariants
//! - Each handshake has a time limit, and their number is limited. A new one ends the oldest.
//! - A shard gets a link before any order about that link.
//! - A reload that changes which servers are let in applies to all links. Those that exist are
//!   judged again, and a handshake that has begun before it makes no link.

mod connection;
mod handshakes;
mod names;

use crate::logger::Logger;
use crate::runtime::clock::Clock;
use crate::runtime::directive::Directive;
use crate::runtime::doorbell::Doorbells;
use crate::runtime::tasks;
use futures_lite::future::or;
use names::Names;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{Notify, Semaphore};
use tokio::task::{JoinHandle, spawn_blocking, spawn_local};
use tokio::time::sleep;
use trunkline_configuration::base::clock::Now;
use trunkline_configuration::base::ids::{ClientNumber, ShardId};
use trunkline_configuration::base::log::{Level, Record};
use trunkline_protocols::protocol::info::Topology;
use trunkline_protocols::wire::tls::Connector;
use trunkline_routing::auth::judges_servers_alike;
use trunkline_routing::cluster::{self, Dismissal, Effect, LinkNews, Membership, MeshStatus};

/// Accepted connections whose handshakes are not over.
const HANDSHAKES_MAX: usize = 256;
/// How long to wait for a full mailbox, or after an error of accept.
const RETRY_AFTER: Duration = Duration::from_millis(10);
/// Changes of the cluster within this time reach the clients as one `INFO`.
const CHANGES_EVERY: Duration = Duration::from_millis(50);
/// Errors of servers that have not logged in: the log has one in this time. The others are debug
/// lines.
const STRANGERS_LOGGED_EVERY: Duration = Duration::from_millis(100);

/// What the configuration says.
#[derive(Clone, Debug)]
pub struct Setup {
    pub cluster: cluster::Setup,
    pub tls: Option<Arc<Connector>>,
}

/// The parts of the server that the thread uses.
#[derive(Debug)]
pub struct Dependencies {
    pub socket: OwnedFd,
    pub bells: Doorbells,
    pub clock: Clock,
    pub logger: Logger,
    /// What the shards report of their links. The links limit how much that is.
    pub news: UnboundedReceiver<(ClientNumber, LinkNews)>,
    pub seed: u64,
}

/// The cluster, for clients and for the monitor.
pub type Survey = (Topology, MeshStatus);

/// The supervisor's end. The thread ends when this is dropped.
#[derive(Debug)]
pub struct Peering(UnboundedSender<Order>);

#[derive(Debug)]
enum Order {
    Reload(Box<Setup>),
    LameDuck,
}

impl Peering {
    /// Starts the thread. It calls `changed` when the cluster has changed.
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
                socket,
                bells,
                clock,
                logger,
                news,
                seed,
            } = dependencies;
            let (mail, directives) = unbounded_channel();
            let shared = Rc::new(Shared {
                membership: RefCell::new(Membership::new(setup.cluster, seed, clock.now())),
                tls: RefCell::new(setup.tls),
                mail,
                names: Names::default(),
                has_changed: [Notify::new(), Notify::new()],
                passwords: Arc::new(Semaphore::new(1)),
                rules_number: Cell::new(0),
                stranger_logged_at: Cell::new(None),
                clock,
                logger,
            });
            spawn_local(deliver(directives, bells));
            spawn_local(Rc::clone(&shared).hear(news));
            spawn_local(Rc::clone(&shared).dial_when_due());
            spawn_local(Rc::clone(&shared).report_changes(changed));
            let accepting = spawn_local(Rc::clone(&shared).accept(socket));
            shared.follow(orders, &accepting).await;
        })?;
        Ok(Peering(sender))
    }

    /// The shards have a new configuration.
    pub fn reload(&self, setup: Setup) {
        // The thread lives as long as `self`.
        let _ = self.0.send(Order::Reload(Box::new(setup)));
    }

    pub fn enter_lame_duck(&self) {
        let _ = self.0.send(Order::LameDuck);
    }
}

/// What the tasks of the thread share.
#[derive(Debug)]
struct Shared {
    membership: RefCell<Membership>,
    tls: RefCell<Option<Arc<Connector>>>,
    mail: UnboundedSender<(ShardId, Directive)>,
    names: Names,
    /// For the task that dials, and for the one that reports.
    has_changed: [Notify; 2],
    /// One password is compared at a time, so guesses take one core at most.
    passwords: Arc<Semaphore>,
    /// Counts the reloads that have changed which servers are let in.
    rules_number: Cell<u64>,
    stranger_logged_at: Cell<Option<Now>>,
    clock: Clock,
    logger: Logger,
}

impl Shared {
    /// Changes the membership, and does what follows from that.
    fn change<T>(&self, act: impl FnOnce(&mut Membership, Now) -> T) -> T {
        let mut membership = self.membership.borrow_mut();
        let result = act(&mut membership, self.clock.now());
        for effect in membership.take_effects() {
            match effect {
                Effect::Log(record) => self.logger.log(record),
                Effect::Order(link, order) => {
                    self.post(link.shard, Directive::Order(link.number, order))
                }
            }
        }
        self.has_changed.iter().for_each(Notify::notify_one);
        result
    }

    fn post(&self, shard: ShardId, directive: Directive) {
        // The task that delivers lives as long as the thread.
        let _ = self.mail.send((shard, directive));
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

    fn log(&self, level: Level, text: String) {
        self.logger.log(Record::new(level, text));
    }

    async fn follow(
        self: Rc<Self>,
        mut orders: UnboundedReceiver<Order>,
        accepting: &JoinHandle<()>,
    ) {
        while let Some(order) = orders.recv().await {
            match order {
                Order::Reload(setup) => {
                    let Setup { cluster, tls } = *setup;
                    self.tls.replace(tls);
                    let is_alike = self.change(|membership, now| {
                        let before = &membership.setup().options;
                        let is_alike = judges_servers_alike(before, &cluster.options);
                        membership.reload(cluster, now);
                        is_alike
                    });
                    if !is_alike {
                        self.rules_number.set(self.rules_number.get() + 1);
                        spawn_local(Rc::clone(&self).judge_links());
                    }
                }
                Order::LameDuck => {
                    accepting.abort();
                    self.change(|membership, _| membership.enter_lame_duck());
                }
            }
        }
    }

    /// Closes the links whose credentials do not hold any more. Ends when the rules change again,
    /// because another task takes over then.
    async fn judge_links(self: Rc<Self>) {
        let rules_number = self.rules_number.get();
        let options = Arc::new(self.membership.borrow().setup().options.clone());
        let all = self.membership.borrow().credentials();
        for credentials in all {
            let why = if credentials.is_pinned(&options) {
                // Not behind `passwords`: the guesses of strangers must not delay this.
                let (judged, options) = (credentials.clone(), Arc::clone(&options));
                let is_admitted = spawn_blocking(move || judged.is_admitted(&options)).await;
                (!is_admitted.unwrap_or(false)).then_some(Dismissal::Unauthorized)
            } else {
                Some(Dismissal::Unpinned)
            };
            if self.rules_number.get() != rules_number {
                return;
            }
            if let Some(why) = why {
                self.change(|membership, now| membership.lock_out(&credentials, why, now));
            }
        }
    }

    async fn hear(self: Rc<Self>, mut news: UnboundedReceiver<(ClientNumber, LinkNews)>) {
        while let Some((number, news)) = news.recv().await {
            self.change(|membership, now| membership.hear(number, news, now));
        }
    }

    async fn dial_when_due(self: Rc<Self>) {
        loop {
            let now = self.clock.now();
            let next = self.membership.borrow_mut().next_dial(now);
            if let Some(dial) = next {
                spawn_local(handshakes::dial(Rc::clone(&self), dial));
                continue;
            }
            let deadline = self.membership.borrow().deadline();
            let changed = self.has_changed[0].notified();
            match deadline {
                Some(at) => or(changed, sleep(at.since(now))).await,
                None => changed.await,
            }
        }
    }

    async fn report_changes(self: Rc<Self>, changed: impl Fn(Survey)) {
        let mut last = None;
        loop {
            let survey = {
                let membership = self.membership.borrow();
                (membership.topology(), membership.status())
            };
            if last.as_ref() != Some(&survey) {
                changed(last.insert(survey).clone());
                sleep(CHANGES_EVERY).await;
            }
            self.has_changed[1].notified().await;
        }
    }

    async fn accept(self: Rc<Self>, socket: OwnedFd) {
        let listener = match TcpListener::from_std(socket.into()) {
            Ok(listener) => listener,
            Err(error) => {
                return self.log(Level::Error, format!("No routes are accepted: {error}"));
            }
        };
        let mut handshakes: VecDeque<JoinHandle<()>> = VecDeque::new();
        loop {
            let (socket, address) = match listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    self.log_of_stranger(format!("Temporary Route Accept Error ({error})"));
                    sleep(RETRY_AFTER).await;
                    continue;
                }
            };
            handshakes.retain(|handshake| !handshake.is_finished());
            if handshakes.len() >= HANDSHAKES_MAX {
                handshakes.pop_front().iter().for_each(JoinHandle::abort);
            }
            let handshake = handshakes::accept(Rc::clone(&self), socket, address);
            handshakes.push_back(spawn_local(handshake));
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
