//! Moves an open stream to the host on another shard. A *host* runs an account's streams on one
//! shard, and the account's *frontend* owns its catalog. *Per move, not per message.*
//!
//! 1. The old host stops submitting file operations for the stream. Once none are in flight, and
//!    the shard's write-ahead log holds none of the stream's data, the old host asks the frontend
//!    to approve the move.
//! 2. The frontend treats the move as a change: it holds back requests until the move is confirmed.
//! 3. The new host subscribes on behalf of the stream, and queues incoming messages in a backlog.
//! 4. Shard by shard, the stream's traffic switches from the old host to the new one ([`Gate`]).
//!    The stream keeps running meanwhile.
//! 5. Once the old host has read all NATS messages for the stream, it sends the stream itself in a
//!    host message, with its consumers, its cache and its unsent responses. The new host confirms
//!    the move.
//!
//! In a cluster, the coordinator takes the role of the frontend, and the stream's replica moves too
//! (`in_cluster`).
//!
//! Invariants
//! - The stream receives each message once, and each publisher's messages in order.
//! - The result of a file operation arrives at the host that has the stream.
//! - The frontend never waits for a disk. Until the frontend is asked, the old host can cancel the
//!   move.
//! - Only a host that is the sole subscriber can send "no responders", because the shard drops that
//!   status if another subscription also receives the request. So the old host's statuses travel
//!   with the stream.
//! - The stream's bytes count against the limits at all times.

mod in_cluster;

use super::backlog::QueuedMessage;
use super::context::HostContext;
use super::interests::SubscriptionRole;
use super::messages::{MoveStep, ToFrontend, ToHost};
use super::open_stream::OpenStream;
use super::replica::{IncomingReplica, Replicas};
use super::slot::{SlotState, StreamSlot};
use super::table::StreamTable;
use super::view::StreamView;
use crate::config::AccountLimits;
use crate::file_work::WalRequest;
use crate::ids::StreamId;
use crate::interest::InterestId;
use crate::stream::Publication;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::ShardId;
use trunkline_log::Storage;

/// Decides which of two hosts receives a message for a moving stream, based on the shard that the
/// message comes from. The shard holds the gate, and reports when all shards have switched
/// ([`HostMessage::switched`]).
///
/// [`HostMessage::switched`]: super::HostMessage::switched
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Gate {
    /// These subscriptions receive each shard's messages until that shard switches.
    Leaving {
        stream: StreamId,
        interests: Vec<InterestId>,
    },
    /// These subscriptions receive each shard's messages once that shard has switched. All shards
    /// must now switch.
    Arriving {
        stream: StreamId,
        interests: Vec<InterestId>,
        from: ShardId,
    },
    /// The stream has left and its subscriptions are removed, or the move was cancelled.
    Remove { stream: StreamId },
}

/// A host's moves in progress.
#[derive(Debug, Default)]
pub(super) struct Moves {
    leaving: BTreeMap<u32, OutgoingMove>,
    /// For each incoming move, how many of its two events are outstanding: the stream's arrival and
    /// the gate's switch.
    arriving: BTreeMap<u32, u8>,
    pub(super) gates: VecDeque<Gate>,
    /// Messages for other hosts.
    pub(super) outbox: VecDeque<(ShardId, ToHost)>,
    /// Number of streams that have arrived, and that have left, since startup.
    pub(super) arrived_count: u64,
    pub(super) departed_count: u64,
}

#[derive(Debug)]
struct OutgoingMove {
    from: ShardId,
    to: ShardId,
    stage: MoveStage,
    /// When the move is cancelled. `NEVER` once the frontend has agreed.
    deadline: MonoTime,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MoveStage {
    /// File operations are in flight.
    Writing,
    /// The write-ahead log is bringing the segments up to date.
    FlushingWal,
    /// In a cluster: updates of the stream's member are in flight in the write-ahead log.
    Draining,
    /// The host has requested the frontend's approval.
    Requested,
}

/// How long a stream's writes are held while it waits for the disk and the frontend, before the
/// move is cancelled.
const MOVE_TIMEOUT: Duration = Duration::from_millis(100);

/// Maximum number of a host's streams that are waiting to move. The frontend moves one at a time.
const MAX_OUTGOING_MOVES: usize = 16;

/// Maximum number of requests without a responder that travel with a stream. The clients of further
/// ones time out.
const MAX_NO_RESPONDER_REQUESTS: usize = 4096;

impl Moves {
    /// Whether any stream is moving to or from this host, or is about to leave.
    pub(super) fn in_progress(&self) -> bool {
        !self.leaving.is_empty() || !self.arriving.is_empty()
    }

