//! Produces the events of a stream's history, which records who changed the stream and what was
//! removed. A removed message is *unfinished* if it still had to be processed. *Control path.*
//!
//! An event passes through two queues. In `uncounted`, it waits for the removals that it caused and
//! for the consumers to recount their backlogs. In `uncommitted`, it waits for the log to commit
//! its change, so that the history never shows a change that a crash or a failover has undone.

use super::Core;
use crate::config::Retention;
use crate::config::extensions::{EXPECTED_LOSSES_KEY, is_enabled};
use crate::consumer::Consumer;
use crate::history::{Action, Actor, Event};
use crate::ledger::Cause;
use crate::stream::{Outlet, SliceStatus};
use std::collections::VecDeque;
use trunkline_log::Position;

/// Maximum number of events that wait for a stalled disk. Further ones are dropped.
const UNCOMMITTED_MAX: usize = 1024;

#[derive(Debug, Default)]
pub(in crate::stream) struct PendingEvents {
    /// The client whose request is being handled.
    pub(in crate::stream) requester: Option<Box<Actor>>,
    trim: Option<Trim>,
    uncounted: VecDeque<RemovalEvent>,
    uncommitted: VecDeque<UncommittedEvent>,
}

/// The removals of a configuration update that is being applied.
#[derive(Debug)]
struct Trim {
    has_new_retention: bool,
    /// The value of [`Core::removed_by_config`] before the update.
    removed_before: u64,
}

#[derive(Debug)]
struct UncommittedEvent {
    /// The end of the log after the event's change.
    waits_for: Position,
    event: Event,
}

/// An event that removes messages, with the ledger counts from before it started.
#[derive(Debug)]
pub(in crate::stream) struct RemovalEvent {
    event: Event,
    cause: Cause,
    removed_before: u64,
    /// The name of each durable consumer, and its own count of messages removed for `cause`. `None`
    /// if all removed messages count as unfinished, whatever the consumers' backlogs.
    consumers_before: Option<Vec<(String, u64)>>,
}

impl RemovalEvent {
    /// Whether the event already has its count of unfinished messages, as a consumer's event does.
    fn is_consumer_event(&self) -> bool {
        !matches!(self.event.action, Action::Purged | Action::MessageDeleted)
    }
}

/// Returns the number of messages that a consumer has yet to deliver or get an ack for.
pub(in crate::stream) fn backlog(consumer: &Consumer) -> u64 {
    let ledger = consumer.ledger();
    ledger.pending + ledger.waiting
}

impl Core {
    /// A new event of this stream, attributed to the current requester.
    pub(in crate::stream) fn new_event(&self, action: Action) -> Event {
        let account = &self.server.owners.account;
        Event {
            by: self.history.requester.as_deref().cloned(),
            intended: is_enabled(&self.config.metadata, EXPECTED_LOSSES_KEY),
            ..Event::new(action, account, &self.config.name, self.time.wall)
        }
    }

    /// A new event of a consumer. `None` unless the consumer is durable: libraries create and drop
    /// the others all the time.
    pub(in crate::stream) fn consumer_event(&self, action: Action, name: &str) -> Option<Event> {
        if !self.consumers.get(name)?.config().is_durable() || self.is_filling {
            return None;
        }
        Some(Event {
            consumer: name.to_owned(),
            ..self.new_event(action)
        })
    }

    /// Returns the event for the deletion or expiry of a consumer. An ephemeral consumer has an
    /// event only if its end may remove messages, and all ephemeral consumers share one history
    /// entry.
    pub(in crate::stream) fn consumer_end_event(&self, name: &str, cause: Cause) -> Option<Event> {
        let consumer = self.consumers.get(name)?;
        let action = if cause == Cause::InactiveThreshold {
            Action::ConsumerExpired
        } else {
            Action::ConsumerDeleted
        };

        let mut event = match self.consumer_event(action, name) {
            Some(event) => event,
            None if self.config.retention == Retention::Interest && !self.is_filling => Event {
                by: None,
                cause: Some(Cause::Abandoned),
                ..self.new_event(Action::Discarded)
            },
            None => return None,
        };
        event.unfinished = backlog(consumer);
        Some(event)
    }

    /// Starts counting the messages that a new configuration removes.
    pub(in crate::stream) fn start_trim(&mut self, has_new_retention: bool) {
        if self.history.trim.is_none() {
            self.history.trim = Some(Trim {
                has_new_retention,
                removed_before: self.removed_by_config(has_new_retention),
            });
        }
    }

