//! The meta leader. All of its state ends with its term. *Control path.*
//!
//! The leader works in *rounds*. A round starts when all entries are applied, so every decision
//! sees the committed catalog (the meta group's state). A round does one of two things. It performs
//! *upkeep*, which applies the servers' status updates. Or it decides API requests, and stops after
//! the first request that changes the catalog.
//!
//! | file | what it does |
//! |---|---|
//! | `round` | a round's view of the cluster |
//! | `decider` | decides requests |
//! | `outcome` | a decision, and how it reaches the client |
//! | `awaited` | responses that wait for their streams |
//! | `gathering` | responses that wait for the stats of many streams |
//! | `upkeep` | changes that are not triggered by a request |
//! | `servers` | admits servers, and moves streams off departed ones |
//! | `adoption` | adopts the streams that joining servers bring |
//! | `offers` | which copy of a stream is adopted, and when |
//! | `statuses` | collects reports from leaderless replicas, and restarts their groups |
//! | `restart` | whether a group that has lost its majority can be restarted |
//! | `redefinitions` | stores consumer definitions in the catalog |
//! | `rebalancing` | balances the servers, step by step |
//! | `rebalance_plan`, `load_leveling` | which replicas and leaders to move |
//! | `placer` | a stream's servers, for each kind of change |
//! | `placement` | the rules for choosing servers |
//! | `scale` | compares the loads of servers with different capacities |
//!
//! Invariants
//! - No response is sent before its round is committed, or confirmed by a majority.
//! - At most one round is in flight, and only in the leader's own term.

mod adoption;
mod awaited;
mod decider;
mod gathering;
mod load_leveling;
mod offers;
mod outcome;
mod placement;
mod placer;
mod rebalance_plan;
mod rebalancing;
mod redefinitions;
mod restart;
mod round;
mod scale;
mod servers;
mod statuses;
mod upkeep;

#[cfg(test)]
mod tests;

pub(super) use round::ClusterView;

use super::catalog::CatalogChangeSet;
use super::catalog_replica::CatalogReplica;
use super::context::Context;
use super::decision_queue::DecisionQueue;
use super::requests::WaitingRequests;
use super::setup::Network;
use awaited::AwaitedAnswers;
use decider::Decider;
use gathering::Gatherings;
use outcome::Outcome;
use rebalancing::Rebalancing;
use round::RoundContext;
use trunkline_api::advisory::ClusterEvent;
use trunkline_api::errors;
use trunkline_api::json::Time;
use trunkline_base::clock::Now;
use trunkline_consensus::Group;
use trunkline_jetstream::api::{Call, Kind};
use trunkline_jetstream::cluster::messages::ClientRequest;
use upkeep::Upkeep;

#[derive(Debug)]
pub(super) struct Leader {
    term: u64,
    since: Time,
    /// When the term began, on the monotonic clock. `since` is the same moment on the wall clock.
    began: Now,
    pub(super) queue: DecisionQueue,
    pub(super) upkeep: Upkeep,
    pub(super) gatherings: Gatherings,
    pub(super) rebalancing: Rebalancing,
    awaited: AwaitedAnswers,
    round: Option<Round>,
    /// Whether the next round starts with upkeep. It is cleared after a round in which upkeep made
    /// changes, so that requests get a turn.
    were_requests_last: bool,
}

#[derive(Debug)]
struct Round {
    /// The index of the round's Raft entry, or 0 if the round changes nothing.
    index: u64,
    /// The id of the Raft read that confirms a round without changes, or 0.
    read: u64,
    outcomes: Vec<(ClientRequest, Outcome)>,
}

const REQUESTS_A_ROUND: usize = 32;

impl Leader {
    /// Starts a term as meta leader, and publishes an advisory in the system account.
    pub(super) fn begin(own: &CatalogReplica, context: &mut Context) -> Leader {
        context.beat_timer.send_soon();
        context.has_work = true;
        let mut cluster = own.describe(&context.known_peers, context.time.now);
        // Unlike a stream's advisory, this one contains the peer id.
        cluster.leader = context.known_peers.me.to_string();
        context.advise(&ClusterEvent::CatalogLeader(&cluster));
        Leader {
            term: own.group().term(),
            since: Time::since_epoch(context.time.wall),
            began: context.time.now,
            queue: DecisionQueue::default(),
            upkeep: Upkeep::new(),
            gatherings: Gatherings::default(),
            rebalancing: Rebalancing::default(),
            awaited: AwaitedAnswers::default(),
            round: None,
            were_requests_last: false,
        }
    }

    pub(super) fn since(&self) -> Time {
        self.since
    }

    /// Whether this server is still the group's leader, in the same term.
    pub(super) fn is_in_office(&self, group: &Group) -> bool {
        group.is_leader() && self.term == group.term()
    }