    /// The next time at which [`Moves::run`] has work.
    #[inline]
    pub(super) fn next_deadline(&self) -> MonoTime {
        let deadlines = self.leaving.values().map(|leaving| leaving.deadline);
        deadlines.min().unwrap_or(MonoTime::NEVER)
    }

    pub(super) fn start(
        &mut self,
        streams: &mut StreamTable,
        context: &mut HostContext,
        key: u32,
        from: ShardId,
        to: ShardId,
    ) -> bool {
        let is_moving = streams[key].is_leaving || self.arriving.contains_key(&key);
        if is_moving
            || self.leaving.len() >= MAX_OUTGOING_MOVES
            || !can_leave(&streams[key], context)
        {
            return false;
        }

        let leaving = OutgoingMove {
            from,
            to,
            stage: MoveStage::Writing,
            deadline: context.responder.time.now.after(MOVE_TIMEOUT),
        };
        self.leaving.insert(key, leaving);
        let slot = &mut streams[key];
        slot.is_leaving = true;

        // Early acknowledgements would keep the stream on this shard for as long as a burst lasts.
        if let Some(log) = slot.as_open_mut().map(|open| open.stream.log_mut())
            && log.allows_early_ack()
            && !log.is_replicated()
            && log.files().has_batch_in_flight()
        {
            log.require_sync();
        }

        slot.as_open_mut()
            .expect("a stream that can leave is open")
            .cancel_flush_timer();
        self.request_wal_release(streams, context, key);
        true
    }

    /// Asks the write-ahead log to release a stream, once none of its file operations are in
    /// flight.
    #[cold]
    pub(super) fn request_wal_release(
        &mut self,
        streams: &StreamTable,
        context: &mut HostContext,
        key: u32,
    ) {
        let slot = &streams[key];
        let leaving = self
            .leaving
            .get_mut(&key)
            .expect("the stream has an outgoing move");
        let log = slot.as_open().map(|open| open.stream.log());
        let needs_sync = log.is_some_and(|log| log.files().has_unsynced_acks());
        if slot.ops_in_flight > 0 || needs_sync || leaving.stage != MoveStage::Writing {
            return;
        }

        leaving.stage = MoveStage::FlushingWal;
        match log.map(|log| log.storage()) {
            Some(Storage::Memory) => self.request_approval(streams, context, key),
            _ => (context.scheduler.wal_requests).push(WalRequest::Leave(slot.id)),
        }
    }

    /// Asks the frontend for the move, once the write-ahead log has released the stream, unless the
    /// move was cancelled.
    #[cold]
    pub(super) fn request_approval(
        &mut self,
        streams: &StreamTable,
        context: &mut HostContext,
        key: u32,
    ) {
        let leaving = self.leaving.get_mut(&key);
        if let Some(leaving) = leaving.filter(|leaving| leaving.stage == MoveStage::FlushingWal) {
            // A replica first completes its updates, and then asks the coordinator.
            if !context.rules.reports_to_frontend {
                leaving.stage = MoveStage::Draining;
                return context.scheduler.busy.push(key);
            }
            leaving.stage = MoveStage::Requested;
            let slot = &streams[key];
            context.send_to_frontend(ToFrontend::MoveRequested(
                slot.id,
                slot.name.clone(),
                leaving.to,
            ));
        }
    }

    /// Cancels the moves that have waited too long for the disk or the frontend.
    #[inline]
    pub(super) fn run(
        &mut self,
        streams: &mut StreamTable,
        context: &mut HostContext,
        now: MonoTime,
    ) {
        let is_due = |(key, leaving): (&u32, &OutgoingMove)| {
            (leaving.deadline <= now && leaving.deadline < MonoTime::NEVER).then_some(*key)
        };
        while let Some(key) = self.leaving.iter().find_map(is_due) {
            self.cancel(streams, context, key);
        }
    }

    /// Cancels a stream's move, if there is one. Its file operations resume.
    pub(super) fn cancel(
        &mut self,
        streams: &mut StreamTable,
        context: &mut HostContext,
        key: u32,
    ) {
        if self.leaving.remove(&key).is_some() {
            streams[key].is_leaving = false;
            context.scheduler.dirty.push(key);
            context.scheduler.busy.push(key);
            let requests = streams[key].no_responder_requests.take();
            context.send_all_no_responders(&requests.unwrap_or_default());
        }
    }

