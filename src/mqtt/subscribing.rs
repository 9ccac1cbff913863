//! The subscriptions of the sessions in the log. *Control path.*
//!
//! Those of QoS 1 and 2 get a queue. The members of a shared subscription have one together, which
//! ends with the last of them. A clean session comes into the log when it asks for a queue, and
//! still ends with its connection.

use super::records::{NEVER, Note, Record, Subscription};
use super::session::{Kept, Subscribed, group_id};
use super::{Io, Key, SessionStore};
use std::collections::BTreeSet;
use trunkline_base::budget::price;
use trunkline_base::subject::Pattern;
use trunkline_protocols::protocol::mqtt::Reason;

/// Subscriptions of one connection whose retained messages are still to come.
const WALKS_MAX: usize = 16_384;

impl SessionStore {
    pub(super) fn subscribe(
        &mut self,
        key: Key,
        subscription: Subscription<'_>,
        wants_retained: bool,
        io: &mut Io<'_>,
    ) -> Reason {
        let Subscription { group, pattern, .. } = subscription;
        let wanted = Subscribed::of(&subscription, io.log.next_sequence());
        io.log.meter.count(price::SUBSCRIPTION + pattern.len());
        let session = &self.sessions[key];
        let kept = session.kept.as_ref();
        let before =
            kept.and_then(|kept| Some(kept.subscriptions[kept.find(group, pattern).ok()?].2));
        let is_kept = kept.is_some() || wanted.options.asks_for_queue();
        if Pattern::new(pattern).is_none() {
            return Reason::INVALID_FILTER;
        } else if session
            .flow
            .as_ref()
            .is_some_and(|flow| flow.walks.len() >= WALKS_MAX)
        {
            return Reason::QUOTA_EXCEEDED;
        } else if is_kept && before.is_none() && !io.may_grow {
            self.warn("has no room for a new subscription of an MQTT session".to_owned());
            return Reason::QUOTA_EXCEEDED;
        }
        if is_kept && kept.is_none() {
            self.keep(key, true, io);
            self.save(key, &mut io.log);
        }
        let is_queued = is_kept && wanted.has_queue(group);
        if is_queued {
            self.guests.remove(key, group, pattern);
        }
        if is_kept {
            self.change_subscription(key, subscription, before, io);
        }
        if is_queued {
            self.await_agents(key, io);
        } else if !group.is_empty() {
            self.add_guest(key, group, pattern, io);
        }
        if wants_retained {
            self.begin_walk(key, subscription, io);
        }
        Reason::SUCCESS
    }

    /// Adds a subscription to a session in the log, or replaces the one `before`.
    fn change_subscription(
        &mut self,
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
        let kept = self.sessions[key].kept.as_ref();
        if was_queued && !is_queued && kept.is_some_and(|kept| kept.queue.is_empty()) {
            // The replaced subscription has no messages that must be kept.
            self.note(key, Note::Passed { next });
        }
        let goes_on = before.filter(|_| was_queued && is_queued);
        let since = goes_on.map_or(next, |own| own.since);
        self.note(
            key,
            Note::Subscribed {
                subscription,
                since,
            },
        );
        self.subscriptions += u64::from(before.is_none());
        match (was_queued, is_queued) {
            (false, true) => self.begin_queueing(key, group, pattern, io),
            (true, false) => self.end_queueing(key, group, pattern, io),
            _ => {}
        }
    }

    pub(super) fn unsubscribe(
        &mut self,
        key: Key,
        group: &[u8],
        pattern: &[u8],
        io: &mut Io<'_>,
    ) -> Reason {
        io.log.meter.count(price::SUBSCRIPTION + pattern.len());
        self.guests.remove(key, group, pattern);
        let kept = self.sessions[key].kept.as_ref();
        let own = kept.and_then(|kept| Some(kept.subscriptions[kept.find(group, pattern).ok()?].2));
        if let Some(own) = own {
            self.note(key, Note::Unsubscribed { group, pattern });
            self.subscriptions -= 1;
            if own.has_queue(group) {
                self.end_queueing(key, group, pattern, io);
            }
        }
        Reason::SUCCESS
    }

