//! Drives this server's [`Ballot`]: when it becomes a candidate or makes a promise, and how the
//! promise is persisted. The vote replaces a meta group that has lost its majority. A *promise*
//! binds a server to one candidate, and to taking no part in the old group. *Control path.*
//!
//! The promise is stored in the write-ahead log as a member without entries, so a server without a
//! catalog can persist one too.
//!
//! Invariant: a heartbeat shows a promise only once it is durable.

use super::ballot::{Ballot, Promise, Stage, Voter};
use crate::context::Context;
use crate::detector::FailureDetector;
use crate::heartbeat::Position;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::log::Level;
use trunkline_consensus::Peer;
use trunkline_jetstream::cluster::messages;
use trunkline_jetstream::ids::StreamId;
use trunkline_wal::{Member, MemberChange, MemberEvent, MemberState, MemberUpdate, Receipt};

#[derive(Debug, Default)]
pub(super) struct Vote {
    ballot: Ballot,
    /// When the open ballot is abandoned, or else when the next ballot may open.
    due_at: MonoTime,
    /// The number of updates submitted to the WAL, and how many of them are durable.
    submitted_count: u64,
    durable_count: u64,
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
const BALLOT_TIMEOUT_MILLIS: u32 = 5_000;

impl Vote {
    /// `stored` is the member found under [`StreamId::PROMISE`] at startup.
    pub(super) fn new(stored: Option<&Member>) -> Vote {
        let ballot = Ballot {
            promise: stored.and_then(|member| messages::decode(&member.state.head)),
            ..Ballot::default()
        };
        Vote {
            ballot,
            receipt: stored.map(|_| Receipt::RECOVERED),
            ..Vote::default()
        }
    }

    pub(super) fn for_heartbeat(&self) -> Ballot {
        let mut ballot = self.ballot;
        if self.durable_count != self.submitted_count {
            ballot.promise = None;
        }
        ballot
    }

    /// The candidate to which this server has promised to take no part in `group`.
    pub(super) fn promised_in(&self, group: u64) -> Option<Peer> {
        let promise = self.ballot.promise?;
        (group <= promise.position.group).then_some(promise.candidate)
    }

    /// Updates the ballot. Returns the servers that support this server's ballot, including itself.
    pub(super) fn update(
        &mut self,
        status: CandidacyStatus,
        detector: &FailureDetector,
        context: &mut Context,
    ) -> Vec<Peer> {
        let mut local = Voter {
            peer: context.known_peers.me,
            boot: context.boot_id,
            position: status.position,
            ballot: self.ballot,
        };
        let others = detector.up_in_no_other(context.known_peers.cluster);
        let sees_leader = status.has_leader
            || others
                .clone()
                .any(|(_, heartbeat)| heartbeat.lead.is_some());
        let others = others.map(|(peer, heartbeat)| Voter {
            peer,
            boot: heartbeat.boot,
            position: heartbeat.log,
            ballot: heartbeat.ballot,
        });

        // A promise ends once this server is in a later group than the one that the promise is
        // about.
        let promise = &mut local.ballot.promise;
        promise.take_if(|promise| status.position.group > promise.position.group);
        for other in others.clone() {
            local.release_if_abandoned(&other);
        }

        self.update_candidacy(&mut local, status, context);
        if !sees_leader
            && let Some(best) = others
                .clone()
                .max_by_key(|other| (other.position, other.peer))
        {
            local.promise_to(&best);
        }
        self.set_ballot(local.ballot, context);

        if local.ballot.stage != Stage::Open {
            return Vec::new();
        }
        others
            .filter(|other| local.is_backed_by(other))
            .map(|other| other.peer)
            .chain([local.peer])
            .collect()
    }

    fn update_candidacy(
        &mut self,
        local: &mut Voter,
        status: CandidacyStatus,
        context: &mut Context,
    ) {
        if status.has_won {
            local.ballot.stage = Stage::Won;
            return;
        }

        let now = context.time.now;
        let after = |millis: u32| now.after(Duration::from_millis(millis.into()));
        match local.ballot.stage {
            Stage::Won => local.ballot.stage = Stage::Closed,
            Stage::Open if !status.is_candidate || self.due_at <= now => {
                local.withdraw();
                self.due_at = after(context.rng.below(BALLOT_TIMEOUT_MILLIS));
            }
            Stage::Closed if status.is_candidate && self.due_at <= now => {
                local.open_ballot();
                self.due_at = after(BALLOT_TIMEOUT_MILLIS);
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
            !up.any(|(peer, heartbeat)| {
                peer == promise.candidate && heartbeat.log >= promise.position
            })
        });
        self.set_ballot(ballot, context);
    }

    fn set_ballot(&mut self, new: Ballot, context: &mut Context) {
        let old = std::mem::replace(&mut self.ballot, new);
        if old != new {
            context.heartbeat_timer.send_soon();
        }
        if old.promise != new.promise {
            self.store(new.promise, context);
        }
    }

    fn store(&mut self, promise: Option<Promise>, context: &mut Context) {
        let previous = self.receipt;
        let change = if let Some(promise) = promise {
            let name = context.known_peers.name(promise.candidate);
            let text = format!(
                "This server votes to continue from the JetStream metadata of server {name:?}"
            );
            context.outbox.log(Level::Warn, text);

            let state = MemberState {
                member: 1,
                head: messages::encode(&promise).into(),
                ..MemberState::default()
            };
            let entries = Vec::new();
            let member = Member { state, entries };
            MemberChange::Replace { member, previous }
        } else {
            MemberChange::End { previous }
        };

        self.submitted_count += 1;
        context.outbox.update_wal(MemberUpdate {
            stream: StreamId::PROMISE.0,
            number: self.submitted_count,
            change,
        });
    }

    pub(super) fn handle_member_event(&mut self, event: MemberEvent, context: &mut Context) {
        if let MemberEvent::Durable { number, receipt } = event {
            self.durable_count = self.durable_count.max(number);
            self.receipt = Some(receipt);
            context.heartbeat_timer.send_soon();
        }
    }
}
