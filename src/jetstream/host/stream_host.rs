//! The streams of one account on one shard. *Hot path.*
//!
//! The *host* dispatches messages to its streams, and runs them in slices (bounded units of work).
//! The work on a stream is done by a [`StreamView`] and, in a cluster, also by the stream's
//! replica.
//!
//! Invariant: `backlog_bytes` is the total size of all streams' backlogs.

use crate::api::{Call, Kind, Server};
use crate::config::AccountLimits;
use crate::consumer::{Interest, parse_ack};
use crate::file_work::{WalEvent, WalRequest};
use crate::host::backlog::{BACKLOG_BYTES_MAX, QueuedMessage};
use crate::host::context::HostContext;
use crate::host::interests::SubscriptionRole;
use crate::host::mode_rules::ModeRules;
use crate::host::open_failure::Salvage;
use crate::host::replica::{ClusterContext, Replicas};
use crate::host::scrubbing::Scrub;
use crate::host::slot::{BacklogItem, SlotState};
use crate::host::stream_move::Moves;
use crate::host::table::StreamTable;
use crate::host::view::StreamView;
use crate::ids::{LogId, StreamId};
use crate::interest::InterestId;
use crate::stream::{NO_RESPONDERS, Publication};
use std::sync::Arc;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{AccountId, ShardId};
use trunkline_log::{FileOp, FileResult, Ticket};
use trunkline_wal::Deferral;

#[derive(Debug)]
pub(super) struct StreamHost {
    pub(super) streams: StreamTable,
    pub(super) context: HostContext,
    pub(super) moves: Moves,
    /// `None` on a standalone server.
    pub(super) replicas: Option<Box<Replicas>>,
    scrub: Scrub,
    /// Total size of all streams' backlogs.
    backlog_bytes: usize,
    /// Bytes of forwarded requests that were received but not yet reported to the frontend.
    pub(super) received_bytes: usize,
}

/// Maximum number of streams run in one call, as long as they have little to do.
const STREAMS_PER_SLICE: usize = 4;

/// Maximum number of backlog messages handled in one slice.
const BACKLOG_ITEMS_PER_SLICE: usize = 64;

/// Limits the total size of a host's backlogs, as a multiple of the limit for one backlog.
const FULL_BACKLOGS_MAX: usize = 2;

impl StreamHost {
    pub(super) fn new(
        account: &str,
        server: Arc<Server>,
        limits: AccountLimits,
        seed: u64,
    ) -> StreamHost {
        StreamHost {
            streams: StreamTable::default(),
            context: HostContext::new(account, server, limits, seed),
            moves: Moves::default(),
            replicas: None,
            scrub: Scrub::default(),
            backlog_bytes: 0,
            received_bytes: 0,
        }
    }

    /// Makes this a clustered host. Must be called before it has any stream.
    pub(super) fn join_cluster(&mut self, account: AccountId) {
        assert!(self.streams.is_empty(), "a stream has no replica");
        self.context.usage.set_limits(&AccountLimits::default());
        self.context.rules = ModeRules::CLUSTER;
        self.context.cluster = Some(Box::new(ClusterContext::new(account)));
        self.replicas = Some(Box::new(Replicas::new()));
    }

