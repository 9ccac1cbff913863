//! The consumers of a stream: who hears of its messages, and who still needs them. *Hot path.*
//!
//! Invariants
//! - Only consumers with something to do are run.
//! - A message that only consumers keep is removed when the last of them has released it.

mod removals;

use super::job::{Rest, Slice};
use super::readers::Readers;
use super::saved::config_of;
use super::{Moment, Stream};
use crate::api::ConsumerInfo;
use crate::buffers::shrink;
use crate::config::Retention;
use crate::consumer::config::ConsumerConfig;
use crate::consumer::{
    self, Action, Consumer, Event, Interest, Output, ParentStream, SequenceSet, Status, Terms,
};
use crate::json::Time;
use crate::store::{Filter, Log, Position, Sequence};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::rc::Rc;
use std::time::Duration;
use trunkline_configuration::base::budget::{Meter, price};
use trunkline_configuration::base::clock::Now;
use trunkline_configuration::base::slab::Slab;

/// The consumers of one stream.
#[derive(Debug, Default)]
pub struct Consumers {
    /// Boxed, because one that is left keeps the memory of a whole chunk.
    entries: Slab<Box<Entry>>,
    names: BTreeMap<Rc<str>, u32>,
    readers: Readers,
    /// Those with something to do.
    ready: VecDeque<u32>,
    /// When the others have.
    wakes: BTreeSet<(Now, u32)>,
    /// Push consumers without a subscriber.
    unheard: BTreeSet<u32>,
    /// Those that may have delivered messages which their filters no longer let through.
    refiltered: BTreeSet<u32>,
    /// Whether `outputs` has deliveries.
    has_deliveries: bool,
    /// Messages that are released when their deliveries have left.
    leaving: SequenceSet,
    /// What they have said, as far as it may leave.
    outputs: VecDeque<FromConsumer>,
    /// What waits until the log is durable; positions ascend.
    held: VecDeque<FromConsumer>,
    /// What has happened to them, with their names.
    pub(super) events: VecDeque<(Rc<str>, Event)>,
    /// Those that no client has used for too long.
    inactive: Vec<Rc<str>>,
    /// Whether one of them wants to deliver a message that is not durable yet.
    wants_durable: bool,
    /// The sum of [`Entry::counted`].
    bytes: usize,
}

#[derive(Debug)]
struct Entry {
    name: Rc<str>,
    consumer: Consumer,
    created: Time,
    /// Whether it is in `ready`. So is a new one until its creation is answered: before that it
    /// must not deliver.
    is_ready: bool,
    wake: Now,
    /// Its memory, when it was last counted.
    counted: usize,
}

/// Something that a consumer wants to have done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FromConsumer {
    pub consumer: Rc<str>,
    pub output: Output,
}

/// Consumers that are run in one slice.
const CONSUMERS_A_SLICE: usize = 8;

/// Consumers that are freed in one slice.
const FREED_AT_ONCE: usize = 64;

/// How often a push consumer looks whether it still has a subscriber. If it ends soon without one,
/// it looks more often.
const LOOK_EVERY: Duration = Duration::from_secs(1);
const LOOK_EVERY_MIN: Duration = Duration::from_millis(50);

fn look_every(config: &ConsumerConfig) -> Duration {
    match config.inactive_threshold.duration() {
        Duration::ZERO => LOOK_EVERY,
        threshold => threshold.clamp(LOOK_EVERY_MIN, LOOK_EVERY),
    }
}

impl Consumers {
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub fn get(&self, name: &str) -> Option<&Consumer> {
        let entry = self.entries.get(*self.names.get(name)?)?;
        Some(&entry.consumer)
    }

    pub(super) fn get_mut(&mut self, name: &str) -> Option<&mut Consumer> {
        let entry = self.entries.get_mut(*self.names.get(name)?)?;
        Some(&mut entry.consumer)
    }

    /// All consumers, by name.
    pub fn iter(&self) -> impl Iterator<Item = &Consumer> + Clone {
        let entries = self.names.values().filter_map(|key| self.entries.get(*key));
        entries.map(|entry| &entry.consumer)
    }

    /// The stream is deleted: tells the clients that wait.
    pub(super) fn end(&mut self, outputs: &mut Vec<Output>) {
        for key in self.names.values() {
            if let Some(entry) = self.entries.get_mut(*key) {
                entry.consumer.end(|_| Status::ConsumerDeleted, outputs);
            }
        }
    }

    /// The names of consumers in their order, after `after`.
    pub fn names_after(&self, after: &str) -> impl Iterator<Item = &str> {
        let next = (Bound::Excluded(after), Bound::Unbounded);
        self.names.range::<str, _>(next).map(|(name, _)| &**name)
    }

