//! Handles `SUBSCRIBE` and `UNSUBSCRIBE` (MQTT 5 §3.8, §3.10). *Per subscription.*
//!
//! A filter becomes one NATS subscription, or two if it ends in `/#`. The session store is notified
//! if it tracks the session in its log, if the filter is shared, or if retained messages are
//! requested.
//!
//! A clean session receives its messages from the router, unless it *asks for a queue*, which it
//! does:
//! - for QoS 1 or 2 with several servers. Another server may not know the subscription yet, and a
//!   route may lose messages, whereas every acknowledged message has passed through the session
//!   store.
//! - for a shared subscription whose other members have a queue, so that each message arrives once.
//!
//! If leaf node links are possible, only the second reason applies to a shared subscription. Its
//! queue would depend on copies from other session stores, and an older server does not report
//! whether they will arrive.

use super::filters::Filter;
use super::requests::{Answer, Pending, To};
use super::{Device, options_of};
use crate::session::connected_user::ConnectedUser;
use crate::session::failures;
use crate::session::role::Context;
use trunkline_base::budget::price;
use trunkline_mqtt::layout::Stores;
use trunkline_mqtt::records::{Record, Request, Subscription, packed};
use trunkline_protocols::protocol::mqtt::delivery::Queued;
use trunkline_protocols::protocol::mqtt::packet::Filters;
use trunkline_protocols::protocol::mqtt::properties::{self, Properties};
use trunkline_protocols::protocol::mqtt::{Fault, Reason, SubscriptionOptions, topic, write};
use trunkline_routing::interest::Scope;

/// Maximum number of filters in one packet, which is handled without yielding.
const FILTERS_OF_PACKET_MAX: usize = 4096;

fn check_count(filters: Filters<'_>) -> Result<(), Fault> {
    match { filters }.nth(FILTERS_OF_PACKET_MAX) {
        Some(_) => Err(Fault(
            Reason::QUOTA_EXCEEDED,
            "a packet has more than 4,096 topic filters",
        )),
        None => Ok(()),
    }
}

impl Device {
    /// Requests the retained messages of the filters that were added while the server was cut off
    /// from the session store. These filters stay without a queue, because switching would lose
    /// messages.
    pub(super) fn catch_up(
        &mut self,
        user: &mut ConnectedUser,
        context: &mut Context<'_>,
    ) -> Result<(), Fault> {
        if !context.requests.uplinks.of(user.account()).is_open() {
            // The grant on the next channel reschedules this.
            return Ok(());
        }
        let missed = self.filters.take_missing_retained();
        // Request QoS 0 for a tracked session. With a higher QoS, the session store would give it a
        // queue.
        let qos_max = if self.is_kept { 0 } else { 2 };
        for own in missed {
            context.router.charge(price::LOOK_UP);
            let subscription = Subscription {
                options: own.options.granted(qos_max).0,
                ..own.subscription()
            };
            let pending = Pending::now(Answer::CaughtUp, 0, Reason::SUCCESS);
            self.ask_to_subscribe(user, To::ALL, subscription, true, pending, context)?;
        }
        Ok(())
    }

    /// Undoes `FilterSet::suspend`, unless the filter was already resumed or removed.
    pub(super) fn wake_filter(
        &mut self,
        user: &mut ConnectedUser,
        number: u32,
        context: &mut Context<'_>,
    ) -> Result<(), Reason> {
        let filters = &self.filters;
        context.router.charge(filters.iter().len() / 8);
        let is_it = |own: &&Filter| own.number == number || own.suspended_as == Some(number);
        match filters.iter().find(is_it).cloned() {
            Some(own) => self.add_filter(user, own.subscription(), context).map(drop),
            None => Ok(()),
        }
    }

