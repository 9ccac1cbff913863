//! The read index: the index that a member must have applied before it serves a read. *Hot path* of
//! consistent reads.
//!
//! A member queries its leader in numbered *rounds*. The leader responds with its commit index,
//! once it knows that a majority was still in its term after the round started. A request shows
//! that its own sender was in that term. So if the sender and the leader form a majority, as in a
//! group of three, the response is immediate and a round takes one round trip. All other requests,
//! including the leader's own, wait for a [read](Group::start_read). A read is a heartbeat exchange
//! in which a majority confirms the leader. One read serves all requests that arrived before it.
//!
//! Invariant: a round's index covers every entry that was committed before the round started. This
//! does not depend on clocks. If entries are acknowledged before they are committed, the leader
//! waits until all entries that it had at the time of the request are committed.

use super::raft_node::Leader;
use super::{Body, Group, Peers, is_unique_by};
use raft::INVALID_ID;
use std::time::Duration;
use trunkline_base::clock::MonoTime;

/// A member's read index rounds and, on a leader, the pending requests of all members.
#[derive(Debug, Default)]
pub(super) struct ReadRounds {
    /// The number of the last round. The first number is random, so that a late response from
    /// before a restart matches no round.
    last_round: u64,
    /// The leader of that round, and when to start another round if there is no response.
    requested_from: Leader,
    retry_at: MonoTime,
    last_response: ReadIndex,
    /// The requests waiting for the read in flight, and the number and term of that read.
    confirming: Vec<ReadIndexRequest>,
    read_number: u64,
    read_term: u64,
    /// The requests in `confirming` also wait for this entry to be committed.
    required_index: u64,
    /// Requests that arrived after that read started, at most one per member.
    queued: Vec<ReadIndexRequest>,
}

/// The response to a round. It is also valid for all earlier rounds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadIndex {
    pub round: u64,
    pub index: u64,
}

#[derive(Clone, Copy, Debug)]
struct ReadIndexRequest {
    member: u64,
    round: u64,
}

/// Retry interval, because a request or its response may be lost. A late response is still
/// accepted.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

impl ReadRounds {
    pub(super) fn check_invariants(&self) {
        let ReadRounds {
            last_round,
            last_response,
            queued,
            // A term change invalidates these fields.
            requested_from: _,
            retry_at: _,
            confirming: _,
            read_number: _,
            read_term: _,
            required_index: _,
        } = self;
        assert!(last_response.round <= *last_round);
        assert!(is_unique_by(queued, |request| request.member));
    }
}

impl Group {
    /// Starts a round and returns its number. Returns `None` if a round is in flight or no leader
    /// is known. Call [`Group::respond_to_read_requests`] afterwards.
    pub fn request_read_index(&mut self, now: MonoTime) -> Option<u64> {
        if self.next_round_at() > now {
            return None;
        }

        let term = self.term();
        let leader = self.node.raft.leader_id;
        let state = self.rounds_mut();
        state.last_round += 1;
        state.requested_from = Leader::new(leader, term);
        state.retry_at = now.after(RETRY_INTERVAL);
        let round = state.last_round;

        self.request_sync();
        if self.is_leader() {
            self.handle_read_request(leader, term, round)
        } else {
            self.send(leader, Body::ReadIndexRequest { round, term })
        }
        Some(round)
    }

    /// The earliest time at which [`Group::request_read_index`] can start a round, unless a frame
    /// arrives first.
    pub fn next_round_at(&self) -> MonoTime {
        let leader = Leader::new(self.node.raft.leader_id, self.term());
        if leader.id == INVALID_ID {
            return MonoTime::NEVER;
        }

        if let Some(state) = &self.read_rounds
            && state.last_response.round < state.last_round
            && state.requested_from == leader
        {
            return state.retry_at;
        }
        MonoTime::ZERO
    }

    /// The last response that this member received.
    pub fn read_index(&self) -> ReadIndex {
        let state = self.read_rounds.as_ref();
        state.map(|state| state.last_response).unwrap_or_default()
    }

