//! The session store: it owns all parts, and runs them in their order. *Hot path.*
//!
//! Invariant: a call leaves no change half done, so a commit batch has all of it or nothing.

mod recovery;
mod requests;
pub(crate) mod service;

use crate::call_context::Io;
use crate::connections::Connections;
use crate::core::Core;
use crate::delivery::Dispatcher;
use crate::federation::shared_subscriptions::PEERS;
use crate::inbound_copies::WaitingCopies;
use crate::sessions::Session;
use crate::spreading::Spreading;
use crate::store_protocol::records::{Content, PartitionState};
use crate::store_protocol::stream_schema::{is_state, number_in};
use trunkline_base::clock::Now;
use trunkline_jetstream::consumer::Moment;
use trunkline_jetstream::stream::Rest;
use trunkline_log::{Log, SavedState, Sequence};
use trunkline_protocols::protocol::mqtt::envelope::Envelope;

#[derive(Debug)]
pub struct SessionStore {
    core: Core,
    connections: Connections,
    dispatcher: Dispatcher,
    copies: WaitingCopies,
    spreading: Spreading,
    /// While it starts: the states that are not read yet, then the next message to look at.
    loading: Option<(Vec<Box<[u8]>>, Sequence)>,
}

/// Whether a start could read such a state.
pub fn is_readable(saved: &SavedState) -> bool {
    Session::read(0, saved).is_some() || PartitionState::of_state(saved).is_some()
}

impl SessionStore {
    /// `created` is the time of the stream, and `seed` a secret.
    pub fn new(log: &Log, created: i64, seed: u64) -> SessionStore {
        SessionStore::with_index(0, log, created, seed)
    }

    /// Creates any store of an account.
    pub fn with_index(index: u8, log: &Log, created: i64, seed: u64) -> SessionStore {
        let state = PartitionState::of_log(log).map(|_| 0);
        let states = log.states().keys();
        let states = states.filter(|name| is_state(name) && number_in(name) != state);
        let core = Core::new(index, log, created.unsigned_abs(), seed);
        SessionStore {
            connections: Connections::default(),
            dispatcher: Dispatcher::default(),
            copies: WaitingCopies::default(),
            spreading: Spreading::new(&core.partition),
            loading: Some((states.cloned().collect(), 0)),
            core,
        }
    }

    pub fn id(&self) -> u64 {
        self.core.partition.id
    }

    /// Whether the session store has read its log, and so takes frames.
    pub fn is_loaded(&self) -> bool {
        self.loading.is_none()
    }

    /// Does one slice of the work that is left.
    pub fn run(&mut self, io: &mut Io<'_>) -> Rest {
        if !self.is_loaded() {
            return self.load_some(io);
        }
        let mut rest = self
            .spreading
            .run(&mut self.core, &mut self.connections, io);
        self.connections.wills.review_overdraft(io);
        self.connections.review_agents(&mut self.core, io);
        rest = rest.or(self.follow_requests(io));
        let is_serving = self.core.partition.is_serving();
        if is_serving {
            rest = rest
                .or(self.connections.run_due(&mut self.core, io))
                .or(self.connections.finish_late_takeovers(&mut self.core, io));
            rest = rest
                .or(self
                    .connections
                    .wills
                    .publish_late_wills(&mut self.core, io))
                .or(self.copies.store_some_copies(&mut self.core, io));
            self.core.review_leases(io);
            self.connections.lag.wake_all(&mut self.core, io);
            rest = rest
                .or(self
                    .dispatcher
                    .deliver_some(&mut self.core, &mut self.connections.lag, io))
                .or(self.core.messages.expire_some(
                    &self.core.patterns,
                    &mut self.core.sessions,
                    &mut self.core.output.failures,
                    io,
                ));
            rest = rest.or(self.spreading.sweep_some(&mut self.core, io));
        }
        // A sender must not lose the empty message that says that a retained one is gone.
        if is_serving || self.core.partition.is_receiving() {
            rest = rest.or(self.core.messages.remove_some(&self.core.partition, io));
        }
        self.core.sessions.write_notes(&mut io.log);
        self.core.output.flush(io);
        self.core.agents.flush(io);
        if self.core.sessions.ready.is_empty() || !is_serving {
            rest
        } else {
            Rest::More
        }
    }

    /// When [`SessionStore::run`] has something to do, if no event comes first.
    pub fn next_time(&self, time: Moment) -> Now {
        let always = self.core.agents.review_at.min(self.spreading.repeat_at);
        if !self.core.partition.is_serving() {
            return always;
        }
        let of_sessions = self.core.sessions.next_time();
        let of_messages = self
            .core
            .messages
            .expiries
            .next()
            .map(|date| time.when(date));
        let all = [of_sessions, of_messages];
        let due = all.into_iter().flatten().min().filter(|_| self.is_loaded());
        let next = always
            .min(self.connections.takeovers.next_time())
            .min(self.connections.lag.review_at);
        let next = next
            .min(self.core.leases.next_time())
            .min(self.connections.wills.next_time());
        due.map_or(next, |due| due.max(time.now).min(next))
    }

    /// Estimates the memory of the queues, and that of the persistent sessions.
    pub fn bytes(&self) -> (u64, u64) {
        let sessions = self.core.sessions.by_number.len() as u64 * 512
            + self.connections.subscriptions.count * 384;
        (
            self.core.messages.bytes(),
            sessions + self.connections.subscriptions.unqueued.bytes(),
        )
    }

    /// Turns the copies on, for a server with links. `site` tells its JetStream from others, and is
    /// not 0.
    pub fn join(&mut self, site: u32) {
        self.core.partition.set_site(site);
    }

    /// Takes a message of another JetStream. [`SessionStore::run`] must follow.
    pub fn take_copy(&mut self, copy: Content<'_>, io: &mut Io<'_>) {
        if !self.is_loaded() {
            return;
        }
        if !copy.subject.starts_with(PEERS.as_bytes()) {
            self.copies.take_copy(&mut self.core, copy, io);
        } else if self.core.partition.is_serving()
            && Envelope::read(copy.headers).store_id != self.core.partition.id
        {
            self.dispatcher.handovers.take_part(
                &mut self.core,
                &mut self.connections.subscriptions,
                copy.payload,
                io,
            );
        }
    }

    /// Takes a message of another store of the account. [`SessionStore::run`] must follow.
    pub fn take_from_sibling(&mut self, payload: &[u8], io: &mut Io<'_>) {
        if self.is_loaded() {
            self.spreading
                .take_from_sibling(&mut self.core, &mut self.copies, payload, io);
        }
    }

    /// The state of this name as one value, without changes.
    pub fn whole_state(&self, name: &[u8]) -> Option<Vec<u8>> {
        self.core.sessions.whole_state(name)
    }

    /// Panics if its parts contradict each other. It visits all sessions and queues.
    pub fn check_invariants(&self) {
        let Self {
            core,
            connections,
            spreading,
            // These have no rule here.
            dispatcher: _,
            copies: _,
            loading: _,
        } = self;
        core.check_invariants();
        connections.check_invariants(core);
        spreading.check_invariants(&core.partition);
    }
}
