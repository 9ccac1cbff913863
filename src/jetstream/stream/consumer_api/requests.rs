//! Validates and executes consumer requests. The checks run in nats-server's order. *Control path.*

use super::definitions::PendingResponse;
use super::responses::{
    ConsumerChange, ConsumerInfoJob, ListConsumers, ResetConsumer, consumer_info_response,
};
use super::{ConsumerJob, DefinitionWatch, Definitions};
use crate::api::{
    self, Action, ConsumerList, Kind, NamesRequest, Page, PauseRequest, PauseResponse,
    ResetRequest, Success,
};
use crate::config::Retention;
use crate::config::channel::channel_of;
use crate::config::extensions::CONSUMER_EXTENSIONS;
use crate::consumer::config::{self, ConsumerConfig};
use crate::consumer::{BASE_BYTES, Consumer, Interest};
use crate::errors::{self, ApiError};
use crate::history::Actor;
use crate::json::{Nanos, Time};
use crate::stream::Request;
use crate::stream::consumers::CONSUMER_NAME_BYTES_MAX;
use crate::stream::core::Core;
use std::fmt::Debug;

/// Maximum number of names in one response.
const NAMES_PAGE_SIZE: usize = 1024;
/// Maximum number of consumers in one response.
const CONSUMERS_PAGE_SIZE: usize = 256;
/// Maximum number of waiting pull requests whose interest one list request checks. Any further ones
/// are counted as waiting, even if their clients have left.
const MAX_CHECKED_PULLS: usize = 4096;

/// Validates and executes the consumer requests of a stream.
#[derive(Debug)]
pub(in crate::stream) struct ConsumerRequests<'a> {
    pub(in crate::stream) core: &'a mut Core,
    watch: &'a mut Option<Box<DefinitionWatch>>,
}

impl<'a> ConsumerRequests<'a> {
    #[inline]
    pub(in crate::stream) fn new(
        core: &'a mut Core,
        watch: &'a mut Option<Box<DefinitionWatch>>,
    ) -> Self {
        ConsumerRequests { core, watch }
    }

    /// Executes a request. Returns the job that will respond, or `None` if the response was already
    /// sent.
    pub(in crate::stream) fn handle(
        &mut self,
        request: &Request<'_>,
        interest: &mut dyn Interest,
    ) -> Result<Option<ConsumerJob>, ApiError> {
        let response_type = request.call.response_type;
        let payload = match request.call.kind {
            Kind::ConsumerCreate | Kind::DurableCreate => {
                return self.create_consumer(request, interest);
            }
            Kind::ConsumerNames => {
                let mut list = self.name_page(request, NAMES_PAGE_SIZE)?;
                list.page = list.page.truncate(list.consumers.len());
                let payload = api::serialize_response(response_type, Ok(list));
                self.core
                    .respond_informational(request.reply, b"", &payload);
                return Ok(None);
            }
            Kind::ConsumerList => return self.list_consumers(request, interest),
            Kind::ConsumerInfo => return self.consumer_info(request, interest),
            Kind::ConsumerDelete => {
                request.check_empty_body()?;
                if !self.definitions().remove_consumer(request.call.consumer) {
                    return Err(errors::CONSUMER_NOT_FOUND);
                }
                api::serialize_response(response_type, Ok(Success::DONE))
            }
            Kind::ConsumerPause => api::serialize_response(response_type, Ok(self.pause(request)?)),
            Kind::ConsumerUnpin => {
                self.unpin(request)?;
                api::serialize_response(response_type, Ok(Success::default()))
            }
            // The only remaining kind is a consumer reset.
            _ => return self.reset_consumer(request),
        };

        let confirmation = PendingResponse::new(request.call.consumer, request.reply, payload);
        Ok(Some(ConsumerJob::Confirm(Box::new(confirmation))))
    }

    fn consumer_info(
        &mut self,
        request: &Request<'_>,
        interest: &mut dyn Interest,
    ) -> Result<Option<ConsumerJob>, ApiError> {
        let wants_status = request.wants_status()?;
        let name = request.call.consumer;
        if self.core.consumers.get(name).is_none() {
            return consumer_info_response(self.core, name, false).map(|_| None);
        }

        self.check_client_interest(name, interest);
        let mut job = ConsumerInfoJob::new(name.to_owned(), ConsumerChange::Nothing, request);
        job.wants_status = wants_status;
        Ok(Some(ConsumerJob::Info(Box::new(job))))
    }

