//! How long the members of a group bear with each other's silence. *Control path.*
//!
//! The failure detector decides whether a server is gone. While it has a server up, a member there
//! may still be lost: its shard hangs, or its frames are dropped. So silence counts too, but only
//! up to [`Peers::patience`], and in full only while the beats of that server come on time. While
//! they are late, the frames are held up as well, and no election would help. A leader is as
//! patient while the links to a majority carry a backlog.
//!
//! Invariant: silence is counted in ticks that have run, so a pause of this server adds none.

use super::raft_node::ELECTION_TICKS;
use super::timers::TICK;
use super::{Group, Member, Peers, majority};
use std::time::Duration;
use trunkline_base::clock::Now;

/// How much of its patience a member has used up.
#[derive(Debug, Default)]
pub(super) struct Patience {
    /// A follower waits for its leader, and a leader for a majority.
    waited: WaitTime,
    disk_lag: DiskLag,
}

impl Patience {
    pub(super) fn forget_silence(&mut self) {
        self.waited = WaitTime::default();
    }

    pub(super) fn forget_disk_lag(&mut self) {
        self.disk_lag = DiskLag::default();
    }
}

/// The time that a member has waited in vain.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct WaitTime {
    millis: u32,
}

/// How far a leader's disk is behind that of another voter.
#[derive(Clone, Copy, Debug, Default)]
struct DiskLag {
    /// The other voter has written the entries up to here.
    index: u64,
    /// The time for which the leader has not written them.
    behind: WaitTime,
}

/// Time counts so many times less while the awaited server is known to be slow.
const SLOW_DIVISOR: u32 = 8;
/// A follower asks a silent leader for a heartbeat this often.
const ASK_EVERY_MILLIS: u32 = 1000;

impl WaitTime {
    pub(super) fn add(&mut self, time: Duration, is_slow: bool) {
        let time = if is_slow { time / SLOW_DIVISOR } else { time };
        let millis = u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
        self.millis = self.millis.saturating_add(millis);
    }

    pub(super) fn is_over(self, known_peers: &Peers) -> bool {
        Duration::from_millis(self.millis.into()) >= known_peers.patience()
    }
}

impl Group {
    /// One tick of a follower. Returns whether it gives up its leader.
    pub(super) fn tick_follower(&mut self, known_peers: &Peers, now: Now) -> bool {
        // The library sets this to 0 with each frame of the leader. While it is low, the member
        // votes for no other one.
        if std::mem::replace(&mut self.node.raft.election_elapsed, 1) == 0 {
            self.patience.waited = WaitTime::default();
        }
        let Some(leader) = self.leader() else {
            return true;
        };
        let before = self.patience.waited.millis / ASK_EVERY_MILLIS;
        let is_late = known_peers.is_late(leader, now);
        self.patience.waited.add(TICK, is_late);
        // The leader may quiesce, while something has woken only this member.
        if self.patience.waited.millis / ASK_EVERY_MILLIS > before {
            self.ask_to_join(leader);
        }
        self.patience.waited.is_over(known_peers)
    }

    /// One tick of a leader. At each [`ELECTION_TICKS`], the library lets it step down unless a
    /// majority has answered. That check is left out while there is reason to wait.
    pub(super) fn tick_leader(&mut self, known_peers: &Peers, now: Now) {
        self.track_disk_lag(known_peers, now);
        let is_due = self.node.raft.election_elapsed + 1 >= ELECTION_TICKS;
        let waits = is_due && self.waits_for_majority(known_peers, now);
        self.node.raft.check_quorum = !waits;
        self.node.tick();
        self.node.raft.check_quorum = true;
        if is_due {
            self.repeat_commit(known_peers, now);
        }
    }

    /// A member that has restarted learns the commit index from an append, or when the group
    /// quiesces. A heartbeat does not name it. So a group that a member keeps from quiescing
    /// repeats it.
    fn repeat_commit(&mut self, known_peers: &Peers, now: Now) {
        let last = self.last().0;
        let others = self.members().0.iter();
        let up = others.filter(|it| it.peer != self.me && known_peers.is_up(it.peer));
        let has_all = |id: &u64| self.progress(*id, now).matched == last;
        let (current, behind): (Vec<u64>, Vec<u64>) = up.map(|it| it.id).partition(has_all);
        if self.is_leader() && !behind.is_empty() {
            for id in current {
                self.node.raft.send_append(id);
            }
        }
    }

    fn waits_for_majority(&mut self, known_peers: &Peers, now: Now) -> bool {
        let raft = &self.node.raft;
        let has_answered = |voter: &Member| {
            voter.id == raft.id || raft.prs().get(voter.id).is_some_and(|it| it.recent_active)
        };
        if self.is_majority(has_answered) {
            self.patience.waited = WaitTime::default();
            return false;
        }
        let is_held_up = |peer| known_peers.is_up(peer) && known_peers.is_slow(peer, now);
        let period = TICK * u32::try_from(ELECTION_TICKS).expect("it is small");
        let began_at = Now::from_duration(now.since(Now::ZERO).saturating_sub(period));
        // Heartbeats cannot pass the bytes that are in flight, and a link may narrow under those.
        let is_slow = self.is_majority(|voter| has_answered(voter) || is_held_up(voter.peer))
            || self.has_moved_since(began_at, known_peers, now);
        self.patience.waited.add(period, is_slow);
        self.is_majority(|voter| known_peers.is_up(voter.peer))
            && !self.patience.waited.is_over(known_peers)
    }

    pub(super) fn is_majority(&self, counts: impl Fn(&Member) -> bool) -> bool {
        let voters = || self.members().voters();
        voters().filter(|voter| counts(voter)).count() >= majority(voters().count())
    }

    fn track_disk_lag(&mut self, known_peers: &Peers, now: Now) {
        if self.node.raft.raft_log.persisted < self.patience.disk_lag.index {
            return self.patience.disk_lag.behind.add(TICK, false);
        }
        self.patience.disk_lag = DiskLag {
            index: self.written_elsewhere(known_peers, now),
            behind: WaitTime::default(),
        };
    }

    /// The last entry on the disk of another voter that could lead at once.
    fn written_elsewhere(&self, known_peers: &Peers, now: Now) -> u64 {
        let able = self.members().voters().filter(|voter| {
            voter.peer != self.me
                && known_peers.can_lead(voter.peer)
                && !known_peers.is_slow(voter.peer, now)
        });
        let written = able.map(|voter| self.progress(voter.id, now).matched);
        written.max().unwrap_or(0)
    }

    /// Whether it leads, and has for long failed to write entries that another voter has written.
    /// [`Group::successor`] then finds such a voter.
    #[inline]
    pub fn has_slower_disk(&self, known_peers: &Peers, now: Now) -> bool {
        let DiskLag { index, behind } = self.patience.disk_lag;
        self.node.raft.raft_log.persisted < index
            && self.is_leader()
            && behind.is_over(known_peers)
            && self.written_elsewhere(known_peers, now) >= index
    }
}

#[cfg(test)]
mod tests;
