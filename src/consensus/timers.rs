//! Decides when a member ticks, campaigns and quiesces. *Control path.*
//!
//! A group *quiesces* when all of its live members have all entries: it then runs no timer. Its
//! members learn from the peer list when the leader's server goes down, and then campaign one after
//! another. `timeouts` handles members that are silent although their servers are up.
//!
//! ```text
//!                 finds a leader            all have all entries
//! seeking a leader ────────────► ticking ──────────────────────► quiescent
//!        ▲                        │   ▲                           │    │
//!        ├── the leader is silent ┘   └── a frame or a proposal ──┘    │
//!        └──────────────── the leader's server is down ────────────────┘
//! ```
//!
//! Invariant: no safety guarantee depends on a clock. Timers only decide when a member attempts
//! something.

use super::members::MemberAddress;
use super::{Group, Peer, Peers};
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::rng::Rng;

#[derive(Debug)]
pub(super) struct Timers {
    rng: Rng,
    is_quiescent: bool,
    woken_at: MonoTime,
    tick_at: MonoTime,
    /// Number of leader ticks since the last activity.
    quiet_ticks: u32,
    /// While no leader is known: the time of the next attempt, and the number of attempts so far.
    attempt_at: Option<MonoTime>,
    attempts: u32,
    ever_had_leader: bool,
    /// The last term in which this member deferred to another candidate, or 0.
    deferred_in_term: u64,
}

pub(super) const TICK: Duration = Duration::from_millis(100);
/// A leader may quiesce after this many ticks without activity.
const QUIET_TICKS: u32 = 3;
/// Delay between the campaigns of consecutive members.
const CAMPAIGN_STAGGER: Duration = Duration::from_millis(40);
/// Backoff after the first attempt. It doubles with each further attempt.
const BACKOFF_MIN: Duration = Duration::from_millis(120);
const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// How long a member delays its own campaign after it has voted.
const POST_VOTE_DELAY: Duration = Duration::from_millis(400);

impl Timers {
    pub(super) fn new(seed: u64) -> Timers {
        Timers {
            rng: Rng::from_seed(seed),
            is_quiescent: false,
            woken_at: MonoTime::ZERO,
            tick_at: MonoTime::ZERO,
            quiet_ticks: 0,
            attempt_at: None,
            attempts: 0,
            ever_had_leader: false,
            deferred_in_term: 0,
        }
    }

    pub(super) fn random(&mut self) -> u64 {
        self.rng.next_u64()
    }

    pub(super) fn postpone_campaign(&mut self, now: MonoTime) {
        self.postpone_by(POST_VOTE_DELAY, now);
    }

    /// Delays this member's campaign in favor of another member. Only the first delay in a term is
    /// long, so that a member that keeps asking but cannot win leaves gaps for the others.
    pub(super) fn yield_to_candidate(&mut self, term: u64, now: MonoTime) {
        let is_first = self.deferred_in_term != term;
        self.deferred_in_term = term;
        let delay = if is_first {
            BACKOFF_MAX
        } else {
            POST_VOTE_DELAY
        };
        self.postpone_by(delay, now);
    }

    fn postpone_by(&mut self, delay: Duration, now: MonoTime) {
        self.attempt_at = self.attempt_at.max(Some(now.after(delay)));
    }

    fn reset_attempts(&mut self) {
        self.attempt_at = None;
        self.attempts = 0;
    }
}

impl Group {
    pub fn is_quiescent(&self) -> bool {
        self.timers.is_quiescent
    }

    pub fn ever_had_leader(&self) -> bool {
        self.timers.ever_had_leader
    }

    /// Time since the member was last quiescent.
    pub fn awake_for(&self, now: MonoTime) -> Duration {
        now.since(self.timers.woken_at)
    }

    /// Records activity, and restarts the timers if the member is quiescent.
    pub fn wake(&mut self, now: MonoTime) {
        self.timers.quiet_ticks = 0;
        if std::mem::take(&mut self.timers.is_quiescent) {
            self.timers.woken_at = now;
            self.timers.tick_at = now.after(TICK);
        }
    }

    /// Handles a change in the set of live servers or of desired servers.
    pub fn handle_peers_changed(&mut self, now: MonoTime) {
        self.wake(now);
        self.timers.reset_attempts();
        self.timers.deferred_in_term = 0;
        self.node.ping();
    }

    pub(super) fn quiesce_with_leader(&mut self, leader: u64, now: MonoTime) {
        if self.node.raft.leader_id == leader && !self.is_leader() {
            self.timers.is_quiescent = true;
        } else {
            self.wake(now)
        }
    }

    /// Stops following `leader`, if this member follows it. The member may then vote for another
    /// one.
    pub(super) fn forget_leader(&mut self, leader: u64, reason: &str) {
        if self.node.raft.leader_id != leader || leader == self.node.raft.id {
            return;
        }

        if leader != raft::INVALID_ID {
            let text = format!("no longer follows its leader, because {reason}");
            self.debug_log.add(leader, text);
        }
        self.become_leaderless(self.term());
    }

    pub(super) fn handle_join_request(&mut self, peer: Peer, id: u64, now: MonoTime) {
        self.record_replica(peer, id);

        // The leader's server has lost its replica, or the leader has lost leadership.
        if self.leader() == Some(peer) {
            let leader = self.node.raft.leader_id;
            self.forget_leader(leader, "the leader's server is asking to join");
            self.wake(now);
        }
        if !self.is_leader() {
            return;
        }

        // An existing member only needs a heartbeat to find its leader.
        self.wake(now);
        if self.members().get(id).is_some() {
            self.node.ping();
        } else {
            let member_count = self.members().0.len();
            self.contacts
                .add_join_request(MemberAddress { peer, id }, member_count);
        }
    }

