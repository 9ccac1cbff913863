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
use crate::sessions::Key;
use crate::store_protocol::lease::LEASE;
use crate::store_protocol::records::{AgentUpdate, QueuedFilter, Record};
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_protocols::protocol::mqtt::Reason;

/// With several servers, no lease is granted while the stream is younger than this. A session store
/// that starts within this time therefore has no earlier leases to wait for.
const YOUNG_AGE: u64 = SECOND;
/// How long other JetStreams keep getting all copies after they were last seen, in case their link
/// returns.
const PEERS_KEPT_FOR: Duration = Duration::from_secs(60);
/// Backlog limit for an agent. Beyond it, the agent gets no incremental changes, and receives all
/// filters with its next lease.
const BEHIND_BYTES_MAX: u64 = 16 << 20;

#[derive(Debug, Default)]
pub(crate) struct Leases {
    /// The covers (bounded supersets) of the filters of clean sessions (index 0) and of persistent
    /// sessions (index 1).
    covers: [FilterCover; 2],
    /// Incremented on each addition to the covers.
    version: u64,
    /// Identifies this run of the session store.
    pub(crate) witness: u64,
    /// The stream's creation time, in nanoseconds since the Unix epoch.
    created: u64,
    holders: BTreeMap<u64, Holder>,
    /// When the leases of an earlier run will have expired.
    inherited_until: Now,
    /// Until when other JetStreams need all messages.
    peers_until: Option<Now>,
    pub(crate) barriers: Barriers,
    waiting: BTreeMap<Key, Waiting>,
    /// The earliest expiry of a lease that a held-back response waits for.
    review_at: Option<Now>,
}

/// An agent that has requested the filters. The entry outlives its channel until the lease expires.
#[derive(Debug, Default)]
struct Holder {
    until: Now,
    confirmed: u64,
    /// The version at the last grant on this channel. The agent must confirm it to get the next
    /// grant, so a backlogged agent delays a response by at most two lease durations.
    owed: u64,
    /// Whether the agent has received the filters on its current channel, and all changes since.
    is_briefed: bool,
}

/// A connection's responses, held back until all holders have confirmed `version` and `barrier` is
/// passed.
#[derive(Debug, Default)]
struct Waiting {
    version: Option<u64>,
    barrier: u64,
    reasons: Vec<Reason>,
}

impl Leases {
    pub(crate) fn new(created: u64, witness: u64) -> Leases {
        Leases {
            created,
            witness,
            ..Leases::default()
        }
    }

    pub(crate) fn next_time(&self) -> Now {
        self.review_at.unwrap_or(Now::NEVER)
    }

    /// Holds a response back if an earlier one for the same connection is held. Returns whether it
    /// did.
    #[inline]
    pub(crate) fn hold_back(&mut self, key: Key, reason: Reason) -> bool {
        let waiting = self.waiting.get_mut(&key);
        waiting.map(|it| it.reasons.push(reason)).is_some()
    }

    #[inline]
    pub(crate) fn is_waiting(&self, key: Key) -> bool {
        self.waiting.contains_key(&key)
    }

    pub(crate) fn forget_connection(&mut self, key: Key) {
        self.waiting.remove(&key);
    }

    pub(crate) fn forget_channel(&mut self, agent: u64) {
        self.barriers.forget_channel(agent);
        if let Some(holder) = self.holders.get_mut(&agent) {
            holder.is_briefed = false;
            holder.owed = 0;
        }
    }

    pub(crate) fn forget_ended(&mut self, now: Now) {
        self.holders.retain(|_, it| it.is_briefed || it.until > now);
    }

    /// Takes the responses that can now be sent, grouped by connection.
    #[inline]
    pub(crate) fn take_confirmed(
        &mut self,
        agents: &mut Agents,
        io: &Io<'_>,
    ) -> Vec<(Key, Vec<Reason>)> {
        let now = io.time.now;
        let mut due = Vec::new();
        self.review_at = None;
        if self.waiting.is_empty() {
            return due;
        }
        io.log.meter.count(self.holders.len() + self.waiting.len());
        let confirmed = self.confirmed(now);
        let passed = self.barriers.advance(agents);
        self.waiting.retain(|key, waiting| {
            let is_due = waiting.version <= confirmed && waiting.barrier <= passed;
            due.extend(is_due.then(|| (*key, std::mem::take(&mut waiting.reasons))));
            !is_due
        });
        if !self.waiting.is_empty() {
            let ends = self.holders.values().map(|it| it.until);
            self.review_at = ends
                .chain([self.inherited_until])
                .filter(|at| *at > now)
                .min();
        }
        due
    }

    fn is_young(&self, wall: u64) -> bool {
        wall.saturating_sub(self.created) < YOUNG_AGE
    }

