//! Decides API requests. This file handles the creation, update and deletion of streams. *Control
//! path.*
//!
//! | file | the requests that it decides |
//! |---|---|
//! | `lists` | stream lists and account info |
//! | `peers` | removing or evacuating a stream's peer, and cancelling a move |
//! | `operators` | system account requests, about the meta leader, servers and whole accounts |
//!
//! Invariant: a request that is rejected or deferred leaves the round's change set unchanged. A
//! *round* is one batch of the meta leader's decisions, which are committed together.

mod lists;
mod operators;
mod peers;

use super::adoption;
use super::awaited::PendingResponses;
use super::gathering::StatsQueries;
use super::offers::Offers;
use super::outcome::Outcome;
use super::placement::ReplicaSize;
use super::rebalancing::Rebalancing;
use super::round::RoundContext;
use super::statuses::ReplicaStatuses;
use crate::catalog::CatalogChangeSet;
use crate::definitions;
use crate::hosts::free_ordinal;
use crate::setup::Network;
use trunkline_api::config::{self, AccountLimits, StreamConfig};
use trunkline_api::errors::{self, ApiError};
use trunkline_api::history::{Action, Event, changed_fields, initial_fields};
use trunkline_api::json::{self, Time};
use trunkline_api::patterns::Comparison;
use trunkline_base::budget::Meter;
use trunkline_jetstream::api::{self, Call, Kind, Success, requires_higher_level};
use trunkline_jetstream::catalog::{parse_new_config, read_config, reservation};
use trunkline_jetstream::cluster::DELETED_PREFIX;
use trunkline_jetstream::cluster::messages::ClientRequest;
use trunkline_jetstream::cluster::{Assignment, Phase, is_for_stream};
use trunkline_jetstream::stream::Request;

/// Decides the requests of one round. Borrows the parts of the meta leader that this requires.
pub(super) struct Decider<'a> {
    pub(super) round: RoundContext<'a>,
    pub(super) pending_responses: &'a mut PendingResponses,
    pub(super) rebalancing: &'a mut Rebalancing,
    pub(super) stats_queries: &'a StatsQueries,
    pub(super) offers: &'a Offers,
    pub(super) statuses: &'a ReplicaStatuses,
}

