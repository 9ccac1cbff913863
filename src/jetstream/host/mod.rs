//! The JetStream of one account on one shard: a [`JetStreamAccount`].
//!
//! | part | where | work |
//! |---|---|---|
//! | frontend | on one shard | owns the catalog; decides or forwards API requests |
//! | host | on each shard with streams | runs them; receives their messages, pulls and acks |
//!
//! | the frontend, and what it shares with hosts | |
//! |---|---|
//! | `frontend` | receives the API requests, and owns the catalog |
//! | `messages` | the messages between the frontend and the hosts |
//! | `interests` | the subscriptions of a frontend or a host in its account |
//! | `responder` | responses that do not wait for the disk, and advisories |
//! | `audit` | audit advisories for API requests |
//! | `backlog` | messages queued for the frontend, or for a stream to load |
//! | `outputs`, `stream_outlet` | the outputs that the shard must execute, in order |
//! | `history` | records the events for changes that the host makes to a stream |
//!
//! | the main parts of a host | |
//! |---|---|
//! | `stream_host` | dispatches messages to streams, and runs them |
//! | `table`, `slot` | the streams, and the life cycle of each |
//! | `context` | the state that all streams share |
//! | `mode_rules` | how a host differs between a standalone server and a cluster |
//! | `view` | operations on one stream |
//! | `scheduler`, `ready_queue` | schedules the streams' work, and the queues in which they wait |
//!
//! | the life cycle of a stream | |
//! |---|---|
//! | `startup` | the streams found after a restart, and the shards that get them |
//! | `unloaded` | a stream that is known only from its checkpoint |
//! | `loading` | opens the files of streams, at startup or on demand |
//! | `failed`, `open_failure` | streams whose files cannot be opened |
//! | `open_stream` | when an open stream runs, and when its log is written |
//! | `commit_delay` | lets clients that wait for each acknowledgement share one fsync |
//! | `pipelines` | recognises publishers that do not wait, which share an fsync too |
//! | `late_flush` | when a replica's segments are written |
//! | `scrubbing` | scans for corruption in the background |
//! | `subscriptions` | the subscriptions that a stream has in each state |
//! | `stream_move` | moves streams to another shard |
//! | `deleting`, `deletions` | deleted streams, until their files and their memory are gone |
//! | `replica` | the replicas of streams in a cluster |
//!
//! | the traffic of a host | |
//! |---|---|
//! | `message_batch` | consecutive messages for one subscription, dispatched together |
//! | `publishes` | messages on a stream's subjects |
//! | `gets` | direct gets |
//! | `requests` | forwarded API requests, pull requests, and non-plain gets |
//! | `clients` | acks and flow control responses |
//! | `effects` | the subscriptions and messages of mirrors, sources, backups and services |
//! | `services` | registers an account's services, and runs their founder |
//! | `advisories` | advisories about consumers and batches |
//! | `traced` | traced messages |
//!
//! | limits and stats | |
//! |---|---|
//! | `usage` | the bytes that the streams hold, and the account's and server's limits |
//! | `cache` | the account's part of the server's cache |
//! | `limit_rejections`, `rejections` | logs and counts rejections at a limit |
//! | `stats` | the stats of streams and consumers, for lists and the monitor |
//! | `archive_tap` | lists and reads streams for the archive |
//! | `diagnosis` | pending messages, inboxes and dead letters, for the console |
//!
//! In a cluster, the coordinator owns the catalog (`coordinator`). The frontend only forwards
//! requests, and a host has a replica for each stream.
//!
//! The frontend and the hosts share only byte counters (`capacity`). They communicate through
//! [`HostMessage`]s.
//!
//! A `JetStreamAccount` is sans-IO. Messages, the time and file results come in as values.
//! Subscriptions, messages and file operations go out as values.
//!
//! How to use a [`JetStreamAccount`]
//! - At startup, pass the parts that [`distribute`] has assigned to this shard to `inherit`.
//! - Pass the messages of its subscriptions to `handle_message` and `handle_batch`, in arrival
//!   order. Pass a [`HostMessage`] to `handle_host_message` after the NATS messages that arrived
//!   before it.
//! - Call `run` while `poll_timeout` is not in the future. Each call does one slice (a bounded
//!   amount) of work.
//! - After each of these calls, execute the outputs from `poll_outputs`.
//! - In a cluster, then call `poll_placement_change` and `poll_frame`. Pass incoming frames (Raft
//!   messages) to `handle_frame`.
//! - At the end of a turn (one pass of the shard's event loop), `take_wal_requests` returns the
//!   file operations and the replicas' updates. Pass their results to `handle_file_result` and
//!   `handle_wal_event`.
//! - Call `recheck_push_interest` when clients of the account have subscribed, on any shard.
//!
//! Pull requests and acks for a consumer that does not exist get a no-responders status.
//!
//! Invariant: each call does a bounded amount of work. `take_steps` reports how much.

