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
//! - A shard drives all sessions through `session::role::Role`, whatever their roles.
//! - `Connections` and `Storage` do not refer to each other. Both work on `Common`, and only the
//!   shard itself calls both.
//!
//! | file | contents |
//! |---|---|
//! | `common` | the router, and all else that both connections and storage use |
//! | `connections`, `session_table` | runs the sessions of connections |
//! | `storage` | the hosts of streams, the coordinator, and the write-ahead log |
//! | `slots`, `members` | the owners of the router's slots, and their accounts |
//! | `scheduling`, `timers` | timers, pauses, and work that exceeded the budget |
//! | `settling` | the consequences of a step or a delivery |
//! | `lanes`, `delivery_batch`, `publish_batch` | parcels from other shards |
//! | `sends` | outgoing bytes for the kernel |
//! | `connection_move`, `former_senders` | moves connections to other shards |
//! | `agents` | connects MQTT clients with their session stores |
//! | `routes`, `link_mail` | links to other servers |
//! | `background_jobs` | long-running work in slices: `reload`, `lame_duck`, `surplus` |
//! | `history`, `closed`, `ended`, `slow` | records of past connections |
//! | `stats`, `command` | monitoring queries, and commands from the system services |
//! | `internal_client` | the server's internal connections to this shard |
//! | `subscription_memory` | this shard's part of the memory for subscriptions |

mod agents;
mod background_jobs;
mod closed;
pub mod command;
mod common;
pub mod connection_move;
mod connections;
mod delivery_batch;
pub mod ended;
mod former_senders;
mod history;
mod internal_client;
mod lame_duck;
mod lanes;
mod link_mail;
mod members;
mod publish_batch;
mod reload;
mod routes;
mod scheduling;
mod sends;
mod session_table;
mod settling;
mod slots;
mod slow;
pub mod stats;
mod storage;
mod subscription_memory;
mod surplus;
mod timers;

