//! The streams of one account on one shard. *Hot path.*
//!
//! The *host* dispatches messages to its streams, and runs them in slices (bounded units of work).
//! The work on a stream is done by a [`StreamView`] and, in a cluster, also by the stream's
//! replica.
//!
//! Invariant: `backlog_bytes` is the total size of all streams' backlogs.

use crate::api::{Call, Kind, Server};
use crate::config::AccountLimits;
use crate::consumer::{Interest, read_ack};
use crate::file_work::{WalEvent, WalRequest};
use crate::host::backlog::{BACKLOG_BYTES_MAX, QueuedMessage};
use crate::host::context::HostContext;
use crate::host::interests::Role;
use crate::host::open_failure::Salvage;
use crate::host::replica::{ClusterContext, Replicas};
use crate::host::slot::{Queued, State};
use crate::host::stream_move::Moves;
use crate::host::table::StreamTable;
use crate::host::view::StreamView;
use crate::ids::{LogId, StreamId};
use crate::interest::InterestId;
use crate::stream::{NO_RESPONDERS, Publication};
use std::sync::Arc;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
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
    /// Total size of all streams' backlogs.
    backlog_bytes: usize,
    /// Bytes of forwarded requests that were received but not yet reported to the frontend.
    pub(super) taken_bytes: usize,
}

/// Maximum number of streams run in one call, as long as they have little to do.
const STREAMS_A_SLICE: usize = 4;

