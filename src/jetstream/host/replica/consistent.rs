//! Serves the direct gets of a stream with consistent reads. *Hot path* of such streams.
//!
//! Each get waits for a round of Raft's ReadIndex protocol that starts after the get has arrived.
//! The replica responds once it has applied the entries up to that round's index. One round serves
//! all waiting gets. The gets stay queued across a leader change, so a failover only delays them.
//!
//! A get that cannot be confirmed returns neither a value nor "key not found". The HTTP gateway
//! returns 503 for each of these statuses:
//!
//! - `500 Read Not Confirmed By A Majority`: immediately, if the replica knows that it cannot reach
//!   a majority. Otherwise `GET_TIMEOUT` after the get arrived, if no leader has responded or the
//!   replica is still behind. `trunkline_store_unconfirmed_gets_total` counts these.
//! - `503`, or "no responders": the replica is gone or unreachable, or lost leadership while the
//!   response was waiting for a write. A get sent to a hung server gets it only once that server is
//!   declared down, and one on a hung leaf node link or gateway gets no response.
//! - `429 Too Many Requests`: 4 MiB of gets are queued at the replica, or 32 MiB at all of the
//!   account's replicas on one shard.
//!
//! Each get goes to a random replica, so a retry may succeed. A get writes nothing to disk. It
//! costs one extra round trip, two on a follower with four or five replicas, and none with a single
//! replica. The leader also delays its responses until its in-flight writes are committed.
//!
//! A setting other than `true` or `false` gets error 10052, or counts as unset if it comes from a
//! backup. A connected replica learns of a change within a round trip, and a mirror within about
//! two seconds.
//!
//! Invariants
//! - A get is served from a log that has every change committed before the get arrived.
//! - Every get receives a response or an error within [`GET_TIMEOUT`].
//! - `ClusterContext::waiting_gets_bytes` is the total size of the queues of all of the account's
//!   replicas on this shard.

use super::{ReplicaStage, StreamReplica};
use crate::consumer::Interest;
use crate::host::backlog::QueuedMessage;
use crate::host::context::HostContext;
use crate::host::limit_rejections::TOO_MANY_REQUESTS;
use crate::host::view::StreamView;
use crate::stream::{NO_RESPONDERS, Publication, weighted_get_bytes};
use std::collections::VecDeque;
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_consensus::{Group, Identity};

/// The gets waiting at one replica. They are numbered from 0 in arrival order.
#[derive(Debug, Default)]
pub(super) struct ConsistentGets {
    /// Each get with its deadline.
    waiting: VecDeque<(MonoTime, QueuedMessage)>,
    bytes: usize,
    /// The number of the first waiting get.
    first_number: u64,
    /// The identity of the Raft member that started the rounds. If it changes, the rounds are
    /// discarded.
    member: Option<Identity>,
    /// The rounds in flight, and those that have completed.
    rounds: VecDeque<Round>,
    read_indexes: VecDeque<ReadIndex>,
}

/// A round in flight, which covers the gets whose numbers are below `end`.
#[derive(Clone, Copy, Debug)]
struct Round {
    number: u64,
    end: u64,
}

/// The index that must be applied before the gets whose numbers are below `end` are served.
#[derive(Clone, Copy, Debug)]
struct ReadIndex {
    index: u64,
    end: u64,
}

/// The response to a get that cannot be confirmed. It uses neither 503, which clients treat as "no
/// responders", nor 404, which means a missing key.
const UNCONFIRMED_STATUS: &[u8] = b"NATS/1.0 500 Read Not Confirmed By A Majority\r\n\r\n";

/// Maximum wait of a get. It outlasts a short pause of a server, and ends before a client times
/// out.
const GET_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum size of the queued gets of one stream, and of all streams of a host.
const MAX_STREAM_QUEUE_BYTES: usize = 4 << 20;
const MAX_HOST_QUEUE_BYTES: usize = 32 << 20;
const GETS_PER_SLICE: usize = 256;

