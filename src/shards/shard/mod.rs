//! The state machine of one core. *Hot path.* Sans-IO: the runtime drives it, and so does the
//! simulator.
//!
//! A turn, in this order (docs/internals/architecture.md says why):
//! 1. the driver reaps what the kernel has done, without looking at received bytes;
//! 2. [`Shard::drain_lanes`]: announcements and messages of the other shards;
//! 3. [`Shard::receive`] for the reaped bytes, unless [`Shard::is_congested`]. What was reaped
//!    while [`Shard::puts_off_bytes`] is not handed in before the next drain;
//! 4. [`Shard::run_timers`], then [`Shard::run_chores`];
//! 5. [`Shard::push_parcels`], and then, only while [`Shard::may_send`], each outbox of
//!    [`Shard::next_dirty`] once. [`Shard::grant_sends`] says how many bytes a turn sends.
//!
//! Invariants
//! - Reap before drain, drain before ingest, parcels before sends. So a subscription counts on
//!   every shard before the `PONG` behind it is on the wire. A driver that swaps two of these steps
//!   breaks promise 1.
//! - A client hears nothing before the messages that it has published earlier are on their lanes.
//!   Otherwise it could tell another client to unsubscribe, and that one would miss them.
//! - [`Shard::grant`] says how much work may begin. The driver hands in the bytes that
//!   [`Shard::receive`] has not taken again, before any later byte of the same connection. So order
//!   holds wherever a turn ends.
//! - The driver reads the clock for a drain after reaping, and the clock for a push at the push.
//!   The order of these times is the order in which messages of different shards are delivered
//!   (`lanes`).
//! - Nothing here awaits, reads a clock, or knows sockets.
//! - A shard does not know the roles of its sessions: it speaks to all of them through
//!   `session::role::Role`.
//!
//! | file | what |
//! |---|---|
//! | `sessions` | steps of sessions, and what follows from them |
//! | `slots`, `members` | which connection has which slot, and which account |
//! | `timers`, `waiting` | sessions that have something to do later |
//! | `lanes`, `delivery_batch`, `publish_batch` | parcels of other shards |
//! | `sends` | bytes for the kernel |
//! | `connection_move` | connections that move to another shard |
//! | `jetstream` | the accounts whose streams live here, and the write-ahead log |
//! | `agents` | between MQTT clients and their session stores |
//! | `routes` | links to other servers |
//! | `chores` | long work in slices: `reload`, `lame_duck`, `surplus` |
//! | `history`, `closed`, `ended`, `slow` | what has become of connections |
//! | `survey`, `command` | questions of the monitor, orders of the system services |
//! | `internal_client` | the server's own connections to this shard |

mod agents;
mod chores;
mod closed;
pub mod command;
pub mod connection_move;
mod delivery_batch;
pub mod ended;
mod history;
mod internal_client;
mod jetstream;
mod lame_duck;
mod lanes;
mod link_mail;
mod members;
mod publish_batch;
mod reload;
mod routes;
mod sends;
mod sessions;
mod slots;
mod slow;
mod surplus;
pub mod survey;
mod timers;
mod waiting;

