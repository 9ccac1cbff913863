//! Elections after a power cut, with `durability: written`. *Control path.*
//!
//! A *suspect* member may have lost entries that it had reported as written. It has all that Raft
//! knows of, so it keeps its id. But its vote does not prove that a candidate has what was
//! acknowledged. So a candidate counts such votes, its own among them, only in these cases:
//!
//! | who has voted for it | what follows |
//! |---|---|
//! | enough others to meet each majority | it has all that was acknowledged |
//! | all voters | no log is longer than its own, but the end may be lost |
//! | after [`ABSENT_WAIT`], all that answer | the same, of the logs that are there |
//!
//! A member is suspect until it has flushed all up to a read index from after its start.
//!
//! This travels in the field `reject_hint`, which the library leaves at zero in elections. In a
//! request it says that the candidate knows these rules, and in a vote that the voter is suspect.
//!
//! Invariant: if acknowledged entries may be lost, the first entry of the term says so. No log has
//! an entry of that term without it, so the news outlives this leader.

use super::entry_cache::LAST_PART;
use super::{Group, majority};
use bytes::Bytes;
use raft::StateRole;
use raft::eraftpb::Message;
use raft::eraftpb::MessageType::{
    MsgRequestPreVote, MsgRequestPreVoteResponse, MsgRequestVote, MsgRequestVoteResponse,
};
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_log::{Change, LOSS_STATE};

/// How long a majority waits for the other voters, one of which may have the longest log. After
/// twice that time, any majority elects: a voter that answers may be unable to campaign.
const ABSENT_WAIT: Duration = Duration::from_secs(60);
/// A voter that has said nothing for so long does not answer.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// The votes of a candidate.
#[derive(Debug, Default)]
pub(super) struct Ballot {
    votes: Vec<Message>,
    /// Since when a majority is up, and has no leader.
    since: Option<Now>,
}

fn is_of_suspect(vote: &Message) -> bool {
    vote.reject_hint == 1
}

impl Ballot {
    pub(super) fn note_majority(&mut self, is_up: bool, now: Now) {
        self.since = is_up.then(|| self.since.unwrap_or(now));
    }
}

impl Group {
    pub fn is_suspect(&self) -> bool {
        self.node.store().is_suspect
    }

    #[inline]
    pub(super) fn add_suspicion(&self, message: &mut Message) {
        match message.msg_type {
            MsgRequestPreVote | MsgRequestVote => message.reject_hint = 1,
            MsgRequestPreVoteResponse | MsgRequestVoteResponse => {
                message.reject_hint = self.is_suspect().into()
            }
            _ => {}
        }
    }

    /// A candidate of a release before 0.5 would count the vote of a suspect member in full.
    pub(super) fn may_vote_on(&self, request: &Message) -> bool {
        !self.is_suspect() || request.reject_hint == 1
    }

    pub(super) fn campaign(&mut self) {
        self.ballot.votes.clear();
        let _ = self.node.campaign();
        // The only voter has won already.
        if self.is_leader() && self.is_suspect() {
            self.record_loss();
        }
    }

    /// Whether its election rests on a suspect member. One refusal then ends it.
    pub(super) fn has_suspect_votes(&self) -> bool {
        self.is_suspect() || self.ballot.votes.iter().any(is_of_suspect)
    }

    /// Takes a vote or a pre-vote for this member, and gives the library those that count.
    pub(super) fn count_vote(&mut self, vote: Message, now: Now) {
        let round = match self.node.raft.state {
            StateRole::PreCandidate => (MsgRequestPreVoteResponse, self.term() + 1),
            StateRole::Candidate => (MsgRequestVoteResponse, self.term()),
            StateRole::Follower | StateRole::Leader => return,
        };
        if (vote.msg_type, vote.term) != round || !self.members().is_voter(vote.from) {
            return;
        }
        let votes = &mut self.ballot.votes;
        votes.retain(|it| (it.msg_type, it.term) == round && it.from != vote.from);
        votes.push(vote);
        let is_whole = !self.has_suspect_votes() || self.has_all_acknowledged();
        if !is_whole && !self.has_longest_log(now) {
            return;
        }
        for vote in self.ballot.votes.clone() {
            let _ = self.node.step(vote);
        }
        if self.is_leader() && !is_whole {
            self.record_loss();
        }
    }

    /// Whether each majority has a member that has voted for this one, and is not suspect.
    fn has_all_acknowledged(&self) -> bool {
        let others = self.ballot.votes.iter().filter(|it| !is_of_suspect(it));
        let whole = others.count() + usize::from(!self.is_suspect());
        let voters = self.members().voters().count();
        // A change of the voters may be committed without its knowledge.
        let are_settled = self
            .at(self.last().0)
            .is_some_and(|(_, last)| last == *self.members());
        whole >= majority(voters) || are_settled && whole + majority(voters) > voters
    }

    fn has_longest_log(&self, now: Now) -> bool {
        let waited = self.ballot.since.map_or(Duration::ZERO, |it| now.since(it));
        let is_given_up = |id| {
            let is_silent = self
                .progress(id, now)
                .silence
                .is_none_or(|it| it > SILENCE_MAX);
            waited >= ABSENT_WAIT * if is_silent { 1 } else { 2 }
        };
        let has_voted =
            |id| id == self.identity().member || self.ballot.votes.iter().any(|it| it.from == id);
        self.members()
            .voters()
            .all(|it| has_voted(it.id) || is_given_up(it.id))
    }

    /// Fills the empty entry with which the library has just begun the term. It has not left yet.
    fn record_loss(&mut self) {
        let mut data = vec![LAST_PART];
        Change::PutState(LOSS_STATE, b"").write(&mut data);
        let (data, last, raft) = (Bytes::from(data), self.last(), &mut self.node.raft);
        let unstable = &mut raft.r.raft_log.unstable;
        assert!(
            unstable.entries.last().is_some_and(|it| it.data.is_empty()),
            "the term has just begun"
        );
        unstable.entries_size += data.len();
        let sent = raft.msgs.iter_mut().flat_map(|it| it.entries.iter_mut());
        for entry in unstable
            .entries
            .iter_mut()
            .chain(sent)
            .filter(|it| (it.index, it.term) == last)
        {
            entry.data = data.clone();
        }
    }

    /// Takes the next step of a suspect member that knows a leader.
    #[cold]
    pub(super) fn catch_up_as_suspect(&mut self, now: Now) {
        self.wake(now);
        if self.whole_at == 0 {
            self.whole_at = self.read_index().index;
        }
        let log = &self.node.raft.raft_log;
        if self.whole_at == 0 {
            self.ask_for_read_index(now);
        } else if log.committed.min(log.persisted) >= self.whole_at {
            let cache = self.node.mut_store();
            cache.is_suspect = false;
            if let Some(log) = &mut self.raft_log {
                log.append(cache.last().0, false);
            }
        }
    }
}
