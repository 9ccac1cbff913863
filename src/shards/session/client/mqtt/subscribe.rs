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
//!
//! Clean sessions have queues in a cluster, with a gateway, on a server that accepts leaf nodes,
//! and on a leaf node without JetStream. There, a device receives every message that was
//! acknowledged to another device after its `SUBACK`, or is disconnected. These messages are
//! fsynced, so they are no faster than those for persistent sessions.
//!
//! A device that resubscribes with QoS 0 still gets the messages that are already queued.

use super::filters::Filter;
use super::requests::{PendingResponse, ResponseKind, StoreTarget};
use super::{Device, mqtt_options};
use crate::session::connected_user::ConnectedUser;
use crate::session::failures;
use crate::session::role::Context;
use trunkline_base::budget::cost;
use trunkline_mqtt::layout::StoreSet;
use trunkline_mqtt::records::{Record, Request, Subscription, to_bytes};
use trunkline_protocols::protocol::mqtt::delivery::QueueMode;
use trunkline_protocols::protocol::mqtt::packet::Filters;
use trunkline_protocols::protocol::mqtt::properties::{self, Properties};
use trunkline_protocols::protocol::mqtt::{MqttError, Reason, SubscriptionOptions, topic, write};
use trunkline_routing::interest::Scope;

/// Maximum number of filters in one packet, which is handled without yielding.
const MAX_FILTERS_PER_PACKET: usize = 4096;

