//! The state machine of one core. *Hot path.* Sans-IO: both the runtime and the simulator drive it.
//!
//! Shards exchange parcels (batches of messages, or of subscription announcements) over lanes
//! (queues). A turn is one pass of the event loop, and runs in this order
//! (docs/internals/architecture.md explains why):
//! 1. the driver reaps the kernel's completions, without handling the received bytes;
//! 2. [`Shard::drain_lanes`] handles the announcements and messages of the other shards;
//! 3. [`Shard::receive`] handles the reaped bytes, unless [`Shard::is_congested`]. Bytes reaped
//!    while [`Shard::defers_input`] are held until the next drain;
//! 4. [`Shard::run_timers`], then [`Shard::run_jobs`];
//! 5. [`Shard::push_parcels`], and then, only while [`Shard::may_send`], one send for each outbox
//!    from [`Shard::next_dirty`]. [`Shard::set_send_budget`] limits the bytes that a turn sends.
//!
//! Invariants
//! - Reap before drain, drain before ingest, parcels before sends. A subscription is therefore
//!   effective on every shard before the `PONG` that follows it is on the wire. A driver that swaps
//!   two of these steps breaks that guarantee, which is promise 1 of the architecture page.
//! - Nothing is sent to a client before the messages that it published earlier are on their lanes.
//!   Otherwise it could tell another client to unsubscribe, which would then miss them.
//! - [`Shard::set_budget`] limits how much work may start. The driver resubmits the bytes that
//!   [`Shard::receive`] did not consume before any later bytes of the same connection, so order is
//!   preserved wherever a turn ends.
//! - The driver reads the clock for a drain after reaping, and for a push at the time of the push.
//!   These timestamps determine the order in which messages from different shards are delivered
//!   (`lanes`).
//! - Nothing here awaits, reads a clock, or touches a socket.
//! - A shard does not know the roles of its sessions, and drives them all through
//!   `session::role::Role`.
//!
//! | file | contents |
//! |---|---|
//! | `sessions` | runs sessions, and processes their requests |
//! | `slots`, `members` | maps connections to slots and to accounts |
//! | `timers`, `waiting` | sessions that have deferred work |
//! | `lanes`, `delivery_batch`, `publish_batch` | parcels from other shards |
//! | `sends` | outgoing bytes for the kernel |
//! | `connection_move` | moves connections to other shards |
//! | `jetstream` | the accounts whose streams live here, and the write-ahead log |
//! | `agents` | connects MQTT clients with their session stores |
//! | `routes` | links to other servers |
//! | `background_jobs` | long-running work in slices: `reload`, `lame_duck`, `surplus` |
//! | `history`, `closed`, `ended`, `slow` | records of past connections |
//! | `stats`, `command` | monitoring queries, and commands from the system services |
//! | `internal_client` | the server's internal connections to this shard |

mod agents;
mod background_jobs;
mod closed;
pub mod command;
pub mod connection_move;
mod delivery_batch;
pub mod ended;
mod former_senders;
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
pub mod stats;
mod subscription_memory;
mod surplus;
mod timers;
mod waiting;

