//! Leases for agents. An agent relays between the MQTT connections of one shard and the session
//! store. The store tells its agents which topic filters have queues, in which it keeps messages
//! for sessions. While an agent holds a lease, it acknowledges all messages that match none of
//! these filters itself. *Per subscription.*
//!
//! Invariants
//! - A subscription with a queue is acknowledged only once every agent has confirmed its filter or
//!   lost its lease. That includes leases granted by an earlier run of the store, which this run
//!   does not know.
//! - An agent receives the filters before its lease, and then every change until its channel ends.
//! - While such a response is held back, nothing is delivered to the connection, and none of its
//!   later requests is answered. A subscription that awaits a barrier is held back in the same way.

use super::Agents;
use super::barrier::Barriers;
use super::filter_cover::FilterCover;
use crate::call_context::{Io, SECOND};
use crate::owned_topics::Partition;
use crate::sessions::SessionKey;
use crate::store_protocol::lease::LEASE_DURATION;
use crate::store_protocol::records::{AgentUpdate, QueuedFilter, Record};
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_protocols::protocol::mqtt::Reason;

/// With several servers, no lease is granted while the stream is younger than this. A session store
/// that starts within this time therefore has no earlier leases to wait for.
const STREAM_AGE_MIN: u64 = SECOND;
/// How long other JetStreams keep getting all copies after they were last seen, in case their link
/// returns.
const PEER_GRACE_PERIOD: Duration = Duration::from_secs(60);
/// Backlog limit for an agent. Beyond it, the agent gets no incremental changes, and receives all
/// filters with its next lease.
const BACKLOG_BYTES_MAX: u64 = 16 << 20;

#[derive(Debug, Default)]
pub(crate) struct Leases {
    /// The covers (bounded supersets) of the filters of clean sessions (index 0) and of persistent
    /// sessions (index 1).
    covers: [FilterCover; 2],
    /// Incremented on each addition to the covers.
    version: u64,
    /// Identifies this run of the session store.
    pub(crate) run_id: u64,
    /// The stream's creation time, in nanoseconds since the Unix epoch.
    created: u64,
    holders: BTreeMap<u64, LeaseHolder>,
    /// When the leases of an earlier run will have expired.
    inherited_until: MonoTime,
    /// Until when other JetStreams need all messages.
    peers_until: Option<MonoTime>,
    pub(crate) barriers: Barriers,
    held: BTreeMap<SessionKey, HeldResponses>,
    /// The earliest expiry of a lease that a held-back response waits for.
    check_at: Option<MonoTime>,
}

/// An agent that has requested the filters. The entry outlives its channel until the lease expires.
#[derive(Debug, Default)]
struct LeaseHolder {
    expires_at: MonoTime,
    confirmed_version: u64,
    /// The version at the last grant on this channel. The agent must confirm it to get the next
    /// grant, so a backlogged agent delays a response by at most two lease durations.
    required_version: u64,
    /// Whether the agent has received the filters on its current channel, and all changes since.
    has_filters: bool,
}

/// A connection's responses, held back until all holders have confirmed `version` and `barrier` is
/// passed.
#[derive(Debug, Default)]
struct HeldResponses {
    version: Option<u64>,
    barrier: u64,
    reasons: Vec<Reason>,
}

impl Leases {
    pub(crate) fn new(created: u64, run_id: u64) -> Leases {
        Leases {
            created,
            run_id,
            ..Leases::default()
        }
    }

    pub(crate) fn next_deadline(&self) -> MonoTime {
        self.check_at.unwrap_or(MonoTime::NEVER)
    }

    /// Holds a response back if an earlier one for the same connection is held. Returns whether it
    /// did.
    #[inline]
    pub(crate) fn hold_back(&mut self, key: SessionKey, reason: Reason) -> bool {
        let Some(held) = self.held.get_mut(&key) else {
            return false;
        };
        held.reasons.push(reason);
        true
    }

    #[inline]
    pub(crate) fn is_waiting(&self, key: SessionKey) -> bool {
        self.held.contains_key(&key)
    }

    pub(crate) fn forget_connection(&mut self, key: SessionKey) {
        self.held.remove(&key);
    }

    pub(crate) fn forget_channel(&mut self, agent: u64) {
        self.barriers.remove_agent(agent);
        if let Some(holder) = self.holders.get_mut(&agent) {
            holder.has_filters = false;
            holder.required_version = 0;
        }
    }

    pub(crate) fn remove_expired(&mut self, now: MonoTime) {
        self.holders
            .retain(|_, holder| holder.has_filters || holder.expires_at > now);
    }

    /// Takes the responses that can now be sent, grouped by connection.
    #[inline]
    pub(crate) fn take_confirmed(
        &mut self,
        agents: &mut Agents,
        io: &Io<'_>,
    ) -> Vec<(SessionKey, Vec<Reason>)> {
        let now = io.time.now;
        let mut due = Vec::new();
        self.check_at = None;
        if self.held.is_empty() {
            return due;
        }

        io.log.meter.count(self.holders.len() + self.held.len());
        let confirmed = self.confirmed_version(now);
        let passed = self.barriers.advance(agents);
        self.held.retain(|key, waiting| {
            let is_due = waiting.version <= confirmed && waiting.barrier <= passed;
            if is_due {
                due.push((*key, std::mem::take(&mut waiting.reasons)));
            }
            !is_due
        });

        if !self.held.is_empty() {
            let expiries = self.holders.values().map(|holder| holder.expires_at);
            self.check_at = expiries
                .chain([self.inherited_until])
                .filter(|at| *at > now)
                .min();
        }
        due
    }

