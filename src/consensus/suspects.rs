//! Elections among members that may have lost the tail of their logs. *Control path.*
//!
//! A *suspect* member could not prove at startup that its log is complete. It keeps its id, but its
//! vote does not prove that a candidate has all acknowledged entries. A candidate therefore counts
//! suspect votes, including its own, only in these cases:
//!
//! | votes received | conclusion |
//! |---|---|
//! | enough non-suspects to intersect every majority | it has all acknowledged entries |
//! | after [`START_WAIT`], the same with interrupted members, if the absent are down | the same |
//! | all voters, except those whose servers came back empty | no log is longer than its own |
//! | after [`ABSENT_WAIT`], all responsive voters | no reachable log is longer than its own |
//!
//! An [interrupted](Suspicion::Interrupted) write is the usual result of a power loss under load.
//! Its member's vote waits only for the servers that are running, in case its disk has dropped a
//! completed write.
//!
//! In the last two cases, the tail may be lost. But if no voter is absent, a
//! [torn](Suspicion::Torn) write is treated as never acknowledged. It cannot be distinguished from
//! corruption of the same write on a majority, and every power loss under load would otherwise be
//! reported as data loss.
//!
//! A member remains suspect until it has synced all entries up to a read index obtained after its
//! restart.
//!
//! Suspicion travels in the field `reject_hint`, which raft-rs leaves at zero in elections. In a
//! vote, it carries the voter's suspicion, together with the field `index`. In a request, it is 1.
//!
//! Invariant: if acknowledged entries may be lost, the first entry of the term records that. Any
//! log with an entry of that term also has that first entry, so the record outlives this leader.

use super::entry_cache::{EntryId, LAST_PART};
use super::members::{MEMBERS_MAX, MemberAddress};
use super::{Group, Member, Peer, Peers, Witnesses, is_unique_by, majority};
use bytes::Bytes;
use raft::StateRole;
use raft::eraftpb::Message;
use raft::eraftpb::MessageType::{
    MsgAppend, MsgRequestPreVote, MsgRequestPreVoteResponse, MsgRequestVote, MsgRequestVoteResponse,
};
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_log::{Change, LossCause, PENDING_LOSS_STATE};
use trunkline_wal::Suspicion;

/// How long a majority waits for the other voters, one of which may have the longest log. After
/// twice this time, any majority can elect a leader, because a responsive voter may be unable to
/// campaign.
pub const ABSENT_WAIT: Duration = Duration::from_secs(60);
/// How long a majority with an interrupted member waits for servers that start at the same time.
const START_WAIT: Duration = Duration::from_secs(1);
/// A voter that is silent for this long is considered unresponsive.
const UNRESPONSIVE_AFTER: Duration = Duration::from_secs(10);

/// The votes that a candidate has received.
#[derive(Debug, Default)]
pub(super) struct Ballot {
    votes: Vec<Message>,
    /// Since when a majority has been up without a leader.
    leaderless_since: Option<MonoTime>,
    /// The servers that have been waited for long enough, possibly by another group.
    overdue: Vec<Peer>,
    /// The servers that are up.
    running: Vec<Peer>,
    /// The servers that asked to join without any data, each with its new member id.
    empty_servers: Vec<MemberAddress>,
}

/// Puts a suspicion into a vote. Release 0.7 ignores `index`, and so treats an interrupted member
/// as torn.
fn encode_suspicion(suspicion: Suspicion, vote: &mut Message) {
    vote.index = u64::from(suspicion == Suspicion::Interrupted);
    vote.reject_hint = match suspicion {
        Suspicion::None => 0,
        Suspicion::Unflushed => 1,
        Suspicion::Interrupted | Suspicion::Torn => 2,
    };
}

fn decode_suspicion(vote: &Message) -> Suspicion {
    match vote.reject_hint {
        0 => Suspicion::None,
        2 if vote.index == 1 => Suspicion::Interrupted,
        2 => Suspicion::Torn,
        _ => Suspicion::Unflushed,
    }
}

/// The data of the first entry of a term that may lack acknowledged entries.
fn loss_entry(cause: LossCause) -> Vec<u8> {
    let mut data = vec![LAST_PART];
    Change::PutState(PENDING_LOSS_STATE, cause.as_state()).write(&mut data);
    data
}

fn is_loss_entry(data: &[u8]) -> bool {
    let causes = [LossCause::PowerCut, LossCause::LostMajority];
    causes.into_iter().any(|cause| data == loss_entry(cause))
}

impl Ballot {
    pub(super) fn record_join(&mut self, peer: Peer, id: u64, is_empty: bool) {
        self.empty_servers.retain(|other| other.peer != peer);
        if is_empty && self.empty_servers.len() < MEMBERS_MAX {
            self.empty_servers.push(MemberAddress { peer, id });
        }
    }

    fn has_vote_of(&self, id: u64) -> bool {
        self.votes.iter().any(|vote| vote.from == id)
    }

