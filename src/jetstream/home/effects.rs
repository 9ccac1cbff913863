//! The subscriptions and messages of a host for mirrors, sources, backups and services.
//! *Hot path* of such streams.

use super::Home;
use super::host::Host;
use super::interests::{InterestKind, Role, api_patterns};
use super::letters::ToFront;
use crate::advisory::Advisory;
use crate::consumer::Interest;
use crate::stream::service::{ServiceSubscription, Traffic};
use crate::stream::{OutboundMessage, Publication, Quota, Rest, StreamEffect, StreamSubscription};

impl Host {
    /// Gives a stream a message of one of its subscriptions.
    pub(super) fn take_on_subscription(
        &mut self,
        key: u32,
        subscription: StreamSubscription,
        message: &Publication<'_>,
        clients: &mut dyn Interest,
    ) {
        let (Some(held), time) = (self.streams[key].held_mut(), self.responder.time) else {
            return;
        };
        held.stream.allow_memory(self.usage.assets.allowance());
        if let StreamSubscription::Feed(id) = subscription {
            let mut room = self.usage.room(held, Some(message));
            if let Some(cluster) = &self.cluster {
                room.account = cluster.room(&self.limits, held.stream.config());
            }
            held.stream
                .feeds()
                .take_from_origin(id, message, &room, time);
        } else if let StreamSubscription::FeedAnswers(id) = subscription {
            held.stream.feeds().take_answer_of_origin(id, message, time);
        } else if let StreamSubscription::Service(subscription) = subscription {
            let mut room = Quota::UNLIMITED;
            if subscription.traffic == Traffic::Copies {
                // The service may store the message several times.
                room = self.usage.room(held, None);
                if let Some(cluster) = &self.cluster {
                    room.account = cluster.room(&self.limits, held.stream.config());
                }
            }
            held.stream.service_runner().take_for_service(
                subscription,
                message,
                &room,
                time,
                clients,
            );
            if !subscription.traffic.is_counted_at_once() {
                self.scheduler.busy.add(key);
                return;
            }
        } else if subscription == StreamSubscription::DeadLetters {
            held.stream
                .dispatcher()
                .take_for_dead_letters(message, time);
        } else {
            held.stream
                .transfers()
                .take_for_transfer(subscription, message, time);
        }
        self.touch(key);
    }

    /// Does one slice of the feeds, the service and the transfers of a stream.
    #[inline(never)]
    pub(super) fn run_background(&mut self, key: u32, mut room: Quota, clients: &mut dyn Interest) {
        let (slot, time) = (&mut self.streams[key], self.responder.time);
        let is_serving = (self.cluster.is_none() || slot.is_serving) && !self.scheduler.is_closing;
        let stream = &mut slot.held_mut().expect("only an open stream runs").stream;
        let mut rest = Rest::Idle;
        if is_serving {
            rest = stream
                .feeds()
                .run_feeds(&self.responder.account, &room, time);
            rest = rest.or(stream.service_runner().run_service(
                &self.responder.account,
                &room,
                time,
                clients,
            ));
        } else {
            // A cluster counts only the streams that serve.
            room.account = room.account.saturating_sub(stream.log().bytes());
        }
        if rest.or(stream.run_transfers(&room, is_serving, time, clients)) == Rest::More {
            self.scheduler.busy.add(key);
        }
    }

    /// Ends the feeds, transfers and service of a stream. `is_for_good`: a user has deleted it.
    pub(super) fn end_background(&mut self, key: u32, is_for_good: bool) {
        if let Some(held) = self.streams[key].held_mut() {
            held.stream.feeds().stop_feeds(is_for_good);
            held.stream.transfers().stop_transfers();
            held.stream.service_runner().stop_service();
            held.stream.dispatcher().close_letter_inbox();
            self.apply_effects(key);
        }
    }

    /// Carries out the effects of a stream.
    #[inline(never)]
    pub(super) fn apply_effects(&mut self, key: u32) {
        while let Some(effect) = self.streams[key]
            .held_mut()
            .and_then(|it| it.stream.poll_effect())
        {
            let slot = &self.streams[key];
            match effect {
                StreamEffect::Listen(
                    subscription @ (StreamSubscription::Feed(_)
                    | StreamSubscription::Service(ServiceSubscription {
                        traffic: Traffic::Deliveries,
                        ..
                    })),
                    subject,
                ) => self.interests.set_in(
                    InterestKind::Deliveries,
                    (key, Role::Requested(subscription)),
                    subject.as_slice(),
                ),
                StreamEffect::Listen(subscription, subject) => self
                    .interests
                    .set((key, Role::Requested(subscription)), subject.as_slice()),
                StreamEffect::Send(message) => self.outbound.push_back(message),
                StreamEffect::AnswerFor(origin) => {
                    let mirror = slot.config().and_then(|it| it.mirror.as_ref());
                    let is_external = mirror.is_some_and(|it| it.external.is_some());
                    if self.cluster.is_none() && (is_external || origin.is_none()) {
                        let letter = ToFront::AnswersFor(slot.id, origin.clone());
                        self.letters.push_back(letter);
                    }
                    let patterns = origin.map(|name| {
                        let get = format!("DIRECT.GET.{name}");
                        api_patterns(&self.responder.server.domain, &[&get, &format!("{get}.>")])
                    });
                    let purpose = (key, Role::GetsOfOrigin);
                    self.interests.set_in(
                        InterestKind::Shared,
                        purpose,
                        &patterns.unwrap_or_default(),
                    );
                }
                StreamEffect::Warn(what) => {
                    let (name, account) = (&slot.name, &self.responder.account);
                    let warning =
                        format!("JetStream stream {name:?} of account {account:?} {what}");
                    self.refusals.warnings.push(warning);
                }
                // In a cluster, its duty tells the catalog.
                StreamEffect::Open | StreamEffect::GiveUp if self.cluster.is_some() => {}
                StreamEffect::Open => {
                    let subjects = slot.config().map_or(&[][..], |it| &it.subjects);
                    self.interests.set((key, Role::Messages), subjects);
                }
                StreamEffect::GiveUp => self
                    .letters
                    .push_back(ToFront::GivenUp(slot.id, slot.name.clone())),
            }
        }
    }

    /// Tells of the snapshots and the restore of a stream.
    pub(super) fn tell_of_transfers(&mut self, key: u32, clients: &mut dyn Interest) {
        while let Some(event) = self.streams[key]
            .held_mut()
            .and_then(|it| it.stream.transfers().next_transfer())
        {
            let (stream, event) = (&self.streams[key].name, &event);
            self.responder
                .tell(&Advisory::Transfer { stream, event }, clients);
        }
    }
}

impl Home {
    /// The next message of a feed, a transfer or a service.
    #[inline]
    pub fn next_outbound(&mut self) -> Option<OutboundMessage> {
        self.host.outbound.pop_front()
    }
}