use crate::session::Session;
use crate::session::close::CloseReason;
use crate::session::endpoint::Endpoint;
use crate::session::replica_link::ReplicaLinkCounts;
use crate::session::role::FileWork;
use crate::session::route::answer_lost_requests;
use crate::session::settings::Settings;
use crate::session::slow_consumer::SlowConsumer;
use chores::Chores;
use command::{Command, Outcome};
use connection_move::Rest;
pub use history::Tally;
use jetstream::JetStreamAccounts;
pub use jetstream::{HostedStream, TapCursor, TapPage, front_shard_of, place};
use lame_duck::LameDuck;
use lanes::Unpacking;
use reload::Reloading;
use sessions::Sessions;
use std::net::SocketAddr;
use std::sync::Arc;
use surplus::Surplus;
use trunkline_base::budget::{Budget, price};
use trunkline_base::clock::{Now, WallClock};
use trunkline_base::failures::Failure;
use trunkline_base::histogram::Histogram;
use trunkline_base::ids::{AccountId, ClientNumber, ConnectionId, ShardId, Slot};
use trunkline_base::limits::CHORE_STEPS;
use trunkline_base::log::{Level, Record};
use trunkline_base::peer_address::PeerAddress;
use trunkline_base::rng::Rng;
use trunkline_base::secrets::Secrets;
use trunkline_base::sequence::Sequence;
use trunkline_configuration::model::ConnectionType;
use trunkline_protocols::wire::handshake::{ClientFacts, Greeting};
use trunkline_routing::account::Change;
use trunkline_routing::auth::{Check, CheckResult, LoginFault, Purpose};
use trunkline_routing::interest::{Memo, Usage};
use trunkline_routing::lanes::Lanes;
use trunkline_routing::links::FIRST_LINK_SHARD;
use trunkline_routing::links::LinkNews;
use trunkline_routing::router::relay::reply_routes;
use trunkline_routing::router::standby::{self, SharedInterest};
use trunkline_routing::router::{Counters, Outboxes, Router, link_preparation};
use trunkline_routing::services::{ServiceCounters, Services};

// Another path to the module, for code outside this repository.
#[doc(hidden)]
pub use connection_move as moving;

/// What the shard asks its driver to do.
#[derive(Debug)]
pub enum Effect {
    /// Send what the outbox still holds, close the socket, and say [`Shard::release`].
    Close(ConnectionId, CloseReason),
    /// Follows [`Effect::Close`]: the client is still sending a message that was refused. Read it
    /// and drop it for a moment, so that the client reads the error before its connection breaks.
    Drain(ConnectionId),
    /// Take nothing more from the socket. Bytes that have arrived already may still be handed in.
    PauseReading(ConnectionId),
    ResumeReading(ConnectionId),
    /// Do this check, which takes long, and say [`Shard::checked`] or [`Shard::unchecked`].
    Check(ConnectionId, Check),
    /// Give this to [`Shard::complete_move`] of that shard, to which its connection has moved.
    SendRest(ShardId, Box<Rest>),
    /// A connection has come from another shard with everything that belongs to it. Read again.
    Arrived(ConnectionId),
    /// In lame duck mode: the last client has gone.
    Deserted,
    /// An account has one client more or less.
    AccountChanged(Change),
    /// Pass this event to the monitor, which stores the history of streams.
    History(Box<trunkline_jetstream::history::Event>),
    /// In operator mode: load the account with this public nkey, for its streams or for links.
    AccountWanted(String),
    /// Do this work on a file, and say [`Shard::file_done`]. Linked orders are done in this
    /// order.
    File(FileWork),
    /// Write this batch of the write-ahead log durably, and say [`Shard::wal_written`].
    WalWrite(trunkline_wal::Write),
    /// Have a worker do this for the write-ahead log, and say [`Shard::wal_chore_done`].
    WalChore(trunkline_wal::ChoreId, trunkline_wal::Chore),
    /// Tell the membership of the cluster about the link with this number.
    Link(ClientNumber, LinkNews),
    /// Whether the S2 stage of this link compresses from now on.
    Compress(ConnectionId, bool),
    /// Give this connection an S2 stage, which compresses or not. Then say [`Shard::greet`].
    Frame(ConnectionId, bool),
    /// This connection is a link from now on, and no client. Read from it.
    Linked(ConnectionId),
    /// Ask the kernel how far the bytes of this link have come, and say [`Shard::note_send_queue`].
    MeasureSendQueue(ConnectionId),
}

