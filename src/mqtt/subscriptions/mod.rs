//! The subscriptions of the sessions in the log. *Control path.*
//!
//! A session is *durable* if it is in the log. Its QoS 1 and 2 subscriptions get a queue. A clean
//! session becomes durable when it requests a queue, but still ends with its connection. The router
//! serves the subscriptions without a queue. `group` is the name of a shared subscription, whose
//! members share one queue, and is empty for an unshared one.
//!
//! | file | contents |
//! |---|---|
//! | `queues` | starts and stops queueing; the queues of shared subscriptions |
//! | `unqueued_members` | the members of shared subscriptions that have no queue |
//! | `scan_lifecycle` | starts and ends the scans for retained messages |
//!
//! Invariant: every subscription in the log counts towards its account's memory use.

mod queues;
pub(crate) mod scan_lifecycle;
mod unqueued_members;

use crate::call_context::Io;
use crate::core::Core;
use crate::failures::StoreFailure;
use crate::sessions::table::SessionTable;
use crate::sessions::{SessionKey, Subscribed};
use crate::store_protocol::records::{Note, Record, Subscription};
use scan_lifecycle::start_scan;
use std::collections::BTreeSet;
use trunkline_base::budget::cost;
use trunkline_base::subject::Pattern;
use trunkline_protocols::protocol::mqtt::Reason;
use unqueued_members::UnqueuedMembers;

/// Maximum number of pending retained-message scans per connection.
const SCANS_MAX: usize = 16_384;

#[derive(Debug, Default)]
pub(crate) struct Subscriptions {
    /// The number of subscriptions in the log, over all sessions.
    pub(crate) count: u64,
    pub(crate) unqueued: UnqueuedMembers,
}

impl Subscriptions {
    /// Handles one filter of a `SUBSCRIBE`. Returns the reason code for the response.
    pub(crate) fn subscribe(
        &mut self,
        core: &mut Core,
        key: SessionKey,
        subscription: Subscription<'_>,
        wants_retained: bool,
        io: &mut Io<'_>,
    ) -> Reason {
        let Subscription { group, pattern, .. } = subscription;
        let requested = Subscribed::from_subscription(&subscription, io.log.next_sequence());
        io.log.meter.count(cost::SUBSCRIPTION + pattern.len());
        let session = &core.sessions[key];
        let previous = session.subscribed(group, pattern);
        let was_durable = session.durable.is_some();
        let is_durable = was_durable || requested.options.requests_queue();

        if Pattern::new(pattern).is_none() {
            core.output
                .count_failure(StoreFailure::InvalidFilter, pattern);
            return Reason::INVALID_FILTER;
        }
        if session.scan_count() >= SCANS_MAX {
            core.output
                .count_failure(StoreFailure::NoCapacityForFilter, pattern);
            return Reason::QUOTA_EXCEEDED;
        }
        if is_durable && previous.is_none() && !io.may_grow {
            core.output
                .warn("has no space for a new subscription of an MQTT session");
            core.output
                .count_failure(StoreFailure::NoCapacityForFilter, pattern);
            return Reason::QUOTA_EXCEEDED;
        }

        // A clean session enters the log as a transient one, which ends with its connection.
        if is_durable && !was_durable {
            core.sessions.make_durable(key, true, io);
            core.sessions.save(key, &mut io.log);
        }

        if is_durable && requested.has_queue(group) {
            // Leave the unqueued members first, because a new shared queue invites them all.
            self.unqueued.remove(key, group, pattern);
            self.change_subscription(core, key, subscription, previous, io);
            // The response waits until no agent can acknowledge a matching message on its own.
            core.leases.await_agents(key, io);
        } else {
            if is_durable {
                self.change_subscription(core, key, subscription, previous, io);
            }
            if !group.is_empty() {
                self.unqueued.add(core, key, group, pattern, io);
            }
        }

        if wants_retained {
            core.leases.await_barrier(&core.agents, key);
            start_scan(core, key, subscription, io);
        }
        Reason::SUCCESS
    }