    fn ask_to_subscribe(
        &mut self,
        user: &mut ConnectedUser,
        to: To<'_>,
        mut subscription: Subscription<'_>,
        wants_retained: bool,
        pending: Pending,
        context: &mut Context<'_>,
    ) -> Result<(), Fault> {
        let options = SubscriptionOptions(subscription.options);
        if !options.asks_for_queue() && self.awaits_invitation(subscription.group, context) {
            // Report QoS 0. With a higher QoS, the session store would give a queue to any session
            // that is in its log.
            subscription.options = options.granted(0).0;
        }
        let request = Request::Subscribe {
            token: self.token,
            subscription,
            wants_retained,
        };
        let stores = self.ask(user, to, &request, pending, context)?;
        if wants_retained {
            self.expect_scans(user, stores.count_ones(), context);
        }
        self.is_kept |= options.asks_for_queue();
        Ok(())
    }

    /// Whether a member of this group switches from the router to a queue only when the session
    /// store invites it.
    fn awaits_invitation(&mut self, group: &[u8], context: &Context<'_>) -> bool {
        let has_leaf_links = context.settings.options.leafnodes.is_some();
        has_leaf_links && !group.is_empty() && !self.is_persistent
    }

    /// Joins the queue that the other members of a shared subscription have.
    pub(super) fn join_queue(
        &mut self,
        user: &mut ConnectedUser,
        group: &[u8],
        pattern: &[u8],
        context: &mut Context<'_>,
    ) -> Result<(), Fault> {
        let own = self.filters.get(group, pattern);
        let Some(own) = own.filter(|own| own.queued == Queued::None) else {
            return Ok(());
        };
        let subscription = Subscription {
            group,
            pattern,
            options: own.options.0 | SubscriptionOptions::QUEUED,
            identifier: own.identifier,
        };
        let added = self.add_filter(user, subscription, context);
        added.map_err(|reason| Fault(reason, "a shared subscription cannot be renewed"))?;
        let pending = Pending::now(Answer::Joined, 0, Reason::SUCCESS);
        self.ask_to_subscribe(user, To::ALL, subscription, false, pending, context)
    }

    /// Reports the shared subscriptions without a queue to these session stores. Repeated on each
    /// new channel.
    pub(super) fn report_shared_filters(
        &mut self,
        user: &mut ConnectedUser,
        stores: Stores,
        context: &mut Context<'_>,
    ) -> Result<(), Fault> {
        // A space in the name separates the pattern from the group of a shared subscription.
        let is_unqueued = |own: &&Filter| own.queued == Queued::None && own.name.contains(&b' ');
        let unqueued = self.filters.iter().filter(is_unqueued);
        let unqueued: Vec<_> = unqueued.map(|own| packed(&own.subscription())).collect();
        for bytes in unqueued {
            context.router.charge(price::LOOK_UP);
            let own = Subscription::read(&mut &bytes[..]).expect("the subscription was just encoded");
            if self.is_kept
                && SubscriptionOptions(own.options).qos() > 0
                && !self.awaits_invitation(own.group, context)
            {
                // The session store would give the subscription a queue without being asked.
                self.join_queue(user, own.group, own.pattern, context)?;
            } else {
                let pending = Pending::now(Answer::None, 0, Reason::SUCCESS);
                self.ask_to_subscribe(user, To::Stores(stores), own, false, pending, context)?;
            }
        }
        Ok(())
    }

    /// Removes the filter with this number after a session store rejected it. Other stores may have
    /// accepted it.
    pub(super) fn remove_rejected_filter(
        &mut self,
        user: &mut ConnectedUser,
        number: u32,
        context: &mut Context<'_>,
    ) -> Result<(), Fault> {
        let Some(place) = self.filters.iter().position(|own| own.number == number) else {
            return Ok(());
        };
        let token = self.token;
        let own = self.filters.remove(user, place, context);
        if self.spread.is_some() {
            let Subscription { group, pattern, .. } = own.subscription();
            let unanswered = Pending::now(Answer::None, 0, Reason::SUCCESS);
            self.ask(
                user,
                To::ALL,
                &Request::Unsubscribe {
                    token,
                    group,
                    pattern,
                },
                unanswered,
                context,
            )?;
        }
        Ok(())
    }

