//! An MQTT client's topic filters, and their subscriptions in the router. *Per subscription.*
//!
//! Permissions also apply to retained and queued messages. A reload that denies a subscribed filter
//! disconnects the device. Filters under `$MQTT/` are rejected, because those subjects carry the
//! messages of all topics.
//!
//! Invariant: the filters are sorted by name, and removing a filter removes all its subscriptions.

use crate::session::connected_user::ConnectedUser;
use crate::session::failures;
use crate::session::role::Context;
use crate::session::subscriptions::Subscribe;
use trunkline_configuration::config::mqtt::RESERVED_PREFIX;
use trunkline_mqtt::records::Subscription;
use trunkline_protocols::protocol::mqtt::delivery::{self, QueueMode};
use trunkline_protocols::protocol::mqtt::{Reason, SubscriptionOptions, topic};
use trunkline_routing::auth::Permissions;

const MAX_FILTERS: usize = 16_384;

#[derive(Debug, Default)]
pub(super) struct FilterSet {
    filters: Vec<Filter>,
    /// The number of the next filter. Numbers make the sids of a client's filters unique.
    next_number: u32,
}

#[derive(Clone, Debug)]
pub(super) struct Filter {
    /// The pattern, followed by a space and the group if there is one.
    pub(super) name: Box<[u8]>,
    pub(super) options: SubscriptionOptions,
    pub(super) queue_mode: QueueMode,
    pub(super) identifier: u32,
    pub(super) number: u32,
    /// While the filter is suspended, the number that it had when the suspension began.
    pub(super) suspended_number: Option<u32>,
    /// The filter was added while the server was cut off from the session store, and has yet to
    /// receive its retained messages.
    pub(super) needs_retained: bool,
}

impl Filter {
    pub(super) fn subscription(&self) -> Subscription<'_> {
        let mut words = self.name.split(|byte| *byte == b' ');
        let [pattern, group] = [(); 2].map(|()| words.next().unwrap_or_default());
        Subscription {
            group,
            pattern,
            options: self.options.0,
            identifier: self.identifier,
        }
    }

    /// The patterns of the filter's subscriptions, each with its sid.
    fn patterns_with_sids(&self) -> impl Iterator<Item = (&[u8], Vec<u8>)> {
        let pattern = self.subscription().pattern;
        let sid = move |is_parent| {
            delivery::sid(
                pattern,
                self.options,
                self.queue_mode,
                self.identifier,
                self.number,
                is_parent,
            )
        };
        topic::patterns(pattern).zip([false, true].into_iter().map(sid))
    }

    fn unsubscribe(&self, user: &mut ConnectedUser, context: &mut Context<'_>) {
        for (_, sid) in self.patterns_with_sids() {
            user.member
                .subscriptions
                .end_after(&sid, None, None, context);
        }
    }
}

impl FilterSet {
    pub(super) fn index_of(&self, group: &[u8], pattern: &[u8]) -> Option<usize> {
        let name = filter_name(group, pattern);
        self.filters
            .binary_search_by(|entry| entry.name.cmp(&name))
            .ok()
    }

    pub(super) fn get(&self, group: &[u8], pattern: &[u8]) -> Option<&Filter> {
        self.index_of(group, pattern)
            .map(|index| &self.filters[index])
    }