/// One core's part of the broker.
#[derive(Debug)]
pub struct Shard {
    sessions: Sessions,
    /// How long parcels were on their way here.
    lane_times: Histogram,
    /// Where the last answers for each peer's messages were found.
    lane_memos: Vec<Memo>,
    /// A parcel for which the budget was not enough.
    unpacking: Option<Unpacking>,
    /// When to look for stuck sends next; `None` while nothing is in flight.
    stuck_check_at: Option<Now>,
    chores: Chores,
    rng: Rng,
}

/// A read-only picture of a shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Snapshot {
    pub connections: usize,
    /// Those that are logged in and speak MQTT.
    pub mqtt_connections: usize,
    pub subscriptions: usize,
    pub patterns: usize,
    pub cached_subjects: usize,
    pub usage: Usage,
    /// Requests to other accounts that wait for a response.
    pub responses_awaited: usize,
    /// Traced messages for which reports of other shards are missing.
    pub traces_waiting: usize,
    /// Traced messages whose event was not complete.
    pub traces_cut_short: u64,
    pub routed: Counters,
    pub services: ServiceCounters,
    pub replica_links: ReplicaLinkCounts,
    pub tally: Tally,
}

impl Shard {
    /// A shard on its ends of the lanes. `secrets` decide every choice it will make.
    pub fn new(settings: impl Into<Arc<Settings>>, lanes: Lanes, mut secrets: Secrets) -> Shard {
        let settings = settings.into();
        let shards = lanes.peers().count() + 1;
        let mut router = Router::new(
            lanes,
            Arc::clone(&settings.accounts),
            settings.outbox,
            settings.options.trace,
            secrets.child(),
        );
        router
            .interest
            .limit_cache(settings.options.look_ups_max(shards));
        if router.lanes.shard() != FIRST_LINK_SHARD {
            link_preparation::do_without_names(&mut router);
        }
        let services = Services::new(secrets.child());
        let rng = Rng::from_seed(secrets.next_u64());
        let jetstream_accounts = JetStreamAccounts::new(router.lanes.shard(), secrets);
        let mut sessions = Sessions::new(settings, router, services, jetstream_accounts);
        sessions.update_jetstream(None);
        Shard {
            sessions,
            lane_times: Histogram::default(),
            lane_memos: vec![Memo::default(); shards],
            unpacking: None,
            stuck_check_at: None,
            chores: Chores::default(),
            rng,
        }
    }

    /// Lets a new shard do without an index of the other shards' subscriptions until it has work.
    #[must_use]
    pub fn standing_by(mut self, shared: SharedInterest) -> Shard {
        standby::begin(&mut self.sessions.router, shared);
        if !self.is_unused() {
            standby::leave(&mut self.sessions.router);
        }
        self
    }

    pub fn id(&self) -> ShardId {
        self.sessions.router.lanes.shard()
    }

    /// How large its tables are, roughly. A session counts as eight subscriptions.
    pub fn table_entries(&self) -> usize {
        let interest = &self.sessions.router.interest;
        8 * self.sessions.slots.len() + interest.subscription_count() + interest.pattern_count()
    }

    /// Whether so much waits for disks and replicas that the streams pause their publishers.
    #[inline]
    pub fn is_crowded(&self) -> bool {
        self.sessions.settings.capacity.replication.is_crowded()
    }

    /// Whether more waits for disks and replicas than the server's budget for that allows.
    pub fn is_over_budget(&self) -> bool {
        let budget = &self.sessions.settings.capacity.replication;
        budget.used() > budget.limit()
    }

    #[inline]
    pub fn wall_clock(&self) -> WallClock {
        self.sessions.status.wall
    }

    /// Sets the time of day, at the start and after each step.
    pub fn set_wall_clock(&mut self, wall: WallClock) {
        self.sessions.services.set_wall_clock(wall);
        self.sessions.traces.set_wall_clock(wall);
        self.sessions.status.wall = wall;
        self.chores.following_clock = (!self.sessions.slots.is_empty()).then_some(0);
    }

