//! What a stream does for its consumers beside running them: it saves their configurations, and
//! removes the messages that they release. *Hot path.*

use super::Consumers;
use crate::api::ConsumerInfo;
use crate::config::Retention;
use crate::consumer::config::ConsumerConfig;
use crate::consumer::{
    ClientAck, Consumer, ConsumerContext, Event, Interest, Moment, Output, ParentStream, Status,
};
use crate::json::Time;
use crate::stream::jobs::Job;
use crate::stream::retention::Release;
use crate::stream::saved::config_of;
use crate::stream::{Rest, Role, Stream};
use trunkline_log::{Filter, Log, Sequence};

impl Stream {
    /// Adds a consumer. The configuration is checked and complete. It delivers nothing before
    /// [`Consumers::start`].
    pub(super) fn add_consumer(&mut self, name: &str, config: ConsumerConfig) {
        let time = self.time;
        let created = (!config.direct).then(|| (name.into(), Event::Created));
        let consumer = Consumer::new(name, config, &self.parent(), &self.log, time);
        let paused = consumer.counts(time).pause_remaining;
        let paused = paused.map(|_| (name.into(), Event::Paused));
        self.consumers
            .insert(consumer, Time::since_epoch(time.wall));
        self.consumers
            .events
            .extend(created.into_iter().chain(paused));
        self.forget_offline_consumer(name);
        self.save(&config_of(name));
        self.note_redefined(name);
    }

    /// Removes a consumer. Returns whether it was there. If messages were kept only for it, they
    /// go, but for those of a work queue.
    pub fn remove_consumer(&mut self, name: &str) -> bool {
        if self.consumers.get(name).is_some() || self.is_offline_consumer(name) {
            self.note_redefined(name);
        }
        if self.consumers.get(name).is_none() {
            return self.forget_offline_consumer(name);
        }
        self.log.remove_state(&config_of(name));
        self.log.remove_state(name.as_bytes());
        let filter = self.consumers.remove(name, &self.log);
        self.interest_ended(filter.expect("the consumer was there"));
        true
    }

    pub fn consumers(&self) -> &Consumers {
        &self.consumers
    }

    /// A consumer as lists show it.
    pub fn consumer_info(&self, name: &str) -> Option<ConsumerInfo> {
        self.consumer_info_at(name, self.time)
    }

    /// The same, for times between the stream's own calls.
    pub fn consumer_info_at(&self, name: &str, time: Moment) -> Option<ConsumerInfo> {
        let created = self.consumers.created(name)?;
        let consumer = self.consumers.get(name)?;
        let stream = &self.config.name;
        let mut info = ConsumerInfo::new(stream, consumer, created, time);
        info.cluster = self.cluster.as_deref().cloned();
        // All replicas of the stream have it. Clients look for the number that they have asked for.
        let asked = usize::try_from(consumer.config().num_replicas).unwrap_or(0);
        if let Some(cluster) = info.cluster.as_mut().filter(|_| asked > 0) {
            cluster.replicas.truncate(asked - 1);
        }
        Some(info)
    }

    /// The server stops: tells the clients of waiting pull requests, so that they ask elsewhere.
    pub fn shut_down(&mut self) {
        self.consumers.shut_down(Status::ServerShutdown, &self.log);
    }

    /// Writes the progress of all consumers to the log.
    pub fn note_consumers(&mut self) {
        self.consumers.note_all(&mut self.log);
    }

    /// Replaces the configuration of a consumer. The new one is complete and allowed.
    pub(super) fn update_consumer(&mut self, name: &str, config: ConsumerConfig) {
        let time = self.time;
        let mut filters = None;
        // It may cease to be a lasting one, or become one.
        self.note_redefined(name);
        self.tell_consumer(name, time, |consumer, _, outputs| {
            let before = consumer.filter().clone();
            consumer.update(config, time, outputs);
            if *consumer.filter() != before {
                filters = Some((before, consumer.filter().clone()));
            }
        });
        let key = self.consumers.names.get(name).copied();
        if let Some(((before, after), key)) = filters.zip(key) {
            self.consumers.filters.remove(key, &before);
            self.consumers.filters.insert(key, &after);
            self.consumers.refiltered.insert(key);
            self.interest_ended(before);
        }
        self.save(&config_of(name));
        self.note_redefined(name);
    }