    /// When one of them was created.
    pub(super) fn created(&self, name: &str) -> Option<Time> {
        let entry = self.entries.get(*self.names.get(name)?)?;
        Some(entry.created)
    }

    /// When a consumer has something to do, if no event comes first.
    pub fn next_time(&self) -> Now {
        self.wakes.first().map_or(Now::NEVER, |(wake, _)| *wake)
    }

    /// Adds a consumer. It delivers nothing before [`Consumers::start`].
    pub(super) fn insert(&mut self, consumer: Consumer, created: Time) {
        let filter = consumer.filter().clone();
        let name: Rc<str> = consumer.name().into();
        let is_refiltered = consumer.has_earlier_filter();
        let key = self.entries.insert(Box::new(Entry {
            name: Rc::clone(&name),
            consumer,
            created,
            is_ready: true,
            wake: Now::NEVER,
            counted: 0,
        }));
        self.names.insert(name, key);
        self.readers.insert(key, &filter);
        self.refiltered.extend(is_refiltered.then_some(key));
        self.recount(key);
    }

    /// About the memory that they take.
    pub(super) fn bytes(&self) -> usize {
        self.bytes + self.readers.unused_bytes()
    }

    fn recount(&mut self, key: u32) {
        if let Some(entry) = self.entries.get_mut(key) {
            let before = std::mem::replace(&mut entry.counted, entry.consumer.bytes());
            self.bytes = self.bytes - before + entry.counted;
        }
    }

    /// Does one slice of [`Consumer::prepare`]. Returns whether nothing is left to do.
    pub(super) fn prepare(&mut self, name: &str, log: &Log) -> bool {
        let Some(key) = self.names.get(name).copied() else {
            return true;
        };
        let entry = self.entries.get_mut(key);
        let is_prepared = entry.is_none_or(|entry| entry.consumer.prepare(log));
        self.recount(key);
        is_prepared
    }

    /// Lets a new consumer deliver.
    pub(super) fn start(&mut self, name: &str) {
        let key = self.names.get(name).copied();
        if let Some(entry) = key.and_then(|key| self.entries.get_mut(key)) {
            entry.is_ready = false;
        }
        key.into_iter().for_each(|key| self.wake(key));
    }

    fn wake(&mut self, key: u32) {
        if let Some(entry) = self.entries.get_mut(key) {
            entry.make_ready(key, &mut self.ready);
        }
    }

    /// A message was appended.
    #[inline]
    pub(super) fn appended(&mut self, subject: &[u8], sequence: Sequence, meter: &Meter) {
        let Consumers {
            entries,
            readers,
            ready,
            ..
        } = self;
        readers.visit(subject, meter, |key| {
            if let Some(entry) = entries.get_mut(key) {
                entry.consumer.appended(sequence);
                entry.make_ready(key, ready);
            }
        });
    }

    /// Whether a consumer wants messages of this subject.
    pub(super) fn want(&self, subject: &[u8], meter: &Meter) -> bool {
        let mut is_wanted = false;
        self.readers.visit(subject, meter, |_| is_wanted = true);
        is_wanted
    }

    /// Frees some consumers of a stream that has ended. Returns whether these were the last ones.
    pub fn free_some(&mut self) -> bool {
        for _ in 0..FREED_AT_ONCE {
            let Some((_, key)) = self.names.pop_first() else {
                return true;
            };
            self.entries.remove(key);
        }
        false
    }

    /// Whether there are push consumers without a subscriber.
    pub fn has_unheard(&self) -> bool {
        !self.unheard.is_empty()
    }

    /// Whether something waits until the log is durable.
    pub(super) fn await_log(&self) -> bool {
        self.wants_durable || !self.held.is_empty()
    }

    pub(super) fn shrink(&mut self) {
        shrink(&mut self.outputs);
        shrink(&mut self.held);
        shrink(&mut self.events);
    }

    /// The next output that may leave.
    fn pop(&mut self, durable: Position) -> Option<FromConsumer> {
        let is_durable = |held: &FromConsumer| held.output.rests_on <= durable;
        if self.held.front().is_some_and(is_durable) {
            return self.held.pop_front();
        }
        self.has_deliveries &= !self.outputs.is_empty();
        self.outputs.pop_front()
    }
}

impl Entry {
    fn make_ready(&mut self, key: u32, ready: &mut VecDeque<u32>) {
        if !std::mem::replace(&mut self.is_ready, true) {
            ready.push_back(key);
        }
    }
}

impl Stream {
    /// Adds a consumer. The configuration is checked and complete. It delivers nothing before
    /// [`Consumers::start`].
    pub(super) fn add_consumer(&mut self, name: &str, config: ConsumerConfig) {
        let time = self.time;
        let consumer = Consumer::new(name, config, &self.parent(), &self.log, time);
        self.consumers
            .insert(consumer, Time::since_epoch(time.wall));
        let created = (name.into(), Event::Created);
        self.consumers.events.push_back(created);
        self.forget_offline_consumer(name);
        self.save(&config_of(name));
    }