mod advisories;
mod archive_tap;
mod audit;
mod backlog;
mod cache;
mod clients;
mod commit_delay;
mod context;
mod deleting;
mod deletions;
mod diagnosis;
mod effects;
mod failed;
mod frontend;
mod gets;
mod history;
mod interests;
mod late_flush;
mod limit_rejections;
mod loading;
mod message_batch;
mod messages;
mod mode_rules;
mod open_failure;
mod open_stream;
mod outputs;
mod pipelines;
mod publishes;
mod ready_queue;
mod rejections;
mod replica;
mod requests;
mod responder;
mod scheduler;
mod scrubbing;
mod services;
mod slot;
mod startup;
mod stats;
mod stream_host;
mod stream_move;
mod stream_outlet;
mod subscriptions;
mod table;
mod traced;
mod unloaded;
mod usage;
mod view;

use crate::api::Server;
use crate::catalog::ClaimStatus;
use crate::config::AccountLimits;
use crate::consumer::{Interest, Moment};
use crate::file_work::{WalEvent, WalRequest};
use crate::ids::{LogId, StreamId};
use crate::interest::InterestId;
use crate::restored::Restored;
use crate::stream::StreamSubscription;
use crate::stream::{GET_WEIGHT, Publication};
use frontend::Frontend;
use interests::SubscriptionRole;
use messages::Envelope;
use services::{FOUNDER_INTEREST, FounderState};
use startup::Part;
use std::collections::VecDeque;
use std::sync::Arc;
use stream_host::StreamHost;
use trunkline_base::clock::{MonoTime, WallClock};
use trunkline_base::ids::{AccountId, ShardId};
use trunkline_base::rng::Rng;
use trunkline_log::{FileOp, FileResult, Ticket};

pub use crate::catalog::StreamShards;
pub use diagnosis::{InFlight, StoredSubject};
pub use messages::HostMessage;
pub use outputs::{Output, PendingMessages};
pub use rejections::Limit;
pub use replica::frame_subject;
pub use startup::{RecoveredPart, distribute, superseded};
pub use stats::{StreamSummary, StreamTotals, Unhealthy};
pub use stream_move::Gate;

/// The progress of deleting an account's streams. The variants are ordered, and the overall
/// progress is the maximum over all shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PurgeProgress {
    /// No restart can bring any of the streams back.
    Done,
    /// Some files could not be removed.
    Failed,
    /// The next step must wait for the disk or for another shard.
    Waiting,
    /// The next step can run now.
    More,
}

/// The shard of this instance, and the shard of the account's frontend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Location {
    pub shard: ShardId,
    /// The shard of the account's frontend.
    pub frontend: ShardId,
    pub shards: StreamShards,
}

impl Location {
    /// The location on a server with a single shard.
    pub const SINGLE_SHARD: Location = Location {
        shard: ShardId(0),
        frontend: ShardId(0),
        shards: StreamShards::ONE,
    };
}