    fn list_consumers(
        &mut self,
        request: &Request<'_>,
        interest: &mut dyn Interest,
    ) -> Result<Option<ConsumerJob>, ApiError> {
        let list = self.name_page(request, CONSUMERS_PAGE_SIZE)?;
        let mut checked_pulls = 0;
        for name in &list.consumers {
            if checked_pulls < MAX_CHECKED_PULLS {
                checked_pulls += self.check_client_interest(name, interest);
            }
        }
        let list = ListConsumers::new(list, request);
        Ok(Some(ConsumerJob::List(Box::new(list))))
    }

    /// Refreshes a consumer's view of its clients, which may have just come or gone. Returns the
    /// number of pull requests checked.
    fn check_client_interest(&mut self, name: &str, interest: &mut dyn Interest) -> usize {
        let time = self.core.time;
        let mut pull_count = 0;
        self.core
            .with_consumer(name, time, |consumer, log, outputs| {
                // The state in a response must survive a failover.
                if log.is_replicated() && consumer.save_deadline().is_some() {
                    consumer.save_progress(log, outputs);
                }
                pull_count = consumer.counts(time).waiting;
                consumer.check_client_interest(time, interest);
            });
        pull_count
    }

    /// Returns the requested page of consumer names.
    fn name_page(
        &self,
        request: &Request<'_>,
        limit: usize,
    ) -> Result<ConsumerList<String>, ApiError> {
        let options: NamesRequest = request.optional_body(&self.core.server)?;
        let total = self.core.consumers.listed_count();
        let offset = usize::try_from(options.offset).unwrap_or(0).min(total);

        let page = Page {
            total,
            offset,
            limit,
        };
        let listed = self
            .core
            .consumers
            .iter()
            .filter(|consumer| !consumer.config().direct);
        let names = listed.skip(offset).take(limit).map(Consumer::name);
        let consumers = names.map(str::to_owned).collect();
        Ok(ConsumerList { page, consumers })
    }

    fn create_consumer(
        &mut self,
        request: &Request<'_>,
        interest: &mut dyn Interest,
    ) -> Result<Option<ConsumerJob>, ApiError> {
        let options =
            request.parse_consumer_request(&self.core.server, self.core.cluster.is_some())?;
        let mut config = options.config;
        if !config.serves_clients() {
            self.core.server.owners.check(&self.core.config, &config)?;
            self.adapt_feed_consumer(request, &mut config)?;
        }

        // Complete the configuration, which may inherit from an existing consumer's.
        self.check_client_interest(&config.name, interest);
        let existing = self.config_of(&config.name).ok().cloned();
        if let Some(existing) = &existing {
            // Keep the existing `pause_until`, because only a pause request may change it.
            config.pause_until = existing.pause_until;
            if options.action == Action::Create {
                CONSUMER_EXTENSIONS.inherit(&existing.metadata, &mut config.metadata);
            }
        }
        let stream_threshold = self.core.config.consumer_limits.inactive_threshold;
        let has_threshold =
            config.is_durable() || config.inactive_threshold.max(stream_threshold) != Nanos::ZERO;
        self.complete_config(&mut config, options.pedantic)?;

        // A standalone nats-server compares the configurations before it fills in the default
        // inactive threshold, so it never finds them equal here.
        let is_repeated_create = existing.is_some() && options.action == Action::Create;
        if is_repeated_create && !has_threshold && self.core.cluster.is_none() {
            return Err(errors::CONSUMER_ALREADY_EXISTS);
        }

        let (change, warning) = match existing {
            Some(old) => {
                let warning = self.update_existing(&old, &mut config, options.action)?;
                (ConsumerChange::Updated, warning)
            }
            None if options.action == Action::Update => {
                return Err(errors::CONSUMER_DOES_NOT_EXIST);
            }
            None => (ConsumerChange::Created, self.add_new(&mut config)?),
        };
        if let Some(warning) = warning {
            let text = format!("has a consumer {:?} that {warning}", config.name);
            self.core.warnings.push(text);
        }

        // The response reports whether a push consumer has a subscriber.
        if let Some(consumer) = self.core.consumers.get_mut(&config.name) {
            consumer.check_push_interest(self.core.time, interest);
        }
        let job = ConsumerInfoJob::new(config.name, change, request);
        Ok(Some(ConsumerJob::Info(Box::new(job))))
    }