    pub(super) fn check_invariants(&self) {
        let Ballot {
            votes,
            empty_servers,
            leaderless_since: _,
            overdue: _,
            running: _,
        } = self;
        assert!(empty_servers.len() <= MEMBERS_MAX);
        assert!(is_unique_by(votes, |vote| vote.from), "a voter counts once");
        assert!(votes.iter().all(|vote| vote.term == votes[0].term));
    }

    /// Whether a voter has no log anywhere, so that waiting for it is pointless.
    fn is_without_log(&self, voter: Member) -> bool {
        let mut joiners = self.empty_servers.iter();
        voter.is_placeholder() || joiners.any(|new| new.peer == voter.peer && new.id != voter.id)
    }

    pub(super) fn update_servers(
        &mut self,
        has_majority: bool,
        known_peers: &Peers,
        now: MonoTime,
    ) {
        self.leaderless_since = has_majority.then(|| self.leaderless_since.unwrap_or(now));

        let all = known_peers.servers.keys().copied();
        self.overdue = all
            .clone()
            .filter(|&peer| known_peers.is_overdue(peer))
            .collect();
        self.running = all.filter(|&peer| known_peers.is_up(peer)).collect();
    }

    /// How long a majority has been up without a leader.
    fn waited(&self, now: MonoTime) -> Duration {
        self.leaderless_since
            .map_or(Duration::ZERO, |since| now.since(since))
    }
}

