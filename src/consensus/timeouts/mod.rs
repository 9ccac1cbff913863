//! How long the members of a group tolerate each other's silence. *Control path.*
//!
//! The failure detector decides whether a server is down. A member on a live server can still be
//! unreachable, if its shard hangs or its frames are dropped. So silence also causes a timeout,
//! after [`Peers::stall_timeout`]. Silence counts at the full rate only while that server's
//! heartbeats arrive on time. While they are late, Raft frames are delayed as well, and an election
//! would not help. A leader is equally tolerant while the links to a majority are working through a
//! backlog.
//!
//! A leader with a slow disk keeps committing through its followers' disks. It transfers leadership
//! once its disk has lagged behind another voter's for the same timeout, so it stays if all disks
//! are slow.
//!
//! Invariant: silence is measured in ticks that actually ran, so a pause of this server adds none.

use super::raft_node::ELECTION_TICKS;
use super::timers::TICK;
use super::{Group, Member, Peers, majority};
use std::time::Duration;
use trunkline_base::clock::MonoTime;

/// How much of its timeouts a member has used up.
#[derive(Debug, Default)]
pub(super) struct TimeoutState {
    /// How long a follower has waited for its leader, or a leader for a majority.
    waited: WaitTime,
    disk_lag: DiskLag,
}

impl TimeoutState {
    pub(super) fn reset_silence(&mut self) {
        self.waited = WaitTime::default();
    }

    pub(super) fn reset_disk_lag(&mut self) {
        self.disk_lag = DiskLag::default();
    }
}

/// Accumulated time without a response.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct WaitTime {
    millis: u32,
}

/// How far a leader's disk lags behind another voter's.
#[derive(Clone, Copy, Debug, Default)]
struct DiskLag {
    /// The other voter has written the entries up to this index.
    index: u64,
    /// How long the leader has failed to write those entries.
    lagging_for: WaitTime,
}

/// Waiting time is divided by this while the awaited server is known to be slow.
const SLOW_DIVISOR: u32 = 8;
/// Interval at which a follower asks a silent leader for a heartbeat.
const PROBE_INTERVAL_MILLIS: u32 = 1000;

impl WaitTime {
    pub(super) fn add(&mut self, elapsed: Duration, is_slow: bool) {
        let elapsed = if is_slow {
            elapsed / SLOW_DIVISOR
        } else {
            elapsed
        };
        let millis = u32::try_from(elapsed.as_millis()).unwrap_or(u32::MAX);
        self.millis = self.millis.saturating_add(millis);
    }

    pub(super) fn has_expired(self, known_peers: &Peers) -> bool {
        Duration::from_millis(self.millis.into()) >= known_peers.stall_timeout()
    }
}

impl Group {
    /// Runs one tick of a follower. Returns whether it gives up on its leader.
    pub(super) fn tick_follower(&mut self, known_peers: &Peers, now: MonoTime) -> bool {
        // raft-rs resets `election_elapsed` to 0 on every frame from the leader, so 0 means that a
        // frame has arrived since the last tick. Keeping the value low also stops the member from
        // voting for another candidate.
        if std::mem::replace(&mut self.node.raft.election_elapsed, 1) == 0 {
            self.timeouts.reset_silence();
        }
        let Some(leader) = self.leader() else {
            return true;
        };

        let previous_probes = self.timeouts.waited.millis / PROBE_INTERVAL_MILLIS;
        let is_late = known_peers.is_late(leader, now);
        self.timeouts.waited.add(TICK, is_late);

        // The leader may be quiescent (idle, and sending no heartbeats), while something has woken
        // only this member. A join request makes the leader send a heartbeat.
        if self.timeouts.waited.millis / PROBE_INTERVAL_MILLIS > previous_probes {
            self.send_join_request(leader);
        }
        self.timeouts.waited.has_expired(known_peers)
    }