    /// Checks and applies an update. Returns a warning about the extensions in its metadata.
    fn update_existing(
        &mut self,
        old: &ConsumerConfig,
        new: &mut ConsumerConfig,
        action: Action,
    ) -> Result<Option<String>, ApiError> {
        let is_change = !config::is_same(old, new);
        CONSUMER_EXTENSIONS.record_dropped(&old.metadata, &mut new.metadata, is_change);
        self.check_change(old, new, action)?;

        self.definitions().update_consumer(&old.name, new.clone());
        if new.sourcing {
            self.rewind_feed_consumer(&new.name);
        }
        Ok(CONSUMER_EXTENSIONS.new_warning(&old.metadata, &new.metadata))
    }

    /// Checks and adds a consumer, and names it if necessary. Returns a warning about the
    /// extensions in its metadata.
    fn add_new(&mut self, config: &mut ConsumerConfig) -> Result<Option<String>, ApiError> {
        let mut warning = None;
        if config.is_long_lived() {
            warning = CONSUMER_EXTENSIONS.warning(&config.metadata);
        }

        self.check_new_consumer(config)?;
        if config.name.is_empty() {
            config.name = self.core.consumers.new_name(&mut self.core.random);
        }
        if config.name.len() > CONSUMER_NAME_BYTES_MAX {
            return Err(errors::CONSUMER_NAME_TOO_LONG.with(CONSUMER_NAME_BYTES_MAX));
        }

        self.definitions()
            .add_consumer(&config.name, config.clone());
        Ok(warning)
    }

    /// Fills in the defaults, and runs the checks that involve no other consumer.
    fn complete_config(&self, config: &mut ConsumerConfig, pedantic: bool) -> Result<(), ApiError> {
        config.record_required_level();
        let context = self.core.config_context();
        config::fill_defaults(config, &context, pedantic)?;
        config::check(config, &context)?;
        if config::is_reserved_destination(config.deliver_subject.as_bytes()) {
            return Err(errors::CONSUMER_INVALID_DELIVER_SUBJECT);
        }
        Ok(())
    }

    /// For a dry run, validates a new or an updated consumer. Returns its complete configuration.
    pub(in crate::stream) fn check_definition(
        &self,
        mut config: ConsumerConfig,
    ) -> Result<ConsumerConfig, ApiError> {
        if config.name.is_empty() {
            config.name.clone_from(&config.durable);
        }
        let existing = self.config_of(&config.name).ok();
        if let Some(existing) = existing {
            config.pause_until = existing.pause_until;
        }
        self.complete_config(&mut config, false)?;

        match existing {
            Some(existing) => self.check_change(existing, &config, Action::Update)?,
            None => self.check_new_consumer(&config)?,
        }
        Ok(config)
    }

    fn check_change(
        &self,
        old: &ConsumerConfig,
        new: &ConsumerConfig,
        action: Action,
    ) -> Result<(), ApiError> {
        if action == Action::Create && !config::is_same(old, new) {
            return Err(errors::CONSUMER_ALREADY_EXISTS);
        }

        // A mirror or source unsubscribes before it repeats its request, but the unsubscription may
        // not have propagated here yet.
        let consumer = self.core.consumers.get(&old.name);
        let is_bound = consumer.is_some_and(|consumer| consumer.counts(self.core.time).is_bound);
        let has_subscriber = is_bound && !old.sourcing;
        config::update(old, new, has_subscriber)?;
        if self.core.config.retention == Retention::WorkQueue {
            let others = self.configs().filter(|other| other.name != new.name);
            config::check_work_queue(new, others, &self.core.log.meter)?;
        }

        // With new filters, the consumer may rebuild its last-per-subject list, like a new
        // consumer.
        let old_bytes = if old.filters().eq(new.filters()) {
            old.memory_bytes()
        } else {
            0
        };
        self.core.check_growth(old_bytes, new.memory_bytes())
    }

