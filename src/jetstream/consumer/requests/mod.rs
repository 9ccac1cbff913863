//! The queue of pull requests that are waiting for messages. *Hot path.*
//!
//! A *slice* is one bounded run of the consumer's delivery loop. Requests are served round-robin:
//! each message goes to the request at the head, which then moves to the back. With priorities
//! there is one queue per priority, and the first non-empty one is served. With pinning, the first
//! queue holds the pinned client's requests.
//!
//! Invariants
//! - A request ends with a status, with its last message, or silently when its reply subject no
//!   longer has a subscriber.
//! - The number and the total size of requests are limited, regardless of `max_waiting`, so a loop
//!   over all of them is short.

mod round;

use super::config::{ConsumerConfig, PriorityPolicy};
use super::deliver::StopReason;
use super::delivery::ReplySubject;
use super::linked_list::{Linked, Links, SlabList};
use super::pin::Pins;
use super::pull_request::PullRequest;
use super::status::{PullRemainder, Status};
use super::{LOW_MEMORY_LIMIT, LOW_MEMORY_REPLY_BYTES, Moment, Output, RunState, send_status};
use crate::advisory::Event;
use crate::json::Nanos;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::slab::Slab;
use trunkline_protocols::events::client_info::ClientInfo;

/// Reports which subjects of the account have a subscriber, on any shard.
pub trait Interest {
    fn exists(&mut self, subject: &[u8]) -> bool;

    /// Whether there is a subscription to exactly this subject, in this queue group or in none.
    /// Wildcard subscriptions do not count, because a client that observes all subjects does not
    /// mean to consume the messages.
    fn has_receiver(&mut self, subject: &[u8], group: &[u8]) -> bool;

    /// Returns the client that sent the message which the account's JetStream is handling. Returns
    /// `None` if it came through a service import, in which case its header describes the client.
    fn requester(&self) -> Option<ClientInfo> {
        None
    }

    /// Whether a subject has any recipient other than one subscription on this shard.
    fn has_other_recipient(&mut self, _subject: &[u8]) -> bool {
        true
    }

    /// Like [`Interest::exists`], but in the system account.
    fn exists_in_system(&mut self, _subject: &[u8]) -> bool {
        false
    }

    /// Like [`Interest::has_receiver`], but in the system account and without a queue group.
    fn has_system_receiver(&mut self, _subject: &[u8]) -> bool {
        false
    }

    /// Whether the publisher of the current message is paused when its stream falls behind.
    fn is_publisher_paced(&self) -> bool {
        false
    }
}

/// An accepted pull request.
#[derive(Debug)]
pub(super) struct Request {
    reply: ReplySubject,
    /// The number of messages still wanted. A value below 1 is treated as 1.
    messages_left: i64,
    /// The number of bytes still wanted, or 0 if unlimited.
    bytes_left: i64,
    no_wait: bool,
    was_served: bool,
    expires: MonoTime,
    heartbeat: Duration,
    next_heartbeat: MonoTime,
    /// The thresholds of the overflow policy. Zero means none.
    min_pending: i64,
    min_ack_pending: i64,
    /// The queue that the request uses if the consumer has priorities.
    priority: u8,
    queue: u8,
    /// The request's key in `timers`. It is never later than the request's next deadline.
    wake_at: MonoTime,
    /// The last slice in which the reply subject was known to have a subscriber.
    interest_slice: u64,
    queue_links: Links,
    no_wait_links: Links,
}

/// All waiting requests of a consumer.
#[derive(Debug)]
pub(super) struct Requests {
    entries: Slab<Request>,
    /// One queue per priority, most urgent first. Without priorities, only one is used.
    queues: [SlabList<QUEUE_LIST>; QUEUE_COUNT],
    /// The no-wait requests that end when there are no more messages.
    no_wait_list: SlabList<NO_WAIT_LIST>,
    timers: BTreeSet<(MonoTime, u32)>,
    /// The total length of all reply subjects.
    reply_bytes: usize,
    /// The total number of messages that all requests still want. It is wider than a batch size, so
    /// the sum cannot overflow.
    demand: u128,
    max_len: usize,
    /// The number of consecutive requests that declined the next message.
    declined_count: usize,
    /// The number of the current delivery slice, starting at 1. No subscription ends during a
    /// slice.
    slice_number: u64,
    /// The last slice that ended because nothing more could be delivered.
    last_idle_slice: u64,
    /// When a request that finds the queue full may next trigger a sweep of all requests.
    next_sweep: MonoTime,
    policy: PriorityPolicy,
    pub(super) pins: Option<Box<Pins>>,
}