/// The JetStream of one account on one shard.
#[derive(Debug)]
pub struct JetStreamAccount {
    location: Location,
    frontend: Option<Box<Frontend>>,
    /// The state of the founder, which creates the streams that the account's services need.
    founding: Option<Box<FounderState>>,
    host: StreamHost,
    /// Messages for other shards.
    outbox: VecDeque<(ShardId, HostMessage)>,
}

/// The first subscription id of a host. The frontend uses the lower ids.
const FIRST_HOST_INTEREST: InterestId = InterestId(100);

impl JetStreamAccount {
    /// Creates an account without streams. `seed` must be secret, and must differ on every start.
    pub fn new(
        account: &str,
        server: Arc<Server>,
        limits: AccountLimits,
        location: Location,
        seed: u64,
    ) -> JetStreamAccount {
        let mut rng = Rng::from_seed(seed);
        let frontend = (location.shard == location.frontend).then(|| {
            let server = Arc::clone(&server);
            let seed = rng.next_u64();
            Box::new(Frontend::new(account, server, limits, location, seed))
        });
        JetStreamAccount {
            location,
            frontend,
            host: StreamHost::new(account, server, limits, rng.next_u64()),
            founding: None,
            outbox: VecDeque::new(),
        }
    }

    /// Creates an account on a clustered server. Its streams arrive in commands from the
    /// coordinator.
    pub fn in_cluster(
        id: AccountId,
        account: &str,
        server: Arc<Server>,
        limits: AccountLimits,
        location: Location,
        seed: u64,
    ) -> JetStreamAccount {
        let mut host = StreamHost::new(account, server, limits, seed);
        host.join_cluster(id);
        if location.shard == location.frontend {
            host.context.become_frontend();
        }
        JetStreamAccount {
            location,
            frontend: None,
            founding: None,
            host,
            outbox: VecDeque::new(),
        }
    }

    /// Registers this shard's part of a stream that existed before a restart.
    ///
    /// # Errors
    /// The reason why the stream cannot be used. Its files stay untouched.
    pub fn inherit(
        &mut self,
        inherited: RecoveredPart,
        time: Moment,
    ) -> Result<ClaimStatus, &'static str> {
        let is_purged = inherited.is_purged();
        let RecoveredPart {
            directory,
            capacity,
            part,
            ..
        } = inherited;

        self.host.context.responder.time = time;
        if let Some(frontend) = &mut self.frontend
            && !matches!(part, Part::EndOfListing)
        {
            frontend.capacity = Arc::clone(&capacity);
        }

