//! The session store tells its agents which filters have queues, and grants them leases, with which
//! they acknowledge all other messages themselves. *Per subscription.*
//!
//! Invariants
//! - A subscription with a queue is answered only when each agent has confirmed its filter, or has
//!   no lease any more. That includes the leases of an earlier run, which this one does not know.
//! - An agent gets a lease only behind the filters, and then each change until its channel ends.
//! - Nothing is delivered to a connection, and none of its later requests is answered, while such
//!   an answer waits. A subscription that awaits a barrier is kept back in the same way.

use super::Agents;
use super::barrier::Barriers;
use super::filter_cover::FilterCover;
use crate::call_context::{Io, SECOND};
use crate::owned_topics::Partition;
use crate::sessions::Key;
use crate::store_protocol::lease::LEASE;
use crate::store_protocol::records::{Briefing, QueuedFilter, Record};
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_protocols::protocol::mqtt::Reason;

/// Among several servers, a stream grants no lease while it is younger. So a session store that
/// starts in this time has no earlier leases to wait for.
const YOUNG_AGE: u64 = SECOND;
/// Other JetStreams get all copies for this long after they were last seen. Their link may return.
const PEERS_KEPT_FOR: Duration = Duration::from_secs(60);
/// An agent that is so far behind gets no further changes, and all filters with its next lease.
const BEHIND_BYTES_MAX: u64 = 16 << 20;

#[derive(Debug, Default)]
pub(crate) struct Leases {
    /// The filters of clean sessions, and those of persistent ones.
    covers: [FilterCover; 2],
    /// Counts the additions to the covers.
    version: u64,
    /// Names this run of the session store.
    pub(crate) witness: u64,
    /// When the stream was created, since the Unix epoch.
    created: u64,
    holders: BTreeMap<u64, Holder>,
    /// When the leases of an earlier run are over.
    inherited_until: Now,
    /// Until when all messages are needed for other JetStreams.
    peers_until: Option<Now>,
    pub(crate) barriers: Barriers,
    waiting: BTreeMap<Key, Waiting>,
    /// When the first lease ends for which an answer waits.
    review_at: Option<Now>,
}

/// An agent that has asked for the filters. It stays beyond its channel while its lease runs.
#[derive(Debug, Default)]
struct Holder {
    until: Now,
    confirmed: u64,
    /// The version at its last grant on this channel. It must confirm that for the next one, so an
    /// agent behind a backlog delays no answer for more than two leases.
    owed: u64,
    /// Whether it has got the filters on its present channel, and all changes since.
    is_briefed: bool,
}

/// The answers to a connection that wait until all holders have this version, and this barrier is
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

    /// Keeps an answer back if an earlier one of its connection waits. Returns whether it does.
    #[inline]
    pub(crate) fn keeps_back(&mut self, key: Key, reason: Reason) -> bool {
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

    /// The answers that need not wait any more, by connection.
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

    /// The version that all agents with a lease have. `None` while unknown agents may have one.
    fn confirmed(&self, now: Now) -> Option<u64> {
        let running = self.holders.values().filter(|it| it.until > now);
        let lowest = running.map(|it| it.confirmed).min();
        (self.inherited_until <= now).then(|| lowest.unwrap_or(self.version))
    }

    /// The start is over. Agents on other servers may still have leases of an earlier run.
    pub(crate) fn inherit(&mut self, partition: &Partition, io: &Io<'_>) {
        if partition.index == 0 && partition.has_peers() && !self.is_young(io.time.wall) {
            self.inherited_until = io.time.now.after(LEASE);
        }
    }

    /// Notes whether the session stores of other JetStreams listen for copies. Their filters are
    /// unknown, so they need all messages.
    pub(crate) fn note_peers(&mut self, agents: &mut Agents, are_listening: bool, io: &Io<'_>) {
        let now = io.time.now;
        let before = self.peers_until;
        self.peers_until = if are_listening {
            Some(now.after(PEERS_KEPT_FOR))
        } else {
            before.filter(|until| *until > now)
        };
        match (before, self.peers_until) {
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
            self.brief_holders(agents, &Briefing::Added { version, filter }, io);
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
            self.brief_holders(agents, &Briefing::Removed { filter }, io);
        }
    }

    fn brief_holders(&mut self, agents: &mut Agents, briefing: &Briefing<'_>, io: &Io<'_>) {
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

    /// Follows [`crate::records::Request::Renew`].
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
            agents.send(agent, &Briefing::Filters { version, all });
        }
        if let Some(asked_at) = asked_at {
            agents.send(agent, &Briefing::Granted { asked_at });
        }
    }

    /// Keeps the next answers to a connection back until all agents know the present filters.
    pub(crate) fn await_agents(&mut self, key: Key, io: &Io<'_>) {
        io.log.meter.count(self.holders.len());
        if self.confirmed(io.time.now) < Some(self.version) {
            self.waiting.entry(key).or_default().version = Some(self.version);
        }
    }

    /// Keeps them back until the messages that other shards have routed so far are stored.
    pub(crate) fn await_barrier(&mut self, agents: &Agents, key: Key) {
        if let Some(barrier) = self.barriers.request(agents) {
            self.waiting.entry(key).or_default().barrier = barrier;
        }
    }
}