const QUEUE_LIST: usize = 0;
const NO_WAIT_LIST: usize = 1;

/// Priorities range from 0 to 9. Requests without one come last.
const NO_PRIORITY: u8 = 10;
const QUEUE_COUNT: usize = NO_PRIORITY as usize + 1;

/// The queue of requests that carry a pin ID. Those without one are in the next queue.
const PINNED_QUEUE: usize = 0;

/// Maximum number of waiting requests per consumer. Scanning this many takes a fraction of a
/// millisecond.
const REQUESTS_MAX: usize = 16_384;

/// Maximum total length of their reply subjects. A typical one has 50 bytes.
const REPLY_BYTES_MAX: usize = 4 << 20;

/// The memory used by a request and its entry in `timers`, excluding its reply subject.
const REQUEST_BYTES: usize = size_of::<Request>() + 48;

/// Minimum heartbeat interval, so that one request cannot keep its shard busy.
const HEARTBEAT_MIN: Nanos = Nanos::from_millis(1);

/// Minimum interval between sweeps of a large queue on behalf of requests that find it full.
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);
/// How often a waiting request's reply subject is checked for a subscriber.
const INTEREST_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The counts that a request's `min_pending` and `min_ack_pending` are compared with.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingCounts {
    /// The number of undelivered messages, including the one being delivered. Messages that per-key
    /// ordering has deferred do not count.
    pub(super) pending: u64,
    pub(super) ack_pending: usize,
}

impl Linked<QUEUE_LIST> for Request {
    fn links(&self) -> &Links {
        &self.queue_links
    }

    fn links_mut(&mut self) -> &mut Links {
        &mut self.queue_links
    }
}

impl Linked<NO_WAIT_LIST> for Request {
    fn links(&self) -> &Links {
        &self.no_wait_links
    }

    fn links_mut(&mut self) -> &mut Links {
        &mut self.no_wait_links
    }
}

impl Request {
    fn remainder(&self) -> PullRemainder {
        PullRemainder {
            messages: self.messages_left,
            bytes: self.bytes_left,
        }
    }

    /// The number of messages that the request adds to the consumer's demand.
    #[inline]
    fn demand(&self) -> u64 {
        u64::try_from(self.messages_left).unwrap_or(0)
    }

    /// Whether a message of this size, which is never 0, is the request's last.
    #[inline]
    fn is_completed_by(&self, size: i64) -> bool {
        self.messages_left <= 1 || self.bytes_left == size
    }

    /// Deducts a message from the request's limits. Returns by how much its demand has fallen.
    #[inline]
    fn deduct(&mut self, size: i64) -> u64 {
        let demand_before = self.demand();
        if self.is_completed_by(size) {
            self.messages_left = self.messages_left.min(1);
        }

        self.messages_left = self.messages_left.saturating_sub(1);
        self.bytes_left -= if self.bytes_left > 0 { size } else { 0 };
        demand_before - self.demand()
    }

    /// Whether the reply subject has a subscriber. One lookup is enough for a whole slice.
    #[inline]
    fn has_subscriber(&self, slice_number: u64, interest: &mut dyn Interest) -> bool {
        self.interest_slice == slice_number || interest.exists(&self.reply)
    }

    /// Whether the request ends when there are no more messages. A no-wait request with an expiry
    /// first waits for one message.
    fn ends_when_drained(&self) -> bool {
        self.no_wait && (self.expires == MonoTime::NEVER || self.was_served)
    }

    fn next_wake(&self, now: MonoTime) -> MonoTime {
        let next_check = now.after(INTEREST_CHECK_INTERVAL);
        self.expires.min(self.next_heartbeat).min(next_check)
    }

    fn is_too_small_for(&self, size: i64) -> bool {
        self.bytes_left > 0 && size > self.bytes_left
    }

    fn has_thresholds(&self) -> bool {
        self.min_pending > 0 || self.min_ack_pending > 0
    }

    /// Whether the request wants a message, given the consumer's counts. If it has overflow
    /// thresholds, at least one must be reached.
    fn wants_now(&self, counts: PendingCounts) -> bool {
        let is_met =
            |threshold: i64, count: u64| threshold > 0 && threshold.unsigned_abs() <= count;
        !self.has_thresholds()
            || is_met(self.min_pending, counts.pending)
            || is_met(self.min_ack_pending, counts.ack_pending as u64)
    }
}