fn check_filter_count(filters: Filters<'_>) -> Result<(), MqttError> {
    match { filters }.nth(MAX_FILTERS_PER_PACKET) {
        Some(_) => Err(MqttError(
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
    ) -> Result<(), MqttError> {
        let uplink = context.requests.uplinks.get_or_create(user.account());
        if !uplink.is_open() {
            // The grant on the next channel reschedules this.
            return Ok(());
        }

        let filters = self.filters.take_missing_retained();
        // Request QoS 0 for a tracked session. With a higher QoS, the session store would give it a
        // queue.
        let max_qos = if self.is_tracked { 0 } else { 2 };
        for entry in filters {
            context.router.charge(cost::LOOKUP);
            let subscription = Subscription {
                options: entry.options.granted(max_qos).0,
                ..entry.subscription()
            };
            let pending = PendingResponse::success(ResponseKind::CaughtUp);
            self.request_subscription(user, StoreTarget::ALL, subscription, pending, context)?;
        }
        Ok(())
    }

    /// Undoes `FilterSet::suspend`, unless the filter was already resumed or removed.
    pub(super) fn resume_filter(
        &mut self,
        user: &mut ConnectedUser,
        number: u32,
        context: &mut Context<'_>,
    ) -> Result<(), Reason> {
        let filters = &self.filters;
        context.router.charge(filters.iter().len() / 8);
        let is_match =
            |entry: &&Filter| entry.number == number || entry.suspended_number == Some(number);
        match filters.iter().find(is_match).cloned() {
            Some(entry) => self
                .add_filter(user, entry.subscription(), context)
                .map(drop),
            None => Ok(()),
        }
    }

    fn request_subscription(
        &mut self,
        user: &mut ConnectedUser,
        target: StoreTarget<'_>,
        mut subscription: Subscription<'_>,
        pending: PendingResponse,
        context: &mut Context<'_>,
    ) -> Result<(), MqttError> {
        let options = SubscriptionOptions(subscription.options);
        if !options.requests_queue() && self.awaits_invitation(subscription.group, context) {
            // Report QoS 0. With a higher QoS, the session store would give a queue to any session
            // that is in its log.
            subscription.options = options.granted(0).0;
        }

        let wants_retained = pending.kind.wants_retained();
        let request = Request::Subscribe {
            token: self.token,
            subscription,
            wants_retained,
        };
        let stores = self.send_and_await_response(user, target, &request, pending, context)?;
        if wants_retained {
            self.expect_retained_scans(user, stores.count_ones(), context);
        }
        self.is_tracked |= options.requests_queue();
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
    ) -> Result<(), MqttError> {
        let entry = self.filters.get(group, pattern);
        let Some(entry) = entry.filter(|entry| entry.queue_mode == QueueMode::None) else {
            return Ok(());
        };

        let subscription = Subscription {
            group,
            pattern,
            options: entry.options.0 | SubscriptionOptions::QUEUED,
            identifier: entry.identifier,
        };
        let added = self.add_filter(user, subscription, context);
        added.map_err(|reason| MqttError(reason, "a shared subscription cannot be renewed"))?;
        let pending = PendingResponse::success(ResponseKind::Joined);
        self.request_subscription(user, StoreTarget::ALL, subscription, pending, context)
    }

    /// Reports the shared subscriptions without a queue to these session stores. Repeated on each
    /// new channel.
    pub(super) fn report_shared_filters(
        &mut self,
        user: &mut ConnectedUser,
        stores: StoreSet,
        context: &mut Context<'_>,
    ) -> Result<(), MqttError> {
        // A space in the name separates the pattern from the group of a shared subscription.
        let unqueued: Vec<_> = self
            .filters
            .iter()
            .filter(|entry| entry.queue_mode == QueueMode::None && entry.name.contains(&b' '))
            .map(|entry| to_bytes(&entry.subscription()))
            .collect();

        for bytes in unqueued {
            context.router.charge(cost::LOOKUP);
            let entry =
                Subscription::read(&mut &bytes[..]).expect("the subscription was just encoded");
            if self.is_tracked
                && SubscriptionOptions(entry.options).qos() > 0
                && !self.awaits_invitation(entry.group, context)
            {
                // The session store would give the subscription a queue without being asked.
                self.join_queue(user, entry.group, entry.pattern, context)?;
            } else {
                let pending = PendingResponse::success(ResponseKind::None);
                let target = StoreTarget::Stores(stores);
                self.request_subscription(user, target, entry, pending, context)?;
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
    ) -> Result<(), MqttError> {
        let Some(index) = self.filters.iter().position(|entry| entry.number == number) else {
            return Ok(());
        };

        let token = self.token;
        let entry = self.filters.remove(user, index, context);
        if self.multi_store.is_some() {
            let Subscription { group, pattern, .. } = entry.subscription();
            let request = Request::Unsubscribe {
                token,
                group,
                pattern,
            };
            let pending = PendingResponse::success(ResponseKind::None);
            self.send_and_await_response(user, StoreTarget::ALL, &request, pending, context)?;
        }
        Ok(())
    }

    /// Restores the subscriptions of a persistent session. Those that this user is not allowed stay
    /// in the session, but receive no messages.
    pub(super) fn restore_filters(
        &mut self,
        user: &mut ConnectedUser,
        mut encoded: &[u8],
        context: &mut Context<'_>,
    ) {
        while let Some(subscription) = Subscription::read(&mut encoded) {
            // A failure has already been logged.
            let _ = self.add_filter(user, subscription, context);
        }
    }

    /// Adds a filter, or replaces its options. Returns its number, and whether it is new.
    fn add_filter(
        &mut self,
        user: &mut ConnectedUser,
        subscription: Subscription<'_>,
        context: &mut Context<'_>,
    ) -> Result<(u32, bool), Reason> {
        let is_persistent = self.is_persistent;
        self.filters.add(user, subscription, is_persistent, context)
    }

    pub(super) fn handle_subscribe(
        &mut self,
        user: &mut ConnectedUser,
        id: u16,
        properties: Properties<'_>,
        filters: Filters<'_>,
        context: &mut Context<'_>,
    ) -> Result<(), MqttError> {
        check_filter_count(filters)?;
        self.pause_for_suback(user, context);
        let identifier = properties.number(properties::SUBSCRIPTION_ID).unwrap_or(0);
        for (filter, options) in filters {
            self.subscribe_one(user, filter, options, identifier, context)?;
        }

        let kind = ResponseKind::FiltersAck(write::SUBACK);
        let pending = PendingResponse::ready(kind, id, Reason::SUCCESS);
        self.respond_in_order(user, pending, context)
    }

    /// Adds one filter's reason code to the next `SUBACK` or `UNSUBACK`.
    fn respond_to_filter(
        &mut self,
        user: &mut ConnectedUser,
        reason: Reason,
        context: &mut Context<'_>,
    ) -> Result<(), MqttError> {
        let pending = PendingResponse::ready(ResponseKind::FilterCode, 0, reason);
        self.respond_in_order(user, pending, context)
    }

    fn subscribe_one(
        &mut self,
        user: &mut ConnectedUser,
        filter_text: &[u8],
        mut requested: SubscriptionOptions,
        identifier: u32,
        context: &mut Context<'_>,
    ) -> Result<(), MqttError> {
        context.router.charge(cost::LOOKUP + filter_text.len());
        let Some(topic::Filter { group, pattern }) = topic::to_filter(filter_text) else {
            let message = format!(
                "Invalid topic filter {:.200?}",
                String::from_utf8_lossy(filter_text)
            );
            user.endpoint.log_rate_limited(&message, context);
            let failure =
                failures::rejected_subscription("invalid_subject", "invalid topic filter");
            user.endpoint
                .record_failure(failure.with_message(filter_text, b""), context);
            return self.respond_to_filter(user, Reason::INVALID_FILTER, context);
        };

        if !group.is_empty() && requested.is_no_local() {
            let text = "a shared subscription cannot be \"no local\"";
            return Err(MqttError(Reason::PROTOCOL_ERROR, text));
        }
        if self.is_bridge && group.is_empty() {
            requested.0 |= SubscriptionOptions::BRIDGE_DEFAULTS;
        }
        let downgrades_qos2 = mqtt_options(context).downgrades_qos2;
        let mut options = requested.granted(if downgrades_qos2 { 1 } else { 2 });

        let existing = self.filters.get(group, &pattern);
        let had_queue = existing.is_some_and(|entry| entry.queue_mode != QueueMode::None);
        let needs_retained = existing.is_some_and(|entry| entry.needs_retained);
        let suspended_number = existing.and_then(|entry| entry.suspended_number);
        let is_without_store = !had_queue && self.is_served_without_store(user, context);
        if !is_without_store && self.wants_queue(user, group, &pattern, options.qos(), context) {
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
            Err(reason) => return self.respond_to_filter(user, reason, context),
        };

        let wants_retained = group.is_empty() && requested.wants_retained(is_new);
        if is_without_store {
            if wants_retained || needs_retained {
                self.filters.mark_needs_retained(group, &pattern);
            }
            return self.respond_to_filter(user, Reason(options.qos()), context);
        }

        // A repeated `SUBSCRIBE` must not resume the filter before the first one has been answered.
        let first_number = if is_new && !group.is_empty() {
            Some(number)
        } else {
            suspended_number
        };
        let is_suspended = first_number
            .is_some_and(|first| self.filters.suspend(user, group, &pattern, first, context));

        let kind = ResponseKind::Subscribed {
            number,
            wants_retained,
            is_suspended,
        };
        let pending = PendingResponse::ready(kind, 0, Reason(options.qos()));
        if !wants_retained && !self.is_tracked && !options.requests_queue() && group.is_empty() {
            return self.respond_in_order(user, pending, context);
        }
        self.request_subscription(user, StoreTarget::ALL, subscription, pending, context)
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
        if qos == 0 || self.awaits_invitation(group, context) {
            // A member keeps its queue, which may hold messages for it.
            let existing = self.filters.get(group, pattern);
            return self.can_queue
                && !group.is_empty()
                && existing.is_some_and(|entry| entry.queue_mode != QueueMode::None);
        }
        if self.is_tracked {
            return !self.is_persistent;
        }

        let account = user.account();
        let name = context.settings.accounts.name(account);
        if !self.can_queue || !context.settings.options.shares_mqtt_session_store(name) {
            return false;
        }

        // The other members may be NATS clients, which cannot use a queue. If they are devices with
        // a queue, the session store reports that.
        let is_open_to_nats = !group.is_empty() && topic::queue_group(group, pattern) == group;
        let interest = &mut context.router.interest;
        !(is_open_to_nats && interest.has_group_interest(Scope::published(account), pattern, group))
    }

    pub(super) fn handle_unsubscribe(
        &mut self,
        user: &mut ConnectedUser,
        id: u16,
        filters: Filters<'_>,
        context: &mut Context<'_>,
    ) -> Result<(), MqttError> {
        check_filter_count(filters)?;
        for (text, _) in filters {
            context.router.charge(cost::LOOKUP + text.len());
            let Some(topic::Filter { group, pattern }) = topic::to_filter(text) else {
                self.respond_to_filter(user, Reason::INVALID_FILTER, context)?;
                continue;
            };

            let index = self.filters.index_of(group, &pattern);
            let token = self.token;
            let removed = index.map(|position| self.filters.remove(user, position, context));
            let had_queue = removed.is_some_and(|filter| filter.queue_mode != QueueMode::None);
            let reason = index.map_or(Reason::NO_SUBSCRIPTION, |_| Reason::SUCCESS);
            let pending = PendingResponse::ready(ResponseKind::FilterCode, 0, reason);
            let request = Request::Unsubscribe {
                token,
                group,
                pattern: &pattern,
            };

            let is_tracked = self.is_tracked || !group.is_empty();
            if is_tracked && !self.is_served_without_store(user, context) {
                self.send_and_await_response(user, StoreTarget::ALL, &request, pending, context)?;
                continue;
            }
            if had_queue {
                let silent = PendingResponse::success(ResponseKind::None);
                self.send_and_await_response(user, StoreTarget::ALL, &request, silent, context)?;
            }
            self.respond_in_order(user, pending, context)?;
        }

        let kind = ResponseKind::FiltersAck(write::UNSUBACK);
        let pending = PendingResponse::ready(kind, id, Reason::SUCCESS);
        self.respond_in_order(user, pending, context)
    }

    /// Pauses deliveries until `resume_after_suback`. With several session stores, stored messages
    /// are paused too, because one store may send before another has responded.
    fn pause_for_suback(&mut self, user: &mut ConnectedUser, context: &mut Context<'_>) {
        let slot = user.endpoint.id.slot;
        let is_spread = self.multi_store.is_some();
        context.router.outboxes.with_window(slot, |window, _, _| {
            window.live_pauses += 1;
            window.stored_pauses = window.stored_pauses.saturating_add(is_spread.into());
        });
    }
}
