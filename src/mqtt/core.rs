//! The state shared by all components of a session store, which keeps an account's MQTT sessions.
//! Connections reach it through an *agent* on their shard, over a flow-controlled *channel*. *Hot
//! path.*
//!
//! Invariant: a store has connections only while it is serving.

use crate::agents::Agents;
use crate::agents::leases::Leases;
use crate::call_context::Io;
use crate::failures::StoreFailure;
use crate::messages::Messages;
use crate::nats_outbox::Output;
use crate::owned_topics::Partition;
use crate::retained::Retained;
use crate::sessions::SessionKey;
use crate::sessions::table::SessionTable;
use crate::store_protocol::channel::siblings_subject;
use crate::store_protocol::records::{ConnectionEvent, Content, Sibling, to_bytes};
use trunkline_base::budget::cost;
use trunkline_base::failures::truncate_text;
use trunkline_base::keyed::KeyedHasher;
use trunkline_jetstream::patterns::Patterns;
use trunkline_log::Log;
use trunkline_protocols::protocol::mqtt::{Reason, topic};

const SIBLING_PART_BYTES_MAX: usize = 64 << 10;

#[derive(Debug)]
pub(crate) struct Core {
    pub(crate) partition: Partition,
    pub(crate) sessions: SessionTable,
    pub(crate) agents: Agents,
    pub(crate) leases: Leases,
    pub(crate) messages: Messages,
    pub(crate) retained: Retained,
    /// The patterns of the subscriptions whose messages are queued.
    pub(crate) patterns: Patterns,
    /// The shared subscriptions that matched the last stored message. Used only on a server with
    /// links.
    pub(crate) matched_groups: Vec<SessionKey>,
    pub(crate) output: Output,
}

impl Core {
    /// `created` is the stream's creation time, and `seed` is a secret.
    pub(crate) fn new(index: u8, log: &Log, created: u64, seed: u64) -> Core {
        Core {
            partition: Partition::new(index, log, created),
            sessions: SessionTable::new(seed),
            agents: Agents::new(),
            leases: Leases::new(created, KeyedHasher::with_seed(seed).hash_bytes(b"run")),
            messages: Messages::new(log, !seed),
            retained: Retained::new(seed),
            patterns: Patterns::default(),
            matched_groups: Vec::new(),
            output: Output::default(),
        }
    }