    /// Handles the frontend's approval of a move. Returns `false` if the stream can no longer
    /// leave.
    pub(super) fn handle_approval(
        &mut self,
        streams: &mut StreamTable,
        context: &mut HostContext,
        id: StreamId,
        to: ShardId,
        replica: Option<Box<IncomingReplica>>,
    ) -> bool {
        let Some(key) = streams.key_of(id) else {
            return false;
        };
        let is_ready = can_leave(&streams[key], context) && streams[key].ops_in_flight == 0;
        let leaving = self.leaving.get_mut(&key).filter(|leaving| {
            is_ready && leaving.stage == MoveStage::Requested && leaving.to == to
        });
        let Some(leaving) = leaving else {
            self.cancel(streams, context, key);
            return false;
        };

        leaving.deadline = MonoTime::NEVER;
        streams[key].no_responder_requests.get_or_insert_default();
        let open = streams[key]
            .as_open()
            .expect("a stream that can leave is open");
        let config = Box::new(open.stream.config().clone());
        if replica.is_none() {
            // A request in flight may create a consumer, whose pull requests must switch over too.
            // So subscribe to them now.
            streams
                .view(key, context)
                .set_subscriptions(true, config.allow_direct);
        }

        self.gates.push_back(Gate::Leaving {
            stream: id,
            interests: context.interests.subscription_ids(key),
        });
        let step = MoveStep::Expect(
            leaving.from,
            config,
            Arc::clone(&context.usage.account),
            replica,
        );
        self.outbox.push_back((to, ToHost::Move(id, step)));
        true
    }

    pub(super) fn handle_step(
        &mut self,
        streams: &mut StreamTable,
        context: &mut HostContext,
        replicas: Option<&mut Replicas>,
        id: StreamId,
        step: MoveStep,
    ) {
        let found_key = streams.key_of(id);
        let key = || found_key.expect("no stream is deleted while it moves");
        match step {
            MoveStep::Expect(from, config, capacity, replica) => {
                // A cluster enforces the account's limits across its servers.
                let limits = replica
                    .as_ref()
                    .map_or(context.limits, |_| AccountLimits::default());
                context.usage.join(&limits, &capacity);

                let name = config.name.clone();
                let subjects = config.served_subjects().to_vec();
                if replica.is_some() {
                    // Any stream with this name that is still here is about to be removed.
                    streams.free_name(&name);
                }
                let mut slot = StreamSlot::new(id, name, SlotState::Arriving(config));
                slot.is_reported_open = true;
                let key = streams.insert(context, slot, &subjects);
                if let Some((replicas, replica)) = replicas.zip(replica) {
                    replicas.prepare_arrival(&mut streams.view(key, context), &replica);
                }

                // Two events are outstanding: the stream's arrival and the gate's switch.
                self.arriving.insert(key, 2);
                self.gates.push_back(Gate::Arriving {
                    stream: id,
                    interests: context.interests.subscription_ids(key),
                    from,
                });
            }
            MoveStep::Declined => {
                self.cancel(streams, context, key());
                self.gates.push_back(Gate::Remove { stream: id });
                context.report_move_result(id, false);
            }
            MoveStep::Switched if streams[key()].is_leaving => {
                self.depart(streams, context, replicas, key())
            }
            MoveStep::Switched => self.record_arrival_step(context, id, key()),
            MoveStep::Arrive(open, no_responder_requests, replica) => {
                if let Some((replicas, replica)) = replicas.zip(replica) {
                    replicas.arrive(&mut streams.view(key(), context), *replica);
                }
                self.arrive(streams, context, key(), open);
                context.send_all_no_responders(&no_responder_requests);
            }
        }
    }