        match part {
            Part::Catalog(_) if is_purged => Ok(ClaimStatus::Exclusive),
            Part::Catalog(listed) => self
                .frontend_mut()
                .restore(StreamId(directory.number), *listed),
            Part::Host(Restored::Unlisted) => {
                self.frontend_mut().set_unlisted(true);
                Ok(ClaimStatus::Exclusive)
            }
            Part::EndOfListing => {
                self.frontend_mut().set_unlisted(false);
                Ok(ClaimStatus::Exclusive)
            }
            Part::Host(restored) => {
                let StreamHost {
                    streams, context, ..
                } = &mut self.host;
                context.usage.join(&context.limits, &capacity);
                streams.restore(context, directory, restored)?;
                Ok(ClaimStatus::Exclusive)
            }
        }
    }

    fn frontend_mut(&mut self) -> &mut Frontend {
        self.frontend
            .as_mut()
            .expect("the frontend is on this shard")
    }

    /// Changes the account's and the server's limits. Data that is already stored stays.
    pub fn set_limits(&mut self, limits: AccountLimits, server: &Arc<Server>) {
        self.host.set_limits(limits, server);
        if let Some(frontend) = &mut self.frontend {
            frontend.responder.set_server(server);
            frontend.catalog.set_limits(limits);
        }
    }

    /// Drops `Server::owners`, which keeps a whole version of the server's configuration in memory.
    /// Call this when the account loses JetStream, and do not run the account again before calling
    /// [`JetStreamAccount::set_limits`].
    pub fn forget_owners(&mut self) {
        let mut server = Server::clone(&self.host.context.responder.server);
        server.owners = Default::default();
        self.set_limits(self.host.context.limits, &Arc::new(server));
    }

    /// Call this when the account has no JetStream for now. If it has no streams, releases the
    /// memory of its empty tables and queues.
    pub fn shrink_if_empty(&mut self) {
        if !self.host.streams.is_empty() {
            return;
        }
        self.host.streams = Default::default();
        self.host.context.shrink();
        self.outbox.shrink_to_fit();
        if let Some(frontend) = &mut self.frontend {
            frontend.catalog.shrink();
            frontend.responder.shrink();
            frontend.interests.shrink();
            frontend.outbox.shrink_to_fit();
        }
    }

    /// Returns the work since the last call, in budget steps, beyond that of an ordinary message.
    pub fn take_steps(&mut self) -> usize {
        self.host.context.responder.meter.take()
    }

    /// Handles a message for one of the account's subscriptions.
    pub fn handle_message(
        &mut self,
        id: InterestId,
        message: &Publication<'_>,
        time: Moment,
        clients: &mut dyn Interest,
    ) {
        self.host.context.responder.time = time;
        if id >= FIRST_HOST_INTEREST {
            return self.host.handle_message(id, message, clients);
        }
        if id == FOUNDER_INTEREST {
            return self.handle_founder_response(message, time);
        }

        // Deliver the host's pending messages first, so that the request sees their effects.
        self.route_host_messages(clients);
        self.frontend_mut().handle_message(id, message, clients);
        self.route_host_messages(clients);
    }

    /// Whether a subscription carries data rather than requests or acks. Data means publishes to a
    /// stream, messages that it mirrors or sources, and responses.
    pub fn is_for_messages(&self, id: InterestId) -> bool {
        let context = &self.host.context;
        let purpose = context
            .interests
            .get(id)
            .or_else(|| context.retired_interest(id));
        match purpose.map(|(_, role)| role) {
            Some(
                SubscriptionRole::Messages
                | SubscriptionRole::Requested(
                    StreamSubscription::Feed(_)
                    | StreamSubscription::FeedResponses(_)
                    | StreamSubscription::DeadLetters
                    | StreamSubscription::ConsistentOrigin
                    | StreamSubscription::Republishing,
                ),
            ) => true,
            Some(SubscriptionRole::Requested(StreamSubscription::Service(subscription))) => {
                subscription.traffic.accepts_stream_messages()
            }
            _ => id == FOUNDER_INTEREST,
        }
    }

    /// Rejects a message for a subscription because its queue is full.
    pub fn reject_busy(&mut self, id: InterestId, message: &Publication<'_>) {
        if id >= FIRST_HOST_INTEREST {
            self.host.reject_busy(id, message);
        } else if id != FOUNDER_INTEREST {
            self.frontend_mut().reject_busy(message);
        }
    }

    /// The bytes queued behind a subscription: for the disk, for a loading stream, or for the
    /// frontend. Publishers should be slowed down while this is high.
    pub fn queued_bytes(&self, id: InterestId) -> u64 {
        match &self.frontend {
            Some(frontend) if id < FIRST_HOST_INTEREST => frontend.queued_bytes() as u64,
            _ => self.host.waiting_bytes(id),
        }
    }

    /// How many queued bytes each byte of a message for this subscription adds.
    pub fn weight(&self, id: InterestId) -> u64 {
        match self.host.context.interests.get(id) {
            Some((_, SubscriptionRole::DirectGets | SubscriptionRole::OriginGets)) => GET_WEIGHT,
            _ => 1,
        }
    }

    /// Handles a message from the same account on another shard.
    pub fn handle_host_message(
        &mut self,
        message: HostMessage,
        time: Moment,
        clients: &mut dyn Interest,
    ) {
        self.host.context.responder.time = time;
        match message.0 {
            Envelope::ToHost(message) => self.host.handle_host_message(message, clients),
            Envelope::ToFrontend(from, message) => {
                let frontend = self.frontend_mut();
                frontend.responder.time = time;
                frontend.handle_host_message(from, message);
            }
        }
        self.route_host_messages(clients);
    }

    /// Delivers the messages between the local frontend and host, and queues those for other
    /// shards.
    fn route_host_messages(&mut self, clients: &mut dyn Interest) {
        let local_shard = self.location.shard;
        let host = &mut self.host;
        let Some(frontend) = &mut self.frontend else {
            for message in host.context.outbox.drain(..) {
                let message = HostMessage(Envelope::ToFrontend(local_shard, message));
                self.outbox.push_back((self.location.frontend, message));
            }
            return;
        };

        frontend.responder.time = host.context.responder.time;
        loop {
            if let Some(message) = host.context.outbox.pop_front() {
                frontend.handle_host_message(local_shard, message);
                continue;
            }
            match frontend.outbox.pop_front() {
                Some((target, message)) if target == local_shard => {
                    host.handle_host_message(message, clients)
                }
                Some((target, message)) => {
                    let message = HostMessage(Envelope::ToHost(message));
                    self.outbox.push_back((target, message));
                }
                None => break,
            }
        }

        host.context.charge(frontend.responder.meter.take());
    }

    /// Starts moving a stream to another shard. Returns whether a move is possible. Even then, the
    /// move may be abandoned later.
    pub fn move_stream(&mut self, id: StreamId, target: ShardId, time: Moment) -> bool {
        assert_ne!(
            target, self.location.shard,
            "a stream moves to another shard"
        );
        self.host.context.responder.time = time;
        self.host.start_move(id, self.location.shard, target)
    }

    /// Whether a stream is about to leave this shard, or is moving to it.
    pub fn has_moving_streams(&self) -> bool {
        self.host.moves.in_progress()
    }

    /// Reports each stream that has done work since the last call, with the amount of that work in
    /// budget steps.
    pub fn drain_work_stats(&mut self, report: impl FnMut(StreamId, u64)) {
        self.host.drain_work_stats(report);
    }

    /// The time to pass to the other methods. In a cluster, the cluster's clock overrides
    /// `server_clock`.
    #[inline]
    pub fn time(&self, server_clock: WallClock, now: MonoTime) -> Moment {
        let context = &self.host.context;
        let cluster_clock = context
            .cluster
            .as_ref()
            .and_then(|_| context.known_peers().clock);
        Moment::from_clock(cluster_clock.unwrap_or(server_clock), now)
    }

    /// Makes all streams reset their timers after a clock step.
    #[cold]
    fn handle_clock_step(&mut self, time: Moment) {
        for key in self.host.streams.keys_by_name() {
            if let Some(open) = self.host.streams[key].as_open_mut() {
                open.stream.handle_clock_step(time);
                self.host.context.scheduler.busy.push(key);
            }
        }
    }

    /// Runs one slice of the pending work.
    pub fn run(&mut self, time: Moment, clients: &mut dyn Interest) {
        self.host.context.responder.time = time;
        let old_clock = self.host.context.scheduler.clock.replace(time.clock());
        if old_clock.is_some_and(|old_clock| old_clock != time.clock()) {
            self.handle_clock_step(time);
        }

        if let Some(frontend) = &mut self.frontend
            && frontend.has_work()
        {
            frontend.responder.time = time;
            frontend.run();
            self.route_host_messages(clients);
        }

        self.host.run(clients);
        if self.founding.is_some() {
            self.run_founder(time, clients);
        }
        if !self.host.context.outbox.is_empty() {
            self.route_host_messages(clients);
        }
    }

    /// The next time at which [`JetStreamAccount::run`] has work.
    pub fn poll_timeout(&self) -> MonoTime {
        let has_requests = self
            .frontend
            .as_ref()
            .is_some_and(|frontend| frontend.has_work());
        if has_requests || !self.host.context.outbox.is_empty() {
            return MonoTime::ZERO;
        }

        let deadline = self.host.next_deadline();
        match &self.founding {
            Some(founding) => deadline.min(founding.founder.next_deadline()),
            None => deadline,
        }
    }

    /// Handles changed subscriptions for the patterns with these hashes: push consumers recheck
    /// whether they have a subscriber.
    pub fn recheck_push_interest(&mut self, patterns: &[u64]) {
        self.host.recheck_push_interest(patterns);
    }

    /// Whether [`JetStreamAccount::recheck_push_interest`] can have an effect.
    #[inline]
    pub fn awaits_subscriber(&self) -> bool {
        !self.host.context.scheduler.awaiting_subscriber.is_empty()
    }

    /// Returns the next file operation of any stream.
    pub fn poll_file_op(&mut self) -> Option<(LogId, FileOp)> {
        self.host.poll_file_op(self.location.shard)
    }

    /// Passes all file operations, and all other requests for the write-ahead log, to `emit`.
    #[inline]
    pub fn take_wal_requests(&mut self, mut emit: impl FnMut(WalRequest)) {
        while let Some((log, op)) = self.poll_file_op() {
            let deferral = self.host.deferral(log);
            emit(WalRequest::File { log, op, deferral });
        }
        let requests = &mut self.host.context.scheduler.wal_requests;
        requests.drain(..).for_each(emit);
    }

    pub fn handle_wal_event(&mut self, stream: StreamId, event: WalEvent) {
        self.host.handle_wal_event(stream, event);
    }

    /// Handles the result of a file operation.
    pub fn handle_file_result(&mut self, log: LogId, ticket: Ticket, result: FileResult) {
        self.host.handle_file_result(log, ticket, result);
    }

    /// Runs the next step of deleting all of the account's streams. The caller repeats this on all
    /// shards, starting with the frontend's, until all are done or have failed. In between, it must
    /// deliver messages and execute file operations, but need not call [`JetStreamAccount::run`].
    pub fn purge_step(&mut self, time: Moment, clients: &mut dyn Interest) -> PurgeProgress {
        self.host.context.responder.time = time;
        let frontend_progress = self.frontend.as_mut().map(|frontend| frontend.purge_step());
        self.route_host_messages(clients);
        let host_progress = self.host.purge_step();
        frontend_progress
            .unwrap_or(PurgeProgress::Done)
            .max(host_progress)
    }

    /// Whether this server leads a stream that another server could take over, or still owes
    /// responses for a stream that it used to lead.
    pub fn needs_leader_transfer(&self, now: MonoTime) -> bool {
        let replicas = self.host.replicas.as_ref();
        replicas.is_some_and(|all| all.any_needs_leader_transfer(self.host.context.cluster(), now))
    }

    /// Prepares for shutdown by responding to the waiting pull requests.
    pub fn shut_down(&mut self, time: Moment, clients: &mut dyn Interest) {
        self.host.context.responder.time = time;
        self.host.shut_down(clients);
    }

    /// Writes out all changes and the consumers' progress, because the server is stopping.
    pub fn stop(&mut self) {
        self.host.stop();
    }

    /// Panics if the account's state is inconsistent. The simulators call this after each step.
    pub fn check_invariants(&self) {
        let Self {
            host,
            // No invariants to check.
            location: _,
            frontend: _,
            founding: _,
            outbox: _,
        } = self;

        for (key, slot) in host.streams.iter() {
            assert_eq!(host.streams.key_of(slot.id), Some(key));
            if let Some(open) = slot.as_open() {
                open.stream.check_invariants();
            }
            if let Some(replicas) = &host.replicas {
                replicas[key].check_invariants(slot);
            }
        }
    }
}

#[cfg(test)]
mod tests;