    /// Adds a subscription to a session in the log, replacing `previous` if it is set.
    fn change_subscription(
        &mut self,
        core: &mut Core,
        key: SessionKey,
        subscription: Subscription<'_>,
        previous: Option<Subscribed>,
        io: &mut Io<'_>,
    ) {
        let Subscription { group, pattern, .. } = subscription;
        if previous.is_some_and(|old| old.to_subscription(group, pattern) == subscription) {
            return;
        }

        let next_sequence = io.log.next_sequence();
        let was_queued = previous.is_some_and(|old| old.has_queue(group));
        let is_queued =
            Subscribed::from_subscription(&subscription, next_sequence).has_queue(group);

        // The replaced subscription has no messages that must be kept, so advance the session's
        // position past it.
        let durable = core.sessions[key].durable.as_ref();
        if was_queued && !is_queued && durable.is_some_and(|durable| durable.queue.is_empty()) {
            let next = next_sequence;
            core.sessions.record(key, Note::Passed { next });
        }

        // A queue that continues keeps its start, so that recovery finds its older messages.
        let since = match previous {
            Some(old) if was_queued && is_queued => old.since,
            _ => next_sequence,
        };
        let note = Note::Subscribed {
            subscription,
            since,
        };
        core.sessions.record(key, note);
        self.count += u64::from(previous.is_none());

        match (was_queued, is_queued) {
            (false, true) => self.start_queueing(core, key, group, pattern, io),
            (true, false) => self.stop_queueing(core, key, group, pattern, io),
            _ => {}
        }
    }

    /// Handles one filter of an `UNSUBSCRIBE`. It succeeds even if there is no such subscription.
    pub(crate) fn unsubscribe(
        &mut self,
        core: &mut Core,
        key: SessionKey,
        group: &[u8],
        pattern: &[u8],
        io: &mut Io<'_>,
    ) -> Reason {
        io.log.meter.count(cost::SUBSCRIPTION + pattern.len());
        self.unqueued.remove(key, group, pattern);

        if let Some(existing) = core.sessions[key].subscribed(group, pattern) {
            core.sessions
                .record(key, Note::Unsubscribed { group, pattern });
            self.count -= 1;
            if existing.has_queue(group) {
                self.stop_queueing(core, key, group, pattern, io);
            }
        }
        Reason::SUCCESS
    }

    /// Replaces the subscriptions of a session in the log with those from the first store, because
    /// a crash may have left the stores out of sync. Limits do not apply, since the first store
    /// accepted them.
    pub(crate) fn set_subscriptions(
        &mut self,
        core: &mut Core,
        key: SessionKey,
        mut encoded: &[u8],
        io: &mut Io<'_>,
    ) {
        if core.sessions[key].durable.is_none() {
            return;
        }

        let mut desired = BTreeSet::new();
        while let Some(subscription) = Subscription::read(&mut encoded) {
            let Subscription { group, pattern, .. } = subscription;
            io.log.meter.count(cost::SUBSCRIPTION + pattern.len());
            if Pattern::new(pattern).is_some() {
                desired.insert((group, pattern));
                let previous = core.sessions[key].subscribed(group, pattern);
                self.change_subscription(core, key, subscription, previous, io);
            }
        }

        let stale: Vec<_> = core.sessions[key]
            .subscriptions()
            .iter()
            .filter(|entry| !desired.contains(&entry.filter()))
            .cloned()
            .collect();
        for entry in stale {
            self.unsubscribe(core, key, &entry.group, &entry.pattern, io);
        }
    }

    /// Removes all subscriptions of a session that is ending.
    pub(crate) fn unsubscribe_all(&mut self, core: &mut Core, key: SessionKey, io: &mut Io<'_>) {
        let Some(durable) = &mut core.sessions[key].durable else {
            return;
        };

        for entry in std::mem::take(&mut durable.subscriptions) {
            io.log.meter.count(cost::SUBSCRIPTION);
            self.count -= 1;
            if entry.has_queue() {
                self.stop_queueing(core, key, &entry.group, &entry.pattern, io);
            }
        }
    }

    pub(crate) fn check_invariants(&self, sessions: &SessionTable) {
        let Self { count, unqueued } = self;
        let in_log = sessions
            .iter()
            .flat_map(|(_, session)| session.subscriptions());
        assert_eq!(*count, in_log.count() as u64);
        unqueued.check_invariants(sessions);
    }
}
