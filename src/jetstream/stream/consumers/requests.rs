//! Requests about the consumers of a stream: their checks in nats-server's order. *Control path.*

use super::Consumers;
use super::showing::{Change, ListConsumers, ResetConsumer, ShowConsumer};
use crate::api::{
    self, Action, ConsumerList, ConsumerRequest, Kind, NamesRequest, Page, PauseRequest, Paused,
    ResetRequest, Success, UnpinRequest, needs_higher_level,
};
use crate::config::channel::channel_of;
use crate::config::{ConsumerLimits, Retention, memory_of, set_required_level};
use crate::consumer::config::{self, AckPolicy, ConsumerConfig, PriorityPolicy, Surroundings};
use crate::consumer::{Consumer, Interest, Moment, OWN_BYTES};
use crate::errors::{self, ApiError};
use crate::json::{self, Nanos, Time};
use crate::stream::jobs::Job;
use crate::stream::request::check_level;
use crate::stream::{Request, Stream};
use trunkline_base::secrets::Secrets;

/// Names in one answer.
const NAMES_SHOWN: usize = 1024;
/// Consumers in one answer.
const CONSUMERS_SHOWN: usize = 256;
/// Waiting pull requests whose clients one list looks for. It shows the others as they were.
const REQUESTS_LOOKED_AT: usize = 4096;
/// Bytes of a name.
const NAME_BYTES_MAX: usize = 255;
/// Letters of a name that the server makes.
const NAME_LENGTH: usize = 8;

impl Stream {
    /// A pull request. Returns whether there is such a consumer: if not, the client has no
    /// responder.
    pub fn next_messages(
        &mut self,
        request: &Request<'_>,
        time: Moment,
        interest: &mut dyn Interest,
    ) -> bool {
        self.tell_consumer(request.call.consumer, time, |consumer, _, outputs| {
            match needs_higher_level(request.headers) {
                true => consumer.refuse_level(request.reply, outputs),
                false => consumer.request(request.body, request.reply, time, interest, outputs),
            }
        })
    }

    /// Answers a request about consumers, unless that needs further slices.
    pub(in crate::stream) fn consumer_request(
        &mut self,
        request: &Request<'_>,
        interest: &mut dyn Interest,
    ) -> Result<(), ApiError> {
        let (kind, answer) = (request.call.kind, request.call.answer);
        let payload = match kind {
            Kind::ConsumerCreate | Kind::DurableCreate => {
                return self.create_consumer(request, interest);
            }
            Kind::ConsumerNames => {
                let mut list = self.list(request, NAMES_SHOWN)?;
                list.page = list.page.cut_to(list.consumers.len());
                self.inform(request.reply, b"", &api::answer(answer, Ok(list)));
                return Ok(());
            }
            Kind::ConsumerList => return self.list_consumers(request, interest),
            Kind::ConsumerInfo => return self.show_consumer(request, interest),
            Kind::ConsumerDelete => {
                check_level(request)?;
                if !json::is_empty(request.body) {
                    return Err(errors::NOT_EMPTY_REQUEST);
                }
                if !self.remove_consumer(request.call.consumer) {
                    return Err(errors::CONSUMER_NOT_FOUND);
                }
                api::answer(answer, Ok(Success::DONE))
            }
            Kind::ConsumerPause => api::answer(answer, Ok(self.pause(request)?)),
            Kind::ConsumerUnpin => {
                check_level(request)?;
                let unpin: UnpinRequest = self.read(request.body)?;
                if unpin.group.is_empty() {
                    return Err(errors::INVALID_JSON.with("consumer group not specified"));
                }
                let consumer = self.consumers.get(request.call.consumer);
                let consumer = consumer.ok_or(errors::CONSUMER_NOT_FOUND)?;
                if !consumer.config().priority_groups.contains(&unpin.group) {
                    return Err(errors::CONSUMER_INVALID_PRIORITY_GROUP);
                }
                let (name, time) = (request.call.consumer, self.time);
                self.tell_consumer(name, time, |consumer, _, outputs| consumer.unpin(outputs));
                api::answer(answer, Ok(Success::default()))
            }
            _ => return self.reset_consumer(request),
        };
        self.confirm(request.call.consumer, request.reply, payload);
        Ok(())
    }