    /// Ends the term. Undecided requests are passed to the next leader.
    pub(super) fn end(mut self, requests: &mut WaitingRequests, context: &mut Context) {
        let is_read = self.round.as_ref().is_some_and(|round| round.read > 0);
        for (asked, _) in self.round.into_iter().flat_map(|round| round.outcomes) {
            // The entry may or may not be committed. So retry a request only if its round changed
            // nothing, or if it creates a stream, which is idempotent.
            let call = Call::of(asked.subject.as_bytes());
            if is_read || call.is_some_and(|call| call.kind == Kind::StreamCreate) {
                requests.hold(asked, context)
            } else {
                context.refuse(asked, errors::CLUSTER_NOT_AVAILABLE)
            }
        }
        while let Some((asked, _)) = self.queue.pop() {
            requests.hold(asked, context);
        }
        self.awaited.conclude_all(requests, context);
        context.beat_timer.send_soon();
    }

    /// Completes a finished round, responds to waiting requests, and starts the next round.
    pub(super) fn run(
        &mut self,
        own: &mut CatalogReplica,
        view: ClusterView<'_>,
        requests: &mut WaitingRequests,
        context: &mut Context,
        network: &mut dyn Network,
    ) {
        assert!(
            self.is_in_office(own.group()),
            "a leader ends with its term"
        );
        let applied = own.catalog.log.applied().index;
        let confirmed = own.group().confirmed_read();
        let is_over = |round: &mut Round| round.index <= applied && round.read <= confirmed;
        for (asked, outcome) in self
            .round
            .take_if(is_over)
            .into_iter()
            .flat_map(|it| it.outcomes)
        {
            if let Outcome::StepDown(Some(next), _) = outcome {
                own.replica
                    .group
                    .transfer(next, "a step-down was requested", context.time.now);
            }
            match outcome {
                Outcome::Gather(mut gathering) => {
                    gathering.narrow(&asked, &own.catalog, view.usage);
                    self.gatherings.begin(asked, *gathering, context, network)
                }
                outcome => self.awaited.add(asked, outcome, requests, context),
            }
        }
        self.awaited.review(&own.catalog, requests, context);
        self.gatherings.review(view.usage, context);
        if own.is_ready_to_lead() && self.round.is_none() {
            self.begin_round(own, view, context, network);
        }
    }

    fn begin_round(
        &mut self,
        own: &mut CatalogReplica,
        view: ClusterView<'_>,
        context: &mut Context,
        network: &mut dyn Network,
    ) {
        let mut draft = CatalogChangeSet::default();
        let mut outcomes = Vec::new();
        let now = context.time.now;
        // No request is decided until a first catalog entry has reached a majority of the
        // configured servers.
        let is_established = own.is_established();
        let mut round = RoundContext {
            catalog: &mut own.catalog,
            group: &own.replica.group,
            view,
            led_for: context.time.now.since(self.began),
            context,
        };
        let is_turn_of_upkeep = self.were_requests_last || self.queue.is_empty();
        if is_turn_of_upkeep {
            self.upkeep.draft(&mut self.awaited, &mut round, &mut draft);
            if draft.is_empty() && is_established {
                self.rebalancing.draft(&mut round, &mut draft);
            }
        }
        self.were_requests_last = draft.is_empty();
        let mut decider = Decider {
            round,
            awaited: &mut self.awaited,
            rebalancing: &mut self.rebalancing,
            gatherings: &self.gatherings,
            offers: &self.upkeep.offers,
            statuses: &self.upkeep.statuses,
        };
        let mut later = Vec::new();
        while draft.is_empty()
            && is_established
            && outcomes.len() < REQUESTS_A_ROUND
            && let Some((asked, until)) = self.queue.pop()
        {
            let decision = decider.decide(&asked, &mut draft, network);
            debug_assert!(draft.is_empty() || !matches!(decision, Err(_) | Ok(Outcome::Later)));
            match decision {
                Ok(Outcome::Later) if until > now => later.push((asked, until)),
                Ok(Outcome::Later) => {
                    outcomes.push((asked, Outcome::Refuse(errors::CLUSTER_NOT_AVAILABLE)))
                }
                Ok(outcome) => outcomes.push((asked, outcome)),
                Err(error) => outcomes.push((asked, Outcome::Refuse(error))),
            }
        }
        self.queue.put_back(later);
        let group = &mut own.replica.group;
        self.round = match (draft.is_empty(), outcomes.is_empty()) {
            (true, true) => {
                context.has_work |= !is_turn_of_upkeep;
                None
            }
            (true, false) => Some(Round {
                index: 0,
                read: group.read(now),
                outcomes,
            }),
            (false, _) => Some(Round {
                index: group.propose(&draft.to_changes(), now),
                read: 0,
                outcomes,
            }),
        };
        // A single-member group confirms a read immediately.
        context.has_work |= self.round.is_some();
    }
}
