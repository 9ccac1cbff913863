//! The consumers of a stream: which are notified of its messages, and which still need them. *Hot
//! path.*
//!
//! [`Consumers`] owns them, schedules them to run, and queues their outputs. It reads the log and
//! writes their progress to it, but never removes a message. The stream's core does that.
//!
//! Invariants
//! - Only consumers with work to do are run.
//! - An ack wait does not expire while its delivery is waiting for the log.
//! - A message that is only kept for consumers is removed once the last of them has *released* it,
//!   which means that the consumer no longer needs it.

mod arrivals;
mod checks;
mod filters;
mod outputs;
mod release;
mod removals;
mod sending;
mod turns;
mod unanswered;

use super::SliceStatus;
use crate::consumer::{Action, Consumer, Event, Moment, Output, ReplySubject, Status};
use crate::interest_waiters::InterestWaiters;
use crate::json::Time;
use filters::Filters;
use outputs::Outputs;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Debug;
use std::ops::Bound;
use std::sync::Arc;
use trunkline_base::budget::Meter;
use trunkline_base::clock::MonoTime;
use trunkline_base::slab::Slab;
use trunkline_log::buffers::{IDLE_CAPACITY_BYTES, shrink};
use trunkline_log::{Filter, Log, Position, Sequence};

pub(super) use outputs::ConsumerOutput;
pub(super) use release::ReleaseJob;

/// Maximum length of a consumer's name.
pub(super) const CONSUMER_NAME_BYTES_MAX: usize = 255;

/// The consumers of one stream.
#[derive(Debug, Default)]
pub struct Consumers {
    /// Boxed, because a single remaining entry keeps a whole chunk of the slab allocated.
    entries: Slab<Box<ConsumerEntry>>,
    names: BTreeMap<Arc<str>, u32>,
    filters: Filters,
    /// The run queue of consumers with work to do.
    ready: VecDeque<u32>,
    /// The next timer of each of the other consumers.
    timers: BTreeSet<(MonoTime, u32)>,
    /// Push consumers without a subscriber.
    awaiting_subscriber: InterestWaiters,
    /// The hashes of the deliver subjects that were added to or removed from `awaiting_subscriber`,
    /// until `poll_awaited_subject` reports them.
    unreported_subjects: Vec<u64>,
    /// The consumers that may have delivered messages which no longer match their filters.
    refiltered: BTreeSet<u32>,
    /// The consumers that have reached their inactive threshold.
    pub(super) inactive: Vec<Arc<str>>,
    /// Whether any consumer is waiting to deliver a message that is not durable yet.
    wants_durable: bool,
    /// Whether the server is stopping. The subscriptions of closed clients may still be in the
    /// shard's subscription index.
    pub(super) is_stopped: bool,
    /// In a replicated log, some deliveries are sent without waiting for their progress record to
    /// commit. This is the position of the latest such record.
    deliveries_recorded_at: Position,
    /// The queued outputs for clients.
    pub(super) outputs: Outputs,
    /// Consumer events, each with the consumer's name.
    pub(super) events: VecDeque<(Arc<str>, Event)>,
    /// Lost work for the stream's history: the consumer, the cause and the number of messages.
    pub(super) losses: Vec<(Arc<str>, crate::ledger::Cause, u64)>,
    /// The dead letters produced during the current call.
    pub(super) dead_letters: Vec<ConsumerOutput>,
    /// The messages released during the current call.
    pub(super) releases: VecDeque<ReleaseJob>,
    /// Scratch buffer for the outputs of one call into a consumer.
    scratch_outputs: Vec<Output>,
    /// Scratch buffer for a message's subject.
    subject_buffer: Vec<u8>,
    /// The number of direct consumers, which feed other streams and are never listed.
    direct_count: usize,
    /// The sum of [`ConsumerEntry::accounted_bytes`].
    bytes: usize,
}

#[derive(Debug)]
struct ConsumerEntry {
    name: Arc<str>,
    consumer: Consumer,
    created: Time,
    scheduling: Scheduling,
    wake_at: MonoTime,
    /// While the consumer has deliveries that wait for the log, its later outputs are held too,
    /// until the log is durable up to this position.
    held_until: Position,
    /// When to next renew the ack waits of held deliveries, or never if there are none.
    renew_at: MonoTime,
    /// The consumer's memory usage when last counted.
    accounted_bytes: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scheduling {
    /// A new consumer, which must not deliver until its creation has been answered.
    Unstarted,
    Idle,
    /// The consumer is in the run queue, [`Consumers::ready`].
    Queued,
}

/// The number of consumers freed in one call to `free_step`.
const FREED_PER_SLICE: usize = 64;

impl Consumers {
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn listed_count(&self) -> usize {
        self.len() - self.direct_count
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

    /// Iterates over all consumers, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = &Consumer> + Clone {
        let entries = self.names.values().filter_map(|key| self.entries.get(*key));
        entries.map(|entry| &entry.consumer)
    }

