//! The meta leader. All of its state ends with its term. *Control path.*
//!
//! The leader works in *rounds*. A round starts when all entries are applied, so every decision
//! sees the committed catalog (the meta group's state). A round does one of two things. It performs
//! *upkeep*, which applies the servers' status updates. Or it decides API requests, and stops after
//! the first request that changes the catalog.
//!
//! Edge cases of scaling and placement:
//!
//! - If a server that was to keep the stream goes down during a scale-down, the stream keeps a
//!   running replica instead. The request may get an error and still take effect.
//! - A scale-down while most replicas are down gets error 10008, because the lost replicas may have
//!   acknowledged messages that the others lack. It takes effect when they return, or after a
//!   `peer-remove`.
//! - A scale-down also lowers the `num_replicas` of the stream's consumers.
//! - A full server gets a replica if the other servers form a majority. While its disk is full, a
//!   stream with `max_bytes` that needs it gets error 10005.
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

pub(super) use awaited::PendingResponses;
pub(super) use round::ClusterView;

use super::catalog::CatalogChangeSet;
use super::catalog_replica::CatalogReplica;
use super::context::Context;
use super::decision_queue::DecisionQueue;
use super::requests::PendingRequests;
use super::setup::Network;
use decider::RoundDecider;
use gathering::StatsQueries;
use outcome::Outcome;
use rebalancing::Rebalancing;
use round::RoundContext;
use trunkline_api::advisory::ClusterEvent;
use trunkline_api::errors;
use trunkline_api::json::Time;
use trunkline_base::clock::MonoTime;
use trunkline_consensus::Group;
use trunkline_jetstream::api::{Call, Kind};
use trunkline_jetstream::cluster::messages::ClientRequest;
use upkeep::Upkeep;

#[derive(Debug)]
pub(super) struct MetaLeader {
    term: u64,
    since: Time,
    /// When the term began, on the monotonic clock. `since` is the same moment on the wall clock.
    started_at: MonoTime,
    pub(super) queue: DecisionQueue,
    pub(super) upkeep: Upkeep,
    pub(super) stats_queries: StatsQueries,
    pub(super) rebalancing: Rebalancing,
    pending_responses: PendingResponses,
    round: Option<Round>,
    /// Whether the next round starts with upkeep even if requests are waiting. It is cleared after
    /// a round in which upkeep made changes, so that requests get a turn.
    is_upkeep_due: bool,
}

#[derive(Debug)]
struct Round {
    /// The index of the round's Raft entry, or 0 if the round changes nothing.
    index: u64,
    /// The id of the Raft read that confirms a round without changes, or 0.
    read_id: u64,
    outcomes: Vec<(ClientRequest, Outcome)>,
}

const REQUESTS_PER_ROUND_MAX: usize = 32;

impl MetaLeader {
    /// Starts a term as meta leader, and publishes an advisory in the system account.
    pub(super) fn start(catalog_replica: &CatalogReplica, context: &mut Context) -> MetaLeader {
        context.heartbeat_timer.send_soon();
        context.has_work = true;
        let mut cluster = catalog_replica.describe(&context.known_peers, context.time.now);
        // Unlike a stream's advisory, this one contains the peer id.
        cluster.leader = context.known_peers.me.to_string();
        context.publish_advisory(&ClusterEvent::MetaLeader(&cluster));

        MetaLeader {
            term: catalog_replica.group().term(),
            since: Time::since_epoch(context.time.wall),
            started_at: context.time.now,
            queue: DecisionQueue::default(),
            upkeep: Upkeep::new(),
            stats_queries: StatsQueries::default(),
            rebalancing: Rebalancing::default(),
            pending_responses: PendingResponses::default(),
            round: None,
            is_upkeep_due: false,
        }
    }

    pub(super) fn since(&self) -> Time {
        self.since
    }

    /// Whether this server is still the group's leader, in the same term.
    pub(super) fn is_still_leader(&self, group: &Group) -> bool {
        group.is_leader() && self.term == group.term()
    }

    /// Ends the term. Undecided requests are passed to the next leader, and decided deletions
    /// continue to wait in `deletions`.
    pub(super) fn step_down(
        mut self,
        deletions: &mut PendingResponses,
        requests: &mut PendingRequests,
        context: &mut Context,
    ) {
        let is_read = self.round.as_ref().is_some_and(|round| round.read_id > 0);
        for (request, _) in self.round.into_iter().flat_map(|round| round.outcomes) {
            // The entry may or may not be committed. So retry a request only if its round changed
            // nothing, or if it creates a stream, which is idempotent.
            let call = Call::parse(request.subject.as_bytes());
            if is_read || call.is_some_and(|call| call.kind == Kind::StreamCreate) {
                requests.enqueue(request, context)
            } else {
                context.reject(request, errors::CLUSTER_NOT_AVAILABLE)
            }
        }

        for request in self.stats_queries.into_requests() {
            requests.enqueue(request, context);
        }
        while let Some(queued) = self.queue.pop() {
            requests.enqueue(queued.request, context);
        }
        deletions.take_removals(&mut self.pending_responses);
        self.pending_responses.complete_all(requests, context);
        context.heartbeat_timer.send_soon();
    }