    /// Numbers the events of this shard together with those of other threads.
    pub fn number_events(&mut self, events: Sequence) {
        self.sessions.traces.number_events(events.clone());
        self.sessions.status.events = events;
    }

    /// Sets the time for everything that follows, until the next call.
    pub fn set_now(&mut self, now: Now) {
        self.sessions.now = now;
        self.sessions.router.set_now(now);
    }

    /// Takes a new client in and greets it.
    pub fn connect(
        &mut self,
        number: ClientNumber,
        address: impl Into<PeerAddress>,
    ) -> ConnectionId {
        let address = address.into();
        self.sessions
            .add(|id, context| Session::plain_client(id, number, address, context))
    }

    /// Takes a new client in that has stages before its session: [`Shard::greet`] and
    /// [`Shard::open`] follow.
    pub fn admit(
        &mut self,
        number: ClientNumber,
        address: impl Into<PeerAddress>,
        kind: ConnectionType,
    ) -> ConnectionId {
        let address = address.into();
        self.sessions
            .add(|id, context| Session::client(id, number, address, kind, context))
    }

    /// Sends the first `INFO` to a client that was admitted.
    pub fn greet(&mut self, id: ConnectionId, how: Greeting) {
        self.sessions.step(id, |session, context| {
            session.greet(how, context);
            Ok(())
        });
    }

    /// A proxy has told the address of its client.
    pub fn relocate(&mut self, id: ConnectionId, address: SocketAddr) {
        if let Some(session) = self.sessions.slots.get_mut(id) {
            session.endpoint_mut().relocate(address);
        }
    }

    /// Begins the session of a client that was admitted.
    pub fn open(&mut self, id: ConnectionId, facts: ClientFacts) {
        self.sessions
            .step(id, |session, context| session.open(facts, context));
        self.sessions.set_timer(id);
    }

    /// The other end of a connection.
    pub fn endpoint(&self, id: ConnectionId) -> Option<&Endpoint> {
        Some(self.sessions.slots.get(id)?.endpoint())
    }

    /// Logs something about a connection.
    pub fn note(&mut self, id: ConnectionId, level: Level, text: &str) {
        if level == Level::Debug && !self.sessions.log.debug {
            return;
        }
        if let Some(session) = self.sessions.slots.get(id) {
            let line = session.endpoint().line(text);
            self.sessions.log.add(level, line);
        }
    }

    /// Counts a failure that has hit a connection below its session.
    pub fn count_failure(&mut self, id: ConnectionId, failure: Failure) {
        let sessions = &mut self.sessions;
        if let Some(session) = sessions.slots.get(id) {
            let failure = session.endpoint().hit_by(failure);
            sessions.requests.failures.add(failure, sessions.now);
        }
    }

    /// Counts a failure that has hit no known connection.
    pub fn count_failure_of_server(&mut self, failure: Failure) {
        let sessions = &mut self.sessions;
        sessions.requests.failures.add(failure, sessions.now);
    }

    /// Takes in a connection of the server itself, as a client of `account`.
    pub fn host(&mut self, account: AccountId) -> ConnectionId {
        self.sessions.add_internal(account)
    }

    /// Takes a client in only to tell it that there are too many.
    pub fn turn_away(
        &mut self,
        number: ClientNumber,
        address: impl Into<PeerAddress>,
        kind: ConnectionType,
        greeting: Option<Greeting>,
    ) -> ConnectionId {
        let id = self.admit(number, address, kind);
        if let Some(how) = greeting {
            self.greet(id, how);
        }
        self.sessions.close_as_too_many(id);
        id
    }

    /// How much work may begin from now on, until the next call. Without one there is no limit.
    pub fn grant(&mut self, steps: u32) {
        self.sessions.router.grant(Budget::of(steps));
    }

    /// What is left of it.
    pub fn budget(&self) -> Budget {
        self.sessions.router.budget()
    }

    /// Takes the price of what its driver has done for a connection.
    pub fn charge(&mut self, steps: usize) {
        self.sessions.router.charge(steps);
    }