/// Maximum number of backlog messages handled in one slice.
const QUEUED_A_SLICE: usize = 64;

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
            backlog_bytes: 0,
            taken_bytes: 0,
        }
    }

    /// Makes this a clustered host. Must be called before it has any stream.
    pub(super) fn join_cluster(&mut self, account: AccountId) {
        assert!(self.streams.is_empty(), "a stream has no replica");
        self.context.usage.set_limits(&AccountLimits::default());
        self.context.cluster = Some(Box::new(ClusterContext::new(account)));
        self.replicas = Some(Box::new(Replicas::new()));
    }

    #[inline]
    pub(super) fn view(&mut self, key: u32) -> StreamView<'_> {
        self.streams.view(key, &mut self.context)
    }

    pub(super) fn set_limits(&mut self, limits: AccountLimits, server: &Arc<Server>) {
        self.context.set_limits(limits, server);
        let server = &self.context.responder.server;
        for key in self.streams.keys_by_name() {
            if let Some(open) = self.streams[key].as_open_mut() {
                let tier = limits.of_replicas(open.stream.config().num_replicas);
                if open
                    .stream
                    .set_limits(tier.unwrap_or(limits), Arc::clone(server))
                {
                    self.context.scheduler.busy.add(key);
                }
            }
        }
    }

    /// Handles a message for one of the host's subscriptions.
    #[inline]
    pub(super) fn take(
        &mut self,
        id: InterestId,
        message: &Publication<'_>,
        clients: &mut dyn Interest,
    ) {
        let Some((key, role)) = self.context.interests.get(id) else {
            return self.handle_late_message(id, message);
        };
        if role.is_of_cluster() && !self.joins_backlog(key, role, message) {
            return self.handle_of_cluster(key, role, message, clients);
        }
        if self.streams[key].is_open() || !self.view(key).must_wait() {
            return self.handle(key, role, message, clients);
        }
        let queued = QueuedMessage::new(message);
        let bytes = queued.size();
        if self.has_room(key, bytes) {
            self.enqueue(key, Queued::Message(id, queued), bytes)
        } else {
            self.refuse_busy(id, message)
        }
        if self.streams[key].is_settled() {
            // Handling two messages for each new one drains the backlog, however fast messages
            // arrive.
            self.run_backlog(key, 2, clients);
        }
    }

    #[inline]
    fn handle_of_cluster(
        &mut self,
        key: u32,
        role: Role,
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
        if let Some(retired) = self.context.retired(id) {
            return self.context.handle_retired_message(retired, message);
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
            responder.answer(message.reply, NO_RESPONDERS, b"");
        } else if Call::of(&subject).is_some() || read_ack(&subject).is_some() {
            self.context.responder.no_responders(message);
        }
    }

    /// Whether a message is a direct get that was delivered to the replicas' queue group.
    fn is_shared_get(&self, message: &Publication<'_>) -> bool {
        let responder = &self.context.responder;
        let subject = responder.without_domain(message.subject.as_bytes());
        let kind = Call::of(&subject).map(|call| call.kind);
        self.replicas.is_some() && matches!(kind, Some(Kind::DirectGet | Kind::DirectGetLast))
    }

    /// Passes a message to its stream, or rejects it if the stream is not open.
    #[inline]
    pub(super) fn handle(
        &mut self,
        key: u32,
        role: Role,
        message: &Publication<'_>,
        clients: &mut dyn Interest,
    ) {
        let mut view = self.streams.view(key, &mut self.context);
        match role {
            Role::Messages => self.handle_publishes(key, message, &mut std::iter::empty(), clients),
            Role::Requested(subscription) => {
                view.handle_subscription_message(subscription, message, clients)
            }
            Role::DirectGets => {
                self.handle_direct_gets(key, message, &mut std::iter::empty(), clients)
            }
            Role::Pulls => {
                if let Some(replicas) = &mut self.replicas {
                    replicas[key].note_pull(message, view.context.responder.time.now);
                }
                view.request(message, None, clients);
            }
            Role::GetsOfOrigin => view.request(message, None, clients),
            Role::Acks | Role::NewerAcks => {
                view.ack(message, role == Role::NewerAcks, clients);
                view.note_waiting(message.reply, 1);
            }
            Role::FlowControl => view.flow_control_answered(message, false),
            Role::NewerFlowControl => view.flow_control_answered(message, true),
            Role::Frames | Role::Requests | Role::Badges | Role::Front | Role::Orphans => {
                unreachable!("these are for its replica")
            }
        }
    }

    /// Whether a stream's backlog can accept `bytes` more.
    pub(super) fn has_room(&self, key: u32, bytes: usize) -> bool {
        let backlog = &self.streams[key].backlog;
        let waiting_max = self.context.responder.server.capacity.disk.waiting_max();
        let max = usize::try_from(waiting_max).unwrap_or(usize::MAX);
        let max = max.min(BACKLOG_BYTES_MAX);
        // An empty backlog accepts a message of any size, unless the host's total is already over
        // its limit.
        backlog.is_empty() && self.backlog_bytes <= max * FULL_BACKLOGS_MAX
            || backlog.bytes() + bytes <= max
                && self.backlog_bytes + bytes <= max * FULL_BACKLOGS_MAX
    }

    pub(super) fn enqueue(&mut self, key: u32, queued: Queued, bytes: usize) {
        self.backlog_bytes += bytes;
        self.streams[key].backlog.push(queued, bytes);
    }

    /// Handles up to `max` messages from a stream's backlog.
    fn run_backlog(&mut self, key: u32, max: usize, clients: &mut dyn Interest) {
        let slice = self.context.responder.meter.after(price::SLICE);
        for _ in 0..max {
            let Some((queued, bytes)) = self.streams[key].backlog.pop() else {
                break;
            };
            self.backlog_bytes -= bytes;
            self.context
                .responder
                .meter
                .count(price::STORED + bytes / price::COPIED);
            match queued {
                Queued::Message(id, message) => match self.context.interests.get(id) {
                    Some((_, role)) if role.is_of_cluster() => {
                        self.handle_of_cluster(key, role, &message.get(), clients);
                    }
                    Some((_, role)) => self.handle(key, role, &message.get(), clients),
                    None if self.context.retired(id).is_some()
                        || self.is_shared_get(&message.get()) =>
                    {
                        self.handle_late_message(id, &message.get())
                    }
                    None => self.context.responder.no_responders(&message.get()),
                },
                Queued::Forwarded(question, request) => {
                    self.view(key).answer_question(question, request, clients);
                }
            }
            if self.context.responder.meter.has_reached(slice) {
                break;
            }
        }
        self.context.scheduler.busy.add(key);
    }

    /// Runs one slice of the pending work.
    pub(super) fn run(&mut self, clients: &mut dyn Interest) {
        let now = self.context.responder.time.now;
        self.context.scheduler.wake_due(now);
        self.context.commit_delay.begin_round(now, |id| {
            let key = self.streams.key_of(id)?;
            self.context.scheduler.busy.add(key);
            Some(self.streams[key].as_open()?.stream.log().end())
        });
        self.load_for_start();
        self.moves.run(&mut self.streams, &mut self.context, now);
        if let Some(replicas) = &mut self.replicas {
            replicas.run(&mut self.streams, &mut self.context, clients);
        }
        let slice = self.context.responder.meter.after(price::SLICE);
        for _ in 0..STREAMS_A_SLICE {
            let Some(key) = self.context.scheduler.busy.take() else {
                break;
            };
            self.run_slot(key, clients);
            if self.context.responder.meter.has_reached(slice) {
                break;
            }
        }
        self.context.commit_delay.end_round(now, |id, end| {
            (self.streams.open_log(id)).is_none_or(|log| log.durable() >= end)
        });
        self.context.deletions.free_some();
        self.context.usage.settle();
        self.context.usage.cache.run(&mut self.streams, now);
        if self.next_own_time() <= now {
            self.context.responder.meter.count(price::SLICE);
        }
    }

    fn run_slot(&mut self, key: u32, clients: &mut dyn Interest) {
        let loading = self.context.start.loading;
        if let Some(replicas) = &mut self.replicas {
            replicas[key].commit_ahead(&mut self.streams.view(key, &mut self.context));
        }
        match self.streams[key].state {
            State::Open(_) | State::Recovering(_) => self.view(key).run(clients),
            State::Loading(..) => self.view(key).run_loading(),
            State::Deleting(_) => self.view(key).run_deleting(),
            // A failed stream is only retried once the messages in its backlog have been rejected.
            State::Failed(_) if self.streams[key].backlog.is_empty() => self.view(key).run_failed(),
            State::Failed(_) | State::Unloaded(_) | State::Arriving(_) | State::Deleted => {}
        }
        // Stats queries wait only for the streams that are loading for startup.
        if self.context.start.loading != loading {
            self.answer_surveys();
        }
        if let Some(replicas) = &mut self.replicas {
            replicas[key].run(&mut self.streams.view(key, &mut self.context), clients);
            if self.streams[key].is_leaving {
                self.review_move(key);
            }
        }
        let slot = &self.streams[key];
        if !slot.backlog.is_empty() {
            if slot.is_settled() {
                self.run_backlog(key, QUEUED_A_SLICE, clients);
            }
        } else if matches!(slot.state, State::Deleted) {
            if (self.replicas.as_ref()).is_none_or(|all| !all[key].is_ending()) {
                self.remove(key);
            }
        } else if !slot.is_announced {
            self.view(key).announce_open();
        }
    }

    /// The next time at which [`StreamHost::run`] has work.
    pub(super) fn next_time(&self) -> Now {
        match self.context.scheduler.next_time() {
            Now::ZERO => Now::ZERO,
            wake => wake
                .min(self.next_own_time())
                .min(self.context.commit_delay.next_time()),
        }
    }

    /// Like `next_time`, but excluding the streams' own work.
    fn next_own_time(&self) -> Now {
        if self.context.can_load_for_start() || !self.context.deletions.is_freed() {
            Now::ZERO
        } else {
            let of_cluster = self
                .replicas
                .as_ref()
                .map_or(Now::NEVER, |it| it.next_time(self.context.cluster()));
            self.context
                .usage
                .cache
                .next_time()
                .min(self.moves.next_time())
                .min(of_cluster)
        }
    }

    /// Returns the next file operation of any stream. Updates for the WAL of `shard` are queued
    /// separately.
    pub(super) fn next_order(&mut self, shard: ShardId) -> Option<(LogId, FileOp)> {
        let mut orders = Vec::new();
        let now = if self.context.scheduler.is_stopping {
            Now::NEVER
        } else {
            self.context.responder.time.now
        };
        while self.context.scheduler.orders.is_empty() {
            let key = self.context.scheduler.changed.take()?;
            let slot = &mut self.streams[key];
            if let Some(replicas) = &mut self.replicas
                && !(slot.is_leaving && now < Now::NEVER && self.moves.holds_updates(key))
            {
                let requests = &mut self.context.scheduler.wal_requests;
                replicas[key].take_updates(shard, |it| requests.push(WalRequest::Update(it)));
            }
            match &mut slot.state {
                State::Open(open)
                    if slot.is_leaving
                        && !self.context.scheduler.is_stopping
                        && !open.stream.log().files().has_unsynced_acks() => {}
                State::Open(open) | State::Recovering(open) => {
                    let is_delayed = now < Now::NEVER && self.context.commit_delay.holds(slot.id);
                    let later = open.take_orders(now, is_delayed, &mut orders);
                    slot.orders_out += orders.len();
                    self.context.usage.cache.update(key, open);
                    if let Some(later) = later {
                        let wake = slot.wake.min(later);
                        self.context.scheduler.set_wake(key, &mut slot.wake, wake);
                    }
                }
                State::Deleting(deleting) if slot.opening_orders == 0 => {
                    deleting.take_orders(&mut orders);
                }
                _ => {}
            }
            let orders = orders
                .drain(..)
                .map(|order| (LogId::Stream(slot.id), order));
            self.context.scheduler.orders.extend(orders);
        }
        self.context.scheduler.orders.pop_front()
    }

    /// Whether a log's small commit batches may go through the write-ahead log.
    #[inline]
    pub(super) fn deferral(&self, log: LogId) -> Deferral {
        let open = self.streams.open_log(log.stream());
        match open.filter(|it| !it.is_replicated()) {
            Some(log) if log.files().is_batch_early() => Deferral::Written,
            Some(_) => Deferral::Flushed,
            None => Deferral::None,
        }
    }

    pub(super) fn hear_wal(&mut self, stream: StreamId, news: WalEvent) {
        let Some(key) = self.streams.key_of(stream) else {
            return;
        };
        match news {
            WalEvent::Member(news) => {
                let replicas = self.replicas.as_mut().expect("the host is in a cluster");
                replicas[key].hear_wal(&mut self.streams.view(key, &mut self.context), news);
            }
            WalEvent::Left => self.moves.ask_front(&self.streams, &mut self.context, key),
        }
    }

    /// Handles the result of a file operation.
    pub(super) fn file_done(&mut self, log: LogId, ticket: Ticket, result: FileResult) {
        // The stream may be gone, because a deleted log does not wait for its reads.
        let Some(key) = self.streams.key_of(log.stream()) else {
            return;
        };
        let slot = &mut self.streams[key];
        self.context.scheduler.busy.add(key);
        if slot.opening_orders > 0 {
            slot.opening_orders -= 1;
            if let State::Loading(_, opening) = &mut slot.state {
                opening.completed(ticket, result);
            } else if let Some(Salvage::Messages(log)) = slot.salvage() {
                log.completed(ticket, result);
            }
            self.context.scheduler.changed.add(key);
        } else if let Some(open) = slot.as_open_mut() {
            open.stream.log_mut().completed(ticket, result);
            slot.orders_out -= 1;
            if slot.is_leaving {
                self.moves.ask_wal(&self.streams, &mut self.context, key);
            }
            // A stream's usage is normally recounted when it runs, but the streams of an inactive
            // account do not run.
            self.context.scheduler.changed.add(key);
            if self.streams[key].orders_out == 0 {
                self.view(key).count();
            }
        } else {
            self.view(key).removal_done(ticket, result);
        }
    }

    /// Prepares for shutdown by responding to the waiting pull requests.
    pub(super) fn shut_down(&mut self, clients: &mut dyn Interest) {
        self.context.scheduler.is_closing = true;
        self.moves
            .run(&mut self.streams, &mut self.context, Now::NEVER);
        for key in self.streams.keys_by_name() {
            self.view(key).end_background(false);
            let open = self.streams[key].as_open_mut();
            if let Some(open) = open.filter(|open| !open.stream.consumers().is_empty()) {
                open.stream.dispatcher().shut_down();
                self.view(key).run(clients);
                self.answer_surveys();
            }
        }
        if let Some(replicas) = &mut self.replicas {
            replicas.hand_over_all(&mut self.streams, &mut self.context, clients);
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
}

impl StreamHost {
    /// Starts moving a stream from this shard to another. Returns whether a move is possible.
    pub(super) fn begin_move(&mut self, id: StreamId, shards: [ShardId; 2]) -> bool {
        let streams = &mut self.streams;
        let context = &mut self.context;
        streams.key_of(id).is_some_and(|key| {
            (self.replicas.as_ref()).is_none_or(|all| all[key].can_move(context))
                && self.moves.begin(streams, context, key, shards)
        })
    }

    /// Reports each stream that has done work since the last call, with its steps.
    pub(super) fn take_work(&mut self, mut report: impl FnMut(StreamId, u64)) {
        while let Some(key) = self.context.scheduler.active.take() {
            let slot = &mut self.streams[key];
            report(slot.id, std::mem::take(&mut slot.steps));
        }
    }
}