    /// Removes a consumer. Returns whether it was there. If messages were kept only for it, they
    /// go, but for those of a work queue.
    pub fn remove_consumer(&mut self, name: &str) -> bool {
        let Some(key) = self.consumers.names.remove(name) else {
            return self.forget_offline_consumer(name);
        };
        let Some(mut entry) = self.consumers.entries.remove(key) else {
            return false;
        };
        self.consumers.bytes -= entry.counted;
        self.consumers.wakes.remove(&(entry.wake, key));
        self.consumers.ready.retain(|ready| *ready != key);
        self.consumers.unheard.remove(&key);
        self.consumers.refiltered.remove(&key);
        let filter = entry.consumer.filter();
        self.consumers.readers.remove(key, filter);
        self.log.remove_state(&config_of(name));
        self.log.remove_state(name.as_bytes());
        let mut outputs = Vec::new();
        entry.consumer.answer_acks(self.log.end(), &mut outputs);
        entry
            .consumer
            .end(|_| Status::ConsumerDeleted, &mut outputs);
        self.take_outputs(&entry.name, outputs);
        let deleted = (entry.name, Event::Deleted);
        self.consumers.events.push_back(deleted);
        self.interest_ended(entry.consumer.filter().clone());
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
        Some(ConsumerInfo::new(stream, consumer, created, time))
    }

    /// The server stops: tells the clients of waiting pull requests, so that they ask elsewhere.
    pub fn shut_down(&mut self) {
        let keys: Vec<u32> = self.consumers.names.values().copied().collect();
        for key in keys {
            let entry = &mut self.consumers.entries[key];
            let mut outputs = Vec::new();
            entry.consumer.end(Status::ServerShutdown, &mut outputs);
            let name = Rc::clone(&entry.name);
            self.take_outputs(&name, outputs);
        }
    }

    /// Writes the progress of all consumers to the log.
    pub fn note_consumers(&mut self) {
        // The server stops, so no client waits for answers.
        let mut answers = Vec::new();
        for key in self.consumers.names.values() {
            if let Some(entry) = self.consumers.entries.get_mut(*key) {
                entry.consumer.note(&mut self.log, &mut answers);
            }
        }
    }

    /// Replaces the configuration of a consumer. The new one is complete and allowed.
    pub(super) fn update_consumer(&mut self, name: &str, config: ConsumerConfig) {
        let time = self.time;
        let mut filters = None;
        self.tell_consumer(name, time, |consumer, _, outputs| {
            let before = consumer.filter().clone();
            consumer.update(config, time, outputs);
            if *consumer.filter() != before {
                filters = Some((before, consumer.filter().clone()));
            }
        });
        let key = self.consumers.names.get(name).copied();
        if let Some(((before, after), key)) = filters.zip(key) {
            self.consumers.readers.remove(key, &before);
            self.consumers.readers.insert(key, &after);
            self.consumers.refiltered.insert(key);
            self.interest_ended(before);
        }
        self.save(&config_of(name));
    }

    /// Lets `tell` give something to a consumer: a request, an ack, news about its subscribers.
    /// Returns whether it is there.
    pub fn tell_consumer(
        &mut self,
        name: &str,
        time: Moment,
        tell: impl FnOnce(&mut Consumer, &mut Log, &mut Vec<Output>),
    ) -> bool {
        self.time = time;
        let terms = self.terms();
        let Some(key) = self.consumers.names.get(name).copied() else {
            return false;
        };
        let Some(entry) = self.consumers.entries.get_mut(key) else {
            return false;
        };
        let mut outputs = Vec::new();
        entry.consumer.terms = terms;
        tell(&mut entry.consumer, &mut self.log, &mut outputs);
        let name = Rc::clone(&entry.name);
        self.take_outputs(&name, outputs);
        self.consumers.recount(key);
        self.consumers.wake(key);
        true
    }

    /// The account has new subscriptions: push consumers without a subscriber look again.
    pub fn look_for_receivers(&mut self) {
        for key in std::mem::take(&mut self.consumers.unheard) {
            self.consumers.wake(key);
        }
    }