    /// Takes in bytes that a connection has sent; says how many. It takes all of them unless the
    /// budget is spent. The driver hands in the rest again, before any later byte of the
    /// connection.
    pub fn receive(&mut self, id: ConnectionId, bytes: &[u8]) -> usize {
        let mut taken = bytes.len();
        self.sessions.step(id, |session, context| {
            taken = session.receive(bytes, context)?;
            Ok(())
        });
        self.sessions.settle();
        if self.sessions.router.is_spent() && self.sessions.is_behind(id) {
            self.sessions.wait_for_turn(id);
        }
        taken
    }

    /// Whether a rate limit can hold back what the connection has sent, also after its end.
    pub fn is_rate_limited(&mut self, id: ConnectionId) -> bool {
        let session = self.sessions.slots.get_mut(id);
        matches!(session, Some(Session::Client(client)) if client.is_rate_limited())
    }

    /// The connection is gone: the peer has closed it, or the kernel reports an error.
    pub fn hang_up(&mut self, id: ConnectionId, reason: CloseReason) {
        if reason == CloseReason::ClientClosed
            || reason == CloseReason::ReadError && self.is_rate_limited(id)
        {
            // The peer may leave at once after its last message. A pause must not lose that
            // message.
            self.sessions.resume(id);
            let intake = self.sessions.intake(id);
            if intake.is_some_and(|intake| intake.hang_up(reason)) {
                return;
            }
        }
        self.sessions.close(id, reason);
        self.sessions.settle();
    }

    /// Closes a connection for a cause that its session does not know.
    pub fn refuse(&mut self, id: ConnectionId, reason: CloseReason, cause: Failure) {
        self.sessions.close_for(id, reason.into(), Some(cause));
        self.sessions.settle();
    }

    /// The check of a connection has ended.
    pub fn checked(&mut self, id: ConnectionId, result: CheckResult) {
        if let CheckResult::Inquiry(answered) = &result {
            let (inquiry, finding) = &**answered;
            let now = self.sessions.now;
            (self.sessions.requests.recent_facts).learn(inquiry, finding, now);
            if inquiry.purpose == Purpose::Renewal {
                return;
            }
        }
        self.sessions
            .step(id, |session, context| session.checked(result, context));
        self.sessions.read_on(id);
        self.sessions.settle();
    }

    /// So many checks wait that this one would be too late.
    pub fn unchecked(&mut self, id: ConnectionId) {
        if let Some(endpoint) = self.endpoint(id) {
            let cause = endpoint.failure_of_late_login(LoginFault::Overloaded);
            self.refuse(id, CloseReason::AuthenticationTimeout, cause);
        }
    }

    /// Does what is due.
    pub fn run_timers(&mut self) {
        let sessions = &mut self.sessions;
        let now = sessions.now;
        while !sessions.router.is_spent()
            && let Some(due) = sessions.timers.next_due(now)
        {
            sessions.router.charge(price::LOOK_UP);
            if due.counts {
                sessions.step(due.id, |session, context| session.tick(context));
                sessions.set_timer(due.id);
            }
        }
        while !sessions.router.is_spent()
            && let Some((until, id)) = sessions.waiting.next_paused(now)
        {
            sessions.router.charge(price::LOOK_UP);
            let intake = sessions.intake(id);
            if intake.is_some_and(|intake| intake.paused_until() == Some(until)) {
                sessions.go_on(id);
            }
        }
        if sessions.router.outboxes.have_grown() {
            sessions.count_backlogs();
        }
        if self.stuck_check_at.is_some_and(|at| at <= now) {
            self.stuck_check_at = sessions.close_stuck();
        }
        sessions.services.expire(&mut sessions.router);
        reply_routes::end_old_reply_routes(&mut sessions.router);
        sessions.router.report_waiting_orphans();
        answer_lost_requests(&mut sessions.router, &mut sessions.services);
        sessions.router.give_back();
        sessions.log.tell_repeats(now);
        if let Some(lame_duck) = &mut self.chores.lame_duck
            && lame_duck.close_due(sessions, &mut self.rng)
        {
            sessions.effects.push(Effect::Deserted);
        }
        sessions.settle();
    }