    fn show_consumer(
        &mut self,
        request: &Request<'_>,
        interest: &mut dyn Interest,
    ) -> Result<(), ApiError> {
        check_level(request)?;
        let name = request.call.consumer;
        if self.consumers.get(name).is_none() {
            return self.shown_consumer(name).map(|_| ());
        }
        self.look_for_clients(name, interest);
        self.introduce(name.to_owned(), Change::Nothing, request);
        Ok(())
    }

    fn list_consumers(
        &mut self,
        request: &Request<'_>,
        interest: &mut dyn Interest,
    ) -> Result<(), ApiError> {
        let list = self.list(request, CONSUMERS_SHOWN)?;
        let mut requests = 0;
        for name in &list.consumers {
            if requests < REQUESTS_LOOKED_AT {
                requests += self.look_for_clients(name, interest);
            }
        }
        let list = ListConsumers::new(list, request);
        self.begin(Job::ListConsumers(Box::new(list)));
        Ok(())
    }

    /// Clients may have come or gone just now. Returns how many pull requests were looked at.
    fn look_for_clients(&mut self, name: &str, interest: &mut dyn Interest) -> usize {
        let (time, mut requests) = (self.time, 0);
        self.tell_consumer(name, time, |consumer, log, outputs| {
            // What an answer shows holds after a failover.
            if log.is_replicated() && consumer.note_due().is_some() {
                consumer.note(log, outputs);
            }
            requests = consumer.counts(time).waiting;
            consumer.look_for_clients(time, interest);
        });
        requests
    }

    /// The names on the page that a request asks for.
    fn list(&self, request: &Request<'_>, limit: usize) -> Result<ConsumerList<String>, ApiError> {
        let options: NamesRequest = self.options(request)?;
        let total = self.consumers.listed_count();
        let offset = usize::try_from(options.offset).unwrap_or(0).min(total);
        let page = Page {
            total,
            offset,
            limit,
        };
        let listed = self.consumers.iter().filter(|one| !one.config().direct);
        let shown = listed.skip(offset).take(limit);
        let consumers = shown.map(|one| one.name().to_owned()).collect();
        Ok(ConsumerList { page, consumers })
    }

