//! Decides the API requests of one *round*: a batch of the meta leader's decisions, which are
//! committed together. *Control path.*
//!
//! The requests that a standalone server has too go to the shared [`Decider`], and this module
//! commits its decisions. The others are decided here.
//!
//! | file | what it does |
//! |---|---|
//! | `account_view` | shows an account's streams to the shared decider |
//! | `streams` | commits the creation, update or deletion of a stream |
//! | `peers` | removes or evacuates a stream's peer, and cancels a move |
//! | `operators` | system account requests, about the meta leader, servers and whole accounts |
//!
//! Invariant: a request that is rejected or deferred leaves the round's change set unchanged.

mod account_view;
mod operators;
mod peers;
mod streams;

use super::adoption;
use super::awaited::PendingResponses;
use super::gathering::{StatsQueries, StatsQuery};
use super::offers::Offers;
use super::outcome::Outcome;
use super::rebalancing::Rebalancing;
use super::round::RoundContext;
use super::statuses::ReplicaStatuses;
use crate::catalog::CatalogChangeSet;
use crate::definitions;
use crate::setup::Network;
use crate::sums::RECENT_MAX;
use account_view::AccountView;
use std::sync::Arc;
use trunkline_api::config::AccountLimits;
use trunkline_api::errors::{self, ApiError};
use trunkline_api::json;
use trunkline_base::budget::Meter;
use trunkline_jetstream::api::{Call, Kind, requires_higher_level};
use trunkline_jetstream::catalog::{Decider, Decision, is_dry_run, success_response};
use trunkline_jetstream::cluster::messages::ClientRequest;
use trunkline_jetstream::cluster::{Assignment, DELETED_PREFIX, is_for_stream};
use trunkline_jetstream::stream::Request;

/// Decides the requests of one round. Borrows the parts of the meta leader that this requires.
pub(super) struct RoundDecider<'a> {
    pub(super) round: RoundContext<'a>,
    pub(super) pending_responses: &'a mut PendingResponses,
    pub(super) rebalancing: &'a mut Rebalancing,
    pub(super) stats_queries: &'a StatsQueries,
    pub(super) offers: &'a Offers,
    pub(super) statuses: &'a ReplicaStatuses,
}