impl ConsistentGets {
    /// The number that the next get will receive.
    fn next_number(&self) -> u64 {
        self.first_number + self.waiting.len() as u64
    }

    fn needs_round(&self) -> bool {
        let last = self.read_indexes.back();
        last.map_or(self.first_number, |last| last.end) < self.next_number()
    }

    /// Collects the group's responses, and starts a round for the gets that are not covered yet.
    fn advance_rounds(&mut self, group: &mut Group, now: MonoTime) {
        if self.member != Some(group.identity()) {
            self.clear_rounds();
            self.member = Some(group.identity());
        }
        self.collect_read_index(group);
        if self.needs_round()
            && let Some(number) = group.request_read_index(now)
        {
            let end = self.next_number();
            self.rounds.push_back(Round { number, end });
            group.respond_to_read_requests(now);
            self.collect_read_index(group);
        }
    }

    fn collect_read_index(&mut self, group: &Group) {
        let latest = group.read_index();
        let index = latest.index;
        while let Some(Round { end, .. }) = self
            .rounds
            .pop_front_if(|round| round.number <= latest.round)
        {
            self.read_indexes.push_back(ReadIndex { index, end });
        }
    }

    fn clear_rounds(&mut self) {
        self.rounds.clear();
        self.read_indexes.clear();
    }

    fn pop(&mut self) -> QueuedMessage {
        let (_, get) = self
            .waiting
            .pop_front()
            .expect("the queue of gets is not empty");
        self.first_number += 1;
        self.bytes -= get.size();

        // Drop the rounds that cover no waiting get.
        let first = self.first_number;
        while self
            .rounds
            .pop_front_if(|round| round.end <= first)
            .is_some()
        {}
        while self
            .read_indexes
            .pop_front_if(|read| read.end <= first)
            .is_some()
        {}
        get
    }
}

impl StreamReplica {
    /// Queues a direct get for a stream with consistent reads. Returns `false` if the stream can
    /// respond immediately, because it has never had another replica.
    pub(super) fn defer_consistent_get(
        &mut self,
        view: &mut StreamView<'_>,
        get: &Publication<'_>,
    ) -> bool {
        if matches!(self.stage, ReplicaStage::Unreplicated) && self.assignment.group == 0 {
            return false;
        }

        let queued = QueuedMessage::new(get);
        let now = view.context.responder.time.now;
        let size = queued.size();
        let stream_bytes = self.waiting_gets_bytes();
        let host_bytes = &mut view.context.cluster_mut().waiting_gets_bytes;
        if stream_bytes + size > MAX_STREAM_QUEUE_BYTES || *host_bytes + size > MAX_HOST_QUEUE_BYTES
        {
            view.record_backlog_rejections(1);
            (view.context.responder).respond(get.reply, TOO_MANY_REQUESTS, b"");
            return true;
        }

        *host_bytes += size;
        let gets = self.consistent_gets.get_or_insert_default();
        gets.bytes += size;
        gets.waiting.push_back((now.after(GET_TIMEOUT), queued));
        view.context.scheduler.busy.push(view.key);
        true
    }

    pub(super) fn waiting_gets_bytes(&self) -> usize {
        self.consistent_gets.as_ref().map_or(0, |gets| gets.bytes)
    }

    /// The size of the waiting gets, weighted for backpressure. It slows down clients that send a
    /// burst of gets.
    #[inline]
    pub(in crate::host) fn queued_read_bytes(&self) -> u64 {
        let gets = self.consistent_gets.as_ref();
        gets.map_or(0, |gets| weighted_get_bytes(gets.waiting.len()))
    }