    /// Iterates over the consumer names that sort after `after`.
    pub fn names_after(&self, after: &str) -> impl Iterator<Item = &str> {
        let range = (Bound::Excluded(after), Bound::Unbounded);
        self.names.range::<str, _>(range).map(|(name, _)| &**name)
    }

    /// Returns a consumer's creation time.
    pub(super) fn created(&self, name: &str) -> Option<Time> {
        let entry = self.entries.get(*self.names.get(name)?)?;
        Some(entry.created)
    }

    /// Returns when any consumer next has work to do, unless an event arrives first.
    pub fn next_deadline(&self) -> MonoTime {
        self.timers
            .first()
            .map_or(MonoTime::NEVER, |(wake, _)| *wake)
    }

    /// Adds a consumer. It delivers nothing before [`Consumers::start`].
    pub(super) fn insert(&mut self, consumer: Consumer, created: Time) {
        let filter = consumer.filter().clone();
        let name: Arc<str> = consumer.name().into();
        let is_refiltered = consumer.has_old_filter_messages();
        self.direct_count += usize::from(consumer.config().direct);

        let key = self.entries.insert(Box::new(ConsumerEntry {
            name: Arc::clone(&name),
            consumer,
            created,
            scheduling: Scheduling::Unstarted,
            wake_at: MonoTime::NEVER,
            held_until: Position::default(),
            renew_at: MonoTime::NEVER,
            accounted_bytes: 0,
        }));

        self.names.insert(name, key);
        self.filters.insert(key, &filter);
        if is_refiltered {
            self.refiltered.insert(key);
        }
        self.recount(key);
    }

    /// Removes a consumer, and notifies its waiting clients. Returns its filter.
    pub(super) fn remove(&mut self, name: &str, log: &Log) -> Option<Filter> {
        let key = self.names.remove(name)?;
        let consumer = &mut self.entries[key].consumer;
        consumer.confirm_acks(log.end(), &mut self.scratch_outputs);
        consumer.end_requests(|_| Status::ConsumerDeleted, &mut self.scratch_outputs);
        self.drain_consumer_outputs(key, log);

        // Remove the key from every index, because the slab will reuse it.
        let entry = self.entries.remove(key).expect("a name has its entry");
        self.bytes -= entry.accounted_bytes;
        self.timers.remove(&(entry.wake_at, key));
        self.ready.retain(|ready| *ready != key);
        self.set_awaited_subject(key, None);
        self.refiltered.remove(&key);
        let filter = entry.consumer.filter().clone();
        self.filters.remove(key, &filter);

        if entry.consumer.config().direct {
            self.direct_count -= 1;
        } else {
            self.events.push_back((entry.name, Event::Deleted))
        }
        Some(filter)
    }

    /// Ends all pull requests because the stream is deleted, and returns their reply subjects.
    pub(super) fn end_requests(&mut self) -> Vec<ReplySubject> {
        let mut outputs = Vec::new();
        for key in self.names.values() {
            let consumer = &mut self.entries[*key].consumer;
            consumer.end_requests(|_| Status::ConsumerDeleted, &mut outputs);
        }

        outputs
            .into_iter()
            .filter_map(|output| match output.action {
                Action::Status { to, .. } => Some(to),
                _ => None,
            })
            .collect()
    }

    /// Returns the approximate memory usage.
    pub(super) fn bytes(&self) -> usize {
        self.bytes + self.filters.unused_bytes()
    }

    fn recount(&mut self, key: u32) {
        let entry = &mut self.entries[key];
        let previous = std::mem::replace(&mut entry.accounted_bytes, entry.consumer.bytes());
        self.bytes = self.bytes - previous + entry.accounted_bytes;
    }

    /// Does one slice (a bounded unit of work) of [`Consumer::prepare`], if the consumer exists.
    pub(super) fn prepare(&mut self, name: &str, log: &Log) -> SliceStatus {
        let Some(key) = self.names.get(name).copied() else {
            return SliceStatus::Idle;
        };
        let state = self.entries[key].consumer.prepare(log);
        self.recount(key);
        state.into()
    }

    /// Allows a new consumer to deliver.
    pub(super) fn start(&mut self, name: &str) {
        if let Some(key) = self.names.get(name).copied() {
            self.entries[key].scheduling = Scheduling::Idle;
            self.wake(key);
        }
    }

    /// Invalidates the cached checks of the consumers' owners, because users' grants (permissions)
    /// may have changed. Returns whether any consumer that a failed check had stopped must now run.
    pub(super) fn invalidate_owner_checks(&mut self) -> bool {
        let mut has_woken_any = false;
        for key in self.names.values() {
            let entry = &mut self.entries[*key];
            if matches!(entry.consumer.owner_authorization.take(), Some(Err(_))) {
                entry.make_ready(*key, &mut self.ready);
                has_woken_any = true;
            }
        }
        has_woken_any
    }

