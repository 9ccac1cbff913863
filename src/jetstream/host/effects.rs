//! Runs a stream's background work: its feeds (which copy for mirrors and sources), its transfers
//! (backups and restores), and its service (a state machine that keeps its data in the stream). An
//! *effect* is an action that this work asks for, such as subscribing or sending a message. *Hot
//! path* of such streams.

use super::interests::{InterestKind, Role, api_patterns};
use super::view::StreamView;
use crate::advisory::Advisory;
use crate::consumer::Interest;
use crate::host::messages::ToFront;
use crate::stream::service::{ServiceSubscription, Traffic};
use crate::stream::{Publication, Quota, Rest, StreamEffect, StreamSubscription};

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
            .allow_memory(self.context.usage.assets.for_stream());
        if let StreamSubscription::Feed(id) = subscription {
            let room = self.context.room(open, Some(message));
            open.stream
                .feeds()
                .handle_origin_message(id, message, &room, time);
        } else if let StreamSubscription::FeedAnswers(id) = subscription {
            open.stream
                .feeds()
                .handle_origin_response(id, message, time);
        } else if let StreamSubscription::Service(subscription) = subscription {
            let mut room = Quota::UNLIMITED;
            if subscription.traffic == Traffic::Copies {
                // The service may store the message several times.
                room = self.context.room(open, None);
            }
            open.stream.service_runner().handle_service_message(
                subscription,
                message,
                &room,
                time,
                clients,
            );
            if !subscription.traffic.is_counted_at_once() {
                self.context.scheduler.busy.add(self.key);
                return;
            }
        } else if subscription == StreamSubscription::ConsistentOrigin {
            open.stream.feeds().handle_consistent_origin(time);
        } else if subscription == StreamSubscription::DeadLetters {
            open.stream
                .dispatcher()
                .handle_dead_letter_ack(message, time);
        } else {
            open.stream
                .transfers()
                .handle_transfer_message(subscription, message, time);
        }
        self.touch();
    }

    /// Runs one slice (a bounded amount of work) of the stream's feeds, service and transfers.
    #[inline(never)]
    pub(super) fn run_background(&mut self, mut room: Quota, clients: &mut dyn Interest) {
        let is_serving = self.is_serving() && !self.context.scheduler.is_closing;
        let slot = &mut *self.slot;
        let time = self.context.responder.time;
        let stream = &mut slot.as_open_mut().expect("only an open stream runs").stream;
        let mut rest = Rest::Idle;
        if is_serving {
            rest = stream
                .feeds()
                .run_feeds(&self.context.responder.account, &room, time);
            rest = rest.or(stream.service_runner().run_service(
                &self.context.responder.account,
                &room,
                time,
                clients,
            ));
        } else {
            // The account's usage in a cluster only includes streams that are serving, so subtract
            // this stream's bytes here.
            room.account = room.account.saturating_sub(stream.log().bytes());
        }
        if rest.or(stream.run_transfers(&room, is_serving, time, clients)) == Rest::More {
            self.context.scheduler.busy.add(self.key);
        }
    }

    /// Stops the stream's feeds, transfers and service. `is_deleted` means that a user has deleted
    /// the stream.
    pub(super) fn end_background(&mut self, is_for_good: bool) {
        if let Some(open) = self.slot.as_open_mut() {
            open.stream.feeds().stop_feeds(is_for_good);
            open.stream.transfers().stop_transfers();
            open.stream.service_runner().stop_service();
            open.stream.dispatcher().close_letter_inbox();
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
                StreamEffect::Listen(
                    subscription @ (StreamSubscription::Feed(_)
                    | StreamSubscription::Service(ServiceSubscription {
                        traffic: Traffic::Deliveries,
                        ..
                    })),
                    subject,
                ) => self.context.interests.set_in(
                    InterestKind::Deliveries,
                    (self.key, Role::Requested(subscription)),
                    subject.as_slice(),
                ),
                StreamEffect::Listen(subscription, subject) => self.context.interests.set(
                    (self.key, Role::Requested(subscription)),
                    subject.as_slice(),
                ),
                StreamEffect::Send(message) => self.context.outbound.push_back(message),
                StreamEffect::AnswerFor(origin) => {
                    let mirror = slot.config().and_then(|it| it.mirror.as_ref());
                    let is_external = mirror.is_some_and(|it| it.external.is_some());
                    if is_external || origin.is_none() {
                        let message = ToFront::AnswersFor(slot.id, origin.clone());
                        self.context.send_to_front(message);
                    }
                    let patterns = origin.map(|name| {
                        let get = format!("DIRECT.GET.{name}");
                        api_patterns(
                            &self.context.responder.server.domain,
                            &[&get, &format!("{get}.>")],
                        )
                    });
                    let purpose = (self.key, Role::GetsOfOrigin);
                    self.context.interests.set_in(
                        InterestKind::Shared,
                        purpose,
                        &patterns.unwrap_or_default(),
                    );
                }
                StreamEffect::Warn(what) => {
                    let name = &slot.name;
                    let account = &self.context.responder.account;
                    let warning =
                        format!("JetStream stream {name:?} of account {account:?} {what}");
                    self.context.refusals.warnings.push(warning);
                }
                StreamEffect::Inform(what) => {
                    let name = &slot.name;
                    let account = &self.context.responder.account;
                    let line = format!("JetStream stream {name:?} of account {account:?} {what}");
                    self.context.refusals.notices.push(line);
                }
                // In a cluster these two do nothing, because the stream's replica reports to the
                // meta leader.
                StreamEffect::Open => {
                    let subjects = slot.config().map(|it| it.served_subjects().to_vec());
                    self.subscribe_alone(&subjects.unwrap_or_default());
                }
                StreamEffect::GiveUp => self
                    .context
                    .send_to_front(ToFront::GivenUp(slot.id, slot.name.clone())),
            }
        }
    }

    /// Publishes advisories for the stream's backups and its restore.
    pub(super) fn publish_transfer_advisories(&mut self, clients: &mut dyn Interest) {
        while let Some(event) = self
            .slot
            .as_open_mut()
            .and_then(|it| it.stream.transfers().next_transfer())
        {
            let stream = &self.slot.name;
            let event = &event;
            self.context
                .responder
                .tell(&Advisory::Transfer { stream, event }, clients);
        }
    }
}