    fn is_young(&self, wall: u64) -> bool {
        wall.saturating_sub(self.created) < STREAM_AGE_MIN
    }

    /// The version that all lease holders have confirmed. `None` while unknown agents may hold a
    /// lease.
    fn confirmed_version(&self, now: MonoTime) -> Option<u64> {
        let active = self
            .holders
            .values()
            .filter(|holder| holder.expires_at > now);
        let lowest = active.map(|holder| holder.confirmed_version).min();
        (self.inherited_until <= now).then(|| lowest.unwrap_or(self.version))
    }

    /// Called after startup, when agents on other servers may still hold leases from an earlier
    /// run.
    pub(crate) fn inherit(&mut self, partition: &Partition, io: &Io<'_>) {
        if partition.index == 0 && partition.has_peers() && !self.is_young(io.time.wall) {
            self.inherited_until = io.time.now.after(LEASE_DURATION);
        }
    }

    /// Records whether the session stores of other JetStreams are subscribed to copies. Their
    /// filters are unknown, so they need all messages.
    pub(crate) fn update_other_jetstreams(
        &mut self,
        agents: &mut Agents,
        are_listening: bool,
        io: &Io<'_>,
    ) {
        let now = io.time.now;
        let previous = self.peers_until;
        self.peers_until = if are_listening {
            Some(now.after(PEER_GRACE_PERIOD))
        } else {
            previous.filter(|until| *until > now)
        };

        match (previous, self.peers_until) {
            // `false` adds the pattern to the cover for clean sessions.
            (None, Some(_)) => self.cover(agents, b">", false, io),
            (Some(_), None) => self.uncover(agents, b">", false, io),
            _ => {}
        }
    }

    pub(crate) fn cover(
        &mut self,
        agents: &mut Agents,
        pattern: &[u8],
        is_persistent: bool,
        io: &Io<'_>,
    ) {
        if let Some(added) = self.covers[usize::from(is_persistent)].add(pattern) {
            self.version += 1;
            let version = self.version;
            let filter = QueuedFilter::new(&added, is_persistent);
            self.broadcast_update(agents, &AgentUpdate::Added { version, filter }, io);
        }
    }

    pub(crate) fn uncover(
        &mut self,
        agents: &mut Agents,
        pattern: &[u8],
        is_persistent: bool,
        io: &Io<'_>,
    ) {
        for pattern in &self.covers[usize::from(is_persistent)].remove(pattern) {
            let filter = QueuedFilter::new(pattern, is_persistent);
            self.broadcast_update(agents, &AgentUpdate::Removed { filter }, io);
        }
    }

    fn broadcast_update(&mut self, agents: &mut Agents, update: &AgentUpdate<'_>, io: &Io<'_>) {
        let holders = self.holders.iter_mut();
        for (agent, holder) in holders.filter(|(_, holder)| holder.has_filters) {
            io.log.meter.count(cost::OPERATION);
            holder.has_filters = agents.by_id[agent].unconfirmed_bytes() <= BACKLOG_BYTES_MAX;
            if holder.has_filters {
                agents.send(*agent, update);
            }
        }
    }

    /// Handles [`crate::records::Request::Renew`].
    pub(crate) fn renew(
        &mut self,
        agents: &mut Agents,
        partition: &Partition,
        agent: u64,
        version: u64,
        requested_at: Option<u64>,
        io: &Io<'_>,
    ) {
        let is_too_early = partition.has_peers() && self.is_young(io.time.wall);
        let holder = self.holders.entry(agent).or_default();
        holder.confirmed_version = holder.confirmed_version.max(version);

        if agents.by_id[&agent].unconfirmed_bytes() > BACKLOG_BYTES_MAX {
            return;
        }

        let is_granted =
            requested_at.is_some() && !is_too_early && version >= holder.required_version;
        if is_granted {
            holder.expires_at = io.time.now.after(LEASE_DURATION);
            holder.required_version = self.version;
        }

        // The agent must receive the filters before its lease.
        if !holder.has_filters {
            holder.has_filters = true;
            let mut all = Vec::new();
            for (cover, is_persistent) in self.covers.iter().zip([false, true]) {
                for pattern in cover.patterns() {
                    QueuedFilter::new(pattern, is_persistent).write(&mut all);
                }
            }
            io.log.meter.count(all.len() / 4);
            let version = self.version;
            let all = &all[..];
            agents.send(agent, &AgentUpdate::Filters { version, all });
        }

        if is_granted && let Some(requested_at) = requested_at {
            agents.send(agent, &AgentUpdate::Granted { requested_at });
        }
    }

    /// Holds back a connection's next responses until all agents know the current filters.
    pub(crate) fn await_agents(&mut self, key: SessionKey, io: &Io<'_>) {
        io.log.meter.count(self.holders.len());
        if self.confirmed_version(io.time.now) < Some(self.version) {
            self.held.entry(key).or_default().version = Some(self.version);
        }
    }

    /// Holds back a connection's next responses until the messages that other shards have routed so
    /// far are stored.
    pub(crate) fn await_barrier(&mut self, agents: &Agents, key: SessionKey) {
        if let Some(barrier) = self.barriers.request(agents) {
            self.held.entry(key).or_default().barrier = barrier;
        }
    }
}