    /// Does one slice of the consumers' work.
    pub fn run_consumers(&mut self, time: Moment, interest: &mut dyn Interest) -> Rest {
        self.time = time;
        while let Some((wake, key)) = self.consumers.wakes.first().copied() {
            if wake > time.now {
                break;
            }
            self.consumers.wakes.pop_first();
            self.consumers.wake(key);
        }
        if self.draft.is_behind {
            return Rest::Reading;
        }
        self.consumers.wants_durable = false;
        let terms = self.terms();
        let mut rest = Rest::Idle;
        let mut slice = Slice::new(&self.log, self.consumers.ready.len().min(CONSUMERS_A_SLICE));
        while slice.goes_on(&self.log) {
            let Some(key) = self.consumers.ready.pop_front() else {
                break;
            };
            let Some(entry) = self.consumers.entries.get_mut(key) else {
                continue;
            };
            entry.is_ready = false;
            entry.consumer.terms = terms;
            let mut outputs = Vec::new();
            let log = &mut self.log;
            let look_at = match entry.consumer.config() {
                config if config.is_push() => time.now.after(look_every(config)),
                _ => Now::NEVER,
            };
            match entry.consumer.look_for_receiver(time, interest) {
                true => self.consumers.unheard.insert(key),
                false => self.consumers.unheard.remove(&key),
            };
            let own = entry.consumer.run(time, log, interest, &mut outputs);
            // Deliveries are paid for when they leave. A price here would let publishers outrun
            // them.
            let is_delivery = |output: &Output| matches!(output.action, Action::Deliver(_));
            if own == consumer::Rest::More && !outputs.iter().any(is_delivery) {
                log.meter.count(price::SLICE / 2);
            }
            if entry.consumer.note_due().is_some_and(|due| due <= time.now) {
                entry.consumer.note(log, &mut outputs);
            }
            let name = Rc::clone(&entry.name);
            self.consumers.wakes.remove(&(entry.wake, key));
            entry.wake = entry.consumer.next_time().min(look_at);
            if entry.wake < Now::NEVER {
                self.consumers.wakes.insert((entry.wake, key));
            }
            self.take_outputs(&name, outputs);
            self.consumers.recount(key);
            match own {
                consumer::Rest::Idle => continue,
                consumer::Rest::More => rest = Rest::More,
                // It is asked again when the log has done something.
                consumer::Rest::Reading | consumer::Rest::Undurable => {
                    self.consumers.wants_durable |= own == consumer::Rest::Undurable;
                    if rest == Rest::Idle {
                        rest = Rest::Reading;
                    }
                }
            }
            self.consumers.wake(key);
        }
        for name in std::mem::take(&mut self.consumers.inactive) {
            self.remove_consumer(&name);
        }
        match rest {
            Rest::Idle if !self.consumers.ready.is_empty() => Rest::More,
            rest => rest,
        }
    }

    /// The next output of a consumer that may leave.
    pub(super) fn next_output(&mut self) -> Option<FromConsumer> {
        self.consumers.pop(self.log.durable())
    }

    pub(super) fn parent(&self) -> ParentStream<'_> {
        let size = u64::try_from(self.config.max_msg_size).ok();
        ParentStream {
            name: &self.config.name,
            keeps_one_per_subject: self.config.max_msgs_per_subject == 1,
            message_bytes_max: size
                .filter(|size| *size > 0)
                .unwrap_or(self.server.max_payload as u64),
        }
    }

    fn terms(&self) -> Terms {
        Terms {
            releases: self.config.retention != Retention::Limits,
            is_short_of_memory: self.allowance == 0,
        }
    }

    /// Does what concerns the stream, and keeps the rest until it may leave.
    fn take_outputs(&mut self, name: &Rc<str>, outputs: Vec<Output>) {
        let durable = self.log.durable();
        for output in outputs {
            let output = match output.action {
                Action::Release(first, last) => {
                    self.release(Filter::all(), first, last);
                    continue;
                }
                Action::ReleaseIfMatching(sequence) => {
                    let is_stored = self.log.subject_of(sequence).is_some();
                    if let Some(consumer) = self.consumers.get(name).filter(|_| is_stored) {
                        self.release(consumer.filter().clone(), sequence, sequence);
                    }
                    continue;
                }
                Action::Deliver(ref delivery) => {
                    self.consumers.has_deliveries = true;
                    if delivery.releases {
                        let sequence = delivery.numbers.stream_sequence;
                        self.consumers.leaving.insert(sequence);
                    }
                    output
                }
                Action::Event(event) => {
                    // It may become an advisory, in the same slice.
                    self.log.meter.count(price::ERROR);
                    self.consumers.events.push_back((Rc::clone(name), event));
                    continue;
                }
                Action::DeleteInactive => {
                    self.consumers.inactive.push(Rc::clone(name));
                    continue;
                }
                _ => output,
            };
            let queue = match output.rests_on <= durable {
                true => &mut self.consumers.outputs,
                false => &mut self.consumers.held,
            };
            queue.push_back(FromConsumer {
                consumer: Rc::clone(name),
                output,
            });
        }
    }
}
