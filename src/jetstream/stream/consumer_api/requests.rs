//! Validates and executes consumer requests. The checks run in nats-server's order. *Control path.*

use super::definitions::Confirmation;
use super::responses::{
    Change, ConsumerInfoJob, ListConsumers, ResetConsumer, consumer_info_response,
};
use super::{ConsumerJob, Definitions, Watch};
use crate::api::{
    self, Action, ConsumerList, Kind, NamesRequest, Page, PauseRequest, Paused, ResetRequest,
    Success,
};
use crate::config::Retention;
use crate::config::channel::channel_of;
use crate::config::extensions::OF_CONSUMERS;
use crate::consumer::config::{self, ConsumerConfig};
use crate::consumer::{Interest, OWN_BYTES};
use crate::errors::{self, ApiError};
use crate::json::{Nanos, Time};
use crate::stream::Request;
use crate::stream::core::Core;
use std::fmt::Debug;

/// Maximum number of names in one response.
const NAMES_PAGE_SIZE: usize = 1024;
/// Maximum number of consumers in one response.
const CONSUMERS_PAGE_SIZE: usize = 256;
/// Maximum number of waiting pull requests whose interest one list request checks. Any further ones
/// are counted as waiting, even if their clients have left.
const REQUESTS_CHECKED_MAX: usize = 4096;
const NAME_BYTES_MAX: usize = 255;

/// Validates and executes the consumer requests of a stream.
#[derive(Debug)]
pub(in crate::stream) struct ConsumerRequests<'a> {
    pub(super) core: &'a mut Core,
    watch: &'a mut Option<Box<Watch>>,
}

impl<'a> ConsumerRequests<'a> {
    #[inline]
    pub(in crate::stream) fn new(core: &'a mut Core, watch: &'a mut Option<Box<Watch>>) -> Self {
        ConsumerRequests { core, watch }
    }

    /// Executes a request. Returns the job that will respond, or `None` if the response was already
    /// sent.
    pub(in crate::stream) fn handle(
        &mut self,
        request: &Request<'_>,
        interest: &mut dyn Interest,
    ) -> Result<Option<ConsumerJob>, ApiError> {
        let kind = request.call.kind;
        let answer = request.call.answer;
        let payload = match kind {
            Kind::ConsumerCreate | Kind::DurableCreate => {
                return self.create_consumer(request, interest);
            }
            Kind::ConsumerNames => {
                let mut list = self.list(request, NAMES_PAGE_SIZE)?;
                list.page = list.page.cut_to(list.consumers.len());
                self.core
                    .inform(request.reply, b"", &api::answer(answer, Ok(list)));
                return Ok(None);
            }
            Kind::ConsumerList => return self.list_consumers(request, interest),
            Kind::ConsumerInfo => return self.show_consumer(request, interest),
            Kind::ConsumerDelete => {
                request.no_options()?;
                if !self.definitions().remove_consumer(request.call.consumer) {
                    return Err(errors::CONSUMER_NOT_FOUND);
                }
                api::answer(answer, Ok(Success::DONE))
            }
            Kind::ConsumerPause => api::answer(answer, Ok(self.pause(request)?)),
            Kind::ConsumerUnpin => {
                let unpin = request.unpinning(&self.core.server)?;
                let consumer = self.core.consumers.get(request.call.consumer);
                let consumer = consumer.ok_or(errors::CONSUMER_NOT_FOUND)?;
                if !consumer.config().priority_groups.contains(&unpin.group) {
                    return Err(errors::CONSUMER_INVALID_PRIORITY_GROUP);
                }
                let name = request.call.consumer;
                let time = self.core.time;
                self.core
                    .with_consumer(name, time, |consumer, _, outputs| consumer.unpin(outputs));
                api::answer(answer, Ok(Success::default()))
            }
            // The only remaining kind is a consumer reset.
            _ => return self.reset_consumer(request),
        };
        let confirmation = Confirmation::new(request.call.consumer, request.reply, payload);
        Ok(Some(ConsumerJob::Confirm(Box::new(confirmation))))
    }

    fn show_consumer(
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
        let mut show = ConsumerInfoJob::new(name.to_owned(), Change::Nothing, request);
        show.wants_status = wants_status;
        Ok(Some(ConsumerJob::Show(Box::new(show))))
    }

    fn list_consumers(
        &mut self,
        request: &Request<'_>,
        interest: &mut dyn Interest,
    ) -> Result<Option<ConsumerJob>, ApiError> {
        let list = self.list(request, CONSUMERS_PAGE_SIZE)?;
        let mut requests = 0;
        for name in &list.consumers {
            if requests < REQUESTS_CHECKED_MAX {
                requests += self.check_client_interest(name, interest);
            }
        }
        let list = ListConsumers::new(list, request);
        Ok(Some(ConsumerJob::List(Box::new(list))))
    }