    fn depart(
        &mut self,
        streams: &mut StreamTable,
        context: &mut HostContext,
        replicas: Option<&mut Replicas>,
        key: u32,
    ) {
        if context.scheduler.is_stopping {
            // During shutdown the stream stays here, so that this host writes its files.
            return;
        }

        let leaving = self
            .leaving
            .remove(&key)
            .expect("the stream has an outgoing move");
        let mut view = streams.view(key, context);
        // The next dead letter reopens the inbox. A letter in flight is resent with the same id.
        if let Some(open) = view.slot.as_open()
            && (open.stream.has_dead_letter_inbox() || open.stream.is_republishing())
        {
            view.stop_background();
        }

        let replica = replicas.map(|replicas| replicas.depart(&mut view));
        let slot = &mut streams[key];
        let id = slot.id;
        let is_idle = slot.ops_in_flight == 0 && slot.backlog.is_empty();
        assert!(is_idle, "a stream leaves its file work or backlog behind");
        let SlotState::Open(mut open) = slot.take_state() else {
            unreachable!("only an open stream moves");
        };
        let no_responder_requests = slot.no_responder_requests.take().unwrap_or_default();

        streams.release_name(context, key);
        context.usage.move_out(key, &mut open);
        context.subscribe(key, SubscriptionRole::Messages, &[]);
        streams.view(key, context).sync_subscriptions();
        streams.remove(context, key);

        self.departed_count += 1;
        self.gates.push_back(Gate::Remove { stream: id });
        let message = ToHost::Move(id, MoveStep::Arrive(open, no_responder_requests, replica));
        self.outbox.push_back((leaving.to, message));
    }

    fn arrive(
        &mut self,
        streams: &mut StreamTable,
        context: &mut HostContext,
        key: u32,
        mut open: Box<OpenStream>,
    ) {
        context.usage.move_in(&open);

        let replicas = open.stream.config().num_replicas;
        context.apply_limits(&mut open.stream, replicas);
        // The stream has missed subscription changes while in transit.
        open.stream.dispatcher().recheck_push_interest(0..=u64::MAX);
        if context.scheduler.is_closing {
            open.stream.dispatcher().shut_down();
        }

        let old_state = std::mem::replace(&mut streams[key].state, SlotState::Open(open));
        assert!(matches!(old_state, SlotState::Arriving(_)), "it comes once");
        self.arrived_count += 1;
        streams.view(key, context).touch();
        if context.scheduler.is_stopping {
            streams.view(key, context).stop();
        }
        self.record_arrival_step(context, streams[key].id, key);
    }

    fn record_arrival_step(&mut self, context: &mut HostContext, id: StreamId, key: u32) {
        let remaining = self
            .arriving
            .get_mut(&key)
            .expect("the stream has an incoming move");
        *remaining -= 1;
        if *remaining == 0 {
            self.arriving.remove(&key);
            context.report_move_result(id, true);
        }
    }
}

/// Whether nothing on this host is waiting for the stream, and this host has nothing to report to a
/// user about it.
fn can_leave(slot: &StreamSlot, context: &HostContext) -> bool {
    let SlotState::Open(open) = &slot.state else {
        return false;
    };

    // The subscriptions of feeds (mirrors and sources) and of transfers (backups and restores)
    // change too often to be switched by a gate. A follower runs no feeds.
    let stream = &open.stream;
    let is_follower = !context.rules.is_serving(slot);
    slot.is_open()
        && slot.is_reported_open
        && !stream.log().needs_retry()
        && (is_follower || !stream.config().has_origins())
        && !stream.has_transfers()
        && stream.service().is_none()
        && !stream.has_dead_letters()
        && !stream.is_republishing()
        && !context.damaged.contains(&slot.name)
        && context.startup.list_requests.is_empty()
        && context.responder.audits.is_empty()
        && !context.scheduler.is_closing
}

impl StreamView<'_> {
    /// Responds to a request for this stream as if it had no subscriber. During a move, the request
    /// is kept instead, and the new host sends the status.
    #[cold]
    pub(super) fn send_no_responders(&mut self, request: &Publication<'_>) {
        match &mut self.slot.no_responder_requests {
            Some(no_responder_requests) if !request.reply.is_empty() => {
                if no_responder_requests.len() < MAX_NO_RESPONDER_REQUESTS {
                    no_responder_requests.push(QueuedMessage::new(&Publication {
                        headers: b"",
                        payload: b"",
                        ..*request
                    }));
                }
            }
            _ => self.context.responder.send_no_responders(request),
        }
    }
}

impl HostContext {
    /// Reports the result of an approved move to the frontend or the coordinator.
    fn report_move_result(&mut self, id: StreamId, is_applied: bool) {
        match &mut self.cluster {
            Some(cluster) => cluster.report_move(id, is_applied),
            None => self.send_to_frontend(ToFrontend::Changed { is_applied }),
        }
    }

    fn send_all_no_responders(&mut self, requests: &[QueuedMessage]) {
        for request in requests {
            self.responder.send_no_responders(&request.as_publication());
        }
    }
}
