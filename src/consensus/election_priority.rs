//! Keeps the members of a group from spoiling each other's elections. *Control path.*
//!
//! - The last leader goes first, and the others follow in the order of their ids.
//! - A member that gives its pre-vote to an earlier one in that order stands back for a while.
//! - An election that can still be won is waited for, however slow its disks and threads are. Its
//!   candidate repeats the request in the same term, and its voters begin and help no other one.
//!
//! Invariant: no member waits for one election beyond what `timeouts` allows.

use super::timeouts::WaitTime;
use super::{Group, Member, Peers, majority};
use raft::StateRole;
use raft::eraftpb::{Message, MessageType};
use std::time::Duration;
use trunkline_base::clock::Now;

/// The election in which a member has voted since its start, for itself or for another one.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Election {
    term: u64,
    waited: WaitTime,
    /// It could still be won when the timers last ran.
    is_open: bool,
}

impl Group {
    /// Members with a lower place campaign earlier.
    pub(super) fn place_of(&self, id: u64) -> (bool, u64) {
        (id != self.node.raft.vote, id)
    }

    /// The library has had a request for a vote, or has made one.
    pub(super) fn note_vote(&mut self, candidate: u64) {
        let raft = &self.node.raft;
        if raft.vote == candidate && self.election.term != raft.term {
            self.election = Election {
                term: raft.term,
                waited: WaitTime::default(),
                is_open: true,
            };
        }
    }

    /// A leader is known, so its election is over.
    pub(super) fn close_election(&mut self) {
        (self.election, self.ballot) = Default::default();
    }

    /// Finds out whether the election in which the member has voted can still be won.
    pub(super) fn review_election(&mut self, known_peers: &Peers) -> bool {
        let own = self.identity().member;
        let is_candidate = self.node.raft.state == StateRole::Candidate;
        if is_candidate {
            self.note_vote(own);
        }
        let raft = &self.node.raft;
        let election = self.election;
        let can_be_won = || {
            if is_candidate {
                let voters = || self.members().voters();
                let up = voters().filter(|it| known_peers.is_up(it.peer)).count();
                let refusals = raft.prs().tally_votes().1;
                up >= majority(voters().count()) + refusals
                    && (refusals == 0 || !self.has_suspect_votes())
            } else {
                raft.vote != own && self.voted_for().is_some_and(|it| known_peers.is_up(it))
            }
        };
        let is_open = election.is_open
            && election.term == raft.term
            && !election.waited.is_over(known_peers)
            && can_be_won();
        self.election.is_open = is_open;
        is_open
    }

    /// Waits for the open election, in place of an attempt. `waited` is the time since the last
    /// one.
    pub(super) fn await_election(&mut self, waited: Duration, known_peers: &Peers, now: Now) {
        let is_writing = self.unwritten_since().is_some();
        let is_slow = is_writing
            || self
                .members()
                .voters()
                .any(|it| known_peers.is_up(it.peer) && known_peers.is_slow(it.peer, now));
        self.election.waited.add(waited, is_slow);
        if self.node.raft.state != StateRole::Candidate || is_writing || waited.is_zero() {
            return;
        }
        // A request or its answer may be lost. A voter answers the same way again.
        let own = self.identity().member;
        let term = self.term();
        let (index, log_term) = self.last();
        let (commit, commit_term) = self.node.raft.raft_log.commit_info();
        let request = |voter: Member| Message {
            msg_type: MessageType::MsgRequestVote,
            from: own,
            to: voter.id,
            term,
            index,
            log_term,
            commit,
            commit_term,
            ..Message::default()
        };
        let others = || self.members().voters().filter(|voter| voter.id != own);
        let requests: Vec<Message> = others().map(request).collect();
        self.node.raft.msgs.extend(requests);
    }

    /// Looks at a request for a pre-vote. Returns whether the library gets it.
    pub(super) fn admit_pre_vote(&mut self, request: &Message, now: Now) -> bool {
        let raft = &self.node.raft;
        let election = self.election;
        if request.term <= raft.term {
            return true;
        }
        if election.is_open && election.term == raft.term {
            return request.from == raft.vote;
        }
        if raft.leader_id == raft::INVALID_ID
            && self.place_of(request.from) < self.place_of(raft.id)
            && raft.raft_log.is_up_to_date(request.index, request.log_term)
        {
            let term = raft.term;
            self.node.raft.become_follower(term, raft::INVALID_ID);
            self.timers.stand_back(term, now);
        }
        true
    }
}