    /// Runs one tick of a leader. Every [`ELECTION_TICKS`], raft-rs makes the leader step down
    /// unless a majority has responded. That check is skipped while there is a reason to wait.
    pub(super) fn tick_leader(&mut self, known_peers: &Peers, now: MonoTime) {
        self.track_disk_lag(known_peers, now);

        let is_due = self.node.raft.election_elapsed + 1 >= ELECTION_TICKS;
        let keep_waiting = is_due && self.waits_for_majority(known_peers, now);
        self.node.raft.check_quorum = !keep_waiting;
        self.node.tick();
        self.node.raft.check_quorum = true;

        if is_due {
            self.resend_commit(known_peers, now);
        }
    }

    /// A restarted member learns the commit index from an append or when the group quiesces, but
    /// not from a heartbeat. So if a lagging member keeps the group from quiescing, the leader
    /// resends the commit index.
    fn resend_commit(&mut self, known_peers: &Peers, now: MonoTime) {
        let (up_to_date, lagging): (Vec<Member>, Vec<Member>) = self
            .members()
            .iter()
            .filter(|member| member.peer != self.local_peer && known_peers.is_up(member.peer))
            .partition(|member| self.progress(member.id, now).matched == self.last_index());

        if self.is_leader() && !lagging.is_empty() {
            for member in up_to_date {
                self.node.raft.send_append(member.id);
            }
        }
    }

    /// Whether a leader should stay although no majority has responded since the last check.
    fn waits_for_majority(&mut self, known_peers: &Peers, now: MonoTime) -> bool {
        let raft = &self.node.raft;
        let has_responded = |voter: &Member| {
            let progress = raft.prs().get(voter.id);
            voter.id == raft.id || progress.is_some_and(|progress| progress.recent_active)
        };
        if self.is_majority(has_responded) {
            self.timeouts.reset_silence();
            return false;
        }

        let period = TICK * u32::try_from(ELECTION_TICKS).expect("ELECTION_TICKS fits in a u32");
        let period_start =
            MonoTime::from_duration(now.since(MonoTime::ZERO).saturating_sub(period));
        // Heartbeats cannot overtake the bytes in flight, and a link may slow down while those are
        // in flight.
        let is_slow = self.is_majority(|voter| {
            has_responded(voter) || known_peers.is_up_but_slow(voter.peer, now)
        }) || self.has_progressed_since(period_start, known_peers, now);
        self.timeouts.waited.add(period, is_slow);

        self.has_live_majority(known_peers) && !self.timeouts.waited.has_expired(known_peers)
    }

    /// Whether a majority of the voters are on servers that are up.
    pub(super) fn has_live_majority(&self, known_peers: &Peers) -> bool {
        self.is_majority(|voter| known_peers.is_up(voter.peer))
    }

    pub(super) fn is_majority(&self, predicate: impl Fn(&Member) -> bool) -> bool {
        let voters = || self.members().voters();
        voters().filter(|voter| predicate(voter)).count() >= majority(voters().count())
    }

    fn track_disk_lag(&mut self, known_peers: &Peers, now: MonoTime) {
        if self.node.raft.raft_log.persisted < self.timeouts.disk_lag.index {
            return self.timeouts.disk_lag.lagging_for.add(TICK, false);
        }
        self.timeouts.disk_lag = DiskLag {
            index: self.written_elsewhere(known_peers, now),
            lagging_for: WaitTime::default(),
        };
    }

    /// The highest index written by another voter that could take over immediately.
    fn written_elsewhere(&self, known_peers: &Peers, now: MonoTime) -> u64 {
        let eligible = self.members().voters().filter(|voter| {
            voter.peer != self.local_peer
                && known_peers.can_lead(voter.peer)
                && !known_peers.is_slow(voter.peer, now)
        });
        let written = eligible.map(|voter| self.progress(voter.id, now).matched);
        written.max().unwrap_or(0)
    }

    /// Whether this member is leader, and has long failed to write entries that another voter has
    /// written. [`Group::successor`] then finds such a voter.
    #[inline]
    pub fn has_slower_disk(&self, known_peers: &Peers, now: MonoTime) -> bool {
        let DiskLag { index, lagging_for } = self.timeouts.disk_lag;
        self.node.raft.raft_log.persisted < index
            && self.is_leader()
            && lagging_for.has_expired(known_peers)
            && self.written_elsewhere(known_peers, now) >= index
    }
}

#[cfg(test)]
mod tests;