use crate::session::Session;
use crate::session::close::CloseReason;
use crate::session::endpoint::Endpoint;
use crate::session::replica_link::ReplicaLinkCounts;
use crate::session::role::FileRequest;
use crate::session::route::respond_to_lost_requests;
use crate::session::settings::Settings;
use crate::session::slow_consumer::SlowConsumer;
use background_jobs::Jobs;
use command::{Command, CommandResponse};
use connection_move::MoveRemainder;
pub use history::ShardCounters;
use jetstream::JetStreamAccounts;
pub use jetstream::{
    HostedStream, TapCursor, TapPage, distribute_streams, frontend_shard, stream_shards,
};
use lame_duck::LameDuck;
use lanes::Unpacking;
use reload::ReloadJob;
use sessions::Sessions;
use std::net::SocketAddr;
use std::sync::Arc;
use surplus::Surplus;
use trunkline_base::budget::{Budget, cost};
use trunkline_base::clock::{MonoTime, WallClock};
use trunkline_base::failures::Failure;
use trunkline_base::histogram::Histogram;
use trunkline_base::ids::{AccountId, ClientNumber, ConnectionId, ShardId, Slot};
use trunkline_base::limits::JOB_STEPS;
use trunkline_base::log::{Level, Record};
use trunkline_base::peer_address::PeerAddress;
use trunkline_base::rng::Rng;
use trunkline_base::secrets::Secrets;
use trunkline_base::sequence::Sequence;
use trunkline_configuration::model::ConnectionType;
use trunkline_protocols::wire::handshake::{Greeting, HandshakeInfo};
use trunkline_routing::account::ConnectionChange;
use trunkline_routing::auth::{Check, CheckResult, LoginFailure, LookupPurpose};
use trunkline_routing::interest::{CacheHint, InterestStats};
use trunkline_routing::lanes::Lanes;
use trunkline_routing::links::FIRST_LINK_SHARD;
use trunkline_routing::links::LinkEvent;
use trunkline_routing::router::relay::reply_routes;
use trunkline_routing::router::standby::{self, SharedInterest};
use trunkline_routing::router::{Counters, Outboxes, Router, link_preparation};
use trunkline_routing::services::{ServiceCounters, Services};

/// A request from the shard to its driver.
#[derive(Debug)]
pub enum Effect {
    /// Flush the outbox, close the socket, and call [`Shard::release`].
    Close(ConnectionId, CloseReason),
    /// Follows [`Effect::Close`] if the client is still sending a rejected message. Read and
    /// discard its input for a moment, so that the client can read the error before its connection
    /// is reset.
    Drain(ConnectionId),
    /// Stop reading from the socket. Bytes that were already received may still be submitted.
    PauseReading(ConnectionId),
    ResumeReading(ConnectionId),
    /// Run this slow check, such as a password hash, off the shard's thread, and call
    /// [`Shard::handle_check_result`] or [`Shard::handle_check_dropped`].
    Check(ConnectionId, Check),
    /// Pass this to [`Shard::complete_move`] on the given shard, to which the connection has moved.
    SendRemainder(ShardId, Box<MoveRemainder>),
    /// A connection's move to this shard is complete. Resume reading from it.
    Arrived(ConnectionId),
    /// The last client has gone in lame duck mode.
    LameDuckDone,
    /// A client joined or left an account.
    AccountChanged(ConnectionChange),
    /// Pass this event to the monitor, which stores the history of streams.
    History(Box<trunkline_jetstream::history::Event>),
    /// In operator mode: load the account with this public nkey, for its streams or for links.
    LoadAccount(String),
    /// Perform this file operation, and call [`Shard::handle_file_done`]. Linked operations must
    /// run in the order of their effects.
    File(FileRequest),
    /// Write this batch of the write-ahead log durably, and call [`Shard::handle_wal_written`].
    WalWrite(trunkline_wal::BatchWrite),
    /// Have a worker run this for the write-ahead log, and call [`Shard::handle_wal_job_done`].
    WalJob(trunkline_wal::WalJobId, trunkline_wal::WalJob),
    /// Pass this event about the link with this number to the cluster membership.
    Link(ClientNumber, LinkEvent),
    /// Enable or disable compression in this link's S2 stage.
    Compress(ConnectionId, bool),
    /// Add an S2 stage to this connection, with or without compression. Then call [`Shard::greet`].
    StartFraming(ConnectionId, bool),
    /// This connection has turned from a client into a link. Read from it.
    Linked(ConnectionId),
    /// Query the kernel for this link's send queue, and call [`Shard::handle_send_queue`].
    MeasureSendQueue(ConnectionId),
}