    /// Gives a session in the log the subscriptions that it has in the first store. A crash may
    /// have come between the stores. No limit refuses them, because the first store has had room.
    pub(super) fn set_subscriptions(&mut self, key: Key, mut all: &[u8], io: &mut Io<'_>) {
        let mut wanted = BTreeSet::new();
        while let Some(kept) = &self.sessions[key].kept
            && let Some(one) = Subscription::read(&mut all)
        {
            io.log.meter.count(price::SUBSCRIPTION + one.pattern.len());
            let place = kept.find(one.group, one.pattern).ok();
            let before = place.map(|at| kept.subscriptions[at].2);
            if Pattern::new(one.pattern).is_some() {
                wanted.insert((one.group, one.pattern));
                self.change_subscription(key, one, before, io);
            }
        }
        let own = self.sessions[key]
            .kept
            .iter()
            .flat_map(|kept| &kept.subscriptions);
        let unwanted = own.filter(|(group, pattern, _)| !wanted.contains(&(&**group, &**pattern)));
        for (group, pattern, _) in unwanted.cloned().collect::<Vec<_>>() {
            self.unsubscribe(key, &group, &pattern, io);
        }
    }

    /// Removes all subscriptions of a session that ends.
    pub(super) fn unsubscribe_all(&mut self, key: Key, io: &mut Io<'_>) {
        let all = self.sessions[key]
            .kept
            .as_mut()
            .map(|kept| std::mem::take(&mut kept.subscriptions));
        for (group, pattern, own) in all.into_iter().flatten() {
            io.log.meter.count(price::SUBSCRIPTION);
            self.subscriptions -= 1;
            if own.has_queue(&group) {
                self.end_queueing(key, &group, &pattern, io);
            }
        }
    }

    pub(super) fn begin_queueing(
        &mut self,
        key: Key,
        group: &[u8],
        pattern: &[u8],
        io: &mut Io<'_>,
    ) {
        if group.is_empty() {
            return self.add_patterns(key, pattern, io);
        }
        let id = group_id(group, pattern);
        let shared = self.with_id(&id).unwrap_or_else(|| {
            let shared = self.begin(&id, true, io);
            let subscription = Subscription {
                pattern,
                options: 2,
                ..Subscription::default()
            };
            let since = io.log.next_sequence();
            self.sessions[shared].terms = self.sessions[key].terms;
            self.sessions[shared].terms.expiry_seconds = NEVER;
            self.sessions[shared].apply(&Note::Subscribed {
                subscription,
                since,
            });
            self.subscriptions += 1;
            self.save(shared, &mut io.log);
            self.begin_queueing(shared, b"", pattern, io);
            self.invite_guests(group, pattern, io);
            shared
        });
        for (own, other) in [(key, shared), (shared, key)] {
            self.sessions[own]
                .kept
                .iter_mut()
                .for_each(|kept| kept.partners.push_back(other));
        }
        self.wake(shared);
        if self.sessions[key].address.is_some() {
            self.greet_peers(shared, io);
        }
    }

    pub(super) fn end_queueing(&mut self, key: Key, group: &[u8], pattern: &[u8], io: &mut Io<'_>) {
        if group.is_empty() {
            return self.remove_patterns(key, pattern, io);
        }
        let Some(shared) = self.with_id(&group_id(group, pattern)) else {
            return;
        };
        for (own, other) in [(key, shared), (shared, key)] {
            if let Some(kept) = &mut self.sessions[own].kept {
                io.log.meter.count(kept.partners.len() / 8);
                kept.partners.retain(|it| *it != other);
            }
        }
        if self.partners(shared).next().is_none() {
            self.desert(shared, io);
        }
    }

    /// Whether a session takes a message now. A shared subscription does not while all its members
    /// have QoS 0 and are away.
    #[inline]
    pub(super) fn takes_messages(&self, key: Key) -> bool {
        let Some((group, pattern)) = self.sessions[key].as_group() else {
            return true;
        };
        let is_absent_with_qos_0 = |member: Key| {
            let session = &self.sessions[member];
            let has_qos_0 = |kept: &Kept| {
                let place = kept.find(group, pattern);
                place.is_ok_and(|at| kept.subscriptions[at].2.options.qos() == 0)
            };
            !session.is_held() && session.kept.as_deref().is_some_and(has_qos_0)
        };
        !self.partners(key).all(is_absent_with_qos_0)
    }

    /// The shared subscriptions of a client, or the members of one.
    pub(super) fn partners(&self, key: Key) -> impl Iterator<Item = Key> {
        self.sessions[key]
            .kept
            .iter()
            .flat_map(|kept| kept.partners.iter().copied())
    }
}
