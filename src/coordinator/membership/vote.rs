//! Drives this server's [`Ballot`]: when it becomes a candidate or makes a promise, and how the
//! promise is persisted. The vote replaces a meta group that has lost its majority. A *promise*
//! binds a server to one candidate, and to taking no part in the old group. *Control path.*
//!
//! The promise is stored in the write-ahead log as a member without entries, so a server without a
//! catalog can persist one too.
//!
//! Invariant: a heartbeat shows a promise only once it is durable.

use super::ballot::{Ballot, Position, Promise, Stage, Voter};
use crate::context::Context;
use crate::detector::FailureDetector;
use crate::heartbeat::Heartbeat;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_base::log::Level;
use trunkline_consensus::Peer;
use trunkline_jetstream::cluster::messages;
use trunkline_jetstream::ids::StreamId;
use trunkline_wal::{Change, Member, MemberEvent, Receipt, State, Update};

#[derive(Debug, Default)]
pub(super) struct Vote {
    ballot: Ballot,
    /// When the open ballot is abandoned, or else when the next ballot may open.
    due_at: Now,
    /// The number of updates submitted to the WAL, and how many of them are durable.
    submitted: u64,
    durable: u64,
    /// The WAL's receipt for the stored promise, which the next update must present.
    receipt: Option<Receipt>,
}

/// This server's state during one run.
#[derive(Clone, Copy, Debug)]
pub(super) struct CandidacyStatus {
    pub(super) position: Position,
    pub(super) has_leader: bool,
    /// This server has the newest log of the meta group, and the policy or an operator allows it to
    /// continue.
    pub(super) is_candidate: bool,
    pub(super) has_won: bool,
}

/// Lifetime of a ballot. Two candidates that cannot reach each other may split the promises, so a
/// ballot ends after this time, and the next one opens after a random fraction of it.
const BALLOT_MILLIS: u32 = 5_000;

impl Vote {
    /// `stored` is the member found under [`StreamId::PROMISE`] at startup.
    pub(super) fn new(stored: Option<&Member>) -> Vote {
        let ballot = Ballot {
            promise: stored.and_then(|it| messages::read(&it.state.head)),
            ..Ballot::default()
        };
        Vote {
            ballot,
            receipt: stored.map(|_| Receipt::FOUND),
            ..Vote::default()
        }
    }

    pub(super) fn for_beat(&self) -> Ballot {
        Ballot {
            promise: self
                .ballot
                .promise
                .filter(|_| self.durable == self.submitted),
            ..self.ballot
        }
    }

    /// The candidate to which this server has promised to take no part in `group`.
    pub(super) fn promised_in(&self, group: u64) -> Option<Peer> {
        let promise = self.ballot.promise.filter(|it| group <= it.position.0);
        promise.map(|it| it.candidate)
    }

    /// Updates the ballot. Returns the servers that support this server's ballot, including itself.
    pub(super) fn review(
        &mut self,
        standing: CandidacyStatus,
        detector: &FailureDetector,
        context: &mut Context,
    ) -> Vec<Peer> {
        let mut own = Voter {
            peer: context.known_peers.me,
            boot: context.boot,
            position: standing.position,
            ballot: self.ballot,
        };
        let cluster = context.known_peers.cluster;
        let is_related = |it: &Heartbeat| cluster == 0 || [0, cluster].contains(&it.cluster);
        let others = detector.up().filter(|(_, beat)| is_related(beat));
        let sees_leader = standing.has_leader || others.clone().any(|(_, it)| it.lead.is_some());
        let others = others.filter_map(|(peer, beat)| voter_in(peer, beat));

        // A promise ends once this server is in a later group than the one that the promise is
        // about.
        own.ballot
            .promise
            .take_if(|it| standing.position.0 > it.position.0);
        others.clone().for_each(|other| own.release_by(&other));
        self.review_candidacy(&mut own, standing, context);
        if !sees_leader && let Some(best) = others.clone().max_by_key(|it| (it.position, it.peer)) {
            own.promise_to(&best);
        }
        self.set_ballot(own.ballot, context);

        if own.ballot.stage != Stage::Open {
            return Vec::new();
        }
        let backers = others.filter(|it| own.is_backed_by(it)).map(|it| it.peer);
        backers.chain([own.peer]).collect()
    }

    fn review_candidacy(
        &mut self,
        own: &mut Voter,
        standing: CandidacyStatus,
        context: &mut Context,
    ) {
        let now = context.time.now;
        let after = |millis: u32| now.after(Duration::from_millis(millis.into()));
        match own.ballot.stage {
            _ if standing.has_won => own.ballot.stage = Stage::Won,
            Stage::Won => own.ballot.stage = Stage::Closed,
            Stage::Open if !standing.is_candidate || self.due_at <= now => {
                own.withdraw();
                self.due_at = after(context.rng.below(BALLOT_MILLIS));
            }
            Stage::Closed if standing.is_candidate && self.due_at <= now => {
                own.stand();
                self.due_at = after(BALLOT_MILLIS);
            }
            Stage::Open | Stage::Closed => {}
        }
    }

    /// With a rescue request, an operator asserts that the absent servers are gone. That releases a
    /// promise to one of them, or to a server that has since lost its catalog.
    pub(super) fn handle_rescue(&mut self, detector: &FailureDetector, context: &mut Context) {
        let mut ballot = self.ballot;
        ballot.promise.take_if(|promise| {
            let mut up = detector.up();
            !up.any(|(peer, beat)| peer == promise.candidate && beat.log >= promise.position)
        });
        self.set_ballot(ballot, context);
    }

    fn set_ballot(&mut self, new: Ballot, context: &mut Context) {
        let old = std::mem::replace(&mut self.ballot, new);
        if old != new {
            context.beat_timer.send_soon();
        }
        if old.promise != new.promise {
            self.store(new.promise, context);
        }
    }

    fn store(&mut self, promise: Option<Promise>, context: &mut Context) {
        let earlier = self.receipt;
        let change = promise.map_or(Change::End { earlier }, |promise| {
            let name = context.known_peers.name(promise.candidate);
            let text = format!("JetStream votes to continue from the metadata of server {name:?}");
            context.outbox.log(Level::Warn, text);
            let state = State {
                member: 1,
                head: messages::write(&promise).into(),
                ..State::default()
            };
            let entries = Vec::new();
            let member = Member { state, entries };
            Change::Whole { member, earlier }
        });
        self.submitted += 1;
        context.outbox.update_wal(Update {
            stream: StreamId::PROMISE.0,
            number: self.submitted,
            change,
        });
    }

    pub(super) fn handle_member_event(&mut self, news: MemberEvent, context: &mut Context) {
        if let MemberEvent::Durable { number, receipt } = news {
            self.durable = self.durable.max(number);
            self.receipt = Some(receipt);
            context.beat_timer.send_soon();
        }
    }
}

/// Reads a server's voting state from its heartbeat. Returns `None` for a release up to 0.6, which
/// does not vote.
fn voter_in(peer: Peer, beat: &Heartbeat) -> Option<Voter> {
    Some(Voter {
        peer,
        boot: beat.boot,
        position: beat.log,
        ballot: beat.ballot?,
    })
}
