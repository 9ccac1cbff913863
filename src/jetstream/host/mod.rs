//! What one account has of JetStream on one shard: its *home* there.
//!
//! | part | where | work |
//! |---|---|---|
//! | front, with the catalog | on one shard | takes API requests; decides, forwards, gathers |
//! | host | on each shard with streams | runs them; takes their messages, pulls and acks directly |
//!
//! In a cluster the catalog is the coordinator's (`cluster`). The front only passes requests on,
//! and a host has a duty for each stream (`replica`).
//!
//! The parts share nothing but counts of bytes (`capacity`). They send each other letters.
//!
//! A home is pure. Messages of the account, letters, the time, and results of file work come in as
//! values; subscriptions, messages, letters and file work go out as values.
//!
//! How to use a [`Home`]
//! - [`Home::inherit`] takes in what [`spread`] has given to its shard at a start.
//! - The messages of its subscriptions go to [`Home::take`], in the order in which they
//!   come. A message of another shard goes to [`Home::take_letter`] after
//!   those that have come before it.
//! - [`Home::run`] does one slice of all work that is left. It is called while
//!   [`Home::poll_timeout`] is not after the present.
//! - After each of these, [`Home::poll_outputs`] gives what the shard must do.
//! - At the end of a turn, [`Home::poll_file_op`] gives the work for files. Each result goes to
//!   [`Home::file_done`].
//! - [`Home::look_for_receivers`] tells that clients of the account have subscribed, on any shard.
//!
//! Pulls and acks for a consumer that does not exist are answered as if they had no responder.
//!
//! Invariant: each call does a limited amount of work. [`Home::take_steps`] says how much.

mod advisories;
mod audit;
mod backlog;
mod cache;
mod clients;
mod context;
mod deleting;
mod effects;
mod failed;
mod front;
mod full;
mod interests;
mod loading;
mod messages;
mod moving;
mod open_stream;
mod outputs;
mod ready_queue;
mod replica;
mod requests;
mod responder;
mod restore;
mod scheduler;
mod services;
mod slot;
mod stream_host;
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
use crate::ids::{LogId, StreamId};
use crate::interest::InterestId;
use crate::restored::Restored;
use crate::stream::Publication;
use crate::stream::StreamSubscription;
use front::Front;
use interests::Role;
use messages::Content;
use restore::Part;
use services::{Founding, OF_FOUNDER};
use std::collections::VecDeque;
use std::sync::Arc;
use stream_host::Host;
use trunkline_base::clock::Now;
use trunkline_base::ids::{AccountId, ShardId};
use trunkline_base::rng::Rng;
use trunkline_log::{FileOp, FileResult, Ticket};

pub use full::Limit;

pub use messages::Letter;
pub use moving::Gate;
pub use outputs::{Messages, Output};
pub use restore::{Inherited, spread, superseded};
pub use survey::StreamTotals;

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

/// Where a home is.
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
pub struct Home {
    location: Location,
    front: Option<Box<Front>>,
    founding: Option<Box<Founding>>,
    host: Host,
    /// For other shards.
    letters: VecDeque<(ShardId, Letter)>,
}

/// The subscriptions of a front have lower numbers.
const FIRST_OF_HOST: InterestId = InterestId(100);

