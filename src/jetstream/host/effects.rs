//! Runs a stream's background work: its feeds (which copy for mirrors and sources), its transfers
//! (backups and restores), and its service (a state machine that keeps its data in the stream). An
//! *effect* is an action that this work asks for, such as subscribing or sending a message. *Hot
//! path* of such streams.

use super::interests::{SubscriptionRole, direct_get_patterns};
use super::view::StreamView;
use crate::advisory::Advisory;
use crate::consumer::Interest;
use crate::host::messages::ToFrontend;
use crate::stream::service::Traffic;
use crate::stream::{Publication, Quota, SliceStatus, StreamEffect, StreamSubscription};

impl StreamView<'_> {
    /// Passes a message from one of the stream's own subscriptions to the stream.
    pub(super) fn handle_subscription_message(
        &mut self,
        subscription: StreamSubscription,
        message: &Publication<'_>,
        clients: &mut dyn Interest,
    ) {
        let time = self.context.responder.time;
        let Some(open) = self.slot.as_open_mut() else {
            return;
        };
        open.stream
            .set_memory_allowance(self.context.usage.assets.for_stream());

        match subscription {
            StreamSubscription::Feed(id) => {
                let quota = self.context.quota(open, Some(message));
                open.stream
                    .feeds()
                    .handle_origin_message(id, message, &quota, time);
            }
            StreamSubscription::FeedResponses(id) => {
                open.stream
                    .feeds()
                    .handle_origin_response(id, message, time);
            }
            StreamSubscription::Service(subscription) => {
                let mut quota = Quota::UNLIMITED;
                if subscription.traffic == Traffic::Copies {
                    // The service may store the message several times.
                    quota = self.context.quota(open, None);
                }
                let mut runner = open.stream.service_runner();
                runner.handle_service_message(subscription, message, &quota, time, clients);
                if !subscription.traffic.needs_immediate_accounting() {
                    return self.context.scheduler.busy.push(self.key);
                }
            }
            StreamSubscription::ConsistentOrigin => {
                open.stream.feeds().handle_consistent_origin(time);
            }
            StreamSubscription::DeadLetters => {
                open.stream
                    .dispatcher()
                    .handle_dead_letter_ack(message, time);
            }
            StreamSubscription::Republishing => {
                open.stream.handle_republish_response(message, time);
            }
            _ => {
                open.stream
                    .transfers()
                    .handle_transfer_message(subscription, message, time);
            }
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
            let account = &self.context.responder.account;
            status = stream.feeds().run_feeds(account, &quota, time);
            status = status.or(stream
                .service_runner()
                .run_service(account, &quota, time, clients));
        } else {
            // The account's usage in a cluster only includes streams that are serving, so subtract
            // this stream's bytes here.
            quota.account = quota.account.saturating_sub(stream.log().bytes());
        }
        if status.or(stream.run_transfers(&quota, is_serving, time, clients)) == SliceStatus::More {
            self.context.scheduler.busy.push(self.key);
        }
    }

    /// Stops the stream's feeds, transfers and service.
    pub(super) fn stop_background(&mut self) {
        self.stop_background_work(false);
    }

    /// Like `stop_background`, for a stream that a user has deleted.
    pub(super) fn stop_background_for_deletion(&mut self) {
        self.stop_background_work(true);
    }

    fn stop_background_work(&mut self, is_deleted: bool) {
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
        while let Some(open) = self.slot.as_open_mut()
            && let Some(effect) = open.stream.poll_effect()
        {
            match effect {
                StreamEffect::Subscribe(subscription, subject) => {
                    self.subscribe(
                        SubscriptionRole::Requested(subscription),
                        subject.as_slice(),
                    );
                }
                StreamEffect::Send(message) => self.context.outbound.push_back(message),
                StreamEffect::ServeGetsFor(origin) => self.serve_gets_for(origin),
                StreamEffect::Warn(text) => {
                    let line = self.log_line(&text);
                    self.context.rejections.warnings.push(line);
                }
                StreamEffect::Notice(text) => {
                    let line = self.log_line(&text);
                    self.context.rejections.notices.push(line);
                }
                // In a cluster these two do nothing, because the stream's replica reports to the
                // meta leader.
                StreamEffect::RestoreCompleted => {
                    if let Some(config) = self.slot.config() {
                        let subjects = config.served_subjects().to_vec();
                        self.subscribe_standalone(&subjects);
                    }
                }
                StreamEffect::RestoreFailed => {
                    let message = ToFrontend::RestoreFailed(self.slot.id, self.slot.name.clone());
                    self.context.send_to_frontend(message);
                }
            }
        }
    }

    /// Subscribes a mirror to the direct gets of its origin, or ends that if `origin` is `None`.
    fn serve_gets_for(&mut self, origin: Option<String>) {
        let mirror = self.slot.config().and_then(|config| config.mirror.as_ref());
        if mirror.is_some_and(|mirror| mirror.external.is_some()) || origin.is_none() {
            self.context
                .send_to_frontend(ToFrontend::ServesGetsFor(self.slot.id, origin.clone()));
        }

        let mut patterns = Vec::new();
        if let Some(name) = origin {
            patterns = direct_get_patterns(&self.context.responder.server.domain, &name);
        }
        self.subscribe(SubscriptionRole::OriginGets, &patterns);
    }

    /// A line for the log, in which `text` follows the names of the stream and its account.
    pub(super) fn log_line(&self, text: &str) -> String {
        let account = &self.context.responder.account;
        format!(
            "JetStream stream {:?} of account {account:?} {text}",
            self.slot.name
        )
    }

    /// Publishes advisories for the stream's backups and its restore.
    pub(super) fn publish_transfer_advisories(&mut self, clients: &mut dyn Interest) {
        while let Some(open) = self.slot.as_open_mut()
            && let Some(event) = open.stream.transfers().poll_transfer_event()
        {
            let stream = &self.slot.name;
            let event = &event;
            self.context
                .responder
                .publish_advisory(&Advisory::Transfer { stream, event }, clients);
        }
    }
}