impl Decider<'_> {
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
        let request = Request {
            call,
            reply: &client_request.reply.0,
            headers: &client_request.headers.0,
            body: &client_request.body.0,
        };
        let limits = AccountLimits::from_numbers(&client_request.limits)
            .ok_or(errors::NOT_ENABLED_FOR_ACCOUNT)?;
        let stream = self
            .round
            .catalog
            .stream_by_name(&client_request.account, call.stream)
            .cloned();
        let existing_stream = || stream.as_deref().ok_or(errors::STREAM_NOT_FOUND);
        // A stream that awaits adoption must not be reported as missing, or be replaced by an empty
        // one.
        if stream.is_none()
            && adoption::is_imminent(
                &client_request.account,
                call.stream,
                self.offers,
                self.pending_responses,
                &self.round,
            )
        {
            return Ok(Outcome::RetryLater);
        }
        api::reject_dry_run(call.kind, request.headers)?;
        match call.kind {
            Kind::StreamCreate | Kind::StreamUpdate if api::is_dry_run(request.headers) => {
                self.dry_run(client_request, &request, &limits, network)
            }
            Kind::StreamCreate | Kind::Restore => {
                self.create(client_request, &request, &limits, changes)
            }
            Kind::StreamUpdate => self.update(client_request, &request, &limits, changes, network),
            Kind::StreamDelete if !json::is_empty(request.body) => Err(errors::NOT_EMPTY_REQUEST),
            Kind::StreamDelete => {
                let stream = existing_stream()?;
                changes.put(Assignment {
                    phase: Phase::Deleted,
                    ..stream.clone()
                });
                Ok(Outcome::AwaitRemoval(
                    vec![stream.number],
                    api::serialize_response(call.response_type, Ok(Success::DONE)),
                    vec![self.deletion_event(client_request, stream)],
                ))
            }
            Kind::AccountInfo | Kind::StreamNames | Kind::StreamList => {
                self.plan_stats_query(client_request, &request)
            }
            _ if call.is_adoption() => {
                adoption::decide(&client_request.account, &call, &self.round, changes)
            }
            Kind::ConsumerDelete if json::is_empty(request.body) => {
                Ok(self.delete_consumer(existing_stream()?, &call, changes))
            }
            _ if is_for_stream(&call) => match stream {
                Some(_) => Ok(Outcome::AwaitLeader),
                None => Err(request.missing_stream_error(&self.round.context.setup.server, true)),
            },
            _ => self.decide_peer_request(existing_stream(), &request, changes, network),
        }
    }

    /// Decides a creation or an update, and drops its changes.
    fn dry_run(
        &mut self,
        client_request: &ClientRequest,
        request: &Request<'_>,
        limits: &AccountLimits,
        network: &mut dyn Network,
    ) -> Result<Outcome, ApiError> {
        let changes = &mut CatalogChangeSet::default();
        let outcome = if request.call.kind == Kind::StreamCreate {
            self.create(client_request, request, limits, changes)?
        } else {
            self.update(client_request, request, limits, changes, network)?
        };
        if matches!(outcome, Outcome::RetryLater) {
            return Ok(outcome);
        }

        let response = api::serialize_response(request.call.response_type, Ok(Success::DONE));
        Ok(Outcome::Respond(response))
    }

    /// The history event for a change that `request` makes to a stream.
    fn event(&self, action: Action, request: &ClientRequest, stream: &str) -> Event {
        Event {
            by: request.actor.as_deref().cloned(),
            ..Event::new(
                action,
                &request.account,
                stream,
                self.round.context.time.wall,
            )
        }
    }

    fn deletion_event(&self, request: &ClientRequest, stream: &Assignment) -> Event {
        Event {
            id: Event::deletion_id(stream.number),
            account: stream.account.clone(),
            uncounted: true,
            ..self.event(Action::StreamDeleted, request, stream.name())
        }
    }

    /// Marks a consumer as deleted, if no server of its stream is up to delete it.
    fn delete_consumer(
        &self,
        stream: &Assignment,
        call: &Call<'_>,
        changes: &mut CatalogChangeSet,
    ) -> Outcome {
        let is_up = |peer| self.round.context.known_peers.is_up(peer);
        let definition = definitions::get(&self.round.catalog.log, stream.number, call.consumer);
        match definition.filter(|definition| !definition.starts_with(DELETED_PREFIX)) {
            // The definition is a JSON object. Replace its opening brace with the deletion marker.
            Some([b'{', fields @ ..]) if !stream.active.iter().copied().any(is_up) => {
                let state = definitions::state_name(stream.number, call.consumer);
                changes
                    .definitions
                    .insert(state, Some([DELETED_PREFIX, fields].concat()));
                Outcome::Respond(api::serialize_response(
                    call.response_type,
                    Ok(Success::DONE),
                ))
            }
            _ => Outcome::AwaitLeader,
        }
    }

    fn check_config(
        &self,
        account: &str,
        config: StreamConfig,
        limits: &AccountLimits,
    ) -> Result<StreamConfig, ApiError> {
        let pedantic = config.pedantic;
        let mut config = config::check(config, limits, &self.round.context.setup.server.limits)?;
        let find = |name: &str| Some(&self.round.catalog.stream_by_name(account, name)?.config);
        config::check_origins(&mut config, pedantic, find)?;
        Ok(config)
    }

    fn create(
        &mut self,
        client_request: &ClientRequest,
        request: &Request<'_>,
        limits: &AccountLimits,
        changes: &mut CatalogChangeSet,
    ) -> Result<Outcome, ApiError> {
        let config = parse_new_config(request, &self.round.context.setup.server)?;
        let tier = limits
            .for_replicas(config.num_replicas.min(5))
            .ok_or(errors::NO_LIMITS)?;
        let config = self.check_config(&client_request.account, config, &tier)?;
        let is_restore = request.call.kind == Kind::Restore;
        if let Some(existing) = self
            .round
            .catalog
            .stream_by_name(&client_request.account, &config.name)
        {
            if is_restore {
                return Err(errors::STREAM_NAME_IN_USE_FOR_RESTORE);
            }
            return if config::is_same(&existing.config, &config) {
                Ok(Outcome::AwaitRevision(
                    existing.number,
                    existing.revision,
                    None,
                ))
            } else {
                Err(errors::STREAM_NAME_IN_USE)
            };
        }
        self.check_account(&client_request.account, &config, &tier, &[])?;
        let servers = self.round.placer().place(
            &config,
            ReplicaSize::default(),
            &[],
            &self
                .round
                .context
                .known_peers
                .clusters_from(&[client_request.origin]),
        )?;
        // Clear the top bit, because half of all numbers are reserved for Raft logs. The lowest
        // numbers are not used for streams either.
        let number = (self.round.context.rng.next_u64() >> 1).max(2);
        let now = Time::since_epoch(self.round.context.time.wall);
        let action = if is_restore {
            Action::StreamRestored
        } else {
            Action::StreamCreated
        };
        let event = Box::new(Event {
            changes: initial_fields(&config),
            ..self.event(action, client_request, &config.name)
        });
        changes.put(Assignment {
            account: client_request.account.clone(),
            number,
            created: config.original_created().unwrap_or(now),
            revision: 1,
            group: u64::from(servers.len() > 1),
            ordinal: (servers.len() > 1).then(|| free_ordinal(self.round.catalog)),
            founder: Some((servers[0], self.round.context.boot_id_of(servers[0]))),
            restore_for: is_restore.then(|| client_request.reply.clone()),
            active: servers.clone(),
            holders: servers.clone(),
            wanted: servers,
            config,
            ..Assignment::default()
        });
        Ok(if is_restore {
            Outcome::FounderResponds(event)
        } else {
            Outcome::AwaitRevision(number, 1, Some(event))
        })
    }

    fn update(
        &mut self,
        client_request: &ClientRequest,
        request: &Request<'_>,
        limits: &AccountLimits,
        changes: &mut CatalogChangeSet,
        network: &mut dyn Network,
    ) -> Result<Outcome, ApiError> {
        let config = read_config(request, &self.round.context.setup.server)?;
        let tier = limits
            .for_replicas(config.num_replicas.min(5))
            .ok_or(errors::NO_LIMITS)?;
        let config = self.check_config(&client_request.account, config, &tier)?;
        if config.name != request.call.stream {
            return Err(errors::STREAM_MISMATCH);
        }
        let old = self
            .round
            .catalog
            .stream_by_name(&client_request.account, &config.name)
            .cloned();
        let old = old.ok_or(errors::STREAM_NOT_FOUND)?;
        let config = config::update(&old.config, config)?;
        if !old
            .active
            .iter()
            .any(|peer| self.round.context.known_peers.is_up(*peer))
        {
            return Err(errors::STREAM_IS_OFFLINE);
        }
        let placement_changed = config.num_replicas != old.config.num_replicas
            || config.placement != old.config.placement;
        let can_change = self.round.has_leader(&old, network)
            || placement_changed && self.round.is_partly_down(&old);
        if old.previous.is_some() || old.phase != Phase::Ready || !can_change {
            return Ok(Outcome::RetryLater);
        }
        self.check_account(&client_request.account, &config, &tier, &old.subjects())?;
        let event = Box::new(Event {
            changes: changed_fields(&old.config, &config),
            ..self.event(Action::StreamUpdated, client_request, &config.name)
        });
        let mut new = self
            .round
            .placer()
            .reconfigure(&old, &config, client_request.origin)?;
        if !api::is_dry_run(request.headers) {
            self.pending_responses.clear_rejection(new.number);
        }
        // Programs repeat an update each time they start. One that changes nothing is not written.
        if new == *old && config.eq_with_time_zones(&old.config) {
            return Ok(Outcome::AwaitRevision(
                old.number,
                old.revision,
                Some(event),
            ));
        }

        new.previous = Some(std::mem::replace(&mut new.config, config));
        new.revision = old.revision + 1;
        let outcome = Outcome::AwaitRevision(new.number, new.revision, Some(event));
        changes.put(new);
        Ok(outcome)
    }

    /// Checks that a stream fits within the account's limits, replacing any existing stream with
    /// the same name. `own_subjects` are the existing stream's subjects. An untiered limit counts
    /// every replica, and a tiered limit counts only one.
    fn check_account(
        &mut self,
        account: &str,
        config: &StreamConfig,
        limits: &AccountLimits,
        own_subjects: &[String],
    ) -> Result<(), ApiError> {
        let catalog = &mut *self.round.catalog;
        let is_counted = |other: &StreamConfig| {
            other.name != config.name
                && (!limits.is_tier || other.num_replicas == config.num_replicas)
        };
        let others = || {
            catalog
                .account_streams(account)
                .map(|stream| &stream.config)
                .filter(|other| is_counted(other))
        };
        let max = StreamConfig::limit(limits.max_streams).filter(|max| *max > 0);
        if max.is_some_and(|max| others().count() as u64 >= max) {
            return Err(errors::MAXIMUM_STREAMS_LIMIT);
        }
        let reserved_bytes = |other: &StreamConfig| {
            if limits.is_tier {
                reservation(other)
            } else {
                reservation(other).saturating_mul(other.num_replicas.unsigned_abs())
            }
        };
        let previous = catalog
            .stream_by_name(account, &config.name)
            .map(|old| (reserved_bytes(&old.config), old.config.num_replicas));
        let needs_more_space = previous.is_none_or(|(bytes, replicas)| {
            bytes < reserved_bytes(config) || replicas != config.num_replicas
        });
        if needs_more_space && (limits.max_memory >= 0 || limits.max_storage >= 0) {
            let reserved = others()
                .filter(|other| other.storage == config.storage)
                .map(reserved_bytes);
            let reserved = reserved.fold(0, u64::saturating_add);
            let is_new =
                previous.is_none_or(|(_, old)| limits.is_tier && old != config.num_replicas);
            // A new stream needs at least one byte, so an account that is at its limit cannot
            // create one.
            let bytes = reserved_bytes(config).max(u64::from(is_new));
            config::check_reservation(limits, config.storage, bytes, reserved, u64::MAX)?;
        }
        catalog.check_subjects_free(
            account,
            &config.subjects,
            own_subjects,
            Comparison::new(&Meter::default()),
        )
    }
}
