//! Elections among members whose logs may lack their ends. *Control path.*
//!
//! A *suspect* member could not prove at its start that its log is whole. It keeps its id, but its
//! vote does not prove that a candidate has what was acknowledged. So a candidate counts such
//! votes, its own among them, only in these cases:
//!
//! | who has voted for it | what follows |
//! |---|---|
//! | enough others to meet each majority | it has all that was acknowledged |
//! | all voters, but for those whose servers have come back empty | no log is longer than its own |
//! | after [`ABSENT_WAIT`], all that answer | the same, of the logs that are there |
//!
//! In the last two cases the end may be lost. But if no voter is absent, a [torn](Suspicion::Torn)
//! write counts as one that was never acknowledged. Nothing tells it from damage to the same write
//! on a majority, and each power cut under load would otherwise be reported as a loss.
//!
//! A member is suspect until it has flushed all up to a read index from after its start.
//!
//! This travels in the field `reject_hint`, which the library leaves at zero in elections. In a
//! request it says that the candidate knows these rules, and in a vote it has the suspicion.
//!
//! Invariant: if acknowledged entries may be lost, the first entry of the term says so. No log has
//! an entry of that term without it, so the news outlives this leader.

use super::entry_cache::LAST_PART;
use super::{Group, Member, Members, Peer, Peers, Witnesses, majority};
use bytes::Bytes;
use raft::StateRole;
use raft::eraftpb::Message;
use raft::eraftpb::MessageType::{
    MsgAppend, MsgRequestPreVote, MsgRequestPreVoteResponse, MsgRequestVote, MsgRequestVoteResponse,
};
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_log::{Change, LOSS_STATE, LossCause};
use trunkline_wal::Suspicion;

/// How long a majority waits for the other voters, one of which may have the longest log. After
/// twice that time, any majority elects: a voter that answers may be unable to campaign.
pub const ABSENT_WAIT: Duration = Duration::from_secs(60);
/// A voter that has said nothing for so long does not answer.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// No group has more members.
const EMPTY_SERVERS_MAX: usize = 2048;

/// The votes of a candidate.
#[derive(Debug, Default)]
pub(super) struct Ballot {
    votes: Vec<Message>,
    /// Since when a majority is up, and has no leader.
    since: Option<Now>,
    /// The servers that have been awaited long enough, perhaps by another group.
    overdue: Vec<Peer>,
    /// The servers that ask to join without any data, each with its new member.
    empty_servers: Vec<(Peer, u64)>,
}

/// The way of a suspect member back to a full vote.
#[derive(Debug, Default)]
pub(super) struct Recovery {
    /// It is whole when it has flushed this entry. 0 while that is not known.
    whole_at: u64,
}

/// Release 0.5 knows only the value 1, and counts any other vote in full.
fn hint_of(suspicion: Suspicion) -> u64 {
    match suspicion {
        Suspicion::None => 0,
        Suspicion::Unflushed => 1,
        Suspicion::Torn => 2,
    }
}

fn suspicion_of(vote: &Message) -> Suspicion {
    match vote.reject_hint {
        0 => Suspicion::None,
        2 => Suspicion::Torn,
        _ => Suspicion::Unflushed,
    }
}

/// The content of the first entry of a term that may lack acknowledged entries.
fn loss_entry(cause: LossCause) -> Vec<u8> {
    let mut data = vec![LAST_PART];
    Change::PutState(LOSS_STATE, cause.as_state()).write(&mut data);
    data
}

fn is_loss_entry(data: &[u8]) -> bool {
    let causes = [LossCause::PowerCut, LossCause::LostMajority];
    causes.into_iter().any(|it| data == loss_entry(it))
}

impl Ballot {
    pub(super) fn note_join(&mut self, server: Peer, member: u64, is_empty: bool) {
        self.empty_servers.retain(|(other, _)| *other != server);
        if is_empty && self.empty_servers.len() < EMPTY_SERVERS_MAX {
            self.empty_servers.push((server, member));
        }
    }

    /// The voters that may have a log, and have not voted for `candidate`.
    fn absent_voters<'a>(
        &'a self,
        members: &'a Members,
        candidate: u64,
    ) -> impl Iterator<Item = Member> {
        let has_voted = move |id| id == candidate || self.votes.iter().any(|it| it.from == id);
        members
            .voters()
            .filter(move |it| !has_voted(it.id) && !self.is_without_log(*it))
    }

    /// The suspicions of all that have voted for the candidate, and its `own`.
    fn suspicions(&self, own: Suspicion) -> impl Iterator<Item = Suspicion> {
        self.votes.iter().map(suspicion_of).chain([own])
    }

    pub(super) fn check_invariants(&self) {
        let Ballot {
            votes,
            empty_servers,
            since: _,
            overdue: _,
        } = self;
        assert!(empty_servers.len() <= EMPTY_SERVERS_MAX);
        for (place, vote) in votes.iter().enumerate() {
            let is_other = |it: &Message| it.from != vote.from && it.term == vote.term;
            assert!(
                votes[..place].iter().all(is_other),
                "a voter counts once, in one term"
            );
        }
    }

    /// Whether a voter has no log anywhere, so that nothing is gained by waiting for it.
    fn is_without_log(&self, voter: Member) -> bool {
        let is_successor = |(server, id): &(Peer, u64)| *server == voter.peer && *id != voter.id;
        voter.is_stand_in() || self.empty_servers.iter().any(is_successor)
    }

    pub(super) fn note_servers(&mut self, has_majority: bool, known_peers: &Peers, now: Now) {
        self.since = has_majority.then(|| self.since.unwrap_or(now));
        let overdue = known_peers.servers.iter().filter(|(_, it)| it.is_overdue);
        self.overdue = overdue.map(|(peer, _)| *peer).collect();
    }
}