    /// Runs the timers that are due. `others` are the servers that may have members. `is_fit` means
    /// that this member could serve as leader. `is_busy` means that the owner has work that must
    /// keep the group from quiescing.
    pub fn run_timers(
        &mut self,
        known_peers: &Peers,
        others: &[Peer],
        is_fit: bool,
        is_busy: bool,
        now: MonoTime,
    ) {
        let leader_id = self.node.raft.leader_id;
        if self.leader().is_some_and(|peer| !known_peers.is_up(peer)) {
            self.forget_leader(leader_id, "contact with the leader was lost");
        }
        if is_busy {
            self.wake(now);
        }

        if self.leader().is_none() {
            self.wake(now);
            self.timeouts.reset_silence();
            return self.seek_leader(known_peers, others, is_fit, now);
        }

        // A leader is known.
        self.timers.reset_attempts();
        self.timers.ever_had_leader = true;
        self.close_election();
        if self.is_suspect() {
            self.catch_up_as_suspect(now);
        }

        if self.timers.is_quiescent || self.timers.tick_at > now {
            return;
        }
        self.timers.tick_at = now.after(TICK);

        if !self.is_leader() {
            self.timeouts.reset_disk_lag();
            if self.tick_follower(known_peers, now) {
                self.forget_leader(leader_id, "the leader has been silent for too long");
                self.seek_leader(known_peers, others, is_fit, now);
            }
        } else if self.timers.quiet_ticks >= QUIET_TICKS && self.can_quiesce(known_peers) {
            self.timers.is_quiescent = true;
            self.node.ping();
        } else {
            self.timers.quiet_ticks += 1;
            self.tick_leader(known_peers, now);
        }
    }

    /// Makes the next attempt to get a leader, if it is due: campaigns, waits for an open election,
    /// or asks to join.
    fn seek_leader(&mut self, known_peers: &Peers, others: &[Peer], is_fit: bool, now: MonoTime) {
        self.timeouts.reset_disk_lag();
        let awaits_election = self.update_election(known_peers);
        let has_majority = self.has_live_majority(known_peers);
        self.ballot.update_servers(has_majority, known_peers, now);

        let first_at = now.after(self.campaign_delay(known_peers));
        if *self.timers.attempt_at.get_or_insert(first_at) > now {
            return;
        }
        let attempts = self.timers.attempts;
        self.schedule_next_attempt(now);

        if awaits_election {
            let waited = attempts.checked_sub(1).map_or(Duration::ZERO, backoff);
            return self.await_election(waited, known_peers, now);
        }

        // An unfit member lets the others try first. It campaigns after three attempts, because it
        // may be the only one that can win.
        let is_ready = self.has_written_all() && self.unwritten_since().is_none();
        if self.is_voter() && has_majority && is_ready && (is_fit || attempts >= 3) {
            self.campaign();
        }

        // The group may have a leader that does not know this member, or that is quiescent.
        if !self.is_voter() || attempts > 0 {
            for &peer in others {
                if peer != self.local_peer && known_peers.is_up(peer) {
                    self.send_join_request(peer);
                }
            }
        }
    }

    /// The delay of the first attempt, which leaves time for each live voter of higher priority.
    fn campaign_delay(&self, known_peers: &Peers) -> Duration {
        let local_priority = self.election_priority_of(self.identity().member);
        let earlier = self.members().voters().filter(|voter| {
            known_peers.is_up(voter.peer) && self.election_priority_of(voter.id) < local_priority
        });
        CAMPAIGN_STAGGER * u32::try_from(earlier.count()).unwrap_or(0).min(8)
    }

    fn schedule_next_attempt(&mut self, now: MonoTime) {
        // If this member has rejected the leader (see `forks`), cap the backoff, so that its
        // attempts keep that leader from quiescing. Otherwise this member would not learn that the
        // leader is making progress.
        let mut delay = backoff(self.timers.attempts);
        if self.integrity.rejects_leader_of(self.term()) {
            delay = delay.min(backoff(2));
        }

        // Add up to 50% of random jitter.
        delay += delay / 200 * self.timers.rng.below(100);
        self.timers.attempt_at = Some(now.after(delay));
        self.timers.attempts = self.timers.attempts.saturating_add(1);
    }

    fn can_quiesce(&self, known_peers: &Peers) -> bool {
        // If this member can propose, the log is not empty, so an unknown member does not match.
        let last = self.last_index();
        let mut members = self.members().iter();
        self.can_propose()
            && self.committed() == last
            && !self.has_pending_reads()
            && members
                .all(|member| !known_peers.is_up(member.peer) || self.matched(member.id) == last)
            && self.has_live_majority(known_peers)
    }

    /// The next time at which [`Group::run_timers`] has work.
    pub fn next_deadline(&self) -> MonoTime {
        if self.leader().is_none() {
            self.timers.attempt_at.unwrap_or(MonoTime::ZERO)
        } else if self.timers.is_quiescent {
            MonoTime::NEVER
        } else {
            self.timers.tick_at
        }
    }
}

/// The minimum delay between attempt `number` and the next attempt.
fn backoff(number: u32) -> Duration {
    (BACKOFF_MIN * (1 << number.min(5))).min(BACKOFF_MAX)
}