    /// Refreshes a consumer's view of its clients, which may have just come or gone. Returns the
    /// number of pull requests checked.
    fn check_client_interest(&mut self, name: &str, interest: &mut dyn Interest) -> usize {
        let time = self.core.time;
        let mut requests = 0;
        self.core
            .with_consumer(name, time, |consumer, log, outputs| {
                // The state in a response must survive a failover.
                if log.is_replicated() && consumer.save_deadline().is_some() {
                    consumer.note(log, outputs);
                }
                requests = consumer.counts(time).waiting;
                consumer.check_client_interest(time, interest);
            });
        requests
    }

    /// Returns the requested page of consumer names.
    fn list(&self, request: &Request<'_>, limit: usize) -> Result<ConsumerList<String>, ApiError> {
        let options: NamesRequest = request.options(&self.core.server)?;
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
            .filter(|one| !one.config().direct);
        let shown = listed.skip(offset).take(limit);
        let consumers = shown.map(|one| one.name().to_owned()).collect();
        Ok(ConsumerList { page, consumers })
    }

    fn create_consumer(
        &mut self,
        request: &Request<'_>,
        interest: &mut dyn Interest,
    ) -> Result<Option<ConsumerJob>, ApiError> {
        let wanted = request.new_consumer(&self.core.server, self.core.cluster.is_some())?;
        let mut config = wanted.config;
        if !config.is_worker() {
            self.core.server.owners.check(&self.core.config, &config)?;
            self.adapt_feed_consumer(request, &mut config)?;
        }
        self.check_client_interest(&config.name, interest);
        let existing = self
            .core
            .consumers
            .get(&config.name)
            .map(|old| old.config().clone());
        if let Some(existing) = &existing {
            // Keep the existing `pause_until`, because only a pause request may change it.
            config.pause_until = existing.pause_until;
            if wanted.action == Action::Create {
                OF_CONSUMERS.inherit(&existing.metadata, &mut config.metadata);
            }
        }
        config.record_required_level();
        let around = self.core.surroundings();
        let of_stream = self.core.config.consumer_limits.inactive_threshold;
        let has_threshold =
            config.is_durable() || config.inactive_threshold.max(of_stream) != Nanos::ZERO;
        config::fill_in(&mut config, &around, wanted.pedantic)?;
        config::check(&config, &around)?;
        let is_new = existing.is_none();
        if !is_new
            && wanted.action == Action::Create
            && !has_threshold
            && self.core.cluster.is_none()
        {
            // A standalone nats-server compares the configurations before it fills in the default
            // inactive threshold, so it never finds them equal here.
            return Err(errors::CONSUMER_ALREADY_EXISTS);
        }
        let warning = match &existing {
            Some(old) => {
                let is_change = !config::is_same(old, &config);
                OF_CONSUMERS.record_dropped(&old.metadata, &mut config.metadata, is_change);
                OF_CONSUMERS.new_warning(&old.metadata, &config.metadata)
            }
            None => OF_CONSUMERS
                .warning(&config.metadata)
                .filter(|_| config.is_lasting()),
        };
        match existing {
            Some(existing) => {
                self.change_consumer(&existing, config.clone(), wanted.action)?;
                if config.sourcing {
                    self.rewind_feeding(&config.name);
                }
            }
            None if wanted.action == Action::Update => {
                return Err(errors::CONSUMER_DOES_NOT_EXIST);
            }
            None => {
                self.check_new_consumer(&config)?;
                if config.name.is_empty() {
                    config.name = self.core.consumers.new_name(&mut self.core.random);
                }
                if config.name.len() > NAME_BYTES_MAX {
                    return Err(errors::CONSUMER_NAME_TOO_LONG.with(NAME_BYTES_MAX));
                }
                self.definitions()
                    .add_consumer(&config.name, config.clone());
            }
        }
        let warning = warning.map(|it| format!("has a consumer {:?} that {it}", config.name));
        self.core.warnings.extend(warning);
        let time = self.core.time;
        if let Some(consumer) = self.core.consumers.get_mut(&config.name) {
            consumer.check_push_interest(time, interest);
        }
        let change = if is_new {
            Change::Created
        } else {
            Change::Updated
        };
        let show = ConsumerInfoJob::new(config.name, change, request);
        Ok(Some(ConsumerJob::Show(Box::new(show))))
    }