    /// Whether no round can currently complete, because too few voters are up and no other member
    /// is leader.
    pub fn lacks_majority(&self, known_peers: &Peers) -> bool {
        (self.is_leader() || self.leader().is_none()) && !self.has_live_majority(known_peers)
    }

    /// Responds to the requests whose read is confirmed, and starts a read for the queued ones. The
    /// owner must call this before every drain of the outbox.
    #[inline]
    pub fn respond_to_read_requests(&mut self, now: MonoTime) {
        let state = self.read_rounds.as_ref();
        if state.is_some_and(|state| !state.confirming.is_empty() || !state.queued.is_empty()) {
            self.run_read_requests(now);
        }
    }

    fn run_read_requests(&mut self, now: MonoTime) {
        let term = self.term();
        let is_leader = self.is_leader();
        let state = self.rounds_mut();

        // raft-rs drops its pending reads when it loses leadership. The requesting members retry.
        if !is_leader || state.read_term != term {
            state.confirming.clear();
        }
        if !is_leader {
            return state.queued.clear();
        }

        self.respond_to_confirmed();

        // Start one read for all requests that have arrived since the last one started.
        let has_committed_in_term = self.node.raft.commit_to_current_term();
        let state = self.rounds_mut();
        if has_committed_in_term && state.confirming.is_empty() && !state.queued.is_empty() {
            std::mem::swap(&mut state.confirming, &mut state.queued);
            let read_number = self.start_read(now);
            let required_index = self.last_early_entry();
            let state = self.rounds_mut();
            state.read_number = read_number;
            state.read_term = term;
            state.required_index = required_index;

            self.advance(now);
            // A single-member group confirms the read immediately.
            self.respond_to_confirmed();
        }
    }

    fn respond_to_confirmed(&mut self) {
        if self.confirmed_read() >= self.rounds_mut().read_number
            && self.committed() >= self.rounds_mut().required_index
        {
            while let Some(request) = self.rounds_mut().confirming.pop() {
                self.respond(request);
            }
        }
    }

    /// Handles a request from a member that was in `term` when its round started.
    pub(super) fn handle_read_request(&mut self, member: u64, term: u64, round: u64) {
        if !self.is_leader() || self.members().get(member).is_none() {
            return;
        }

        // No read is needed if the sender and the leader form a majority.
        let request = ReadIndexRequest { member, round };
        let local_id = self.identity().member;
        if term == self.term()
            && self.node.raft.commit_to_current_term()
            && self.committed() >= self.last_early_entry()
            && self.is_majority(|voter| voter.id == local_id || voter.id == member)
        {
            return self.respond(request);
        }

        let queued = &mut self.rounds_mut().queued;
        queued.retain(|other| other.member != member);
        queued.push(request);
    }

    fn respond(&mut self, request: ReadIndexRequest) {
        let ReadIndexRequest { member, round } = request;
        let index = self.committed();
        let read_index = ReadIndex { round, index };

        if member == self.identity().member {
            self.record_response(read_index);
        } else {
            let term = self.term();
            self.send(member, Body::ReadIndexResponse { read_index, term });
        }
    }

    /// Handles a leader's response. The entry at its index has term `term`.
    pub(super) fn handle_read_response(&mut self, from: u64, response: ReadIndex, term: u64) {
        let raft = &mut self.node.raft;
        if raft.leader_id == from && raft.term == term {
            // Adopt the index as the commit index, because a busy leader would only send that with
            // its next entry.
            raft.raft_log.maybe_commit(response.index, term);
        }
        self.record_response(response);
    }

    fn record_response(&mut self, response: ReadIndex) {
        if let Some(state) = &mut self.read_rounds
            && (state.last_response.round + 1..=state.last_round).contains(&response.round)
        {
            state.last_response = response;
        }
    }

