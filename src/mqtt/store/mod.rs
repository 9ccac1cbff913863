//! The session store, which keeps an account's MQTT sessions in a stream. This file owns its
//! components and runs them in order. Clients reach the store through agents, one per shard. *Hot
//! path.*
//!
//! Invariant: a call never leaves a change half done, so a commit batch (the changes that the
//! stream writes at once) contains the whole change or none of it.

mod recovery;
mod requests;
pub(crate) mod service;

use crate::call_context::Io;
use crate::connections::Connections;
use crate::core::Core;
use crate::delivery::Dispatcher;
use crate::federation::shared_subscriptions::PEERS;
use crate::inbound_copies::BufferedCopies;
use crate::sessions::Session;
use crate::spreading::Spreading;
use crate::store_protocol::records::{Content, PartitionState};
use crate::store_protocol::stream_schema::{is_state_name, state_number};
use recovery::Recovery;
use trunkline_base::clock::MonoTime;
use trunkline_jetstream::consumer::Moment;
use trunkline_jetstream::stream::SliceStatus;
use trunkline_log::{Log, SavedState};
use trunkline_protocols::protocol::mqtt::envelope::Envelope;

#[derive(Debug)]
pub struct SessionStore {
    core: Core,
    connections: Connections,
    dispatcher: Dispatcher,
    copies: BufferedCopies,
    spreading: Spreading,
    /// `None` once recovery is complete.
    recovery: Option<Recovery>,
}

/// Whether recovery could parse this saved state.
pub fn is_readable(saved: &SavedState) -> bool {
    Session::read(0, saved).is_some() || PartitionState::from_saved(saved).is_some()
}

impl SessionStore {
    /// `created` is the stream's creation time, and `seed` is a secret.
    pub fn new(log: &Log, created: i64, seed: u64) -> SessionStore {
        SessionStore::with_index(0, log, created, seed)
    }

    /// Creates the account's store with the given index.
    pub fn with_index(index: u8, log: &Log, created: i64, seed: u64) -> SessionStore {
        let partition_state_number = PartitionState::from_log(log).map(|_| 0);
        // Recovery reads only the sessions' states, so the partition's state is left out.
        let unread_states = log
            .states()
            .keys()
            .filter(|name| is_state_name(name) && state_number(name) != partition_state_number)
            .cloned()
            .collect();

        let core = Core::new(index, log, created.unsigned_abs(), seed);
        SessionStore {
            connections: Connections::default(),
            dispatcher: Dispatcher::default(),
            copies: BufferedCopies::default(),
            spreading: Spreading::new(&core.partition),
            recovery: Some(Recovery {
                unread_states,
                next_sequence: 0,
            }),
            core,
        }
    }

    pub fn id(&self) -> u64 {
        self.core.partition.id
    }

    /// Whether recovery is complete, so that the store accepts frames.
    pub fn is_loaded(&self) -> bool {
        self.recovery.is_none()
    }

    /// Runs one slice (a bounded amount) of the pending work.
    pub fn run(&mut self, io: &mut Io<'_>) -> SliceStatus {
        if !self.is_loaded() {
            return self.recover_slice(io);
        }

        let mut status = self
            .spreading
            .run(&mut self.core, &mut self.connections, io);
        self.connections.wills.reset_overdraft(io);
        self.connections.expire_agents(&mut self.core, io);
        status = status.or(self.process_requests(io));

        let is_serving = self.core.partition.is_serving();
        if is_serving {
            status = status.or(self.serve(io));
        }

        // A store that is transferring data to new stores defers removals, because it must keep the
        // empty messages that mark retained messages as deleted.
        if is_serving || self.core.partition.is_receiving() {
            status = status.or(self.core.messages.remove_slice(&self.core.partition, io));
        }

        self.core.sessions.write_notes(&mut io.log);
        self.core.output.flush(io);
        self.core.agents.flush(io);

        if self.core.sessions.ready.is_empty() || !is_serving {
            status
        } else {
            SliceStatus::More
        }
    }