    /// Restores the subscriptions of a persistent session. Those that this user is not allowed stay
    /// in the session, but receive no messages.
    pub(super) fn restore_filters(
        &mut self,
        user: &mut ConnectedUser,
        mut all: &[u8],
        context: &mut Context<'_>,
    ) {
        while let Some(subscription) = Subscription::read(&mut all) {
            // A failure has already been logged.
            let _ = self.add_filter(user, subscription, context);
        }
    }

    /// Adds a filter, or replaces its options. Returns its number, and whether it is new.
    fn add_filter(
        &mut self,
        user: &mut ConnectedUser,
        wanted: Subscription<'_>,
        context: &mut Context<'_>,
    ) -> Result<(u32, bool), Reason> {
        let is_persistent = self.is_persistent;
        self.filters.add(user, wanted, is_persistent, context)
    }
}

impl Device {
    pub(super) fn subscribe_all(
        &mut self,
        user: &mut ConnectedUser,
        id: u16,
        properties: Properties<'_>,
        filters: Filters<'_>,
        context: &mut Context<'_>,
    ) -> Result<(), Fault> {
        check_count(filters)?;
        self.hold_for_suback(user, context);
        let identifier = properties.number(properties::SUBSCRIPTION_ID).unwrap_or(0);
        for (filter, options) in filters {
            self.subscribe_one(user, filter, options, identifier, context)?;
        }
        self.respond_in_order(
            user,
            Pending::now(Answer::Filters(write::SUBACK), id, Reason::SUCCESS),
            context,
        )
    }

    fn subscribe_one(
        &mut self,
        user: &mut ConnectedUser,
        text: &[u8],
        mut wanted: SubscriptionOptions,
        identifier: u32,
        context: &mut Context<'_>,
    ) -> Result<(), Fault> {
        context.router.charge(price::LOOK_UP + text.len());
        let Some(topic::Filter { group, pattern }) = topic::to_filter(text) else {
            let shown = format!(
                "Invalid topic filter {:.200?}",
                String::from_utf8_lossy(text)
            );
            user.endpoint.log_seldom(&shown, context);
            let failure = failures::refused_subscription("invalid_subject", "invalid topic filter");
            user.endpoint.count(failure.of_message(text, b""), context);
            return self.respond_in_order(
                user,
                Pending::now(Answer::Code, 0, Reason::INVALID_FILTER),
                context,
            );
        };
        if !group.is_empty() && wanted.is_no_local() {
            return Err(Fault(
                Reason::PROTOCOL_ERROR,
                "a shared subscription cannot be \"no local\"",
            ));
        } else if self.is_bridge && group.is_empty() {
            wanted.0 |= SubscriptionOptions::OF_BRIDGE;
        }
        let mut options = wanted.granted(if options_of(context).downgrades_qos2 {
            1
        } else {
            2
        });
        let before = self.filters.get(group, &pattern);
        let (had_queue, has_missed) = before.map_or((false, false), |own| {
            (own.queued != Queued::None, own.misses_retained)
        });
        let suspended_as = before.and_then(|own| own.suspended_as);
        let is_alone = !had_queue && self.is_served_alone(user, context);
        if !is_alone && self.wants_queue(user, group, &pattern, options.qos(), context) {
            options.0 |= SubscriptionOptions::QUEUED;
        }
        let subscription = Subscription {
            group,
            pattern: &pattern,
            options: options.0,
            identifier,
        };
        let (number, is_new) = match self.add_filter(user, subscription, context) {
            Ok(added) => added,
            Err(reason) => {
                return self.respond_in_order(user, Pending::now(Answer::Code, 0, reason), context);
            }
        };
        let wants_retained = group.is_empty() && wanted.wants_retained(is_new);
        if is_alone {
            if wants_retained || has_missed {
                self.filters.set_misses_retained(group, &pattern);
            }
            let granted = Pending::now(Answer::Code, 0, Reason(options.qos()));
            return self.respond_in_order(user, granted, context);
        }
        // A repeated `SUBSCRIBE` must not resume the filter before the first one has been answered.
        let is_dormant = (is_new && !group.is_empty())
            .then_some(number)
            .or(suspended_as)
            .is_some_and(|it| self.filters.suspend(user, group, &pattern, it, context));
        let pending = Pending::now(
            Answer::Subscribed {
                number,
                wants_retained,
                is_dormant,
            },
            0,
            Reason(options.qos()),
        );
        if !wants_retained && !self.is_kept && !options.asks_for_queue() && group.is_empty() {
            return self.respond_in_order(user, pending, context);
        }
        self.ask_to_subscribe(
            user,
            To::ALL,
            subscription,
            wants_retained,
            pending,
            context,
        )
    }