impl Home {
    /// A home without streams. `seed` is a secret, and another one after each start.
    pub fn new(
        account: &str,
        server: Arc<Server>,
        limits: AccountLimits,
        location: Location,
        seed: u64,
    ) -> Home {
        let mut rng = Rng::from_seed(seed);
        let front = (location.shard == location.front).then(|| {
            let (server, seed) = (Arc::clone(&server), rng.next_u64());
            Box::new(Front::new(account, server, limits, location, seed))
        });
        Home {
            location,
            front,
            host: Host::new(account, server, limits, rng.next_u64()),
            founding: None,
            letters: VecDeque::new(),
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
    ) -> Home {
        let mut host = Host::new(account, server, limits, seed);
        host.join_cluster(id);
        if location.shard == location.front {
            host.context.become_front();
        }
        Home {
            location,
            front: None,
            founding: None,
            host,
            letters: VecDeque::new(),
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
        let known = &self.host.context.responder.server;
        if limits == self.host.context.limits
            && server.limits == known.limits
            && server.streaming == known.streaming
        {
            return;
        }
        self.host.set_limits(limits, server);
        if let Some(front) = &mut self.front {
            front.responder.set_server(server);
            front.catalog.set_limits(limits);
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
        self.pass_letters(clients);
        self.front_mut().take(id, message, clients);
        self.pass_letters(clients);
    }

    /// Whether a subscription is for the messages of a stream or of its origins, or for answers,
    /// and not for requests or acks.
    pub fn is_for_messages(&self, id: InterestId) -> bool {
        let role = self.host.context.interests.get(id).map(|(_, role)| role);
        match role.or_else(|| self.host.context.retired_role(id)) {
            Some(
                Role::Messages
                | Role::Requested(StreamSubscription::Feed(_) | StreamSubscription::DeadLetters),
            ) => true,
            Some(Role::Requested(StreamSubscription::FeedAnswers(_))) => true,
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

    /// Takes a letter from the account's home on another shard.
    pub fn take_letter(&mut self, letter: Letter, time: Moment, clients: &mut dyn Interest) {
        self.host.context.responder.time = time;
        match letter.0 {
            Content::ToHost(letter) => self.host.take_letter(letter, clients),
            Content::ToFront(from, letter) => {
                let front = self.front_mut();
                front.responder.time = time;
                front.take_letter(from, letter);
            }
        }
        self.pass_letters(clients);
    }

    /// Hands over the letters between the front and the host here, and sets the others aside.
    fn pass_letters(&mut self, clients: &mut dyn Interest) {
        let (here, host) = (self.location.shard, &mut self.host);
        let Some(front) = &mut self.front else {
            for letter in host.context.letters.drain(..) {
                let letter = Letter(Content::ToFront(here, letter));
                self.letters.push_back((self.location.front, letter));
            }
            return;
        };
        front.responder.time = host.context.responder.time;
        loop {
            if let Some(letter) = host.context.letters.pop_front() {
                front.take_letter(here, letter);
                continue;
            }
            match front.letters.pop_front() {
                Some((to, letter)) if to == here => host.take_letter(letter, clients),
                Some((to, letter)) => {
                    let letter = Letter(Content::ToHost(letter));
                    self.letters.push_back((to, letter));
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
        let Host {
            streams,
            context,
            moves,
            ..
        } = &mut self.host;
        moves.begin(streams, context, id, to)
    }

    /// Whether a stream is about to leave, or on its way here.
    pub fn has_moving_streams(&self) -> bool {
        self.host.moves.are_under_way()
    }

    /// Reports the streams that have worked since the last call, each with its steps.
    pub fn take_work(&mut self, report: impl FnMut(StreamId, u64)) {
        self.host.take_work(report);
    }

    /// Does one slice of the work that is left.
    pub fn run(&mut self, time: Moment, clients: &mut dyn Interest) {
        self.host.context.responder.time = time;
        if let Some(front) = self.front.as_mut().filter(|front| front.has_work()) {
            front.responder.time = time;
            front.run();
            self.pass_letters(clients);
        }
        self.host.run(clients);
        if self.founding.is_some() {
            self.run_founder(time, clients);
        }
        if !self.host.context.letters.is_empty() {
            self.pass_letters(clients);
        }
    }

    /// When [`Home::run`] has something to do.
    pub fn poll_timeout(&self) -> Now {
        let has_requests = self.front.as_ref().is_some_and(|front| front.has_work());
        match has_requests || !self.host.context.letters.is_empty() {
            true => Now::ZERO,
            false => match &self.founding {
                Some(own) => self.host.next_time().min(own.founder.next_time()),
                None => self.host.next_time(),
            },
        }
    }

    /// The account has new subscriptions: push consumers look again whether they have a receiver.
    pub fn look_for_receivers(&mut self) {
        self.host.look_for_receivers();
    }

    /// The next work for the files of a stream.
    pub fn poll_file_op(&mut self) -> Option<(LogId, FileOp)> {
        self.host.next_order()
    }

    /// The work for a file is done.
    pub fn file_done(&mut self, log: LogId, ticket: Ticket, result: FileResult) {
        self.host.file_done(log, ticket, result);
    }

    /// Does the next step of deleting all streams of the account. The caller repeats this on all
    /// shards, the front's first, until all are done or have failed. It needs no [`Home::run`] in
    /// between, but letters and the work on files.
    pub fn purge_some(&mut self, time: Moment, clients: &mut dyn Interest) -> Purging {
        self.host.context.responder.time = time;
        let of_front = self.front.as_mut().map(|front| front.purge_some());
        self.pass_letters(clients);
        let of_host = self.host.purge_some();
        of_front.unwrap_or(Purging::Done).max(of_host)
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
}

#[cfg(test)]
mod tests;
