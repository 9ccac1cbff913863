//! The subscriptions of the sessions in the log. *Control path.*
//!
//! QoS 1 and 2 subscriptions get a queue. The members of a shared subscription share one queue,
//! which ends with the last member. A clean session enters the log when it requests a queue, but
//! still ends with its connection.
//!
//! Invariant: every subscription in the log counts towards its account's memory use.

pub(crate) mod scan_lifecycle;
mod unqueued_members;

use crate::call_context::Io;
use crate::core::Core;
use crate::failures::StoreFailure;
use crate::federation::shared_subscriptions::announce_first_member;
use crate::sessions::shared::QUERIES_MAX;
use crate::sessions::table::SessionTable;
use crate::sessions::{SessionKey, Subscribed, group_id};
use crate::store_protocol::records::{NEVER, Note, Record, Subscription};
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
    pub(crate) count: u64,
    pub(crate) unqueued: UnqueuedMembers,
}

impl Subscriptions {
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
        let durable = session.durable.as_ref();
        let previous = durable
            .and_then(|durable| Some(durable.subscriptions[durable.find(group, pattern).ok()?].2));
        let is_durable = durable.is_some() || requested.options.requests_queue();
        if Pattern::new(pattern).is_none() {
            core.output
                .count_failure(StoreFailure::InvalidFilter, pattern);
            return Reason::INVALID_FILTER;
        } else if session
            .outgoing
            .as_ref()
            .is_some_and(|outgoing| outgoing.scans.len() >= SCANS_MAX)
        {
            core.output
                .count_failure(StoreFailure::NoCapacityForFilter, pattern);
            return Reason::QUOTA_EXCEEDED;
        } else if is_durable && previous.is_none() && !io.may_grow {
            core.output
                .warn("has no space for a new subscription of an MQTT session".to_owned());
            core.output
                .count_failure(StoreFailure::NoCapacityForFilter, pattern);
            return Reason::QUOTA_EXCEEDED;
        }
        if is_durable && durable.is_none() {
            core.sessions.make_durable(key, true, io);
            core.sessions.save(key, &mut io.log);
        }
        let is_queued = is_durable && requested.has_queue(group);
        if is_queued {
            self.unqueued.remove(key, group, pattern);
        }
        if is_durable {
            self.change_subscription(core, key, subscription, previous, io);
        }
        if is_queued {
            core.leases.await_agents(key, io);
        } else if !group.is_empty() {
            self.unqueued.add(core, key, group, pattern, io);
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
        let durable = core.sessions[key].durable.as_ref();
        if was_queued && !is_queued && durable.is_some_and(|durable| durable.queue.is_empty()) {
            // The replaced subscription has no messages that must be kept.
            core.sessions.record(
                key,
                Note::Passed {
                    next: next_sequence,
                },
            );
        }
        let continued = previous.filter(|_| was_queued && is_queued);
        let since = continued.map_or(next_sequence, |old| old.since);
        core.sessions.record(
            key,
            Note::Subscribed {
                subscription,
                since,
            },
        );
        self.count += u64::from(previous.is_none());
        match (was_queued, is_queued) {
            (false, true) => self.start_queueing(core, key, group, pattern, io),
            (true, false) => self.stop_queueing(core, key, group, pattern, io),
            _ => {}
        }
    }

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
        let durable = core.sessions[key].durable.as_ref();
        let existing = durable
            .and_then(|durable| Some(durable.subscriptions[durable.find(group, pattern).ok()?].2));
        if let Some(existing) = existing {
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
        let mut desired = BTreeSet::new();
        while let Some(durable) = &core.sessions[key].durable
            && let Some(subscription) = Subscription::read(&mut encoded)
        {
            io.log
                .meter
                .count(cost::SUBSCRIPTION + subscription.pattern.len());
            let index = durable.find(subscription.group, subscription.pattern).ok();
            let previous = index.map(|at| durable.subscriptions[at].2);
            if Pattern::new(subscription.pattern).is_some() {
                desired.insert((subscription.group, subscription.pattern));
                self.change_subscription(core, key, subscription, previous, io);
            }
        }
        let current = core.sessions[key]
            .durable
            .iter()
            .flat_map(|durable| &durable.subscriptions);
        let stale =
            current.filter(|(group, pattern, _)| !desired.contains(&(&**group, &**pattern)));
        for (group, pattern, _) in stale.cloned().collect::<Vec<_>>() {
            self.unsubscribe(core, key, &group, &pattern, io);
        }
    }

    /// Removes all subscriptions of a session that is ending.
    pub(crate) fn unsubscribe_all(&mut self, core: &mut Core, key: SessionKey, io: &mut Io<'_>) {
        let subscriptions = core.sessions[key]
            .durable
            .as_mut()
            .map(|durable| std::mem::take(&mut durable.subscriptions));
        for (group, pattern, subscribed) in subscriptions.into_iter().flatten() {
            io.log.meter.count(cost::SUBSCRIPTION);
            self.count -= 1;
            if subscribed.has_queue(&group) {
                self.stop_queueing(core, key, &group, &pattern, io);
            }
        }
    }