/// Returns the queue in which a request waits.
fn queue_for(policy: PriorityPolicy, priority: u8, has_pin: bool) -> u8 {
    match policy {
        PriorityPolicy::PinnedClient => u8::from(!has_pin),
        PriorityPolicy::Prioritized => priority,
        PriorityPolicy::None | PriorityPolicy::Overflow => 0,
    }
}

impl Requests {
    pub(super) fn new(config: &ConsumerConfig) -> Requests {
        let max_waiting = usize::try_from(config.max_waiting).unwrap_or(0);
        let has_pins = config.priority_policy == PriorityPolicy::PinnedClient;
        Requests {
            entries: Slab::new(),
            queues: Default::default(),
            no_wait_list: SlabList::default(),
            timers: BTreeSet::new(),
            reply_bytes: 0,
            demand: 0,
            declined_count: 0,
            slice_number: 0,
            last_idle_slice: 0,
            next_sweep: MonoTime::ZERO,
            max_len: max_waiting.min(REQUESTS_MAX),
            policy: config.priority_policy,
            pins: has_pins.then(|| Box::new(Pins::new(config))),
        }
    }

    /// Applies a new configuration. Waiting requests keep their order.
    pub(super) fn update(&mut self, config: &ConsumerConfig, now: MonoTime) {
        let policy = config.priority_policy;
        if policy == self.policy {
            if let Some(pins) = &mut self.pins {
                pins.update(config, now);
            }
            return;
        }

        // A new policy discards the pin, and assigns the requests to other queues.
        self.policy = policy;
        let has_pins = policy == PriorityPolicy::PinnedClient;
        self.pins = has_pins.then(|| Box::new(Pins::new(config)));
        let keys: Vec<u32> = self.keys().collect();
        self.queues = Default::default();
        for key in keys {
            let request = &mut self.entries[key];
            request.queue = queue_for(policy, request.priority, false);
            let queue = usize::from(request.queue);
            self.queues[queue].push(&mut self.entries, key);
        }
    }

    /// Iterates over the keys of all requests, in the order in which they would be served.
    fn keys(&self) -> impl Iterator<Item = u32> {
        self.queues
            .iter()
            .flat_map(|queue| queue.iter(&self.entries))
    }