    /// Whether a filter must ask for a queue. With QoS 1 or 2, a persistent session has one anyway.
    fn wants_queue(
        &mut self,
        user: &mut ConnectedUser,
        group: &[u8],
        pattern: &[u8],
        qos: u8,
        context: &mut Context<'_>,
    ) -> bool {
        let account = user.account();
        let settings = context.settings;
        let awaits_invitation = self.awaits_invitation(group, context);
        if qos == 0 || awaits_invitation {
            // A member keeps its queue, which may hold messages for it.
            let before = self
                .filters
                .get(group, pattern)
                .filter(|_| !group.is_empty());
            return self.can_queue && before.is_some_and(|own| own.queued != Queued::None);
        } else if self.is_kept {
            return !self.is_persistent;
        }
        // The other members may be NATS clients, which cannot use a queue. If they are devices with
        // a queue, the session store reports that.
        let mut has_members = || {
            let scope = Scope::published(account);
            let is_open_to_nats = !group.is_empty() && topic::queue_group(group, pattern) == group;
            is_open_to_nats
                && context
                    .router
                    .interest
                    .has_group_interest(scope, pattern, group)
        };
        let name = settings.accounts.name(account);
        self.can_queue && settings.options.shares_mqtt_session_store(name) && !has_members()
    }

    pub(super) fn unsubscribe_all(
        &mut self,
        user: &mut ConnectedUser,
        id: u16,
        filters: Filters<'_>,
        context: &mut Context<'_>,
    ) -> Result<(), Fault> {
        check_count(filters)?;
        for (text, _) in filters {
            context.router.charge(price::LOOK_UP + text.len());
            let Some(topic::Filter { group, pattern }) = topic::to_filter(text) else {
                self.respond_in_order(
                    user,
                    Pending::now(Answer::Code, 0, Reason::INVALID_FILTER),
                    context,
                )?;
                continue;
            };
            let place = self.filters.place_of(group, &pattern);
            let token = self.token;
            let removed = place.map(|at| self.filters.remove(user, at, context));
            let had_queue = removed.is_some_and(|it| it.queued != Queued::None);
            let pending = Pending::now(
                Answer::Code,
                0,
                place.map_or(Reason::NO_SUBSCRIPTION, |_| Reason::SUCCESS),
            );
            let request = Request::Unsubscribe {
                token,
                group,
                pattern: &pattern,
            };
            let is_known = self.is_kept || !group.is_empty();
            if is_known && !self.is_served_alone(user, context) {
                self.ask(user, To::ALL, &request, pending, context)?;
                continue;
            } else if had_queue {
                let unanswered = Pending::now(Answer::None, 0, Reason::SUCCESS);
                self.ask(user, To::ALL, &request, unanswered, context)?;
            }
            self.respond_in_order(user, pending, context)?;
        }
        self.respond_in_order(
            user,
            Pending::now(Answer::Filters(write::UNSUBACK), id, Reason::SUCCESS),
            context,
        )
    }

    /// Pauses deliveries until `resume_after_suback`. With several session stores, stored messages
    /// are paused too, because one store may send before another has responded.
    fn hold_for_suback(&mut self, user: &mut ConnectedUser, context: &mut Context<'_>) {
        let slot = user.endpoint.id.slot;
        let is_spread = self.spread.is_some();
        context.router.outboxes.with_window(slot, |window, _, _| {
            window.holds += 1;
            window.kept_holds = window.kept_holds.saturating_add(is_spread.into());
        });
    }
}