    pub(super) fn handle_clock_step(&mut self, time: Moment) {
        for key in self.names.values() {
            let entry = &mut self.entries[*key];
            if entry.consumer.handle_clock_step(time) {
                entry.make_ready(*key, &mut self.ready);
            }
        }
    }

    fn wake(&mut self, key: u32) {
        self.entries[key].make_ready(key, &mut self.ready);
    }

    /// Notifies the matching consumers of an appended message.
    #[inline]
    pub(super) fn handle_append(&mut self, subject: &[u8], sequence: Sequence, meter: &Meter) {
        if self.is_empty() {
            return;
        }
        self.filters.visit(subject, meter, |key| {
            let entry = &mut self.entries[key];
            entry.consumer.handle_append(sequence);
            entry.make_ready(key, &mut self.ready);
        });
    }

    /// Whether any consumer wants messages on this subject.
    pub(super) fn has_interest(&self, subject: &[u8], meter: &Meter) -> bool {
        let mut is_wanted = false;
        self.filters.visit(subject, meter, |_| is_wanted = true);
        is_wanted
    }

    /// Frees a bounded number of consumers of a stream that has ended. Returns `true` once all are
    /// freed.
    pub fn free_step(&mut self) -> bool {
        for _ in 0..FREED_PER_SLICE {
            let Some((_, key)) = self.names.pop_first() else {
                return true;
            };
            self.entries.remove(key);
        }
        false
    }

    /// Whether anything is waiting for the log to become durable.
    pub(super) fn awaits_log(&self, log: &Log) -> bool {
        self.wants_durable
            || self.outputs.awaits_log()
            || log.is_leading() && log.durable() < self.deliveries_recorded_at
    }

    /// Updates the index after a consumer's filter has changed. Returns whether the consumer
    /// exists.
    pub(super) fn refilter(
        &mut self,
        name: &str,
        old_filter: &Filter,
        new_filter: &Filter,
    ) -> bool {
        let Some(key) = self.names.get(name).copied() else {
            return false;
        };
        self.filters.remove(key, old_filter);
        self.filters.insert(key, new_filter);
        self.refiltered.insert(key);
        true
    }

    /// Whether any consumer has work to do.
    #[inline]
    pub(super) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Takes the next consumer event, with the consumer's name.
    pub(super) fn poll_event(&mut self) -> Option<(Arc<str>, Event)> {
        self.events.pop_front()
    }

    pub(super) fn shrink(&mut self) {
        self.outputs.shrink();
        shrink(&mut self.events);
        shrink(&mut self.releases);
        self.scratch_outputs
            .shrink_to(IDLE_CAPACITY_BYTES / size_of::<Output>());
        self.subject_buffer.clear();
        self.subject_buffer.shrink_to(IDLE_CAPACITY_BYTES);
    }

    pub(super) fn check_invariants(&self) {
        let Self {
            entries,
            names,
            bytes,
            ready,
            timers,
            awaiting_subscriber,
            unreported_subjects: _,
            refiltered,
            direct_count,
            // No invariants are checked for these.
            filters: _,
            inactive: _,
            wants_durable: _,
            is_stopped: _,
            deliveries_recorded_at: _,
            outputs: _,
            events: _,
            losses: _,
            dead_letters: _,
            releases: _,
            scratch_outputs: _,
            subject_buffer: _,
        } = self;

        assert_eq!(names.len(), entries.len());
        for (key, entry) in entries.iter() {
            assert_eq!(names.get(&entry.name), Some(&key));
            entry.consumer.check_invariants();
        }

        let total_bytes: usize = entries.iter().map(|(_, entry)| entry.accounted_bytes).sum();
        assert_eq!(total_bytes, *bytes);
        let direct = self.iter().filter(|consumer| consumer.config().direct);
        assert_eq!(direct.count(), *direct_count);

        let awaiting = awaiting_subscriber.waiters_in_range(0..=u64::MAX);
        for key in awaiting.chain(refiltered.iter().copied()) {
            assert!(entries.get(key).is_some());
        }
        for key in ready {
            assert_eq!(entries[*key].scheduling, Scheduling::Queued);
        }

        let wake_times = entries.iter().map(|(key, entry)| (entry.wake_at, key));
        let waiting = wake_times.filter(|(wake_at, _)| *wake_at != MonoTime::NEVER);
        assert_eq!(&waiting.collect::<BTreeSet<_>>(), timers);
    }
}

impl ConsumerEntry {
    fn make_ready(&mut self, key: u32, ready: &mut VecDeque<u32>) {
        if self.scheduling == Scheduling::Idle {
            self.scheduling = Scheduling::Queued;
            ready.push_back(key);
        }
    }
}