    fn change_consumer(
        &mut self,
        old: &ConsumerConfig,
        new: ConsumerConfig,
        action: Action,
    ) -> Result<(), ApiError> {
        if action == Action::Create && !config::is_same(old, &new) {
            return Err(errors::CONSUMER_ALREADY_EXISTS);
        }
        let counts = self
            .core
            .consumers
            .get(&old.name)
            .map(|own| own.counts(self.core.time));
        // A mirror or source unsubscribes before it repeats its request, but the unsubscription may
        // not have propagated here yet.
        let is_heard = counts.is_some_and(|counts| counts.is_bound) && !old.sourcing;
        config::update(old, &new, is_heard)?;
        if self.core.config.retention == Retention::WorkQueue {
            let all = self.core.consumers.iter().map(|consumer| consumer.config());
            let others = all.filter(|other| other.name != new.name);
            config::check_work_queue(&new, others, &self.core.log.meter)?;
        }
        // With new filters, the consumer may rebuild its last-per-subject list, like a new
        // consumer.
        let before = if old.filters().eq(new.filters()) {
            old.memory()
        } else {
            0
        };
        self.core.check_growth(before, new.memory())?;
        self.definitions().update_consumer(&old.name, new);
        Ok(())
    }

    fn check_new_consumer(&self, new: &ConsumerConfig) -> Result<(), ApiError> {
        let all = self.core.consumers.iter().map(|consumer| consumer.config());
        let counted = all.filter(|other| other.is_worker());
        // The consumer of a mirror or source does not count towards the limit, so it is not subject
        // to it either.
        if new.is_worker() && self.is_consumer_limit_reached(new) {
            return Err(errors::MAXIMUM_CONSUMERS_LIMIT);
        }
        self.core.check_key_order(new)?;
        self.core.check_disk(new)?;
        self.core.check_growth(0, OWN_BYTES + new.memory())?;
        match self.core.config.retention {
            Retention::WorkQueue => config::check_work_queue(new, counted, &self.core.log.meter),
            _ => Ok(()),
        }
    }

    /// Whether a consumer limit is reached. A tier's limit applies to the consumers with that
    /// tier's replica count.
    fn is_consumer_limit_reached(&self, new: &ConsumerConfig) -> bool {
        let stream = &self.core.config;
        let account = &self.core.account;
        let replicas_of = |config: &ConsumerConfig| self.core.tier_of(config);
        let tier = account
            .of_replicas(replicas_of(new))
            .filter(|it| it.is_tier);
        let of_account = tier.as_ref().unwrap_or(account).max_consumers;
        let of_stream = match stream.max_consumers {
            // A NATS Streaming channel is limited by `max_subs` instead.
            ..=0 if of_account <= 0 && channel_of(stream).is_none() => {
                self.core.server.limits.default_max_consumers
            }
            max => max,
        };
        let is_reached = |max: i64, is_of_tier: bool| {
            let all = self.core.consumers.iter().map(|consumer| consumer.config());
            let counted = all.filter(|it| {
                it.is_worker() && (!is_of_tier || replicas_of(it) == replicas_of(new))
            });
            let max = usize::try_from(max).unwrap_or(0);
            max > 0 && self.core.consumers.len() >= max && counted.count() >= max
        };
        is_reached(of_stream, false) || is_reached(of_account, tier.is_some())
    }

    fn pause(&mut self, request: &Request<'_>) -> Result<Paused, ApiError> {
        let wanted: PauseRequest = request.options(&self.core.server)?;
        let name = request.call.consumer;
        let time = self.core.time;
        let consumer = self
            .core
            .consumers
            .get(name)
            .ok_or(errors::CONSUMER_NOT_FOUND)?;
        let mut config = consumer.config().clone();
        let until = wanted.pause_until;
        config.pause_until = (!until.is_zero()).then(|| until.into());
        config.record_required_level();
        self.definitions().update_consumer(name, config);
        let remaining = until
            .nanos()
            .saturating_sub(Time::since_epoch(time.wall).nanos());
        Ok(Paused {
            paused: remaining > 0,
            pause_until: until,
            pause_remaining: Nanos(remaining.max(0)),
        })
    }

    fn reset_consumer(&self, request: &Request<'_>) -> Result<Option<ConsumerJob>, ApiError> {
        let wanted: ResetRequest = request.options(&self.core.server)?;
        let from = (wanted.sequence > 0).then_some(wanted.sequence);
        let reset = ResetConsumer::new(from, request, self.core);
        Ok(Some(ConsumerJob::Reset(Box::new(reset))))
    }

    fn definitions(&mut self) -> Definitions<'_> {
        Definitions::new(self.core, self.watch)
    }
}