    /// Makes the consumers that name a number of replicas follow that of the stream: each has at
    /// most as many, and exactly as many if the stream keeps messages for its consumers.
    pub(in crate::stream) fn fit_replicas_of_consumers(&mut self) {
        let given = self.config.num_replicas;
        let must_agree = self.config.retention != Retention::Limits;
        let unfit = self.consumers.iter().filter(|consumer| {
            let asked = consumer.config().num_replicas;
            asked > given || must_agree && asked != 0 && asked != given
        });
        let unfit: Vec<_> = unfit
            .map(|it| (it.name().to_owned(), it.config().clone()))
            .collect();
        for (name, mut config) in unfit {
            config.num_replicas = given;
            self.update_consumer(&name, config);
        }
    }

    /// Lets `tell` give something to a consumer: a request, an ack, news about its subscribers.
    /// Returns whether it is there.
    #[inline]
    pub fn tell_consumer(
        &mut self,
        name: &str,
        time: Moment,
        tell: impl FnOnce(&mut Consumer, &mut Log, &mut Vec<Output>),
    ) -> bool {
        self.time = time;
        let terms = self.terms();
        let is_there = self.consumers.tell(name, &mut self.log, terms, tell);
        self.begin_releases();
        is_there
    }

    /// Gives an ack to a consumer. Returns whether there is one that takes acks: if not, the client
    /// has no responder.
    #[inline]
    pub fn ack(
        &mut self,
        name: &str,
        ack: &ClientAck<'_>,
        time: Moment,
        interest: &mut dyn Interest,
    ) -> bool {
        let mut is_taken = false;
        self.tell_consumer(name, time, |consumer, log, outputs| {
            is_taken = consumer.takes_acks();
            if is_taken {
                consumer.handle_ack(ack, log, time, interest, outputs);
            }
        });
        is_taken
    }

    /// The account has new subscriptions: push consumers without a subscriber look again.
    pub fn look_for_receivers(&mut self) {
        self.consumers.look_for_receivers();
    }

    /// Does one slice of the consumers' work.
    pub fn run_consumers(&mut self, time: Moment, interest: &mut dyn Interest) -> Rest {
        if self.role != Role::Leading {
            return Rest::Idle;
        }
        self.time = time;
        let terms = self.terms();
        let rest = self.consumers.run(&mut self.log, terms, time, interest);
        self.begin_releases();
        if !self.consumers.dead_letters.is_empty() {
            self.post_dead_letters();
        }
        for name in std::mem::take(&mut self.consumers.inactive) {
            self.remove_consumer(&name);
        }
        // A removal gives a turn to each consumer that hears of it.
        match rest {
            Rest::Idle if !self.consumers.ready.is_empty() => Rest::More,
            rest => rest,
        }
    }

    pub(in crate::stream) fn parent(&self) -> ParentStream<'_> {
        let size = u64::try_from(self.config.max_msg_size).ok();
        ParentStream {
            name: &self.config.name,
            ack_tokens: &self.ack_tokens,
            keeps_one_per_subject: self.config.max_msgs_per_subject == 1,
            message_bytes_max: size
                .filter(|size| *size > 0)
                .unwrap_or(self.server.max_payload as u64),
        }
    }

    fn terms(&self) -> ConsumerContext {
        ConsumerContext {
            releases: self.config.retention != Retention::Limits,
            is_short_of_memory: self.allowance == 0,
            has_replicas: self.config.num_replicas > 1,
        }
    }

    /// A consumer may want fewer messages of this filter than before. A stream with interest
    /// retention removes those that no other one needs. A work queue keeps them.
    pub(in crate::stream) fn interest_ended(&mut self, filter: Filter) {
        if self.config.retention == Retention::Interest {
            let state = self.state();
            self.release(filter, state.first, state.last);
        }
    }

    /// Removes the matching messages of a range that no consumer needs.
    pub(in crate::stream) fn release(&mut self, filter: Filter, first: Sequence, last: Sequence) {
        self.begin(Job::Release(Release::new(filter, first, last)));
    }

    #[inline]
    fn begin_releases(&mut self) {
        while let Some(release) = self.consumers.releases.pop_front() {
            self.begin(Job::Release(release));
        }
    }
}
