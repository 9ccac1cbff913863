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
use super::{Group, Member, Peers, majority};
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
        (self.election, self.ballot) = Default::default();
    }

    /// Re-evaluates and returns whether the election in which this member voted can still be won.
    pub(super) fn update_election(&mut self, known_peers: &Peers) -> bool {
        let local_id = self.identity().member;
        let is_candidate = self.node.raft.state == StateRole::Candidate;
        if is_candidate {
            self.record_vote(local_id);
        }
        let raft = &self.node.raft;
        let election = self.election;
        let can_be_won = || {
            if is_candidate {
                let voters = || self.members().voters();
                let live_voters = voters()
                    .filter(|voter| known_peers.is_up(voter.peer))
                    .count();
                let rejections = raft.prs().tally_votes().1;
                live_voters >= majority(voters().count()) + rejections
                    && (rejections == 0 || !self.has_suspect_votes())
            } else {
                raft.vote != local_id
                    && self
                        .voted_for()
                        .is_some_and(|voter| known_peers.is_up(voter))
            }
        };
        let is_open = election.is_open
            && election.term == raft.term
            && !election.waited.has_expired(known_peers)
            && can_be_won();
        self.election.is_open = is_open;
        is_open
    }

    /// Keeps waiting for the open election instead of campaigning again. `waited` is the time since
    /// the previous attempt.
    pub(super) fn await_election(&mut self, waited: Duration, known_peers: &Peers, now: MonoTime) {
        let is_writing = self.unwritten_since().is_some();
        let is_slow = is_writing
            || self
                .members()
                .voters()
                .any(|voter| known_peers.is_up(voter.peer) && known_peers.is_slow(voter.peer, now));
        self.election.waited.add(waited, is_slow);
        if self.node.raft.state != StateRole::Candidate || is_writing || waited.is_zero() {
            return;
        }
        // A request or its response may have been lost. Resending is safe: a voter repeats its
        // response.
        let local_id = self.identity().member;
        let term = self.term();
        let (index, log_term) = self.last();
        let (commit, commit_term) = self.node.raft.raft_log.commit_info();
        let request_for = |voter: Member| Message {
            msg_type: MessageType::MsgRequestVote,
            from: local_id,
            to: voter.id,
            term,
            index,
            log_term,
            commit,
            commit_term,
            ..Message::default()
        };
        let others = || self.members().voters().filter(|voter| voter.id != local_id);
        let requests: Vec<Message> = others().map(request_for).collect();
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
            self.node.raft.become_follower(term, raft::INVALID_ID);
            self.timers.yield_to_candidate(term, now);
        }
        true
    }
}