impl RoundDecider<'_> {
    /// Decides one request. Adds to `changes` only on success.
    pub(super) fn decide(
        &mut self,
        client_request: &ClientRequest,
        changes: &mut CatalogChangeSet,
        network: &mut dyn Network,
    ) -> Result<Outcome, ApiError> {
        if requires_higher_level(&client_request.headers.0) {
            return Err(errors::REQUIRED_API_LEVEL);
        }
        let Some(call) = Call::parse(client_request.subject.as_bytes()) else {
            return self.decide_for_operator(client_request, changes, network);
        };
        let account = &client_request.account;
        let account_limits = AccountLimits::from_numbers(&client_request.limits)
            .ok_or(errors::NOT_ENABLED_FOR_ACCOUNT)?;
        if self.must_wait(account, &call) {
            return Ok(Outcome::RetryLater);
        }

        let request = Request {
            call,
            reply: &client_request.reply.0,
            headers: &client_request.headers.0,
            body: &client_request.body.0,
        };
        let server = Arc::clone(&self.round.context.setup.server);
        let mut decider = Decider {
            account_limits,
            server: &server,
            meter: &Meter::default(),
            wall_time: self.round.context.time.wall,
            catalog: &mut AccountView {
                account,
                round: &mut self.round,
                network,
            },
        };
        let decision = decider.decide(&request)?;

        // A dry run goes through placement too, because that may fail. Its changes are dropped.
        if is_dry_run(&request) && !matches!(decision, Decision::RetryLater) {
            let dropped = &mut CatalogChangeSet::default();
            self.commit(decision, client_request, &request, dropped, network)?;
            return Ok(Outcome::Respond(success_response(&call)));
        }
        self.commit(decision, client_request, &request, changes, network)
    }

    /// Whether a request cannot be decided yet.
    fn must_wait(&self, account: &str, call: &Call<'_>) -> bool {
        // A stream that awaits adoption must not be reported as missing, or be replaced by an empty
        // one.
        let may_be_adopted = self
            .round
            .catalog
            .stream_by_name(account, call.stream)
            .is_none()
            && adoption::is_imminent(
                account,
                call.stream,
                self.offers,
                self.pending_responses,
                &self.round,
            );
        let needs_stats = matches!(call.kind, Kind::AccountInfo | Kind::StreamList);
        may_be_adopted || needs_stats && self.stats_queries.is_full_for(account)
    }

    /// Adds the changes of a decision to `changes`, and returns how the client gets its response.
    fn commit(
        &mut self,
        decision: Decision,
        client_request: &ClientRequest,
        request: &Request<'_>,
        changes: &mut CatalogChangeSet,
        network: &mut dyn Network,
    ) -> Result<Outcome, ApiError> {
        let account = &client_request.account;
        let call = &request.call;
        let catalog = &*self.round.catalog;
        let stream = catalog
            .stream_by_name(account, call.stream)
            .map(|stream| &**stream)
            .ok_or(errors::STREAM_NOT_FOUND);

        match decision {
            Decision::Respond(payload) => Ok(Outcome::Respond(payload)),
            Decision::RetryLater => Ok(Outcome::RetryLater),
            Decision::Create(entry) => {
                self.create(client_request, *entry, call.kind == Kind::Restore, changes)
            }
            Decision::Exists => {
                let stream = stream?;
                Ok(Outcome::AwaitRevision {
                    number: stream.number,
                    revision: stream.revision,
                    event: None,
                })
            }
            Decision::Update(config) => {
                let stream = stream?;
                let outcome = self.update(client_request, stream, *config, changes)?;
                if !is_dry_run(request) {
                    self.pending_responses.clear_rejection(stream.number);
                }
                Ok(outcome)
            }
            Decision::Delete => {
                let stream = stream?;
                let event = self.delete(client_request, stream, changes);
                Ok(Outcome::AwaitRemoval {
                    numbers: vec![stream.number],
                    payload: success_response(call),
                    events: vec![event],
                })
            }
            Decision::List { page, names } => {
                let streams = names
                    .iter()
                    .filter_map(|name| catalog.stream_by_name(account, name));
                Ok(Outcome::QueryStats(StatsQuery::new(
                    Some(page),
                    streams.cloned().collect(),
                )))
            }
            Decision::AccountInfo => {
                // One more than the maximum tells `limit_to_recent` that the account has too many
                // streams to query them all.
                let streams = catalog.created_streams(account).take(RECENT_MAX + 1);
                Ok(Outcome::QueryStats(StatsQuery::new(
                    None,
                    streams.cloned().collect(),
                )))
            }
            Decision::Other => self.decide_other(account, stream, request, changes, network),
        }
    }

    /// Decides a request that only a cluster has, or one that has found no stream leader.
    fn decide_other(
        &self,
        account: &str,
        stream: Result<&Assignment, ApiError>,
        request: &Request<'_>,
        changes: &mut CatalogChangeSet,
        network: &mut dyn Network,
    ) -> Result<Outcome, ApiError> {
        let call = &request.call;
        if call.is_adoption() {
            return adoption::decide(account, call, &self.round, changes);
        }
        if call.kind == Kind::ConsumerDelete && json::is_empty(request.body) {
            return Ok(self.delete_consumer(stream?, call, changes));
        }
        if !is_for_stream(call) {
            return self.decide_peer_request(stream, request, changes, network);
        }
        match stream {
            Ok(_) => Ok(Outcome::AwaitLeader),
            Err(_) => Err(request.missing_stream_error(&self.round.context.setup.server, true)),
        }
    }

    /// Marks a consumer as deleted, if no server of its stream is up to delete it.
    fn delete_consumer(
        &self,
        stream: &Assignment,
        call: &Call<'_>,
        changes: &mut CatalogChangeSet,
    ) -> Outcome {
        // The definition is a JSON object. Replace its opening brace with the deletion marker.
        if stream.is_offline(&self.round.context.known_peers)
            && let Some(definition) =
                definitions::get(&self.round.catalog.log, stream.number, call.consumer)
            && !definition.starts_with(DELETED_PREFIX)
            && let Some(fields) = definition.strip_prefix(b"{")
        {
            let state = definitions::state_name(stream.number, call.consumer);
            changes
                .definitions
                .insert(state, Some([DELETED_PREFIX, fields].concat()));
            return Outcome::Respond(success_response(call));
        }
        Outcome::AwaitLeader
    }
}