    pub(super) fn iter(&self) -> std::slice::Iter<'_, Filter> {
        self.filters.iter()
    }

    /// Adds a filter, or replaces its options. Returns its number, and whether it is new.
    pub(super) fn add(
        &mut self,
        user: &mut ConnectedUser,
        subscription: Subscription<'_>,
        is_persistent: bool,
        context: &mut Context<'_>,
    ) -> Result<(u32, bool), Reason> {
        if subscription.pattern.starts_with(RESERVED_PREFIX.as_bytes()) {
            let text = "Topic filters under $MQTT/ are reserved for the server";
            user.endpoint.log_rate_limited(text, context);
            let failure = failures::rejected_subscription("reserved_subject", text);
            user.endpoint
                .record_failure(failure.with_message(subscription.pattern, b""), context);
            return Err(Reason::NOT_AUTHORIZED);
        }

        let group = subscription.group;
        let options = SubscriptionOptions(subscription.options);
        let queue_mode = if options.requests_queue() && group.is_empty() {
            QueueMode::Local
        } else if options.requests_queue() || options.qos() > 0 && is_persistent {
            QueueMode::All
        } else {
            QueueMode::None
        };
        let filter = Filter {
            name: filter_name(group, subscription.pattern),
            options,
            queue_mode,
            identifier: subscription.identifier,
            number: self.next_number,
            suspended_number: None,
            needs_retained: false,
        };
        self.next_number = self.next_number.wrapping_add(1);

        let index = self
            .filters
            .binary_search_by(|entry| entry.name.cmp(&filter.name));
        if index.is_err() && self.filters.len() >= MAX_FILTERS {
            let text = "maximum subscriptions exceeded";
            user.endpoint.log_rate_limited(text, context);
            let failure = failures::rejected_subscription("max_subscriptions", text);
            user.endpoint.record_failure(failure, context);
            return Err(Reason::QUOTA_EXCEEDED);
        }

        // Remove the old subscriptions first to free their quota. No message can arrive in between.
        if let Ok(index) = index {
            self.remove(user, index, context);
        }

        let queue = topic::queue_group(group, subscription.pattern);
        for (pattern_index, (subject, sid)) in filter.patterns_with_sids().enumerate() {
            let is_allowed = may_receive(user, subject, group, context);
            if pattern_index > 0 && !is_allowed {
                // Skip the parent pattern `a` if it is forbidden: a permission for `a.>` is enough
                // for `a/#`.
                continue;
            }

            let subscribe = Subscribe {
                subject,
                queue: &queue,
                sid: &sid,
            };
            if !is_allowed {
                user.reject_subscription(subscribe, context);
                return Err(Reason::NOT_AUTHORIZED);
            }

            user.subscribe(subscribe, context);
            let subscriptions = &mut user.member.subscriptions;
            if subscriptions.find(&sid, context.router).is_none() {
                filter.unsubscribe(user, context);
                return Err(Reason::QUOTA_EXCEEDED);
            }
        }

        let number = filter.number;
        let filters = &mut self.filters;
        // Allocate the first filter exactly, instead of `Vec`'s minimum capacity.
        filters.reserve_exact(usize::from(filters.is_empty()));
        filters.insert(index.unwrap_or_else(|insert_at| insert_at), filter);
        Ok((number, index.is_err()))
    }

    pub(super) fn remove(
        &mut self,
        user: &mut ConnectedUser,
        index: usize,
        context: &mut Context<'_>,
    ) -> Filter {
        let filter = self.filters.remove(index);
        filter.unsubscribe(user, context);
        filter
    }

    /// Removes a shared filter without a queue from the router, and returns whether it did. The
    /// other members of the group may have a queue in the session store. Until the store has
    /// reported whether they do, the filter must not also receive their messages from the router.
    pub(super) fn suspend(
        &mut self,
        user: &mut ConnectedUser,
        group: &[u8],
        pattern: &[u8],
        first_number: u32,
        context: &mut Context<'_>,
    ) -> bool {
        let index = self.index_of(group, pattern).expect("the filter was added");
        let entry = &mut self.filters[index];
        if entry.queue_mode != QueueMode::None {
            return false;
        }
        entry.suspended_number = Some(first_number);
        entry.unsubscribe(user, context);
        true
    }

    pub(super) fn needs_retained(&self) -> bool {
        self.iter().any(|entry| entry.needs_retained)
    }

    pub(super) fn mark_needs_retained(&mut self, group: &[u8], pattern: &[u8]) {
        let index = self.index_of(group, pattern).expect("the filter was added");
        self.filters[index].needs_retained = true;
    }

    /// Takes the filters that have yet to receive their retained messages. Each is returned once.
    pub(super) fn take_missing_retained(&mut self) -> Vec<Filter> {
        self.filters
            .iter_mut()
            .filter_map(|entry| std::mem::take(&mut entry.needs_retained).then(|| entry.clone()))
            .collect()
    }

    /// Whether these permissions forbid one of the filters.
    pub(super) fn has_forbidden(
        &self,
        permissions: &Permissions,
        context: &mut Context<'_>,
    ) -> bool {
        self.iter().any(|filter| {
            let Subscription { group, pattern, .. } = filter.subscription();
            context.router.charge(permissions.subscribe_check_cost());
            !permissions.mqtt_may_subscribe(pattern, group)
        })
    }
}

fn filter_name(group: &[u8], pattern: &[u8]) -> Box<[u8]> {
    match group {
        b"" => pattern.into(),
        _ => [pattern, b" ", group].concat().into(),
    }
}

/// Whether the user may receive the messages of a pattern or subject.
#[inline]
pub(super) fn may_receive(
    user: &ConnectedUser,
    subject: &[u8],
    group: &[u8],
    context: &mut Context<'_>,
) -> bool {
    user.granted.as_ref().is_none_or(|granted| {
        let permissions = granted.permissions();
        context.router.charge(permissions.subscribe_check_cost());
        permissions.mqtt_may_subscribe(subject, group)
    })
}