    /// Whether a new retention policy is still removing messages. The limits wait for that, because
    /// it may free enough space.
    #[inline]
    pub(in crate::stream) fn is_releasing_for_update(&self) -> bool {
        matches!(&self.history.trim, Some(trim) if trim.has_new_retention)
            && self.atomic.has_release()
    }

    /// Records the messages counted since `start_trim`. Call this when the stream has no work left.
    #[inline]
    pub(in crate::stream) fn finish_trim(&mut self) {
        if let Some(trim) = self.history.trim.take() {
            self.record_trim(&trim);
        }
    }

    #[cold]
    fn record_trim(&mut self, trim: &Trim) {
        let removed = self.removed_by_config(trim.has_new_retention);
        self.record(Event {
            messages: removed.saturating_sub(trim.removed_before),
            ..self.new_event(Action::Trimmed)
        });
    }

    fn removed_by_config(&self, with_retention: bool) -> u64 {
        use Cause::{MaxAge, MaxBytes, MaxMsgs, MaxMsgsPerSubject, Released};
        let limits = [MaxMsgs, MaxBytes, MaxAge, MaxMsgsPerSubject];
        let causes = limits.into_iter().chain(with_retention.then_some(Released));
        causes.map(|cause| self.ledger.removed_for(cause)).sum()
    }

    /// Queues an event for a change that is already in the log.
    pub(in crate::stream) fn record(&mut self, event: Event) {
        if event.is_noop() {
            return;
        }

        let waits_for = self.log.end();
        let queue = &mut self.history.uncommitted;
        if let Some(last) = queue.back_mut()
            && last.event.is_repeated_by(&event)
            && last.waits_for == waits_for
        {
            last.event.add_repetition(&event);
        } else if queue.len() < UNCOMMITTED_MAX {
            queue.push_back(UncommittedEvent { waits_for, event });
        }
    }

    fn durable_consumers(&self) -> impl Iterator<Item = &Consumer> {
        self.consumers
            .iter()
            .filter(|consumer| consumer.config().is_durable())
    }

    /// Call this before `event` removes messages for `cause`, and [`Core::record_removal`] after.
    pub(in crate::stream) fn start_removal(&self, event: Event, cause: Cause) -> Box<RemovalEvent> {
        let has_limits_retention = self.config.retention == Retention::Limits;
        let has_durables = || self.durable_consumers().next().is_some();
        let counts_by_consumer = match event.action {
            // Purging its subject is the way to cancel a schedule, which no consumer waits for.
            Action::Purged => {
                has_limits_retention || self.config.allow_msg_schedules && has_durables()
            }
            // A work queue keeps the messages that a consumer has given up on. Deleting such a
            // message loses nothing.
            Action::MessageDeleted => has_limits_retention || has_durables(),
            _ => false,
        };

        // Removing keys is the normal use of a bucket, even if it has durable consumers.
        let mut consumers_before = Vec::new();
        if counts_by_consumer && !self.config.name.starts_with("KV_") {
            for consumer in self.durable_consumers() {
                let removed = consumer.ledger().removed.get(cause);
                consumers_before.push((consumer.name().to_owned(), removed));
            }
        }

        Box::new(RemovalEvent {
            event,
            cause,
            removed_before: self.ledger.removed_for(cause),
            consumers_before: counts_by_consumer.then_some(consumers_before),
        })
    }

    pub(in crate::stream) fn record_removal(&mut self, removal: RemovalEvent) {
        if self.history.uncounted.len() < UNCOMMITTED_MAX {
            self.history.uncounted.push_back(removal);
            // `Stream::run` continues if the counts are not known yet.
            let _ = self.count_removals();
        }
    }

    /// Completes the events whose counts are known. Returns whether more work is left.
    #[inline]
    pub(in crate::stream) fn count_removals(&mut self) -> SliceStatus {
        if self.history.uncounted.is_empty() {
            SliceStatus::Idle
        } else {
            self.count_next_removals()
        }
    }

    #[cold]
    fn count_next_removals(&mut self) -> SliceStatus {
        while let Some(removal) = self.history.uncounted.front() {
            if removal.is_consumer_event() && self.atomic.has_release() {
                // The job that releases the consumer's messages keeps the stream running.
                return SliceStatus::Idle;
            }
            for (name, _) in removal.consumers_before.iter().flatten() {
                match self.consumers.prepare(name, &self.log) {
                    SliceStatus::Idle => {}
                    SliceStatus::Reading if self.log.files().has_unreadable_index() => {}
                    status => return status,
                }
            }

            let removal = self
                .history
                .uncounted
                .pop_front()
                .expect("the queue has a front entry");
            let event = self.with_counts(removal);
            self.record(event);
        }
        SliceStatus::Idle
    }

