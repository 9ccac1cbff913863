//! The subscriptions of persistent sessions. *Control path.*
//!
//! Only those of QoS 1 and 2 get a queue. The members of a shared subscription have one together,
//! which ends with the last of them.

use super::records::{NEVER, News, Note, Subscription};
use super::session::{Subscribed, Walk, group_id};
use super::{Io, Keeper, Key, RETAINED};
use crate::store::Filter;
use trunkline_configuration::base::budget::price;
use trunkline_configuration::subject::Pattern;
use trunkline_protocols::protocol::mqtt::{Reason, SubscriptionOptions, topic};

/// Subscriptions of one connection whose retained messages are still to come.
const WALKS_MAX: usize = 16_384;

impl Keeper {
    pub(super) fn subscribe(
        &mut self,
        key: Key,
        subscription: Subscription<'_>,
        wants_retained: bool,
        io: &mut Io<'_>,
    ) -> Reason {
        let Subscription {
            group,
            pattern,
            options,
            identifier,
        } = subscription;
        io.log.meter.count(price::SUBSCRIPTION + pattern.len());
        let session = &self.sessions[key];
        let kept = session.kept.as_ref();
        let before =
            kept.and_then(|kept| Some(kept.subscriptions[kept.find(group, pattern).ok()?].2));
        if Pattern::new(pattern).is_none() {
            return Reason::INVALID_FILTER;
        } else if session
            .flow
            .as_ref()
            .is_some_and(|flow| flow.walks.len() >= WALKS_MAX)
        {
            return Reason::QUOTA_EXCEEDED;
        } else if kept.is_some() && before.is_none() && !io.may_grow {
            self.warn("has no room for a new subscription of an MQTT session".to_owned());
            return Reason::QUOTA_EXCEEDED;
        }
        let (options, next) = (SubscriptionOptions(options), io.log.next_sequence());
        let was_queued = before.is_some_and(|own| own.options.qos() > 0);
        let is_same =
            before.is_some_and(|own| (own.options, own.identifier) == (options, identifier));
        if kept.is_some() && !is_same {
            let since = before.filter(|_| was_queued).map_or(next, |own| own.since);
            self.note(
                key,
                Note::Subscribed {
                    subscription,
                    since,
                },
            );
            self.subscriptions += u64::from(before.is_none());
            match (was_queued, options.qos() > 0) {
                (false, true) => self.begin_queueing(key, group, pattern, io),
                (true, false) => self.end_queueing(key, group, pattern, io),
                _ => {}
            }
        }
        if wants_retained {
            let stored: Vec<Vec<u8>> = topic::patterns(pattern)
                .map(|it| [RETAINED, it].concat())
                .collect();
            let walk = Walk {
                pattern: pattern.into(),
                subscribed: Subscribed {
                    options,
                    identifier,
                    since: next,
                },
                filter: Filter::new(stored.iter().filter_map(|it| Pattern::new(it))),
                at: Some(0),
                found: Vec::new(),
                is_inherited: false,
            };
            let walks = &mut self.sessions[key].flow.get_or_insert_default().walks;
            let before = walks.len();
            if walks.front().is_some_and(|first| first.is_inherited) {
                io.log.meter.count(walks.len());
                walks.retain(|it| !it.is_inherited || it.pattern != walk.pattern);
            }
            let replaced = before - walks.len();
            walks.push_back(walk);
            for _ in 0..replaced {
                self.tell(key, |handle| News::Walked { handle });
            }
            self.wake(key);
        }
        Reason::SUCCESS
    }

    pub(super) fn unsubscribe(
        &mut self,
        key: Key,
        group: &[u8],
        pattern: &[u8],
        io: &mut Io<'_>,
    ) -> Reason {
        io.log.meter.count(price::SUBSCRIPTION + pattern.len());
        let kept = self.sessions[key].kept.as_ref();
        let own = kept.and_then(|kept| Some(kept.subscriptions[kept.find(group, pattern).ok()?].2));
        if let Some(own) = own {
            self.note(key, Note::Unsubscribed { group, pattern });
            self.subscriptions -= 1;
            if own.options.qos() > 0 {
                self.end_queueing(key, group, pattern, io);
            }
        }
        Reason::SUCCESS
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
            if own.options.qos() > 0 {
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
            return topic::patterns(pattern).for_each(|one| self.patterns.insert(one, key));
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
            self.save(shared, io.log);
            self.begin_queueing(shared, b"", pattern, io);
            shared
        });
        for (own, other) in [(key, shared), (shared, key)] {
            self.sessions[own]
                .kept
                .iter_mut()
                .for_each(|kept| kept.partners.push_back(other));
        }
        self.wake(shared);
    }

    fn end_queueing(&mut self, key: Key, group: &[u8], pattern: &[u8], io: &mut Io<'_>) {
        if group.is_empty() {
            return topic::patterns(pattern).for_each(|one| self.patterns.remove(one, key));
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
            self.end(shared, io);
        }
    }

    /// The shared subscriptions of a client, or the members of one.
    pub(super) fn partners(&self, key: Key) -> impl Iterator<Item = Key> {
        self.sessions[key]
            .kept
            .iter()
            .flat_map(|kept| kept.partners.iter().copied())
    }
}
