//! The JetStream of one account on one shard: a [`JetStreamAccount`].
//!
//! | part | where | work |
//! |---|---|---|
//! | front, with the catalog | on one shard | takes API requests; decides, forwards, gathers |
//! | host | on each shard with streams | runs them; takes their messages, pulls and acks directly |
//!
//! | the front, and what it shares with hosts | |
//! |---|---|
//! | `front` | takes the requests of the API, and has the catalog |
//! | `messages` | the host messages between the front and the hosts |
//! | `interests` | the subscriptions of a front or a host in its account |
//! | `responder` | answers that wait for no disk, and advisories |
//! | `audit` | reports of API requests, for clients that listen |
//! | `backlog` | messages that wait in order, for the front or for a stream that loads |
//! | `outputs`, `speaking` | all that the shard must do for the account, in order |
//!
//! | the main parts of a host | |
//! |---|---|
//! | `stream_host` | decides which stream gets a message or a turn |
//! | `table`, `slot` | the streams, and the life cycle of each |
//! | `context` | the parts that all streams share |
//! | `view` | the work on one stream |
//! | `scheduler`, `ready_queue` | the next work of the streams, and the queues in which they wait |
//!
//! | the life of a stream | |
//! |---|---|
//! | `inheriting` | the streams from before a restart, and the shards that get them |
//! | `unloaded` | a stream that is known from its checkpoint only |
//! | `loading` | opens the files of streams, at the start or when a client asks |
//! | `failed`, `open_failure` | streams whose files cannot be opened |
//! | `open_stream` | when an open stream works, and when its log is written |
//! | `commit_delay` | lets clients that wait for each acknowledgement share one flush |
//! | `late_flush` | when the segments of a replica are written |
//! | `subscriptions` | the subscriptions that a stream has in each state |
//! | `stream_move` | streams that move to another shard |
//! | `deleting`, `deletions` | deleted streams, until their files and their memory are gone |
//! | `replica` | the replicas of streams in a cluster |
//!
//! | the traffic of a host | |
//! |---|---|
//! | `message_batch` | consecutive messages for one subscription, about which it decides once |
//! | `publishes` | messages for the subjects of a stream |
//! | `gets` | direct gets |
//! | `requests` | requests that the front has forwarded, pulls, and gets that are not plain |
//! | `clients` | acks, and answers to flow control |
//! | `effects` | the subscriptions and messages of mirrors, sources, backups and services |
//! | `services` | registers the services of an account, and runs their founder |
//! | `advisories` | advisories about consumers and batches |
//! | `traced` | messages that are traced |
//!
//! | limits and figures | |
//! |---|---|
//! | `usage` | the bytes that the streams hold, and the limits of the account and the server |
//! | `cache` | the account's part of the server's cache |
//! | `full`, `refusals` | logs and counts the refusals at a limit |
//! | `survey` | the figures of streams and consumers, for lists and the monitor |
//! | `tapping` | the streams as the archive lists and reads them |
//! | `diagnosis` | pending messages, inboxes and dead letters, for the console |
//!
//! In a cluster the catalog is the coordinator's (`coordinator`). The front only passes requests
//! on, and a host has a replica for each stream.
//!
//! Front and hosts share only counts of bytes (`capacity`). They send each other [`HostMessage`]s.
//!
//! An account is sans-IO. Messages, the time, and results of file work come in as values;
//! subscriptions, messages and file work go out as values.
//!
//! How to use a [`JetStreamAccount`]
//! - `inherit` takes in what [`spread`] has given to its shard at a start.
//! - `take` and `take_run` get the messages of its subscriptions, in the order in which they come.
//!   A [`HostMessage`] goes to `handle_host_message` after the NATS messages that came before it.
//! - `run` does one slice of the work that is left, while `poll_timeout` is not after the present.
//! - After each of these, `poll_outputs` gives what the shard must do.
//! - In a cluster, `poll_placed` and `poll_frame` follow it. Frames come in through `take_frame`.
//! - At the end of a turn, `take_wal_requests` gives the work for files and the updates of
//!   replicas. Results go to `file_done` and `hear_wal`.
//! - `look_for_receivers` tells that clients of the account have subscribed, on any shard.
//!
//! Pulls and acks for a consumer that does not exist are answered as if they had no responder.
//!
//! Invariant: each call does a limited amount of work. `take_steps` says how much.

