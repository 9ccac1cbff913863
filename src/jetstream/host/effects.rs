//! Runs a stream's background work: its feeds (which copy for mirrors and sources), its transfers
//! (backups and restores), and its service (a state machine that keeps its data in the stream). An
//! *effect* is an action that this work asks for, such as subscribing or sending a message. *Hot
//! path* of such streams.

use super::interests::{InterestKind, SubscriptionRole, api_patterns};
use super::view::StreamView;
use crate::advisory::Advisory;
use crate::consumer::Interest;
use crate::host::messages::ToFrontend;
use crate::stream::service::{ServiceSubscription, Traffic};
use crate::stream::{Publication, Quota, SliceStatus, StreamEffect, StreamSubscription};

impl StreamView<'_> {
    /// Passes a message from one of the stream's own subscriptions to the stream.
    pub(super) fn handle_subscription_message(
        &mut self,
        subscription: StreamSubscription,
        message: &Publication<'_>,
        clients: &mut dyn Interest,
    ) {
        let (Some(open), time) = (self.slot.as_open_mut(), self.context.responder.time) else {
            return;
        };
        open.stream
            .set_memory_allowance(self.context.usage.assets.for_stream());
        if let StreamSubscription::Feed(id) = subscription {
            let quota = self.context.quota(open, Some(message));
            open.stream
                .feeds()
                .handle_origin_message(id, message, &quota, time);
        } else if let StreamSubscription::FeedResponses(id) = subscription {
            open.stream
                .feeds()
                .handle_origin_response(id, message, time);
        } else if let StreamSubscription::Service(subscription) = subscription {
            let mut quota = Quota::UNLIMITED;
            if subscription.traffic == Traffic::Copies {
                // The service may store the message several times.
                quota = self.context.quota(open, None);
            }
            open.stream.service_runner().handle_service_message(
                subscription,
                message,
                &quota,
                time,
                clients,
            );
            if !subscription.traffic.needs_immediate_accounting() {
                self.context.scheduler.busy.push(self.key);
                return;
            }
        } else if subscription == StreamSubscription::ConsistentOrigin {
            open.stream.feeds().handle_consistent_origin(time);
        } else if subscription == StreamSubscription::DeadLetters {
            open.stream
                .dispatcher()
                .handle_dead_letter_ack(message, time);
        } else if subscription == StreamSubscription::Republishing {
            open.stream.handle_republish_response(message, time);
        } else {
            open.stream
                .transfers()
                .handle_transfer_message(subscription, message, time);
        }
        self.touch();
    }

    /// Runs one slice (a bounded amount of work) of the stream's feeds, service and transfers.
    #[inline(never)]
    pub(super) fn run_background(&mut self, mut quota: Quota, clients: &mut dyn Interest) {
        let is_serving =
            self.context.rules.is_serving(self.slot) && !self.context.scheduler.is_closing;
        let slot = &mut *self.slot;
        let time = self.context.responder.time;
        let stream = &mut slot.as_open_mut().expect("only an open stream runs").stream;
        let mut status = SliceStatus::Idle;
        if is_serving {
            status = stream
                .feeds()
                .run_feeds(&self.context.responder.account, &quota, time);
            status = status.or(stream.service_runner().run_service(
                &self.context.responder.account,
                &quota,
                time,
                clients,
            ));
        } else {
            // The account's usage in a cluster only includes streams that are serving, so subtract
            // this stream's bytes here.
            quota.account = quota.account.saturating_sub(stream.log().bytes());
        }
        if status.or(stream.run_transfers(&quota, is_serving, time, clients)) == SliceStatus::More {
            self.context.scheduler.busy.push(self.key);
        }
    }

    /// Stops the stream's feeds, transfers and service. `is_deleted` means that a user has deleted
    /// the stream.
    pub(super) fn stop_background(&mut self, is_deleted: bool) {
        if let Some(open) = self.slot.as_open_mut() {
            open.stream.feeds().stop_feeds(is_deleted);
            open.stream.transfers().stop_transfers();
            open.stream.service_runner().stop_service();
            open.stream.dispatcher().close_dead_letter_inbox();
            open.stream.stop_republishing();
            self.apply_effects();
        }
    }

    /// Executes the stream's pending effects.
    #[inline(never)]
    pub(super) fn apply_effects(&mut self) {
        while let Some(effect) = self
            .slot
            .as_open_mut()
            .and_then(|it| it.stream.poll_effect())
        {
            let slot = &*self.slot;
            match effect {
                StreamEffect::Subscribe(
                    subscription @ (StreamSubscription::Feed(_)
                    | StreamSubscription::Service(ServiceSubscription {
                        traffic: Traffic::Deliveries,
                        ..
                    })),
                    subject,
                ) => self.context.interests.set_with_kind(
                    InterestKind::Deliveries,
                    (self.key, SubscriptionRole::Requested(subscription)),
                    subject.as_slice(),
                ),
                StreamEffect::Subscribe(subscription, subject) => self.context.interests.set(
                    (self.key, SubscriptionRole::Requested(subscription)),
                    subject.as_slice(),
                ),
                StreamEffect::Send(message) => self.context.outbound.push_back(message),
                StreamEffect::ServeGetsFor(origin) => {
                    let mirror = slot.config().and_then(|it| it.mirror.as_ref());
                    let is_external = mirror.is_some_and(|it| it.external.is_some());
                    if is_external || origin.is_none() {
                        let message = ToFrontend::ServesGetsFor(slot.id, origin.clone());
                        self.context.send_to_frontend(message);
                    }
                    let patterns = origin.map(|name| {
                        let get_suffix = format!("DIRECT.GET.{name}");
                        api_patterns(
                            &self.context.responder.server.domain,
                            &[&get_suffix, &format!("{get_suffix}.>")],
                        )
                    });
                    let purpose = (self.key, SubscriptionRole::OriginGets);
                    self.context.interests.set_with_kind(
                        InterestKind::Shared,
                        purpose,
                        &patterns.unwrap_or_default(),
                    );
                }
                StreamEffect::Warn(text) => {
                    let name = &slot.name;
                    let account = &self.context.responder.account;
                    let warning =
                        format!("JetStream stream {name:?} of account {account:?} {text}");
                    self.context.rejections.warnings.push(warning);
                }
                StreamEffect::Notice(text) => {
                    let name = &slot.name;
                    let account = &self.context.responder.account;
                    let line = format!("JetStream stream {name:?} of account {account:?} {text}");
                    self.context.rejections.notices.push(line);
                }
                // In a cluster these two do nothing, because the stream's replica reports to the
                // meta leader.
                StreamEffect::RestoreCompleted => {
                    let subjects = slot.config().map(|it| it.served_subjects().to_vec());
                    self.subscribe_standalone(&subjects.unwrap_or_default());
                }
                StreamEffect::RestoreFailed => self
                    .context
                    .send_to_frontend(ToFrontend::RestoreFailed(slot.id, slot.name.clone())),
            }
        }
    }

    /// Publishes advisories for the stream's backups and its restore.
    pub(super) fn publish_transfer_advisories(&mut self, clients: &mut dyn Interest) {
        while let Some(event) = self
            .slot
            .as_open_mut()
            .and_then(|it| it.stream.transfers().poll_transfer_event())
        {
            let stream = &self.slot.name;
            let event = &event;
            self.context
                .responder
                .publish_advisory(&Advisory::Transfer { stream, event }, clients);
        }
    }
}