    fn with_counts(&self, removal: RemovalEvent) -> Event {
        let is_consumer_event = removal.is_consumer_event();
        let RemovalEvent {
            mut event,
            cause,
            removed_before,
            consumers_before,
        } = removal;
        if is_consumer_event {
            // The difference may include removals for other consumers that were deleted meanwhile,
            // so it is capped at this consumer's backlog.
            let removed = self.ledger.removed_for(cause);
            event.messages = removed.saturating_sub(removed_before).min(event.unfinished);
            event.discarded = event.messages;
            return event;
        }

        event.unfinished = if let Some(consumers_before) = consumers_before {
            let unfinished = consumers_before
                .iter()
                .filter_map(|(name, removed_before)| {
                    let removed = self.consumers.get(name)?.ledger().removed.get(cause);
                    Some(removed.saturating_sub(*removed_before))
                });
            unfinished.max().unwrap_or(0).min(event.messages)
        } else {
            event.messages
        };
        event.discarded = event.unfinished;
        event
    }

    /// Like [`Core::record_removal`], for a request that knows how many messages it has removed.
    pub(in crate::stream) fn record_removal_with_count(
        &mut self,
        mut removal: RemovalEvent,
        messages: u64,
    ) {
        removal.event.messages = messages;
        if messages > 0 {
            self.record_removal(removal);
        }
    }

    /// The event for the deletion of the stream, without a requester.
    pub(in crate::stream) fn deletion_event(&self) -> Event {
        let mut event = self.new_event(Action::StreamDeleted);
        let backlogs = self.durable_consumers().map(backlog);
        event.count_deletion(&self.config, self.state().messages, backlogs);
        event
    }

    /// Records unfinished messages that the server dropped without a request.
    fn record_discard(&mut self, consumer: &str, cause: Cause, count: u64) {
        let is_removal = !matches!(cause, Cause::MaxDeliver | Cause::Origin);
        self.record(Event {
            consumer: consumer.to_owned(),
            by: None,
            cause: Some(cause),
            messages: if is_removal { count } else { 0 },
            unfinished: count,
            discarded: count,
            ..self.new_event(Action::Discarded)
        });
    }

    pub(in crate::stream) fn record_consumer_loss(&mut self, name: &str, cause: Cause, count: u64) {
        // A work queue's own ledger already counts the messages that the queue removes.
        if self.config.retention != Retention::WorkQueue || cause == Cause::MaxDeliver {
            // The losses of all ephemeral consumers share one entry.
            let consumer = self.consumers.get(name);
            let is_durable = consumer.is_some_and(|consumer| consumer.config().is_durable());
            self.record_discard(if is_durable { name } else { "" }, cause, count);
        }
    }

    /// Drops the events whose changes may never be committed. Called when this replica stops being
    /// the leader.
    pub(super) fn abandon_events(&mut self) {
        let committed = self.take_events(self.log.durable());
        self.history = PendingEvents::default();

        let waits_for = Position::default();
        for event in committed {
            let queue = &mut self.history.uncommitted;
            queue.push_back(UncommittedEvent { waits_for, event });
        }
    }

    /// Passes the committed events to `outlet`.
    #[inline]
    pub(in crate::stream) fn drain_history(&mut self, outlet: &mut impl Outlet) {
        if self.ledger.has_unrecorded()
            || !self.consumers.losses.is_empty()
            || !self.history.uncommitted.is_empty()
        {
            for event in self.take_events(self.log.durable()) {
                outlet.record_event(event);
            }
        }
    }

    /// Takes the events that wait for `position` or an earlier one.
    #[cold]
    pub(in crate::stream) fn take_events(&mut self, position: Position) -> Vec<Event> {
        for (cause, count) in self.ledger.take_unrecorded() {
            self.record_discard("", cause, count);
        }
        for (name, cause, count) in std::mem::take(&mut self.consumers.losses) {
            self.record_consumer_loss(&name, cause, count);
        }

        let queue = &mut self.history.uncommitted;
        let ready = queue.partition_point(|queued| queued.waits_for <= position);
        let events = queue.drain(..ready).map(|queued| queued.event).collect();
        if queue.is_empty() {
            *queue = VecDeque::new();
        }
        events
    }
}