mod advisories;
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
mod inheriting;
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
mod speaking;
mod stream_host;
mod stream_move;
mod subscriptions;
mod survey;
mod table;
mod tapping;
mod traced;
mod unloaded;
mod usage;
mod view;

use crate::api::Server;
use crate::catalog::Claimed;
use crate::config::AccountLimits;
use crate::consumer::{Interest, Moment};
use crate::file_work::{WalNews, WalRequest};
use crate::ids::{LogId, StreamId};
use crate::interest::InterestId;
use crate::restored::Restored;
use crate::stream::StreamSubscription;
use crate::stream::{GET_WEIGHT, Publication};
use front::Front;
use inheriting::Part;
use interests::Role;
use messages::Content;
use services::{Founding, OF_FOUNDER};
use std::collections::VecDeque;
use std::sync::Arc;
use stream_host::StreamHost;
use trunkline_base::clock::{Now, WallClock};
use trunkline_base::ids::{AccountId, ShardId};
use trunkline_base::rng::Rng;
use trunkline_log::{FileOp, FileResult, Ticket};

pub use diagnosis::{InFlight, StoredSubject};
pub use inheriting::{Inherited, spread, superseded};
pub use messages::HostMessage;
pub use outputs::{Messages, Output};
pub use refusals::Limit;
pub use replica::frame_subject;
pub use stream_move::Gate;
pub use survey::{StreamTotals, Unhealthy};

/// How far the deletion of an account's streams is. Of several shards, the greatest one counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Purging {
    /// No restart brings one of them back.
    Done,
    /// Some files could not be removed.
    Failed,
    /// The next step has work when the disk or another shard has done its own.
    Waiting,
    /// The next step has work.
    More,
}

/// Where an account is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Location {
    pub shard: ShardId,
    /// The shard of the account's front.
    pub front: ShardId,
    /// How many shards there are.
    pub shards: usize,
}

impl Location {
    /// On a server with one shard.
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
    founding: Option<Box<Founding>>,
    host: StreamHost,
    /// For other shards.
    outbox: VecDeque<(ShardId, HostMessage)>,
}

/// The subscriptions of a front have lower numbers.
const FIRST_OF_HOST: InterestId = InterestId(100);

impl JetStreamAccount {
    /// An account without streams. `seed` is a secret, and another one after each start.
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

    /// An account on a server in a cluster. Its streams come in commands of the coordinator.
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