impl Group {
    /// Whether a member may give up files when it accepts a snapshot.
    pub(crate) fn may_replace_files(&self, member: u64) -> bool {
        !self.members().is_voter(member) && !self.contacts.has_joined_empty(member)
    }
    pub fn suspicion(&self) -> Suspicion {
        self.node.store().suspicion
    }

    pub(super) fn is_suspect(&self) -> bool {
        self.suspicion() != Suspicion::None
    }

    #[inline]
    pub(super) fn add_suspicion(&self, message: &mut Message) {
        match message.msg_type {
            MsgRequestPreVote | MsgRequestVote => message.reject_hint = 1,
            MsgRequestPreVoteResponse | MsgRequestVoteResponse => {
                message.reject_hint = hint_of(self.suspicion());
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
        if self.is_leader() && self.suspicion() == Suspicion::Unflushed {
            self.record_loss(LossCause::PowerCut);
        }
    }

    /// Whether its election rests on a suspect member. One refusal then ends it.
    pub(super) fn has_suspect_votes(&self) -> bool {
        self.ballot
            .suspicions(self.suspicion())
            .any(|it| it != Suspicion::None)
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
        let is_whole = !self.has_suspect_votes() || self.has_all_acknowledged(Suspicion::None, 0);
        if !is_whole && !self.has_longest_log(now) {
            return;
        }
        let is_whole = is_whole
            || self
                .ballot
                .absent_voters(self.members(), self.identity().member)
                .next()
                .is_none()
                && self.has_all_acknowledged(Suspicion::Torn, 0);
        // Only what a power cut takes from early logs has a known bound.
        let cause = if self
            .ballot
            .suspicions(self.suspicion())
            .any(|it| it == Suspicion::Torn)
        {
            LossCause::LostMajority
        } else {
            LossCause::PowerCut
        };
        let witnesses = if is_whole { None } else { self.witnesses() };
        for vote in self.ballot.votes.clone() {
            let _ = self.node.step(vote);
        }
        if self.is_leader() && !is_whole {
            self.record_loss(cause);
            self.evidence.set_witnesses(witnesses);
        }
    }

    /// The absent voters, if their votes would have made this election one without a loss.
    fn witnesses(&self) -> Option<Witnesses> {
        let absent = self
            .ballot
            .absent_voters(self.members(), self.identity().member);
        let members: Vec<u64> = absent.map(|it| it.id).collect();
        // The stream would list an earlier loss together with this one.
        let cache = self.node.store();
        let has_earlier_loss = cache.after(cache.base.0).any(|it| is_loss_entry(&it.data));
        let would_prove = self.has_all_acknowledged(Suspicion::Torn, members.len());
        let (index, term) = self.last();
        (!members.is_empty() && would_prove && !has_earlier_loss).then(|| Witnesses {
            survivor: (term, index),
            term: self.term(),
            members,
        })
    }

    /// Whether each majority has a member that has voted for this one, and has no graver suspicion.
    /// So many `further` voters are taken to be such members.
    fn has_all_acknowledged(&self, tolerated: Suspicion, further: usize) -> bool {
        let whole = further
            + self
                .ballot
                .suspicions(self.suspicion())
                .filter(|it| *it <= tolerated)
                .count();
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
        self.ballot
            .absent_voters(self.members(), self.identity().member)
            .all(|it| self.ballot.overdue.contains(&it.peer) || is_given_up(it.id))
    }

    /// Whether a leader has gone on after a loss, from a shorter log than this member's. Raft would
    /// overwrite the rest, which may be the only copy of acknowledged messages.
    pub(super) fn has_more_than_survivor(&self, message: &Message) -> bool {
        let (index, term) = self.last();
        if message.msg_type != MsgAppend || term >= message.term {
            return false;
        }
        let mut before = message.log_term;
        message.entries.iter().any(|entry| {
            let survivor = (std::mem::replace(&mut before, entry.term), entry.index - 1);
            term < entry.term && (term, index) > survivor && is_loss_entry(&entry.data)
        })
    }

    /// Fills the empty entry with which the library has just begun the term. It has not left yet.
    fn record_loss(&mut self, cause: LossCause) {
        let data = Bytes::from(loss_entry(cause));
        let last = self.last();
        let raft = &mut self.node.raft;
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
        if self.recovery.whole_at == 0 {
            self.recovery.whole_at = self.read_index().index;
        }
        let log = &self.node.raft.raft_log;
        if self.recovery.whole_at == 0 {
            self.ask_for_read_index(now);
        } else if log.committed.min(log.persisted) >= self.recovery.whole_at {
            let cache = self.node.mut_store();
            cache.suspicion = Suspicion::None;
            if let Some(log) = &mut self.raft_log {
                log.append(cache.last().0, false);
            }
        }
    }
}
