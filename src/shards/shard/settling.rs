//! Handles the consequences of steps and deliveries: deliveries to report, messages between the
//! shard's parts, publishers to pause, and connections that are too slow. *Hot path:
//! [`Shard::settle`].*

use super::Shard;
use crate::message::ShardMessage;
use trunkline_base::ids::{AccountId, ShardId};

impl Shard {
    /// Call this after every step or delivery. It is cheap, since there is usually nothing to do.
    #[inline]
    pub(super) fn settle(&mut self) {
        if self.is_unsettled() {
            self.settle_all();
        }
    }

    /// Whether [`Shard::settle_all`] has work. Each of its steps needs a condition here.
    fn is_unsettled(&self) -> bool {
        let router = &self.common.router;
        let requests = &self.common.requests;
        self.common.traces.has_journals()
            || router.has_observed()
            || router.has_exhausted()
            || !requests.changed.is_empty()
            || !requests.local_messages.is_empty()
            || !requests.replica_links.arrived.is_empty()
            || router.links.oversized.is_some()
            || router.outboxes.has_overflowed()
            || router.outboxes.has_pauses()
            || router.outboxes.has_resumes()
    }

    #[inline(never)]
    fn settle_all(&mut self) {
        if self.common.traces.has_journals() {
            self.connections.report_traces(&mut self.common);
        }
        if self.common.router.has_observed() {
            self.connections.report_deliveries(&mut self.common);
        }
        self.end_exhausted_subscriptions();

        while let Some((account, message)) = self.common.requests.local_messages.pop_front() {
            self.dispatch_message(self.id(), account, message);
        }
        self.storage.dispatch_frames(&mut self.common);

        while let Some(id) = self.common.requests.changed.pop() {
            self.reschedule(id);
            while let Some((id, reason)) = self.common.requests.to_close.pop() {
                self.connections.close(&mut self.common, id, reason);
            }
        }

        self.connections.log_oversized(&mut self.common);
        self.connections.close_overflowed(&mut self.common);
        self.apply_backpressure();
    }

    /// Ends the subscriptions that have had their last delivery, as far as the budget allows.
    fn end_exhausted_subscriptions(&mut self) {
        let common = &mut self.common;
        while !common.router.is_spent()
            && let Some(subscription) = common.router.next_exhausted()
        {
            let slot = common.router.interest.subscription(subscription).slot;
            let id = common.slots.id_of(slot);
            self.connections.notify(common, id, |session, context| {
                session.end_subscription(subscription, context);
            });
        }
    }

    /// Pauses and resumes the publishers that the outboxes have named, on whichever shard.
    fn apply_backpressure(&mut self) {
        while let Some((publisher, pause)) = self.common.router.outboxes.next_pause() {
            match publisher.connection() {
                Some(id) if publisher.shard == self.id() => self.pause(id, pause),
                Some(id) => self.common.router.lanes.pause(publisher.shard, id, pause),
                None => {}
            }
        }

        while let Some(publisher) = self.common.router.outboxes.next_resume() {
            match publisher.connection() {
                Some(id) if publisher.shard == self.id() => self.end_pause(id),
                Some(id) => self.common.router.lanes.resume(publisher.shard, id),
                None => {}
            }
        }
    }

    /// Passes a message from shard `from`, which may be this one, to its recipient.
    #[cold]
    pub(super) fn dispatch_message(
        &mut self,
        from: ShardId,
        account: AccountId,
        message: ShardMessage,
    ) {
        let common = &mut self.common;
        let storage = &mut self.storage;
        let links = &mut common.requests.replica_links;
        match message {
            ShardMessage::Host(message) => storage.send_to_host(common, account, message),
            ShardMessage::Coordinator(message) => storage.send_to_coordinator(common, message),
            ShardMessage::Wal(message) => storage.wal.handle_message(message, common.now),
            ShardMessage::Switch(switch) => storage.handle_switch(common, account, switch),
            ShardMessage::Frame(target, frame) => links.queue_frame(account, target, frame),
            ShardMessage::Placement(placement) => links.record_placement(account, placement),
            ShardMessage::Throttle(notice) => common.router.apply_remote_throttle(notice),
            ShardMessage::Link(control) => {
                self.connections.handle_link_control(common, from, control)
            }
            ShardMessage::Requester(info) => common.services.record_requester(account, info),
        }
    }
}