    /// Whether [`Shard::run_chores`] has something to do.
    pub fn has_chores(&self) -> bool {
        self.chores.are_unfinished(&self.sessions)
    }

    /// Goes on with long work, as far as the budget allows. Each chore makes a small step at least.
    pub fn run_chores(&mut self) {
        while self.has_chores() && !self.is_congested() {
            self.chores.go_on(&mut self.sessions);
            if self.sessions.router.is_spent() {
                break;
            }
        }
        // The budget may have ended before a session's turn. A lane to a shard that has stopped
        // stays full, so no stop waits for that.
        let are_waiting = self.sessions.waiting.has_work() && !self.is_congested();
        self.sessions.wal().has_woken &= are_waiting;
    }

    /// When [`Shard::run_timers`] has something to do next.
    pub fn deadline(&self) -> Option<Now> {
        let Sessions {
            router,
            services,
            timers,
            waiting,
            log,
            now,
            ..
        } = &self.sessions;
        let outboxes = &router.outboxes;
        let has_work = self.has_chores() || outboxes.has_resumes() || outboxes.have_grown();
        [
            timers.deadline(),
            waiting.pause_ends_at(),
            has_work.then_some(*now),
            self.stuck_check_at,
            self.chores.lame_duck.as_ref().map(LameDuck::next_at),
            services.deadline(),
            router.links.reply_route_ends_at(),
            router.orphans_due_at(),
            router.links.lost_requests_due_at(),
            router.give_back_at(),
            log.deadline(),
            self.sessions.members.jetstream_accounts.wal.deadline(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// The driver has closed the socket and holds nothing of the connection any more.
    pub fn release(&mut self, id: ConnectionId) {
        self.sessions.slots.socket_closed(id);
        self.sessions.router.outboxes.close(id.slot);
        self.sessions.settle();
    }

    /// What the driver has to do, oldest first.
    pub fn take_effects(&mut self, into: &mut Vec<Effect>) {
        self.sessions.take_effects(into);
    }

    /// Whether [`Shard::take_effects`] has something to give.
    pub fn has_effects(&self) -> bool {
        self.sessions.has_effects()
    }

    /// Lines for the log.
    pub fn take_log(&mut self) -> Vec<Record> {
        self.sessions.log.take()
    }

    pub fn has_log(&self) -> bool {
        !self.sessions.log.is_empty()
    }

    /// Messages that have come from connections or gone to them, in all.
    pub fn messages(&self) -> u64 {
        let counters = &self.sessions.router.counters;
        let of_links = counters.from_links.messages + counters.to_links.messages;
        let frames = self.sessions.requests.replica_links.frames();
        counters.published.messages + counters.delivered.messages + of_links + frames
    }

    /// Number of messages that its clients have published.
    pub fn published(&self) -> u64 {
        self.sessions.router.counters.published.messages
    }

    /// Number of publishes, acks and requests that its streams have received, from any shard.
    pub fn received_by_streams(&self) -> u64 {
        self.sessions.router.outboxes.arrived_at_sinks()
    }

    pub fn snapshot(&self) -> Snapshot {
        let Sessions {
            router,
            services,
            traces,
            ..
        } = &self.sessions;
        let interest = &router.interest;
        let of_server = self.sessions.internal_subscriptions(..);
        Snapshot {
            connections: self.sessions.client_count(),
            mqtt_connections: self.sessions.requests.uplinks.connections(),
            subscriptions: interest.subscription_count() - of_server,
            patterns: interest.pattern_count(),
            cached_subjects: interest.cached_count(),
            usage: interest.usage(),
            responses_awaited: services.responses_awaited(),
            traces_waiting: traces.waiting(),
            traces_cut_short: traces.cut_short(),
            routed: self.sessions.counters_of_clients(),
            services: services.counters,
            replica_links: self.sessions.requests.replica_links.counts(),
            tally: self.sessions.history.tally,
        }
    }

    /// Follows an order of the system services, or answers their question.
    pub fn run(&mut self, command: &Command) -> Outcome {
        self.sessions.run(command)
    }

    /// The consumers that were too slow lately, the last one at the end.
    pub fn slow_consumers(&self) -> impl Iterator<Item = &SlowConsumer> {
        self.sessions.history.slow_consumers.iter()
    }

    /// Takes over new settings. Chores bring them to the sessions that are here.
    pub fn reload(&mut self, settings: impl Into<Arc<Settings>>) {
        // The supervisor waits for the end of one reload before it begins another.
        if let Some(mut unfinished) = self.chores.reloading.take() {
            while unfinished.go_on(&mut self.sessions) {}
        }
        let settings: Arc<Settings> = settings.into();
        if !(settings.info.topology).looks_like(&self.sessions.settings.info.topology) {
            self.chores.informing = Some(0);
        }
        self.chores.reloading = Some(Reloading::begin(settings, &mut self.sessions));
        if let Some(at) = self.stuck_check_at {
            let deadline = self.sessions.settings.write_deadline_min();
            let soon = self.sessions.now.after(deadline / 8);
            self.stuck_check_at = Some(at.min(soon));
        }
    }

    /// Whether the last configuration, or the last limit on connections, has not reached all
    /// sessions.
    pub fn is_reloading(&self) -> bool {
        self.chores.are_reloading()
    }

    /// Closes clients, the newest first, until there are no more than `clients_max`.
    pub fn keep_at_most(&mut self, clients_max: usize) {
        self.chores.surplus = Surplus::new(clients_max, &self.sessions);
    }

    /// Tells every client that the server is about to go, and begins to close them after the grace
    /// period.
    pub fn enter_lame_duck(&mut self) {
        if self.chores.lame_duck.is_some() {
            return;
        }
        let sessions = &mut self.sessions;
        sessions.status.is_lame_duck = true;
        sessions.update_coordinator();
        let clients = u32::try_from(sessions.client_count()).unwrap_or(u32::MAX);
        let options = &sessions.settings.options;
        self.chores.lame_duck = Some(LameDuck::new(
            sessions.now,
            options.lame_duck_duration,
            options.lame_duck_grace_period,
            clients,
        ));
        if clients == 0 {
            sessions.effects.push(Effect::Deserted);
        }
    }

    /// Ends every session, but for those of streams: they may have something to write. The driver
    /// goes on while [`Shard::has_files_out`].
    pub fn shut_down(&mut self) {
        // Nothing else is left to do, so nothing else has to wait.
        self.sessions.router.grant(Budget::default());
        let slots = &self.sessions.slots;
        let clients = slots.clients().map(|client| client.id());
        let outboxes = &self.sessions.router.outboxes;
        let others = (0..slots.bound()).map(Slot);
        let others = others.filter(|slot| !outboxes.is_sink(*slot));
        let all = clients.chain(others.map(|slot| slots.id_of(slot)));
        for id in all.collect::<Vec<_>>() {
            self.sessions.close(id, CloseReason::ServerShutdown);
        }
        self.stop_jetstream();
        // Without a limit, a stream would send all that its consumers want.
        self.grant(CHORE_STEPS);
        self.run_chores();
        self.sessions.stop_wal();
        self.sessions.log.tell_repeats(Now::NEVER);
        self.sessions.settle();
    }

    /// The outboxes, for tests.
    pub fn outboxes(&self) -> &Outboxes {
        &self.sessions.router.outboxes
    }
}

#[cfg(test)]
mod tests;