    /// Takes in its part of a stream that was there before a restart.
    ///
    /// # Errors
    /// If the stream cannot be used, with the reason. Its files stay as they are.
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
        self.front.as_mut().expect("the front is on this shard")
    }

    /// Changes what the account may store, and the limits of the server. What the account has
    /// stored already stays.
    pub fn set_limits(&mut self, limits: AccountLimits, server: &Arc<Server>) {
        self.host.set_limits(limits, server);
        if let Some(front) = &mut self.front {
            front.responder.set_server(server);
            front.catalog.set_limits(limits);
        }
    }

    /// The account loses JetStream, and is not run until [`JetStreamAccount::set_limits`]. It lets
    /// go of the owners, which keep a whole version of the server's configuration in memory.
    pub fn forget_owners(&mut self) {
        let mut server = Server::clone(&self.host.context.responder.server);
        server.owners = Default::default();
        self.set_limits(self.host.context.limits, &Arc::new(server));
    }

    /// The account has no JetStream for now. Without streams, it gives back the memory that its
    /// empty tables and queues have kept.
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

    /// The work since the last call in steps of a budget, beyond that of an ordinary message.
    pub fn take_steps(&mut self) -> usize {
        self.host.context.responder.meter.take()
    }

    /// Takes what a subscription has got.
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
        // The request finds what the host has had to tell.
        self.pass_host_messages(clients);
        self.front_mut().take(id, message, clients);
        self.pass_host_messages(clients);
    }

    /// Whether a subscription is for the messages of a stream or of its origins, or for answers,
    /// and not for requests or acks.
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

    /// Refuses what a subscription has got, because there was no room for it.
    pub fn refuse_busy(&mut self, id: InterestId, message: &Publication<'_>) {
        match id >= FIRST_OF_HOST {
            true => self.host.refuse_busy(id, message),
            false if id == OF_FOUNDER => {}
            false => self.front_mut().refuse_busy(message),
        }
    }

    /// The bytes that wait behind a subscription: for the disk, for a stream that loads, or for
    /// the front. Publishers should be slowed down while they are many.
    pub fn waiting_bytes(&self, id: InterestId) -> u64 {
        match &self.front {
            Some(front) if id < FIRST_OF_HOST => front.waiting_bytes() as u64,
            _ => self.host.waiting_bytes(id),
        }
    }

    /// How many of those bytes each byte of a message for this subscription adds.
    pub fn weight(&self, id: InterestId) -> u64 {
        match self.host.context.interests.get(id) {
            Some((_, Role::DirectGets | Role::GetsOfOrigin)) => GET_WEIGHT,
            _ => 1,
        }
    }

    /// Takes a message from the same account on another shard.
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

    /// Hands over the messages between the front and the host here, and sets the others aside.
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

    /// Begins to move a stream to another shard. Returns whether it can. It may stay all the same.
    pub fn move_stream(&mut self, id: StreamId, to: ShardId, time: Moment) -> bool {
        assert_ne!(to, self.location.shard, "a stream moves to another shard");
        self.host.context.responder.time = time;
        self.host.begin_move(id, [self.location.shard, to])
    }

    /// Whether a stream is about to leave, or on its way here.
    pub fn has_moving_streams(&self) -> bool {
        self.host.moves.are_under_way()
    }

    /// Reports the streams that have worked since the last call, each with its steps.
    pub fn take_work(&mut self, report: impl FnMut(StreamId, u64)) {
        self.host.take_work(report);
    }

    /// The time to give to its other methods. A cluster overrules the server's `own` clock.
    #[inline]
    pub fn time(&self, own: WallClock, now: Now) -> Moment {
        let context = &self.host.context;
        let of_cluster = context
            .cluster
            .as_ref()
            .and_then(|_| context.known_peers().clock);
        Moment::on(of_cluster.unwrap_or(own), now)
    }

    /// The clock has stepped, so all streams set their timers anew.
    #[cold]
    fn follow_clock(&mut self, time: Moment) {
        for key in self.host.streams.keys_by_name() {
            if let Some(open) = self.host.streams[key].as_open_mut() {
                open.stream.follow_clock(time);
                self.host.context.scheduler.busy.add(key);
            }
        }
    }

    /// Does one slice of the work that is left.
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

    /// When [`JetStreamAccount::run`] has something to do.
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

    /// The subscriptions of the patterns with these hashes have changed: push consumers look again
    /// whether they have a receiver.
    pub fn look_for_receivers(&mut self, patterns: &[u64]) {
        self.host.look_for_receivers(patterns);
    }

    /// The next work for the files of a stream.
    pub fn poll_file_op(&mut self) -> Option<(LogId, FileOp)> {
        self.host.next_order(self.location.shard)
    }

    /// Gives out all of that, and what else the write-ahead log must know.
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

    pub fn hear_wal(&mut self, stream: StreamId, news: WalNews) {
        self.host.hear_wal(stream, news);
    }

    /// The work for a file is done.
    pub fn file_done(&mut self, log: LogId, ticket: Ticket, result: FileResult) {
        self.host.file_done(log, ticket, result);
    }

    /// Does the next step of deleting all streams of the account. The caller repeats this on all
    /// shards, the front's first, until all are done or have failed. It needs no
    /// [`JetStreamAccount::run`] in between, but messages and the work on files.
    pub fn purge_some(&mut self, time: Moment, clients: &mut dyn Interest) -> Purging {
        self.host.context.responder.time = time;
        let of_front = self.front.as_mut().map(|front| front.purge_some());
        self.pass_host_messages(clients);
        let of_host = self.host.purge_some();
        of_front.unwrap_or(Purging::Done).max(of_host)
    }

    /// Whether a stream leads while another server could, or owes answers as a former leader.
    pub fn has_to_hand_over(&self, now: Now) -> bool {
        let replicas = self.host.replicas.as_ref();
        replicas.is_some_and(|all| all.have_to_hand_over(self.host.context.cluster(), now))
    }

    /// The server is about to stop: the pull requests that wait get their answer.
    pub fn shut_down(&mut self, time: Moment, clients: &mut dyn Interest) {
        self.host.context.responder.time = time;
        self.host.shut_down(clients);
    }

    /// The server stops: all changes are written, and the progress of consumers.
    pub fn stop(&mut self) {
        self.host.stop();
    }

    /// Panics if its parts contradict each other. The simulators call it after each step.
    pub fn check_invariants(&self) {
        let Self {
            host: own_host,
            // These have no rule here.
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