/// One core's part of the broker.
#[derive(Debug)]
pub struct Shard {
    sessions: Sessions,
    /// The transit times of received parcels.
    lane_times: Histogram,
    /// The cached routing result for each peer shard's last message.
    lane_cache_hints: Vec<CacheHint>,
    /// A parcel that was interrupted when the budget ran out.
    unpacking: Option<Unpacking>,
    /// When to check for stuck sends next. `None` while nothing is in flight.
    stuck_check_at: Option<MonoTime>,
    /// This shard's part of the server's total memory for subscriptions.
    counted_subscription_bytes: u64,
    jobs: Jobs,
    rng: Rng,
}

/// A snapshot of a shard's statistics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Snapshot {
    pub connections: usize,
    /// The logged-in MQTT clients among `connections`.
    pub mqtt_connections: usize,
    pub subscriptions: usize,
    pub patterns: usize,
    pub cached_subjects: usize,
    pub usage: InterestStats,
    /// Cross-account requests that are awaiting a response.
    pub responses_awaited: usize,
    /// Traced messages that are awaiting reports from other shards.
    pub traces_waiting: usize,
    /// Traced messages whose event was incomplete.
    pub traces_incomplete: u64,
    pub routed: Counters,
    pub services: ServiceCounters,
    pub replica_links: ReplicaLinkCounts,
    pub counters: ShardCounters,
}