    fn create_consumer(
        &mut self,
        request: &Request<'_>,
        interest: &mut dyn Interest,
    ) -> Result<(), ApiError> {
        let mut wanted: ConsumerRequest = self.read(request.body)?;
        check_level(request)?;
        set_name(request, &mut wanted)?;
        if wanted.config.num_replicas > 1 && self.cluster.is_none() {
            return Err(errors::STREAM_REPLICAS_NOT_SUPPORTED);
        }
        let mut config = wanted.config;
        if !config.is_worker() {
            self.fit_feeding(request, &mut config)?;
        }
        self.look_for_clients(&config.name, interest);
        let existing = self
            .consumers
            .get(&config.name)
            .map(|old| old.config().clone());
        if let Some(existing) = &existing {
            // Only a request of its own changes a pause.
            config.pause_until = existing.pause_until;
        }
        let level = required_level(&config);
        set_required_level(&mut config.metadata, level);
        let around = self.surroundings();
        let of_stream = self.config.consumer_limits.inactive_threshold;
        let has_threshold =
            config.is_durable() || config.inactive_threshold.max(of_stream) != Nanos::ZERO;
        config::fill_in(&mut config, &around, wanted.pedantic)?;
        config::check(&config, &around)?;
        let is_new = existing.is_none();
        if !is_new && wanted.action == Action::Create && !has_threshold && self.cluster.is_none() {
            // A single nats-server compares before it fills in this default.
            return Err(errors::CONSUMER_ALREADY_EXISTS);
        }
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
                    config.name = self.consumers.new_name(&mut self.random);
                }
                if config.name.len() > NAME_BYTES_MAX {
                    return Err(errors::CONSUMER_NAME_TOO_LONG.with(NAME_BYTES_MAX));
                }
                self.add_consumer(&config.name, config.clone());
            }
        }
        let time = self.time;
        if let Some(consumer) = self.consumers.get_mut(&config.name) {
            consumer.look_for_receiver(time, interest);
        }
        let change = if is_new {
            Change::Created
        } else {
            Change::Updated
        };
        self.introduce(config.name, change, request);
        Ok(())
    }

    fn introduce(&mut self, name: String, change: Change, request: &Request<'_>) {
        let show = ShowConsumer::new(name, change, request);
        self.begin(Job::ShowConsumer(Box::new(show)));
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
            .consumers
            .get(&old.name)
            .map(|own| own.counts(self.time));
        // A feed has ended its subscription before it asks again, but that may not be known here.
        let is_heard = counts.is_some_and(|counts| counts.is_bound) && !old.sourcing;
        config::update(old, &new, is_heard)?;
        if self.config.retention == Retention::WorkQueue {
            let all = self.consumers.iter().map(|consumer| consumer.config());
            let others = all.filter(|other| other.name != new.name);
            config::check_work_queue(&new, others, &self.log.meter)?;
        }
        // With other filters, it may list the last messages of subjects anew, like a new consumer.
        let before = match old.filters().eq(new.filters()) {
            true => memory_of(old),
            false => 0,
        };
        self.check_growth(before, memory_of(&new))?;
        self.update_consumer(&old.name, new);
        Ok(())
    }

    fn check_new_consumer(&self, new: &ConsumerConfig) -> Result<(), ApiError> {
        let all = self.consumers.iter().map(|consumer| consumer.config());
        let counted = all.filter(|other| other.is_worker());
        let limits = [self.config.max_consumers, self.account.max_consumers];
        let max = limits.into_iter().filter(|limit| *limit > 0).min();
        let default = Some(self.server.limits.default_max_consumers).filter(|max| *max > 0);
        // A channel has the limit `max_subs` instead.
        let max = max.or_else(|| default.filter(|_| channel_of(&self.config).is_none()));
        let max = max.and_then(|max| usize::try_from(max).ok());
        let is_full = |max| self.consumers.len() >= max && counted.clone().count() >= max;
        // The consumer of a mirror or a source does not count, so it needs no place either.
        if new.is_worker() && max.is_some_and(is_full) {
            return Err(errors::MAXIMUM_CONSUMERS_LIMIT);
        }
        self.check_disk(new)?;
        self.check_growth(0, OWN_BYTES + memory_of(new))?;
        match self.config.retention {
            Retention::WorkQueue => config::check_work_queue(new, counted, &self.log.meter),
            _ => Ok(()),
        }
    }

    fn pause(&mut self, request: &Request<'_>) -> Result<Paused, ApiError> {
        let wanted: PauseRequest = self.options(request)?;
        let (name, time) = (request.call.consumer, self.time);
        let consumer = self.consumers.get(name).ok_or(errors::CONSUMER_NOT_FOUND)?;
        let mut config = consumer.config().clone();
        let until = wanted.pause_until;
        config.pause_until = (!until.is_zero()).then_some(until);
        let level = required_level(&config);
        set_required_level(&mut config.metadata, level);
        self.update_consumer(name, config);
        let remaining = until
            .nanos()
            .saturating_sub(Time::since_epoch(time.wall).nanos());
        Ok(Paused {
            paused: remaining > 0,
            pause_until: until,
            pause_remaining: Nanos(remaining.max(0)),
        })
    }

    fn reset_consumer(&mut self, request: &Request<'_>) -> Result<(), ApiError> {
        let wanted: ResetRequest = self.options(request)?;
        let from = (wanted.sequence > 0).then_some(wanted.sequence);
        let reset = ResetConsumer::new(from, request);
        self.begin(Job::ResetConsumer(Box::new(reset)));
        Ok(())
    }

    pub(in crate::stream) fn surroundings(&self) -> Surroundings<'_> {
        Surroundings {
            stream: &self.config,
            account: &self.account,
            max_ack_pending: self.server.limits.max_ack_pending,
            max_request_batch: self.server.limits.max_request_batch,
        }
    }
}

