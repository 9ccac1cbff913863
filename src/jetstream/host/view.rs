//! Borrows one stream together with the shared state of its host (the part that runs an account's
//! streams on one shard), for the duration of a call. *Hot path.*
//!
//! A view cannot reach any other stream. The stream follows the life cycle of its [`StreamSlot`].
//!
//! Invariant: after a stream has done work, [`StreamView::account_work`] runs before its messages
//! are sent. Its subscriptions therefore reflect its configuration and its consumers before any
//! client learns of a change to them.

use super::context::HostContext;
use super::slot::{SlotState, StreamSlot};
use crate::consumer::Interest;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_log::Storage;

#[derive(Debug)]
pub(super) struct StreamView<'a> {
    pub(super) key: u32,
    pub(super) slot: &'a mut StreamSlot,
    pub(super) context: &'a mut HostContext,
}

impl StreamView<'_> {
    /// Schedules an open stream to run and updates its accounting, after something has happened to
    /// it.
    #[inline]
    pub(super) fn touch(&mut self) {
        self.context.scheduler.busy.push(self.key);
        self.account_work();
    }

    /// Moves the stream's timer to `at`.
    #[inline]
    pub(super) fn set_timer(&mut self, at: MonoTime) {
        let scheduler = &mut self.context.scheduler;
        scheduler.set_timer(self.key, &mut self.slot.wake_at, at);
    }

    /// Records that the stream has accepted `count` publishes or acks, for the commit delay. They
    /// only count if `reply` is not empty, which means that their clients are waiting.
    #[inline]
    pub(super) fn record_awaiting_ack(&mut self, reply: &[u8], count: usize) {
        if !reply.is_empty()
            && let Some(open) = self.slot.as_open()
            && let log = open.stream.log()
            && log.storage() == Storage::File
            && !log.allows_early_ack()
        {
            let now = self.context.responder.time.now;
            self.context
                .commit_delay
                .record_messages(self.slot.id, reply, count, now);
        }
    }

    /// Accounts for the work that the stream has done.
    pub(super) fn account_work(&mut self) {
        self.context.scheduler.sending.push(self.key);
        self.context.scheduler.dirty.push(self.key);

        let slot = &mut *self.slot;
        let serves_consumers = slot.serves_consumers;
        let serves_gets = slot.serves_direct_gets;
        let Some(open) = slot.as_open_mut() else {
            return;
        };

        self.context.usage.update(open);
        let stream = &mut open.stream;
        let steps = stream.log().meter.take();
        self.context.charge(steps);
        let subscriptions_match = (serves_consumers || stream.consumers().is_empty())
            && serves_gets == stream.config().allow_direct;
        let shortage = stream.shortages().take();
        let storage = stream.config().storage;
        let rejected_count = stream.intake().take_busy_rejections();
        let may_have_effects = stream.may_have_effects();
        slot.steps += (cost::STORE_MESSAGE + steps) as u64;
        self.context.scheduler.active.push(self.key);

        if rejected_count > 0 {
            self.record_backlog_rejections(rejected_count);
        }
        if let Some((shortage, count)) = shortage {
            self.record_shortage(shortage, storage, count);
        }
        if !subscriptions_match {
            self.sync_subscriptions();
        }
        if may_have_effects {
            self.apply_effects();
        }
        self.context.recount(self.slot);
    }

    /// Runs one slice (a bounded amount) of an open stream's work, and sets its timer.
    pub(super) fn run(&mut self, clients: &mut dyn Interest) {
        let time = self.context.responder.time;
        let slot = &mut *self.slot;
        let is_recovering = matches!(slot.state, SlotState::Recovering(_));
        let open = slot.as_open_mut().expect("only an open stream runs");
        self.context.usage.cache.update(self.key, open);
        let quota = self.context.quota(open, None);
        open.stream
            .set_memory_allowance(self.context.usage.assets.for_stream());
        if open.stream.may_have_effects() {
            self.run_background(quota, clients);
        }

        let slot = &mut *self.slot;
        let id = slot.id;
        let open = slot.as_open_mut().expect("the stream is still open");
        let was_ready = open.stream.is_ready();
        let has_more = open.run(&quota, time, clients);
        // The background work (mirror, sources and service) ran before the stream did, and may have
        // been waiting for the stream to become ready.
        let unblocks_background =
            !was_ready && open.stream.is_ready() && open.stream.may_have_effects();
        if has_more || unblocks_background {
            self.context.scheduler.busy.push(self.key);
        }

        // A client that waits for the held messages ends the wait for pipelined publishers.
        let commit_delay = &mut self.context.commit_delay;
        if commit_delay.awaits_pipelines() && commit_delay.is_holding(id) {
            if open.stream.has_waiting_readers() {
                commit_delay.stop_awaiting_pipelines(time.now);
            } else if open.stream.has_waiting_request() {
                commit_delay.interrupt_pipelines(time.now);
            }
        }

        self.context.usage.cache.update(self.key, open);
        self.context.responder.alerts.extend(open.poll_alert());
        while let Some((subject, is_awaited)) = open.stream.dispatcher().poll_awaited_subject() {
            self.context
                .scheduler
                .awaiting_subscriber
                .set(self.key, subject, is_awaited);
        }

        let wake_at = open.next_deadline(time);
        let is_ready = open.stream.is_ready();
        self.set_timer(wake_at);
        self.account_work();
        self.publish_stream_advisories(clients);
        if is_recovering && is_ready {
            self.finish_recovering();
        }
    }

    pub(super) fn stop(&mut self) {
        self.stop_background();
        if let Some(open) = self.slot.as_open_mut() {
            open.stream.dispatcher().stop();
            open.stream.log_mut().maintenance().retry_removals();
            self.context.scheduler.dirty.push(self.key);
        }
    }
}