    #[inline]
    pub(super) fn view(&mut self, key: u32) -> StreamView<'_> {
        self.streams.view(key, &mut self.context)
    }

    pub(super) fn set_limits(&mut self, limits: AccountLimits, server: &Arc<Server>) {
        self.context.set_limits(limits, server);
        for key in self.streams.keys_by_name() {
            if let Some(open) = self.streams[key].as_open_mut() {
                let replicas = open.stream.config().num_replicas;
                if self.context.apply_limits(&mut open.stream, replicas) {
                    self.context.scheduler.busy.push(key);
                }
            }
        }
    }

    /// Handles a message for one of the host's subscriptions.
    #[inline]
    pub(super) fn handle_message(
        &mut self,
        id: InterestId,
        message: &Publication<'_>,
        clients: &mut dyn Interest,
    ) {
        let Some((key, role)) = self.context.interests.get(id) else {
            return self.handle_late_message(id, message);
        };
        if role.is_cluster_only() && !self.must_join_backlog(key, role, message) {
            return self.handle_cluster_message(key, role, message, clients);
        }
        if self.streams[key].is_open() || !self.view(key).load_or_wait() {
            return self.dispatch(key, role, message, clients);
        }

        let queued = QueuedMessage::new(message);
        let bytes = queued.size();
        if self.backlog_has_capacity(key, bytes) {
            self.enqueue(key, BacklogItem::Message(id, queued), bytes)
        } else {
            self.reject_busy(id, message)
        }
        if self.streams[key].can_respond() {
            // Handling two messages for each new one drains the backlog, however fast messages
            // arrive.
            self.run_backlog(key, 2, clients);
        }
    }

    #[inline]
    fn handle_cluster_message(
        &mut self,
        key: u32,
        role: SubscriptionRole,
        message: &Publication<'_>,
        clients: &mut dyn Interest,
    ) {
        let replicas = self.replicas.as_mut().expect("the host is in a cluster");
        let streams = &mut self.streams;
        let context = &mut self.context;
        replicas.handle_message(streams, context, key, role, message, clients);
    }

    /// Handles a message that was in flight when its subscription was removed. A published message
    /// gets no response, because other subscribers may want it. A pull request, a direct get or an
    /// ack gets a no-responders status, because no other subscriber would respond.
    #[cold]
    pub(super) fn handle_late_message(&mut self, id: InterestId, message: &Publication<'_>) {
        if let Some((key, role)) = self.context.retired_interest(id) {
            return self.context.handle_retired_message(key, role, message);
        }
        let subject = self
            .context
            .responder
            .without_domain(message.subject.as_bytes());

        if self.is_shared_get(message) {
            // Send a status without the subject. The shard drops one that names its subject if that
            // subject has other subscribers. The other replicas do subscribe, but in the same queue
            // group, so they have not received this request.
            let responder = &mut self.context.responder;
            responder.respond(message.reply, NO_RESPONDERS, b"");
        } else if Call::parse(&subject).is_some() || parse_ack(&subject).is_some() {
            self.context.responder.send_no_responders(message);
        }
    }

    /// Whether a message is a direct get that was delivered to the replicas' queue group.
    fn is_shared_get(&self, message: &Publication<'_>) -> bool {
        let responder = &self.context.responder;
        let subject = responder.without_domain(message.subject.as_bytes());
        let kind = Call::parse(&subject).map(|call| call.kind);
        self.context.rules.shares_direct_gets
            && matches!(kind, Some(Kind::DirectGet | Kind::DirectGetLast))
    }

    /// Passes a message to its stream, or rejects it if the stream is not open.
    #[inline]
    pub(super) fn dispatch(
        &mut self,
        key: u32,
        role: SubscriptionRole,
        message: &Publication<'_>,
        clients: &mut dyn Interest,
    ) {
        let mut view = self.streams.view(key, &mut self.context);

        match role {
            SubscriptionRole::Messages => {
                self.handle_publishes(key, message, &mut std::iter::empty(), clients)
            }
            SubscriptionRole::Requested(subscription) => {
                view.handle_subscription_message(subscription, message, clients)
            }
            SubscriptionRole::DirectGets => {
                self.handle_direct_gets(key, message, &mut std::iter::empty(), clients)
            }
            SubscriptionRole::Pulls => {
                if let Some(replicas) = &mut self.replicas {
                    replicas[key].record_pull(message, view.context.responder.time.now);
                }
                view.handle_request(message, None, clients);
            }
            SubscriptionRole::OriginGets => view.handle_request(message, None, clients),
            SubscriptionRole::Acks | SubscriptionRole::AcksV2 => {
                view.handle_ack(message, role == SubscriptionRole::AcksV2, clients);
                view.record_awaiting_ack(message.reply, 1);
            }
            SubscriptionRole::FlowControl => view.handle_flow_control_response(message, false),
            SubscriptionRole::FlowControlV2 => view.handle_flow_control_response(message, true),
            SubscriptionRole::Frames
            | SubscriptionRole::Requests
            | SubscriptionRole::LeaderMarkers
            | SubscriptionRole::Frontend
            | SubscriptionRole::Orphans => {
                unreachable!("these are for its replica")
            }
        }
    }

    /// Whether a stream's backlog can accept `bytes` more.
    pub(super) fn backlog_has_capacity(&self, key: u32, bytes: usize) -> bool {
        let backlog = &self.streams[key].backlog;
        let disk = &self.context.responder.server.capacity.disk;
        let max = usize::try_from(disk.pending_bytes_max())
            .unwrap_or(usize::MAX)
            .min(BACKLOG_BYTES_MAX);

        // An empty backlog accepts a message of any size, unless the host's total is already over
        // its limit.
        backlog.is_empty() && self.backlog_bytes <= max * FULL_BACKLOGS_MAX
            || backlog.bytes() + bytes <= max
                && self.backlog_bytes + bytes <= max * FULL_BACKLOGS_MAX
    }

    pub(super) fn enqueue(&mut self, key: u32, queued: BacklogItem, bytes: usize) {
        self.backlog_bytes += bytes;
        self.streams[key].backlog.push(queued, bytes);
    }

    /// Handles up to `max` messages from a stream's backlog.
    fn run_backlog(&mut self, key: u32, max: usize, clients: &mut dyn Interest) {
        let slice_end = self.context.responder.meter.limit_after(cost::SLICE);
        for _ in 0..max {
            let Some((queued, bytes)) = self.streams[key].backlog.pop() else {
                break;
            };
            self.backlog_bytes -= bytes;
            self.context
                .charge(cost::STORE_MESSAGE + bytes / cost::COPIED_BYTES_PER_STEP);

            match queued {
                BacklogItem::Message(id, message) => {
                    self.dispatch_queued(key, id, &message.as_publication(), clients);
                }
                BacklogItem::Forwarded(reason, request) => {
                    self.view(key).dispatch_forwarded(reason, request, clients);
                }
            }
            if self.context.responder.meter.has_reached(slice_end) {
                break;
            }
        }
        self.context.scheduler.busy.push(key);
    }

    /// Handles a message from a stream's backlog. Its subscription may have ended while it waited.
    fn dispatch_queued(
        &mut self,
        key: u32,
        id: InterestId,
        message: &Publication<'_>,
        clients: &mut dyn Interest,
    ) {
        match self.context.interests.get(id) {
            Some((_, role)) if role.is_cluster_only() => {
                self.handle_cluster_message(key, role, message, clients)
            }
            Some((_, role)) => self.dispatch(key, role, message, clients),
            None if self.context.retired_interest(id).is_some() || self.is_shared_get(message) => {
                self.handle_late_message(id, message)
            }
            None => self.context.responder.send_no_responders(message),
        }
    }

    /// Runs one slice of the pending work.
    pub(super) fn run(&mut self, clients: &mut dyn Interest) {
        let now = self.context.responder.time.now;
        self.context.scheduler.wake_due(now);
        self.context.commit_delay.start_round(now, |id| {
            let key = self.streams.key_of(id)?;
            self.context.scheduler.busy.push(key);
            Some(self.streams[key].as_open()?.stream.log().end())
        });

        self.start_next_load();
        self.moves.run(&mut self.streams, &mut self.context, now);
        if let Some(replicas) = &mut self.replicas {
            replicas.run(&mut self.streams, &mut self.context, clients);
        }
        self.scrub.run(&mut self.streams, &mut self.context);

        let slice_end = self.context.responder.meter.limit_after(cost::SLICE);
        for _ in 0..STREAMS_PER_SLICE {
            let Some(key) = self.context.scheduler.busy.pop() else {
                break;
            };
            self.run_slot(key, clients);
            if self.context.responder.meter.has_reached(slice_end) {
                break;
            }
        }

        self.context.commit_delay.finish_round(now, |id, end| {
            (self.streams.open_log(id)).is_none_or(|log| log.durable() >= end)
        });
        self.context.deletions.free_step();
        self.context.usage.settle();
        self.context.usage.cache.run(&mut self.streams, now);
        if self.next_host_deadline() <= now {
            self.context.charge(cost::SLICE);
        }
    }

    fn run_slot(&mut self, key: u32, clients: &mut dyn Interest) {
        let loading_before = self.context.startup.loading_count;
        if let Some(replicas) = &mut self.replicas {
            replicas[key].apply_commit_early(&mut self.streams.view(key, &mut self.context));
        }

        match self.streams[key].state {
            SlotState::Open(_) | SlotState::Recovering(_) => self.view(key).run(clients),
            SlotState::Loading(..) => self.view(key).run_loading(),
            SlotState::Deleting(_) => self.view(key).run_deleting(),
            // A failed stream is only retried once the messages in its backlog have been rejected.
            SlotState::Failed(_) if self.streams[key].backlog.is_empty() => {
                self.view(key).run_failed()
            }
            SlotState::Failed(_)
            | SlotState::Unloaded(_)
            | SlotState::Arriving(_)
            | SlotState::Deleted => {}
        }

        // Stats queries wait only for the streams that are loading for startup.
        if self.context.startup.loading_count != loading_before {
            self.retry_stats_requests();
        }
        if let Some(replicas) = &mut self.replicas {
            replicas[key].run(&mut self.streams.view(key, &mut self.context), clients);
            if self.streams[key].is_leaving {
                self.advance_move(key);
            }
        }

        let slot = &self.streams[key];
        if !slot.backlog.is_empty() {
            if slot.can_respond() {
                self.run_backlog(key, BACKLOG_ITEMS_PER_SLICE, clients);
            }
        } else if matches!(slot.state, SlotState::Deleted) {
            if (self.replicas.as_ref()).is_none_or(|replicas| !replicas[key].is_being_removed()) {
                self.remove(key);
            }
        } else if !slot.is_reported_open {
            self.view(key).report_open();
        }
    }

    /// The next time at which [`StreamHost::run`] has work.
    pub(super) fn next_deadline(&self) -> MonoTime {
        match self.context.scheduler.next_deadline() {
            MonoTime::ZERO => MonoTime::ZERO,
            wake_at => wake_at
                .min(self.next_host_deadline())
                .min(self.context.commit_delay.next_deadline()),
        }
    }

    /// Like `next_deadline`, but excluding the streams' own work.
    fn next_host_deadline(&self) -> MonoTime {
        if self.context.can_start_next_load() || !self.context.deletions.is_freed() {
            MonoTime::ZERO
        } else {
            let cluster_deadline = self.replicas.as_ref().map_or(MonoTime::NEVER, |replicas| {
                replicas.next_deadline(self.context.cluster())
            });
            self.context
                .usage
                .cache
                .next_deadline()
                .min(self.moves.next_deadline())
                .min(self.scrub.next_deadline())
                .min(cluster_deadline)
        }
    }

    /// Returns the next file operation of any stream. Updates for the WAL of `shard` are queued
    /// separately.
    pub(super) fn poll_file_op(&mut self, shard: ShardId) -> Option<(LogId, FileOp)> {
        let mut ops = Vec::new();
        let is_stopping = self.context.scheduler.is_stopping;
        let now = if is_stopping {
            MonoTime::NEVER
        } else {
            self.context.responder.time.now
        };

        while self.context.scheduler.file_ops.is_empty() {
            let key = self.context.scheduler.dirty.pop()?;
            let slot = &mut self.streams[key];
            if let Some(replicas) = &mut self.replicas
                && !(slot.is_leaving && !is_stopping && self.moves.holds_updates(key))
            {
                let requests = &mut self.context.scheduler.wal_requests;
                replicas[key]
                    .take_updates(shard, |update| requests.push(WalRequest::Update(update)));
            }

            match &mut slot.state {
                // A leaving stream starts no operation, unless it still owes an fsync.
                SlotState::Open(open)
                    if slot.is_leaving
                        && !is_stopping
                        && !open.stream.log().files().has_unsynced_acks() => {}
                SlotState::Open(open) | SlotState::Recovering(open) => {
                    let is_delayed = !is_stopping && self.context.commit_delay.is_holding(slot.id);
                    let wake_at = open.take_file_ops(now, is_delayed, &mut ops);
                    slot.ops_in_flight += ops.len();
                    self.context.usage.cache.update(key, open);
                    if let Some(wake_at) = wake_at {
                        let wake = slot.wake_at.min(wake_at);
                        self.context
                            .scheduler
                            .set_timer(key, &mut slot.wake_at, wake);
                    }
                }
                SlotState::Deleting(deleting) if slot.opening_ops_in_flight == 0 => {
                    deleting.log.take_requests(&mut ops);
                }
                _ => {}
            }
            let ops = ops.drain(..).map(|op| (LogId::Stream(slot.id), op));
            self.context.scheduler.file_ops.extend(ops);
        }
        self.context.scheduler.file_ops.pop_front()
    }

    /// The deferral that a log's commit batches allow. Within that, the write-ahead log
    /// chooses each batch's route (`AckRoute` in `wal/write_behind.rs`).
    #[inline]
    pub(super) fn deferral(&self, log: LogId) -> Deferral {
        let open = self.streams.open_log(log.stream());
        match open.filter(|log| !log.is_replicated()) {
            Some(log) if log.files().is_batch_acked_early() => Deferral::Written,
            Some(_) => Deferral::Flushed,
            None => Deferral::None,
        }
    }

    pub(super) fn handle_wal_event(&mut self, stream: StreamId, event: WalEvent) {
        let Some(key) = self.streams.key_of(stream) else {
            return;
        };
        match event {
            WalEvent::Member(event) => {
                let replicas = self.replicas.as_mut().expect("the host is in a cluster");
                replicas[key]
                    .handle_wal_event(&mut self.streams.view(key, &mut self.context), event);
            }
            WalEvent::Left => self
                .moves
                .request_approval(&self.streams, &mut self.context, key),
        }
    }

    /// Handles the result of a file operation.
    pub(super) fn handle_file_result(&mut self, log: LogId, ticket: Ticket, result: FileResult) {
        // The stream may be gone, because a deleted log does not wait for its reads.
        let Some(key) = self.streams.key_of(log.stream()) else {
            return;
        };

        let slot = &mut self.streams[key];
        self.context.scheduler.busy.push(key);
        if slot.opening_ops_in_flight > 0 {
            slot.opening_ops_in_flight -= 1;
            if let SlotState::Loading(_, opening) = &mut slot.state {
                opening.handle_completion(ticket, result);
            } else if let Some(Salvage::Messages(log)) = slot.salvage() {
                log.handle_completion(ticket, result);
            }
            self.context.scheduler.dirty.push(key);
        } else if let Some(open) = slot.as_open_mut() {
            open.stream.log_mut().handle_completion(ticket, result);
            slot.ops_in_flight -= 1;
            if slot.is_leaving {
                self.moves
                    .request_wal_release(&self.streams, &mut self.context, key);
            }
            self.context.scheduler.dirty.push(key);

            // A stream's usage is normally recounted when it runs, but the streams of an inactive
            // account do not run.
            if self.streams[key].ops_in_flight == 0 {
                self.view(key).account_work();
            }
        } else {
            self.view(key).handle_removal_result(ticket, result);
        }
    }

    /// Prepares for shutdown by responding to the waiting pull requests.
    pub(super) fn shut_down(&mut self, clients: &mut dyn Interest) {
        self.context.scheduler.is_closing = true;
        self.moves
            .run(&mut self.streams, &mut self.context, MonoTime::NEVER);
        for key in self.streams.keys_by_name() {
            self.view(key).stop_background();
            let open = self.streams[key].as_open_mut();
            if let Some(open) = open.filter(|open| !open.stream.consumers().is_empty()) {
                open.stream.dispatcher().shut_down();
                self.view(key).run(clients);
                self.retry_stats_requests();
            }
        }
        if let Some(replicas) = &mut self.replicas {
            replicas.replicate_consumer_progress(&mut self.streams, &mut self.context, clients);
        }
    }

    /// Writes out all changes and the consumers' progress, because the server is stopping.
    pub(super) fn stop(&mut self) {
        self.context.scheduler.is_closing = true;
        self.context.scheduler.is_stopping = true;
        for key in self.streams.keys_by_name() {
            self.view(key).stop();
        }
    }

    /// Starts moving a stream from this shard to another. Returns whether a move is possible.
    pub(super) fn start_move(&mut self, id: StreamId, from: ShardId, to: ShardId) -> bool {
        let Some(key) = self.streams.key_of(id) else {
            return false;
        };
        if let Some(replicas) = &self.replicas
            && !replicas[key].can_move(&self.context)
        {
            return false;
        }
        self.moves
            .start(&mut self.streams, &mut self.context, key, from, to)
    }

    /// Reports each stream that has done work since the last call, with its steps.
    pub(super) fn drain_work_stats(&mut self, mut report: impl FnMut(StreamId, u64)) {
        while let Some(key) = self.context.scheduler.active.pop() {
            let slot = &mut self.streams[key];
            report(slot.id, std::mem::take(&mut slot.steps));
        }
    }
}