    /// Completes a finished round, responds to waiting requests, and starts the next round.
    pub(super) fn run(
        &mut self,
        catalog_replica: &mut CatalogReplica,
        view: ClusterView<'_>,
        requests: &mut PendingRequests,
        context: &mut Context,
        network: &mut dyn Network,
    ) {
        assert!(
            self.is_still_leader(catalog_replica.group()),
            "a leader ends with its term"
        );

        let applied = catalog_replica.catalog.log.applied().index;
        let confirmed = catalog_replica.group().confirmed_read();
        let completed = self
            .round
            .take_if(|round| round.index <= applied && round.read_id <= confirmed);
        for (request, outcome) in completed.into_iter().flat_map(|round| round.outcomes) {
            if let Outcome::StepDown { successor, .. } = outcome
                && let Some(member) = successor
            {
                let group = &mut catalog_replica.replica.group;
                group.transfer_leadership(member, "a step-down was requested", context.time.now);
            }
            if let Outcome::QueryStats(mut query) = outcome {
                query.limit_to_recent(&request, &catalog_replica.catalog, view.usage);
                self.stats_queries.start(request, *query, context, network);
            } else {
                self.pending_responses
                    .add(request, outcome, requests, context);
            }
        }

        self.pending_responses
            .complete_ready(&catalog_replica.catalog, requests, context);
        self.stats_queries.complete_ready(view.usage, context);

        if catalog_replica.is_ready_to_lead() && self.round.is_none() {
            self.start_round(catalog_replica, view, context, network);
        }
    }

    fn start_round(
        &mut self,
        catalog_replica: &mut CatalogReplica,
        view: ClusterView<'_>,
        context: &mut Context,
        network: &mut dyn Network,
    ) {
        let mut changes = CatalogChangeSet::default();
        let now = context.time.now;
        // No request is decided until a first catalog entry has reached a majority of the
        // configured servers.
        let is_established = catalog_replica.is_established();
        let mut round = RoundContext {
            catalog: &mut catalog_replica.catalog,
            group: &catalog_replica.replica.group,
            view,
            time_as_leader: context.time.now.since(self.started_at),
            context,
        };

        let is_upkeep_turn = self.is_upkeep_due || self.queue.is_empty();
        if is_upkeep_turn {
            self.upkeep
                .add_to_round(&mut self.pending_responses, &mut round, &mut changes);
            if changes.is_empty() && is_established {
                self.rebalancing.add_due_steps(&mut round, &mut changes);
            }
        }
        self.is_upkeep_due = changes.is_empty();

        let mut outcomes = Vec::new();
        if is_established {
            outcomes = self.decide_requests(round, &mut changes, network);
        }

        // A round without changes still needs a majority to confirm that this server is the leader.
        let group = &mut catalog_replica.replica.group;
        let (index, read_id) = if !changes.is_empty() {
            (group.propose(&changes.to_changes(), now), 0)
        } else if !outcomes.is_empty() {
            (0, group.start_read(now))
        } else {
            context.has_work |= !is_upkeep_turn;
            return;
        };
        self.round = Some(Round {
            index,
            read_id,
            outcomes,
        });
        // A single-member group confirms a read immediately.
        context.has_work = true;
    }

    /// Decides queued requests, until the round has a change or is full.
    fn decide_requests(
        &mut self,
        round: RoundContext<'_>,
        changes: &mut CatalogChangeSet,
        network: &mut dyn Network,
    ) -> Vec<(ClientRequest, Outcome)> {
        let now = round.context.time.now;
        let mut decider = RoundDecider {
            round,
            pending_responses: &mut self.pending_responses,
            rebalancing: &mut self.rebalancing,
            stats_queries: &self.stats_queries,
            offers: &self.upkeep.offers,
            statuses: &self.upkeep.statuses,
        };

        let mut outcomes = Vec::new();
        let mut deferred = Vec::new();
        while changes.is_empty()
            && outcomes.len() < REQUESTS_PER_ROUND_MAX
            && let Some(queued) = self.queue.pop()
        {
            let decision = decider.decide(&queued.request, changes, network);
            debug_assert!(
                changes.is_empty() || !matches!(decision, Err(_) | Ok(Outcome::RetryLater))
            );
            let outcome = match decision {
                Ok(Outcome::RetryLater) if queued.deadline > now => {
                    deferred.push(queued);
                    continue;
                }
                Ok(Outcome::RetryLater) => Outcome::Reject(errors::CLUSTER_NOT_AVAILABLE),
                decision => decision.unwrap_or_else(Outcome::Reject),
            };
            outcomes.push((queued.request, outcome));
        }
        self.queue.put_back(deferred);
        outcomes
    }
}
