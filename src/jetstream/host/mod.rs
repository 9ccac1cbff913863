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
//! | `late_flush` | when a replica's segments are written |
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
//! | `limit_rejections`, `refusals` | logs and counts rejections at a limit |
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
mod front;
mod full;
mod gets;
mod history;
mod interests;
mod late_flush;
mod loading;
mod message_batch;
mod messages;
mod open_failure;
mod open_stream;
mod outputs;
mod publishes;
mod ready_queue;
mod refusals;
mod replica;
mod requests;
mod responder;
mod scheduler;
mod services;
mod slot;
mod startup;
mod stream_host;
mod stream_move;
mod stream_outlet;
mod subscriptions;
mod survey;
mod table;
mod traced;
mod unloaded;
mod usage;
mod view;

use crate::api::Server;
use crate::catalog::Claimed;
use crate::config::AccountLimits;
use crate::consumer::{Interest, Moment};
use crate::file_work::{WalEvent, WalRequest};
use crate::ids::{LogId, StreamId};
use crate::interest::InterestId;
use crate::restored::Restored;
use crate::stream::StreamSubscription;
use crate::stream::{GET_WEIGHT, Publication};
use front::Front;
use interests::Role;
use messages::Content;
use services::{Founding, OF_FOUNDER};
use startup::Part;
use std::collections::VecDeque;
use std::sync::Arc;
use stream_host::StreamHost;
use trunkline_base::clock::{Now, WallClock};
use trunkline_base::ids::{AccountId, ShardId};
use trunkline_base::rng::Rng;
use trunkline_log::{FileOp, FileResult, Ticket};

pub use diagnosis::{InFlight, StoredSubject};
pub use messages::HostMessage;
pub use outputs::{Messages, Output};
pub use refusals::Limit;
pub use replica::frame_subject;
pub use startup::{Inherited, spread, superseded};
pub use stream_move::Gate;
pub use survey::{StreamTotals, Unhealthy};

/// The progress of deleting an account's streams. The variants are ordered, and the overall
/// progress is the maximum over all shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Purging {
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
    pub front: ShardId,
    /// The number of shards.
    pub shards: usize,
}

impl Location {
    /// The location on a server with a single shard.
    pub const ALONE: Location = Location {
        shard: ShardId(0),
        front: ShardId(0),
        shards: 1,
    };
}

/// The JetStream of one account on one shard.
#[derive(Debug)]
pub struct JetStreamAccount {
    location: Location,
    front: Option<Box<Front>>,
    /// The state of the founder, which creates the streams that the account's services need.
    founding: Option<Box<Founding>>,
    host: StreamHost,
    /// Messages for other shards.
    outbox: VecDeque<(ShardId, HostMessage)>,
}