impl Consumers {
    /// Whether all consumers are within the limits of a new configuration.
    pub(in crate::stream) fn check_limits(
        &self,
        old: &ConsumerLimits,
        new: &ConsumerLimits,
    ) -> Result<(), ApiError> {
        let (threshold, pending) = (new.inactive_threshold, new.max_ack_pending);
        let has_threshold = threshold > Nanos::ZERO && threshold != old.inactive_threshold;
        let has_pending = pending > 0 && pending != old.max_ack_pending;
        if !has_threshold && !has_pending {
            return Ok(());
        }
        let is_beyond = |consumer: &&Consumer| {
            let config = consumer.config();
            let exceeds = (threshold > Nanos::ZERO && config.inactive_threshold > threshold)
                || (pending > 0 && config.max_ack_pending > pending);
            // A user has not made the consumer of a mirror or a source, and cannot change it.
            exceeds && config.is_worker()
        };
        let beyond: Vec<&str> = self.iter().filter(is_beyond).map(Consumer::name).collect();
        if beyond.is_empty() {
            return Ok(());
        }
        let names = beyond.join(", ");
        let text = format_args!("change to limits violates consumers: {names}");
        Err(errors::STREAM_UPDATE.with(text))
    }

    /// A name for a consumer without one.
    pub(super) fn new_name(&self, names: &mut Secrets) -> String {
        loop {
            let mut name = names.name();
            name.truncate(NAME_LENGTH);
            if self.get(&name).is_none() {
                return name;
            }
        }
    }
}

/// Takes the name from the subject, and compares the two.
fn set_name(request: &Request<'_>, wanted: &mut ConsumerRequest) -> Result<(), ApiError> {
    let call = &request.call;
    let rest = std::str::from_utf8(call.rest).unwrap_or_default();
    let (name, filter) = rest.split_once('.').unwrap_or((rest, ""));
    let config = &mut wanted.config;
    let is_durable = call.kind == Kind::DurableCreate;
    let name = match (is_durable, name) {
        (true, _) => call.consumer.to_owned(),
        (false, "") => config.name.clone(),
        (false, name) => name.to_owned(),
    };
    if call.stream != wanted.stream {
        return Err(errors::STREAM_MISMATCH);
    }
    if name.contains(['/', '\\']) {
        return Err(errors::CONSUMER_NAME_CONTAINS_PATH_SEPARATORS);
    }
    let durable = &config.durable;
    if is_durable && durable.is_empty() {
        return Err(errors::CONSUMER_DURABLE_NAME_NOT_SET);
    }
    let has_name = is_durable || !rest.is_empty();
    if has_name && !durable.is_empty() && *durable != name {
        return Err(errors::CONSUMER_DURABLE_NAME_NOT_MATCH_SUBJECT);
    }
    if !has_name && !durable.is_empty() {
        return Err(errors::CONSUMER_EPHEMERAL_WITH_DURABLE_NAME);
    }
    config.name = name;
    if !filter.is_empty() && !config.filter_subjects.is_empty() {
        return Err(errors::CONSUMER_MULTIPLE_FILTERS_NOT_ALLOWED);
    }
    if !filter.is_empty() && config.filter_subject != filter {
        return Err(errors::CONSUMER_CREATE_FILTER_SUBJECT_MISMATCH);
    }
    Ok(())
}

/// The level of nats-server's API that a consumer needs.
fn required_level(config: &ConsumerConfig) -> u32 {
    let has_pause = config.pause_until.is_some_and(|until| !until.is_zero());
    let has_priorities = config.priority_policy != PriorityPolicy::None
        || config.priority_timeout != Nanos::ZERO
        || !config.priority_groups.is_empty();
    match config.ack_policy {
        AckPolicy::FlowControl => 4,
        _ => u32::from(has_pause || has_priorities),
    }
}