    /// Serves a bounded number of the waiting gets. Must run before the group's Raft messages are
    /// sent. Returns the next time at which there is work, unless an event arrives first.
    #[inline]
    pub(super) fn run_consistent_gets(
        &mut self,
        view: &mut StreamView<'_>,
        clients: &mut dyn Interest,
    ) -> MonoTime {
        if !self.is_abandoned
            && let Some(member) = &mut self.member
        {
            member
                .group
                .respond_to_read_requests(view.context.responder.time.now);
        }

        let Some(mut gets) = self.consistent_gets.take() else {
            return MonoTime::NEVER;
        };
        let wake_at = self.serve_gets(&mut gets, view, clients);
        self.consistent_gets = Some(gets).filter(|gets| !gets.waiting.is_empty());
        wake_at
    }

    fn serve_gets(
        &mut self,
        gets: &mut ConsistentGets,
        view: &mut StreamView<'_>,
        clients: &mut dyn Interest,
    ) -> MonoTime {
        let now = view.context.responder.time.now;
        let is_member = matches!(self.stage, ReplicaStage::Member) && !self.is_abandoned;
        let mut round_at = MonoTime::NEVER;
        let mut lacks_majority = false;

        // A replica that is receiving a snapshot requests no read index. A partly applied snapshot
        // is not a state that the stream ever had, and only a later index covers all of it.
        if is_member
            && let Some(replica) = &mut self.member
            && !replica.is_receiving()
        {
            gets.advance_rounds(&mut replica.group, now);
            round_at = replica.group.next_round_at();
            lacks_majority = replica.group.lacks_majority(view.context.known_peers());
        } else {
            gets.clear_rounds();
        }

        let applied = self.readable_index(view);
        let slice_end = view.context.responder.meter.limit_after(cost::SLICE);
        for _ in 0..GETS_PER_SLICE {
            let Some(&(deadline, _)) = gets.waiting.front() else {
                return MonoTime::NEVER;
            };
            let index = gets.read_indexes.front().map(|read| read.index);
            let is_ready = index.is_some_and(|index| Some(index) <= applied);
            if !is_ready && !lacks_majority && deadline > now {
                return if gets.needs_round() {
                    deadline.min(round_at)
                } else {
                    deadline
                };
            }

            let get = gets.pop();
            view.context.cluster_mut().waiting_gets_bytes -= get.size();
            view.context.charge(cost::STORE_MESSAGE);
            if is_ready {
                view.serve_gets(&get.as_publication(), &mut std::iter::empty(), clients);
            } else {
                view.context.rejections.unconfirmed_gets += 1;
                let reply = get.as_publication().reply;
                view.context
                    .responder
                    .respond(reply, UNCONFIRMED_STATUS, b"");
                // This replica is far behind, so it leaves the gets to the others until it has
                // caught up.
                if index.is_some() && !lacks_majority {
                    self.has_caught_up = false;
                    view.context.scheduler.busy.push(view.key);
                }
            }
            if view.context.responder.meter.has_reached(slice_end) {
                break;
            }
        }
        view.context.scheduler.busy.push(view.key);
        MonoTime::NEVER
    }

    /// The index up to which the stream has all entries. Returns `None` while it cannot serve
    /// reads.
    fn readable_index(&self, view: &mut StreamView<'_>) -> Option<u64> {
        if self.rollback.is_some() {
            return None;
        }

        let group = self.group()?;
        let log = view.slot.recovered_stream()?.log();
        if !log.is_leading() {
            return Some(log.applied().index);
        }
        // A leader's log applies no entries, so its applied index omits the entries that Raft
        // itself creates. Use the commit index instead.
        let is_leader = self.leader_state.is_current(group);
        is_leader.then(|| group.committed())
    }

    /// Rejects the waiting gets because the replica is being removed. The status is "no
    /// responders", which clients cannot mistake for a value or a missing key.
    pub(super) fn reject_consistent_gets(&mut self, context: &mut HostContext) {
        if let Some(gets) = self.consistent_gets.take() {
            context.cluster_mut().waiting_gets_bytes -= gets.bytes;
            for (_, get) in gets.waiting {
                (context.responder).respond(get.as_publication().reply, NO_RESPONDERS, b"");
            }
        }
    }
}