impl Group {
    /// Whether `member` may discard existing files when it accepts a snapshot.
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
            // A suspect member of release 0.7 ignores a request without this flag.
            MsgRequestPreVote | MsgRequestVote => message.reject_hint = 1,
            MsgRequestPreVoteResponse | MsgRequestVoteResponse => {
                encode_suspicion(self.suspicion(), message);
            }
            _ => {}
        }
    }

    pub(super) fn campaign(&mut self) {
        self.ballot.votes.clear();
        let _ = self.node.campaign();
        // A sole voter has already won.
        if self.is_leader() && self.suspicion() == Suspicion::Unflushed {
            self.record_loss(LossCause::PowerCut);
        }
    }

    /// Whether this candidate's election depends on a suspect member. If so, a single rejection
    /// ends it.
    pub(super) fn has_suspect_votes(&self) -> bool {
        self.suspicions()
            .any(|suspicion| suspicion != Suspicion::None)
    }

    /// The suspicions of all members that voted for this candidate, and its own.
    fn suspicions(&self) -> impl Iterator<Item = Suspicion> {
        let others = self.ballot.votes.iter().map(decode_suspicion);
        others.chain([self.suspicion()])
    }

    /// The voters that may have a log, and have not voted for this candidate.
    fn absent_voters(&self) -> impl Iterator<Item = Member> {
        self.members().voters().filter(|voter| {
            let has_voted = voter.id == self.identity().member || self.ballot.has_vote_of(voter.id);
            !has_voted && !self.ballot.is_without_log(*voter)
        })
    }

    /// Handles a vote or pre-vote for this member, and passes the votes to raft-rs once they count.
    pub(super) fn count_vote(&mut self, vote: Message, now: MonoTime) {
        let expected = match self.node.raft.state {
            StateRole::PreCandidate => (MsgRequestPreVoteResponse, self.term() + 1),
            StateRole::Candidate => (MsgRequestVoteResponse, self.term()),
            StateRole::Follower | StateRole::Leader => return,
        };
        if (vote.msg_type, vote.term) != expected || !self.members().is_voter(vote.from) {
            return;
        }

        let votes = &mut self.ballot.votes;
        votes.retain(|old| (old.msg_type, old.term) == expected && old.from != vote.from);
        votes.push(vote);

        // Apply the table in the module documentation.
        let has_all_entries = !self.has_suspect_votes()
            || self.has_all_acknowledged(Suspicion::None, 0)
            || self.has_all_acknowledged(Suspicion::Interrupted, 0)
                && self.has_all_running_voters(now);
        if !has_all_entries && !self.has_longest_log(now) {
            return;
        }
        let is_lossless = has_all_entries
            || self.absent_voters().next().is_none()
                && self.has_all_acknowledged(Suspicion::Torn, 0);

        // The witnesses describe the log as it is before the new term adds an entry.
        let cause = self.loss_cause();
        let witnesses = if is_lossless { None } else { self.witnesses() };
        for vote in self.ballot.votes.clone() {
            let _ = self.node.step(vote);
        }
        if self.is_leader() && !is_lossless {
            self.record_loss(cause);
            self.evidence.witnesses = witnesses.map(Box::new);
        }
    }

    /// A loss has a known bound only when a power loss truncates logs that acknowledge early.
    fn loss_cause(&self) -> LossCause {
        let mut suspicions = self.suspicions();
        if suspicions.any(|cause| matches!(cause, Suspicion::Interrupted | Suspicion::Torn)) {
            LossCause::LostMajority
        } else {
            LossCause::PowerCut
        }
    }

    /// The *witnesses*: the absent voters, if their votes would have proved that this election
    /// loses nothing.
    fn witnesses(&self) -> Option<Witnesses> {
        let members: Vec<u64> = self.absent_voters().map(|voter| voter.id).collect();
        let would_prove = self.has_all_acknowledged(Suspicion::Torn, members.len());

        // With an earlier loss there are no witnesses, because the stream would merge both losses
        // into one in its list.
        let cache = self.node.store();
        let mut entries = cache.entries_after(cache.base.index);
        let has_earlier_loss = entries.any(|entry| is_loss_entry(&entry.data));

        let (index, term) = self.last();
        (!members.is_empty() && would_prove && !has_earlier_loss).then(|| Witnesses {
            survivor: (term, index),
            term: self.term(),
            members,
        })
    }

    /// Whether every majority contains a member that voted for this one with a suspicion of at most
    /// `tolerated`. `assumed_voters` additional voters are assumed to be such members.
    fn has_all_acknowledged(&self, tolerated: Suspicion, assumed_voters: usize) -> bool {
        let trusted_votes = self.suspicions().filter(|cause| *cause <= tolerated);
        let trusted = assumed_voters + trusted_votes.count();
        let voters = self.members().voters().count();

        // A change of voters may have been committed without this member's knowledge.
        let is_membership_settled = self
            .term_and_members_at(self.last_index())
            .is_some_and(|(_, last)| last == *self.members());
        trusted >= majority(voters) || is_membership_settled && trusted + majority(voters) > voters
    }

    /// Whether every voter that has not voted is on a server that is down, and has had time to
    /// start.
    fn has_all_running_voters(&self, now: MonoTime) -> bool {
        let ballot = &self.ballot;
        let mut absent = self.absent_voters();
        ballot.waited(now) >= START_WAIT
            && absent.all(|voter| !ballot.running.contains(&voter.peer))
    }

    /// Whether every absent voter has been waited for long enough, so that no reachable log is
    /// longer than this member's.
    fn has_longest_log(&self, now: MonoTime) -> bool {
        let waited = self.ballot.waited(now);
        self.absent_voters().all(|voter| {
            let silence = self.progress(voter.id, now).silence;
            let is_silent = silence.is_none_or(|silence| silence > UNRESPONSIVE_AFTER);
            let timeout = ABSENT_WAIT * if is_silent { 1 } else { 2 };
            waited >= timeout || self.ballot.overdue.contains(&voter.peer)
        })
    }

    /// Whether this member's log is longer than the *survivor*: the log from which a leader
    /// continued after a loss. Raft would overwrite the remainder, which may be the only copy of
    /// acknowledged messages.
    pub(super) fn has_more_than_survivor(&self, message: &Message) -> bool {
        let (index, term) = self.last();
        if message.msg_type != MsgAppend || term >= message.term {
            return false;
        }

        // The survivor ends with the entry before the one that records the loss.
        let mut previous_term = message.log_term;
        for entry in message.entries.iter() {
            let is_longer = (term, index) > (previous_term, entry.index - 1);
            if term < entry.term && is_longer && is_loss_entry(&entry.data) {
                return true;
            }
            previous_term = entry.term;
        }
        false
    }

    /// Puts a loss record into the empty entry with which raft-rs has just started the term. That
    /// entry has not been sent yet.
    fn record_loss(&mut self, cause: LossCause) {
        let data = Bytes::from(loss_entry(cause));
        let last = self.last_id();
        let raft = &mut self.node.raft;
        let unstable = &mut raft.r.raft_log.unstable;
        let is_empty = matches!(unstable.entries.last(), Some(entry) if entry.data.is_empty());
        assert!(is_empty, "the term has just begun");

        // raft-rs has already copied the entry into the appends that it has queued.
        unstable.entries_size += data.len();
        let queued = raft
            .msgs
            .iter_mut()
            .flat_map(|append| append.entries.iter_mut());
        for entry in unstable.entries.iter_mut().chain(queued) {
            if EntryId::of(entry) == last {
                entry.data = data.clone();
            }
        }
    }

    /// Advances the recovery of a suspect member that knows a leader.
    #[cold]
    pub(super) fn catch_up_as_suspect(&mut self, now: MonoTime) {
        self.wake(now);
        if self.recovered_at_index == 0 {
            self.recovered_at_index = self.read_index().index;
        }

        let log = &self.node.raft.raft_log;
        if self.recovered_at_index == 0 {
            self.request_read_index(now);
        } else if log.committed.min(log.persisted) >= self.recovered_at_index {
            let cache = self.node.mut_store();
            cache.suspicion = Suspicion::None;
            if let Some(log) = &mut self.raft_log {
                log.append(cache.last().index, false);
            }
        }
    }
}