    /// Notifies the connection that owns a session, if any. `make_event` receives the connection's
    /// handle.
    #[inline]
    pub(crate) fn notify<'a>(
        &mut self,
        key: SessionKey,
        make_event: impl FnOnce(u64) -> ConnectionEvent<'a>,
    ) {
        if let Some(address) = self.sessions[key].address {
            self.agents.send(address.agent, &make_event(address.handle));
        }
    }

    #[inline]
    pub(crate) fn respond(&mut self, key: SessionKey, reason: Reason) {
        if let Some(address) = self.sessions[key].address
            && !self.leases.hold_back(key, reason)
        {
            self.agents.respond(address, reason.0);
        }
    }

    /// Whether a delivery can be sent to a session now. If its channel lacks credit, the session is
    /// woken when credit returns.
    pub(crate) fn has_credit(&mut self, key: SessionKey) -> bool {
        if let Some(address) = self.sessions[key].address
            && !self.sessions[key].is_paused
            && !self.leases.is_waiting(key)
            && let Some(agent) = self.agents.by_id.get_mut(&address.agent)
        {
            if !agent.channel.is_congested() {
                return true;
            }
            agent.awaiting_credit.insert(key);
        }
        false
    }

    /// Sends the held-back responses that can now be released.
    #[inline]
    pub(crate) fn release_responses(&mut self, io: &Io<'_>) {
        for (key, reasons) in self.leases.take_confirmed(&mut self.agents, io) {
            io.log.meter.count(cost::LOOKUP + reasons.len());
            for reason in reasons {
                self.respond(key, reason);
            }
            self.sessions.wake_with_groups(key);
        }
    }

    /// Registers a filter, so that its messages are stored in the log and queued for the session.
    pub(crate) fn add_patterns(&mut self, key: SessionKey, filter: &[u8], io: &Io<'_>) {
        for pattern in topic::patterns(filter) {
            self.patterns.insert(pattern, key);
            let is_persistent = self.sessions.is_persistent(key);
            self.leases
                .cover(&mut self.agents, pattern, is_persistent, io);
        }
    }

    pub(crate) fn remove_patterns(&mut self, key: SessionKey, filter: &[u8], io: &Io<'_>) {
        for pattern in topic::patterns(filter) {
            self.patterns.remove(pattern, key);
            let is_persistent = self.sessions.is_persistent(key);
            self.leases
                .uncover(&mut self.agents, pattern, is_persistent, io);
        }
    }

    /// Replaces the retained message of a topic. An empty payload deletes it.
    #[inline]
    pub(crate) fn retain(&mut self, content: Content<'_>, expiry: Option<u32>, io: &mut Io<'_>) {
        self.retained
            .retain(&mut self.messages, content, expiry, io);
    }

    /// Drops the oldest messages of a queue that exceeds its limit. The client of a clean session
    /// is also disconnected, like any slow consumer.
    #[inline]
    pub(crate) fn trim_queue(&mut self, key: SessionKey) {
        let max_bytes = self.sessions[key].settings.queue_bytes_max;
        while let Some(durable) = &self.sessions[key].durable
            && durable.queue_bytes > max_bytes
            && durable.queue.len() > 1
            && let Some(sequence) = self.messages.dequeue(&mut self.sessions, key)
        {
            self.messages.release(sequence);
            if self.sessions[key].settings.expiry_seconds == 0 {
                let Reason(reason) = Reason::QUOTA_EXCEEDED;
                self.notify(key, |handle| ConnectionEvent::Dismissed { handle, reason });
            }

            let id = String::from_utf8_lossy(&self.sessions[key].id);
            // The id of a shared subscription starts with a null byte.
            let id = id.trim_start_matches('\0');
            let mut failure = StoreFailure::QueueFull.to_failure(b"");
            failure.scope.client = truncate_text(id);
            self.output.failures.add(failure);
            self.output.warn(format!(
                "is dropping the oldest messages of {id:.200?}: they exceed max_session_bytes"
            ));
        }
    }

    /// Removes a session that has no connection and no subscriptions, and releases its messages.
    pub(crate) fn remove_session(&mut self, key: SessionKey, io: &mut Io<'_>) {
        let session = self.sessions.remove(key, &mut io.log);
        for sent in session.in_flight() {
            self.messages.release_delivered(sent);
        }

        if let Some(durable) = session.durable {
            let unsent = (durable.queue.len() + durable.returned.len()) as u64;
            if unsent > 0 {
                let failure = StoreFailure::SessionEnded
                    .to_failure(b"")
                    .with_count(unsent);
                self.output.failures.add(failure);
            }

            self.messages.queued -= durable.queue.len() as u64;
            self.messages.release_later(durable.queue);
            self.messages.release_later(durable.returned);
        }
    }

    /// Sends a message to another session store of the same account, in fragments.
    pub(crate) fn send_to_sibling(&mut self, index: u8, message: &Sibling<'_>, io: &Io<'_>) {
        let from = self.partition.index.into();
        let part_bytes = io.payload_max.min(SIBLING_PART_BYTES_MAX);
        let subject = siblings_subject(index);
        self.output
            .send_parts(from, &subject, &to_bytes(message), part_bytes, io);
    }

    pub(crate) fn check_invariants(&self) {
        let Self {
            partition,
            sessions,
            agents,
            messages,
            retained,
            // No invariants to check.
            leases: _,
            patterns: _,
            matched_groups: _,
            output: _,
        } = self;

        sessions.check_invariants();
        agents.check_invariants(sessions);
        messages.check_invariants(sessions);
        assert!(partition.state.count <= partition.state.target);
        assert!(retained.late.is_none(), "it is set for one request");
        let has_connections = sessions
            .iter()
            .any(|(_, session)| session.address.is_some());
        assert!(partition.is_serving() || !has_connections);
    }
}
