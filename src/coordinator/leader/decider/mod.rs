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
use super::awaited::AwaitedAnswers;
use super::gathering::Gatherings;
use super::offers::Offers;
use super::outcome::Outcome;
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
use trunkline_configuration::config::mqtt::extra_store_index;
use trunkline_jetstream::api::{self, Call, Kind, Success, needs_higher_level};
use trunkline_jetstream::catalog::{read, read_new, reservation};
use trunkline_jetstream::cluster::DELETED_MARK;
use trunkline_jetstream::cluster::messages::ClientRequest;
use trunkline_jetstream::cluster::{Assignment, Phase, is_for_stream};
use trunkline_jetstream::stream::Request;

/// Decides the requests of one round. Borrows the parts of the meta leader that this requires.
pub(super) struct Decider<'a> {
    pub(super) round: RoundContext<'a>,
    pub(super) awaited: &'a mut AwaitedAnswers,
    pub(super) rebalancing: &'a mut Rebalancing,
    pub(super) gatherings: &'a Gatherings,
    pub(super) offers: &'a Offers,
    pub(super) statuses: &'a ReplicaStatuses,
}

impl Decider<'_> {
    /// Decides one request. Adds to `changes` only on success.
    pub(super) fn decide(
        &mut self,
        asked: &ClientRequest,
        draft: &mut CatalogChangeSet,
        network: &mut dyn Network,
    ) -> Result<Outcome, ApiError> {
        if needs_higher_level(&asked.headers.0) {
            return Err(errors::REQUIRED_API_LEVEL);
        }
        let Some(call) = Call::of(asked.subject.as_bytes()) else {
            return self.decide_for_operator(asked, draft, network);
        };
        let request = Request {
            call,
            reply: &asked.reply.0,
            headers: &asked.headers.0,
            body: &asked.body.0,
        };
        let limits =
            AccountLimits::from_numbers(&asked.limits).ok_or(errors::NOT_ENABLED_FOR_ACCOUNT)?;
        let stream = self
            .round
            .catalog
            .named(&asked.account, call.stream)
            .cloned();
        let found = || stream.as_deref().ok_or(errors::STREAM_NOT_FOUND);
        // A stream that awaits adoption must not be reported as missing, or be replaced by an empty
        // one.
        if stream.is_none()
            && adoption::is_imminent(
                &asked.account,
                call.stream,
                self.offers,
                self.awaited,
                &self.round,
            )
        {
            return Ok(Outcome::Later);
        }
        match call.kind {
            Kind::StreamCreate | Kind::Restore
                if extra_store_index(call.stream).is_some()
                    && !self.round.can_spread_sessions() =>
            {
                Err(errors::REQUIRED_API_LEVEL)
            }
            Kind::StreamCreate | Kind::Restore => self.create(asked, &request, &limits, draft),
            Kind::StreamUpdate => self.update(asked, &request, &limits, draft, network),
            Kind::StreamDelete if !json::is_empty(request.body) => Err(errors::NOT_EMPTY_REQUEST),
            Kind::StreamDelete => {
                let stream = found()?;
                draft.put(Assignment {
                    phase: Phase::Deleted,
                    ..stream.clone()
                });
                Ok(Outcome::Removal(
                    vec![stream.number],
                    api::answer(call.answer, Ok(Success::DONE)),
                    vec![self.deletion_event(asked, stream)],
                ))
            }
            Kind::AccountInfo | Kind::StreamNames | Kind::StreamList => {
                self.plan_gathering(asked, &request)
            }
            _ if call.is_adoption() => adoption::decide(&asked.account, &call, &self.round, draft),
            Kind::ConsumerDelete if json::is_empty(request.body) => {
                Ok(self.delete_consumer(found()?, &call, draft))
            }
            _ if is_for_stream(&call) => match stream {
                Some(_) => Ok(Outcome::AwaitLeader),
                None => Err(request.without_stream(&self.round.context.setup.server, true)),
            },
            _ => self.decide_about_peers(found(), &request, draft, network),
        }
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
        draft: &mut CatalogChangeSet,
    ) -> Outcome {
        let is_up = |peer| self.round.context.known_peers.is_up(peer);
        let definition = definitions::get(&self.round.catalog.log, stream.number, call.consumer);
        match definition.filter(|it| !it.starts_with(DELETED_MARK)) {
            // The definition is a JSON object. Replace its opening brace with the deletion marker.
            Some([b'{', fields @ ..]) if !stream.active.iter().copied().any(is_up) => {
                let state = definitions::state_of(stream.number, call.consumer);
                draft
                    .definitions
                    .insert(state, Some([DELETED_MARK, fields].concat()));
                Outcome::Answer(api::answer(call.answer, Ok(Success::DONE)))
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
        let find = |name: &str| Some(&self.round.catalog.named(account, name)?.config);
        config::check_origins(&mut config, pedantic, find)?;
        Ok(config)
    }

    /// Rejects enabling consistent reads while any server would ignore the setting.
    fn check_servers_for_reads(
        &self,
        old: Option<&StreamConfig>,
        new: &StreamConfig,
    ) -> Result<(), ApiError> {
        let is_on = |config: &StreamConfig| config::consistent_reads(config) == Some(true);
        if is_on(new)
            && !old.is_some_and(is_on)
            && let Some(server) = self.round.server_without_consistent_reads()
        {
            return Err(errors::STREAM_INVALID_CONFIG.with(format_args!(
                "{} needs a later release on the server {server}",
                config::CONSISTENT_READS_KEY
            )));
        }
        Ok(())
    }

    fn create(
        &mut self,
        asked: &ClientRequest,
        request: &Request<'_>,
        limits: &AccountLimits,
        draft: &mut CatalogChangeSet,
    ) -> Result<Outcome, ApiError> {
        let config = read_new(request, &self.round.context.setup.server)?;
        let tier = limits
            .of_replicas(config.num_replicas.min(5))
            .ok_or(errors::NO_LIMITS)?;
        let config = self.check_config(&asked.account, config, &tier)?;
        let is_restore = request.call.kind == Kind::Restore;
        if let Some(existing) = self.round.catalog.named(&asked.account, &config.name) {
            if is_restore {
                return Err(errors::STREAM_NAME_IN_USE_FOR_RESTORE);
            }
            return if config::is_same(&existing.config, &config) {
                Ok(Outcome::Show(existing.number, existing.revision, None))
            } else {
                Err(errors::STREAM_NAME_IN_USE)
            };
        }
        self.check_servers_for_reads(None, &config)?;
        self.check_account(&asked.account, &config, &tier, &[])?;
        let wanted = self.round.placer().place(
            &config,
            0,
            &[],
            &self
                .round
                .context
                .known_peers
                .clusters_from(&[asked.origin]),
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
            ..self.event(action, asked, &config.name)
        });
        draft.put(Assignment {
            account: asked.account.clone(),
            number,
            created: config.original_created().unwrap_or(now),
            revision: 1,
            group: u64::from(wanted.len() > 1),
            ordinal: (wanted.len() > 1).then(|| free_ordinal(self.round.catalog)),
            founder: Some((wanted[0], self.round.context.boot_of(wanted[0]))),
            restore_for: is_restore.then(|| asked.reply.clone()),
            active: wanted.clone(),
            holders: wanted.clone(),
            wanted,
            config,
            ..Assignment::default()
        });
        Ok(if is_restore {
            Outcome::LeftToFounder(event)
        } else {
            Outcome::Show(number, 1, Some(event))
        })
    }

    fn update(
        &mut self,
        asked: &ClientRequest,
        request: &Request<'_>,
        limits: &AccountLimits,
        draft: &mut CatalogChangeSet,
        network: &mut dyn Network,
    ) -> Result<Outcome, ApiError> {
        let config: StreamConfig = read(request.body, &self.round.context.setup.server)?;
        let tier = limits
            .of_replicas(config.num_replicas.min(5))
            .ok_or(errors::NO_LIMITS)?;
        let config = self.check_config(&asked.account, config, &tier)?;
        if config.name != request.call.stream {
            return Err(errors::STREAM_MISMATCH);
        }
        let old = self
            .round
            .catalog
            .named(&asked.account, &config.name)
            .cloned();
        let old = old.ok_or(errors::STREAM_NOT_FOUND)?;
        let config = config::update(&old.config, config)?;
        self.check_servers_for_reads(Some(&old.config), &config)?;
        if !old
            .active
            .iter()
            .any(|peer| self.round.context.known_peers.is_up(*peer))
        {
            return Err(errors::STREAM_IS_OFFLINE);
        }
        let is_reshaped = config.num_replicas != old.config.num_replicas
            || config.placement != old.config.placement;
        let can_change =
            self.round.is_led(&old, network) || is_reshaped && self.round.lacks_server(&old);
        if old.previous.is_some() || old.phase != Phase::Ready || !can_change {
            return Ok(Outcome::Later);
        }
        self.check_account(&asked.account, &config, &tier, &old.subjects())?;
        let event = Box::new(Event {
            changes: changed_fields(&old.config, &config),
            ..self.event(Action::StreamUpdated, asked, &config.name)
        });
        let mut new = self.round.placer().replace(&old, &config, asked.origin)?;
        new.previous = Some(std::mem::replace(&mut new.config, config));
        new.revision = old.revision + 1;
        let outcome = Outcome::Show(new.number, new.revision, Some(event));
        self.awaited.forget_refusal(new.number);
        draft.put(new);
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
        own: &[String],
    ) -> Result<(), ApiError> {
        let catalog = &mut *self.round.catalog;
        let is_counted = |it: &StreamConfig| {
            it.name != config.name && (!limits.is_tier || it.num_replicas == config.num_replicas)
        };
        let others = || {
            catalog
                .of_account(account)
                .map(|stream| &stream.config)
                .filter(|it| is_counted(it))
        };
        let max = StreamConfig::limit(limits.max_streams).filter(|max| *max > 0);
        if max.is_some_and(|max| others().count() as u64 >= max) {
            return Err(errors::MAXIMUM_STREAMS_LIMIT);
        }
        let weigh = |it: &StreamConfig| {
            if limits.is_tier {
                reservation(it)
            } else {
                reservation(it).saturating_mul(it.num_replicas.unsigned_abs())
            }
        };
        let before = catalog
            .named(account, &config.name)
            .map(|old| (weigh(&old.config), old.config.num_replicas));
        let grows = before.is_none_or(|(bytes, replicas)| {
            bytes < weigh(config) || replicas != config.num_replicas
        });
        if grows && (limits.max_memory >= 0 || limits.max_storage >= 0) {
            let reserved = others()
                .filter(|it| it.storage == config.storage)
                .map(weigh);
            let reserved = reserved.fold(0, u64::saturating_add);
            let is_new = before.is_none_or(|(_, old)| limits.is_tier && old != config.num_replicas);
            // A new stream needs at least one byte, so an account that is at its limit cannot
            // create one.
            let bytes = weigh(config).max(u64::from(is_new));
            config::check_reservation(limits, config.storage, bytes, reserved, u64::MAX)?;
        }
        catalog.are_free(
            account,
            &config.subjects,
            own,
            Comparison::new(&Meter::default()),
        )
    }
}