    fn check_new_consumer(&self, new: &ConsumerConfig) -> Result<(), ApiError> {
        if self.is_consumer_limit_reached(new) {
            return Err(errors::MAXIMUM_CONSUMERS_LIMIT);
        }
        self.core.check_disk(new)?;
        self.core.check_growth(0, BASE_BYTES + new.memory_bytes())?;

        if self.core.config.retention == Retention::WorkQueue {
            let workers = self.configs().filter(|other| other.serves_clients());
            config::check_work_queue(new, workers, &self.core.log.meter)?;
        }
        Ok(())
    }

    /// Whether a consumer limit is reached. A tier's limit applies to the consumers with that
    /// tier's replica count.
    ///
    /// The consumers of mirrors and sources are exempt, and leave the clients their places. A
    /// client can ask for the same kind of consumer, but gets it only while all of them together
    /// are within the limit.
    fn is_consumer_limit_reached(&self, new: &ConsumerConfig) -> bool {
        let requester = self.core.history.requester.as_deref();
        let is_feed = !new.serves_clients();
        if is_feed && !requester.is_some_and(Actor::is_client) {
            return false;
        }

        let stream_config = &self.core.config;
        let account = &self.core.account;
        let replicas_of = |config: &ConsumerConfig| self.core.tier_replicas(config);
        let tier = account
            .for_replicas(replicas_of(new))
            .filter(|limits| limits.is_tier);
        let account_max = tier.as_ref().unwrap_or(account).max_consumers;
        let stream_max = match stream_config.max_consumers {
            // A NATS Streaming channel is limited by `max_subs` instead.
            ..=0 if account_max <= 0 && channel_of(stream_config).is_none() => {
                self.core.server.limits.default_max_consumers
            }
            max => max,
        };

        let is_reached = |max: i64, is_tier_limit: bool| {
            let workers = self.configs().filter(|other| {
                (is_feed || other.serves_clients())
                    && (!is_tier_limit || replicas_of(other) == replicas_of(new))
            });
            let max = usize::try_from(max).unwrap_or(0);
            max > 0 && self.core.consumers.len() >= max && workers.count() >= max
        };
        is_reached(stream_max, false) || is_reached(account_max, tier.is_some())
    }

    fn pause(&mut self, request: &Request<'_>) -> Result<PauseResponse, ApiError> {
        let options: PauseRequest = request.optional_body(&self.core.server)?;
        let name = request.call.consumer;
        let now = Time::since_epoch(self.core.time.wall);

        let mut config = self.config_of(name)?.clone();
        let until = options.pause_until;
        config.pause_until = (!until.is_zero()).then(|| until.into());
        config.record_required_level();
        self.definitions().update_consumer(name, config);

        let remaining_ns = until.nanos().saturating_sub(now.nanos());
        Ok(PauseResponse {
            paused: remaining_ns > 0,
            pause_until: until,
            pause_remaining: Nanos(remaining_ns.max(0)),
        })
    }

    fn unpin(&mut self, request: &Request<'_>) -> Result<(), ApiError> {
        let group = request.parse_unpin(&self.core.server)?.group;
        let name = request.call.consumer;
        if !self.config_of(name)?.priority_groups.contains(&group) {
            return Err(errors::CONSUMER_INVALID_PRIORITY_GROUP);
        }

        let time = self.core.time;
        self.core
            .with_consumer(name, time, |consumer, _, outputs| consumer.unpin(outputs));
        Ok(())
    }

    fn reset_consumer(&self, request: &Request<'_>) -> Result<Option<ConsumerJob>, ApiError> {
        let options: ResetRequest = request.optional_body(&self.core.server)?;
        let from = (options.sequence > 0).then_some(options.sequence);
        let reset = ResetConsumer::new(from, request, self.core);
        Ok(Some(ConsumerJob::Reset(Box::new(reset))))
    }

    fn config_of(&self, name: &str) -> Result<&ConsumerConfig, ApiError> {
        let config = self.core.consumers.get(name).map(Consumer::config);
        config.ok_or(errors::CONSUMER_NOT_FOUND)
    }

    fn configs(&self) -> impl Iterator<Item = &ConsumerConfig> + Clone {
        self.core.consumers.iter().map(Consumer::config)
    }

    fn definitions(&mut self) -> Definitions<'_> {
        Definitions::new(self.core, self.watch)
    }
}
