//! Prevents the members of a group from disrupting each other's elections. *Control path.*
//!
//! - The previous leader campaigns first, and the others follow in order of id.
//! - A member that grants a pre-vote to one of higher priority delays its own campaign.
//! - Members wait for an election that can still be won, even if disks and threads are slow. The
//!   candidate repeats its request in the same term, and its voters neither start nor support
//!   another election.
//!
//! Invariant: no member waits for one election longer than the limits in the `timeouts` module.

use super::timeouts::WaitTime;
use super::{Group, Peers, majority};
use raft::StateRole;
use raft::eraftpb::{Message, MessageType};
use std::time::Duration;
use trunkline_base::clock::MonoTime;

/// The election in which this member has voted since it started, for itself or for another member.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Election {
    term: u64,
    waited: WaitTime,
    /// Whether the election could still be won when the timers last ran.
    is_open: bool,
}

impl Group {
    /// The election priority of a member. Lower values campaign earlier.
    pub(super) fn election_priority_of(&self, id: u64) -> (bool, u64) {
        // The member that this one last voted for, usually the previous leader, yields `false` and
        // sorts first.
        (id != self.node.raft.vote, id)
    }

    /// Starts tracking an election after raft-rs has received or sent a vote request.
    pub(super) fn record_vote(&mut self, candidate: u64) {
        let raft = &self.node.raft;
        if raft.vote == candidate && self.election.term != raft.term {
            self.election = Election {
                term: raft.term,
                waited: WaitTime::default(),
                is_open: true,
            };
        }
    }

    /// Ends the election, because a leader is known.
    pub(super) fn close_election(&mut self) {
        self.election = Default::default();
        self.ballot = Default::default();
    }

    /// Re-evaluates and returns whether the election in which this member voted can still be won.
    pub(super) fn update_election(&mut self, known_peers: &Peers) -> bool {
        if self.node.raft.state == StateRole::Candidate {
            self.record_vote(self.identity().member);
        }

        self.election.is_open = self.election.is_open
            && self.election.term == self.term()
            && !self.election.waited.has_expired(known_peers)
            && self.can_election_be_won(known_peers);
        self.election.is_open
    }

    fn can_election_be_won(&self, known_peers: &Peers) -> bool {
        // A voter only knows whether its candidate is up.
        let raft = &self.node.raft;
        if raft.state != StateRole::Candidate {
            let candidate = self.voted_for();
            return raft.vote != raft.id && candidate.is_some_and(|peer| known_peers.is_up(peer));
        }

        let voters = self.members().voters();
        let live = voters.clone().filter(|voter| known_peers.is_up(voter.peer));
        let (_, rejections, _) = raft.prs().tally_votes();
        live.count() >= majority(voters.count()) + rejections
            && (rejections == 0 || !self.has_suspect_votes())
    }

    /// Keeps waiting for the open election instead of campaigning again. `waited` is the time since
    /// the previous attempt.
    pub(super) fn await_election(&mut self, waited: Duration, known_peers: &Peers, now: MonoTime) {
        let is_writing = self.unwritten_since().is_some();
        let is_slow = is_writing
            || (self.members().voters()).any(|voter| known_peers.is_up_but_slow(voter.peer, now));
        self.election.waited.add(waited, is_slow);
        if self.node.raft.state != StateRole::Candidate || is_writing || waited.is_zero() {
            return;
        }

        // A request or its response may have been lost. Resending is safe: a voter repeats its
        // response.
        let from = self.identity().member;
        let (index, log_term) = self.last();
        let (commit, commit_term) = self.node.raft.raft_log.commit_info();
        let others = self.members().voters().filter(|voter| voter.id != from);
        let requests = others.map(|voter| Message {
            msg_type: MessageType::MsgRequestVote,
            from,
            to: voter.id,
            term: self.term(),
            index,
            log_term,
            commit,
            commit_term,
            ..Message::default()
        });
        let requests: Vec<Message> = requests.collect();
        self.node.raft.msgs.extend(requests);
    }

    /// Filters a pre-vote request. Returns whether to pass it on to raft-rs.
    pub(super) fn admit_pre_vote(&mut self, request: &Message, now: MonoTime) -> bool {
        let raft = &self.node.raft;
        let election = self.election;
        if request.term <= raft.term {
            return true;
        }

        // While an election is open, support only the candidate that already has this member's
        // vote.
        if election.is_open && election.term == raft.term {
            return request.from == raft.vote;
        }

        // Yield to a candidate of higher priority whose log is up to date.
        if raft.leader_id == raft::INVALID_ID
            && self.election_priority_of(request.from) < self.election_priority_of(raft.id)
            && raft.raft_log.is_up_to_date(request.index, request.log_term)
        {
            let term = raft.term;
            self.become_leaderless(term);
            self.timers.yield_to_candidate(term, now);
        }
        true
    }
}