    pub(crate) fn start_queueing(
        &mut self,
        core: &mut Core,
        key: SessionKey,
        group: &[u8],
        pattern: &[u8],
        io: &mut Io<'_>,
    ) {
        if group.is_empty() {
            return core.add_patterns(key, pattern, io);
        }
        let id = group_id(group, pattern);
        let group_key = core.sessions.find_by_id(&id).unwrap_or_else(|| {
            let group_key = core.sessions.create(&id, true, io);
            // The shared queue is a session of its own, subscribed with QoS 2 (the low bits of
            // `options`).
            let subscription = Subscription {
                pattern,
                options: 2,
                ..Subscription::default()
            };
            let since = io.log.next_sequence();
            core.sessions[group_key].settings = core.sessions[key].settings;
            core.sessions[group_key].settings.expiry_seconds = NEVER;
            core.sessions[group_key].apply(&Note::Subscribed {
                subscription,
                since,
            });
            self.count += 1;
            core.sessions.save(group_key, &mut io.log);
            self.start_queueing(core, group_key, b"", pattern, io);
            self.unqueued.invite_all(core, group, pattern, io);
            group_key
        });
        // Link the member and the shared subscription to each other.
        for (session_key, partner) in [(key, group_key), (group_key, key)] {
            core.sessions[session_key]
                .durable
                .iter_mut()
                .for_each(|durable| durable.partners.push_back(partner));
        }
        core.sessions.wake(group_key);
        if core.sessions[key].address.is_some() {
            announce_first_member(core, group_key, io);
        }
    }

    pub(crate) fn stop_queueing(
        &mut self,
        core: &mut Core,
        key: SessionKey,
        group: &[u8],
        pattern: &[u8],
        io: &mut Io<'_>,
    ) {
        if group.is_empty() {
            return core.remove_patterns(key, pattern, io);
        }
        let Some(group_key) = core.sessions.find_by_id(&group_id(group, pattern)) else {
            return;
        };
        for (session_key, partner) in [(key, group_key), (group_key, key)] {
            if let Some(durable) = &mut core.sessions[session_key].durable {
                io.log.meter.count(durable.partners.len() / 8);
                durable.partners.retain(|it| *it != partner);
            }
        }
        if core.sessions.partners(group_key).next().is_none() {
            self.abandon_group(core, group_key, io);
        }
    }

    /// Ends a shared subscription that has lost its last member, either now, or once its messages
    /// are handed over to another session store that has a queue for it.
    fn abandon_group(&mut self, core: &mut Core, group_key: SessionKey, io: &mut Io<'_>) {
        let has_messages = core.sessions.is_abandoned(group_key)
            && core.sessions.undelivered(group_key).next().is_some();
        let handover = core.sessions.handover_mut(group_key);
        if !has_messages || !handover.has_peer_queue {
            return self.end_group(core, group_key, io);
        }
        handover.query_count = 0;
        if !handover.awaits_receipt {
            core.sessions.set_timer(group_key, None);
        }
        core.sessions.wake(group_key);
    }

    /// Handles a timeout during a handover: of the query for another store's queue, or of the
    /// receipt for offered messages.
    pub(crate) fn handle_handover_timeout(
        &mut self,
        core: &mut Core,
        group_key: SessionKey,
        io: &mut Io<'_>,
    ) {
        let is_empty = core.sessions.undelivered(group_key).next().is_none();
        let handover = core.sessions.handover_mut(group_key);
        handover.awaits_receipt = false;
        handover.recipient = None;
        handover.receipt_timeouts = handover.receipt_timeouts.saturating_add(1);
        let is_finished = is_empty || handover.query_count == QUERIES_MAX;
        if !is_finished || !core.sessions.is_abandoned(group_key) {
            return core.sessions.wake(group_key);
        } else if !is_empty {
            let id = String::from_utf8_lossy(&core.sessions[group_key].id[1..]);
            core.output.warn(format!(
                "is dropping the messages of the shared subscription {id:.200?}: no member is left"
            ));
        }
        self.end_group(core, group_key, io);
    }

    /// Ends a shared subscription, which has no connection and no will.
    fn end_group(&mut self, core: &mut Core, group_key: SessionKey, io: &mut Io<'_>) {
        core.sessions.set_timer(group_key, None);
        self.unsubscribe_all(core, group_key, io);
        core.remove_session(group_key, io);
    }

    pub(crate) fn check_invariants(&self, sessions: &SessionTable) {
        let Self { count, unqueued } = self;
        let in_log = sessions.iter().flat_map(|(_, it)| &it.durable);
        assert_eq!(
            *count,
            in_log.map(|it| it.subscriptions.len() as u64).sum::<u64>()
        );
        unqueued.check_invariants(sessions);
    }
}