    /// Returns the head of the first non-empty queue.
    fn first_key(&self) -> Option<u32> {
        self.queues.iter().find_map(SlabList::first)
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the total number of messages that all requests still want.
    pub(super) fn demand(&self) -> u64 {
        u64::try_from(self.demand).unwrap_or(u64::MAX)
    }

    /// Returns the approximate memory usage, beyond a small free allowance.
    pub(super) fn bytes(&self) -> usize {
        let replies = self.reply_bytes.saturating_sub(2 * LOW_MEMORY_REPLY_BYTES);
        self.entries.extra_capacity() * REQUEST_BYTES + replies
    }

    pub(super) fn is_within_low_memory_limit(&self) -> bool {
        self.len() < LOW_MEMORY_LIMIT && self.reply_bytes < LOW_MEMORY_REPLY_BYTES
    }

    /// Returns whether there is space for another request, evicting the requests of departed
    /// clients if necessary.
    pub(super) fn ensure_capacity(&mut self, now: MonoTime, interest: &mut dyn Interest) -> bool {
        if self.is_full() && (self.len() <= LOW_MEMORY_LIMIT || self.next_sweep <= now) {
            self.next_sweep = now.after(SWEEP_INTERVAL);
            self.drop_without_interest(interest);
        }
        !self.is_full()
    }

    fn is_full(&self) -> bool {
        self.len() >= self.max_len || self.reply_bytes > REPLY_BYTES_MAX
    }

    /// Appends a request to its queue.
    pub(super) fn add(&mut self, request: &PullRequest, reply: ReplySubject, now: MonoTime) {
        let deadline_after = |nanos: i64| match nanos {
            ..=0 => MonoTime::NEVER,
            _ => now.after(Duration::from_nanos(nanos.unsigned_abs())),
        };
        let priority = match u8::try_from(request.priority) {
            Ok(priority) if request.is_object => priority.min(NO_PRIORITY),
            _ => NO_PRIORITY,
        };
        let queue = queue_for(self.policy, priority, !request.id.is_empty());
        let heartbeat = match request.idle_heartbeat {
            Nanos(..=0) => Nanos::ZERO,
            requested => requested.max(HEARTBEAT_MIN),
        };

        self.reply_bytes += reply.len();
        let key = self.entries.insert(Request {
            reply,
            messages_left: request.batch,
            bytes_left: request.max_bytes.max(0),
            no_wait: request.no_wait,
            was_served: false,
            expires: deadline_after(request.expires.0),
            heartbeat: heartbeat.duration(),
            next_heartbeat: deadline_after(heartbeat.0),
            min_pending: request.min_pending,
            min_ack_pending: request.min_ack_pending,
            priority,
            queue,
            wake_at: MonoTime::ZERO,
            interest_slice: 0,
            queue_links: Links::UNLINKED,
            no_wait_links: Links::UNLINKED,
        });

        self.demand += u128::from(self.entries[key].demand());
        self.queues[usize::from(queue)].push(&mut self.entries, key);
        if self.entries[key].ends_when_drained() {
            self.no_wait_list.push(&mut self.entries, key);
        }
        self.schedule_timer(key, now);
    }

    /// Must be called before the first [`Requests::choose`] of a slice.
    pub(super) fn start_slice(&mut self) {
        self.slice_number += 1;
    }

    /// Must be called after a slice that ended because nothing more can be delivered.
    pub(super) fn mark_idle(&mut self) {
        self.last_idle_slice = self.slice_number;
    }

    /// Picks the request that gets the next message. Requests that end during the search get their
    /// final status.
    ///
    /// `size` is the message's size as the client sees it. `budget` is the number of requests that
    /// this slice may still examine. Once it is used up, the search continues in the next slice.
    ///
    /// [`round`] repeats these checks once for a whole batch.
    pub(super) fn choose(
        &mut self,
        size: i64,
        counts: PendingCounts,
        now: MonoTime,
        interest: &mut dyn Interest,
        budget: &mut usize,
        outputs: &mut Vec<Output>,
    ) -> Result<u32, StopReason> {
        while *budget > 0 {
            *budget -= 1;
            let is_pinned = self.pins.as_ref().map(|pins| pins.is_set());
            let key = match is_pinned {
                Some(true) => self.queues[PINNED_QUEUE].first(),
                _ => self.first_key(),
            };
            let key = key.ok_or(StopReason::NoMessages)?;

            let request = &self.entries[key];
            if request.expires <= now {
                self.end(key, Status::Timeout, outputs);
            } else if is_pinned == Some(false) && usize::from(request.queue) == PINNED_QUEUE {
                self.end(key, Status::WrongPin, outputs);
            } else if !request.wants_now(counts) {
                self.requeue(key);
                self.declined_count += 1;
                if self.declined_count >= self.len() {
                    self.declined_count = 0;
                    return Err(StopReason::NoMessages);
                }
            } else if request.is_too_small_for(size) {
                self.end(key, Status::MessageTooLarge, outputs);
            } else if !request.has_subscriber(self.slice_number, interest) {
                self.remove(key);
            } else {
                self.declined_count = 0;
                self.entries[key].interest_slice = self.slice_number;
                return Ok(key);
            }
        }
        Err(StopReason::Yield(RunState::MoreWork))
    }

    /// Pins the client of a chosen request, if the consumer uses pinning and no client is pinned.
    pub(super) fn pin(&mut self, key: u32, time: Moment) -> Option<Event> {
        let pins = self.pins.as_mut().filter(|pins| !pins.is_set())?;
        let event = pins.issue(time);

        let queue = usize::from(self.entries[key].queue);
        self.queues[queue].remove(&mut self.entries, key);
        self.queues[PINNED_QUEUE].push(&mut self.entries, key);
        self.entries[key].queue = 0;
        Some(event)
    }

    /// Returns the ID of the pinned client, if there is one.
    pub(super) fn pin_id(&self) -> Option<Arc<str>> {
        self.pins.as_ref()?.id()
    }

    pub(super) fn reply(&self, key: u32) -> &ReplySubject {
        &self.entries[key].reply
    }

    pub(super) fn replies(&self) -> impl Iterator<Item = &[u8]> {
        self.keys().map(|key| &*self.entries[key].reply)
    }

    /// Records that a request received a message.
    pub(super) fn serve(&mut self, key: u32, size: i64, now: MonoTime, outputs: &mut Vec<Output>) {
        self.record_served(key, now);
        self.count_message(key, size, outputs);
    }

    /// The part of [`Requests::serve`] that does not depend on the number of messages.
    fn record_served(&mut self, key: u32, now: MonoTime) {
        let request = &mut self.entries[key];
        let was_listed = request.ends_when_drained();
        request.was_served = true;
        if request.heartbeat > Duration::ZERO {
            request.next_heartbeat = now.after(request.heartbeat);
        }
        if !was_listed && request.ends_when_drained() {
            self.no_wait_list.push(&mut self.entries, key);
        }
    }

    /// Deducts a message from a request, which then ends or moves to the back of its queue.
    fn count_message(&mut self, key: u32, size: i64, outputs: &mut Vec<Output>) {
        let request = &mut self.entries[key];
        self.demand -= u128::from(request.deduct(size));

        if request.demand() > 0 {
            if self.len() > 1 {
                self.requeue(key);
            }
        } else if request.bytes_left > 0 {
            self.end(key, Status::BatchCompleted, outputs);
        } else {
            self.remove(key);
        }
    }

    /// Silently drops the request with this reply subject, after a message failed to reach its
    /// client. The subject may still appear to have a subscriber, for example through an import
    /// that has no service behind it. If the request stayed, it would get the same message forever.
    pub(super) fn drop_request(&mut self, reply: &[u8]) {
        let key = self.keys().find(|key| *self.entries[*key].reply == *reply);
        if let Some(key) = key {
            self.remove(key);
        }
    }

    /// Ends the no-wait requests, because there are no more messages.
    ///
    /// If `times_out`, those that were served since the last call to `mark_idle` end as if they had
    /// expired.
    pub(super) fn end_no_wait_requests(
        &mut self,
        now: MonoTime,
        times_out: bool,
        outputs: &mut Vec<Output>,
    ) {
        while let Some(key) = self.no_wait_list.first() {
            let request = &self.entries[key];
            let was_just_served = request.interest_slice > self.last_idle_slice;
            if request.expires <= now || times_out && was_just_served {
                self.end(key, Status::Timeout, outputs);
            } else {
                self.end(key, |_| Status::NoMessages, outputs);
            }
        }
    }

    /// Ends the expired requests, and adds the reply subjects of due heartbeats to `heartbeats`.
    ///
    /// `is_at_max_ack_pending` means that the limit on pending acks is reached. No-wait requests
    /// then end when the next timer of any request fires, as in nats-server.
    pub(super) fn handle_timeouts(
        &mut self,
        now: MonoTime,
        is_at_max_ack_pending: bool,
        interest: &mut dyn Interest,
        heartbeats: &mut Vec<ReplySubject>,
        outputs: &mut Vec<Output>,
    ) {
        while let Some((wake, key)) = self.timers.first().copied()
            && wake <= now
        {
            let request = &mut self.entries[key];
            let is_due = request.expires.min(request.next_heartbeat) <= now;

            if is_at_max_ack_pending && is_due && self.no_wait_list.first().is_some() {
                self.end_no_wait_requests(now, false, outputs);
            } else if request.expires <= now {
                self.end(key, Status::Timeout, outputs);
            } else if !interest.exists(&request.reply) {
                self.remove(key);
            } else {
                if request.next_heartbeat <= now {
                    request.next_heartbeat = now.after(request.heartbeat);
                    heartbeats.push(ReplySubject::clone(&request.reply));
                }
                self.schedule_timer(key, now);
            }
        }
    }

    /// Removes the requests whose reply subjects have no subscriber.
    pub(super) fn drop_without_interest(&mut self, interest: &mut dyn Interest) {
        self.drop_if(|reply| !interest.exists(reply));
    }

    /// Removes the requests whose reply subjects satisfy `should_drop`, without sending a status.
    pub(super) fn drop_if(&mut self, mut should_drop: impl FnMut(&[u8]) -> bool) {
        let dropped = self
            .keys()
            .filter(|key| should_drop(&self.entries[*key].reply));
        for key in dropped.collect::<Vec<u32>>() {
            self.remove(key);
        }
    }

    /// Removes requests from the front until one has a subscriber.
    pub(super) fn drop_leading_without_interest(&mut self, interest: &mut dyn Interest) {
        while let Some(key) = self.first_key()
            && !interest.exists(&self.entries[key].reply)
        {
            self.remove(key);
        }
    }

    /// Returns when [`Requests::handle_timeouts`] next has work to do.
    pub(super) fn next_wake(&self) -> MonoTime {
        let pin_expiry = self.pins.as_ref().map(|pins| pins.expires_at());
        let first_timer = self.timers.first().map_or(MonoTime::NEVER, |(at, _)| *at);
        first_timer.min(pin_expiry.unwrap_or(MonoTime::NEVER))
    }

    /// Ends all requests.
    pub(super) fn end_all(
        &mut self,
        status: impl Fn(PullRemainder) -> Status,
        outputs: &mut Vec<Output>,
    ) {
        while let Some(key) = self.first_key() {
            self.end(key, &status, outputs);
        }
    }

    /// Removes all requests, and returns each with a body that requests its remainder from the next
    /// leader. Pins do not survive a leader change, so a consumer with pinning hands over nothing.
    pub(super) fn take_for_transfer(
        &mut self,
        group: Option<&String>,
        now: MonoTime,
    ) -> Vec<(ReplySubject, String)> {
        let mut transferred = Vec::new();
        while self.pins.is_none()
            && let Some(key) = self.first_key()
        {
            let request = &self.entries[key];
            let expires_ns = match request.expires {
                MonoTime::NEVER => 0,
                expires => expires.since(now).as_nanos().max(1),
            };
            // The heartbeat interval must be at most half of the expiry.
            let heartbeat_ns = request.heartbeat.as_nanos();
            let priority = match self.policy {
                PriorityPolicy::Prioritized => request.priority.min(NO_PRIORITY - 1),
                _ => 0,
            };

            let body = serde_json::json!({
                "batch": request.messages_left,
                "max_bytes": request.bytes_left,
                "no_wait": request.no_wait,
                "expires": expires_ns,
                "idle_heartbeat": if 2 * heartbeat_ns <= expires_ns { heartbeat_ns } else { 0 },
                "group": group.map_or("", String::as_str),
                "min_pending": request.min_pending,
                "min_ack_pending": request.min_ack_pending,
                "priority": priority,
            });
            transferred.push((self.remove(key), body.to_string()));
        }
        transferred
    }

    fn schedule_timer(&mut self, key: u32, now: MonoTime) {
        let request = &mut self.entries[key];
        self.timers.remove(&(request.wake_at, key));
        request.wake_at = request.next_wake(now);
        self.timers.insert((request.wake_at, key));
    }

    /// Moves a request to the back of its queue.
    fn requeue(&mut self, key: u32) {
        let queue = usize::from(self.entries[key].queue);
        self.queues[queue].remove(&mut self.entries, key);
        self.queues[queue].push(&mut self.entries, key);
    }

    /// Removes a request, and sends the status that `status` builds from its remainder.
    fn end(
        &mut self,
        key: u32,
        status: impl Fn(PullRemainder) -> Status,
        outputs: &mut Vec<Output>,
    ) {
        let status = status(self.entries[key].remainder());
        send_status(outputs, self.remove(key), status);
    }

    /// Removes a request without a status, and returns its reply subject.
    fn remove(&mut self, key: u32) -> ReplySubject {
        if self.entries[key].ends_when_drained() {
            self.no_wait_list.remove(&mut self.entries, key);
        }
        let queue = usize::from(self.entries[key].queue);
        self.queues[queue].remove(&mut self.entries, key);

        let request = self.entries.remove(key).expect("the request is waiting");
        self.demand -= u128::from(request.demand());
        self.reply_bytes -= request.reply.len();
        self.timers.remove(&(request.wake_at, key));
        request.reply
    }

    pub(super) fn check_invariants(&self) {
        let Self {
            entries,
            queues: _,
            timers,
            reply_bytes,
            demand,
            // No invariants are checked for these.
            no_wait_list: _,
            max_len: _,
            declined_count: _,
            slice_number: _,
            last_idle_slice: _,
            next_sweep: _,
            policy: _,
            pins: _,
        } = self;

        let requests = || entries.iter().map(|(_, request)| request);
        let total_reply_bytes: usize = requests().map(|request| request.reply.len()).sum();
        assert_eq!(self.keys().count(), entries.len(), "each request is queued");
        assert_eq!(
            requests()
                .map(Request::demand)
                .map(u128::from)
                .sum::<u128>(),
            *demand
        );
        assert_eq!(total_reply_bytes, *reply_bytes);
        for (key, request) in entries.iter() {
            assert!(
                timers.contains(&(request.wake_at, key)) && request.wake_at <= request.expires,
                "a request is woken when it expires"
            );
        }
    }
}