    /// Runs one slice of each job that only a serving store does.
    #[inline]
    fn serve(&mut self, io: &mut Io<'_>) -> SliceStatus {
        let core = &mut self.core;
        let connections = &mut self.connections;
        let status = connections
            .run_timers(core, io)
            .or(connections.expire_takeovers(core, io))
            .or(connections.wills.publish_timed_out(core, io))
            .or(connections.wills.tombstones.expire_slice(io))
            .or(self.copies.store_buffered(core, io));

        // These steps wake sessions, so they precede the deliveries.
        core.release_responses(io);
        connections.lag.wake_all(core, io);

        status
            .or(self
                .dispatcher
                .deliver_slice(core, &mut connections.lag, io))
            .or(core.messages.expire_slice(
                &core.patterns,
                &mut core.sessions,
                &mut core.output.failures,
                io,
            ))
            .or(self.spreading.sweep_slice(core, io))
    }

    /// The deadline for the next [`SessionStore::run`], unless an event arrives first.
    pub fn next_deadline(&self, time: Moment) -> MonoTime {
        let base_deadline = self.core.agents.check_at.min(self.spreading.retry_at);
        if !self.core.partition.is_serving() {
            return base_deadline;
        }

        let next = base_deadline
            .min(self.connections.takeovers.next_deadline())
            .min(self.connections.lag.poll_at)
            .min(self.core.leases.next_deadline())
            .min(self.connections.wills.next_deadline());
        if !self.is_loaded() {
            return next;
        }

        let session_deadline = self.core.sessions.next_deadline();
        let next_expiry = self.core.messages.expiries.next_expiry();
        let expiry_deadline = next_expiry.map(|wall_time| time.to_monotonic(wall_time));
        let data_deadline = session_deadline.into_iter().chain(expiry_deadline).min();
        data_deadline.map_or(next, |deadline| deadline.max(time.now).min(next))
    }

    /// Estimates the memory used by the queues, and by the persistent sessions.
    pub fn memory_bytes(&self) -> (u64, u64) {
        // Estimates 512 bytes per session and 384 per subscription.
        let sessions = self.core.sessions.by_number.len() as u64 * 512
            + self.connections.subscriptions.count * 384
            + self.core.sessions.will_bytes
            + self.connections.wills.tombstones.bytes();
        (
            self.core.messages.bytes(),
            sessions + self.connections.subscriptions.unqueued.bytes(),
        )
    }

    /// Enables the exchange of message copies with other JetStreams, on a server with links. `site`
    /// is a non-zero id that distinguishes this server's JetStream from the others.
    pub fn set_site(&mut self, site: u32) {
        self.core.partition.set_site(site);
    }

    /// Handles a message from another JetStream. [`SessionStore::run`] must be called afterwards.
    pub fn handle_copy(&mut self, copy: Content<'_>, io: &mut Io<'_>) {
        if !self.is_loaded() {
            return;
        }
        if !copy.subject.starts_with(PEERS.as_bytes()) {
            self.copies.handle_copy(&mut self.core, copy, io);
        } else if self.core.partition.is_serving()
            && Envelope::read(copy.headers).store_id != self.core.partition.id
        {
            self.dispatcher.handovers.handle_fragment(
                &mut self.core,
                &mut self.connections.subscriptions,
                copy.payload,
                io,
            );
        }
    }

    /// Handles a message from another store of the account. [`SessionStore::run`] must be called
    /// afterwards.
    pub fn handle_sibling_message(&mut self, payload: &[u8], io: &mut Io<'_>) {
        if self.is_loaded() {
            self.spreading
                .handle_sibling_message(&mut self.core, &mut self.copies, payload, io);
        }
    }

    /// Returns the state called `name` as a single snapshot, without deltas.
    pub fn state_snapshot(&self, name: &[u8]) -> Option<Vec<u8>> {
        self.core.sessions.state_snapshot(name)
    }

    /// Panics if the store's components are inconsistent. Visits all sessions and queues.
    pub fn check_invariants(&self) {
        let Self {
            core,
            connections,
            spreading,
            // No invariants to check.
            dispatcher: _,
            copies: _,
            recovery: _,
        } = self;

        core.check_invariants();
        connections.check_invariants(core);
        spreading.check_invariants(&core.partition);
    }
}