impl Shard {
    /// Creates a shard on its ends of the lanes. `secrets` seed every random choice that it will
    /// make.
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
            .set_cache_limit(settings.options.lookup_cache_bytes_max(shards));
        if router.lanes.shard() != FIRST_LINK_SHARD {
            link_preparation::use_hashed_patterns(&mut router);
        }
        let services = Services::new(secrets.child());
        let rng = Rng::from_seed(secrets.next_u64());
        let jetstream_accounts = JetStreamAccounts::new(router.lanes.shard(), secrets);
        let mut sessions = Sessions::new(settings, router, services, jetstream_accounts);
        sessions.update_jetstream(None);
        Shard {
            sessions,
            lane_times: Histogram::default(),
            lane_cache_hints: vec![CacheHint::default(); shards],
            unpacking: None,
            stuck_check_at: None,
            counted_subscription_bytes: 0,
            jobs: Jobs::default(),
            rng,
        }
    }

    /// Puts a new shard in standby, where it keeps no index of the other shards' subscriptions
    /// until it has work.
    #[must_use]
    pub fn in_standby(mut self, shared: SharedInterest) -> Shard {
        standby::start(&mut self.sessions.router, shared);
        if !self.is_unused() {
            standby::leave(&mut self.sessions.router);
        }
        self
    }

    pub fn id(&self) -> ShardId {
        self.sessions.router.lanes.shard()
    }

    /// The approximate size of the shard's tables. A session counts as eight subscriptions.
    pub fn table_entries(&self) -> usize {
        let interest = &self.sessions.router.interest;
        8 * self.sessions.slots.len() + interest.subscription_count() + interest.pattern_count()
    }

    /// Whether the backlog for disks and replicas is so large that streams pause their publishers.
    #[inline]
    pub fn is_replication_under_pressure(&self) -> bool {
        self.sessions
            .settings
            .capacity
            .replication
            .is_under_pressure()
    }

    /// Whether the backlog for disks and replicas exceeds the server's budget for it.
    pub fn is_over_budget(&self) -> bool {
        let budget = &self.sessions.settings.capacity.replication;
        budget.used() > budget.limit()
    }

    #[inline]
    pub fn wall_clock(&self) -> WallClock {
        self.sessions.status.wall
    }

    /// Sets the wall clock, at startup and whenever the system clock steps.
    pub fn set_wall_clock(&mut self, wall: WallClock) {
        self.sessions.services.set_wall_clock(wall);
        self.sessions.traces.set_wall_clock(wall);
        self.sessions.status.wall = wall;
        self.jobs.clock_step_cursor = (!self.sessions.slots.is_empty()).then_some(0);
    }

    /// Sets the event sequence, which this shard shares with other threads.
    pub fn set_event_sequence(&mut self, events: Sequence) {
        self.sessions.traces.set_event_sequence(events.clone());
        self.sessions.status.events = events;
    }

    /// Sets the current time for subsequent calls.
    pub fn set_now(&mut self, now: MonoTime) {
        self.sessions.now = now;
        self.sessions.router.set_now(now);
    }

    /// Adds a new client, and sends its `INFO`.
    pub fn connect(
        &mut self,
        number: ClientNumber,
        address: impl Into<PeerAddress>,
    ) -> ConnectionId {
        let address = address.into();
        self.sessions
            .add(|id, context| Session::plain_client(id, number, address, context))
    }

    /// Adds a new client whose bytes pass through stages, such as TLS or WebSocket, before its
    /// session. [`Shard::greet`] and [`Shard::open`] must follow.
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

    /// Sends the first `INFO` to a client added by `admit`.
    pub fn greet(&mut self, id: ConnectionId, greeting: Greeting) {
        self.sessions.step(id, |session, context| {
            session.greet(greeting, context);
            Ok(())
        });
    }

    /// Sets a client's real address, as reported by a proxy.
    pub fn set_proxied_address(&mut self, id: ConnectionId, address: SocketAddr) {
        if let Some(session) = self.sessions.slots.get_mut(id) {
            session.endpoint_mut().set_proxied_address(address);
        }
    }

    /// Starts the session of a client added by `admit`.
    pub fn open(&mut self, id: ConnectionId, info: HandshakeInfo) {
        self.sessions
            .step(id, |session, context| session.open(info, context));
        self.sessions.set_timer(id);
    }

    /// The remote end of a connection.
    pub fn endpoint(&self, id: ConnectionId) -> Option<&Endpoint> {
        Some(self.sessions.slots.get(id)?.endpoint())
    }

    /// Logs a message about a connection.
    pub fn log(&mut self, id: ConnectionId, level: Level, text: &str) {
        if level == Level::Debug && !self.sessions.log.debug {
            return;
        }
        if let Some(session) = self.sessions.slots.get(id) {
            let line = session.endpoint().log_line(text);
            self.sessions.log.add(level, line);
        }
    }

    /// Counts a failure in a layer below the connection's session, such as TLS.
    pub fn count_failure(&mut self, id: ConnectionId, failure: Failure) {
        let sessions = &mut self.sessions;
        if let Some(session) = sessions.slots.get(id) {
            let failure = session.endpoint().attribute_failure(failure);
            sessions.requests.failures.add(failure, sessions.now);
        }
    }

    /// Counts a failure that is not tied to a known connection.
    pub fn count_server_failure(&mut self, failure: Failure) {
        let sessions = &mut self.sessions;
        sessions.requests.failures.add(failure, sessions.now);
    }

    /// Adds an internal connection, as a client of `account`.
    pub fn add_internal_client(&mut self, account: AccountId) -> ConnectionId {
        self.sessions.add_internal(account)
    }

    /// Adds a client only to reject it because there are too many connections.
    pub fn reject_over_limit(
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
        self.sessions.close_over_connection_limit(id);
        id
    }

    /// Sets the budget for the work that may start until the next call. By default there is no
    /// limit.
    pub fn set_budget(&mut self, steps: u32) {
        self.sessions.router.set_budget(Budget::with_steps(steps));
    }

    /// The remaining budget.
    pub fn budget(&self) -> Budget {
        self.sessions.router.budget()
    }

    /// Charges the budget for work that the driver did for a connection.
    pub fn charge(&mut self, steps: usize) {
        self.sessions.router.charge(steps);
    }

    /// Handles a connection's input, and returns the number of bytes consumed. That is all of them
    /// unless the budget is exhausted. The driver resubmits the rest before any later bytes of the
    /// connection.
    pub fn receive(&mut self, id: ConnectionId, bytes: &[u8]) -> usize {
        let mut consumed = bytes.len();
        self.sessions.step(id, |session, context| {
            consumed = session.receive(bytes, context)?;
            Ok(())
        });
        self.sessions.settle();
        if self.sessions.router.is_spent() && self.sessions.is_behind(id) {
            self.sessions.wait_for_turn(id);
        }
        consumed
    }

    /// Whether a rate limit may hold back the connection's input, even after the peer has closed
    /// it.
    pub fn is_rate_limited(&mut self, id: ConnectionId) -> bool {
        let session = self.sessions.slots.get_mut(id);
        matches!(session, Some(Session::Client(client)) if client.is_rate_limited())
    }

    /// Reports that the peer closed the connection, or that the kernel returned an error.
    pub fn hang_up(&mut self, id: ConnectionId, reason: CloseReason) {
        if reason == CloseReason::ClientClosed
            || reason == CloseReason::ReadError && self.is_rate_limited(id)
        {
            // The peer may close right after its last message. If the session is paused, that
            // message must still be handled.
            self.sessions.resume(id);
            let intake = self.sessions.intake(id);
            if intake.is_some_and(|intake| intake.hang_up(reason)) {
                return;
            }
        }
        self.sessions.close(id, reason);
        self.sessions.settle();
    }

    /// Closes a connection for a cause outside of its session.
    pub fn reject(&mut self, id: ConnectionId, reason: CloseReason, cause: Failure) {
        self.sessions
            .close_with_cause(id, reason.into(), Some(cause));
        self.sessions.settle();
    }

    /// Handles the result of a connection's check.
    pub fn handle_check_result(&mut self, id: ConnectionId, result: CheckResult) {
        if let CheckResult::GrantLookup(lookup) = &result {
            let (inquiry, finding) = &**lookup;
            let now = self.sessions.now;
            (self.sessions.requests.asset_info).insert(inquiry, finding, now);
            // A refresh only updates the cache. No session is waiting for it.
            if inquiry.purpose == LookupPurpose::Refresh {
                return;
            }
        }
        self.sessions.step(id, |session, context| {
            session.handle_check_result(result, context)
        });
        self.sessions.resume_reading_if_open(id);
        self.sessions.settle();
    }

    /// Reports that a check was dropped, because the queue is so long that it would finish too
    /// late.
    pub fn handle_check_dropped(&mut self, id: ConnectionId) {
        if let Some(endpoint) = self.endpoint(id) {
            let cause = endpoint.login_timeout_failure(LoginFailure::Overloaded);
            self.reject(id, CloseReason::AuthenticationTimeout, cause);
        }
    }

    /// Runs expired timers.
    pub fn run_timers(&mut self) {
        let sessions = &mut self.sessions;
        let now = sessions.now;
        while !sessions.router.is_spent()
            && let Some(due) = sessions.timers.next_due(now)
        {
            sessions.router.charge(cost::LOOKUP);
            if due.is_current {
                sessions.step(due.id, |session, context| session.tick(context));
                sessions.set_timer(due.id);
            }
        }
        while !sessions.router.is_spent()
            && let Some((until, id)) = sessions.waiting.next_expired_pause(now)
        {
            sessions.router.charge(cost::LOOKUP);
            let intake = sessions.intake(id);
            if intake.is_some_and(|intake| intake.paused_until() == Some(until)) {
                sessions.resume_session(id);
            }
        }
        if sessions.router.outboxes.needs_recount() {
            sessions.enforce_backlog_limit();
        }
        if self.stuck_check_at.is_some_and(|at| at <= now) {
            self.stuck_check_at = sessions.close_stuck();
        }
        sessions.services.expire(&mut sessions.router);
        reply_routes::expire_reply_routes(&mut sessions.router);
        sessions.router.report_waiting_orphans();
        respond_to_lost_requests(&mut sessions.router, &mut sessions.services);
        sessions.router.reclaim_memory();
        sessions.log.flush_repeats(now);
        if let Some(lame_duck) = &mut self.jobs.lame_duck
            && lame_duck.close_due(sessions, &mut self.rng)
        {
            sessions.effects.push(Effect::LameDuckDone);
        }
        sessions.settle();
    }

    /// Whether [`Shard::run_jobs`] has work to do.
    pub fn has_jobs(&self) -> bool {
        self.jobs.has_pending(&self.sessions)
    }

    /// Continues long-running work, as far as the budget allows. Each job makes at least a small
    /// step.
    pub fn run_jobs(&mut self) {
        while self.has_jobs() && !self.is_congested() {
            self.jobs.run_slice(&mut self.sessions);
            if self.sessions.router.is_spent() {
                break;
            }
        }
        // Keep the flag only if a session is still waiting to run because the budget ran out.
        // Congestion does not count: a lane to a stopped shard stays full, so shutdown would wait
        // forever.
        let has_waiting = self.sessions.waiting.has_work() && !self.is_congested();
        self.sessions.wal().has_woken_session &= has_waiting;
    }

    /// When [`Shard::run_timers`] must next be called.
    pub fn deadline(&self) -> Option<MonoTime> {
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
        let has_work = self.has_jobs() || outboxes.has_resumes() || outboxes.needs_recount();
        [
            timers.deadline(),
            waiting.pause_ends_at(),
            has_work.then_some(*now),
            self.stuck_check_at,
            self.jobs.lame_duck.as_ref().map(LameDuck::next_at),
            services.deadline(),
            router.links.next_reply_route_expiry(),
            router.orphans_due_at(),
            router.links.lost_requests_due_at(),
            router.reclaim_due_at(),
            log.deadline(),
            self.sessions.members.jetstream_accounts.wal.deadline(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Reports that the driver has closed the socket, and no longer holds anything of the
    /// connection.
    pub fn release(&mut self, id: ConnectionId) {
        self.sessions.slots.socket_closed(id);
        self.sessions.router.outboxes.close(id.slot);
        self.sessions.settle();
    }

    /// Takes the pending effects, oldest first.
    pub fn take_effects(&mut self, out: &mut Vec<Effect>) {
        self.sessions.take_effects(out);
    }

    /// Whether [`Shard::take_effects`] has anything to return.
    pub fn has_effects(&self) -> bool {
        self.sessions.has_effects()
    }

    /// Takes the pending log lines.
    pub fn take_log(&mut self) -> Vec<Record> {
        self.sessions.log.take()
    }

    pub fn has_log(&self) -> bool {
        !self.sessions.log.is_empty()
    }

    /// Total number of messages received from and sent to connections.
    pub fn messages(&self) -> u64 {
        let counters = &self.sessions.router.counters;
        let link_messages = counters.from_links.messages + counters.to_links.messages;
        let frames = self.sessions.requests.replica_links.frame_count();
        counters.published.messages + counters.delivered.messages + link_messages + frames
    }

    /// Number of messages that its clients have published.
    pub fn published(&self) -> u64 {
        self.sessions.router.counters.published.messages
    }

    /// Number of publishes, acks and requests that its streams have received, from any shard.
    pub fn received_by_streams(&self) -> u64 {
        self.sessions.router.outboxes.total_sink_messages()
    }

    pub fn snapshot(&self) -> Snapshot {
        let Sessions {
            router,
            services,
            traces,
            ..
        } = &self.sessions;
        let interest = &router.interest;
        let internal_count = self.sessions.internal_subscription_count(..);
        Snapshot {
            connections: self.sessions.client_count(),
            mqtt_connections: self.sessions.requests.uplinks.connections(),
            subscriptions: interest.subscription_count() - internal_count,
            patterns: interest.pattern_count(),
            cached_subjects: interest.cached_count(),
            usage: interest.stats(),
            responses_awaited: services.pending_response_count(),
            traces_waiting: traces.pending_count(),
            traces_incomplete: traces.incomplete_count(),
            routed: self.sessions.client_counters(),
            services: services.counters,
            replica_links: self.sessions.requests.replica_links.counts(),
            counters: self.sessions.history.counters,
        }
    }

    /// Executes a command or query from the system services.
    pub fn run_command(&mut self, command: &Command) -> CommandResponse {
        self.sessions.run_command(command)
    }

    /// The recent slow consumers, oldest first.
    pub fn slow_consumers(&self) -> impl Iterator<Item = &SlowConsumer> {
        self.sessions.history.slow_consumers.iter()
    }

    /// Switches to new settings. Background jobs apply them to the existing sessions.
    pub fn reload(&mut self, settings: impl Into<Arc<Settings>>) {
        // The supervisor waits for the end of one reload before it begins another, so normally
        // there is none to finish here.
        if let Some(mut unfinished) = self.jobs.reload.take() {
            while unfinished.run_slice(&mut self.sessions) {}
        }
        let settings: Arc<Settings> = settings.into();
        if !(settings.info.topology).is_same_for_clients(&self.sessions.settings.info.topology) {
            self.jobs.info_cursor = Some(0);
        }
        self.jobs.reload = Some(ReloadJob::start(settings, &mut self.sessions));
        if let Some(at) = self.stuck_check_at {
            let deadline = self.sessions.settings.min_write_deadline();
            // The write deadline may now be shorter. Stuck sends are checked eight times per
            // deadline.
            let next_check = self.sessions.now.after(deadline / 8);
            self.stuck_check_at = Some(at.min(next_check));
        }
    }

    /// Whether the latest configuration or connection limit has yet to reach all sessions.
    pub fn is_reloading(&self) -> bool {
        self.jobs.is_reloading()
    }

    /// Closes clients, the newest first, until there are no more than `max_clients`.
    pub fn limit_clients(&mut self, max_clients: usize) {
        self.jobs.surplus = Surplus::new(max_clients, &self.sessions);
    }

    /// Notifies every client that the server is about to stop, and starts closing them after the
    /// grace period.
    pub fn enter_lame_duck(&mut self) {
        if self.jobs.lame_duck.is_some() {
            return;
        }
        let sessions = &mut self.sessions;
        sessions.status.is_lame_duck = true;
        sessions.update_coordinator();
        let clients = u32::try_from(sessions.client_count()).unwrap_or(u32::MAX);
        let options = &sessions.settings.options;
        self.jobs.lame_duck = Some(LameDuck::new(
            sessions.now,
            options.lame_duck_duration,
            options.lame_duck_grace_period,
            clients,
        ));
        if clients == 0 {
            sessions.effects.push(Effect::LameDuckDone);
        }
    }

    /// Ends every session except those of streams, which may still have data to write. The driver
    /// keeps running while [`Shard::has_file_io_in_flight`].
    pub fn shut_down(&mut self) {
        // Lift the budget, since there is no other work left to be fair to.
        self.sessions.router.set_budget(Budget::default());
        let slots = &self.sessions.slots;
        let clients = slots.clients().map(|client| client.id());
        let outboxes = &self.sessions.router.outboxes;
        let others = (0..slots.bound()).map(Slot);
        let others = others.filter(|slot| !outboxes.is_sink(*slot));
        let ids = clients.chain(others.map(|slot| slots.id_of(slot)));
        for id in ids.collect::<Vec<_>>() {
            self.sessions.close(id, CloseReason::ServerShutdown);
        }
        self.stop_jetstream();
        // Restore a limit for the jobs. Without one, a stream would send all that its consumers
        // want.
        self.set_budget(JOB_STEPS);
        self.run_jobs();
        self.sessions.stop_wal();
        self.sessions.log.flush_repeats(MonoTime::NEVER);
        self.sessions.settle();
    }

    /// The outboxes, for tests.
    pub fn outboxes(&self) -> &Outboxes {
        &self.sessions.router.outboxes
    }
}

#[cfg(test)]
mod tests;
