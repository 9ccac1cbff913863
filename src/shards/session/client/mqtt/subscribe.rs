//! The filters of a device. *Per subscription.*
//!
//! A filter is one NATS subscription, or two if it ends in `/#`. The keeper hears of it if the
//! session is persistent, or if retained messages are wanted.

use super::keeper::{Answer, Pending};
use super::options_of;
use crate::session::client::Client;
use crate::session::role::Context;
use crate::session::subscriptions::Subscribe;
use trunkline_configuration::base::budget::price;
use trunkline_jetstream::mqtt::records::{Record, Request, Subscription};
use trunkline_protocols::protocol::mqtt::packet::Filters;
use trunkline_protocols::protocol::mqtt::properties::{self, Properties};
use trunkline_protocols::protocol::mqtt::{
    Fault, Reason, SubscriptionOptions, delivery, topic, write,
};
use trunkline_routing::auth::Permissions;

const FILTERS_MAX: usize = 16_384;
/// The limit of filters in one packet, which is handled without a pause.
const FILTERS_OF_PACKET_MAX: usize = 4096;

#[derive(Debug)]
pub(super) struct Filter {
    /// The pattern, and behind a blank the group if there is one.
    name: Box<[u8]>,
    options: SubscriptionOptions,
    identifier: u32,
    number: u32,
}

impl Filter {
    /// The patterns of its subscriptions, each with its sid.
    fn parts(&self) -> impl Iterator<Item = (&[u8], Vec<u8>)> {
        let pattern = self
            .name
            .split(|byte| *byte == b' ')
            .next()
            .unwrap_or_default();
        let sid = move |is_parent| {
            delivery::sid(
                pattern,
                self.options,
                self.identifier,
                (self.number, is_parent),
            )
        };
        topic::patterns(pattern).zip([false, true].into_iter().map(sid))
    }
}

fn name_of(group: &[u8], pattern: &[u8]) -> Box<[u8]> {
    match group {
        b"" => pattern.into(),
        _ => [pattern, b" ", group].concat().into(),
    }
}

fn check_count(filters: Filters<'_>) -> Result<(), Fault> {
    match { filters }.nth(FILTERS_OF_PACKET_MAX) {
        Some(_) => Err(Fault(
            Reason::QUOTA_EXCEEDED,
            "a packet has more than 4,096 topic filters",
        )),
        None => Ok(()),
    }
}

impl Client {
    pub(super) fn subscribe_all(
        &mut self,
        id: u16,
        properties: Properties<'_>,
        filters: Filters<'_>,
        context: &mut Context<'_>,
    ) -> Result<(), Fault> {
        check_count(filters)?;
        self.active_at = context.now;
        self.hold_deliveries(context);
        let identifier = properties.number(properties::SUBSCRIPTION_ID).unwrap_or(0);
        for (filter, options) in filters {
            self.subscribe_one(filter, options, identifier, context)?;
        }
        self.answer_in_turn(
            Pending::now(Answer::Filters(write::SUBACK), id, Reason::SUCCESS),
            context,
        )
    }

