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
use crate::federation::shared_subscriptions::greet_peers;
use crate::sessions::shared::QUESTIONS_MAX;
use crate::sessions::table::SessionTable;
use crate::sessions::{Key, Subscribed, group_id};
use crate::store_protocol::records::{NEVER, Note, Record, Subscription};
use scan_lifecycle::begin_scan;
use std::collections::BTreeSet;
use trunkline_base::budget::price;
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
        key: Key,
        subscription: Subscription<'_>,
        wants_retained: bool,
        io: &mut Io<'_>,
    ) -> Reason {
        let Subscription { group, pattern, .. } = subscription;
        let wanted = Subscribed::of(&subscription, io.log.next_sequence());
        io.log.meter.count(price::SUBSCRIPTION + pattern.len());
        let session = &core.sessions[key];
        let durable = session.durable.as_ref();
        let before = durable
            .and_then(|durable| Some(durable.subscriptions[durable.find(group, pattern).ok()?].2));
        let is_kept = durable.is_some() || wanted.options.asks_for_queue();
        if Pattern::new(pattern).is_none() {
            core.output.count(StoreFailure::InvalidFilter, pattern);
            return Reason::INVALID_FILTER;
        } else if session
            .outgoing
            .as_ref()
            .is_some_and(|outgoing| outgoing.scans.len() >= SCANS_MAX)
        {
            core.output.count(StoreFailure::NoRoomForFilter, pattern);
            return Reason::QUOTA_EXCEEDED;
        } else if is_kept && before.is_none() && !io.may_grow {
            core.output
                .warn("has no space for a new subscription of an MQTT session".to_owned());
            core.output.count(StoreFailure::NoRoomForFilter, pattern);
            return Reason::QUOTA_EXCEEDED;
        }
        if is_kept && durable.is_none() {
            core.sessions.keep(key, true, io);
            core.sessions.save(key, &mut io.log);
        }
        let is_queued = is_kept && wanted.has_queue(group);
        if is_queued {
            self.unqueued.remove(key, group, pattern);
        }
        if is_kept {
            self.change_subscription(core, key, subscription, before, io);
        }
        if is_queued {
            core.leases.await_agents(key, io);
        } else if !group.is_empty() {
            self.unqueued.add(core, key, group, pattern, io);
        }
        if wants_retained {
            core.leases.await_barrier(&core.agents, key);
            begin_scan(core, key, subscription, io);
        }
        Reason::SUCCESS
    }

    /// Adds a subscription to a session in the log, replacing `previous` if it is set.
    fn change_subscription(
        &mut self,
        core: &mut Core,
        key: Key,
        subscription: Subscription<'_>,
        before: Option<Subscribed>,
        io: &mut Io<'_>,
    ) {
        let Subscription { group, pattern, .. } = subscription;
        if before.is_some_and(|own| own.to(group, pattern) == subscription) {
            return;
        }
        let next = io.log.next_sequence();
        let was_queued = before.is_some_and(|own| own.has_queue(group));
        let is_queued = Subscribed::of(&subscription, next).has_queue(group);
        let durable = core.sessions[key].durable.as_ref();
        if was_queued && !is_queued && durable.is_some_and(|durable| durable.queue.is_empty()) {
            // The replaced subscription has no messages that must be kept.
            core.sessions.note(key, Note::Passed { next });
        }
        let goes_on = before.filter(|_| was_queued && is_queued);
        let since = goes_on.map_or(next, |own| own.since);
        core.sessions.note(
            key,
            Note::Subscribed {
                subscription,
                since,
            },
        );
        self.count += u64::from(before.is_none());
        match (was_queued, is_queued) {
            (false, true) => self.begin_queueing(core, key, group, pattern, io),
            (true, false) => self.end_queueing(core, key, group, pattern, io),
            _ => {}
        }
    }

    pub(crate) fn unsubscribe(
        &mut self,
        core: &mut Core,
        key: Key,
        group: &[u8],
        pattern: &[u8],
        io: &mut Io<'_>,
    ) -> Reason {
        io.log.meter.count(price::SUBSCRIPTION + pattern.len());
        self.unqueued.remove(key, group, pattern);
        let durable = core.sessions[key].durable.as_ref();
        let own = durable
            .and_then(|durable| Some(durable.subscriptions[durable.find(group, pattern).ok()?].2));
        if let Some(own) = own {
            core.sessions
                .note(key, Note::Unsubscribed { group, pattern });
            self.count -= 1;
            if own.has_queue(group) {
                self.end_queueing(core, key, group, pattern, io);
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
        key: Key,
        mut all: &[u8],
        io: &mut Io<'_>,
    ) {
        let mut wanted = BTreeSet::new();
        while let Some(durable) = &core.sessions[key].durable
            && let Some(one) = Subscription::read(&mut all)
        {
            io.log.meter.count(price::SUBSCRIPTION + one.pattern.len());
            let place = durable.find(one.group, one.pattern).ok();
            let before = place.map(|at| durable.subscriptions[at].2);
            if Pattern::new(one.pattern).is_some() {
                wanted.insert((one.group, one.pattern));
                self.change_subscription(core, key, one, before, io);
            }
        }
        let own = core.sessions[key]
            .durable
            .iter()
            .flat_map(|durable| &durable.subscriptions);
        let unwanted = own.filter(|(group, pattern, _)| !wanted.contains(&(&**group, &**pattern)));
        for (group, pattern, _) in unwanted.cloned().collect::<Vec<_>>() {
            self.unsubscribe(core, key, &group, &pattern, io);
        }
    }

    /// Removes all subscriptions of a session that is ending.
    pub(crate) fn unsubscribe_all(&mut self, core: &mut Core, key: Key, io: &mut Io<'_>) {
        let all = core.sessions[key]
            .durable
            .as_mut()
            .map(|durable| std::mem::take(&mut durable.subscriptions));
        for (group, pattern, own) in all.into_iter().flatten() {
            io.log.meter.count(price::SUBSCRIPTION);
            self.count -= 1;
            if own.has_queue(&group) {
                self.end_queueing(core, key, &group, &pattern, io);
            }
        }
    }

    pub(crate) fn begin_queueing(
        &mut self,
        core: &mut Core,
        key: Key,
        group: &[u8],
        pattern: &[u8],
        io: &mut Io<'_>,
    ) {
        if group.is_empty() {
            return core.add_patterns(key, pattern, io);
        }
        let id = group_id(group, pattern);
        let shared = core.sessions.with_id(&id).unwrap_or_else(|| {
            let shared = core.sessions.begin(&id, true, io);
            // The shared queue is a session of its own, subscribed with QoS 2 (the low bits of
            // `options`).
            let subscription = Subscription {
                pattern,
                options: 2,
                ..Subscription::default()
            };
            let since = io.log.next_sequence();
            core.sessions[shared].terms = core.sessions[key].terms;
            core.sessions[shared].terms.expiry_seconds = NEVER;
            core.sessions[shared].apply(&Note::Subscribed {
                subscription,
                since,
            });
            self.count += 1;
            core.sessions.save(shared, &mut io.log);
            self.begin_queueing(core, shared, b"", pattern, io);
            self.unqueued.invite_all(core, group, pattern, io);
            shared
        });
        // Link the member and the shared subscription to each other.
        for (own, other) in [(key, shared), (shared, key)] {
            core.sessions[own]
                .durable
                .iter_mut()
                .for_each(|durable| durable.partners.push_back(other));
        }
        core.sessions.wake(shared);
        if core.sessions[key].address.is_some() {
            greet_peers(core, shared, io);
        }
    }

    pub(crate) fn end_queueing(
        &mut self,
        core: &mut Core,
        key: Key,
        group: &[u8],
        pattern: &[u8],
        io: &mut Io<'_>,
    ) {
        if group.is_empty() {
            return core.remove_patterns(key, pattern, io);
        }
        let Some(shared) = core.sessions.with_id(&group_id(group, pattern)) else {
            return;
        };
        for (own, other) in [(key, shared), (shared, key)] {
            if let Some(durable) = &mut core.sessions[own].durable {
                io.log.meter.count(durable.partners.len() / 8);
                durable.partners.retain(|it| *it != other);
            }
        }
        if core.sessions.partners(shared).next().is_none() {
            self.desert(core, shared, io);
        }
    }

    /// Ends a shared subscription that has lost its last member, either now, or once its messages
    /// are handed over to another session store that has a queue for it.
    fn desert(&mut self, core: &mut Core, shared: Key, io: &mut Io<'_>) {
        let has_messages =
            core.sessions.is_deserted(shared) && core.sessions.waiting(shared).next().is_some();
        let handover = core.sessions.handover(shared);
        if !has_messages || !handover.is_shared {
            return self.end_shared(core, shared, io);
        }
        handover.questions = 0;
        if !handover.awaits_receipt {
            core.sessions.set_due(shared, None);
        }
        core.sessions.wake(shared);
    }

    /// Handles a timeout during a handover: of the query for another store's queue, or of the
    /// receipt for offered messages.
    pub(crate) fn review_handover(&mut self, core: &mut Core, shared: Key, io: &mut Io<'_>) {
        let is_empty = core.sessions.waiting(shared).next().is_none();
        let handover = core.sessions.handover(shared);
        handover.awaits_receipt = false;
        handover.taker = None;
        handover.silences = handover.silences.saturating_add(1);
        let is_over = is_empty || handover.questions == QUESTIONS_MAX;
        if !is_over || !core.sessions.is_deserted(shared) {
            return core.sessions.wake(shared);
        } else if !is_empty {
            let id = String::from_utf8_lossy(&core.sessions[shared].id[1..]);
            core.output.warn(format!(
                "is dropping the messages of the shared subscription {id:.200?}: no member is left"
            ));
        }
        self.end_shared(core, shared, io);
    }

    /// Ends a shared subscription, which has no connection and no will.
    fn end_shared(&mut self, core: &mut Core, shared: Key, io: &mut Io<'_>) {
        core.sessions.set_due(shared, None);
        self.unsubscribe_all(core, shared, io);
        core.remove_session(shared, io);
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