    fn rounds_mut(&mut self) -> &mut ReadRounds {
        self.read_rounds.get_or_insert_with(|| {
            // Clear the top bits, so that the round number cannot overflow.
            let round = self.timers.random() >> 2;
            Box::new(ReadRounds {
                last_round: round,
                last_response: ReadIndex { round, index: 0 },
                ..ReadRounds::default()
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Frame, Identity, Member, Members, Peer};

    const NOW: MonoTime = MonoTime::ZERO;

    fn member(id: u64, count: u64, seed: u64) -> Group {
        let voter = |id| Member {
            id,
            peer: Peer(id),
            is_voter: true,
        };
        let identity = Identity {
            cluster: 1,
            group: 1,
            member: id,
        };
        let members = Members((1..=count).map(voter).collect());
        Group::new(identity, Peer(id), members, None, seed)
    }

    /// Creates a group whose first member is the leader.
    fn group_of(count: u64) -> Vec<Group> {
        let mut all: Vec<Group> = (1..=count).map(|id| member(id, count, id)).collect();
        all[0].campaign_as_sole_voter(NOW);
        talk(&mut all, &[1, 2, 3, 4, 5]);
        assert!(all[0].can_propose());
        all
    }

    fn frames_of(group: &mut Group) -> Vec<Frame> {
        group.advance(NOW);
        group.respond_to_read_requests(NOW);
        group.outbox.drain(..).map(|(_, frame)| frame).collect()
    }

    /// Exchanges frames among the members `ids` until all are idle. Returns the number of frames
    /// delivered.
    fn talk(all: &mut [Group], ids: &[u64]) -> usize {
        let mut count = 0;
        loop {
            let frames: Vec<Frame> = all.iter_mut().flat_map(frames_of).collect();
            if frames.is_empty() {
                return count;
            }
            for frame in frames {
                if ids.contains(&frame.from) && ids.contains(&frame.to) {
                    let bytes = frame.write().expect("it crosses the network");
                    let receiver = &mut all[usize::try_from(frame.to).unwrap() - 1];
                    receiver.handle_frame(Frame::read(&bytes).expect("a frame"), NOW);
                    count += 1;
                }
            }
        }
    }

    #[test]
    fn a_follower_of_three_needs_one_round_trip() {
        let mut all = group_of(3);
        let index = all[0].propose(b"put", NOW);
        talk(&mut all, &[1, 3]);
        let round = all[1].request_read_index(NOW).expect("a round");
        assert_eq!(all[1].request_read_index(NOW), None, "one at a time");
        assert_eq!(talk(&mut all, &[1, 2]), 2);
        assert_eq!(all[1].read_index(), ReadIndex { round, index });
        assert!(all[1].committed() < index, "it lacks that entry");
    }

    #[test]
    fn other_rounds_end_only_when_a_majority_has_confirmed_the_lead() {
        for (count, asker, few) in [(3, 0, &[1][..]), (5, 0, &[1, 2]), (5, 1, &[1, 2])] {
            let mut all = group_of(count);
            let round = all[asker].request_read_index(NOW).expect("a round");
            talk(&mut all, few);
            assert!(all[asker].read_index().round < round);
            all[0].handle_peers_changed(NOW);
            talk(&mut all, &[1, 2, 3]);
            let index = all[0].committed();
            assert_eq!(all[asker].read_index(), ReadIndex { round, index });
        }
    }

    #[test]
    fn a_deposed_leader_takes_no_question_of_a_later_term_for_a_confirmation() {
        let mut all = group_of(3);
        let later = all[0].term() + 1;
        all[0].handle_read_request(2, later, 7);
        let frames = frames_of(&mut all[0]);
        assert!(
            frames
                .iter()
                .all(|other| matches!(other.body, Body::Raft(_)))
        );
    }

    #[test]
    fn a_lost_question_is_repeated_and_an_answer_from_before_a_restart_does_not_count() {
        let mut all = group_of(3);
        let lost = all[1].request_read_index(NOW).expect("a round");
        talk(&mut all, &[]);
        let again = all[1].next_round_at();
        assert_eq!(all[1].request_read_index(again), Some(lost + 1));

        let index = all[0].committed();
        let term = all[0].term();
        all[1] = member(2, 3, 99);
        all[1].node.raft.become_follower(term, 1);
        let round = all[1].request_read_index(NOW).expect("a round");
        all[1].handle_read_response(1, ReadIndex { round: lost, index }, term);
        assert!(all[1].read_index().round < round);
    }
}