/// The first subscription id of a host. The frontend uses the lower ids.
const FIRST_OF_HOST: InterestId = InterestId(100);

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
        let front = (location.shard == location.front).then(|| {
            let server = Arc::clone(&server);
            let seed = rng.next_u64();
            Box::new(Front::new(account, server, limits, location, seed))
        });
        JetStreamAccount {
            location,
            front,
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
        if location.shard == location.front {
            host.context.become_front();
        }
        JetStreamAccount {
            location,
            front: None,
            founding: None,
            host,
            outbox: VecDeque::new(),
        }
    }

    /// Registers this shard's part of a stream that existed before a restart.
    ///
    /// # Errors
    /// The reason why the stream cannot be used. Its files stay untouched.
    pub fn inherit(&mut self, inherited: Inherited, time: Moment) -> Result<Claimed, &'static str> {
        let is_purged = inherited.is_purged();
        let Inherited {
            directory,
            capacity,
            part,
            ..
        } = inherited;
        self.host.context.responder.time = time;
        if let Some(front) = &mut self.front
            && !matches!(part, Part::EndOfListing)
        {
            front.capacity = Arc::clone(&capacity);
        }
        match part {
            Part::Catalog(_) if is_purged => Ok(Claimed::Alone),
            Part::Catalog(listed) => self
                .front_mut()
                .restore(StreamId(directory.number), *listed),
            Part::Host(Restored::Unlisted) => {
                self.front_mut().set_unlisted(true);
                Ok(Claimed::Alone)
            }
            Part::EndOfListing => {
                self.front_mut().set_unlisted(false);
                Ok(Claimed::Alone)
            }
            Part::Host(restored) => {
                self.host
                    .context
                    .usage
                    .join(&self.host.context.limits, &capacity);
                let restored =
                    self.host
                        .streams
                        .restore(&mut self.host.context, directory, restored);
                restored.map(|()| Claimed::Alone)
            }
        }
    }

    fn front_mut(&mut self) -> &mut Front {
        self.front.as_mut().expect("the frontend is on this shard")
    }

    /// Changes the account's and the server's limits. Data that is already stored stays.
    pub fn set_limits(&mut self, limits: AccountLimits, server: &Arc<Server>) {
        self.host.set_limits(limits, server);
        if let Some(front) = &mut self.front {
            front.responder.set_server(server);
            front.catalog.set_limits(limits);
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
    pub fn rest(&mut self) {
        if !self.host.streams.is_empty() {
            return;
        }
        self.host.streams = Default::default();
        self.host.context.shrink();
        self.outbox.shrink_to_fit();
        if let Some(front) = &mut self.front {
            front.catalog.shrink();
            front.responder.shrink();
            front.interests.shrink();
            front.outbox.shrink_to_fit();
        }
    }

    /// Returns the work since the last call, in budget steps, beyond that of an ordinary message.
    pub fn take_steps(&mut self) -> usize {
        self.host.context.responder.meter.take()
    }

    /// Handles a message for one of the account's subscriptions.
    pub fn take(
        &mut self,
        id: InterestId,
        message: &Publication<'_>,
        time: Moment,
        clients: &mut dyn Interest,
    ) {
        self.host.context.responder.time = time;
        if id >= FIRST_OF_HOST {
            return self.host.take(id, message, clients);
        }
        if id == OF_FOUNDER {
            return self.take_for_founder(message, time);
        }
        // Deliver the host's pending messages first, so that the request sees their effects.
        self.pass_host_messages(clients);
        self.front_mut().take(id, message, clients);
        self.pass_host_messages(clients);
    }

    /// Whether a subscription carries data rather than requests or acks. Data means publishes to a
    /// stream, messages that it mirrors or sources, and responses.
    pub fn is_for_messages(&self, id: InterestId) -> bool {
        let context = &self.host.context;
        let known = context.interests.get(id).or_else(|| context.retired(id));
        match known.map(|(_, role)| role) {
            Some(
                Role::Messages
                | Role::Requested(StreamSubscription::Feed(_) | StreamSubscription::DeadLetters),
            ) => true,
            Some(Role::Requested(
                StreamSubscription::FeedAnswers(_) | StreamSubscription::ConsistentOrigin,
            )) => true,
            Some(Role::Requested(StreamSubscription::Service(it))) => it.traffic.is_from_streams(),
            _ => id == OF_FOUNDER,
        }
    }

    /// Rejects a message for a subscription because its queue is full.
    pub fn refuse_busy(&mut self, id: InterestId, message: &Publication<'_>) {
        match id >= FIRST_OF_HOST {
            true => self.host.refuse_busy(id, message),
            false if id == OF_FOUNDER => {}
            false => self.front_mut().refuse_busy(message),
        }
    }

    /// The bytes queued behind a subscription: for the disk, for a loading stream, or for the
    /// frontend. Publishers should be slowed down while this is high.
    pub fn waiting_bytes(&self, id: InterestId) -> u64 {
        match &self.front {
            Some(front) if id < FIRST_OF_HOST => front.waiting_bytes() as u64,
            _ => self.host.waiting_bytes(id),
        }
    }

    /// How many queued bytes each byte of a message for this subscription adds.
    pub fn weight(&self, id: InterestId) -> u64 {
        match self.host.context.interests.get(id) {
            Some((_, Role::DirectGets | Role::GetsOfOrigin)) => GET_WEIGHT,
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
            Content::ToHost(message) => self.host.handle_host_message(message, clients),
            Content::ToFront(from, message) => {
                let front = self.front_mut();
                front.responder.time = time;
                front.handle_host_message(from, message);
            }
        }
        self.pass_host_messages(clients);
    }

    /// Delivers the messages between the local frontend and host, and queues those for other
    /// shards.
    fn pass_host_messages(&mut self, clients: &mut dyn Interest) {
        let here = self.location.shard;
        let host = &mut self.host;
        let Some(front) = &mut self.front else {
            for message in host.context.outbox.drain(..) {
                let message = HostMessage(Content::ToFront(here, message));
                self.outbox.push_back((self.location.front, message));
            }
            return;
        };
        front.responder.time = host.context.responder.time;
        loop {
            if let Some(message) = host.context.outbox.pop_front() {
                front.handle_host_message(here, message);
                continue;
            }
            match front.outbox.pop_front() {
                Some((to, message)) if to == here => host.handle_host_message(message, clients),
                Some((to, message)) => {
                    let message = HostMessage(Content::ToHost(message));
                    self.outbox.push_back((to, message));
                }
                None => break,
            }
        }
        host.context
            .responder
            .meter
            .count(front.responder.meter.take());
    }

    /// Starts moving a stream to another shard. Returns whether a move is possible. Even then, the
    /// move may be abandoned later.
    pub fn move_stream(&mut self, id: StreamId, to: ShardId, time: Moment) -> bool {
        assert_ne!(to, self.location.shard, "a stream moves to another shard");
        self.host.context.responder.time = time;
        self.host.begin_move(id, [self.location.shard, to])
    }

    /// Whether a stream is about to leave this shard, or is moving to it.
    pub fn has_moving_streams(&self) -> bool {
        self.host.moves.are_under_way()
    }

    /// Reports each stream that has done work since the last call, with the amount of that work in
    /// budget steps.
    pub fn take_work(&mut self, report: impl FnMut(StreamId, u64)) {
        self.host.take_work(report);
    }

    /// The time to pass to the other methods. In a cluster, the cluster's clock overrides
    /// `server_clock`.
    #[inline]
    pub fn time(&self, own: WallClock, now: Now) -> Moment {
        let context = &self.host.context;
        let of_cluster = context
            .cluster
            .as_ref()
            .and_then(|_| context.known_peers().clock);
        Moment::on(of_cluster.unwrap_or(own), now)
    }

    /// Makes all streams reset their timers after a clock step.
    #[cold]
    fn follow_clock(&mut self, time: Moment) {
        for key in self.host.streams.keys_by_name() {
            if let Some(open) = self.host.streams[key].as_open_mut() {
                open.stream.follow_clock(time);
                self.host.context.scheduler.busy.add(key);
            }
        }
    }

    /// Runs one slice of the pending work.
    pub fn run(&mut self, time: Moment, clients: &mut dyn Interest) {
        self.host.context.responder.time = time;
        let before = self.host.context.scheduler.clock.replace(time.clock());
        if before.is_some_and(|before| before != time.clock()) {
            self.follow_clock(time);
        }
        if let Some(front) = self.front.as_mut().filter(|front| front.has_work()) {
            front.responder.time = time;
            front.run();
            self.pass_host_messages(clients);
        }
        self.host.run(clients);
        if self.founding.is_some() {
            self.run_founder(time, clients);
        }
        if !self.host.context.outbox.is_empty() {
            self.pass_host_messages(clients);
        }
    }

    /// The next time at which [`JetStreamAccount::run`] has work.
    pub fn poll_timeout(&self) -> Now {
        let has_requests = self.front.as_ref().is_some_and(|front| front.has_work());
        if has_requests || !self.host.context.outbox.is_empty() {
            Now::ZERO
        } else {
            match &self.founding {
                Some(own) => self.host.next_time().min(own.founder.next_time()),
                None => self.host.next_time(),
            }
        }
    }

    /// Handles changed subscriptions for the patterns with these hashes: push consumers recheck
    /// whether they have a subscriber.
    pub fn look_for_receivers(&mut self, patterns: &[u64]) {
        self.host.look_for_receivers(patterns);
    }

    /// Returns the next file operation of any stream.
    pub fn poll_file_op(&mut self) -> Option<(LogId, FileOp)> {
        self.host.next_order(self.location.shard)
    }

    /// Passes all file operations, and all other requests for the write-ahead log, to `emit`.
    #[inline]
    pub fn take_wal_requests(&mut self, mut give: impl FnMut(WalRequest)) {
        while let Some((log, order)) = self.poll_file_op() {
            let deferral = self.host.deferral(log);
            give(WalRequest::File {
                log,
                order,
                deferral,
            });
        }
        self.host
            .context
            .scheduler
            .wal_requests
            .drain(..)
            .for_each(give);
    }

    pub fn hear_wal(&mut self, stream: StreamId, news: WalEvent) {
        self.host.hear_wal(stream, news);
    }

    /// Handles the result of a file operation.
    pub fn file_done(&mut self, log: LogId, ticket: Ticket, result: FileResult) {
        self.host.file_done(log, ticket, result);
    }

    /// Runs the next step of deleting all of the account's streams. The caller repeats this on all
    /// shards, starting with the frontend's, until all are done or have failed. In between, it must
    /// deliver messages and execute file operations, but need not call [`JetStreamAccount::run`].
    pub fn purge_some(&mut self, time: Moment, clients: &mut dyn Interest) -> Purging {
        self.host.context.responder.time = time;
        let of_front = self.front.as_mut().map(|front| front.purge_some());
        self.pass_host_messages(clients);
        let of_host = self.host.purge_some();
        of_front.unwrap_or(Purging::Done).max(of_host)
    }

    /// Whether this server leads a stream that another server could take over, or still owes
    /// responses for a stream that it used to lead.
    pub fn has_to_hand_over(&self, now: Now) -> bool {
        let replicas = self.host.replicas.as_ref();
        replicas.is_some_and(|all| all.have_to_hand_over(self.host.context.cluster(), now))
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
            host: own_host,
            // No invariants to check.
            location: _,
            front: _,
            founding: _,
            outbox: _,
        } = self;
        let host = own_host;
        for (key, slot) in host.streams.iter() {
            assert_eq!(host.streams.key_of(slot.id), Some(key));
            slot.as_open()
                .iter()
                .for_each(|it| it.stream.check_invariants());
            host.replicas
                .iter()
                .for_each(|all| all[key].check_invariants(slot));
        }
    }
}

#[cfg(test)]
mod tests;