    fn subscribe_one(
        &mut self,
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
            self.user.endpoint.log_seldom(&shown, context);
            return self.answer_in_turn(
                Pending::now(Answer::Code, 0, Reason::INVALID_FILTER),
                context,
            );
        };
        if !group.is_empty() && wanted.is_no_local() {
            return Err(Fault(
                Reason::PROTOCOL_ERROR,
                "a shared subscription cannot be \"no local\"",
            ));
        } else if self.device().is_bridge && group.is_empty() {
            wanted.0 |= SubscriptionOptions::OF_BRIDGE;
        }
        let options = wanted.granted(if options_of(context).downgrades_qos2 {
            1
        } else {
            2
        });
        let subscription = Subscription {
            group,
            pattern: &pattern,
            options: options.0,
            identifier,
        };
        let (number, is_new) = match self.add_filter(subscription, context) {
            Ok(added) => added,
            Err(reason) => {
                return self.answer_in_turn(Pending::now(Answer::Code, 0, reason), context);
            }
        };
        let wants_retained = group.is_empty() && wanted.wants_retained(is_new);
        let pending = Pending::now(
            Answer::Subscribed {
                number,
                wants_retained,
            },
            0,
            Reason(options.qos()),
        );
        if wants_retained {
            self.device().walks += 1;
            self.hold_deliveries(context);
        } else if !self.device().is_persistent {
            return self.answer_in_turn(pending, context);
        }
        let token = self.device().token;
        self.ask(
            &Request::Subscribe {
                token,
                subscription,
                wants_retained,
            },
            pending,
            context,
        )
    }

    /// Adds a filter, or gives it new options. Returns its number, and whether it is new.
    fn add_filter(
        &mut self,
        wanted: Subscription<'_>,
        context: &mut Context<'_>,
    ) -> Result<(u32, bool), Reason> {
        let (group, device) = (wanted.group, self.device());
        let filter = Filter {
            name: name_of(group, wanted.pattern),
            options: SubscriptionOptions(wanted.options),
            identifier: wanted.identifier,
            number: device.filters_made,
        };
        device.filters_made = device.filters_made.wrapping_add(1);
        let place = device
            .filters
            .binary_search_by(|own| own.name.cmp(&filter.name));
        if place.is_err() && device.filters.len() >= FILTERS_MAX {
            self.user
                .endpoint
                .log_seldom("maximum subscriptions exceeded", context);
            return Err(Reason::QUOTA_EXCEEDED);
        }
        // The old subscriptions make room for the new ones, and no message comes in between.
        if let Ok(place) = place {
            self.remove_filter(place, context);
        }
        for (part, (subject, sid)) in filter.parts().enumerate() {
            let is_allowed = self.may_get(subject, group, context);
            if part > 0 && !is_allowed {
                // A permission for `a.>` is enough for `a/#`.
                continue;
            }
            self.user.subscribe(
                Subscribe {
                    subject,
                    queue: group,
                    sid: &sid,
                },
                context,
            );
            if self
                .user
                .member
                .subscriptions
                .find(&sid, context.router)
                .is_none()
            {
                self.end_parts(&filter, context);
                return Err(if is_allowed {
                    Reason::QUOTA_EXCEEDED
                } else {
                    Reason::NOT_AUTHORIZED
                });
            }
        }
        let (number, filters) = (filter.number, &mut self.device().filters);
        filters.reserve_exact(usize::from(filters.is_empty()));
        filters.insert(place.unwrap_or_else(|free| free), filter);
        Ok((number, place.is_err()))
    }

    fn remove_filter(&mut self, place: usize, context: &mut Context<'_>) {
        let filter = self.device().filters.remove(place);
        self.end_parts(&filter, context);
    }

    fn end_parts(&mut self, filter: &Filter, context: &mut Context<'_>) {
        for (_, sid) in filter.parts() {
            self.user
                .member
                .subscriptions
                .end_after(&sid, None, None, context);
        }
    }

    /// Removes the filter with this number, which the keeper has refused.
    pub(super) fn take_filter_back(&mut self, number: u32, context: &mut Context<'_>) {
        if let Some(place) = self
            .device()
            .filters
            .iter()
            .position(|own| own.number == number)
        {
            self.remove_filter(place, context);
        }
    }

    /// Subscribes to what a persistent session has. What this user may not have stays with the
    /// session, and brings no messages.
    pub(super) fn restore_filters(&mut self, mut all: &[u8], context: &mut Context<'_>) {
        while let Some(subscription) = Subscription::read(&mut all) {
            // The log has the reason.
            let _ = self.add_filter(subscription, context);
        }
    }

    pub(super) fn unsubscribe_all(
        &mut self,
        id: u16,
        filters: Filters<'_>,
        context: &mut Context<'_>,
    ) -> Result<(), Fault> {
        check_count(filters)?;
        self.active_at = context.now;
        for (text, _) in filters {
            context.router.charge(price::LOOK_UP + text.len());
            let Some(topic::Filter { group, pattern }) = topic::to_filter(text) else {
                self.answer_in_turn(
                    Pending::now(Answer::Code, 0, Reason::INVALID_FILTER),
                    context,
                )?;
                continue;
            };
            let (name, token) = (name_of(group, &pattern), self.device().token);
            let place = self
                .device()
                .filters
                .binary_search_by(|own| own.name.cmp(&name));
            place
                .iter()
                .for_each(|place| self.remove_filter(*place, context));
            let pending = Pending::now(
                Answer::Code,
                0,
                place.map_or(Reason::NO_SUBSCRIPTION, |_| Reason::SUCCESS),
            );
            match self.device().is_persistent {
                true => self.ask(
                    &Request::Unsubscribe {
                        token,
                        group,
                        pattern: &pattern,
                    },
                    pending,
                    context,
                )?,
                false => self.answer_in_turn(pending, context)?,
            }
        }
        self.answer_in_turn(
            Pending::now(Answer::Filters(write::UNSUBACK), id, Reason::SUCCESS),
            context,
        )
    }

    /// Whether the user may get the messages of a pattern or a subject.
    #[inline]
    pub(super) fn may_get(&self, subject: &[u8], group: &[u8], context: &mut Context<'_>) -> bool {
        self.user.granted.as_ref().is_none_or(|granted| {
            context
                .router
                .charge(granted.permissions().price_of_subscribe());
            granted.permissions().may_subscribe(subject, group)
        })
    }

    /// Whether it is a device with a filter that these permissions forbid.
    pub(in crate::session::client) fn loses_filter(
        &self,
        permissions: &Permissions,
        context: &mut Context<'_>,
    ) -> bool {
        self.device
            .iter()
            .flat_map(|device| &device.filters)
            .any(|filter| {
                let mut words = filter.name.split(|byte| *byte == b' ');
                let [pattern, group] = [(); 2].map(|()| words.next().unwrap_or_default());
                context.router.charge(permissions.price_of_subscribe());
                !permissions.may_subscribe(pattern, group)
            })
    }

    /// Holds live messages back until [`Client::release_deliveries`].
    pub(super) fn hold_deliveries(&self, context: &mut Context<'_>) {
        let slot = self.user.endpoint.id.slot;
        context
            .router
            .outboxes
            .with_window(slot, |window, _, _| window.holds += 1);
    }

    pub(super) fn release_deliveries(&self, context: &mut Context<'_>) {
        context
            .router
            .outboxes
            .with_window(self.user.endpoint.id.slot, |window, _, into| {
                window.holds = window.holds.saturating_sub(1);
                window.send_waiting(into);
            });
    }
}