use crate::session::Session;
use crate::session::close::CloseReason;
use crate::session::endpoint::Endpoint;
use crate::session::replica_link::ReplicaLinkCounts;
use crate::session::route::respond_to_lost_requests;
use crate::session::settings::Settings;
use crate::session::slow_consumer::SlowConsumer;
use background_jobs::Jobs;
use common::Common;
use connection_move::MoveRemainder;
use connections::Connections;
use history::History;
pub use history::ShardCounters;
use lame_duck::LameDuck;
use lanes::Unpacking;
use reload::ReloadJob;
use std::net::SocketAddr;
use std::sync::Arc;
use storage::Storage;
pub use storage::{
    HostedStream, TapCursor, TapPage, distribute_streams, frontend_shard, stream_shards,
};
use surplus::Surplus;
use trunkline_base::budget::Budget;
use trunkline_base::clock::{MonoTime, WallClock};
use trunkline_base::failures::Failure;
use trunkline_base::histogram::Histogram;
use trunkline_base::ids::{ClientNumber, ConnectionId, ShardId};
use trunkline_base::limits::JOB_STEPS;
use trunkline_base::log::{Level, Record};
use trunkline_base::peer_address::PeerAddress;
use trunkline_base::rng::Rng;
use trunkline_base::secrets::Secrets;
use trunkline_base::sequence::Sequence;
use trunkline_configuration::model::ConnectionType;
use trunkline_jetstream::file_work::FileRequest;
use trunkline_protocols::wire::handshake::{Greeting, HandshakeInfo};
use trunkline_routing::account::ConnectionChange;
use trunkline_routing::auth::{Check, CheckResult, LoginFailure, LookupPurpose};
use trunkline_routing::interest::{CacheHint, InterestStats};
use trunkline_routing::lanes::Lanes;
use trunkline_routing::links::{FIRST_LINK_SHARD, LinkEvent};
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
    common: Common,
    connections: Connections,
    storage: Storage,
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
        let id = lanes.shard();
        let shards = lanes.shard_count();

        let mut router = Router::new(
            lanes,
            Arc::clone(&settings.accounts),
            settings.outbox,
            settings.options.trace,
            secrets.child(),
        );
        let cache_bytes_max = settings.options.lookup_cache_bytes_max(shards);
        router.interest.set_cache_limit(cache_bytes_max);
        if id != FIRST_LINK_SHARD {
            link_preparation::use_hashed_patterns(&mut router);
        }

        let services = Services::new(secrets.child());
        let rng = Rng::from_seed(secrets.next_u64());
        let connections = Connections::new(History::new(&settings, shards));
        let mut common = Common::new(settings, router, services);
        let mut storage = Storage::new(id, secrets);
        storage.apply_settings(&mut common, None);

        Shard {
            common,
            connections,
            storage,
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
        standby::start(&mut self.common.router, shared);
        if !self.is_unused() {
            standby::leave(&mut self.common.router);
        }
        self
    }

    pub fn id(&self) -> ShardId {
        self.common.router.lanes.shard()
    }

    /// The approximate size of the shard's tables. A slot counts as eight subscriptions.
    pub fn table_entries(&self) -> usize {
        let interest = &self.common.router.interest;
        8 * self.common.slots.len() + interest.subscription_count() + interest.pattern_count()
    }

    /// Whether the backlog for disks and replicas is so large that streams pause their publishers.
    #[inline]
    pub fn is_replication_under_pressure(&self) -> bool {
        let budget = &self.common.settings.capacity.replication;
        budget.is_under_pressure()
    }

    /// Whether the backlog for disks and replicas exceeds the server's budget for it.
    pub fn is_over_budget(&self) -> bool {
        let budget = &self.common.settings.capacity.replication;
        budget.used() > budget.limit()
    }

    #[inline]
    pub fn wall_clock(&self) -> WallClock {
        self.common.status.wall
    }

    /// Sets the wall clock, at startup and whenever the system clock steps.
    pub fn set_wall_clock(&mut self, wall: WallClock) {
        self.common.services.set_wall_clock(wall);
        self.common.traces.set_wall_clock(wall);
        self.common.status.wall = wall;
        self.jobs.clock_step_cursor = (!self.is_unused()).then_some(0);
    }

    /// Sets the event sequence, which this shard shares with other threads.
    pub fn set_event_sequence(&mut self, events: Sequence) {
        self.common.traces.set_event_sequence(events.clone());
        self.common.status.events = events;
    }

    /// Sets the current time for subsequent calls.
    pub fn set_now(&mut self, now: MonoTime) {
        self.common.now = now;
        self.common.router.set_now(now);
    }

    /// Adds a new client, and sends its `INFO`.
    pub fn connect(
        &mut self,
        number: ClientNumber,
        address: impl Into<PeerAddress>,
    ) -> ConnectionId {
        let address = address.into();
        self.connections.add(&mut self.common, |id, context| {
            Session::plain_client(id, number, address, context)
        })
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
        self.connections.add(&mut self.common, |id, context| {
            Session::client(id, number, address, kind, context)
        })
    }

    /// Sends the first `INFO` to a client added by `admit`.
    pub fn greet(&mut self, id: ConnectionId, greeting: Greeting) {
        let common = &mut self.common;
        self.connections.notify(common, id, |session, context| {
            session.greet(greeting, context);
        });
    }

    /// Sets a client's real address, as reported by a proxy.
    pub fn set_proxied_address(&mut self, id: ConnectionId, address: SocketAddr) {
        if let Some(session) = self.connections.sessions.get_mut(id) {
            session.endpoint_mut().set_proxied_address(address);
        }
    }

    /// Starts the session of a client added by `admit`.
    pub fn open(&mut self, id: ConnectionId, info: HandshakeInfo) {
        let common = &mut self.common;
        self.connections
            .step(common, id, |session, context| session.open(info, context));
        self.connections.set_timer(common, id);
    }

    /// The remote end of a connection.
    pub fn endpoint(&self, id: ConnectionId) -> Option<&Endpoint> {
        Some(self.connections.sessions.get(id)?.endpoint())
    }

    /// Logs a message about a connection.
    pub fn log(&mut self, id: ConnectionId, level: Level, text: &str) {
        if level == Level::Debug && !self.common.log.debug {
            return;
        }
        if let Some(endpoint) = self.endpoint(id) {
            let line = endpoint.log_line(text);
            self.common.log.add(level, line);
        }
    }

    /// Counts a failure in a layer below the connection's session, such as TLS.
    pub fn count_failure(&mut self, id: ConnectionId, failure: Failure) {
        if let Some(endpoint) = self.endpoint(id) {
            self.count_server_failure(endpoint.attribute_failure(failure));
        }
    }

    /// Counts a failure that is not tied to a known connection.
    pub fn count_server_failure(&mut self, failure: Failure) {
        self.common.requests.failures.add(failure, self.common.now);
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
        if let Some(greeting) = greeting {
            self.greet(id, greeting);
        }
        self.connections.close_over_limit(&mut self.common, id);
        id
    }

    /// Sets the budget for the work that may start until the next call. By default there is no
    /// limit.
    pub fn set_budget(&mut self, steps: u32) {
        self.common.router.set_budget(Budget::with_steps(steps));
    }

    /// The remaining budget.
    pub fn budget(&self) -> Budget {
        self.common.router.budget()
    }

    /// Charges the budget for work that the driver did for a connection.
    pub fn charge(&mut self, steps: usize) {
        self.common.router.charge(steps);
    }

    /// Handles a connection's input, and returns the number of bytes consumed. That is all of them
    /// unless the budget is exhausted. The driver resubmits the rest before any later bytes of the
    /// connection.
    pub fn receive(&mut self, id: ConnectionId, bytes: &[u8]) -> usize {
        let common = &mut self.common;
        let consumed = self.connections.step(common, id, |session, context| {
            session.receive(bytes, context)
        });

        self.settle();
        if self.common.router.is_spent() {
            self.connections.pause_if_behind(&mut self.common, id);
        }
        consumed.unwrap_or(bytes.len())
    }

    /// Whether a rate limit may hold back the connection's input, even after the peer has closed
    /// it.
    pub fn is_rate_limited(&mut self, id: ConnectionId) -> bool {
        let session = self.connections.sessions.get_mut(id);
        matches!(session, Some(Session::Client(client)) if client.is_rate_limited())
    }

    /// Reports that the peer closed the connection, or that the kernel returned an error.
    pub fn hang_up(&mut self, id: ConnectionId, reason: CloseReason) {
        if reason == CloseReason::ClientClosed
            || reason == CloseReason::ReadError && self.is_rate_limited(id)
        {
            // The peer may close right after its last message. If the session is paused, that
            // message must still be handled.
            self.end_pause(id);
            if let Some(intake) = self.connections.intake(id)
                && intake.hang_up(reason)
            {
                return;
            }
        }

        self.connections.close(&mut self.common, id, reason);
        self.settle();
    }

    /// Closes a connection for a cause outside of its session.
    pub fn reject(&mut self, id: ConnectionId, reason: CloseReason, cause: Failure) {
        self.connections
            .close_with_cause(&mut self.common, id, reason.into(), Some(cause));
        self.settle();
    }

    /// Handles the result of a connection's check.
    pub fn handle_check_result(&mut self, id: ConnectionId, result: CheckResult) {
        let common = &mut self.common;
        if let CheckResult::GrantLookup(lookup) = &result {
            let (inquiry, finding) = &**lookup;
            let cache = &mut common.requests.asset_info;
            cache.insert(inquiry, finding, common.now);
            // A refresh only updates the cache. No session is waiting for it.
            if inquiry.purpose == LookupPurpose::Refresh {
                return;
            }
        }

        self.connections.step(common, id, |session, context| {
            session.handle_check_result(result, context)
        });
        self.resume_reading_if_open(id);
        self.settle();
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
        self.run_due();

        // Enforce the limits on slow consumers.
        let common = &mut self.common;
        if common.router.outboxes.needs_recount() {
            self.connections.enforce_backlog_limit(common);
        }
        if self.stuck_check_at.is_some_and(|at| at <= common.now) {
            self.stuck_check_at = self.connections.close_stuck(common);
        }

        common.services.expire(&mut common.router);
        reply_routes::expire_reply_routes(&mut common.router);
        common.router.report_waiting_orphans();
        respond_to_lost_requests(&mut common.router, &mut common.services);
        common.router.reclaim_memory();
        common.log.flush_repeats(common.now);

        if let Some(lame_duck) = &mut self.jobs.lame_duck
            && lame_duck.close_due(common, &mut self.connections, &mut self.rng)
        {
            common.effects.push(Effect::LameDuckDone);
        }
        self.settle();
    }

    /// When [`Shard::run_timers`] must next be called.
    pub fn deadline(&self) -> Option<MonoTime> {
        let common = &self.common;
        let router = &common.router;
        let outboxes = &router.outboxes;
        let has_work = self.has_jobs() || outboxes.has_resumes() || outboxes.needs_recount();
        [
            common.scheduler.timers.deadline(),
            common.scheduler.pause_ends_at(),
            has_work.then_some(common.now),
            self.stuck_check_at,
            self.jobs.lame_duck.as_ref().map(LameDuck::next_at),
            common.services.deadline(),
            router.links.next_reply_route_expiry(),
            router.orphans_due_at(),
            router.links.lost_requests_due_at(),
            router.reclaim_due_at(),
            common.log.deadline(),
            self.storage.wal.deadline(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Reports that the driver has closed the socket, and no longer holds anything of the
    /// connection.
    pub fn release(&mut self, id: ConnectionId) {
        self.connections.release(&mut self.common, id);
        self.settle();
    }

    /// Takes the pending effects, oldest first.
    pub fn take_effects(&mut self, out: &mut Vec<Effect>) {
        if let Some(write) = self.take_wal_write() {
            self.common.effects.push(Effect::WalWrite(write));
        }
        self.common.take_effects(out);
    }

    /// Whether [`Shard::take_effects`] has anything to return.
    pub fn has_effects(&self) -> bool {
        self.common.has_effects() || self.storage.wal.has_work(&self.common)
    }

    /// Takes the pending log lines.
    pub fn take_log(&mut self) -> Vec<Record> {
        self.common.log.take()
    }

    pub fn has_log(&self) -> bool {
        !self.common.log.is_empty()
    }

    /// Total number of messages received from and sent to connections.
    pub fn messages(&self) -> u64 {
        let counters = &self.common.router.counters;
        let link_messages = counters.from_links.messages + counters.to_links.messages;
        let frames = self.common.requests.replica_links.frame_count();
        counters.published.messages + counters.delivered.messages + link_messages + frames
    }

    /// Number of messages that its clients have published.
    pub fn published(&self) -> u64 {
        self.common.router.counters.published.messages
    }

    /// Number of publishes, acks and requests that its streams have received, from any shard.
    pub fn received_by_streams(&self) -> u64 {
        self.common.router.outboxes.total_sink_messages()
    }

    pub fn snapshot(&self) -> Snapshot {
        let common = &self.common;
        let interest = &common.router.interest;
        Snapshot {
            connections: self.connections.client_count(),
            mqtt_connections: common.requests.uplinks.connections(),
            subscriptions: interest.subscription_count() - self.internal_subscription_count(..),
            patterns: interest.pattern_count(),
            cached_subjects: interest.cached_count(),
            usage: interest.stats(),
            responses_awaited: common.services.pending_response_count(),
            traces_waiting: common.traces.pending_count(),
            traces_incomplete: common.traces.incomplete_count(),
            routed: self.client_counters(),
            services: common.services.counters,
            replica_links: common.requests.replica_links.counts(),
            counters: self.connections.history.counters,
        }
    }

    /// The recent slow consumers, oldest first.
    pub fn slow_consumers(&self) -> impl Iterator<Item = &SlowConsumer> {
        self.connections.history.slow_consumers.iter()
    }

    /// Switches to new settings. Background jobs apply them to the existing sessions.
    pub fn reload(&mut self, settings: impl Into<Arc<Settings>>) {
        let common = &mut self.common;
        let connections = &mut self.connections;
        let storage = &mut self.storage;

        // The supervisor waits for the end of one reload before it begins another, so normally
        // there is none to finish here.
        if let Some(mut unfinished) = self.jobs.reload.take() {
            while unfinished.run_slice(common, connections, storage) {}
        }

        let settings: Arc<Settings> = settings.into();
        let topology = &settings.info.topology;
        if !topology.is_same_for_clients(&common.settings.info.topology) {
            self.jobs.info_cursor = Some(0);
        }
        self.jobs.reload = Some(ReloadJob::start(settings, common, connections, storage));

        // The write deadline may have become shorter.
        if let Some(at) = &mut self.stuck_check_at {
            *at = slow::next_stuck_check(common).min(*at);
        }
    }

    /// Whether the latest configuration or connection limit has yet to reach all sessions.
    pub fn is_reloading(&self) -> bool {
        self.jobs.is_reloading()
    }

    /// Whether the credentials of a connected client are being checked again after a reload.
    pub fn is_revalidating(&self) -> bool {
        Arc::strong_count(&self.common.requests.revalidations) > 1
    }

    /// Closes clients, the newest first, until there are no more than `max_clients`.
    pub fn limit_clients(&mut self, max_clients: usize) {
        self.jobs.surplus = Surplus::new(max_clients, &self.connections);
    }

    /// Notifies every client that the server is about to stop, and starts closing them after the
    /// grace period.
    pub fn enter_lame_duck(&mut self) {
        if self.jobs.lame_duck.is_some() {
            return;
        }

        let common = &mut self.common;
        common.status.is_lame_duck = true;
        self.storage.update_coordinator(common);

        let clients = u32::try_from(self.connections.client_count()).unwrap_or(u32::MAX);
        let options = &common.settings.options;
        self.jobs.lame_duck = Some(LameDuck::new(
            common.now,
            options.lame_duck_duration,
            options.lame_duck_grace_period,
            clients,
        ));
        if clients == 0 {
            common.effects.push(Effect::LameDuckDone);
        }
    }

    /// Closes every connection, and has storage write out its data. The driver keeps running while
    /// [`Shard::has_file_io_in_flight`].
    pub fn shut_down(&mut self) {
        // Lift the budget, since there is no other work left to be fair to.
        let common = &mut self.common;
        common.router.set_budget(Budget::default());

        // Close the clients first, and then all other sockets. MQTT agents have none, and stay.
        let sessions = &self.connections.sessions;
        let clients = sessions.clients().map(|client| client.id());
        let sockets = sessions
            .iter()
            .map(Session::id)
            .filter(|id| !common.router.outboxes.is_sink(id.slot));
        for id in clients.chain(sockets).collect::<Vec<_>>() {
            self.connections
                .close(common, id, CloseReason::ServerShutdown);
        }
        self.storage.stop_parts(common);

        // Restore a limit for the jobs. Without one, a stream would send all that its consumers
        // want.
        self.set_budget(JOB_STEPS);
        self.run_jobs();

        self.storage.wal.stop(&mut self.common);
        self.common.log.flush_repeats(MonoTime::NEVER);
        self.settle();
    }

    /// Panics if the state of the shard's storage, links or devices is inconsistent. Visits all of
    /// that state, so only tests call it.
    pub fn check_invariants(&self) {
        let Self {
            common,
            connections,
            storage,
            // No invariants for these fields.
            lane_times: _,
            lane_cache_hints: _,
            unpacking: _,
            stuck_check_at: _,
            counted_subscription_bytes: _,
            jobs: _,
            rng: _,
        } = self;

        storage.check_invariants(&common.slots);
        common.router.links.check_invariants();
        for session in connections.sessions.iter() {
            if let Session::Client(client) = session {
                client.check_invariants();
            }
        }
    }

    /// The outboxes, for tests.
    pub fn outboxes(&self) -> &Outboxes {
        &self.common.router.outboxes
    }
}

#[cfg(test)]
mod tests;