    /// The version that all lease holders have confirmed. `None` while unknown agents may hold a
    /// lease.
    fn confirmed(&self, now: Now) -> Option<u64> {
        let running = self.holders.values().filter(|it| it.until > now);
        let lowest = running.map(|it| it.confirmed).min();
        (self.inherited_until <= now).then(|| lowest.unwrap_or(self.version))
    }

    /// Called after startup, when agents on other servers may still hold leases from an earlier
    /// run.
    pub(crate) fn inherit(&mut self, partition: &Partition, io: &Io<'_>) {
        if partition.index == 0 && partition.has_peers() && !self.is_young(io.time.wall) {
            self.inherited_until = io.time.now.after(LEASE);
        }
    }

    /// Records whether the session stores of other JetStreams are subscribed to copies. Their
    /// filters are unknown, so they need all messages.
    pub(crate) fn note_peers(&mut self, agents: &mut Agents, are_listening: bool, io: &Io<'_>) {
        let now = io.time.now;
        let before = self.peers_until;
        self.peers_until = if are_listening {
            Some(now.after(PEERS_KEPT_FOR))
        } else {
            before.filter(|until| *until > now)
        };
        match (before, self.peers_until) {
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
        is_lasting: bool,
        io: &Io<'_>,
    ) {
        if let Some(added) = self.covers[usize::from(is_lasting)].add(pattern) {
            self.version += 1;
            let version = self.version;
            let pattern = &added[..];
            let filter = QueuedFilter {
                pattern,
                is_lasting,
            };
            self.brief_holders(agents, &AgentUpdate::Added { version, filter }, io);
        }
    }

    pub(crate) fn uncover(
        &mut self,
        agents: &mut Agents,
        pattern: &[u8],
        is_lasting: bool,
        io: &Io<'_>,
    ) {
        for pattern in &self.covers[usize::from(is_lasting)].remove(pattern) {
            let filter = QueuedFilter {
                pattern,
                is_lasting,
            };
            self.brief_holders(agents, &AgentUpdate::Removed { filter }, io);
        }
    }

    fn brief_holders(&mut self, agents: &mut Agents, briefing: &AgentUpdate<'_>, io: &Io<'_>) {
        let mut holders = std::mem::take(&mut self.holders);
        for (agent, holder) in holders.iter_mut().filter(|(_, it)| it.is_briefed) {
            io.log.meter.count(price::OPERATION);
            holder.is_briefed = agents.by_id[agent].untaken_bytes() <= BEHIND_BYTES_MAX;
            if holder.is_briefed {
                agents.send(*agent, briefing);
            }
        }
        self.holders = holders;
    }

    /// Handles [`crate::records::Request::Renew`].
    pub(crate) fn renew(
        &mut self,
        agents: &mut Agents,
        partition: &Partition,
        agent: u64,
        version: u64,
        asked_at: Option<u64>,
        io: &Io<'_>,
    ) {
        let is_too_early = partition.has_peers() && self.is_young(io.time.wall);
        let holder = self.holders.entry(agent).or_default();
        holder.confirmed = holder.confirmed.max(version);
        if agents.by_id[&agent].untaken_bytes() > BEHIND_BYTES_MAX {
            return;
        }
        let asked_at = asked_at.filter(|_| !is_too_early && version >= holder.owed);
        if asked_at.is_some() {
            holder.until = io.time.now.after(LEASE);
            holder.owed = self.version;
        }
        if !std::mem::replace(&mut holder.is_briefed, true) {
            let mut all = Vec::new();
            for (cover, is_lasting) in self.covers.iter().zip([false, true]) {
                for pattern in cover.patterns() {
                    QueuedFilter {
                        pattern,
                        is_lasting,
                    }
                    .write(&mut all);
                }
            }
            io.log.meter.count(all.len() / 4);
            let version = self.version;
            let all = &all[..];
            agents.send(agent, &AgentUpdate::Filters { version, all });
        }
        if let Some(asked_at) = asked_at {
            agents.send(agent, &AgentUpdate::Granted { asked_at });
        }
    }

    /// Holds back a connection's next responses until all agents know the current filters.
    pub(crate) fn await_agents(&mut self, key: Key, io: &Io<'_>) {
        io.log.meter.count(self.holders.len());
        if self.confirmed(io.time.now) < Some(self.version) {
            self.waiting.entry(key).or_default().version = Some(self.version);
        }
    }

    /// Holds back a connection's next responses until the messages that other shards have routed so
    /// far are stored.
    pub(crate) fn await_barrier(&mut self, agents: &Agents, key: Key) {
        if let Some(barrier) = self.barriers.request(agents) {
            self.waiting.entry(key).or_default().barrier = barrier;
        }
    }
}
